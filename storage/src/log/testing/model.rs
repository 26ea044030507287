//! Models the expected log state of each replica for the crash tests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_storage_env::fs::faulty::SeededRng;

use super::super::{Done, Log, LogEntry, Recovery, ReplicaId};

/// An operation with a completion callback.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Create(ReplicaId),
    Destroy(ReplicaId),
    Forget(ReplicaId),
    Append(ReplicaId, Vec<LogEntry>),
    Vote(ReplicaId, Bytes),
    Truncate(ReplicaId, Option<u64>),
    Purge(ReplicaId, u64, [u8; 16]),
}

#[derive(Clone, Default, Eq, PartialEq, Debug)]
struct ReplicaModel {
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, [u8; 16])>,
    entries: BTreeMap<u64, ([u8; 16], Bytes)>,
}

#[derive(Clone, Default, Eq, PartialEq, Debug)]
pub(super) struct Model {
    replicas: BTreeMap<ReplicaId, ReplicaModel>,
    pub(super) destroyed: BTreeSet<ReplicaId>,
}

/// Maximum of live replicas; enough that some are busy and some idle.
const REPLICAS_MAX: u64 = 5;

impl Change {
    pub(super) fn submit(&self, log: &Log, done: Done) {
        match self.clone() {
            Change::Create(id) => log.create(id, done),
            Change::Destroy(id) => log.destroy(id, done),
            Change::Forget(id) => log.forget(id, done),
            Change::Append(id, entries) => log.append(id, entries, done),
            Change::Vote(id, vote) => log.save_vote(id, vote, done),
            Change::Truncate(id, last_kept) => log.truncate_after(id, last_kept, done),
            Change::Purge(id, index, upto) => log.purge(id, index, upto, done),
        }
    }
}

impl ReplicaModel {
    fn next_index(&self) -> Option<u64> {
        let last = self.entries.last_key_value().map(|(last, _)| *last);
        last.or(self.purged.map(|(purged, _)| purged)).map(|last| last + 1)
    }
}

impl Model {
    pub(super) fn apply(&mut self, change: &Change, at: usize) {
        let (Change::Create(id)
        | Change::Destroy(id)
        | Change::Forget(id)
        | Change::Append(id, _)
        | Change::Vote(id, _)
        | Change::Truncate(id, _)
        | Change::Purge(id, ..)) = change;
        let replica = match change {
            Change::Create(id) => self.replicas.entry(*id).or_default(),
            Change::Forget(id) => {
                self.destroyed.remove(id);
                return;
            }
            _ => self
                .replicas
                .get_mut(id)
                .unwrap_or_else(|| panic!("operation {at} is for an unknown replica: {change:?}")),
        };
        match change {
            Change::Create(_) | Change::Forget(_) => {}
            Change::Destroy(id) => {
                self.replicas.remove(id);
                self.destroyed.insert(*id);
            }
            Change::Append(_, entries) => {
                let pairs = entries.iter().map(|e| (e.index, (e.id, e.payload.clone())));
                replica.entries.extend(pairs);
            }
            Change::Vote(_, vote) => replica.vote = Some(vote.clone()),
            Change::Truncate(_, last_kept) => {
                replica.entries.split_off(&last_kept.map_or(0, |last| last + 1));
            }
            Change::Purge(_, index, upto) => {
                if replica.purged.is_none_or(|(purged, _)| purged < *index) {
                    replica.purged = Some((*index, *upto));
                    replica.entries = replica.entries.split_off(&(index + 1));
                }
            }
        }
    }

