//! Holds what a member knows: its partitions, its lease, and whether its consumer still asks for
//! messages. It decides without I/O; `runner` reads and writes for it.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::cursors::{arc_of, partition_of};
use super::partition::{ChangeId, Offer, Partition};
use super::settings::{ACK_TIMEOUT_MAX, Settings};
use super::shares::{Roster, Stored};
use crate::error::Error;

/// How long after sending a renewal a member delivers: 3 s less than its key lives.
const LEASE: Duration = Duration::from_secs(7);

/// Buffered changes at which a member stops reading its watch. The change log keeps the rest.
const BUFFER_BYTES: usize = 16 << 20;

/// Buffered changes while all wait for a resolved version, which only reading brings. Beyond this,
/// the largest partition starts again from its record.
const BUFFER_BYTES_MAX: usize = 4 * BUFFER_BYTES;

/// Buffered changes from which no further partition is paused: the others could then fill the
/// buffer beyond [`BUFFER_BYTES_MAX`]. It leaves room for at least two.
const PAUSE_BYTES_MAX: usize = 5 * BUFFER_BYTES / 2;

/// Buffered changes below which a paused partition is watched again, before it runs out of them.
const RESUME_BYTES: usize = BUFFER_BYTES / 8;

/// The state of one member.
pub(super) struct State {
    pub(super) id: String,
    pub(super) settings: v1::SubscriptionRecord,
    pub(super) partitions: BTreeMap<u8, Partition>,
    /// Rises when the watch must open again. Responses of earlier watches do not count.
    pub(super) generation: u64,
    lease_until: Instant,
    /// The number of deliveries so far.
    tickets: u64,
    /// The partition that is asked first, so that all get their turn.
    turn: u8,
    /// The dead letter that waits for the consumer.
    pub(super) letter: Option<Letter>,
    /// Dead letters are being redelivered, so one may be taken and not yet deleted.
    pub(super) is_redelivering: bool,
    /// The consumer, while it waits for a message.
    pub(super) consumer: Option<Waker>,
    /// When the consumer last waited, asked or answered.
    pub(super) active_at: Instant,
    /// The member has given up its partitions until the consumer asks again.
    pub(super) stands_aside: bool,
    pub(super) wants_to_leave: bool,
    /// Why the member has ended; `Ok` if it has left.
    pub(super) end: Option<Result<(), Error>>,
}

/// Identifies one delivery.
#[derive(Debug)]
pub(super) struct Ticket {
    partition: u8,
    id: ChangeId,
    number: u64,
}

/// A dead letter that is delivered once more.
pub(super) struct Letter {
    pub(super) change: v1::Change,
    /// Dropping it fails the delivery.
    pub(super) acknowledge: oneshot::Sender<()>,
}

/// A message for the consumer.
pub(super) enum Next {
    Change { change: v1::Change, attempt: u32, ticket: Ticket },
    Gap { partition: u8, after: u64, oldest: u64 },
    Letter(Letter),
}

impl State {
    pub(super) fn new(id: String, now: Instant) -> State {
        State {
            id,
            settings: v1::SubscriptionRecord::default(),
            partitions: BTreeMap::new(),
            generation: 0,
            lease_until: now,
            tickets: 0,
            turn: 0,
            letter: None,
            is_redelivering: false,
            consumer: None,
            active_at: now,
            stands_aside: false,
            wants_to_leave: false,
            end: None,
        }
    }

    /// Follows the stored owners. Only this member writes its id, so a record that has it comes
    /// from one of its writes, even if the response was lost.
    pub(super) fn observe(&mut self, roster: &Roster) {
        self.settings = roster.settings.clone();
        for stored in &roster.partitions {
            match (stored.record.owner == self.id, self.partitions.get_mut(&stored.number)) {
                (true, Some(partition)) => partition.saved(stored.clone()),
                (true, None) => self.adopt(stored.clone(), roster.version.0),
                (false, _) => self.forget(stored.number),
            }
        }
        let retries = Settings::of(&self.settings).retries;
        self.partitions.values_mut().for_each(|partition| partition.retries = retries);
    }

    /// Extends the lease after a renewal sent at `sent`, and a later roster. Begins to give up
    /// surplus partitions, and returns the free ones to take.
    pub(super) fn renewed(&mut self, sent: Instant, roster: &Roster) -> Vec<Stored> {
        self.observe(roster);
        self.lease_until = sent + LEASE;
        let kept = self.partitions.iter().filter(|(_, partition)| !partition.is_leaving());
        let moves = roster.moves(&self.id, kept.map(|(number, _)| *number).collect());
        let surplus = self.partitions.iter_mut().filter(|(it, _)| moves.give_up.contains(it));
        surplus.for_each(|(_, partition)| partition.leave());
        moves.take.iter().map(|number| roster.partitions[usize::from(*number)].clone()).collect()
    }

