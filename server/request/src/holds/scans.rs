//! Decides which holds keep the versions of long scans readable.
//!
//! 1. The node that serves a page records the scan's version (`scan/stream.rs`). That record ends
//!    with the scan if its reader has promised not to come back with a token, and otherwise by time.
//! 2. The node names each keyspace's oldest recorded version to the leaders of all shards, and
//!    withdraws it when no record is left (`renewal.rs`). That costs no log entry, and the same
//!    for any number of scans.
//! 3. A leader holds the oldest version that any node needs (`feed/retention.rs`). Only a change of
//!    that hold is an entry, it rises at most once in a round, and its end moves once a minute.
//!
//! A new leader, also that of a split's child, finds the hold in the replicated state, and keeps it
//! until the minute that its [`Mark`] names.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{KeyspaceId, ShardId};
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_raft::command::Hold;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::names::Holder;

/// The longest pause that a scan is sure to survive.
pub(crate) const KEEP: Duration = Duration::from_secs(300);
/// Time for which a node needs a version after a page: [`KEEP`], and time for the page to arrive.
const NEEDED_FOR: Duration = Duration::from_secs(330);
/// Time for which a long scan stays open after its last page, so that a reader which has not got
/// that page can ask again. The history does the same for a short scan.
const LINGER: Duration = Duration::from_secs(30);
/// Scans whose end a node waits for. Further ones keep their versions like tokens.
const OPEN_MAX: usize = 4_096;
/// The lowest `keep_ms` of a hold that a scan needs, and so the longest life of a scan: a week. All
/// those of subscriptions, backups and watches are lower.
const SCAN_KEEP_MS: u64 = Hold::WATCH_KEEP_MS + 1;
/// The `until_ms` with which a `PinVersionRequest` names a scan's version, and asks for no pin.
pub(crate) const UNTIL_SCANS_END: u64 = 0;

const MINUTE_MS: u64 = 60_000;
/// Minutes after which the ends in marks repeat. A mark thus lengthens a hold by 20 s at most.
const MARK_MINUTES: u64 = 10_000;

/// What a hold for scans tells later leaders. It is the excess of `keep_ms` over [`SCAN_KEEP_MS`],
/// because a hold has no other room that earlier releases replicate.
#[derive(Clone, Copy)]
struct Mark {
    /// The minute at which no scan needs the hold any more, modulo [`MARK_MINUTES`].
    end_minute: u64,
    /// Whether a subscription or a backup may need the hold too.
    is_shared: bool,
}

impl Mark {
    fn of(hold: &Hold) -> Option<Mark> {
        let excess = hold.keep_ms.checked_sub(SCAN_KEEP_MS)?;
        Some(Mark { end_minute: excess / 2, is_shared: excess % 2 == 1 })
    }

    fn keep_ms(self) -> u64 {
        SCAN_KEEP_MS + self.end_minute % MARK_MINUTES * 2 + u64::from(self.is_shared)
    }

    /// Returns the time until the end, or `None` if that has passed.
    fn left(self, now_ms: u64) -> Option<Duration> {
        let cycle_ms = MARK_MINUTES * MINUTE_MS;
        let left_ms = (self.end_minute * MINUTE_MS + cycle_ms - now_ms % cycle_ms) % cycle_ms;
        Some(Duration::from_millis(left_ms)).filter(|left| *left <= 2 * KEEP)
    }
}

/// A scan, as far as its tokens tell it from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanId {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) version: u64,
    pub(crate) digest: u64,
}

/// The oldest version that each keyspace needs, and the time after which it needs none.
type Spans = BTreeMap<u32, (u64, Instant)>;

/// What a node knows of the versions that scans need.
#[derive(Default)]
pub(crate) struct ScanHolds {
    /// The versions of the tokens that this node has sent, by keyspace.
    tokens: Mutex<Needs>,
    /// The scans whose end this node expects, each with its readers and the end of their pause.
    open: Mutex<BTreeMap<ScanId, (u32, Instant)>>,
    /// Notified after each addition to those two.
    pub(crate) has_served: Notify,
    /// The versions that nodes have named, by the shard that this node led then.
    named: Mutex<BTreeMap<ShardId, Named>>,
    /// Notified when a shard needs an older version than before.
    pub(crate) needs_older: Notify,
}

