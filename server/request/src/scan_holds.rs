//! Decides which holds keep the versions of long scans readable.
//!
//! 1. The node that serves a page records the scan's version (`scan/stream.rs`). A resume token
//!    outlives its stream, so nothing ends that record but time.
//! 2. The node names each keyspace's oldest recorded version to the leaders of all shards
//!    (`scan/renewal.rs`). That costs no log entry, and the same for any number of scans.
//! 3. A leader holds the oldest version that was named within [`KEEP`] (`feed/retention.rs`). Only
//!    a change of that hold is an entry, it rises at most once in a round, and its end moves
//!    once a minute.
//!
//! A new leader, also that of a split's child, finds the hold in the replicated state, and keeps it
//! until the minute that its [`Mark`] names. A shard that is short of space limits the hold's age.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::ShardId;
use coracle_proto::token::ScanToken;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Hold;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time for which a leader keeps a version after a node has named it, and so the longest pause that
/// a scan is sure to survive.
pub(crate) const KEEP: Duration = Duration::from_secs(300);
/// Time for which a node names a version after a page: several renewals, since some may fail.
const NAMED_FOR: Duration = Duration::from_secs(60);
/// The lowest `keep_ms` of a hold that a scan needs, and so the longest life of a scan: a week. All
/// those of subscriptions, backups and watches are lower.
const SCAN_KEEP_MS: u64 = Hold::WATCH_KEEP_MS + 1;
/// Age up to which a shard that is short of space keeps a scan's version, unless it is full.
const SHORT_OF_SPACE_MS: u64 = 600_000;
/// Step by which such a shard raises the hold, so that it needs few entries.
const RAISE_STEP_MS: u64 = 10_000;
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

/// The disk space of a shard's voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Enough,
    Short,
    /// The shard refuses writes.
    Full,
}

/// What a node knows of the versions that scans need.
#[derive(Default)]
pub(crate) struct ScanHolds {
    /// The versions of the pages that this node has served, by keyspace.
    served: Mutex<Needs>,
    /// Notified after each such page.
    pub(crate) has_served: Notify,
    /// The versions that nodes have named, by the shard that this node led then.
    named: Mutex<BTreeMap<ShardId, Needs>>,
    /// Notified when a shard needs an older version than before.
    pub(crate) needs_older: Notify,
    /// The version below which a lack of space has ended the scans of a shard.
    ended_below: Mutex<BTreeMap<ShardId, u64>>,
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

    fn oldest(&self) -> BTreeMap<u32, u64> {
        self.0.iter().map(|(keyspace, list)| (*keyspace, list[0].0)).collect()
    }

    /// Returns each keyspace's oldest version, and the time after which it needs none.
    fn spans(&self) -> Vec<(u32, u64, Instant)> {
        self.0
            .iter()
            .map(|(keyspace, list)| (*keyspace, list[0].0, list[list.len() - 1].1))
            .collect()
    }
}

/// The side of the node that serves a scan.
impl ScanHolds {
    /// Records that a reader goes on with a scan at this version.
    pub(crate) fn record(&self, keyspace: u32, version: u64) {
        let mut served = self.served.lock();
        served.add(keyspace, version, Instant::now() + NAMED_FOR);
        self.has_served.notify_one();
    }

    /// Records the version of a page that a client has read by itself, unless it is the last.
    pub(crate) fn record_page(&self, page: &v1::ScanResponse) {
        if let (false, Ok(token)) = (page.done, ScanToken::decode(&page.resume_token)) {
            self.record(token.keyspace.0, token.version);
        }
    }

    /// Returns the oldest version of each keyspace that this node should name.
    pub(crate) fn oldest_served(&self) -> BTreeMap<u32, u64> {
        let mut served = self.served.lock();
        served.expire(Instant::now());
        served.oldest()
    }
}

/// The side of a shard's leader.
impl ScanHolds {
    /// Keeps a version for [`KEEP`]. One that is gone counts too, since it stands for later ones.
    pub(crate) fn keep(&self, shard: ShardId, keyspace: u32, version: u64) {
        self.keep_for(shard, keyspace, version, KEEP);
    }

