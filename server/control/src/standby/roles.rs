//! Applies the steps of a promotion to the records of the standby and of the primary. After a
//! refusal the caller discards the records.
//!
//! Retiring changes only the cluster's role, so that an abort restores exactly what was.

use coracle_proto::limits::{CLOCK_BOUND, KEYSPACES_MAX};
use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_server_planner::record_set::RecordSet;
use v1::{ClusterRole, Retirement, StandbyRecord};

use super::follow::{check_follower, check_one_ring, check_standby};
use super::record::{conflict, is_live, spend};

const CLOCK_BOUND_MS: u64 = CLOCK_BOUND.as_millis() as u64;

/// Makes the attempt final.
pub(super) fn decide(
    record: &mut StandbyRecord,
    step: &v1::DecideStep,
    now_ms: u64,
) -> Result<(), Fault> {
    if record.decided_ms != 0 {
        return Ok(());
    }
    if record.attempt == 0 {
        return Err(conflict("no promotion has begun: coracle standby promote"));
    }
    // A failover may finish the first base afterwards.
    if !step.lost && (step.final_version == 0 || record.applied < step.final_version) {
        return Err(conflict(
            "the standby has not reached the primary's last write: run coracle standby promote \
             again",
        ));
    }
    (record.decided_ms, record.lost) = (now_ms.max(1), step.lost);
    Ok(())
}

/// Ends an attempt, so that it can never be decided.
pub(super) fn abort(
    map: &v1::ShardMap,
    record: &mut StandbyRecord,
    attempt: u64,
) -> Result<(), Fault> {
    check_standby(map)?;
    if record.decided_ms != 0 {
        return Err(conflict(
            "the promotion is decided, and can only be finished: run coracle standby promote again",
        ));
    }
    if attempt != 0 && attempt == record.attempt {
        let fence = std::mem::take(&mut record.fence);
        spend(record, fence);
        record.attempt = 0;
    }
    spend(record, attempt);
    Ok(())
}

/// Checks that the standby may open, and returns the time above which it must then write.
pub(super) fn opening_ms(
    map: &v1::ShardMap,
    record: &StandbyRecord,
    fence: u64,
) -> Result<u64, Fault> {
    check_follower(map, record, fence)?;
    if record.decided_ms == 0 || record.applied == 0 {
        return Err(conflict(
            "the promotion is not decided, or the first base is incomplete: run coracle standby \
             promote again",
        ));
    }
    // A lost primary may have written beyond its last delta.
    let lost_ms = if record.lost { record.decided_ms } else { 0 };
    Ok(HybridTime(record.applied).ms().max(lost_ms) + 2 * CLOCK_BOUND_MS)
}

/// Makes the standby a primary. All shards have fixed `version`.
pub(super) fn open(
    records: &mut RecordSet,
    record: &mut StandbyRecord,
    fence: u64,
    version: u64,
) -> Result<(), Fault> {
    let map = &mut records.map;
    if HybridTime(version).ms() < opening_ms(map, record, fence)? {
        return Err(conflict("the standby has gone on: run coracle standby promote again"));
    }
    // The standby has the primary's writes but not their results. An id may be created one clock
    // bound ahead of its write's version.
    let retries_from_ms = HybridTime(record.applied).ms() + CLOCK_BOUND_MS + 1;
    for keyspace in map.keyspaces.iter_mut().filter(|it| is_live(it)) {
        let readable_from = if keyspace.change_log_off { version } else { record.base };
        keyspace.readable_from = keyspace.readable_from.max(readable_from);
        keyspace.retries_from_ms = keyspace.retries_from_ms.max(retries_from_ms);
        keyspace.fence = if record.closed.contains(&keyspace.id) { record.attempt } else { 0 };
        keyspace.revision += 1;
    }
    map.continues.clone_from(&map.standby_of);
    if record.lost {
        // Otherwise clients would let their watches go on.
        map.standby_of.clear();
        // Subscriptions go on, because their stored cursors are at most `applied`.
        let losses = map.losses.get_or_insert_default();
        (losses.kept_upto, losses.lost_before) = (record.applied, version);
    }
    map.set_role(ClusterRole::Primary);
    // Cursors and erasures may name keyspaces of the primary that the standby never had.
    records.ids.next_keyspace = records.ids.next_keyspace.saturating_add(KEYSPACES_MAX as u32);
    record.opened = version;
    Ok(())
}

