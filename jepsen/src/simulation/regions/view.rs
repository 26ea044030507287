//! Reads from the nodes where the voters and the leaders are. The layouts that it expects come from
//! the manual, not from the product's code.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_proto::shard_map::ShardMap;
use coracle_raft::raft_status::RaftRole;

use super::world::{NAMES, World};
use crate::cluster::SimCluster;

/// The running nodes, except those of one region.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) cluster: &'a SimCluster,
    pub(super) world: World,
    pub(super) without: Option<usize>,
}

impl View<'_> {
    fn machines(&self) -> Vec<usize> {
        let is_seen = |at: &usize| Some(self.world.region_of(*at)) != self.without;
        (0..self.cluster.len()).filter(is_seen).collect()
    }

    /// Returns the newest shard map.
    pub(super) fn map(&self) -> Result<Arc<ShardMap>, String> {
        let maps = self.machines().into_iter().filter_map(|at| self.cluster.node(at)?.map());
        maps.max_by_key(|map| map.epoch()).ok_or_else(|| "no node has a map".to_owned())
    }

    /// Returns by data shard the region of a leader that has committed an entry of its term, or
    /// `None`. A shard that is gone from all nodes is left out, even if the map still has it.
    pub(super) fn leaders(&self) -> BTreeMap<u64, Option<usize>> {
        let (mut leaders, Ok(map)) = (BTreeMap::new(), self.map()) else { return BTreeMap::new() };
        for at in self.machines() {
            let host = self.cluster.node(at).and_then(|node| node.host());
            for group in host.iter().flat_map(|host| host.groups()) {
                if !map.default_ring().shards().iter().any(|shard| shard.id == group.shard()) {
                    continue;
                }
                let status = group.status();
                let leader: &mut Option<usize> = leaders.entry(group.shard().0).or_default();
                let has_committed = status.committed.is_some_and(|it| it.term == status.term);
                if status.state == RaftRole::Leader && has_committed {
                    *leader = Some(self.world.region_of(at));
                }
            }
        }
        leaders
    }

    /// Fails unless every data shard has a leader, in `home` if that is given.
    pub(super) fn is_led(&self, home: Option<usize>) -> Result<(), String> {
        let leaders = self.leaders();
        let fits = |it: &Option<usize>| it.is_some() && (home.is_none() || *it == home);
        match !leaders.is_empty() && leaders.values().all(fits) {
            true => Ok(()),
            false => Err(format!("the leaders' regions by shard are {leaders:?}")),
        }
    }

    /// Fails unless every group has just the voters of the layout with the regions in this order.
    pub(super) fn has_layout(&self, order: [usize; 3]) -> Result<(), String> {
        let counts: [usize; 3] = if self.world.voters == 5 { [2, 2, 1] } else { [1, 1, 1] };
        let wanted: BTreeMap<&str, usize> =
            order.map(|it| NAMES[it]).into_iter().zip(counts).collect();
        let map = self.map()?;
        for shard in map.all_shards() {
            let mut found: BTreeMap<&str, usize> = BTreeMap::new();
            shard.voters().for_each(|it| *found.entry(map.region_of(it.node)).or_default() += 1);
            if found != wanted || shard.learners().count() > 0 {
                let (id, replicas) = (shard.id, &shard.replicas);
                return Err(format!("shard {id} has the voters {found:?}, of {replicas:?}"));
            }
        }
        Ok(())
    }

    /// Returns a data shard that has a replica in a region.
    pub(super) fn shard_in(&self, region: usize) -> Option<u64> {
        let machines = (0..self.cluster.len()).filter(|at| self.world.region_of(*at) == region);
        let hosts = machines.filter_map(|at| self.cluster.node(at)?.host());
        hosts.flat_map(|host| host.groups()).map(|group| group.shard().0).find(|shard| *shard != 0)
    }

    /// Returns the highest term among a shard's replicas.
    pub(super) fn term(&self, shard: u64) -> u64 {
        let hosts = self.machines().into_iter().filter_map(|at| self.cluster.node(at)?.host());
        let groups = hosts.flat_map(|host| host.groups()).filter(|it| it.shard().0 == shard);
        groups.map(|group| group.status().term).max().unwrap_or(0)
    }

    /// Returns how many requests between the nodes have timed out.
    pub(super) fn timeouts(&self) -> u64 {
        let nodes = self.machines().into_iter().filter_map(|at| self.cluster.node(at));
        nodes.map(|node| node.peer_timeouts()).sum()
    }
}
