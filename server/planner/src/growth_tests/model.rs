//! Models a default cluster around the planner's decisions, which it calls as the controller does.
//!
//! Keys are spread evenly over the ring. A split or a move takes one step. As in RocksDB, both
//! halves of a split keep the parent's files until their cleanup, and a move copies those files.
//! Leaders report their size, as in release 0.4.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::{formats, peer, v1};
use prost::Message;
use tokio::time::Instant;
use v1::SplitBy;

use crate::decide::auto_split::{self, AutoSplit};
use crate::decide::operations::{self, Reachability};
use crate::decide::replica_records::{self, ReplicaChange};
use crate::decide::reshape::{self, Action, Precondition, ReshapeChange, ReshapeFacts};
use crate::decide::reshape_records::{self, SplitSpec};
use crate::decide::{balancer, reshape_step, shard_count};
use crate::observed::ObservedState;
use crate::record_set::{RecordSet, is_voter};
use crate::{size, testing};

/// Time between two rounds of decisions.
pub(super) const STEP: Duration = Duration::from_secs(5);
/// The reserve of each disk.
const RESERVE: u64 = 1 << 30;

pub(super) struct Model {
    pub(super) records: RecordSet,
    /// Bytes of all keys, without their copies.
    pub(super) data: u64,
    /// Size of each disk.
    pub(super) capacity: u64,
    /// Time from a split to the cleanup of its halves.
    pub(super) cleanup: Duration,
    /// Nodes that are down, and since when.
    pub(super) down: BTreeMap<u64, Instant>,
    /// Bytes that moves have copied.
    pub(super) copied: u64,
    /// Number of times that a leader was asked for split points.
    pub(super) samples: usize,
    pub(super) now: Instant,
    now_ms: u64,
    /// The bytes of out-of-range keys in each shard that has been split, and until when it has them.
    out_of_range: BTreeMap<u64, (u64, Instant)>,
    observed: ObservedState,
    splits: AutoSplit,
}

impl Model {
    /// Builds three shards on three nodes.
    pub(super) fn new(data: u64) -> Model {
        let end = |id: u64| (id % 3) * (u64::MAX / 3);
        let shard = |id: u64| v1::Shard {
            start: end(id.saturating_sub(1)),
            end: end(id),
            leader_node: id.max(1),
            ..testing::shard(id)
        };
        let mut records = testing::records((0..=3).map(shard), 3);
        (records.ids.next_shard, records.map.active_version) = (4, formats::FLOOR);
        (records.operations.shards_requested, records.operations.has_default_shards) = (3, true);
        Model {
            records,
            data,
            capacity: 4_000_000_000_000,
            cleanup: Duration::from_secs(60),
            down: BTreeMap::new(),
            copied: 0,
            samples: 0,
            now: Instant::now(),
            now_ms: 1_000_000,
            out_of_range: BTreeMap::new(),
            observed: ObservedState::default(),
            splits: AutoSplit::default(),
        }
    }

    /// Returns the data shards.
    pub(super) fn shards(&self) -> impl Iterator<Item = &v1::Shard> {
        self.records.map.shards.iter().filter(|shard| shard.id != 0)
    }

    /// Returns the bytes in a shard's arc.
    pub(super) fn bytes(&self, shard: &v1::Shard) -> u64 {
        let width = if shard.id == 0 { 0 } else { shard.end.wrapping_sub(shard.start) };
        ((u128::from(self.data) * u128::from(width)) >> 64) as u64
    }

    /// Returns the bytes on each node that has replicas. The halves of a split share their files.
    pub(super) fn used(&self) -> BTreeMap<u64, u64> {
        let mut used = BTreeMap::new();
        for shard in &self.records.map.shards {
            for replica in &shard.replicas {
                *used.entry(replica.node).or_default() += self.bytes(shard);
            }
        }
        used
    }

