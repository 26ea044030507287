//! Applies a standby follower's steps to the records: its fence, the primary's keyspaces and its
//! position. After a refusal the caller discards the records.

use coracle_proto::entity::EntityRule;
use coracle_proto::index::Index;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE, FIRST_FENCE};
use coracle_proto::{formats, limits, rings, v1};
use coracle_server_planner::record_set::RecordSet;
use v1::{ClusterRole, StandbyRecord};

use super::record::{conflict, is_live, spend};
use crate::records::mark_deleted;

/// Deleted keyspaces that are remembered. The primary leaves one out only for a while, so an older
/// one does not return.
const DELETED_MAX: usize = limits::KEYSPACES_MAX;

/// Refuses a cluster that is no standby.
pub(super) fn check_standby(map: &v1::ShardMap) -> Result<(), Fault> {
    if map.role() == ClusterRole::Standby {
        return Ok(());
    }
    Err(conflict(format!(
        "cluster {} is no standby: see coracle standby status, or create one with coracle init \
         --standby-of URL",
        map.cluster_id
    )))
}

/// What to do instead of following or switching over a cluster with several rings.
const WITHOUT_STANDBY: &str = "such a cluster has no standby: back up each ring with coracle backup \
                               create --ring NAME --continuous, and after a loss run coracle restore";

/// Refuses a cluster with several rings, of which a standby would hold only one.
pub(super) fn check_one_ring(map: &v1::ShardMap) -> Result<(), Fault> {
    if !rings::has_several(map) {
        return Ok(());
    }
    Err(conflict(format!("cluster {} has several rings, and {WITHOUT_STANDBY}", map.cluster_id)))
}

/// Also refuses a standby whose shards were recovered. Its position would claim the imports that
/// they have lost, so a switchover would lose acknowledged writes.
pub(super) fn check_intact_standby(map: &v1::ShardMap) -> Result<(), Fault> {
    check_one_ring(map)?;
    check_standby(map)?;
    if map.losses.as_ref().is_none_or(|it| it.lost_before == 0) {
        return Ok(());
    }
    Err(conflict(
        "the standby may have lost imported writes in a recovery: wipe its nodes and run coracle \
         init --standby-of URL, or if the primary is lost, restore the backup",
    ))
}

/// Refuses all but the latest follower of a standby.
pub(super) fn check_follower(
    map: &v1::ShardMap,
    record: &StandbyRecord,
    fence: u64,
) -> Result<(), Fault> {
    check_intact_standby(map)?;
    if fence != 0 && fence == record.fence { Ok(()) } else { Err(taken_over()) }
}

fn taken_over() -> Fault {
    conflict(
        "another command has taken over the standby, or has aborted this one: see coracle standby \
         status",
    )
}

/// Makes `fence` the only one that may fill the standby.
pub(super) fn follow(
    map: &mut v1::ShardMap,
    record: &mut StandbyRecord,
    fence: u64,
    step: &v1::FollowStep,
) -> Result<(), Fault> {
    check_intact_standby(map)?;
    if fence <= FIRST_FENCE {
        return Err(Fault::invalid("fence", "the fence must be random and above 1"));
    }
    if step.cluster_id != map.standby_of || step.hash_seed != map.hash_seed {
        return Err(conflict(format!(
            "this standby follows cluster {}, and the backup is of another one: give that \
             cluster's backup, or wipe the nodes and run coracle init --standby-of URL",
            map.standby_of
        )));
    }
    if !step.ring.is_empty() {
        return Err(conflict(format!(
            "the backup covers only ring {} of a cluster with several rings, and {WITHOUT_STANDBY}",
            step.ring
        )));
    }
    if record.spent.contains(&fence) || record.spent.contains(&step.attempt) {
        return Err(taken_over());
    }
    if ![0, step.attempt].contains(&record.attempt) {
        return Err(conflict(
            "a promotion has begun: finish it with coracle standby promote, or: coracle standby \
             abort",
        ));
    }
    record.attempt = step.attempt;
    record.url.clone_from(&step.url);
    let previous = std::mem::replace(&mut record.fence, fence);
    if previous != fence {
        spend(record, previous);
    }
    for keyspace in map.keyspaces.iter_mut().filter(|it| is_live(it) && it.fence != fence) {
        keyspace.fence = fence;
        keyspace.revision += 1;
    }
    Ok(())
}

