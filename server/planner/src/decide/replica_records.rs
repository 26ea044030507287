//! Applies planned and completed replica changes to the records.
//!
//! Every change is idempotent, and none undoes a concurrent controller's change.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::{META_SHARD, NodeId, ReadReplicas, ReplicaId, ShardId};
use coracle_proto::{layout, peer, rings, v1};
use tokio::time::Instant;

use super::operations::REPLICAS_AT_REST_MAX;
use super::replica_backoff::Avoided;
use crate::observed::has_majority;
use crate::placement::learners::{LearnerNode, LearnerPlan, LearnerShard, plan};
use crate::record_set::{RecordSet, is_voter};

/// Maximum joining replicas in the cluster. Each costs a leader a snapshot on top of client load.
const JOINING_MAX: usize = 4;

/// An idempotent change of the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaChange {
    /// Clears a replica's `joining` flag.
    Settle {
        /// The shard.
        shard: u64,
        /// The replica.
        replica: u64,
    },
    /// Raises a shard's epoch to that of its group.
    Epoch {
        /// The shard.
        shard: u64,
        /// The group's epoch.
        epoch: u64,
    },
    /// The group's quorum-confirmed voters at this epoch.
    Voters {
        /// The shard.
        shard: u64,
        /// The group's epoch.
        epoch: u64,
        /// The voters, as (replica, node).
        voters: Vec<(u64, u64)>,
    },
    /// Moves a replica to `leaving`. A stray is an unrecorded member that a delayed command added.
    Withdraw {
        /// The shard.
        shard: u64,
        /// The replica.
        replica: u64,
        /// The replica's node.
        node: u64,
        /// Whether the replica is a stray.
        stray: bool,
    },
    /// Removes a replica from `leaving`.
    Forget {
        /// The replica.
        replica: u64,
    },
}

/// Observed state that read replica planning needs.
#[derive(Debug, Clone, Default)]
pub struct Constraints {
    /// Unreachable nodes, and since when. They get no new replicas.
    pub unreachable: BTreeMap<u64, Instant>,
    /// Targets in backoff.
    pub avoided: Avoided,
    /// Joining replicas that make no progress and so use no resources.
    pub stalled: BTreeSet<u64>,
    /// Lost or full nodes. Their read replicas are removed once replacements have caught up.
    pub shedding: BTreeSet<u64>,
}

/// Returns whether a shard has formed, so that its membership may change.
pub fn is_formed(shard: &v1::Shard) -> bool {
    !shard.forming
}

/// Returns whether a shard may have read replicas: only formed data shards do.
fn has_read_replicas(shard: &v1::Shard) -> bool {
    shard.id != META_SHARD.0 && is_formed(shard)
}

/// Returns whether a replica is neither a voter nor due for promotion.
fn is_read_replica(replica: &v1::Replica) -> bool {
    !is_voter(replica) && !replica.becomes_voter
}

/// Plans the additions and removals that a ring's read replica settings require.
pub fn plan_learners(records: &RecordSet, ring: u64, constraints: &Constraints) -> LearnerPlan {
    let map = &records.map;
    let nodes = map.nodes.iter().filter(|node| {
        !matches!(
            node.state(),
            v1::NodeState::Gone | v1::NodeState::Decommissioning | v1::NodeState::Decommissioned
        )
    });
    let abroad = layout::nodes_abroad(map);
    // A setting leads abroad only if no node at home has a zone of that name.
    let at_home = nodes.clone().filter(|node| !abroad.contains(&node.id));
    let zones_at_home: BTreeSet<&str> = at_home.map(|node| node.zone.as_str()).collect();
    let is_asked_for = |zone: &str| {
        !zones_at_home.contains(zone) && map.read_replicas.iter().any(|it| it.zone == zone)
    };
    let learner_nodes = nodes.map(|node| LearnerNode {
        node: NodeId(node.id),
        zone: if map.rings.is_empty() { node.zone.clone() } else { node.region.clone() },
        accepts: node.state() == v1::NodeState::Active
            && (!abroad.contains(&node.id) || is_asked_for(&node.zone))
            && !constraints.unreachable.contains_key(&node.id)
            && !constraints.avoided.nodes.contains(&node.id),
    });
    let is_departing = |replica: &&v1::Replica| {
        is_read_replica(replica) && !replica.joining && constraints.shedding.contains(&replica.node)
    };
    // Wait until the replacement has caught up.
    let being_replaced = |shard: &v1::Shard| {
        let mut replicas = shard.replicas.iter();
        replicas.clone().any(|replica| is_departing(&replica))
            && replicas.any(|replica| is_read_replica(replica) && replica.joining)
    };
    // A ring that is cut off or lost would take the other rings' slots, and may need every copy.
    let unreachable: BTreeSet<u64> = constraints.unreachable.keys().copied().collect();
    let works = |shard: &v1::Shard| !rings::has_several(map) || has_majority(shard, &unreachable);
    let is_plannable = |shard: &&v1::Shard| {
        !records.operations.has_reshape(shard.id) && !being_replaced(shard) && works(shard)
    };
    let shards =
        records.groups_of(ring).filter(|shard| has_read_replicas(shard)).filter(is_plannable);
    let learner_shards = shards.map(|shard| LearnerShard {
        shard: ShardId(shard.id),
        voters: {
            let voters = shard.replicas.iter().filter(|replica| !is_read_replica(replica));
            voters.map(|replica| NodeId(replica.node)).collect()
        },
        learners: shard
            .replicas
            .iter()
            .filter(|replica| is_read_replica(replica))
            .map(|replica| (ReplicaId(replica.id), NodeId(replica.node)))
            .collect(),
        avoided: {
            let targets = constraints.avoided.targets.range((shard.id, 0)..=(shard.id, u64::MAX));
            targets.map(|(_, node)| NodeId(*node)).collect()
        },
        departing: shard
            .replicas
            .iter()
            .filter(is_departing)
            .map(|replica| ReplicaId(replica.id))
            .collect(),
    });
    let (learner_nodes, learner_shards): (Vec<_>, Vec<_>) =
        (learner_nodes.collect(), learner_shards.collect());
    plan(&learner_nodes, &learner_shards, &learner_rules(map, ring))
}

