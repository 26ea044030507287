//! Tests that copies of any age reach the recorded map by deltas, that a defective delta is
//! refused, and what a change costs.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::entity::EntityRule;
use crate::ring::equal_arcs;
use crate::shard_map::MarkedMap;

/// A cluster's records, which change at random.
struct Records {
    /// Its shards are in ring order, after the meta group.
    map: v1::ShardMap,
    seed: u64,
    draws: u64,
    last_id: u64,
}

impl Records {
    fn new(seed: u64, shards: u32) -> Records {
        let map = v1::ShardMap {
            cluster_id: "0123456789abcdef0123456789abcdef".to_owned(),
            hash_seed: u64::MAX,
            epoch: 100_000,
            server_time_ms: 1_800_000_000_000,
            active_version: 4,
            ..Default::default()
        };
        let mut records = Records { map, seed, draws: 0, last_id: 100_000 };
        let meta = v1::Shard { id: 0, ..records.shard(0, 0) };
        records.map.shards.push(meta);
        for arc in equal_arcs(shards) {
            let shard = records.shard(arc.start().0, arc.end());
            records.map.shards.push(shard);
        }
        records
    }

    fn below(&mut self, limit: usize) -> usize {
        self.draws += 1;
        (xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) % limit as u64) as usize
    }

    fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn shard(&mut self, start: u64, end: u64) -> v1::Shard {
        let role = v1::ReplicaRole::Voter as i32;
        let voter = |node: u64| v1::Replica { id: self.id(), node, role, ..Default::default() };
        let replicas = (1..=3).map(voter).collect();
        let (id, leader_node, leader_term) = (self.id(), 1, 1);
        let (epoch, forming, ring) = (1, false, 0);
        v1::Shard { id, start, end, epoch, replicas, leader_node, leader_term, forming, ring }
    }

    fn elect(&mut self, at: usize) {
        let shard = &mut self.map.shards[at];
        (shard.leader_node, shard.leader_term) = (shard.leader_node % 3 + 1, shard.leader_term + 1);
    }

    fn replace_replica(&mut self, at: usize) {
        self.map.shards[at].replicas[0].id = self.id();
        self.map.shards[at].epoch += 1;
    }

    fn split(&mut self, at: usize) {
        let v1::Shard { start, end, .. } = self.map.shards[at];
        let middle = start + end.wrapping_sub(start).wrapping_sub(1) / 2;
        if middle > start {
            let upper = self.shard(middle, end);
            self.map.shards.insert(at + 1, upper);
            self.map.shards[at].end = middle;
            self.map.shards[at].epoch += 1;
        }
    }

    fn merge(&mut self, at: usize) {
        if at + 1 < self.map.shards.len() {
            let (start, end) = (self.map.shards[at].start, self.map.shards[at + 1].end);
            let gone = at + self.below(2);
            self.map.shards.remove(gone);
            let kept = &mut self.map.shards[at];
            (kept.start, kept.end, kept.epoch) = (start, end, kept.epoch + 1);
        }
    }

    fn change(&mut self) {
        let (at, id) = (1 + self.below(self.map.shards.len() - 1), self.id());
        match self.below(12) {
            0 | 1 => return self.elect(at),
            2 => self.replace_replica(at - 1),
            3 | 4 => self.split(at),
            5 => self.merge(at),
            6 => self.map.nodes.push(v1::Node { id, ..Default::default() }),
            7 => self.map.keyspaces.push(v1::Keyspace {
                id: id as u32,
                name: format!("k{id}"),
                entity_rule: Some(EntityRule::Whole.into()),
                ..Default::default()
            }),
            8 => self.map.nodes.iter_mut().take(1).for_each(|it| it.zone = format!("z{id}")),
            9 => self.map.keyspaces.iter_mut().take(1).for_each(|it| it.fence = id),
            10 => self.map.nodes.truncate(at % 3),
            _ => self.map.keyspaces.truncate(at % 3),
        }
        self.map.epoch += 1;
        self.map.new_shards_from = id;
    }

    fn checked(&self) -> Arc<ShardMap> {
        Arc::new(ShardMap::from_proto(&self.map).expect("a valid map"))
    }
}

fn without_leaders(map: &ShardMap) -> v1::ShardMap {
    let mut wire = map.to_proto();
    wire.shards.iter_mut().for_each(|it| (it.leader_node, it.leader_term) = (0, 0));
    wire
}

/// Applies a delta as a node or a client does.
fn applied(map: &ShardMap, delta: &v1::MapDelta) -> Result<ShardMap, DeltaError> {
    let mut result = map.apply(delta)?.unwrap_or_else(|| map.clone());
    for hint in delta.all_leaders() {
        result.learn_leader(ShardId(hint.shard), NodeId(hint.node), hint.term);
    }
    Ok(result)
}

#[test]
fn watcher_has_the_map_and_its_leaders_after_each_delta() {
    for seed in 0..40 {
        let mut records = Records::new(seed, 4);
        let mut node = MarkedMap::new(records.checked());
        let (mut watcher, mut sent) = (ShardMap::clone(node.map()), node.change());
        for step in 0..100 {
            records.change();
            node = node.next(records.checked());
            if records.below(3) == 0 {
                let delta = node.since_change(sent).expect("a delta");
                (watcher, sent) = (applied(&watcher, &delta).expect("it fits"), node.change());
                assert_eq!(watcher, **node.map(), "seed {seed}, step {step}");
            }
        }
    }
}