    /// Starts on a partition. See [`Partition::new`].
    pub(super) fn adopt(&mut self, stored: Stored, suspect_upto: u64) {
        let retries = Settings::of(&self.settings).retries;
        self.partitions.insert(stored.number, Partition::new(stored, suspect_upto, retries));
        self.generation += 1;
    }

    pub(super) fn forget(&mut self, number: u8) {
        self.generation += u64::from(self.partitions.remove(&number).is_some());
    }

    /// Returns the records to write: all that have changed, or only those that others wait for.
    pub(super) fn unsaved(&self, all: bool) -> Vec<Stored> {
        let is_counting = self.partitions.values().any(Partition::wants_count);
        let unsaved = self.partitions.values().filter_map(|partition| {
            let release = partition.is_leaving() && partition.is_settled();
            // Otherwise a death would count against changes that have since been acknowledged.
            let is_urgent = release || (is_counting && partition.has_unsaved_attempts());
            if all || is_urgent { partition.unsaved(release) } else { None }
        });
        unsaved.collect()
    }

    /// Notes a record that this member has written.
    pub(super) fn saved(&mut self, stored: Stored) {
        if stored.record.owner.is_empty() {
            self.forget(stored.number);
        } else if let Some(partition) = self.partitions.get_mut(&stored.number) {
            partition.saved(stored);
        }
    }

    /// Returns the version and the first key of the scan for existing keys, if one is needed.
    pub(super) fn scan_request(&self) -> Option<(u64, Bytes)> {
        let partitions = self.partitions.values();
        partitions.filter_map(|it| Some((it.complete(), it.scans_from()?.clone()))).min()
    }

    /// Applies a page of the current scan, which reads at `version`.
    pub(super) fn receive_existing(&mut self, version: u64, page: Vec<v1::Change>, is_last: bool) {
        let next = match page.last() {
            _ if is_last => None,
            Some(last) => Some(Bytes::from([&last.key[..], &[0_u8][..]].concat())),
            None => return,
        };
        for change in page {
            if let Some(partition) = self.partitions.get_mut(&partition_of(change.position)) {
                partition.receive_existing(change);
            }
        }
        self.partitions.values_mut().for_each(|partition| partition.scanned(version, next.clone()));
    }

    /// Returns the watch of the partitions that need one, or `None` without any. Each begins at its
    /// lowest cursor, and drops what it already has.
    pub(super) fn watch_request(&self) -> Option<v1::WatchRequest> {
        let mut arcs: Vec<v1::ArcVersion> = Vec::new();
        for (number, partition) in self.partitions.iter().filter(|(_, it)| it.is_watched()) {
            let arc = arc_of(*number, partition.complete());
            match arcs.last_mut() {
                Some(last) if (last.end, last.version) == (arc.start, arc.version) => {
                    last.end = arc.end;
                }
                _ => arcs.push(arc),
            }
        }
        Some(v1::WatchRequest {
            keyspace: self.settings.keyspace.clone(),
            prefix: self.settings.prefix.clone(),
            with_before: self.settings.with_before,
            passes_loss: true,
            after_version: arcs.iter().map(|arc| arc.version).min()?,
            arcs,
            ..Default::default()
        })
    }

    /// Applies a response of the current watch.
    pub(super) fn receive(&mut self, response: v1::WatchResponse) {
        for change in response.changes {
            if let Some(partition) = self.partitions.get_mut(&partition_of(change.position)) {
                partition.receive(change);
            }
        }
        for partition in self.partitions.values_mut().filter(|it| it.is_watched()) {
            partition.resolve(response.resolved_version, &response.arcs);
        }
        if self.bytes() > BUFFER_BYTES_MAX
            && let Some((&largest, _)) = self.partitions.iter().max_by_key(|(_, it)| it.bytes())
        {
            self.forget(largest);
        }
    }

    /// Returns whether to read the watch.
    pub(super) fn has_room(&self) -> bool {
        self.watched().map(Partition::bytes).sum::<usize>() < BUFFER_BYTES
            || !self.watched().any(Partition::has_work)
    }

