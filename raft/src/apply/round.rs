//! Applies the steps of a *round*: one two-phase commit for several batches, its *members*, whose
//! homes share a shard.
//!
//! A lock lasts for two rounds of replication, so batches that took turns on a busy entity would
//! make a few hundred a second. A round locks each entity once for all members. Its commit decides
//! them in order, each at its own version and under its own request id. Let three votes add 1 to a
//! counter that is 40, and let the second voter have voted before:
//!
//! ```text
//! version  home shard (ballots)             participant (counter)
//! 100                                       prepare: locks; each member alone would make 41
//! 120      member 0 commits with 41
//! 121      member 1 fails its condition
//! 122      member 2 commits with 41 + 1
//! 130                                       resolve of 0 and 2: writes 41 at 120, and 42 at 122
//! ```
//!
//! A participant cannot know which members will commit. So it evaluates each against the state
//! before the round, and its [`Terms`] tell the home when that evaluation still holds:
//!
//! - A member *conflicts* with each earlier one that writes a key on which it depends. If any of
//!   those commits, the member gets no result, and joins the next round.
//! - An *addition* is an increment that leaves the key's expiry as it is. Additions to one key do
//!   not conflict. The commit and the resolve both add the earlier ones that have committed. A
//!   member whose sum then leaves its bounds joins the next round too.
//!
//! An append belongs to its member's home, and so draws its number in the commit, in the order of
//! the versions. Appends to one counter therefore never conflict.
//!
//! To everybody else, a round is one batch: it has one lock on each entity, and one record. So
//! reads, writes, the change feed, splits and merges follow the rules of `transaction`.
//!
//! A round has a request id of its own, which its commit *closes* in the dedup table. A recall
//! closes it too, so its answer is as final as that of an inquiry, without a wait for the deadline.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use coracle_storage::state::IndexedBatch;
use coracle_storage_env::Mutant;

use super::evaluate::{self, Effects};
use super::reply::ApplyError;
use crate::command::{
    Action, Addition, Change, Condition, Entity, Lifetime, MEMBERS_MAX, Member, MemberSet,
    MemberVote, Operation, Prepared, RequestId, Terms, TransactionRecord, Write,
};
use crate::locks::{Lock, ProvisionalWrite};

const MEMBERS_INVALID: &str = "a round lists its members in order, with all their operations";

/// What the members so far do to one key of a participant.
#[derive(Default)]
struct KeyUse {
    /// The index of the key's first provisional write.
    first: u32,
    adders: MemberSet,
    /// The members that write it in any other way.
    writers: MemberSet,
}

/// The members that a round's commit has applied so far.
#[derive(Default)]
pub(super) struct Tally {
    committed: MemberSet,
    /// The sum of their additions, by entity and [`Addition::key`].
    added: BTreeMap<(Entity, u32), i128>,
    /// The version of each lock that one of them needs.
    locks: BTreeMap<Entity, u64>,
}

/// Validates the members of a step, independently of the state.
pub(super) fn invalid_reason(request: &Write, action: &Action) -> Option<&'static str> {
    let (numbers, operations): (Vec<u8>, usize) = match action {
        Action::Prepare { members, .. } if !members.is_empty() => {
            (members.iter().map(|it| it.0).collect(), members.iter().map(|it| it.1 as usize).sum())
        }
        Action::CommitRound { members } => (members.iter().map(|it| it.number).collect(), 0),
        _ => return None,
    };
    let is_valid = numbers.is_sorted_by(|earlier, later| earlier < later)
        && numbers.last().is_some_and(|last| usize::from(*last) < MEMBERS_MAX)
        && operations == request.operations.len();
    (!is_valid).then_some(MEMBERS_INVALID)
}

