//! Decides, for one partition that a member owns, which change to deliver next and which cursors to
//! store.
//!
//! Normally the changes of several entities are out at once, one for each. After a failure or a
//! death they go one by one, in the order of version and key, and each attempt is stored first.
//!
//! The stored record skips every acknowledged change that a resolved version covers. An entity
//! whose change is still open gets an arc of its own, so that it does not hold the others back.
//!
//! Existing keys are open changes at the version of the cursors. The record names the first that is
//! not acknowledged, and the partition joins the watch when none is left.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1;
use prost::Message;
use tokio::time::Instant;

use super::cursors::{Cursors, arc_of};
use super::shares::Stored;
use crate::queue::Retries;

/// Entities of a partition whose changes may be out at once. Each can add two arcs to the record.
/// Further changes wait.
const ENTITIES_MAX: usize = 16;

/// Changes searched for one whose entity is free. It bounds the work when one entity has many.
const SEARCH_MAX: usize = 64;

/// Estimated memory of a buffered change, apart from its key and values.
const CHANGE_OVERHEAD_BYTES: usize = 256;

/// Changes that go one by one after a death: those among which the dead member chose, as of its
/// record. If the cause lies further on, each death brings the record this much closer to it.
const SUSPECTS_MAX: usize = SEARCH_MAX;

/// Time without an answer to its first change from which a partition counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);

/// A change's version and key.
pub(super) type ChangeId = (u64, Bytes);

/// An owned partition.
///
/// Invariants:
/// - every change up to `received` is in `open`, is acknowledged, or lies in a gap;
/// - stored cursors never fall, and never pass an open change or a gap that is not acknowledged.
pub(super) struct Partition {
    stored: Stored,
    received: Cursors,
    /// Changes that are not acknowledged.
    open: BTreeMap<ChangeId, Open>,
    /// The deadlines of the open changes that are out.
    out: BTreeMap<ChangeId, Instant>,
    /// Acknowledged changes above `received`, with their positions. A watch may repeat them.
    acknowledged: BTreeMap<ChangeId, u64>,
    /// The highest version of an acknowledged change.
    highest_acknowledged: u64,
    /// The highest change that was handed out.
    highest_offered: ChangeId,
    /// The previous owner's attempts, until their version is received completely.
    inherited: Option<v1::DeliveryAttempts>,
    /// Changes up to this one, which has failed, go one by one.
    one_by_one_upto: ChangeId,
    /// The next `suspects_left` changes up to this version may have killed the previous owner.
    suspect_upto: u64,
    suspects_left: usize,
    existing: Existing,
    pub(super) retries: Retries,
    /// Lost changes whose gap is not acknowledged: above the first version, up to the second.
    gap: Option<(u64, u64)>,
    is_leaving: bool,
    /// Set while the watch leaves it out: until its changes take fewer bytes than this.
    paused_until_bytes: Option<usize>,
    bytes: usize,
}

/// How far a partition has come with the existing keys.
#[derive(Eq, PartialEq)]
enum Existing {
    /// Those below this key have arrived.
    Scanning(Bytes),
    /// All have arrived, and some may be open.
    Scanned,
    /// None is left to deliver.
    Done,
}

struct Open {
    change: v1::Change,
    /// How often it was handed out.
    attempts: u32,
    /// Identifies the last of these deliveries.
    ticket: Option<u64>,
    offered_at: Option<Instant>,
    retry_at: Option<Instant>,
    count: Count,
}

impl Open {
    fn bytes(&self) -> usize {
        self.change.encoded_len() + CHANGE_OVERHEAD_BYTES
    }
}

/// Whether the next attempt at a change is stored.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Count {
    No,
    Wanted,
    Stored,
}

/// What a partition has for the consumer.
#[derive(Debug, PartialEq)]
pub(super) enum Offer {
    Change { change: v1::Change, attempt: u32 },
    Gap { after: u64, oldest: u64 },
}

