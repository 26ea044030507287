//! Defines a standby follower's position, and makes the decisions of following and promoting
//! without I/O.

use std::collections::BTreeSet;

use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Logged, State};
use coracle_backup::erasures::version_ms;
use coracle_backup::manifest::Manifest;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::timestamp;
use coracle_cli_base::quote::printable;
use coracle_proto::shard_map::DELETED_KEYSPACE_PREFIX;
use coracle_proto::v1::{self, ClusterRole};
use prost::Message;
use serde::{Deserialize, Serialize};

/// The mark before a follower's message while damage or a gap stops it. It is part of the format of
/// `StandbyRecord.message`, which all releases write and read.
pub(super) const STOPPED: &str = "stopped: ";

/// How far a base may be beyond the last delta before it is imported. A base that is only a little
/// ahead is not worth that, because the deltas soon pass it.
pub(super) const LEAD_MAX_MS: u64 = 300_000;

/// Where a follower continues. The standby stores it as JSON.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FollowerPosition {
    /// The series of the latest base whose import has begun, and of the deltas after it.
    pub(super) series: String,
    /// The version of the latest base that was imported whole; 0 if there is none.
    pub(super) base: u64,
    /// When that base was complete. Its keyspaces may be newer than those of earlier deltas.
    pub(super) base_completed_ms: u64,
    /// The version up to which the standby has all changes.
    pub(super) applied: u64,
    /// The delta that ends at `applied`, as `from` and `to`; `None` if the base does.
    pub(super) delta: Option<(u64, u64)>,
    /// The highest version that may have been written.
    pub(super) reach: u64,
    /// The version of the latest change or base that may have been written. Unlike `reach`, it
    /// stays behind empty deltas. `None` after a follower of 0.3.0.
    pub(super) changed: Option<u64>,
    /// The base whose import has begun.
    pub(super) importing: Option<Importing>,
    /// The history that the shards must keep. It changes only together with `applied`.
    pub(super) kept: Kept,
    /// Whether the standby stores the keyspaces, policy and erasures of `applied`. A follower of
    /// 0.3.0 drops the field, so a state that it has left behind is not used.
    pub(super) is_stored: bool,
    /// Whether the follower has a key.
    pub(super) is_encrypted: bool,
}

/// Time that the nodes get to find an imported subscription and hold its changes: three of their
/// rounds. A follower that catches up could otherwise pass its cursor first.
const HOLD_DELAY_MS: u64 = 30_000;

/// The position of imports, which trails the applied version by at least [`HOLD_DELAY_MS`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Kept {
    /// The version from which the shards keep history.
    pub(super) from: u64,
    /// The next value of `from`, and when the standby had all changes up to it.
    next: u64,
    next_ms: u64,
}

impl Kept {
    /// Keeps the history from a base's version.
    pub(super) fn of_base(version: u64) -> Kept {
        Kept { from: version, next: version, next_ms: 0 }
    }

    /// Notes that the standby has all changes up to `applied` at its own time `now_ms`.
    pub(super) fn advanced(self, applied: u64, now_ms: u64) -> Kept {
        if now_ms < self.next_ms.saturating_add(HOLD_DELAY_MS) {
            return self;
        }
        Kept { from: self.next, next: applied, next_ms: now_ms }
    }
}

/// An unfinished import of a base.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Importing {
    pub(super) version: u64,
    /// The number of arcs that a follower up to 0.5.0 has finished, in the manifest's order.
    pub(super) arcs: usize,
    /// The number of the other arcs' files that are done, in the order of loads. A follower up to
    /// 0.5.0 drops the field.
    pub(super) files: u64,
    /// Bytes of the keys and values in those files.
    pub(super) bytes: u64,
    /// Whether the standby had keys before, some of which the base may lack.
    pub(super) sweeps: bool,
}

/// A position as it is stored. The standby compares the bytes of two, to ignore a late report.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Numbered {
    /// A rising number with leading zeros. It must be the first field.
    serial: String,
    #[serde(flatten)]
    position: FollowerPosition,
}

impl FollowerPosition {
    /// Encodes the position as the successor of the one in `record`.
    pub(super) fn encode_after(&self, record: &v1::StandbyRecord) -> Vec<u8> {
        let before: Numbered = serde_json::from_slice(&record.position).unwrap_or_default();
        let serial = format!("{:020}", before.serial.parse::<u64>().unwrap_or(0) + 1);
        let numbered = Numbered { serial, position: self.clone() };
        serde_json::to_vec(&numbered).expect("a position has a JSON form")
    }

    pub(super) fn of(record: &v1::StandbyRecord) -> Result<FollowerPosition, Failure> {
        if record.position.is_empty() {
            return Ok(FollowerPosition::default());
        }
        serde_json::from_slice(&record.position).map_err(|error| {
            Failure::failed(format!("cannot read the standby's position: {error}"))
                .next("use the release of coracle that has followed so far, or a newer one")
        })
    }

