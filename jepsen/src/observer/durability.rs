//! Checks that entries and votes are synced before anything relies on them, and that reads see all
//! that is applied.
//!
//! A record counts as durable from the first sync of a log file after its write, and for ever. That
//! is never less than the disk holds. An entry that a replica has applied may reach others in a
//! snapshot, so only entries beyond the highest applied index are checked.
//!
//! Writes are acknowledged after they are applied, so the rule for the first apply covers them. The
//! entry was committed under the applied membership or the next. These share a set of voters, or
//! differ by one voter, so at least half of one applied set have the entry. What is applied anywhere
//! is committed, so every later read index covers it.

use std::collections::{BTreeMap, BTreeSet};

use coracle_raft::types::Position;
use coracle_storage::state::{Engine, MetaName};

use super::decode::{self, Applied, Sides};
use super::{Checked, ReadStart};

/// A record of a replica's log.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Record {
    Entry { replica: u64, index: u64, term: u64 },
    Vote { replica: u64, term: u64, candidate: u64 },
}

#[derive(Default)]
pub(super) struct Durability {
    /// By machine: the records written since its last sync.
    written: BTreeMap<usize, Vec<Record>>,
    synced: BTreeSet<Record>,
    /// By replica: the joint configurations in its log.
    joint: BTreeMap<u64, BTreeSet<Sides>>,
    /// By shard: the highest index that any replica has applied.
    applied: BTreeMap<u64, u64>,
}

impl Durability {
    pub(super) fn write(&mut self, machine: usize, record: Record) {
        self.written.entry(machine).or_default().push(record);
    }

    pub(super) fn write_membership(&mut self, replica: u64, sides: Sides) {
        if sides.len() > 1 {
            self.joint.entry(replica).or_default().insert(sides);
        }
    }

    pub(super) fn sync(&mut self, machine: usize) {
        self.synced.extend(self.written.remove(&machine).unwrap_or_default());
    }

    /// Returns the sides of a replica's joint configuration of `voters`; none if that is ambiguous.
    pub(super) fn joint_sides(&self, replica: u64, voters: &BTreeSet<u64>) -> Sides {
        let has_voters =
            |sides: &&Sides| sides.iter().flatten().copied().collect::<BTreeSet<u64>>() == *voters;
        let all = self.joint.get(&replica).into_iter().flatten();
        match all.filter(has_voters).collect::<Vec<_>>()[..] {
            [sides] => sides.clone(),
            _ => Sides::new(),
        }
    }

    pub(super) fn applied(&self, shard: u64) -> u64 {
        self.applied.get(&shard).copied().unwrap_or(0)
    }

    /// Checks a granted vote, or a leader's vote for itself.
    pub(super) fn check_vote(&self, shard: u64, replica: u64, vote: (u64, u64)) -> Checked {
        let (term, candidate) = vote;
        if self.synced.contains(&Record::Vote { replica, term, candidate }) {
            return Ok(());
        }
        let why = format!("shard {shard}: replica {replica} for {candidate} in term {term}");
        Err(("a vote is synced before it counts", why))
    }

    /// Checks a follower's acknowledgement of the entries up to `last`.
    pub(super) fn check_append(&self, shard: u64, replica: u64, last: Position) -> Checked {
        if !self.is_new(shard, last) || self.has(replica, last) {
            return Ok(());
        }
        let why = format!("shard {shard}: replica {replica} at {last:?}");
        Err(("a follower acknowledges only synced entries", why))
    }

    /// Notes and checks a store's new position.
    pub(super) fn apply(&mut self, applied: &Applied, store: &dyn Engine) -> Checked {
        let (shard, last) = (applied.descriptor.shard, applied.position);
        if !self.is_new(shard, last) {
            return Ok(());
        }
        self.applied.insert(shard, last.index);
        let record = decode::meta(store, MetaName::MEMBERSHIP).unwrap_or_default();
        let mut bytes = &record[..];
        let sides = decode::log_id(&mut bytes).and_then(|_| decode::sides(&mut bytes));
        let has_entry = |voters: &BTreeSet<u64>| {
            2 * voters.iter().filter(|it| self.has(**it, last)).count() >= voters.len()
        };
        if sides.iter().flatten().any(has_entry) {
            return Ok(());
        }
        let why = format!("shard {shard} at {last:?}, with the voters {sides:?}");
        Err(("an entry is applied only once a majority has synced it", why))
    }

    /// No leader has term 0: it marks the position at which a group is created.
    fn is_new(&self, shard: u64, position: Position) -> bool {
        position.term > 0 && position.index > self.applied(shard)
    }

    fn has(&self, replica: u64, Position { term, index }: Position) -> bool {
        self.synced.contains(&Record::Entry { replica, index, term })
    }
}

pub(super) fn check_read(start: ReadStart, replica: u64, index: u64) -> Checked {
    let ReadStart { shard, applied, .. } = start;
    if index >= applied {
        return Ok(());
    }
    let why = format!("shard {shard}: replica {replica} reads at {index}, below {applied}");
    Err(("a linearizable read sees all that was applied before it", why))
}
