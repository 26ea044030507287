//! Says what the repair plan would do with the voters of unreachable nodes, so that `status`
//! promises no replacement that the planner would refuse.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::{layout, v1};
use tokio::time::Instant;

use super::planning::{about_ring, make_plan, moves_of};
use crate::observed::ObservedState;
use crate::placement::model::{Goal, Stall};
use crate::plan_cache::PlanCache;
use crate::record_set::{RecordSet, is_voter};

/// Plans as if all unreachable nodes were lost, and returns the result for each that has voters.
pub fn repairs(records: &RecordSet, observed: &ObservedState, now: Instant) -> Vec<v1::NodeRepair> {
    let mut stuck: BTreeMap<u64, u32> = BTreeMap::new();
    let shards = records.map.shards.iter().filter(|shard| !shard.forming);
    for voter in shards.flat_map(|shard| &shard.replicas).filter(|it| is_voter(it) && !it.goes) {
        if observed.unreachable.contains_key(&voter.node) {
            *stuck.entry(voter.node).or_default() += 1;
        }
    }
    if stuck.is_empty() {
        return Vec::new();
    }
    // This plan must not displace those that the balancer keeps.
    let mut lost = ObservedState { plans: PlanCache::default(), ..observed.clone() };
    lost.replaced.extend(stuck.keys());
    let rings: BTreeSet<u64> = stuck.keys().flat_map(|node| records.rings_on(*node)).collect();
    let plan = |ring: u64| (ring, make_plan(records, ring, &lost, Goal::Repair, now));
    let plans: BTreeMap<u64, _> = rings.into_iter().map(plan).collect();
    for step in plans.values().flat_map(moves_of) {
        stuck.entry(step.from_node).and_modify(|voters| *voters = voters.saturating_sub(1));
    }
    let repair = |(node, stuck_voters): (u64, u32)| {
        let explains = |stall: &&Stall| match stall {
            Stall::RegionShort { region, .. } => region == layout::region_of(&records.map, node),
            Stall::TooFewNodes { .. } | Stall::DisksFull { .. } | Stall::QuorumLost { .. } => true,
            Stall::NotEmptied { .. } | Stall::NoEligibleLeader { .. } => false,
        };
        let found = records
            .rings_on(node)
            .into_iter()
            .find_map(|ring| Some((ring, plans.get(&ring)?.stalls.iter().find(explains)?)));
        let obstacle = match found {
            _ if stuck_voters == 0 => String::new(),
            Some((ring, stall)) => about_ring(&records.map, ring, &stall.to_string()),
            None => "Add nodes, or see coracle rebalance plan".to_owned(),
        };
        v1::NodeRepair { node, stuck_voters, obstacle }
    };
    stuck.into_iter().map(repair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn only_a_spare_node_of_the_same_region_replaces_a_voter() {
        let now = Instant::now();
        let outlook = |regions: &str, unreachable: &[u64]| {
            let mut records = testing::records((0..2).map(testing::shard), 4);
            for (node, region) in records.map.nodes.iter_mut().zip(regions.chars()) {
                (node.zone, node.region) = (format!("z{}", node.id), region.to_string());
            }
            let regions = ["a", "b", "c"].map(str::to_owned).to_vec();
            let options = v1::LayoutOptions { regions, voters: 3, ..Default::default() };
            layout::set(&mut records.map, 0, layout::resolve(&[], &options).unwrap());
            let unreachable = unreachable.iter().map(|node| (*node, now)).collect();
            repairs(&records, &ObservedState { unreachable, ..ObservedState::default() }, now)
        };
        assert_eq!(outlook("abcc", &[4]), []);
        assert_eq!(outlook("abcc", &[3]), [v1::NodeRepair { node: 3, ..Default::default() }]);
        for (regions, unreachable) in [("abca", &[3][..]), ("abcc", &[3, 4])] {
            let [repair] = &outlook(regions, unreachable)[..] else { panic!("only n3 votes") };
            assert_eq!((repair.node, repair.stuck_voters), (3, 2));
            assert!(repair.obstacle.contains("in region c"), "{repair:?}");
        }
    }
}
