//! Adds standbys to `coracle init` and `coracle status`.

use std::path::PathBuf;

use coracle_backup::successor::Successor;
use coracle_cli_base::args::{LocationArgs, SourceArgs};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::source;
use coracle_cli_base::survey::STATUS_TIMEOUT;
use coracle_client::Client;
use coracle_proto::v1::ClusterRole;

/// The name of a role in which a cluster is of no use to clients.
pub(super) const RETIRED: &str = "retired";

/// Returns the id and the hash seed of the cluster that wrote the newest base at `url`. Refuses a
/// cluster from which a standby has taken over, because it writes nothing more.
pub(super) async fn read_primary(
    url: String,
    key_files: Vec<PathBuf>,
    output: &Output,
) -> Result<(String, u64), Failure> {
    let location = LocationArgs { url, key_files, allow_unencrypted: false };
    let source = source::open(&SourceArgs { location, ..Default::default() }, output).await?;
    let manifest = source.base.manifest();
    coracle_cli_base::rings::check_standby(manifest.ring.is_some())?;
    let markers = Successor::read_all(&*source.bucket, &source.name.series, &source.keys).await;
    let markers = markers.map_err(|error| source::failure("look for a successor", &error))?;
    if let Some(Successor { cluster_id, recovery: None, .. }) = markers.last() {
        let what = format!(
            "cluster {cluster_id} has taken over from cluster {}, which wrote the newest base \
             at {}",
            manifest.cluster_id,
            source.url()
        );
        return Err(Failure::new(Exit::Precondition, printable(&what)).next(
            "give the URL that coracle backup status shows on the present primary, once its first \
             base is complete",
        ));
    }
    Ok((manifest.cluster_id.clone(), manifest.hash_seed))
}

/// Fails if the nodes ignored `--standby-of`, as those of a release without standbys do.
pub(super) async fn check_standby(client: &Client) -> Result<(), Failure> {
    // The cluster exists, so a failed read is no reason to fail the command.
    match client.admin().role().await {
        Ok(ClusterRole::Primary) => {
            Err(Failure::failed("the cluster is initialized, but is no standby")
                .next("upgrade and wipe the nodes, then run the command again"))
        }
        _ => Ok(()),
    }
}

/// Returns the role of a cluster that is no primary, if a node names it in time.
pub(super) async fn other_role(client: &Client) -> Option<&'static str> {
    match tokio::time::timeout(STATUS_TIMEOUT, client.admin().role()).await.ok()?.ok()? {
        ClusterRole::Primary => None,
        ClusterRole::Standby => Some("standby"),
        ClusterRole::Retired => Some(RETIRED),
    }
}