    /// Returns whether the standby holds the state of exactly one version.
    pub(super) fn is_whole(&self) -> bool {
        self.base != 0 && self.importing.is_none() && self.reach <= self.applied
    }

    /// Returns the version after which no import has changed the standby.
    pub(super) fn last_change(&self) -> u64 {
        self.changed.unwrap_or(self.reach)
    }

    /// Notes that a delta is about to change the standby at versions up to `version`.
    pub(super) fn change(&mut self, version: u64) {
        self.changed = Some(self.last_change().max(version));
    }

    /// Selects the base to import from those of the primary, oldest first: an unfinished one unless
    /// it `is_broken`, or else the newest. No import can take back a write, so it must cover all.
    pub(super) fn next_base<'a>(
        &self,
        bases: &'a [BaseName],
        is_broken: bool,
    ) -> Option<&'a BaseName> {
        let is_usable =
            |it: &&BaseName| it.complete && it.version > self.applied && it.version >= self.reach;
        let begun = self.importing.filter(|_| !is_broken).map(|it| it.version);
        let mut usable = bases.iter().filter(is_usable);
        usable.clone().find(|it| Some(it.version) == begun).or_else(|| usable.next_back())
    }

    /// Begins or continues the import of a base.
    pub(super) fn begin_base(&mut self, base: &BaseName) -> Importing {
        let version = base.version;
        let new = Importing { version, sweeps: self.reach != 0, ..Importing::default() };
        let importing = self.importing.filter(|it| it.version == version).unwrap_or(new);
        (self.importing, self.reach, self.changed) = (Some(importing), version, Some(version));
        self.series.clone_from(&base.series);
        importing
    }
}

/// Returns whether a base is far beyond the deltas, which `end` at this version. They have then
/// stalled, or the backup is not continuous.
pub(super) fn is_outrun(end: u64, bases: &[BaseName]) -> bool {
    bases.iter().any(|it| it.complete && version_ms(it.version) > version_ms(end) + LEAD_MAX_MS)
}

/// Formats the time of a version.
pub(super) fn time_of(version: u64) -> String {
    timestamp(version_ms(version))
}

/// Returns a copy of a cluster's record.
pub(super) fn record_of(state: &v1::StandbyState) -> v1::StandbyRecord {
    state.record.clone().unwrap_or_default()
}

/// Returns whether the cluster was a standby, and is now the primary.
pub(super) fn is_promoted(state: &v1::StandbyState) -> bool {
    state.role() == ClusterRole::Primary && record_of(state).opened != 0
}

/// Refuses a cluster that is no standby.
pub(super) fn require_standby(state: &v1::StandbyState) -> Result<(), Failure> {
    if state.role() == ClusterRole::Standby {
        return Ok(());
    }
    let what = printable(&format!("cluster {} is not a standby", state.cluster_id));
    Err(Failure::new(Exit::Precondition, what).next(
        "select the standby with --context, or make one of empty nodes: coracle init --standby-of \
         URL",
    ))
}

/// Describes a base as a delta's state would.
pub(super) fn state_of_base(manifest: &Manifest) -> State {
    let logged = manifest.keyspaces.iter().filter(|it| !it.change_log_off);
    State {
        cluster_id: manifest.cluster_id.clone(),
        hash_seed: manifest.hash_seed,
        keyspaces: manifest.keyspaces.clone(),
        logged: logged.map(|it| Logged { keyspace: it.id, since: 0 }).collect(),
        without: manifest.without.clone(),
        erasures: manifest.erasures.clone(),
        policy: manifest.policy.clone(),
        ring: manifest.ring.clone(),
    }
}

/// Returns the ids of the keyspaces to import.
pub(super) fn imported(state: &State, deleted: &[u32]) -> BTreeSet<u32> {
    let ids = state.keyspaces.iter().map(|it| it.id);
    ids.filter(|id| state.since(*id).is_some() && !deleted.contains(id)).collect()
}

/// Returns the name of a keyspace whose changes after the base at this version are incomplete.
pub(super) fn gap(state: &State, base: u64) -> Option<&str> {
    let has_gap = |it: &&v1::Keyspace| state.since(it.id).is_some_and(|since| since > base);
    state.keyspaces.iter().find(has_gap).map(|it| it.name.as_str())
}

/// Returns the step that gives the standby a state's keyspaces. If the state `may_be_older` than
/// the standby's keyspaces, younger ones stay, since a deleted id could not return.
pub(super) fn mirror_step(
    state: &State,
    standby: &v1::StandbyState,
    may_be_older: bool,
) -> v1::MirrorStep {
    let deleted = record_of(standby).deleted;
    let mut keyspaces = state.keyspaces.clone();
    keyspaces.retain(|it| !deleted.contains(&it.id));
    let newest = state.keyspaces.iter().map(|it| it.id).max().unwrap_or(0);
    let mut without = state.without.clone();
    for younger in standby.keyspaces.iter().filter(|it| may_be_older && it.id > newest) {
        // It has replaced an older one of its name, or else the primary has never had that name.
        keyspaces.retain(|it| it.name != younger.name);
        without.push(younger.name.clone());
    }
    v1::MirrorStep { keyspaces, without }
}

