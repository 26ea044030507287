//! Generates one random cluster per seed.

use coracle_proto::shard_map::ReplicaId;
use coracle_storage_env::fs::faulty::SeededRng;

use super::super::model::{Disk, Goal, Voter};
use super::*;

/// Returns the seeds to run, or only `CORACLE_SEED` if set.
pub(super) fn seeds(count: u64) -> Vec<u64> {
    match std::env::var("CORACLE_SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => vec![seed],
        None => (0..count).collect(),
    }
}

pub(super) fn node(id: u64, zone: &str) -> NodeView {
    NodeView {
        id: NodeId(id),
        zone: zone.to_owned(),
        region: String::new(),
        weight: WEIGHT_ONE,
        role: NodeRole::Serving,
        disk: None,
    }
}

/// Builds a shard led by its first voter. Replica 1007 is shard 0's on n7.
pub(super) fn shard(id: u64, voters: &[u64]) -> ShardView {
    let to_voter =
        |node: &u64| Voter { replica: ReplicaId(1_000 * (id + 1) + node), node: NodeId(*node) };
    ShardView {
        id: ShardId(id),
        voters: voters.iter().map(to_voter).collect(),
        learners: Vec::new(),
        leader: voters.first().copied().map(NodeId),
        bytes: 1 << 20,
        load: 0,
    }
}

pub(super) fn view(nodes: Vec<NodeView>, shards: Vec<ShardView>) -> ClusterView {
    ClusterView { epoch: Epoch(41), nodes, shards }
}

/// Generates a cluster that may use any planner feature.
pub(super) fn world(seed: u64) -> (ClusterView, PlanSettings) {
    let mut rng = SeededRng::new(seed);
    let count = 1 + rng.below(12);
    let zones = 1 + rng.below(5);
    let (weighted, faulty, disks) = (rng.one_in(3), rng.one_in(2), rng.one_in(4));
    let mut nodes = Vec::new();
    for id in 1..=count {
        let mut built = node(id, &format!("z{}", rng.below(zones)));
        if weighted {
            built.weight = [0, 333, 500, 1_000, 1_500, 4_000][rng.below(6) as usize];
        }
        if faulty {
            let roles = [
                NodeRole::Cordoned,
                NodeRole::Unreachable,
                NodeRole::Departing,
                NodeRole::Departing,
                NodeRole::Lost,
            ];
            built.role = *roles.get(rng.below(15) as usize).unwrap_or(&NodeRole::Serving);
        }
        nodes.push(built);
    }
    let replicas = 1 + rng.below(5);
    let (sized, loaded, learners) = (rng.one_in(2), rng.one_in(3), rng.one_in(5));
    let shards = (0..1 + rng.below(24)).map(|id| {
        // Sometimes include a node that is no longer listed.
        let mut free: Vec<u64> = (1..=count + u64::from(rng.one_in(9))).collect();
        let mut voters = Vec::new();
        while !free.is_empty() && (voters.len() as u64) < replicas {
            voters.push(free.remove(rng.below(free.len() as u64) as usize));
        }
        match rng.below(12) {
            0 => voters.truncate(1),
            1 => drop(voters.pop()),
            2 => voters.extend(free.pop()),
            _ => {}
        }
        let mut built = shard(id, &voters);
        built.leader = built.leader.filter(|_| !rng.one_in(6));
        built.bytes = if sized { rng.below(300) } else { 64 };
        built.load = if loaded { rng.below(400) } else { 0 };
        if learners && !free.is_empty() {
            built.learners.push(NodeId(free[0]));
        }
        built
    });
    let shards: Vec<ShardView> = shards.collect();
    for node in nodes.iter_mut().filter(|_| disks) {
        let on_node = |shard: &&ShardView| shard.voters.iter().any(|voter| voter.node == node.id);
        let held: u64 = shards.iter().filter(on_node).map(|shard| shard.bytes).sum();
        let used = held + rng.below(500);
        // Disks range from overfull to nearly empty.
        let capacity = used * 10 / (1 + rng.below(10));
        let reserve = if node.id.0 % 2 == 0 { capacity / 10 } else { 0 };
        node.disk = (!rng.one_in(3)).then_some(Disk { capacity, used, reserve });
    }
    let settings = PlanSettings {
        replicas: replicas as usize,
        goal: if rng.one_in(5) { Goal::Repair } else { Goal::Balance },
        leader_zones: if rng.one_in(4) { vec!["z0".to_owned()] } else { Vec::new() },
        bytes_slack_min: if rng.one_in(2) { 100 } else { 1 << 30 },
        bytes_per_second: 64,
        ..PlanSettings::default()
    };
    (view(nodes, shards), settings)
}