    pub(super) fn set_committed(&mut self, id: ReplicaId, committed: Bytes) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.committed = Some(committed);
        }
    }

    pub(super) fn replica_ids(&self) -> Vec<ReplicaId> {
        self.replicas.keys().copied().collect()
    }

    pub(super) fn next_index(&self, id: ReplicaId) -> Option<u64> {
        self.replicas.get(&id)?.next_index()
    }

    /// Picks a replica, biased to the first so that others become idle.
    pub(super) fn random_replica(&self, rng: &mut SeededRng) -> Option<ReplicaId> {
        let ids = self.replica_ids();
        let bound = ids.len() as u64;
        (bound > 0).then(|| ids[rng.below(bound).min(rng.below(bound)) as usize])
    }

    /// Picks a random operation that is valid in this state.
    pub(super) fn random_change(
        &self,
        rng: &mut SeededRng,
        next_replica: &mut u64,
    ) -> Option<Change> {
        let alive = self.replicas.len() as u64;
        if alive == 0 || (alive < REPLICAS_MAX && rng.one_in(12)) {
            *next_replica += 1;
            return Some(Change::Create(ReplicaId(*next_replica)));
        }
        if !self.destroyed.is_empty() && rng.one_in(40) {
            return self.destroyed.first().map(|id| Change::Forget(*id));
        }
        let id = self.random_replica(rng)?;
        let replica = &self.replicas[&id];
        let random_id = |rng: &mut SeededRng| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&rng.next_u64().to_le_bytes());
            id
        };
        let last = replica.entries.last_key_value().map(|(last, _)| *last);
        let first = replica.entries.first_key_value().map(|(first, _)| *first);
        Some(match rng.below(16) {
            0..=2 => Change::Vote(id, random_bytes(rng, 24)),
            3 | 4 => {
                let last_kept = match (first, last) {
                    (Some(first), Some(last)) if !rng.one_in(4) => {
                        Some(first + rng.below(last - first + 2))
                    }
                    _ => None,
                };
                Change::Truncate(id, last_kept)
            }
            5..=7 => {
                let index = match (first, last) {
                    (Some(first), Some(last)) => first + rng.below(last - first + 3),
                    _ => replica.next_index().unwrap_or(0) + rng.below(4),
                };
                Change::Purge(id, index, random_id(rng))
            }
            8 if rng.one_in(8) => Change::Destroy(id),
            _ => {
                let start = replica.next_index().unwrap_or(rng.below(5));
                let count = 1 + rng.below(4);
                let large = rng.one_in(10);
                let entries = (start..start + count).map(|index| {
                    let len = if large { rng.below(9000) } else { rng.below(600) };
                    LogEntry { index, id: random_id(rng), payload: random_bytes(rng, len) }
                });
                Change::Append(id, entries.collect())
            }
        })
    }

    /// Reads the state of a freshly opened log.
    pub(super) fn observe(
        log: &Log,
        recovery: &Recovery,
        rng: &mut SeededRng,
    ) -> Result<Model, String> {
        let mut model = Model::observe_replicas(log, recovery.replicas.clone(), rng)?;
        model.destroyed = recovery.destroyed.iter().copied().collect();
        Ok(model)
    }

    pub(super) fn observe_replicas(
        log: &Log,
        ids: Vec<ReplicaId>,
        rng: &mut SeededRng,
    ) -> Result<Model, String> {
        let mut model = Model::default();
        for id in ids {
            let state = log.state(id).map_err(|error| error.to_string())?;
            let mut replica = ReplicaModel {
                vote: state.vote,
                committed: state.committed,
                purged: state.purged,
                entries: BTreeMap::new(),
            };
            let mut next = 0;
            loop {
                let bytes_max = 1 + rng.below(4000) as usize;
                let read = log.read(id, next..u64::MAX, bytes_max);
                let read = read.map_err(|error| format!("reading replica {id}: {error}"))?;
                let Some(last) = read.last() else { break };
                next = last.index + 1;
                for entry in read {
                    let indexed_id =
                        log.id_at(id, entry.index).map_err(|error| error.to_string())?;
                    if indexed_id != Some(entry.id) {
                        return Err(format!("id_at and read differ at entry {}", entry.index));
                    }
                    replica.entries.insert(entry.index, (entry.id, entry.payload));
                }
            }
            let last = replica.entries.last_key_value().map(|(last, (id, _))| (*last, *id));
            if last.or(replica.purged) != state.last {
                return Err(format!("the last entry of replica {id} is not {:?}", state.last));
            }
            let bytes: u64 = replica.entries.values().map(|(_, bytes)| bytes.len() as u64).sum();
            if bytes != state.bytes {
                return Err(format!("replica {id} has {bytes} bytes, not {}", state.bytes));
            }
            model.replicas.insert(id, replica);
        }
        Ok(model)
    }

    /// Describes how `other` differs, ignoring commit hints.
    pub(super) fn difference(&self, other: &Model) -> Option<String> {
        let (mut left, mut right) = (self.clone(), other.clone());
        for replica in left.replicas.values_mut().chain(right.replicas.values_mut()) {
            replica.committed = None;
        }
        left.difference_with_hints(&right)
    }

    pub(super) fn difference_with_hints(&self, other: &Model) -> Option<String> {
        if self.destroyed != other.destroyed {
            return Some(format!("destroyed: {:?}, not {:?}", other.destroyed, self.destroyed));
        }
        let (expected, found) = (self.replica_ids(), other.replica_ids());
        if expected != found {
            return Some(format!("replicas: {found:?}, not {expected:?}"));
        }
        for (id, replica) in &self.replicas {
            let actual = &other.replicas[id];
            if replica == actual {
                continue;
            }
            let indexes = |replica: &ReplicaModel| {
                let first = replica.entries.first_key_value().map(|(first, _)| *first);
                (first, replica.entries.last_key_value().map(|(last, _)| *last))
            };
            return Some(format!(
                "replica {id}: vote {:?}, committed {:?}, purged {:?}, entries {:?}, \
                 not {:?}, {:?}, {:?}, {:?}",
                actual.vote,
                actual.committed,
                actual.purged.map(|(purged, _)| purged),
                indexes(actual),
                replica.vote,
                replica.committed,
                replica.purged.map(|(purged, _)| purged),
                indexes(replica),
            ));
        }
        None
    }

    /// Checks that each recovered commit hint is from `base` or was saved within the surviving
    /// prefix.
    pub(super) fn check_hints(
        &self,
        base: &Model,
        hints: &[(usize, ReplicaId, Bytes)],
        kept: usize,
    ) -> Result<(), String> {
        for (id, replica) in &self.replicas {
            let before = base.replicas.get(id).and_then(|replica| replica.committed.as_ref());
            let saved = hints.iter().filter(|(at, owner, _)| owner == id && *at <= kept);
            let is_valid = replica.committed.as_ref() == before
                || saved.into_iter().any(|(.., hint)| Some(hint) == replica.committed.as_ref());
            if !is_valid {
                return Err(format!("replica {id} has an impossible commit hint"));
            }
        }
        Ok(())
    }
}

fn random_bytes(rng: &mut SeededRng, len: u64) -> Bytes {
    let mut bytes = Vec::with_capacity(len as usize + 8);
    while (bytes.len() as u64) < len {
        bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    bytes.truncate(len as usize);
    Bytes::from(bytes)
}