/// Evaluates each member's operations, and adds its vote and its writes to the new `lock`.
pub(super) fn prepare(
    batch: &mut IndexedBatch,
    request: &Write,
    members: &[(u8, u32)],
    lock: &mut Lock,
) -> Result<(), ApplyError> {
    let (mut uses, mut rest) = (BTreeMap::new(), request.operations.iter().cloned());
    for &(number, count) in members {
        let part = Write { operations: rest.by_ref().take(count as usize).collect(), ..*request };
        let terms = match evaluate::effects(batch, &part, lock.version)? {
            Ok(effects) => Ok(add_member(batch, lock, &mut uses, (number, &part), effects)?),
            Err(failure) => Err(failure.into()),
        };
        lock.members.push(MemberVote { number, terms });
    }
    Ok(())
}

fn add_member(
    batch: &mut IndexedBatch,
    lock: &mut Lock,
    uses: &mut BTreeMap<Bytes, KeyUse>,
    (number, part): (u8, &Write),
    effects: Effects,
) -> Result<Terms, ApplyError> {
    let mut only_adds: BTreeMap<&Bytes, bool> = BTreeMap::new();
    for operation in &part.operations {
        // A sum that expires at once is lost to the increments after it.
        let is_lost = operation.change.lifetime().is_some_and(|it| it.is_over_at(lock.version));
        *only_adds.entry(&operation.key).or_insert(true) &= amount(operation).is_some() && !is_lost;
    }
    let writes = effects.writes.len() as u32;
    let names_expiry =
        part.operations.iter().any(|it| matches!(it.change.lifetime(), Some(Lifetime::Until(_))));
    for (key, (value, lifetime)) in &effects.writes {
        // An absolute expiry that no operation names is the key's own.
        let is_kept = matches!(lifetime, Lifetime::Until(_)) && !names_expiry;
        let is_addition = only_adds[key] && (is_kept || keeps_expiry(batch, lock, key, *lifetime)?);
        only_adds.insert(key, is_addition);
        let first = lock.writes.len() as u32;
        let used = uses.entry(key.clone()).or_insert(KeyUse { first, ..KeyUse::default() });
        *if is_addition { &mut used.adders } else { &mut used.writers } |= 1 << number;
        lock.writes.push(ProvisionalWrite {
            key: key.clone(),
            value: value.clone(),
            lifetime: *lifetime,
        });
    }
    let (mut conflicts, mut additions) = (0, Vec::new());
    for (index, operation) in (0u32..).zip(&part.operations) {
        match amount(operation).filter(|_| only_adds[&operation.key]) {
            Some([by, min, max]) => {
                let used = &uses[&operation.key];
                conflicts |= used.writers;
                additions.push(Addition { operation: index, key: used.first, by, min, max });
            }
            None => conflicts |= changers(uses, operation),
        }
    }
    conflicts &= !(1 << number);
    lock.expiry = lock.expiry.min(effects.expiry);
    Ok(Terms { expiry: effects.expiry, counters: effects.counters, conflicts, additions, writes })
}

/// Returns the amount and the bounds of an increment whose condition no other increment can break.
fn amount(operation: &Operation) -> Option<[i64; 3]> {
    match operation.change {
        _ if !matches!(operation.condition, None | Some(Condition::IfPresent)) => None,
        Change::Increment { by } | Change::IncrementKeepTtl { by, .. } => {
            Some([by, i64::MIN, i64::MAX])
        }
        Change::IncrementWithin { by, min, max, .. } => Some([by, min, max]),
        _ => None,
    }
}

/// Returns whether a write with this lifetime leaves a key's expiry, or its lack of one, unchanged.
fn keeps_expiry(
    batch: &mut IndexedBatch,
    lock: &Lock,
    key: &Bytes,
    lifetime: Lifetime,
) -> Result<bool, ApplyError> {
    if matches!(lifetime, Lifetime::Ttl(1..)) {
        return Ok(Mutant::RoundsRenewExpiry.enabled());
    }
    let found = evaluate::live_value(batch, lock.entity.keyspace, key, lock.version)?;
    Ok(found.map_or(0, |found| found.expires_at_version) == lifetime.expiry(lock.version))
}