/// Retires a primary for a switchover.
pub(super) fn retire(
    map: &mut v1::ShardMap,
    record: &mut StandbyRecord,
    step: &v1::RetireStep,
) -> Result<(), Fault> {
    let (attempt, successor) = (step.attempt, step.successor.clone());
    if attempt == 0 || successor.is_empty() || successor == map.cluster_id {
        return Err(Fault::invalid("retire", "name the attempt and the standby's cluster"));
    }
    match &record.retirement {
        Some(it) if it.attempt == attempt && it.successor == successor => return Ok(()),
        Some(it) => return Err(retired_otherwise(it)),
        None => {}
    }
    if map.role() != ClusterRole::Primary {
        return Err(conflict(format!("cluster {} is a standby, not a primary", map.cluster_id)));
    }
    check_one_ring(map)?;
    if record.spent.contains(&attempt) {
        return Err(conflict("the promotion was aborted: see coracle standby status"));
    }
    if step.epoch != map.epoch {
        return Err(conflict("the primary's map has changed: run coracle standby promote again"));
    }
    map.set_role(ClusterRole::Retired);
    record.retirement = Some(Retirement { successor, attempt, ..Default::default() });
    Ok(())
}

/// Retires a primary, because the bucket names its successor.
pub(super) fn supersede(map: &mut v1::ShardMap, record: &mut StandbyRecord, successor: &str) {
    map.set_role(ClusterRole::Retired);
    let retirement = record.retirement.get_or_insert_default();
    if retirement.successor != successor {
        // Another standby's switchover must not go on.
        *retirement = Retirement { successor: successor.to_owned(), ..Default::default() };
    }
    retirement.superseded = true;
}

/// Records the version that the nodes have confirmed for the retirement of this attempt.
pub(super) fn confirm(record: &mut StandbyRecord, attempt: u64, version: u64) -> Result<(), Fault> {
    let Some(retirement) = record.retirement.as_mut().filter(|it| it.attempt == attempt) else {
        return Err(conflict("the promotion was aborted: see coracle standby status"));
    };
    if retirement.final_version == 0 {
        retirement.final_version = version;
    }
    Ok(())
}

/// Lets a primary serve again after an attempt has ended.
pub(super) fn reopen(
    map: &mut v1::ShardMap,
    record: &mut StandbyRecord,
    attempt: u64,
) -> Result<(), Fault> {
    if map.role() == ClusterRole::Standby {
        return Err(conflict(format!("cluster {} is a standby, not a primary", map.cluster_id)));
    }
    if let Some(other) =
        record.retirement.as_ref().filter(|it| it.superseded || it.attempt != attempt)
    {
        return Err(retired_otherwise(other));
    }
    map.set_role(ClusterRole::Primary);
    record.retirement = None;
    spend(record, attempt);
    Ok(())
}

/// Returns whether the cluster has retired because the bucket named a successor.
pub(super) fn is_superseded(record: &StandbyRecord) -> bool {
    record.retirement.as_ref().is_some_and(|it| it.superseded)
}

/// Lets a superseded cluster serve again. The caller has found that its markers are gone.
pub(super) fn reinstate(map: &mut v1::ShardMap, record: &mut StandbyRecord) {
    if let Some(retirement) = record.retirement.take_if(|it| it.superseded) {
        map.set_role(ClusterRole::Primary);
        spend(record, retirement.attempt);
    }
}

fn retired_otherwise(retirement: &Retirement) -> Fault {
    let successor = &retirement.successor;
    conflict(match retirement.superseded {
        true => format!(
            "cluster {successor} has taken over for good: to go back, wipe this cluster and run \
             coracle init --standby-of URL; if that was a mistake, see docs/standby.md"
        ),
        false => format!(
            "another promotion of cluster {successor} has retired the primary: finish it, or: \
             coracle standby abort"
        ),
    })
}