/// What the leader of a shard has been told.
#[derive(Default)]
struct Named {
    /// The last request for each keyspace and holder.
    by_holder: BTreeMap<(u32, u64), (u64, Instant)>,
    /// What nobody withdraws: the previous leader's holds, and the requests of release 0.5.0.
    others: Needs,
}

impl Named {
    fn spans(&self) -> Spans {
        let mut spans = self.others.spans();
        self.by_holder.iter().for_each(|((keyspace, _), need)| widen(&mut spans, *keyspace, *need));
        spans
    }
}

fn widen(spans: &mut Spans, keyspace: u32, (version, until): (u64, Instant)) {
    let span = spans.entry(keyspace).or_insert((version, until));
    *span = (span.0.min(version), span.1.max(until));
}

/// Versions by keyspace, each with the time until which it is needed.
///
/// Invariant: no list is empty, and each rises in version, and in time by at least a second. It
/// thus has at most one element for each second, however many scans there are.
#[derive(Default)]
struct Needs(BTreeMap<u32, VecDeque<(u64, Instant)>>);

impl Needs {
    /// Keeps a version until `until` or a second longer, and at least as long as all others.
    /// Returns whether it is older than those.
    fn add(&mut self, keyspace: u32, version: u64, until: Instant) -> bool {
        let list = self.0.entry(keyspace).or_default();
        let is_oldest = list.front().is_none_or(|(oldest, _)| version < *oldest);
        let end = list.back().map(|(_, end)| *end).filter(|end| *end >= until);
        let end = end.unwrap_or(until + Duration::from_secs(1));
        list.truncate(list.partition_point(|(other, _)| *other < version));
        if list.back().is_none_or(|(_, other)| *other < end) {
            list.push_back((version, end));
        }
        is_oldest
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, list| {
            list.retain(|(_, until)| *until > now);
            !list.is_empty()
        });
    }

    fn spans(&self) -> Spans {
        self.0.iter().map(|(id, list)| (*id, (list[0].0, list[list.len() - 1].1))).collect()
    }
}

/// The side of the node that serves a scan.
impl ScanHolds {
    /// Records that a reader may come back with a token of this version, even after its scan's end.
    pub(crate) fn record_token(&self, keyspace: u32, version: u64) {
        self.tokens.lock().add(keyspace, version, Instant::now() + NEEDED_FOR);
        self.has_served.notify_waiters();
    }

    /// Records the version of a page that a client has read by itself, unless it is the last.
    pub(crate) fn record_page(&self, page: &v1::ScanResponse) {
        if let (false, Ok(token)) = (page.done, ScanToken::decode(&page.resume_token)) {
            self.record_token(token.keyspace.0, token.version);
        }
    }

    /// Records that a reader goes on with a scan, or begins it if `is_new`.
    pub(crate) fn keep_open(&self, id: ScanId, is_new: bool) {
        let (mut open, until) = (self.open.lock(), Instant::now() + NEEDED_FOR);
        if open.len() >= OPEN_MAX && !open.contains_key(&id) {
            return self.record_token(id.keyspace.0, id.version);
        }
        let readers = open.get(&id).map_or(0, |(readers, _)| *readers);
        open.insert(id, (readers.saturating_add(is_new.into()).max(1), until));
        self.has_served.notify_waiters();
    }

    /// Records that a reader of an open scan has ended.
    pub(crate) fn end(&self, id: ScanId, lingers: bool) {
        let mut open = self.open.lock();
        match open.remove(&id) {
            Some((readers @ 2.., until)) => open.insert(id, (readers - 1, until)),
            Some(_) if lingers => open.insert(id, (0, Instant::now() + LINGER)),
            _ => None,
        };
    }