/// Returns the members that write a key on which an operation depends.
fn changers(uses: &BTreeMap<Bytes, KeyUse>, operation: &Operation) -> MemberSet {
    let Operation { key, condition, change } = operation;
    let end = match change {
        Change::Put { .. } | Change::Delete if condition.is_none() => return 0,
        Change::CheckRange(range) if range.end.is_empty() => Bound::Unbounded,
        Change::CheckRange(range) if range.end > *key => Bound::Excluded(&range.end),
        _ => Bound::Included(key),
    };
    let read = uses.range::<Bytes, _>((Bound::Included(key), end));
    read.fold(0, |members, (_, used)| members | used.adders | used.writers)
}

impl Tally {
    /// Returns a member's participants with its own deadlines and exact sums, or else the entity at
    /// which an earlier member has outdated its vote.
    pub(super) fn participants(&self, member: &Member) -> Result<Vec<Prepared>, Entity> {
        let own = |(lock, terms): &(Prepared, Terms)| {
            if terms.conflicts & self.committed != 0 && !Mutant::RoundsIgnoreConflicts.enabled() {
                return Err(lock.entity);
            }
            let mut counters: BTreeMap<u32, i64> = terms.counters.iter().copied().collect();
            for addition in &terms.additions {
                let Some(earlier) = self.added.get(&(lock.entity, addition.key)) else { continue };
                let alone = counters.get_mut(&addition.operation).ok_or(lock.entity)?;
                let sum = i64::try_from(i128::from(*alone) + earlier).map_err(|_| lock.entity)?;
                let is_within = (addition.min..=addition.max).contains(&sum);
                if !is_within && !Mutant::RoundsIgnoreBounds.enabled() {
                    return Err(lock.entity);
                }
                if !Mutant::RoundsRepeatSums.enabled() {
                    *alone = sum;
                }
            }
            let deadline = lock.deadline.min(terms.expiry);
            Ok(Prepared { deadline, counters: counters.into_iter().collect(), ..*lock })
        };
        member.votes.iter().map(own).collect()
    }

    /// Counts a member that has committed.
    pub(super) fn add(&mut self, member: &Member) {
        self.committed |= 1 << member.number;
        for (lock, terms) in &member.votes {
            self.locks.insert(lock.entity, lock.version);
            for addition in &terms.additions {
                let added = self.added.entry((lock.entity, addition.key)).or_default();
                *added += i128::from(addition.by);
            }
        }
    }

    /// Returns the round's record, unless no participant has anything to resolve.
    pub(super) fn into_record(
        self,
        id: RequestId,
        home: Entity,
        version: u64,
    ) -> Option<TransactionRecord> {
        let (members, participants) = (self.committed, Vec::from_iter(self.locks));
        let record = TransactionRecord { id, home, version, participants, members };
        Some(record).filter(|record| !record.participants.is_empty())
    }
}

/// Returns the final writes of a round's `committed` members, in order and with their numbers.
pub(super) fn writes_of(lock: &Lock, committed: MemberSet) -> Vec<(u8, ProvisionalWrite)> {
    // The commit has checked that every sum fits, so wrapping arithmetic gives it exactly.
    let mut added: BTreeMap<&Bytes, i64> = BTreeMap::new();
    let (mut writes, mut rest) = (Vec::new(), &lock.writes[..]);
    for MemberVote { number, terms } in &lock.members {
        let Ok(terms) = terms else { continue };
        let own = rest.split_off(..terms.writes as usize).expect("a lock has its members' writes");
        if committed & (1 << number) == 0 && !Mutant::ResolvesWholeRound.enabled() {
            continue;
        }
        let mut earlier = BTreeMap::new();
        for addition in &terms.additions {
            let key = &lock.writes[addition.key as usize].key;
            let sum = added.entry(key).or_default();
            earlier.entry(key).or_insert(*sum);
            *sum = sum.wrapping_add(addition.by);
        }
        for mut write in own.iter().cloned() {
            if let Some(earlier) = earlier.get(&write.key) {
                let alone = evaluate::increment(write.value.as_deref(), 0);
                let sum = alone.expect("an addition writes a number").wrapping_add(*earlier);
                write.value = Some(sum.to_string().into());
            }
            writes.push((*number, write));
        }
    }
    writes
}
