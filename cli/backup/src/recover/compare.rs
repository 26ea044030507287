//! Compares a recovery's survivors with the backups and the standby, which may hold later writes.
//! What it cannot read is reported, and never prevents a recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_backup::Error;
use coracle_backup::delta::{Batch, Chain, Change, Series, State};
use coracle_backup::erasures::{Erased, Erasures, version_ms};
use coracle_backup::location::Location;
use coracle_backup::manifest::Manifest;
use coracle_cli_base::args::{Global, LocationArgs, RecoverArgs};
use coracle_cli_base::context::{EnvVars, resolve};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, timestamp};
use coracle_cli_base::source::{self, parse_url, words};
use coracle_client::{Admin, EntityRule};
use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::{ring, rings, v1};
use futures_util::future::{join_all, try_join_all};
use serde::Serialize;
use tokio::time::timeout;

use super::survey::{Survey, is_ring};
use crate::backup::alive;

/// Time for listing a backup, and again for counting its writes, while shards are out of service.
/// Beyond: it is reported as not compared, or its writes as not counted.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Bits of a version below the millisecond.
const COUNTER_BITS: u32 = 16;

/// What a recovery keeps of the shards of its ring that it rebuilds.
#[derive(Debug)]
pub(super) struct Kept {
    cluster_id: String,
    /// The ring's name.
    ring: String,
    /// The remaining nodes.
    nodes: Vec<u64>,
    /// The names of the keyspaces that they know.
    keyspaces: BTreeSet<String>,
    /// The arc of each survivor, and the version up to which it has every write. Arcs that begin
    /// empty are left out.
    pub(super) arcs: Vec<(ring::Arc, u64)>,
    /// The last version that the lost nodes can have written.
    last: u64,
}

/// What the backups and the standby hold beyond the survivors.
#[derive(Debug, Default, Serialize)]
pub(super) struct Comparison {
    pub(super) backups: Vec<BackupView>,
    /// `None` without `--standby`.
    pub(super) standby: Option<StandbyView>,
}

/// One backup, compared.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupView {
    pub(super) url: String,
    /// Its URL and key files, as arguments.
    #[serde(skip)]
    pub(super) words: String,
    /// Its last moment before the recovery; `None` if it was not compared.
    #[serde(serialize_with = "as_text")]
    pub(super) version: Option<u64>,
    /// Its writes that the survivors have not applied; `None` if they were not counted.
    pub(super) later_writes: Option<u64>,
    /// The keyspaces of those writes.
    pub(super) keyspaces: BTreeSet<String>,
    /// Its keyspaces that the remaining nodes do not know.
    pub(super) lost_keyspaces: Vec<String>,
    /// How many of its later writes delete an erased key.
    pub(super) later_erased: u64,
    /// The survivors' arcs that lack, or may lack, one of its writes.
    #[serde(skip)]
    pub(super) arcs: Vec<ring::Arc>,
    /// Whether deltas lead to `version`, which is a base's otherwise.
    #[serde(skip)]
    pub(super) has_deltas: bool,
    /// Whether it says that a standby or another recovery has replaced the remaining nodes.
    pub(super) superseded: bool,
    /// Why it was not compared, or its writes not counted.
    pub(super) error: Option<String>,
}

/// The standby, compared.
#[derive(Debug, Default, Serialize)]
pub(super) struct StandbyView {
    /// As `--standby` names it.
    pub(super) name: String,
    /// The backup that it follows.
    pub(super) url: String,
    /// The version up to which it has all writes; `None` if it was not compared.
    #[serde(serialize_with = "as_text")]
    pub(super) version: Option<u64>,
    /// Why it was not compared.
    pub(super) error: Option<String>,
}

impl Kept {
    /// Takes the clocks of a plan's survivors.
    pub(super) fn of(plan: &v1::RecoveryPlan, survey: &Survey) -> Kept {
        let replicas = || survey.nodes.values().flat_map(|node| &node.report.replicas);
        let map = plan.map.as_ref().unwrap_or(&survey.map);
        let own: BTreeSet<u64> = rings::shards(map, plan.ring).map(|it| it.id).collect();
        let survivors =
            plan.survivors.iter().filter(|it| own.contains(&it.shard) && it.replica != 0);
        let arcs = survivors.filter_map(|survivor| {
            // The clock of a group that an earlier plan has formed lies above the lost writes.
            let own = replicas().find(|it| it.replica == survivor.replica && plan.generation == 0);
            let arc = ring::Arc::new(survivor.start, survivor.end)?;
            Some((arc, own.map_or(plan.kept_upto, |replica| replica.clock)))
        });
        let lost_until_ms = plan.time_ms + 2 * CLOCK_BOUND.as_millis() as u64;
        Kept {
            cluster_id: survey.map.cluster_id.clone(),
            ring: rings::name(map, plan.ring).to_owned(),
            nodes: survey.nodes.keys().copied().collect(),
            keyspaces: survey.map.keyspaces.iter().map(|it| it.name.clone()).collect(),
            arcs: arcs.collect(),
            last: (lost_until_ms << COUNTER_BITS) - 1,
        }
    }