    fn keep_for(&self, shard: ShardId, keyspace: u32, version: u64, time: Duration) {
        let mut named = self.named.lock();
        if named.entry(shard).or_default().add(keyspace, version, Instant::now() + time) {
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

    /// Forgets the versions that no node has named for [`KEEP`].
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        self.named.lock().retain(|_, needs| {
            needs.expire(now);
            !needs.0.is_empty()
        });
    }

    /// Adds what scans need to a shard's `holds`, and orders them by keyspace. `space` is called
    /// only if they need anything.
    pub(crate) fn add_to(
        &self,
        holds: Vec<Hold>,
        shard: ShardId,
        space: impl FnOnce() -> Space,
        now_ms: u64,
    ) -> Vec<Hold> {
        let Some(spans) = self.named.lock().get(&shard).map(Needs::spans) else { return holds };
        let from_ms = match space() {
            Space::Enough => 0,
            Space::Short => now_ms.saturating_sub(SHORT_OF_SPACE_MS),
            Space::Full => now_ms,
        };
        let from = HybridTime::at_ms(from_ms - from_ms % RAISE_STEP_MS).0;
        let mut holds: BTreeMap<u32, Hold> =
            holds.into_iter().map(|hold| (hold.keyspace, hold)).collect();
        for (keyspace, version, end) in spans {
            if version < from {
                self.ended_below.lock().insert(shard, from);
            }
            // Without the second that `Needs` adds, or each new leader would gain a minute.
            let left_ms = end.saturating_duration_since(Instant::now()).as_millis() as u64;
            let end_minute = (now_ms + left_ms).saturating_sub(2_000).div_ceil(MINUTE_MS);
            let is_shared = holds.get(&keyspace).is_some_and(|hold| !is_only_for_scans(hold));
            let keep_ms = Mark { end_minute, is_shared }.keep_ms();
            let needed = Hold { keyspace, version: version.max(from), keep_ms };
            let hold = holds.entry(keyspace).or_insert(needed);
            (hold.version, hold.keep_ms) = (hold.version.min(needed.version), keep_ms);
        }
        holds.into_values().collect()
    }

    /// Builds the error for a scan in progress whose `version` lies below a shard's `oldest`.
    pub(crate) fn gone(&self, shard: ShardId, version: u64, oldest: u64) -> Fault {
        let why = match self.ended_below.lock().get(&shard) {
            Some(below) if version < *below => format!(
                "shard {shard} gave it up because a disk is short of space: free space or add a \
                 node, and start the scan again"
            ),
            _ => format!(
                "shards keep it for {} s after each page, for up to a week, while their disks have \
                 space: start the scan again",
                KEEP.as_secs()
            ),
        };
        let message = format!(
            "the scan's version is older than the keyspace's history, and the oldest is {oldest}; \
             {why}"
        );
        Fault::new(Reason::VersionGone, message).with(metadata::OLDEST_VERSION, oldest)
    }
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
        assert!((40_000..=50_010).contains(&needs.oldest()[&1]), "{:?}", needs.oldest());
        assert!(needs.add(1, 5, after(10_000)));
        needs.expire(after(10_000));
        assert_eq!(needs.oldest(), BTreeMap::from([(1, 5)]));
        needs.expire(after(11_000));
        assert!(needs.oldest().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn new_leaders_do_not_prolong_an_abandoned_hold() {
        // The marks wrap around during the test.
        let start_ms = MARK_MINUTES * MINUTE_MS - 100_000;
        let first = ScanHolds::default();
        first.keep(SHARD, 1, at(100));
        let mut held = first.add_to(Vec::new(), SHARD, || Space::Enough, start_ms);
        for seconds in (7..400).step_by(7) {
            let (next, now_ms) = (ScanHolds::default(), start_ms + seconds * 1_000);
            next.inherit(SHARD, &held, now_ms);
            held = next.add_to(Vec::new(), SHARD, || Space::Enough, now_ms);
            assert_eq!(held.len(), usize::from(seconds <= 340), "after {seconds} s");
        }
    }

    #[test]
    fn scans_lower_and_lengthen_other_holds_as_far_as_the_space_allows() {
        let scans = ScanHolds::default();
        (1..=3).for_each(|keyspace| scans.keep(SHARD, keyspace, at(100)));
        let others = vec![hold(1, 50, 7), hold(2, 900, 7), hold(4, 900, 7)];
        for (space, from) in [(Space::Enough, 100), (Space::Short, 400), (Space::Full, 1_000)] {
            let held = [(1, 50), (2, from.min(900)), (3, from)];
            let keep_ms = |is_shared| Mark { end_minute: 22, is_shared }.keep_ms();
            let held =
                held.map(|(keyspace, seconds)| hold(keyspace, seconds, keep_ms(keyspace < 3)));
            let holds = scans.add_to(others.clone(), SHARD, || space, 1_009_000);
            assert_eq!(holds, [&held[..], &others[2..]].concat());
            let fault = scans.gone(SHARD, at(100), at(from));
            assert_eq!(fault.message.contains("short of space"), space != Space::Enough);
        }
    }
}