    /// Adds nodes until there are `count`, with those that have left.
    pub(super) fn grow_to(&mut self, count: u64) {
        let nodes = testing::records(std::iter::empty(), count).map.nodes;
        let present = self.records.map.nodes.len();
        self.records.map.nodes.extend(nodes.into_iter().skip(present));
        self.records.map.epoch += 1;
    }

    /// Returns whether no operation runs, no shard has the split size, and the bytes are even.
    pub(super) fn is_at_rest(&self) -> bool {
        let (used, limit) = (self.used(), size::split_bytes(&self.records, 0, &self.observed));
        let nodes = self.records.map.nodes.iter();
        let nodes = nodes.filter(|node| node.state() == v1::NodeState::Active).count() as u64;
        self.records.operations.active().next().is_none()
            && self.shards().all(|shard| self.bytes(shard) < limit)
            && used.len() as u64 == nodes
            && used.values().all(|bytes| *bytes <= 3 * self.data / nodes * 5 / 4)
    }

    /// Forgets all that is not in the records.
    pub(super) fn replace_controller(&mut self) {
        (self.observed, self.splits) = Default::default();
    }

    pub(super) fn run(&mut self, time: Duration) {
        (0..time.as_secs() / STEP.as_secs()).for_each(|_| self.step());
    }

    pub(super) fn step(&mut self) {
        self.now += STEP;
        self.now_ms += STEP.as_millis() as u64;
        self.observe();
        let reach = self.reachability();
        let changed = balancer::schedule(&mut self.records, &self.observed, self.now, self.now_ms)
            | operations::advance(&mut self.records, &reach, self.now_ms);
        self.begin_splits();
        let changed = changed | self.finish_splits() | self.finish_moves();
        self.records.map.epoch += u64::from(changed);
    }

    /// Returns the size of a shard's files, and whether it has been cleaned since a split.
    fn files(&self, shard: &v1::Shard) -> (u64, bool) {
        match self.out_of_range.get(&shard.id) {
            Some((bytes, until)) if self.now < *until => (self.bytes(shard) + bytes, false),
            split => (self.bytes(shard), split.is_some()),
        }
    }

    fn observe(&mut self) {
        let nodes: Vec<u64> = self.records.map.nodes.iter().map(|node| node.id).collect();
        let used = self.used();
        let report = |node: &u64| {
            let free = self.capacity.saturating_sub(used.get(node).copied().unwrap_or(0));
            assert!(free >= RESERVE, "the disk of n{node} is under its reserve");
            let report = peer::NodeReport {
                disk_total_bytes: self.capacity,
                disk_free_bytes: free,
                disk_reserve_bytes: RESERVE,
                ..Default::default()
            };
            (*node, report)
        };
        let up = nodes.iter().filter(|node| !self.down.contains_key(node));
        let mut reports: BTreeMap<u64, peer::NodeReport> = up.map(report).collect();
        for shard in &self.records.map.shards {
            let voters = shard.replicas.iter().filter(|it| is_voter(it)).map(|it| it.node);
            let voters = voters.filter(|node| reports.contains_key(node));
            let Some(leader) = voters.min_by_key(|it| *it != shard.leader_node) else { continue };
            let (state_bytes, is_clean) = self.files(shard);
            let status = v1::GroupStatus {
                shard: shard.id,
                role: "leader".to_owned(),
                state_bytes,
                foreign_free: is_clean.into(),
                ..Default::default()
            };
            reports.entry(leader).or_default().replicas.push(status.encode_to_vec().into());
            self.observed.leaders.insert(shard.id, leader);
        }
        for (node, report) in &reports {
            self.observed.apply_report(*node, report, self.now);
        }
        self.observed.unreachable.clone_from(&self.down);
        if self.observed.nodes.as_ref().is_none_or(|(before, _)| *before != nodes) {
            self.observed.nodes = Some((nodes, self.now));
        }
        self.observed.note_records(&self.records, self.now, self.now_ms);
    }