    /// Returns what this node should name.
    pub(crate) fn served(&self) -> Spans {
        let (mut open, mut tokens, now) = (self.open.lock(), self.tokens.lock(), Instant::now());
        tokens.expire(now);
        open.retain(|_, (_, until)| *until > now);
        let mut spans = tokens.spans();
        for (id, (_, until)) in open.iter() {
            widen(&mut spans, id.keyspace.0, (id.version, *until));
        }
        spans
    }
}

/// The side of a shard's leader.
impl ScanHolds {
    /// Keeps a version as a `PinVersionRequest` asks, and returns for how long. One that is gone
    /// counts too, since it stands for later ones.
    pub(crate) fn keep(
        &self,
        shard: ShardId,
        (keyspace, version): (u32, u64),
        holder: u64,
        keep_ms: u64,
    ) -> Duration {
        let (mut named, time) = (self.named.lock(), Duration::from_millis(keep_ms).min(2 * KEEP));
        let by_holder = &mut named.entry(shard).or_default().by_holder;
        let last = by_holder.insert((keyspace, holder), (version, Instant::now() + time));
        if last.is_none_or(|(last, _)| version < last) {
            self.needs_older.notify_one();
        }
        time
    }

    fn keep_for(&self, shard: ShardId, keyspace: u32, version: u64, time: Duration) {
        let mut named = self.named.lock();
        if named.entry(shard).or_default().others.add(keyspace, version, Instant::now() + time) {
            self.needs_older.notify_one();
        }
    }

    /// Keeps what the previous leader held for scans, for the time that it had left.
    pub(crate) fn inherit(&self, shard: ShardId, held: &[Hold], now_ms: u64) {
        for hold in held {
            if let Some(left) = Mark::of(hold).and_then(|mark| mark.left(now_ms)) {
                self.keep_for(shard, hold.keyspace, hold.version, left);
            }
        }
    }

    /// Forgets the versions that no node needs any more.
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        self.named.lock().retain(|_, Named { by_holder, others }| {
            by_holder.retain(|_, (_, until)| *until > now);
            others.expire(now);
            !by_holder.is_empty() || !others.0.is_empty()
        });
    }

    /// Returns the oldest scan of a keyspace. All shards of its ring are told the same.
    pub(crate) fn holder(&self, keyspace: u32) -> Option<Holder> {
        let named = self.named.lock();
        let (version, _) = named.values().find_map(|named| named.spans().remove(&keyspace))?;
        Some(Holder { keyspace: Some(keyspace), version, name: "a scan or export".to_owned() })
    }

    /// Adds what scans need to a shard's `holds`, and orders them by keyspace.
    pub(crate) fn add_to(&self, holds: Vec<Hold>, shard: ShardId, now_ms: u64) -> Vec<Hold> {
        let Some(spans) = self.named.lock().get(&shard).map(Named::spans) else { return holds };
        let mut holds: BTreeMap<u32, Hold> =
            holds.into_iter().map(|hold| (hold.keyspace, hold)).collect();
        for (keyspace, (version, end)) in spans {
            // Without the second that `Needs` adds, or each new leader would gain a minute.
            let left_ms = end.saturating_duration_since(Instant::now()).as_millis() as u64;
            let end_minute = (now_ms + left_ms).saturating_sub(2_000).div_ceil(MINUTE_MS);
            let is_shared = holds.get(&keyspace).is_some_and(|hold| !is_only_for_scans(hold));
            let keep_ms = Mark { end_minute, is_shared }.keep_ms();
            let needed = Hold { keyspace, version, keep_ms };
            let hold = holds.entry(keyspace).or_insert(needed);
            (hold.version, hold.keep_ms) = (hold.version.min(needed.version), keep_ms);
        }
        holds.into_values().collect()
    }
}

/// Builds the error for a scan in progress whose version lies below a shard's `oldest`.
pub(crate) fn gone(oldest: u64) -> Fault {
    let message = format!(
        "the scan's version is older than the keyspace's history, and the oldest is {oldest}; a \
         shard keeps it for {} s after each page, for up to a week, unless most of its disks are \
         full: start the scan again",
        KEEP.as_secs()
    );
    Fault::new(Reason::VersionGone, message).with(metadata::OLDEST_VERSION, oldest)
}