    /// Takes a partition out of the watch if it fills the buffer while another has nothing to do.
    /// Brings it back once it needs more changes or a resolved version. Adds those whose existing
    /// keys are all acknowledged.
    pub(super) fn pause_or_resume(&mut self) {
        let may_pause = !self.has_room()
            && self.bytes() < PAUSE_BYTES_MAX
            && !self.watched().all(Partition::has_work);
        for partition in self.partitions.values_mut() {
            let is_large = match partition.is_paused {
                true => partition.bytes() >= RESUME_BYTES,
                false => may_pause && partition.bytes() >= BUFFER_BYTES / 2,
            };
            let is_paused = is_large && partition.has_work();
            self.generation += u64::from(is_paused != partition.is_paused);
            partition.is_paused = is_paused;
            self.generation += u64::from(partition.finish_existing());
        }
    }

    /// Returns the next message, if one is ready and the lease holds.
    pub(super) fn next(&mut self, now: Instant) -> Option<Next> {
        self.active_at = now;
        if !self.has_lease(now) {
            return None;
        }
        // A change that kills its member also fails all that are out with it. So the last attempt
        // after a death runs alone, and only the cause becomes a dead letter.
        if let Some(number) = self.find(|it| it.is_at_last_suspect_attempt(now)) {
            let is_alone = self.find(Partition::has_deliveries_out).is_none();
            return if is_alone { self.offer(number, now, true) } else { None };
        }
        if let Some(letter) = self.letter.take() {
            return Some(Next::Letter(letter));
        }
        // Attempts are counted one at a time, and only for a consumer that asks.
        let counting = self.find(Partition::is_counting);
        let mut may_count = counting.is_none();
        let in_turn = self.partitions.range(self.turn..).chain(self.partitions.range(..self.turn));
        let numbers: Vec<u8> = counting.into_iter().chain(in_turn.map(|(it, _)| *it)).collect();
        for number in numbers {
            if let Some(next) = self.offer(number, now, may_count) {
                self.turn = number + 1;
                return Some(next);
            }
            may_count &= !self.partitions[&number].is_counting();
        }
        None
    }

    /// Ends a delivery, unless its partition is lost.
    pub(super) fn settle(&mut self, ticket: &Ticket, is_ack: bool, now: Instant) {
        self.active_at = now;
        if let Some(partition) = self.partitions.get_mut(&ticket.partition) {
            partition.settle(&ticket.id, ticket.number, is_ack, now);
        }
    }

    /// Lets a delivery last until `timeout` from now. Returns whether this member still has it.
    pub(super) fn extend(&mut self, ticket: &Ticket, timeout: Duration, now: Instant) -> bool {
        let deadline = now + timeout.min(ACK_TIMEOUT_MAX);
        let partition = self.partitions.get_mut(&ticket.partition);
        let is_out = partition.is_some_and(|it| it.extend(&ticket.id, ticket.number, deadline));
        is_out && self.has_lease(now)
    }

    /// Returns the next time at which a delivery expires or a backoff ends.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        self.partitions.values().filter_map(|partition| partition.wake_at(now)).min()
    }

    pub(super) fn has_lease(&self, now: Instant) -> bool {
        now < self.lease_until
    }

    /// Returns whether the consumer has let messages wait beyond the acknowledgement timeout.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.consumer.is_none()
            && now >= self.active_at + self.ack_timeout()
            && self.find(Partition::has_deliveries_out).is_none()
            && self.find(Partition::has_work).is_some()
    }

    /// Returns the first partition with this property.
    pub(super) fn find(&self, has: impl Fn(&Partition) -> bool) -> Option<u8> {
        self.partitions.iter().find(|(_, partition)| has(partition)).map(|(number, _)| *number)
    }

    fn offer(&mut self, partition: u8, now: Instant, may_count: bool) -> Option<Next> {
        let (number, deadline) = (self.tickets, now + self.ack_timeout());
        match self.partitions.get_mut(&partition)?.offer(now, (number, deadline), may_count)? {
            Offer::Gap { after, oldest } => Some(Next::Gap { partition, after, oldest }),
            Offer::Change { change, attempt } => {
                self.tickets += 1;
                let ticket = Ticket { partition, id: (change.version, change.key.clone()), number };
                Some(Next::Change { change: as_written(change), attempt, ticket })
            }
        }
    }

    fn ack_timeout(&self) -> Duration {
        Settings::of(&self.settings).ack_timeout
    }

    fn bytes(&self) -> usize {
        self.partitions.values().map(Partition::bytes).sum()
    }

    fn watched(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.values().filter(|partition| !partition.is_paused)
    }
}

/// Gives an existing key the version of its write, in place of the scan's, which orders it.
pub(super) fn as_written(change: v1::Change) -> v1::Change {
    let version = change.entry.as_ref().map_or(change.version, |entry| entry.version);
    v1::Change { version, ..change }
}