/// Returns the settings of read replicas. Under a layout, regions take the place of zones.
fn learner_rules(map: &v1::ShardMap, ring: u64) -> Vec<ReadReplicas> {
    let by_zone = map
        .read_replicas
        .iter()
        .filter(|_| ring == rings::DEFAULT)
        .map(|rule| (&rule.zone, rule.learners));
    let by_region = layout::of(map, ring).iter().map(|it| (&it.region, it.read_replicas));
    let rules = by_zone.chain(by_region).filter(|(_, learners)| *learners > 0);
    rules.map(|(zone, learners)| ReadReplicas { zone: zone.clone(), learners }).collect()
}

/// Records the next part of each ring's plan. Returns whether anything changed.
pub fn apply_plan(records: &mut RecordSet, constraints: &Constraints) -> bool {
    let mut changed = false;
    for ring in Vec::from_iter(rings::ids(&records.map)) {
        changed |= apply_ring_plan(records, ring, constraints);
    }
    changed
}

fn apply_ring_plan(records: &mut RecordSet, ring: u64, constraints: &Constraints) -> bool {
    if learner_rules(&records.map, ring).is_empty()
        && !records.groups_of(ring).flat_map(|shard| &shard.replicas).any(is_read_replica)
    {
        return false;
    }
    let plan = plan_learners(records, ring, constraints);
    let mut changed = false;
    for (shard, replica, node) in plan.remove {
        let (shard, replica, node) = (shard.0, replica.0, node.0);
        changed |=
            apply_change(records, &ReplicaChange::Withdraw { shard, replica, node, stray: false });
    }
    let shards = &mut records.map.shards;
    // Stalled replicas and those on unreachable nodes use no resources, so they do not count.
    let joining = shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| {
        replica.joining
            && !constraints.unreachable.contains_key(&replica.node)
            && !constraints.stalled.contains(&replica.id)
    });
    let joining = joining.count();
    let mut slots = JOINING_MAX.saturating_sub(joining);
    let receiving = shards.iter().flat_map(|shard| &shard.replicas).filter(|it| it.joining);
    let mut receiving: BTreeSet<u64> = receiving.map(|replica| replica.node).collect();
    for (shard, node) in plan.add {
        let has_leaving = records
            .leaving
            .iter()
            .any(|leaving| leaving.shard == shard.0 && leaving.node == node.0);
        let Some(entry) = shards.iter_mut().find(|entry| entry.id == shard.0) else { continue };
        let full = entry.replicas.len() >= REPLICAS_AT_REST_MAX;
        // Each replacement was checked against current disk usage. Several at once could fill the
        // disk and cost a quorum.
        let mut replicas = entry.replicas.iter();
        let replaces =
            replicas.any(|it| is_read_replica(it) && constraints.shedding.contains(&it.node));
        let waits = replaces && receiving.contains(&node.0);
        if slots == 0
            || has_leaving
            || full
            || waits
            || entry.replicas.iter().any(|r| r.node == node.0)
        {
            continue;
        }
        receiving.insert(node.0);
        entry.replicas.push(v1::Replica {
            id: records.ids.next_replica,
            node: node.0,
            role: v1::ReplicaRole::Learner.into(),
            joining: true,
            ..Default::default()
        });
        records.ids.next_replica += 1;
        slots -= 1;
        changed = true;
    }
    changed
}