    fn reachability(&self) -> Reachability {
        let (operations, nodes) = (&self.records.operations, self.records.map.nodes.iter());
        let lost = nodes.filter(|node| self.observed.is_node_lost(node, operations, self.now));
        let timed_out = self.down.iter().filter(|(_, since)| (self.now - **since).as_secs() >= 60);
        Reachability {
            unreachable: self.down.keys().copied().collect(),
            ineligible: timed_out.map(|(node, _)| (*node, "does not answer")).collect(),
            lost: lost.map(|node| node.id).collect(),
            disks: self.observed.disks.clone(),
            bytes: self.observed.copy_sizes(),
            ..Reachability::default()
        }
    }

    fn begin_splits(&mut self) {
        for (shard, by) in self.splits.next(&self.records, &self.observed, self.now) {
            if by == SplitBy::Size {
                self.samples += 1;
                let points = peer::SplitPoints { bytes: self.bytes(&shard), ..Default::default() };
                let sample = (shard.id, &points);
                if !auto_split::confirm_size(&self.records, &mut self.observed, sample, self.now) {
                    continue;
                }
            }
            let at = shard_count::middle(&shard);
            let spec = SplitSpec { shard: shard.id, at, by, automatic: true, undoes: 0 };
            reshape_records::begin_split(&mut self.records, spec, self.now_ms).expect("it is free");
        }
    }

    /// Executes the splits whose turn it is. Returns whether there were any.
    fn finish_splits(&mut self) -> bool {
        let facts = ReshapeFacts { now_ms: self.now_ms, ..ReshapeFacts::default() };
        let splits = self.records.operations.active().filter(|it| it.split.is_some());
        let before = self.records.ids.next_shard;
        for operation in splits.cloned().collect::<Vec<_>>() {
            let Action::Record(plan) = reshape_step::next(&self.records, &operation, &facts) else {
                continue;
            };
            let parent = operation.split.as_ref().map_or(0, |split| split.shard);
            let shard = reshape::find(&self.records, parent).expect("it is in the map");
            let (epoch, child) = (shard.epoch + 1, self.records.ids.next_shard);
            let kept = (self.files(shard).0 - self.bytes(shard) / 2, self.now + self.cleanup);
            self.out_of_range.extend([(parent, kept), (child, kept)]);
            for change in [plan, ReshapeChange::Split { epoch, child_epoch: epoch, leader: None }] {
                let recorded = self.records.operations.find(operation.id).expect("it is active");
                let (step, now_ms) = ((Precondition::of(recorded), &change), self.now_ms);
                assert!(reshape_records::apply_change(
                    &mut self.records,
                    operation.id,
                    step,
                    now_ms
                ));
            }
        }
        self.records.ids.next_shard > before
    }

    /// Executes the moves to nodes that are up, and the transfers. Returns whether there were any.
    fn finish_moves(&mut self) -> bool {
        let running: Vec<_> = self.records.operations.running_moves().cloned().collect();
        let down: BTreeSet<u64> = self.down.keys().copied().collect();
        for step in running.iter().filter(|step| !down.contains(&step.to_node)) {
            let shard = reshape::find(&self.records, step.shard).expect("it is in the map");
            let voters = shard.replicas.iter().filter(|it| it.id != step.from_replica);
            let voters = voters.map(|it| (it.id, it.node)).collect();
            let change = ReplicaChange::Voters { shard: shard.id, epoch: shard.epoch + 1, voters };
            let bytes = self.files(shard).0;
            if replica_records::apply_change(&mut self.records, &change) {
                self.copied += bytes;
            }
        }
        self.records.leaving.clear();
        let transfers = operations::due_transfers(&self.records);
        let leaders: BTreeMap<u64, u64> =
            transfers.iter().map(|it| (it.shard, it.to_node)).collect();
        for shard in &mut self.records.map.shards {
            shard.leader_node = leaders.get(&shard.id).copied().unwrap_or(shard.leader_node);
        }
        let is_done =
            !leaders.is_empty() && operations::forget_transfers(&mut self.records, &transfers);
        is_done || !running.is_empty()
    }
}
