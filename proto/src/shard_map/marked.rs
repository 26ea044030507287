//! Marks each entry of a copy of the shard map with the change that last touched it, and makes
//! deltas from the marks.
//!
//! A copy finds the changes by comparing each map with the one before. So the marks are in no
//! record and no message, and it does not matter which version or which procedure wrote a map.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use prost::Message;

use super::{KeyspaceId, NodeId, Shard, ShardMap};
use crate::v1;

/// Past epochs from which a copy makes deltas, 16 bytes each. Older copies get the whole map.
const EPOCHS_MAX: usize = 1_024;

/// A shard map that can tell what has changed since an earlier state of the same copy.
///
/// The copy numbers its changes from 1, including those of leaders. A mark is such a number.
#[derive(Debug)]
pub struct MarkedMap {
    map: Arc<ShardMap>,
    /// The number of the change that made this map.
    change: u64,
    /// The epochs that the copy has had, each with the change that brought it. Ascending and never
    /// empty.
    epochs: VecDeque<(u64, u64)>,
    /// In the order of [`ShardMap::all_shards`].
    shards: Vec<ShardMarks>,
    nodes: BTreeMap<NodeId, u64>,
    keyspaces: BTreeMap<KeyspaceId, u64>,
    /// The last change that removed a node or a keyspace.
    removed_at: u64,
    sum: u64,
    whole_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct ShardMarks {
    changed_at: u64,
    elected_at: u64,
}

impl MarkedMap {
    /// Marks a copy's first map.
    pub fn new(map: Arc<ShardMap>) -> MarkedMap {
        MarkedMap::without_past(map, 1)
    }

    fn without_past(map: Arc<ShardMap>, change: u64) -> MarkedMap {
        let marks = ShardMarks { changed_at: change, elected_at: change };
        MarkedMap {
            change,
            epochs: VecDeque::from([(map.epoch.0, change)]),
            shards: vec![marks; map.all_shards().count()],
            nodes: map.nodes.keys().map(|id| (*id, change)).collect(),
            keyspaces: map.keyspaces.keys().map(|id| (*id, change)).collect(),
            removed_at: change,
            sum: map.sum(),
            whole_bytes: map.to_proto().encoded_len(),
            map,
        }
    }

    /// Marks the copy's next map. If that does not follow from this one as the epochs say, the
    /// result makes no deltas from earlier states.
    pub fn next(&self, map: Arc<ShardMap>) -> MarkedMap {
        let (old, change) = (&*self.map, self.change + 1);
        let shards = self.shard_marks(&map, change);
        let nodes = marks_of((&old.nodes, &self.nodes), &map.nodes, change);
        let keyspaces = marks_of((&old.keyspaces, &self.keyspaces), &map.keyspaces, change);
        let is_removal = old.nodes.keys().any(|id| !nodes.contains_key(id))
            || old.keyspaces.keys().any(|id| !keyspaces.contains_key(id));
        let removed_at = if is_removal { change } else { self.removed_at };
        let (mut epochs, mut sum, mut whole_bytes) =
            (self.epochs.clone(), self.sum, self.whole_bytes);
        if map.epoch > old.epoch && map.cluster_id == old.cluster_id {
            if epochs.len() == EPOCHS_MAX {
                epochs.pop_front();
            }
            epochs.push_back((map.epoch.0, change));
            (sum, whole_bytes) = (map.sum(), map.to_proto().encoded_len());
        } else if is_removal
            || shards.iter().any(|marks| marks.changed_at == change)
            || nodes.values().chain(keyspaces.values()).any(|mark| *mark == change)
            || !old.has_own_fields_of(&map.own_fields())
        {
            return MarkedMap::without_past(map, change);
        }
        MarkedMap { map, change, epochs, shards, nodes, keyspaces, removed_at, sum, whole_bytes }
    }

    /// Returns the map.
    pub fn map(&self) -> &Arc<ShardMap> {
        &self.map
    }

    /// Returns the number of the change that made this map. Only this copy knows its meaning.
    pub fn change(&self) -> u64 {
        self.change
    }

    /// Returns about how long the whole map is on the wire.
    pub fn whole_bytes(&self) -> usize {
        self.whole_bytes
    }

    /// Returns the delta for any copy with this epoch, or `None` if that needs the whole map.
    pub fn since_epoch(&self, epoch: u64) -> Option<v1::MapDelta> {
        let (_, change) = self.epochs.iter().rfind(|(had, _)| *had <= epoch)?;
        self.since_change(*change)
    }

    /// Returns the delta for a receiver that has this copy's map of an earlier
    /// [`MarkedMap::change`], or `None` if that needs the whole map.
    pub fn since_change(&self, since: u64) -> Option<v1::MapDelta> {
        let (since_epoch, _) = *self.epochs.iter().rfind(|(_, change)| *change <= since)?;
        let (mut changed, mut leaders) = (self.map.own_fields(), Vec::new());
        for (shard, marks) in self.map.all_shards().zip(&self.shards) {
            if marks.changed_at > since {
                changed.shards.push(shard.to_proto());
            } else if marks.elected_at > since
                && let Some(node) = shard.leader
            {
                let term = shard.leader_term;
                leaders.push(v1::LeaderHint { shard: shard.id.0, node: node.0, term });
            }
        }
        let lists_all = self.removed_at > since;
        let is_sent = |mark: &u64| lists_all || *mark > since;
        let nodes = self.map.nodes().zip(self.nodes.values()).filter(|(_, mark)| is_sent(mark));
        changed.nodes = nodes.map(|(node, _)| node.to_proto()).collect();
        let keyspaces = self.map.keyspaces().zip(self.keyspaces.values());
        let keyspaces = keyspaces.filter(|(_, mark)| is_sent(mark));
        changed.keyspaces = keyspaces.map(|(keyspace, _)| keyspace.to_proto()).collect();
        let changed = Some(changed);
        Some(v1::MapDelta { since_epoch, changed, lists_all, leaders, sum: self.sum })
    }

    fn shard_marks(&self, map: &ShardMap, change: u64) -> Vec<ShardMarks> {
        let marks_of_shard = |new: &Shard| {
            // The meta group is first, and has no index.
            let index = self.map.indexes.get(&new.id).map_or(0, |index| index + 1);
            let marks = self.shards[index];
            match self.map.shard(new.id).filter(|old| differs_in_leader_at_most(old, new)) {
                Some(old) if (old.leader, old.leader_term) == (new.leader, new.leader_term) => {
                    marks
                }
                Some(_) => ShardMarks { elected_at: change, ..marks },
                None => ShardMarks { changed_at: change, elected_at: change },
            }
        };
        map.all_shards().map(marks_of_shard).collect()
    }
}

fn differs_in_leader_at_most(old: &Shard, new: &Shard) -> bool {
    // A new field must not go unmarked, so this names them all.
    let Shard { id, ring, arc, epoch, replicas, leader: _, leader_term: _, forming } = old;
    (id, ring, arc, epoch, replicas, forming)
        == (&new.id, &new.ring, &new.arc, &new.epoch, &new.replicas, &new.forming)
}

/// Returns the marks of the entries in `new`: `change` for those that differ from the old ones.
fn marks_of<K: Copy + Ord, V: PartialEq>(
    (old, marks): (&BTreeMap<K, V>, &BTreeMap<K, u64>),
    new: &BTreeMap<K, V>,
    change: u64,
) -> BTreeMap<K, u64> {
    let kept = |id: &K, entry: &V| marks.get(id).copied().filter(|_| old.get(id) == Some(entry));
    new.iter().map(|(id, entry)| (*id, kept(id, entry).unwrap_or(change))).collect()
}