    /// Returns the version up to which all survivors have every write; `u64::MAX` without any.
    pub(super) fn version(&self) -> u64 {
        self.arcs.iter().map(|(_, clock)| *clock).min().unwrap_or(u64::MAX)
    }

    /// Returns a change's keyspace and arc, if its survivor has not applied it.
    fn lacks<'a>(
        &self,
        change: &Change,
        state: &'a State,
    ) -> Option<(&'a v1::Keyspace, ring::Arc)> {
        let keyspace = state.keyspaces.iter().find(|it| it.id == change.keyspace)?;
        let rule = EntityRule::from_request(keyspace.entity_rule.as_ref()).ok()?;
        let position = ring::position(state.hash_seed, keyspace.id, rule.entity(&change.key));
        let (arc, clock) = self.arcs.iter().find(|(arc, _)| arc.contains(position))?;
        (change.version > *clock).then_some((keyspace, *arc))
    }
}

/// Asks the cluster for the URLs of a ring's backups. That needs the meta group's majority.
pub(super) async fn recorded_backups(admin: &Admin, ring: &str) -> Vec<String> {
    let backups = admin.backups().list().await.unwrap_or_default();
    backups
        .iter()
        .filter(|it| is_ring(&it.settings.ring, ring))
        .map(|backup| backup.url())
        .collect()
}

/// Refuses while the cluster still writes to a backup of `args`, or to one at `urls`. A delta needs
/// a majority of the meta group and of its ring's shards, so the remaining nodes cannot be its
/// writers.
pub(super) async fn check_lost(
    cluster_id: &str,
    urls: &[String],
    args: &RecoverArgs,
    output: &Output,
) -> Result<(), Failure> {
    let location = LocationArgs { key_files: args.key_files.clone(), ..LocationArgs::default() };
    // A key only shortens the wait.
    let keys = &source::keys(&location).unwrap_or_default();
    let urls: BTreeSet<&String> = urls.iter().chain(&args.backups).collect();
    let checks = urls.into_iter().map(|url| async move {
        let checked = async {
            let parsed = parse_url(url).map_err(|failure| failure.what)?;
            let bucket = coracle_cli_base::world::open_bucket(&parsed, READ_TIMEOUT)
                .map_err(|error| error.to_string())?;
            alive::check_silent((&bucket, keys), Some(cluster_id), alive::IF_NOT_LOST, output).await
        };
        checked.await.unwrap_or_else(|why| {
            output.note(&alive::unknown_warning(url, &why));
            Ok(())
        })
    });
    try_join_all(checks).await.map(drop)
}

impl Comparison {
    /// Reads the standby of `args`, its backup, the backups of `args` and those at `urls`.
    pub(super) async fn read(
        kept: &Kept,
        mut urls: Vec<String>,
        args: &RecoverArgs,
        global: &Global,
    ) -> Comparison {
        let mut standby = None;
        if let Some(name) = &args.standby {
            let view = StandbyView { name: name.clone(), ..StandbyView::default() };
            standby = Some(match read_standby(name, kept, global).await {
                Ok(record) => {
                    StandbyView { url: record.url, version: Some(record.applied), ..view }
                }
                Err(failure) => StandbyView { error: Some(failure.what), ..view },
            });
        }
        urls.extend(args.backups.iter().chain(standby.iter().map(|it| &it.url)).cloned());
        urls.retain(|url| !url.is_empty());
        let normal = |url: String| parse_url(&url).map_or(url, |parsed| parsed.to_string());
        let urls: BTreeSet<String> = urls.into_iter().map(normal).collect();
        let backups = urls.into_iter().map(|url| {
            let key_files = args.key_files.clone();
            compare(LocationArgs { url, key_files, allow_unencrypted: false }, kept)
        });
        Comparison { backups: join_all(backups).await, standby }
    }
}

async fn read_standby(
    name: &str,
    kept: &Kept,
    global: &Global,
) -> Result<v1::StandbyRecord, Failure> {
    let global = match name.contains(':') {
        true => Global { endpoints: vec![name.to_owned()], context: None, ..global.clone() },
        false => Global { endpoints: Vec::new(), context: Some(name.to_owned()), ..global.clone() },
    };
    let client = resolve(&global, &EnvVars::read())?.client(&global).await?;
    let state = client.admin().standby().await;
    let state = state.map_err(|error| Failure::call("read its state", &error))?;
    if state.role() != v1::ClusterRole::Standby || state.standby_of != kept.cluster_id {
        return Err(Failure::failed("it is no standby of this cluster"));
    }
    Ok(state.record.unwrap_or_default())
}

/// Compares one backup.
pub(super) async fn compare(location: LocationArgs, kept: &Kept) -> BackupView {
    let mut view = BackupView { url: location.url.clone(), ..BackupView::default() };
    view.error = fill(&mut view, &location, kept).await.err().map(|failure| failure.what);
    view
}