impl Partition {
    /// Starts from a record that names this member. `suspect_upto` is 0 unless its owner has died.
    pub(super) fn new(stored: Stored, suspect_upto: u64, retries: Retries) -> Partition {
        let inherited = stored.record.attempts.clone();
        let existing = match &stored.record.existing {
            Some(existing) => Existing::Scanning(existing.from_key.clone()),
            None => Existing::Done,
        };
        Partition {
            received: stored.cursors.clone(),
            stored,
            open: BTreeMap::new(),
            out: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            highest_acknowledged: inherited.as_ref().map_or(0, |attempts| attempts.version),
            highest_offered: (0, Bytes::new()),
            inherited,
            one_by_one_upto: (0, Bytes::new()),
            suspect_upto,
            suspects_left: SUSPECTS_MAX,
            existing,
            retries,
            gap: None,
            is_leaving: false,
            paused_until_bytes: None,
            bytes: 0,
        }
    }

    /// Returns the version up to which all changes have arrived.
    pub(super) fn complete(&self) -> u64 {
        self.received.lowest()
    }

    /// Buffers a change, unless it has arrived before.
    pub(super) fn receive(&mut self, change: v1::Change) {
        let id = (change.version, change.key.clone());
        let inherited = self.inherited.as_ref().filter(|it| it.version == change.version);
        if change.version <= self.received.at(change.position)
            || inherited.is_some_and(|it| change.key < it.key)
            || self.acknowledged.contains_key(&id)
            || self.open.contains_key(&id)
        {
            return;
        }
        self.buffer(change);
    }

    /// Returns the key from which the partition needs the scan for existing keys now.
    pub(super) fn scans_from(&self) -> Option<&Bytes> {
        match &self.existing {
            Existing::Scanning(from) if !self.is_paused() && !self.is_leaving => Some(from),
            _ => None,
        }
    }

    /// Buffers an existing key, unless it has arrived before.
    pub(super) fn receive_existing(&mut self, change: v1::Change) {
        let is_new = self.scans_from().is_some_and(|from| change.key >= *from);
        if is_new && change.version == self.complete() {
            self.buffer(change);
        }
    }

    /// Notes that the scan at `version` has brought the keys below `next`, or with `None` all.
    pub(super) fn scanned(&mut self, version: u64, next: Option<Bytes>) {
        let is_below_next = |key: &Bytes| next.as_ref().is_none_or(|next| key < next);
        if version == self.complete() && self.scans_from().is_some_and(is_below_next) {
            self.inherited.take_if(|it| is_below_next(&it.key));
            self.existing = next.map_or(Existing::Scanned, Existing::Scanning);
        }
    }

    /// Turns to the changes once all existing keys are acknowledged. Returns whether it did so now.
    pub(super) fn finish_existing(&mut self) -> bool {
        let is_finished = self.existing == Existing::Scanned && self.open.is_empty();
        if is_finished {
            self.existing = Existing::Done;
        }
        is_finished
    }

    /// Returns whether the partition needs the watch now.
    pub(super) fn is_watched(&self) -> bool {
        !self.is_paused() && self.existing == Existing::Done
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_until_bytes.is_some()
    }

    /// Returns whether the first change has failed, may have killed a member, or gets no answer.
    pub(super) fn is_blocked(&self, now: Instant) -> bool {
        let offered_at = self.first().and_then(|open| open.offered_at);
        self.is_one_by_one() || offered_at.is_some_and(|at| now >= at + BLOCKED_AFTER)
    }

    /// Leaves the watch, and drops the changes beyond `bytes_max` that can be read again. It stays
    /// out until three quarters of the rest are worked off, so that reading again is worth it.
    pub(super) fn pause(&mut self, bytes_max: usize) {
        let dropped = self.first_to_drop(bytes_max);
        if let Some(id) = &dropped {
            self.bytes -= self.open.split_off(id).values().map(Open::bytes).sum::<usize>();
            if self.existing == Existing::Done {
                self.received.lower(arc_of(self.stored.number, id.0 - 1));
                self.stored.record.cursors.iter().for_each(|arc| self.received.raise(*arc));
            } else {
                self.existing = Existing::Scanning(id.1.clone());
            }
        }
        if dropped.is_some() || !self.is_paused() {
            self.paused_until_bytes = Some(self.bytes / 4);
        }
    }

    /// Ends a pause if more changes or a resolved version are needed. Returns whether it did so.
    pub(super) fn resume(&mut self) -> bool {
        let is_over = self.paused_until_bytes.is_some_and(|it| self.bytes < it || !self.has_work());
        self.paused_until_bytes.take_if(|_| is_over).is_some()
    }

