//! Finds a key's new owner before the shard map shows it. Local replicas know of a split or merge
//! as soon as they apply it.
//!
//! Applies only if the cached map agrees with the request's route. A caller with an older map gets
//! `STALE_ROUTE` and refreshes.

use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::group::Group;
use coracle_raft::leadership::Standing;

use crate::admission::Call;
use crate::router::Router;
use crate::router::plan::{self, Freshness, Plan, Task};

/// A shard that owns a key according to its replica's descriptor.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Held {
    shard: ShardId,
    epoch: u64,
}

impl Router {
    /// Finds a local replica of another shard that now owns the operation's key.
    pub(super) fn held(&self, operation: &Operation, call: &Call) -> Option<Held> {
        let map = self.parts.map.current()?;
        let plan = plan::plan(&map, operation, call.origin).ok()?;
        let position = plan.position.filter(|_| plan.has_one_key() && !plan.differs_from(&map))?;
        let groups = self.parts.host.groups();
        let holds = |group: &std::sync::Arc<Group>| {
            let serves = group.shard() != plan.shard && group.status().state != Standing::Stopped;
            let descriptor = group.descriptor().filter(|_| serves)?;
            // Epochs rise with every change of owner, so a lower epoch marks a previous owner.
            let is_later = descriptor.epoch >= plan.epoch;
            let owns = is_later && descriptor.owns(plan.keyspace.0, position);
            owns.then(|| Held { shard: group.shard(), epoch: descriptor.epoch })
        };
        let held = furthest(groups.iter().filter_map(holds))?;
        is_news(&map, held.shard, position).then_some(held)
    }
}

/// Picks the claimant with the highest epoch. A frozen replica, or one that lags behind a split,
/// has a lower epoch than the real owner.
fn furthest(held: impl Iterator<Item = Held>) -> Option<Held> {
    held.max_by_key(|held| held.epoch)
}

/// Returns whether the shard map assigns `position` to a different shard.
fn is_news(map: &ShardMap, shard: ShardId, position: u64) -> bool {
    map.locate(coracle_proto::ring::Position(position)).id != shard
}

impl Plan {
    fn has_one_key(&self) -> bool {
        matches!(self.task, Task::Get(_) | Task::Write { .. })
    }

    /// Redirects the request to the key's new owner, if any.
    pub(super) fn of_held(self, held: Option<Held>) -> Plan {
        let Some(Held { shard, epoch }) = held else { return self };
        let mut plan = Plan { shard, epoch, ..self };
        match &mut plan.task {
            Task::Write { request, .. } => request.epoch = epoch,
            // The session's index refers to the old shard's log.
            Task::Get(lookup) => {
                if let Freshness::Session { judged_from, .. } = lookup.freshness {
                    lookup.freshness = Freshness::Newest { judged_from };
                }
            }
            _ => {}
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_several_that_had_the_key_the_furthest_is_asked() {
        let held = |shard, epoch| Held { shard: ShardId(shard), epoch };
        // s2 is frozen but not yet removed, s1 has merged it, and s3 lags behind both.
        let all = [held(3, 2), held(1, 9), held(2, 8)];
        assert_eq!(furthest(all.into_iter()), Some(held(1, 9)));
        assert_eq!(furthest([held(1, 4), held(17, 5)].into_iter()), Some(held(17, 5)), "a child");
        assert_eq!(furthest(std::iter::empty()), None);
    }
}