/// Gives the standby the primary's keyspaces, closed by the follower's fence.
pub(super) fn mirror(
    records: &mut RecordSet,
    record: &mut StandbyRecord,
    fence: u64,
    step: &v1::MirrorStep,
) -> Result<(), Fault> {
    check_follower(&records.map, record, fence)?;
    for keyspace in records.map.keyspaces.iter_mut().filter(|it| is_live(it)) {
        let is_listed = step.keyspaces.iter().any(|it| it.id == keyspace.id);
        let is_replaced = step.keyspaces.iter().any(|it| it.name == keyspace.name);
        let may_return = step.without.contains(&keyspace.name) && !is_replaced;
        if !is_listed && !may_return && keyspace.id != DEFAULT_KEYSPACE.0 {
            record.deleted.push(keyspace.id);
            mark_deleted(keyspace);
        }
    }
    let excess = record.deleted.len().saturating_sub(DELETED_MAX);
    record.deleted.drain(..excess);
    for wanted in &step.keyspaces {
        limits::check_keyspace_name(&wanted.name)?;
        limits::check_history(wanted.history_ms)?;
        if !is_live(wanted) || record.deleted.contains(&wanted.id) {
            return Err(cannot_mirror(wanted));
        }
        adopt(&mut records.map, wanted, fence)?;
        records.ids.next_keyspace = records.ids.next_keyspace.max(wanted.id.saturating_add(1));
    }
    record.closed = step.keyspaces.iter().filter(|it| it.fence != 0).map(|it| it.id).collect();
    Ok(())
}

/// Creates a keyspace or updates its settings. Revisions are the standby's own.
fn adopt(map: &mut v1::ShardMap, wanted: &v1::Keyspace, fence: u64) -> Result<(), Fault> {
    let indexes = known_indexes(map, wanted);
    // After the promotion, a new index takes its id from the revision.
    let revision_min = indexes.iter().map(|it| u64::from(it.id)).fold(1, u64::max);
    let Some(existing) = map.keyspaces.iter_mut().find(|it| it.id == wanted.id) else {
        let new = v1::Keyspace { fence, revision: revision_min, indexes, ..wanted.clone() };
        map.keyspaces.push(new);
        return Ok(());
    };
    if existing.name != wanted.name || existing.entity_rule != wanted.entity_rule {
        return Err(cannot_mirror(wanted));
    }
    let updated = v1::Keyspace {
        history_ms: wanted.history_ms,
        change_log_off: wanted.change_log_off,
        retries_from_ms: existing.retries_from_ms.max(wanted.retries_from_ms),
        readable_from: existing.readable_from.max(wanted.readable_from),
        indexes,
        ..existing.clone()
    };
    if updated != *existing {
        *existing = v1::Keyspace { revision: revision_min.max(updated.revision + 1), ..updated };
    }
    Ok(())
}

/// Returns the indexes that every node of the standby understands. The others must not keep it from
/// following, so the promotion's command reports them.
fn known_indexes(map: &v1::ShardMap, wanted: &v1::Keyspace) -> Vec<v1::Index> {
    let rule = EntityRule::from_request(wanted.entity_rule.as_ref()).ok();
    let Some(rule) = rule.filter(|_| map.active_version >= formats::INDEXES) else {
        return Vec::new();
    };
    let known = wanted.indexes.iter().filter(|it| Index::parse(it, rule).is_ok());
    known.take(limits::INDEXES_MAX).cloned().collect()
}

fn cannot_mirror(wanted: &v1::Keyspace) -> Fault {
    conflict(format!(
        "the standby has deleted keyspace {}, or has another one with its id {}: wipe the nodes \
         and run coracle init --standby-of URL",
        wanted.name, wanted.id
    ))
}

/// Records a follower's report.
pub(super) fn progress(
    record: &mut StandbyRecord,
    step: &v1::ProgressStep,
    now_ms: u64,
) -> Result<(), Fault> {
    if step.position.len() > limits::RESTORE_POSITION_BYTES_MAX {
        return Err(Fault::invalid("position", "the position can have at most 4 KiB"));
    }
    // A report that timed out may arrive after later ones. Followers begin each position with a
    // rising serial number, so a later one has greater bytes.
    let is_latest = (step.applied, &step.position) >= (record.applied, &record.position);
    if !step.position.is_empty() && is_latest {
        record.position = step.position.clone();
        record.outdated = shortened(&step.outdated);
    }
    record.applied = record.applied.max(step.applied);
    record.base = record.base.max(step.base);
    record.message = shortened(&step.message);
    record.reported_ms = now_ms;
    Ok(())
}

fn shortened(message: &str) -> String {
    message[..message.floor_char_boundary(limits::RESTORE_MESSAGE_BYTES_MAX)].to_owned()
}