    /// Notes that all changes have arrived up to `version`, and on `arcs` up to theirs.
    pub(super) fn resolve(&mut self, version: u64, arcs: &[v1::ArcVersion]) {
        self.received.raise(arc_of(self.stored.number, version));
        arcs.iter().for_each(|arc| self.received.raise(*arc));
        self.acknowledged.retain(|id, position| id.0 > self.received.at(*position));
        self.inherited.take_if(|it| it.version <= self.received.lowest());
    }

    /// Gives up the existing keys and the changes up to `oldest` that have not arrived.
    pub(super) fn skip_to(&mut self, oldest: u64) {
        if self.complete() < oldest {
            self.gap = Some((self.gap.map_or(self.complete(), |(after, _)| after), oldest));
            self.resolve(oldest, &[]);
            self.existing = Existing::Done;
        }
    }

    /// Lets the cursors pass a gap that was handed out. It may have grown since.
    pub(super) fn acknowledge_gap(&mut self, after: u64, oldest: u64) {
        if let Some((_, upto)) = self.gap.take_if(|gap| gap.0 == after) {
            self.gap = (upto > oldest).then_some((oldest, upto));
        }
    }

    /// Hands out what is ready. If the next attempt must be stored first and `may_count` is set,
    /// asks for that: see [`Partition::wants_count`].
    pub(super) fn offer(
        &mut self,
        now: Instant,
        (ticket, deadline): (u64, Instant),
        may_count: bool,
    ) -> Option<Offer> {
        if self.is_leaving {
            return None;
        }
        if let Some((after, oldest)) = self.gap {
            return Some(Offer::Gap { after, oldest });
        }
        let id = match self.is_one_by_one() {
            true => self.next_counted(now, may_count)?,
            false => self.next_free()?,
        };
        let open = self.open.get_mut(&id)?;
        open.attempts += 1;
        (open.ticket, open.retry_at, open.count) = (Some(ticket), None, Count::No);
        open.offered_at = Some(now);
        self.highest_offered = self.highest_offered.clone().max(id.clone());
        self.out.insert(id, deadline);
        Some(Offer::Change { change: open.change.clone(), attempt: open.attempts })
    }

    /// Ends a delivery. A late acknowledgement counts unless the change was handed out again.
    /// Returns whether the answer counts.
    pub(super) fn settle(
        &mut self,
        id: &ChangeId,
        ticket: u64,
        is_ack: bool,
        now: Instant,
    ) -> bool {
        let is_current = self.open.get(id).is_some_and(|open| open.ticket == Some(ticket));
        if is_current {
            if is_ack { self.close(id) } else { self.fail(id, now) }
        }
        is_current
    }

    /// Postpones the deadline of a delivery. Returns false if the delivery has ended.
    pub(super) fn extend(&mut self, id: &ChangeId, ticket: u64, deadline: Instant) -> bool {
        let is_current = self.open.get(id).is_some_and(|open| open.ticket == Some(ticket));
        let Some(old) = self.out.get_mut(id).filter(|_| is_current) else { return false };
        *old = deadline.max(*old);
        true
    }

    /// Lets the cursors pass a change.
    pub(super) fn close(&mut self, id: &ChangeId) {
        let Some(open) = self.open.remove(id) else { return };
        self.out.remove(id);
        self.suspects_left = self.suspects_left.saturating_sub(1);
        self.bytes -= open.bytes();
        let change = open.change;
        self.highest_acknowledged = self.highest_acknowledged.max(change.version);
        if change.version > self.received.at(change.position) {
            self.acknowledged.insert(id.clone(), change.position);
        }
    }