/// Applies a change. Returns false if it is already applied or obsolete.
pub fn apply_change(records: &mut RecordSet, change: &ReplicaChange) -> bool {
    let RecordSet { map, ids, leaving, operations, .. } = records;
    if let ReplicaChange::Epoch { shard, .. }
    | ReplicaChange::Voters { shard, .. }
    | ReplicaChange::Withdraw { shard, .. } = change
        && operations.is_reshape_locked(*shard)
    {
        // The change predates the reshape. Recording an epoch without its arc would misroute
        // requests, and a group refuses a committed merge that omits one of its members.
        return false;
    }
    match *change {
        ReplicaChange::Settle { shard, replica } => find(map, shard).is_some_and(|shard| {
            let mut replicas = shard.replicas.iter_mut();
            let joining = replicas.find(|existing| existing.id == replica && existing.joining);
            joining.map(|replica| replica.joining = false).is_some()
        }),
        ReplicaChange::Epoch { shard, epoch } => find(map, shard).is_some_and(|shard| {
            let newer = epoch > shard.epoch;
            if newer {
                shard.epoch = epoch;
            }
            newer
        }),
        ReplicaChange::Voters { shard, epoch, ref voters } => {
            find(map, shard).is_some_and(|shard| apply_voters(shard, leaving, epoch, voters))
        }
        ReplicaChange::Withdraw { shard, replica, node, stray } => {
            // Ignore replicas that are already leaving or now vote, and unassigned ids.
            if leaving.iter().any(|existing| existing.replica == replica)
                || replica >= ids.next_replica
            {
                return false;
            }
            if let Some(entry) = find(map, shard) {
                let existing = entry.replicas.iter().find(|existing| existing.id == replica);
                if existing.is_some_and(|existing| stray || is_voter(existing))
                    || (existing.is_none() && !stray)
                {
                    return false;
                }
                entry.replicas.retain(|existing| existing.id != replica);
                if entry.leader_node == node {
                    entry.leader_node = 0;
                }
            }
            let withdrawn = peer::LeavingReplica { shard, replica, node, ..Default::default() };
            leaving.push(withdrawn);
            true
        }
        ReplicaChange::Forget { replica } => {
            let before = leaving.len();
            leaving.retain(|existing| existing.replica != replica);
            leaving.len() < before
        }
    }
}

/// Copies a group's voters into the map and marks former voters as leaving. Returns false if the
/// map is current or newer.
fn apply_voters(
    shard: &mut v1::Shard,
    leaving: &mut Vec<peer::LeavingReplica>,
    epoch: u64,
    voters: &[(u64, u64)],
) -> bool {
    let recorded: BTreeSet<(u64, u64)> =
        shard.replicas.iter().filter(|r| is_voter(r)).map(|r| (r.id, r.node)).collect();
    if epoch < shard.epoch || recorded == voters.iter().copied().collect() {
        return false;
    }
    shard.epoch = epoch;
    let votes = |replica: &v1::Replica| voters.contains(&(replica.id, replica.node));
    for gone in shard.replicas.iter().filter(|replica| is_voter(replica) && !votes(replica)) {
        leaving.push(peer::LeavingReplica {
            shard: shard.id,
            replica: gone.id,
            node: gone.node,
            ..Default::default()
        });
        if shard.leader_node == gone.node {
            shard.leader_node = 0;
        }
    }
    shard.replicas.retain(|replica| !is_voter(replica) || votes(replica));
    for (id, node) in voters {
        // A replica that was abandoned while its group promoted it stays.
        leaving.retain(|leaving| leaving.replica != *id);
        if shard.replicas.iter().any(|replica| replica.id == *id && is_voter(replica)) {
            continue;
        }
        shard.replicas.retain(|replica| replica.id != *id);
        let role = v1::ReplicaRole::Voter.into();
        shard.replicas.push(v1::Replica { id: *id, node: *node, role, ..Default::default() });
    }
    shard.replicas.sort_by_key(|replica| replica.id);
    true
}

fn find(map: &mut v1::ShardMap, id: u64) -> Option<&mut v1::Shard> {
    map.shards.iter_mut().find(|shard| shard.id == id)
}

/// Converts a plan of read replicas for the API.
pub fn to_proto(plan: &LearnerPlan) -> v1::SetReadReplicasResponse {
    let added = plan.add.iter().map(|(shard, node)| v1::ReplicaChange {
        shard: shard.0,
        node: node.0,
        replica: 0,
    });
    let removed = plan.remove.iter().map(|(shard, replica, node)| v1::ReplicaChange {
        shard: shard.0,
        node: node.0,
        replica: replica.0,
    });
    v1::SetReadReplicasResponse {
        made: added.collect(),
        removed: removed.collect(),
        warnings: plan.shortfalls.iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests;
