//! Retires the cluster that a restored one continues, by a marker in its backup. Its nodes
//! would otherwise serve old data if they returned.
//!
//! A drill may reach the bucket of a living cluster. So the backup is watched from before the first
//! change until just before the keyspaces open, and any new delta fails the restore. A backup that
//! ends with a base shows no such sign of life, so its marker needs the operator's word.

use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::delta::Series;
use coracle_backup::location::Location;
use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, Error, Keys, layout};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::retries::call;
use coracle_cli_base::{prompt, source};
use coracle_client::Client;

use crate::backup::alive::{Watch, answer};

use super::plan::{Mode, Plan};

/// What the operator can do if the cluster is alive.
const IF_ALIVE: &str = "for a drill or a copy, pass --without-marker, and give no application \
    this cluster's addresses. To replace that cluster, stop its nodes, or pass --accept-alive, \
    which retires them";

/// What the operator can do if the bucket refuses the marker, or does not show a sign of life.
const IF_UNUSABLE: &str = "let this command list the bucket and write to it; or keep the old nodes \
    off for good, and pass --without-marker";

/// The cluster that a restore replaces.
pub(super) struct Predecessor {
    bucket: Arc<dyn Bucket>,
    keys: Keys,
    /// The series in which its nodes look for a marker.
    series: String,
    /// `None` if the operator accepts that it is alive.
    watch: Option<Watch>,
    /// See [`Successor::confirmed`].
    confirmed: bool,
}

impl Predecessor {
    /// Returns the cluster that this one continues, if the plan replaces it and its last series has
    /// no marker that it heeds. Fails if it is or may be alive, or if the bucket would refuse one.
    pub(super) async fn find(
        client: &Client,
        plan: &Plan,
        backup: &Location,
        output: &Output,
    ) -> Result<Option<Predecessor>, Failure> {
        let (options, diagnosis) = (&plan.options, client.admin().diagnosis());
        if options.mode != Mode::Closed || options.new_name.is_some() || options.without_marker {
            return Ok(None);
        }
        let map = call(|| diagnosis.map_with_wire()).await;
        let (_, map) = map.map_err(|error| Failure::call("read the shard map", &error))?;
        if map.continues.is_empty() || plan.manifest().cluster_id == map.cluster_id {
            return Ok(None);
        }
        let (bucket, keys) = (backup.bucket.clone(), backup.keys.clone());
        let watch = Watch::begin((&bucket, &keys), Some(&map.continues)).await;
        let watch = watch.map_err(|why| unknown(&why))?;
        let bases = backup.bases.iter().filter(|it| it.cluster_id == map.continues);
        let last_base = bases.map(|it| (it.series.as_str(), it.version)).max();
        let Some((series, _)) = last_base.max(watch.series()) else { return Ok(None) };
        // Older deltas prove nothing: the backup may have stopped being continuous.
        let (series, ends_with_base) = (series.to_owned(), last_base > watch.series());
        match backup.markers.of(&series) {
            Some(Ok(marker)) if may_be_ignored(marker) => {
                // The watch skips a series that has a marker.
                let deltas = Series::new(bucket.clone(), &series, keys.clone());
                let newest = answer(deltas.newest()).await.map_err(|why| unknown(&why))?;
                if last_base <= newest.map(|it| (series.as_str(), it.to)) {
                    return Ok(None);
                }
            }
            Some(_) => return Ok(None),
            None => {}
        }
        if !options.accept_alive {
            watch.check(IF_ALIVE, output).await.map_err(|why| unknown(&why))??;
        }
        if options.dry_run {
            return Ok(None);
        }
        let probe = layout::probe(&series, coracle_cli_base::world::random_id(), 0);
        let put = bucket.put(&probe, Bytes::from_static(b"probe")).await;
        // The command need not have that right, and a leftover is harmless.
        let _ = bucket.delete(&probe).await;
        put.map_err(|error| unmarked(&error))?;
        if ends_with_base && !options.accept_alive && !options.accept_lost {
            confirm(&map.continues, output).await?;
        }
        let watch = (!options.accept_alive).then_some(watch);
        let confirmed = ends_with_base || options.accept_alive;
        Ok(Some(Predecessor { bucket, keys, series, watch, confirmed }))
    }

    /// Puts the marker of the cluster with the id `own`, unless the other has shown a sign of life.
    pub(super) async fn retire(self, own: &str, output: &Output) -> Result<(), Failure> {
        let Predecessor { bucket, keys, series, watch, confirmed } = self;
        if let Some(watch) = watch {
            watch.in_full().check(IF_ALIVE, output).await.map_err(|why| unknown(&why))??;
        }
        let marker = Successor { confirmed, ..Successor::standby(own) };
        let put = async {
            match Successor::read(&*bucket, &series, &keys).await? {
                Some(earlier) if !(confirmed && may_be_ignored(&earlier)) => return Ok(()),
                _ => {}
            }
            marker.put(&*bucket, &series, &keys, coracle_cli_base::world::salt()).await
        };
        put.await.map_err(|error| unmarked(&error))?;
        output.note(
            "the bucket has successor.crb: old nodes that return retire if they reach it; \
             otherwise keep them off",
        );
        Ok(())
    }
}

/// Returns whether a cluster ignores the marker if its backup is not continuous, as that of a drill.
fn may_be_ignored(marker: &Successor) -> bool {
    !marker.confirmed && marker.recovery.is_none()
}

/// Asks before a cluster is retired of which nothing shows whether it is alive.
async fn confirm(cluster_id: &str, output: &Output) -> Result<(), Failure> {
    let what = format!(
        "this retires cluster {cluster_id}, which may still be serving: its backup ends with a \
         base, and so shows no sign of life"
    );
    let next = "if that cluster is lost, pass --accept-lost. For a drill or a copy, pass \
                --without-marker, and give no application this cluster's addresses";
    prompt::confirm_id(cluster_id, &printable(&what), next, output).await
}

fn unknown(why: &str) -> Failure {
    let what = format!("cannot see whether the cluster that this one continues is alive: {why}");
    Failure::new(Exit::Unreachable, printable(&what)).next(IF_UNUSABLE)
}

fn unmarked(error: &Error) -> Failure {
    source::failure("put successor.crb, which retires the old nodes", error).next(IF_UNUSABLE)
}
