//! Remembers the shards in each node's last report, so that the controller need not question those
//! that agree with the map.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::v1;
use tokio::time::Instant;

use super::{ObservedState, UNREACHABLE_AFTER};

/// The shards that a node runs, each with its group's epoch if the node leads it and no change of
/// voters is under way. Shared, because the observed state is cloned often.
pub type ReportedShards = Arc<BTreeMap<u64, Option<u64>>>;

/// Returns a replica's entry in [`ReportedShards`].
pub(super) fn entry(replica: &v1::GroupStatus) -> (u64, Option<u64>) {
    (replica.shard, (replica.role == "leader" && !replica.joint).then_some(replica.epoch))
}

impl ObservedState {
    /// Replaces a node's shards, and forgets the loads of those that it no longer runs.
    pub(super) fn note_shards(&mut self, node: u64, shards: Vec<(u64, Option<u64>)>) {
        let is_same = |before: &ReportedShards| {
            before.len() == shards.len()
                && before.iter().zip(&shards).all(|((shard, epoch), new)| (*shard, *epoch) == *new)
        };
        if self.reported_shards.get(&node).is_some_and(is_same) {
            return;
        }
        let shards: ReportedShards = Arc::new(shards.into_iter().collect());
        let before = self.reported_shards.insert(node, shards.clone()).unwrap_or_default();
        for shard in before.keys().filter(|shard| !shards.contains_key(*shard)) {
            self.loads.remove(&(*shard, node));
        }
    }

    /// Returns whether a node has just reported that it leads a shard at the map's epoch. Every
    /// change of members raises a group's epoch.
    pub fn leads_as_recorded(&self, node: u64, shard: &v1::Shard, now: Instant) -> bool {
        let epoch = self.reported_shards.get(&node).and_then(|shards| *shards.get(&shard.id)?);
        let at = self.reported_at.get(&node);
        epoch == Some(shard.epoch)
            && at.is_some_and(|at| now.duration_since(*at) < UNREACHABLE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_proto::peer;
    use prost::Message;

    use super::*;
    use crate::testing;

    #[test]
    fn only_a_recent_report_of_the_leader_at_the_same_epoch_agrees() {
        let (mut observed, now) = (ObservedState::default(), Instant::now());
        let mut agrees = |(shard, role, epoch, joint): (u64, &str, u64, bool), at| {
            let role = role.to_owned();
            let status = v1::GroupStatus { shard, role, epoch, joint, ..Default::default() };
            let status = v1::GroupStatus { reads_per_second: 1, ..status };
            let replicas = vec![status.encode_to_vec().into()];
            observed.apply_report(1, &peer::NodeReport { replicas, ..Default::default() }, now);
            observed.leads_as_recorded(1, &testing::shard(5), at)
        };
        assert!(agrees((5, "leader", 1, false), now));
        assert!(!agrees((5, "leader", 1, false), now + UNREACHABLE_AFTER));
        assert!(!agrees((5, "leader", 2, false), now));
        assert!(!agrees((5, "leader", 1, true), now));
        assert!(!agrees((5, "follower", 1, false), now));
        assert!(!agrees((6, "leader", 1, false), now));
        assert_eq!(observed.loads.keys().collect::<Vec<_>>(), [&(6, 1)]);
    }

    #[test]
    fn one_node_in_fifty_may_be_missing_for_balancing() {
        let may_balance = |nodes: u64, missing: u64| {
            let (records, since) = (testing::records(std::iter::empty(), nodes), Instant::now());
            let observed = ObservedState {
                nodes: Some((Vec::new(), since)),
                unreachable: (1..=missing).map(|node| (node, since)).collect(),
                reported_at: (missing + 1..=nodes).map(|node| (node, since)).collect(),
                ..ObservedState::default()
            };
            let now = since + Duration::from_secs(10);
            assert_eq!(observed.is_stable(&records, 0, now), missing == 0);
            observed.may_balance(&records, 0, now)
        };
        let cases = [(3, 0), (49, 1), (50, 1), (100, 2), (100, 3)];
        let results = cases.map(|(nodes, missing)| may_balance(nodes, missing));
        assert_eq!(results, [true, false, true, true, false]);
    }
}
