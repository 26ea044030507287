//! Holds what a member knows: its partitions, its lease, and whether its consumer still asks for
//! messages. It decides without I/O; `runner` reads and writes for it.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::PARTITIONS;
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

/// How long a delivery without a timeout lasts: longer than any process.
const ENDLESS: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// Changes of the watched partitions at which a member stops reading. The log keeps the rest.
const BUFFER_BYTES: usize = 16 << 20;

/// Changes of the paused partitions. Beyond this each keeps an equal share, and reads the rest
/// again later.
const PAUSED_BYTES: usize = 2 * BUFFER_BYTES;

/// Changes below which a partition is not paused: all partitions then fill a quarter of the buffer.
const PAUSE_BYTES_MIN: usize = BUFFER_BYTES / 4 / PARTITIONS as usize;

/// All buffered changes, with those that wait for a resolved version, which only reading brings.
/// Beyond this, the largest partition starts again from its record.
const BUFFER_BYTES_MAX: usize = PAUSED_BYTES + 4 * BUFFER_BYTES;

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
    /// The partition and the versions of the gap that the consumer is handling.
    pub(super) gap_out: Option<(u8, u64, u64)>,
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
            gap_out: None,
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

    /// Returns whether to read the watch. A partition without work needs it to go on.
    pub(super) fn has_room(&self) -> bool {
        self.watched().filter(|it| it.has_work()).map(Partition::bytes).sum::<usize>()
            < BUFFER_BYTES
    }

    /// Takes the partitions that are in the way of others out of the watch, and brings back those
    /// that need it again. Adds those whose existing keys are all acknowledged.
    pub(super) fn pause_or_resume(&mut self, now: Instant) {
        for partition in self.partitions.values_mut() {
            self.generation += u64::from(partition.resume());
            self.generation += u64::from(partition.finish_existing());
        }
        let in_the_way = self.in_the_way(now);
        if in_the_way.is_empty() {
            return;
        }
        self.generation += 1;
        let all = self.partitions.iter_mut();
        let is_paused = |number: &u8, it: &Partition| it.is_paused() || in_the_way.contains(number);
        let paused: Vec<_> = all.filter(|(number, it)| is_paused(number, it)).collect();
        let fits = paused.iter().map(|(_, it)| it.bytes()).sum::<usize>() <= PAUSED_BYTES;
        let share = if fits { usize::MAX } else { PAUSED_BYTES / paused.len() };
        paused.into_iter().for_each(|(_, partition)| partition.pause(share));
    }

    /// Returns the watched partitions to pause. A backlog that is spread evenly pauses none, since
    /// each partition that falls behind makes the nodes read their logs once more.
    fn in_the_way(&self, now: Instant) -> Vec<u8> {
        if self.watched().all(Partition::has_work) {
            return Vec::new();
        }
        let can_pause = |it: &Partition| it.bytes() >= PAUSE_BYTES_MIN && it.has_work();
        let blocked = self.watched().filter(|it| can_pause(it) && it.is_blocked(now));
        // Without the limit of a share, a partition would read much that it then has to drop.
        let blocked_bytes_max = match blocked.map(Partition::bytes).sum::<usize>() {
            bytes if bytes >= BUFFER_BYTES / 2 => 0,
            _ => PAUSED_BYTES / (self.partitions.len() - self.watched().count() + 1),
        };
        let bytes_max = if self.has_room() { usize::MAX } else { BUFFER_BYTES / 2 };
        let is_in_the_way = |it: &Partition| {
            it.bytes() >= bytes_max || (it.is_blocked(now) && it.bytes() >= blocked_bytes_max)
        };
        let watched = self.partitions.iter().filter(|(_, it)| !it.is_paused() && can_pause(it));
        watched.filter(|(_, it)| is_in_the_way(it)).map(|(number, _)| *number).collect()
    }

    /// Ends the gap that the consumer is handling, if any.
    pub(super) fn acknowledge_gap(&mut self, now: Instant) {
        self.active_at = now;
        if let Some((number, after, oldest)) = self.gap_out.take()
            && let Some(partition) = self.partitions.get_mut(&number)
        {
            partition.acknowledge_gap(after, oldest);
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

    /// Ends a delivery, unless its partition is lost. Returns whether the answer counts.
    pub(super) fn settle(&mut self, ticket: &Ticket, is_ack: bool, now: Instant) -> bool {
        self.active_at = now;
        let Some(partition) = self.partitions.get_mut(&ticket.partition) else { return false };
        let is_current = partition.settle(&ticket.id, ticket.number, is_ack, now);
        self.generation += u64::from(partition.resume());
        is_current && self.end.is_none()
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

    /// Returns whether the consumer holds no delivery, and has let messages wait for too long. A
    /// gap has no limit, or a long rebuild would begin again and again.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.consumer.is_none()
            && self.gap_out.is_none()
            && now >= self.active_at + Settings::of(&self.settings).patience()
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
            Offer::Gap { after, oldest } => {
                self.gap_out = Some((partition, after, oldest));
                Some(Next::Gap { partition, after, oldest })
            }
            Offer::Change { change, attempt } => {
                self.tickets += 1;
                let ticket = Ticket { partition, id: (change.version, change.key.clone()), number };
                Some(Next::Change { change: as_written(change), attempt, ticket })
            }
        }
    }

    fn ack_timeout(&self) -> Duration {
        Settings::of(&self.settings).ack_timeout.min(ENDLESS)
    }

    fn bytes(&self) -> usize {
        self.partitions.values().map(Partition::bytes).sum()
    }

    fn watched(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.values().filter(|partition| !partition.is_paused())
    }
}