/// Sets the fields of `view` as far as the backup can be read.
async fn fill(view: &mut BackupView, location: &LocationArgs, kept: &Kept) -> Result<(), Failure> {
    let failed = |error: Error| source::failure("read the deltas", &error);
    let too_slow = |_| Failure::failed(format!("reading took over {} s", READ_TIMEOUT.as_secs()));
    view.words = words(&parse_url(&location.url)?, &location.key_files);
    // Names are enough for the last moment, so that needs no key.
    let listing = async {
        let backup = source::locate(location).await?;
        let base =
            backup.usable().rfind(|it| it.cluster_id == kept.cluster_id && it.version <= kept.last);
        let base = base.ok_or_else(|| Failure::failed("it has no base of this cluster"))?;
        let series = Series::new(backup.bucket.clone(), &base.series, backup.keys.clone());
        view.superseded = backup.markers.replaces(&base.series, &kept.nodes);
        // An earlier recovery may have ended the series.
        let last = kept.last.min(backup.markers.last_version(&base.series));
        let chain = series.chain(base.version, last).await.map_err(failed)?;
        Ok::<_, Failure>((backup, series, chain))
    };
    let (backup, series, chain) = timeout(READ_TIMEOUT, listing).await.map_err(too_slow)??;
    (view.version, view.has_deltas) = (Some(chain.end), !chain.links.is_empty());
    let behind = kept.arcs.iter().filter(|(_, clock)| *clock < chain.end);
    view.arcs = behind.map(|(arc, _)| *arc).collect();
    let counting = timeout(READ_TIMEOUT, count(view, (&backup, &series), &chain, kept));
    counting.await.map_err(too_slow)?.map_err(|error| match error {
        Error::Invalid(why) => Failure::failed(why),
        other => failed(other),
    })
}

/// Counts the writes that the survivors lack, and narrows the arcs to theirs. `last` leads from the
/// last base to the last moment. Fails instead of counting none if the deltas lack some writes.
async fn count(
    view: &mut BackupView,
    (backup, series): (&Location, &Series),
    last: &Chain,
    kept: &Kept,
) -> Result<(), Error> {
    let (mut writes, mut arcs, after) = (0, Vec::new(), kept.version());
    let chain = backup.chain_to(series, after, last.end).await?;
    // Only a base holds the writes up to this version. An idle shard's clock may lie before it.
    let (mut batches, mut unlisted) = (series.changes(&chain, None), chain.after);
    while let Some(Batch { changes, state, .. }) = batches.next().await? {
        if !is_ring(state.ring.as_ref().map_or("", |it| it.name.as_str()), &kept.ring) {
            return Err(Error::Invalid(format!("it is no backup of ring {}", kept.ring)));
        }
        let mut erased = BTreeMap::new();
        for change in &changes {
            let Some((keyspace, arc)) = kept.lacks(change, &state) else { continue };
            let erased = erased.entry(keyspace.id).or_insert_with(|| {
                view.keyspaces.insert(keyspace.name.clone());
                erased_in(&state, keyspace)
            });
            writes += 1;
            view.later_erased += u64::from(change.value.is_none() && erased.covers(&change.key, 0));
            if !arcs.contains(&arc) {
                arcs.push(arc);
            }
        }
        // A base also holds the keyspaces that have a gap or no change log.
        let is_partial = |it: &v1::Keyspace| state.since(it.id).is_none_or(|since| since > after);
        if last.after > after && state.keyspaces.iter().any(is_partial) {
            unlisted = unlisted.max(last.after);
        }
        let names = state.keyspaces.iter().map(|it| &it.name);
        view.lost_keyspaces = names.filter(|it| !kept.keyspaces.contains(*it)).cloned().collect();
    }
    let behind = kept.arcs.iter().filter(|(arc, clock)| *clock < unlisted || arcs.contains(arc));
    view.arcs = behind.map(|(arc, _)| *arc).collect();
    match &last.hole {
        Some(hole) if writes == 0 => Err(hole.clone()),
        None if writes == 0 && !view.arcs.is_empty() => Err(Error::Invalid(format!(
            "no deltas show whether a survivor was idle or absent before {}",
            timestamp(version_ms(unlisted))
        ))),
        _ => {
            view.later_writes = Some(writes);
            Ok(())
        }
    }
}

/// Returns the erased prefixes that a delta lists for a keyspace.
fn erased_in(state: &State, keyspace: &v1::Keyspace) -> Erased {
    let mut erasures = Erasures::default();
    erasures.add_manifest(&Manifest { erasures: state.erasures.clone(), ..Manifest::default() });
    erasures.of(keyspace, None)
}

/// Writes a version as a string, like all versions in JSON.
fn as_text<S: serde::Serializer>(version: &Option<u64>, out: S) -> Result<S::Ok, S::Error> {
    version.map(|version| version.to_string()).serialize(out)
}