/// Returns whether a scan needed the hold when it was set. Subscriptions may need it too.
pub(crate) fn is_for_scans(hold: &Hold) -> bool {
    Mark::of(hold).is_some()
}

/// Returns whether no subscription or backup needed the hold when it was set.
pub(crate) fn is_only_for_scans(hold: &Hold) -> bool {
    Mark::of(hold).is_some_and(|mark| !mark.is_shared)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_raft::clock::HybridTime;

    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn at(seconds: u64) -> u64 {
        HybridTime::at_ms(seconds * 1_000).0
    }

    fn hold(keyspace: u32, seconds: u64, keep_ms: u64) -> Hold {
        Hold { keyspace, version: at(seconds), keep_ms }
    }

    #[test]
    fn many_scans_need_one_element_a_second_and_each_keeps_its_time() {
        let (mut needs, start) = (Needs::default(), Instant::now());
        let after = |ms: u64| start + Duration::from_millis(ms);
        for version in 0..100_000 {
            assert_eq!(needs.add(1, 10 + version, after(version / 10)), version == 0);
        }
        assert_eq!(needs.0[&1].len(), 10);
        needs.expire(after(5_000));
        assert!((40_000..=50_010).contains(&needs.spans()[&1].0), "{:?}", needs.spans());
        assert!(needs.add(1, 5, after(10_000)));
        needs.expire(after(10_000));
        assert_eq!(needs.spans()[&1].0, 5);
        needs.expire(after(11_000));
        assert!(needs.spans().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn new_leaders_do_not_prolong_an_abandoned_hold() {
        // The marks wrap around during the test.
        let start_ms = MARK_MINUTES * MINUTE_MS - 100_000;
        let first = ScanHolds::default();
        first.keep(SHARD, (1, at(100)), 7, 300_000);
        let mut held = first.add_to(Vec::new(), SHARD, start_ms);
        for seconds in (7..400).step_by(7) {
            let (next, now_ms) = (ScanHolds::default(), start_ms + seconds * 1_000);
            next.inherit(SHARD, &held, now_ms);
            held = next.add_to(Vec::new(), SHARD, now_ms);
            assert_eq!(held.len(), usize::from(seconds <= 340), "after {seconds} s");
        }
    }

    #[test]
    fn scans_lower_and_lengthen_other_holds() {
        let scans = ScanHolds::default();
        for keyspace in 1..=3 {
            scans.keep(SHARD, (keyspace, at(100)), 7, 300_000);
        }
        let others = vec![hold(1, 50, 7), hold(2, 900, 7), hold(4, 900, 7)];
        let keep_ms = |is_shared| Mark { end_minute: 22, is_shared }.keep_ms();
        let held = [(1, 50), (2, 100), (3, 100)];
        let held = held.map(|(keyspace, seconds)| hold(keyspace, seconds, keep_ms(keyspace < 3)));
        let holds = scans.add_to(others.clone(), SHARD, 1_009_000);
        assert_eq!(holds, [&held[..], &others[2..]].concat());
    }

    #[test]
    fn an_end_takes_nothing_from_an_equal_scan_or_from_another_node() {
        let (scans, id) =
            (ScanHolds::default(), ScanId { keyspace: KeyspaceId(1), version: 5, digest: 0 });
        for is_new in [true, true, false] {
            scans.keep_open(id, is_new);
        }
        for left in [1, 0] {
            scans.end(id, false);
            assert_eq!(scans.served().len(), left);
        }
        for (holder, seconds, keep_ms) in [(7, 100, 300_000), (8, 200, 300_000), (7, 100, 0)] {
            scans.keep(SHARD, (1, at(seconds)), holder, keep_ms);
        }
        scans.expire();
        assert_eq!(scans.add_to(Vec::new(), SHARD, 0)[0].version, at(200));
    }
}
