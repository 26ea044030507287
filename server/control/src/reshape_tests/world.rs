//! Models the records and groups for reshape tests. Like real groups, these accept commands by
//! epoch and merge id.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::shard_map::ShardMap;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::operations::{Reachability, advance};
use coracle_server_planner::decide::reshape::*;
use coracle_server_planner::decide::reshape_records::{
    SplitSpec, apply_change, begin_merge, begin_split,
};
use coracle_server_planner::decide::reshape_step::next;
use coracle_server_planner::operations_record::{Operations, has_ended};
use coracle_server_planner::record_set::RecordSet;
use peer::ReshapeStep;
use v1::ReplicaRole;

use crate::failpoints::Failpoint;
use crate::reconcile::reshape_failpoints::{failpoint_after, failpoints_around};

pub(super) const L: u64 = 1;
pub(super) const R: u64 = 2;
pub(super) const HALF: u64 = 1 << 63;

/// Model of a group's replicated state and its replicas' faults.
#[derive(Debug, Clone, Default)]
pub(super) struct ModelGroup {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) epoch: u64,
    pub(super) merging: u64,
    pub(super) frozen_for: u64,
    pub(super) absorbed: u64,
    pub(super) replicas: Vec<v1::Replica>,
    pub(super) bytes: u64,
    /// Leader node; 0 means the first replica's.
    pub(super) led_by: u64,
    /// Replicas that apply nothing.
    pub(super) stalled: BTreeSet<u64>,
    /// Replicas reported as lost.
    pub(super) lost: BTreeSet<u64>,
    /// Replicas that hold out-of-range keys.
    pub(super) uncleaned: BTreeSet<u64>,
    /// Apply lag in entries, by replica.
    pub(super) lag: BTreeMap<u64, u64>,
}

impl ModelGroup {
    pub(super) fn leader(&self) -> u64 {
        let first = self.replicas.first().map_or(0, |replica| replica.node);
        if self.led_by == 0 { first } else { self.led_by }
    }

    /// Returns the replica on a node.
    pub(super) fn replica_on(&self, node: u64) -> u64 {
        let mut on = self.replicas.iter().filter(|replica| replica.node == node);
        on.next().expect("replica on this node").id
    }

    /// Returns the replicated state.
    pub(super) fn state(&self) -> (u64, u64, [u64; 4]) {
        (self.start, self.end, [self.epoch, self.merging, self.frozen_for, self.absorbed])
    }
}

/// The records and their model groups.
pub(super) struct World {
    pub(super) records: RecordSet,
    pub(super) groups: BTreeMap<u64, ModelGroup>,
    pub(super) now_ms: u64,
    pub(super) unreachable: BTreeSet<u64>,
    pub(super) lost: BTreeSet<u64>,
    pub(super) full: BTreeSet<u64>,
    /// Delayed commands that may still arrive.
    pub(super) delayed: Vec<peer::Reshape>,
    /// Every nth command is delayed; 0 delays none.
    pub(super) delay_every: usize,
    pub(super) commands: usize,
    pub(super) steps: BTreeSet<String>,
    /// Failpoints reached so far.
    pub(super) failpoints: BTreeSet<Failpoint>,
    pub(super) refused_by: Option<u64>,
}

pub(super) fn replica(id: u64, node: u64, role: ReplicaRole) -> v1::Replica {
    v1::Replica { id, node, role: role.into(), ..Default::default() }
}

pub(super) fn world() -> World {
    let shard = |id: u64, start: u64, end: u64, nodes: [u64; 3]| v1::Shard {
        id,
        start,
        end,
        epoch: 5,
        replicas: nodes.map(|node| replica(id * 10 + node, node, ReplicaRole::Voter)).to_vec(),
        ..Default::default()
    };
    let node = |id: u64| v1::Node {
        id,
        address: format!("n{id}"),
        state: v1::NodeState::Active.into(),
        ..Default::default()
    };
    let map = v1::ShardMap {
        cluster_id: "c".to_owned(),
        epoch: 1,
        shards: vec![
            shard(0, 0, 0, [1, 2, 3]),
            shard(L, 0, HALF, [1, 2, 3]),
            shard(R, HALF, 0, [2, 3, 4]),
        ],
        nodes: (1..=5).map(node).collect(),
        ..Default::default()
    };
    let ids = peer::IdCounters { next_replica: 100, next_shard: 3, ..Default::default() };
    let (leaving, operations) = (Vec::new(), Operations::default());
    let mut world = World {
        records: RecordSet { map, ids, leaving, operations, version: 1 },
        groups: BTreeMap::new(),
        now_ms: 1_000,
        unreachable: BTreeSet::new(),
        lost: BTreeSet::new(),
        full: BTreeSet::new(),
        delayed: Vec::new(),
        delay_every: 0,
        commands: 0,
        steps: BTreeSet::new(),
        failpoints: BTreeSet::new(),
        refused_by: None,
    };
    for shard in &world.records.map.shards {
        let v1::Shard { start, end, epoch, .. } = *shard;
        let replicas = shard.replicas.clone();
        world
            .groups
            .insert(shard.id, ModelGroup { start, end, epoch, replicas, ..ModelGroup::default() });
    }
    world
}