/// Gives an existing key the version of its write, in place of the scan's, which orders it.
pub(super) fn as_written(change: v1::Change) -> v1::Change {
    let version = change.entry.as_ref().map_or(change.version, |entry| entry.version);
    v1::Change { version, ..change }
}

#[cfg(test)]
mod tests {
    use super::super::cursors::Cursors;
    use super::*;
    use crate::answer::Version;

    fn member(now: Instant) -> State {
        let mut state = State::new("a".to_owned(), now);
        state.lease_until = now + ACK_TIMEOUT_MAX;
        for number in 0..PARTITIONS {
            let (owner, cursors) = (state.id.clone(), vec![arc_of(number, 1)]);
            let record = v1::PartitionRecord { owner, cursors, ..Default::default() };
            let cursors = Cursors::from_wire(number, &record.cursors).unwrap();
            state.adopt(Stored { number, record, cursors, lease: Version(1) }, 0);
        }
        state
    }

    /// Reads pages of 1 MiB while there is room, and returns the number of changes in them.
    fn read(state: &mut State, log: &[v1::Change], now: Instant) -> usize {
        let mut count = 0;
        while state.has_room() {
            let is_new = |change: &&v1::Change| {
                let partition = &state.partitions[&partition_of(change.position)];
                partition.is_watched() && change.version > partition.complete()
            };
            let changes: Vec<_> = log.iter().filter(is_new).take(16).cloned().collect();
            let Some(resolved_version) = changes.last().map(|last| last.version) else { break };
            count += changes.len();
            state.receive(v1::WatchResponse { changes, resolved_version, ..Default::default() });
            state.pause_or_resume(now);
            assert!(state.bytes() <= PAUSED_BYTES + BUFFER_BYTES + (2 << 20));
        }
        count
    }

    #[test]
    fn a_backlog_behind_slow_partitions_is_read_less_than_three_times() {
        let entry = Some(v1::Entry { value: vec![0; 64 << 10].into(), ..Default::default() });
        for slow in [1, 8, 40] {
            let change = |version: u64| {
                let position = arc_of((version % slow) as u8, 0).start;
                v1::Change { version, position, entry: entry.clone(), ..Default::default() }
            };
            let log: Vec<_> = (2..2_402).map(change).collect();
            let mut now = Instant::now();
            let (mut state, mut count, mut handled) = (member(now), 0, 0);
            while handled < log.len() {
                count += read(&mut state, &log, now);
                let out: Vec<_> = std::iter::from_fn(|| state.next(now)).collect();
                assert!(!out.is_empty());
                now += Duration::from_secs(5);
                state.pause_or_resume(now);
                count += read(&mut state, &log, now);
                for next in out {
                    let Next::Change { ticket, .. } = next else { panic!("not a change") };
                    state.settle(&ticket, true, now);
                    handled += 1;
                }
            }
            assert!(handled == log.len() && count < 3 * handled, "{slow}: read {count}");
        }
    }
}