    /// Fails the deliveries whose time is over.
    pub(super) fn expire(&mut self, now: Instant) {
        let late = self.out.iter().filter(|(_, deadline)| **deadline <= now);
        for id in late.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.fail(&id, now);
        }
    }

    /// Returns the next time after `now` at which a delivery expires or a backoff ends.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let retry_at = self.first().and_then(|open| open.retry_at).filter(|at| *at > now);
        self.out.values().copied().chain(retry_at).min()
    }

    /// Returns the change that belongs in the dead-letter queue.
    pub(super) fn exhausted(&self) -> Option<&v1::Change> {
        let (id, open) = self.open.first_key_value()?;
        let is_exhausted = self.retries.is_used_up(open.attempts) && !self.out.contains_key(id);
        is_exhausted.then_some(&open.change)
    }

    /// Returns the record to store, or `None` if it is stored. With `release` it has no owner.
    pub(super) fn unsaved(&self, release: bool) -> Option<Stored> {
        let cursors = self.acknowledged_cursors();
        let owner = if release { String::new() } else { self.stored.record.owner.clone() };
        let (attempts, existing) = (self.attempts(), self.existing_left());
        let record = v1::PartitionRecord { owner, cursors: cursors.to_wire(), attempts, existing };
        let Stored { number, lease, .. } = self.stored;
        (record != self.stored.record).then_some(Stored { number, record, cursors, lease })
    }

    /// Returns whether the attempts differ from the stored ones.
    pub(super) fn has_unsaved_attempts(&self) -> bool {
        self.attempts() != self.stored.record.attempts
    }

    /// Notes a record that this member has written.
    pub(super) fn saved(&mut self, stored: Stored) {
        if let Some(it) = &stored.record.attempts
            && let Some(open) = self.open.get_mut(&(it.version, it.key.clone()))
            && open.count == Count::Wanted
            && it.count > open.attempts
        {
            open.count = Count::Stored;
        }
        self.stored = stored;
    }

    /// Stops deliveries for good, so that the partition can be given up.
    pub(super) fn leave(&mut self) {
        self.is_leaving = true;
        if let Some(mut first) = self.open.first_entry() {
            first.get_mut().count = Count::No;
        }
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Returns whether nothing is out, and the record would cover every acknowledgement.
    pub(super) fn is_settled(&self) -> bool {
        self.out.is_empty() && self.acknowledged.is_empty()
    }

    pub(super) fn has_deliveries_out(&self) -> bool {
        !self.out.is_empty()
    }

    /// Returns whether an attempt waits to be stored.
    pub(super) fn wants_count(&self) -> bool {
        self.first().is_some_and(|open| open.count == Count::Wanted)
    }

    /// Returns whether an attempt is being counted or is counted, and has not begun.
    pub(super) fn is_counting(&self) -> bool {
        self.first().is_some_and(|open| open.count != Count::No)
    }

    /// Returns whether a change that may have killed a member is at its last attempt, and does not
    /// wait for a backoff.
    pub(super) fn is_at_last_suspect_attempt(&self, now: Instant) -> bool {
        let Some((id, open)) = self.open.first_key_value() else { return false };
        let attempt = open.attempts.saturating_add(u32::from(!self.out.contains_key(id)));
        attempt == self.retries.attempts
            && self.is_suspect(id)
            && open.retry_at.is_none_or(|at| at <= now)
            && self.has_work()
    }

    /// Returns whether the consumer can go on without a further response of the watch.
    pub(super) fn has_work(&self) -> bool {
        let is_ready =
            |open: &Open| !self.is_one_by_one() || open.change.version <= self.complete();
        let has_offer = self.gap.is_some() || self.first().is_some_and(is_ready);
        self.has_deliveries_out() || (has_offer && !self.is_leaving)
    }

    /// Returns the estimated memory of the open changes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn first(&self) -> Option<&Open> {
        self.open.values().next()
    }

    fn buffer(&mut self, change: v1::Change) {
        // A copy, because a change that waits would keep its whole response in memory.
        let change = v1::Change::decode(Bytes::from(change.encode_to_vec())).expect("just encoded");
        let id = (change.version, change.key.clone());
        let inherited = self.inherited.as_ref().filter(|it| it.version == id.0 && it.key == id.1);
        let attempts = inherited.map_or(0, |it| it.count);
        if attempts > 0 && id > self.one_by_one_upto {
            self.one_by_one_upto = id.clone();
        }
        let (ticket, offered_at, retry_at) = (None, None, None);
        let open = Open { change, attempts, ticket, offered_at, retry_at, count: Count::No };
        self.bytes += open.bytes();
        self.open.insert(id, open);
    }

    /// Returns the change from which all can be dropped to come close to `bytes_max`. Reading again
    /// must repeat no change that was handed out, and a watch begins only at a whole version.
    fn first_to_drop(&self, bytes_max: usize) -> Option<ChangeId> {
        if self.bytes <= bytes_max {
            return None;
        }
        let (mut bytes, mut kept) = (0, (&self.highest_offered).max(&self.one_by_one_upto));
        for (id, open) in &self.open {
            let can_drop = match self.existing {
                Existing::Done => id.0 > kept.0.max(self.highest_acknowledged),
                _ => id > kept,
            };
            if can_drop && bytes > 0 && bytes + open.bytes() > bytes_max {
                return Some(id.clone());
            }
            (bytes, kept) = (bytes + open.bytes(), kept.max(id));
        }
        None
    }

    /// Returns the existing keys that are not acknowledged.
    fn existing_left(&self) -> Option<v1::ExistingKeys> {
        // The scan may have failed on another shard, so a successor's watch need not find the gap.
        if self.gap.is_some() {
            return self.stored.record.existing.clone();
        }
        let from_key = match (&self.existing, self.first()) {
            (Existing::Done, _) | (Existing::Scanned, None) => return None,
            (_, Some(open)) => open.change.key.clone(),
            (Existing::Scanning(from), None) => from.clone(),
        };
        Some(v1::ExistingKeys { from_key })
    }

    fn is_suspect(&self, first: &ChangeId) -> bool {
        self.suspects_left > 0 && first.0 <= self.suspect_upto
    }

    fn is_one_by_one(&self) -> bool {
        let first = self.open.keys().next();
        first.is_some_and(|id| *id <= self.one_by_one_upto || self.is_suspect(id))
    }

    /// Returns the first change once its attempt is stored. The record then claims that all changes
    /// before it are acknowledged, so they must all have arrived.
    fn next_counted(&mut self, now: Instant, may_count: bool) -> Option<ChangeId> {
        let complete = self.complete();
        let (id, open) = self.open.iter_mut().next()?;
        let is_ready = self.out.is_empty()
            && id.0 <= complete
            && self.inherited.is_none()
            && !self.retries.is_used_up(open.attempts)
            && open.retry_at.is_none_or(|at| at <= now);
        if is_ready && may_count && open.count == Count::No {
            open.count = Count::Wanted;
        }
        (is_ready && open.count == Count::Stored).then(|| id.clone())
    }

    /// Returns the first change whose entity has no earlier open change.
    fn next_free(&self) -> Option<ChangeId> {
        let mut busy = Vec::new();
        let mut changes = self.open.iter().peekable();
        for _ in 0..SEARCH_MAX {
            let (id, Open { change, .. }) = changes.next()?;
            if busy.contains(&change.position) {
                continue;
            }
            // The record can describe a half-acknowledged batch only if it comes first.
            let is_in_batch = changes.peek().is_some_and(|(next_id, next)| {
                (next_id.0, next.change.position) == (id.0, change.position)
            });
            if !self.out.contains_key(id) && (busy.is_empty() || !is_in_batch) {
                return Some(id.clone());
            }
            busy.push(change.position);
            if busy.len() == ENTITIES_MAX {
                break;
            }
        }
        None
    }

    fn fail(&mut self, id: &ChangeId, now: Instant) {
        if let (Some(_), Some(open)) = (self.out.remove(id), self.open.get_mut(id)) {
            open.retry_at = Some(now + self.retries.backoff(open.attempts));
            self.one_by_one_upto = self.one_by_one_upto.clone().max(id.clone());
        }
    }

    fn acknowledged_cursors(&self) -> Cursors {
        let (number, mut cursors, mut apart) = (self.stored.number, self.received.clone(), vec![]);
        for Open { change, .. } in self.open.values() {
            let (start, version) = (change.position, change.version - 1);
            if apart.contains(&start) {
                continue;
            }
            if change.version > self.highest_acknowledged || apart.len() == ENTITIES_MAX {
                cursors.lower(arc_of(number, version));
                break;
            }
            cursors.lower(v1::ArcVersion { start, end: start.wrapping_add(1), version });
            apart.push(start);
        }
        if let Some((after, _)) = self.gap {
            cursors.lower(arc_of(number, after));
        }
        self.stored.record.cursors.iter().for_each(|arc| cursors.raise(*arc));
        cursors
    }

    /// Names the first open change if it has failed, or if its version is partly acknowledged.
    fn attempts(&self) -> Option<v1::DeliveryAttempts> {
        if self.inherited.is_some() {
            return self.inherited.clone();
        }
        let ((version, key), open) = self.open.first_key_value()?;
        let count = match self.is_one_by_one() {
            true => open.attempts + u32::from(open.count != Count::No),
            false => 0,
        };
        let is_needed = count > 0 || *version <= self.highest_acknowledged;
        let attempts = v1::DeliveryAttempts { key: key.clone(), version: *version, count };
        (is_needed && *version <= self.complete()).then_some(attempts)
    }
}

#[cfg(test)]
mod tests;