impl World {
    pub(super) fn split(&mut self) -> u64 {
        let spec = SplitSpec { shard: L, at: HALF / 2, ..SplitSpec::default() };
        begin_split(&mut self.records, spec, self.now_ms).expect("no conflict")
    }

    pub(super) fn merge(&mut self) -> u64 {
        begin_merge(&mut self.records, (L, R), 0, self.now_ms).expect("no conflict")
    }

    pub(super) fn operation(&self, id: u64) -> v1::ClusterOperation {
        self.records.operations.find(id).expect("operation exists").clone()
    }

    pub(super) fn shard(&self, id: u64) -> Option<v1::Shard> {
        find(&self.records, id).cloned()
    }

    /// Collects the statuses of replicas on reachable nodes.
    pub(super) fn facts(&self) -> ReshapeFacts {
        let mut replicas = BTreeMap::new();
        for (shard, group) in &self.groups {
            for replica in group.replicas.iter().filter(|it| !self.unreachable.contains(&it.node)) {
                let status = match group.lost.contains(&replica.id) {
                    true => v1::GroupStatus {
                        shard: *shard,
                        replica: replica.id,
                        role: "recovering".to_owned(),
                        ..Default::default()
                    },
                    false => replica_status(*shard, group, replica),
                };
                replicas.insert(replica.id, status);
            }
        }
        ReshapeFacts {
            replicas,
            unreachable: self.unreachable.clone(),
            lost: self.lost.clone(),
            full: self.full.clone(),
            stranded: BTreeSet::new(),
            refused_by: self.refused_by,
            now_ms: self.now_ms,
            failpoint_ms: 0,
            round_trip_ms: 0,
        }
    }

    pub(super) fn group(&mut self, shard: u64) -> &mut ModelGroup {
        self.groups.get_mut(&shard).expect("group exists")
    }

    /// Runs a merge until it reaches `step`.
    pub(super) fn run_until(&mut self, id: u64, step: v1::MergeStep) {
        for _ in 0..1_000 {
            if self.operation(id).merge.expect("a merge").step() == step {
                return;
            }
            self.step(id);
        }
        panic!("merge never reached {step:?}: {:?}", self.operation(id));
    }

    /// Delivers a command to its group.
    pub(super) fn dispatch(&mut self, command: &peer::Reshape) {
        let leader = self.groups.get(&command.shard).map(ModelGroup::leader);
        self.refused_by = if self.apply(command) { None } else { leader };
    }

    /// Applies a command as `coracle_raft::apply` does. Returns false if it is refused.
    fn apply(&mut self, command: &peer::Reshape) -> bool {
        let others = self.groups.get(&command.other).cloned();
        let Some(group) = self.groups.get_mut(&command.shard) else { return false };
        let id = command.operation;
        let is_other = |merge: u64| merge != 0 && merge != id;
        match command.step() {
            // Already applied.
            ReshapeStep::Prepare if group.merging == id => return true,
            ReshapeStep::Freeze if group.frozen_for == id => return true,
            _ if group.epoch != command.epoch
                || group.lost.contains(&group.replica_on(group.leader())) =>
            {
                return false;
            }
            ReshapeStep::Split => {
                if group.merging != 0 || command.replicas.len() != group.replicas.len() {
                    return false;
                }
                group.epoch += 1;
                let end = std::mem::replace(&mut group.end, command.at);
                let child_replica = |pair: &peer::ReplicaPair| {
                    let parent = group.replicas.iter().find(|it| it.id == pair.replica);
                    v1::Replica { id: pair.other, ..*parent.expect("member of this group") }
                };
                let replicas = command.replicas.iter().map(child_replica).collect();
                let (start, epoch) = (command.at, group.epoch);
                let child = ModelGroup { start, end, epoch, replicas, ..ModelGroup::default() };
                self.groups.insert(command.other, child);
            }
            ReshapeStep::Prepare => {
                if group.merging != 0 || group.frozen_for != 0 {
                    return false;
                }
                group.merging = id;
            }
            ReshapeStep::Freeze => {
                if group.merging != id || group.frozen_for != 0 {
                    return false;
                }
                group.frozen_for = id;
            }
            ReshapeStep::Thaw | ReshapeStep::End => {
                if is_other(group.merging) || is_other(group.frozen_for) {
                    return false;
                }
                group.epoch += 1;
                (group.merging, group.frozen_for) = (0, 0);
            }
            ReshapeStep::Absorb => {
                let right = others.expect("right group exists");
                if group.merging != id || right.lost.contains(&right.replica_on(group.leader())) {
                    return false;
                }
                let nodes = |group: &ModelGroup| -> BTreeSet<u64> {
                    group.replicas.iter().map(|replica| replica.node).collect()
                };
                assert_eq!(right.frozen_for, id, "the right group is not frozen");
                assert_eq!((group.end, nodes(group)), (right.start, nodes(&right)));
                assert_eq!(command.replicas.len(), group.replicas.len());
                (group.end, group.absorbed) = (right.end, id);
                group.epoch = group.epoch.max(right.epoch) + 1;
            }
            _ => {}
        }
        true
    }