/// Names the indexes of these keyspaces as `KEYSPACE/INDEX`.
pub(super) fn index_names(keyspaces: &[v1::Keyspace]) -> Vec<String> {
    let mut names = Vec::new();
    for keyspace in keyspaces {
        names.extend(keyspace.indexes.iter().map(|it| format!("{}/{}", keyspace.name, it.name)));
    }
    names
}

/// Returns whether a step deletes one of the standby's keyspaces.
pub(super) fn deletes_keyspace(step: &v1::MirrorStep, standby: &v1::StandbyState) -> bool {
    let stays = |own: &v1::Keyspace| {
        step.keyspaces.iter().any(|it| it.id == own.id)
            || (step.without.contains(&own.name)
                && step.keyspaces.iter().all(|it| it.name != own.name))
    };
    !standby.keyspaces.iter().all(stays)
}

/// Decodes the access policy of a state; `None` if it has none.
pub(super) fn policy_of(state: &State) -> Result<Option<v1::Policy>, Failure> {
    let policy = v1::Policy::decode(&state.policy[..])
        .map_err(|error| Failure::failed(format!("the backup's policy is invalid: {error}")))?;
    Ok((!state.policy.is_empty()).then_some(policy))
}

/// Returns the names of the keyspaces whose keys a promotion loses.
pub(super) fn lossy(state: &State) -> Vec<String> {
    let unlogged = state.keyspaces.iter().filter(|it| state.since(it.id).is_none());
    let without = state.without.iter().filter(|it| !it.starts_with(DELETED_KEYSPACE_PREFIX));
    unlogged.map(|it| it.name.clone()).chain(without.cloned()).collect()
}

/// Refuses to lose a keyspace that `--without` does not name.
pub(super) fn check_without(lossy: &[String], without: &[String]) -> Result<(), Failure> {
    let unnamed: Vec<&str> =
        lossy.iter().filter(|name| !without.contains(name)).map(String::as_str).collect();
    if unnamed.is_empty() {
        return Ok(());
    }
    let what = format!(
        "the standby lacks the keys of {}, because the backup's deltas do not hold them",
        unnamed.join(", ")
    );
    let next = format!("to lose them, pass --without {}", lossy.join(","));
    Err(Failure::new(Exit::Precondition, printable(&what)).next(printable(&next)))
}

/// Refuses a cluster that is not the standby's primary, or that has retired for another standby.
pub(super) fn check_pair(
    standby: &v1::StandbyState,
    primary: &v1::StandbyState,
) -> Result<(), Failure> {
    let successor = record_of(primary).retirement.map(|it| it.successor);
    let what = if primary.cluster_id != standby.standby_of {
        format!(
            "--from names cluster {}, but the standby follows {}",
            primary.cluster_id, standby.standby_of
        )
    } else if successor.as_ref() == Some(&primary.cluster_id) {
        "--from names nodes that a recovery has replaced".to_owned()
    } else if let Some(other) = successor.filter(|it| *it != standby.cluster_id) {
        format!("the primary has retired for another standby, cluster {other}")
    } else {
        return Ok(());
    };
    let failure = Failure::new(Exit::Precondition, printable(&what));
    Err(failure.next("coracle standby status shows each cluster's id and role"))
}

/// Refuses a primary that has retired for an attempt that the standby has ended.
pub(super) fn check_attempt(
    standby: &v1::StandbyState,
    primary: &v1::StandbyState,
) -> Result<(), Failure> {
    if record_of(primary).retirement.is_none_or(|it| it.attempt == record_of(standby).attempt) {
        return Ok(());
    }
    let what = "the primary has retired for a promotion that was aborted";
    Err(Failure::new(Exit::Precondition, what).next("first: coracle standby abort --from PRIMARY"))
}

/// Returns the attempts that an abort ends on both clusters. Without a standby, that is 0 for a
/// superseded primary, which itself checks that its markers are gone.
pub(super) fn attempts(
    standby: Option<&v1::StandbyState>,
    primary: Option<&v1::StandbyState>,
) -> Result<BTreeSet<u64>, Failure> {
    let record = standby.map(record_of).unwrap_or_default();
    let retirement = primary.and_then(|it| record_of(it).retirement).unwrap_or_default();
    if retirement.superseded && standby.is_none() {
        return Ok(BTreeSet::from([0]));
    }
    if record.decided_ms != 0 || retirement.superseded {
        let what = "the promotion is decided, so it cannot be aborted";
        return Err(Failure::new(Exit::Precondition, what).next(
            "if it is unfinished, run coracle standby promote again; if it was a mistake, see \
             Reopen a retired cluster in docs/standby.md",
        ));
    }
    Ok([record.attempt, retirement.attempt].into_iter().filter(|it| *it != 0).collect())
}
