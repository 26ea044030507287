//! Finds out what would stop a promotion after the primary has retired or the decision is made.
//! Where a step has a check of its own, both use the same function.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::DEFAULT_RING_ID;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_storage_env::Mutant;

use super::follow::{check_intact_standby, check_one_ring};
use super::record::conflict;
use crate::api::Api;
use crate::members::silent_members;
use crate::recovery::may_have_majority;

/// Longest wait for the clock to pass the primary's writes: a second, and the difference of two
/// clocks. Beyond it: `CONFLICT`.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(2);

/// Age of the last delta after which a primary may not retire: three deltas of an idle one. No
/// cluster would serve while it writes the rest. Beyond it: `CONFLICT`.
const DELTA_AGE_MS_MAX: u64 = 60_000;

impl Api<'_> {
    /// Refuses a standby that could not open.
    pub(super) async fn check_open(
        &self,
        map: &v1::ShardMap,
        step: &v1::CheckOpenStep,
    ) -> Result<(), Fault> {
        if Mutant::PromotesUnchecked.enabled() {
            return Ok(());
        }
        check_intact_standby(map)?;
        let opening_ms = HybridTime(step.version).ms() + 2 * CLOCK_BOUND.as_millis() as u64;
        clock_wait(opening_ms, self.records.now_ms())?;
        check_majorities(map, &self.controller.restore.responsive_nodes().await?)?;
        match &step.policy {
            Some(policy) => self.controller.access.check_adoptable(policy).await,
            None => Ok(()),
        }
    }

    /// Refuses a backup that the promoted standby could not start.
    pub(super) async fn check_backup(&self, step: v1::CheckBackupStep) -> Result<(), Fault> {
        if Mutant::PromotesUnchecked.enabled() {
            return Ok(());
        }
        self.controller.backup.check_first_continuous(step).await
    }

    /// Refuses a primary that could not retire, or whose last delta would not reach the backup.
    pub(super) async fn check_retire(&self, map: &v1::ShardMap, backup: &str) -> Result<(), Fault> {
        if Mutant::PromotesUnchecked.enabled() {
            return Ok(());
        }
        check_one_ring(map)?;
        check_all_respond(map, &self.controller.restore.responsive_nodes().await?)?;
        let is_named = |it: &v1::Backup| it.settings.as_ref().is_some_and(|it| it.name == backup);
        let found = self.controller.backup.list_backups().await?.backups.into_iter().find(is_named);
        check_deltas(&found.and_then(|it| it.deltas).unwrap_or_default(), self.records.now_ms())
    }
}

/// Returns how long the standby must wait until it may write at `opening_ms`.
pub(super) fn clock_wait(opening_ms: u64, now_ms: u64) -> Result<Duration, Fault> {
    let ahead = Duration::from_millis(opening_ms.saturating_sub(now_ms));
    if ahead <= CLOCK_WAIT_MAX {
        return Ok(ahead);
    }
    Err(conflict(format!(
        "the standby's clock is {} s behind the primary's, so versions would go back: correct the \
         clocks or wait, then run coracle standby promote again",
        ahead.as_secs()
    )))
}

/// Refuses a switchover while a member could return with a map in which it still serves.
pub(super) fn check_all_respond(
    map: &v1::ShardMap,
    responsive: &BTreeSet<u64>,
) -> Result<(), Fault> {
    let Some(node) = silent_members(map, DEFAULT_RING_ID, responsive).pop_first() else {
        return Ok(());
    };
    Err(conflict(format!(
        "n{node} of the primary does not respond, and could serve when it returns: start it, or if \
         it is lost for good: coracle node gone n{node}"
    )))
}

/// Refuses a standby with a shard that could not fix the version above which it opens.
pub(super) fn check_majorities(
    map: &v1::ShardMap,
    responsive: &BTreeSet<u64>,
) -> Result<(), Fault> {
    let ids = map.nodes.iter().map(|node| node.id);
    let silent: Vec<u64> = ids.filter(|id| !responsive.contains(id)).collect();
    let Some(shard) = map.shards.iter().find(|it| !may_have_majority(it, &silent)) else {
        return Ok(());
    };
    Err(conflict(format!(
        "s{} of the standby has no majority: start its nodes, which coracle doctor names",
        shard.id
    )))
}

/// Refuses deltas that fail, have a gap, or are not current.
pub(super) fn check_deltas(deltas: &v1::DeltaStatus, now_ms: u64) -> Result<(), Fault> {
    let why = if !deltas.error.is_empty() {
        format!("it cannot write deltas: {}", deltas.error)
    } else if let Some(keyspace) = deltas.gaps.first() {
        format!("the deltas of keyspace {keyspace} have a gap until the next base")
    } else if now_ms.saturating_sub(HybridTime(deltas.cursor).ms()) > DELTA_AGE_MS_MAX {
        "its deltas lack more than the last minute".to_owned()
    } else {
        return Ok(());
    };
    Err(conflict(format!("see the primary's coracle backup status, because {why}")))
}