#[test]
fn copies_of_any_age_ask_each_other_and_hold_only_recorded_maps() {
    let (mut deltas, mut refused) = (0, 0);
    for seed in 0..40 {
        let mut records = Records::new(seed, 4);
        let mut recorded = BTreeMap::from([(records.map.epoch, records.checked())]);
        // Copy 0 follows the records. The others skip epochs.
        let mut copies: Vec<_> = (0..5).map(|_| MarkedMap::new(records.checked())).collect();
        for step in 0..200 {
            records.change();
            recorded.insert(records.map.epoch, records.checked());
            copies[0] = copies[0].next(records.checked());
            let (to, from) = (1 + records.below(4), records.below(5));
            // After a lost answer, the sender assumes an older epoch than the copy has.
            let have = copies[to].map().epoch().0 - records.below(3) as u64;
            let Some(delta) = copies[from].since_epoch(have) else { continue };
            deltas += 1;
            let map = applied(copies[to].map(), &delta).unwrap_or_else(|error| {
                // Only a copy that has skipped an epoch can miss a change and its reversal.
                assert_ne!(from, 0, "seed {seed}, step {step}: {error}");
                refused += 1;
                ShardMap::clone(copies[from].map())
            });
            let newest = copies[to].map().epoch().max(copies[from].map().epoch());
            let wanted = without_leaders(&recorded[&newest.0]);
            assert_eq!(without_leaders(&map), wanted, "seed {seed}, step {step}");
            copies[to] = copies[to].next(Arc::new(map));
        }
    }
    assert!(deltas > 4_000 && refused * 10 < deltas, "{refused} of {deltas} did not fit");
}

#[test]
fn entry_that_is_not_marked_and_delta_over_a_gap_are_found() {
    let mut defects = 0;
    for seed in 0..20 {
        let mut records = Records::new(seed, 4);
        let mut node = MarkedMap::new(records.checked());
        for step in 0..50 {
            records.change();
            let next = node.next(records.checked());
            let (old, since) = (node.map().clone(), node.change());
            node = next;
            if old.sum() == node.map().sum() {
                continue;
            }
            defects += 1;
            let mut unmarked = node.since_change(since).expect("a delta");
            let changed = unmarked.changed.as_mut().expect("the map's own fields");
            // For a removal, the missing mark is that of the lists.
            if std::mem::take(&mut unmarked.lists_all) {
                changed.nodes.clear();
            } else if changed.shards.pop().is_none() && changed.nodes.pop().is_none() {
                changed.keyspaces.pop();
            }
            assert!(old.apply(&unmarked).is_err(), "seed {seed}, step {step}");

            let mut late = node.since_change(node.change()).expect("an empty delta");
            assert!(matches!(old.apply(&late), Err(DeltaError::Gap { .. })));
            late.since_epoch = old.epoch().0;
            assert_eq!(old.apply(&late), Err(DeltaError::Sum), "seed {seed}, step {step}");
        }
    }
    assert!(defects > 300, "only {defects} changes");
}

#[test]
fn map_that_breaks_with_the_past_is_sent_whole() {
    let mut records = Records::new(1, 4);
    let first = MarkedMap::new(records.checked());
    assert_eq!(first.since_epoch(records.map.epoch - 1), None, "from before the copy began");
    let same = first.since_change(first.change()).expect("an empty delta");

    records.replace_replica(1);
    let rewritten = first.next(records.checked());
    assert_eq!(rewritten.since_change(first.change()), None, "another map under the same epoch");
    assert_eq!(rewritten.map().apply(&same), Err(DeltaError::Sum));

    records.map.cluster_id = "successor".to_owned();
    records.map.epoch += 1;
    let successor = rewritten.next(records.checked());
    assert_eq!(successor.since_change(rewritten.change()), None);
    assert_eq!(successor.map().apply(&same), Err(DeltaError::Cluster));
}

#[test]
fn delta_carries_the_role_and_the_losses() {
    let mut records = Records::new(1, 4);
    (0..50).for_each(|_| records.change());
    let first = MarkedMap::new(records.checked());
    records.map.epoch += 1;
    records.map.role = v1::ClusterRole::Retired.into();
    records.map.losses = Some(v1::Losses { nodes: vec![2], lost_before: 9, kept_upto: 5 });
    let next = first.next(records.checked());
    let delta = next.since_change(first.change()).expect("a delta");
    assert_eq!(applied(first.map(), &delta).as_ref(), Ok(&**next.map()));
}

#[test]
fn changed_shard_or_leader_costs_at_most_300_bytes_at_4096_shards() {
    let mut records = Records::new(1, 4_096);
    let mut node = MarkedMap::new(records.checked());
    assert!(node.whole_bytes() > 200_000);
    let changes: [fn(&mut Records, usize); 4] =
        [Records::elect, Records::replace_replica, Records::merge, Records::split];
    for (kind, change) in changes.into_iter().enumerate() {
        change(&mut records, 4_000);
        records.map.epoch += u64::from(kind > 0);
        let next = node.next(records.checked());
        let delta = next.since_change(node.change()).expect("a delta");
        assert!(applied(node.map(), &delta).as_ref() == Ok(&**next.map()), "change {kind}");
        // With the frame headers of gRPC and HTTP/2.
        let bytes = v1::WatchMapResponse { map: None, delta: Some(delta) }.encoded_len() + 5 + 9;
        assert!(bytes <= 300, "change {kind} takes {bytes} bytes");
        node = next;
    }
}