    /// Completes moves and drops leaving replicas, as replica reconciliation would.
    pub(super) fn settle(&mut self) {
        let none = Reachability::default();
        advance(&mut self.records, &none, self.now_ms);
        for shard in &mut self.records.map.shards {
            let gone: Vec<u64> =
                shard.replicas.iter().map(|r| r.replaces).filter(|id| *id != 0).collect();
            let before = shard.replicas.len();
            shard.replicas.retain(|replica| !gone.contains(&replica.id) && !replica.goes);
            let group = self.groups.get_mut(&shard.id).expect("every shard has a group");
            for replica in shard.replicas.iter_mut().filter(|replica| replica.becomes_voter) {
                *replica = super::world::replica(replica.id, replica.node, ReplicaRole::Voter);
                shard.epoch += 1;
            }
            if shard.replicas.len() != before || shard.epoch > group.epoch {
                group.epoch = group.epoch.max(shard.epoch);
            }
            group.replicas = shard.replicas.clone();
        }
        self.records.leaving.clear();
        advance(&mut self.records, &none, self.now_ms);
    }

    pub(super) fn check(&self) {
        ShardMap::from_proto(&self.records.map).expect("arcs tile the ring at every step");
        for shard in &self.records.map.shards {
            let group = &self.groups[&shard.id];
            assert!(shard.epoch <= group.epoch, "the map is ahead of s{}", shard.id);
            let same = (shard.start, shard.end) == (group.start, group.end);
            assert!(same || shard.epoch < group.epoch, "s{}: same epoch, different arc", shard.id);
        }
    }

    /// Takes one step, as a new controller that knows only the records.
    pub(super) fn step(&mut self, id: u64) -> Action {
        let operation = self.operation(id);
        let next = next(&self.records, &operation, &self.facts());
        let at = match (&operation.split, &operation.merge) {
            (Some(split), _) => format!("{:?}", split.step()),
            (_, Some(merge)) => format!("{:?}", merge.step()),
            _ => String::new(),
        };
        self.steps.insert(at);
        match &next {
            Action::Wait(_) | Action::Poll => self.settle(),
            Action::Transfer { shard, from, to } => {
                let group = self.groups.get_mut(shard).expect("group exists");
                assert_eq!(group.leader(), *from);
                group.led_by = *to;
            }
            Action::Record(change) => {
                let expected = Precondition::of(&operation);
                assert!(
                    apply_change(&mut self.records, id, (expected, change), self.now_ms),
                    "{change:?}"
                );
                self.failpoints.extend(failpoint_after(change));
                self.settle();
            }
            Action::Send(command) => {
                self.commands += 1;
                let (before, after) = failpoints_around(&operation, command.step());
                self.failpoints.extend(before.into_iter().chain(after));
                match self.delay_every != 0 && self.commands.is_multiple_of(self.delay_every) {
                    true => self.delayed.push((**command).clone()),
                    false => self.dispatch(command),
                }
            }
        }
        self.now_ms += 7;
        self.check();
        next
    }

    pub(super) fn run(&mut self, id: u64) -> v1::ClusterOperation {
        for _ in 0..3_000 {
            if has_ended(self.operation(id).state()) {
                return self.operation(id);
            }
            self.step(id);
        }
        panic!("operation never ended: {:?}", self.operation(id));
    }

    /// Delivers the delayed commands.
    pub(super) fn deliver(&mut self) {
        for command in std::mem::take(&mut self.delayed) {
            self.dispatch(&command);
            self.check();
        }
    }
}

/// Builds the status of a running replica.
fn replica_status(shard: u64, group: &ModelGroup, replica: &v1::Replica) -> v1::GroupStatus {
    let applies = !group.stalled.contains(&replica.id);
    let leads = group.leader() == replica.node;
    v1::GroupStatus {
        shard,
        replica: replica.id,
        role: if leads { "leader" } else { "follower" }.to_owned(),
        leader_node: group.leader(),
        epoch: if applies { group.epoch } else { 1 },
        applied_index: 10_000 - group.lag.get(&replica.id).copied().unwrap_or(0),
        start: group.start,
        end: group.end,
        merging: if applies { group.merging } else { 0 },
        frozen_for: if applies { group.frozen_for } else { 0 },
        frozen_at: 77,
        foreign_free: u64::from(!group.uncleaned.contains(&replica.id)),
        absorbed: if applies { group.absorbed } else { 0 },
        absorbed_durable: applies && group.absorbed != 0,
        state_bytes: group.bytes,
        ..Default::default()
    }
}
