//! Provides wall time, this node's clock offset from its peers, and cluster time. Durations are
//! measured with the runtime's monotonic clock instead.
//!
//! A node whose clock is wrong does not correct it and go on leading, which would hide the fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::shard_map::NodeId;
use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::time::Instant;

mod cluster_time;
mod sample;
mod round_trips;
#[cfg(test)]
mod tests;

pub use round_trips::RoundTrips;

use cluster_time::{ClusterTime, millis};
use sample::Sample;

/// Source of wall time. In simulation it can jump, drift or stop.
pub trait Clock: Send + Sync + 'static {
    /// Returns milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// The machine's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealClock;

impl Clock for RealClock {
    fn now_ms(&self) -> u64 {
        #[allow(clippy::disallowed_methods, reason = "real implementation of the env")]
        let now = std::time::SystemTime::now();
        // A time before 1970 means that the clock was never set; 0 is far out of bounds, as
        // intended.
        now.duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }
}

/// Maximum number of samples kept per peer.
const SAMPLES_MAX: usize = 8;

/// Window within which the sample with the latest time wins, among those of unknown delay. Delay
/// makes a clock look behind. A clock that really was set back shows after this window.
const SAMPLE_WINDOW: Duration = Duration::from_secs(1);

/// Lifetime of a sample. Orders of magnitude above the heartbeat interval, yet short enough that a
/// dead peer soon stops counting and drift (50 ppm) stays below a millisecond.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);

/// Lifetime of the cached median. Every check compares the wall clock with it, so a local jump
/// shows immediately and a peer's jump after this time.
const MEDIAN_AGE_MAX: Duration = Duration::from_millis(100);

/// Time for reading the clocks from which the process has paused in between, so that the monotonic
/// and the wall time do not belong together.
const READING_MAX: Duration = Duration::from_millis(20);

/// Divisor for the drift allowed between two unsynchronized clocks: 100 ppm, twice that of quartz.
const DRIFT_DIVISOR: u32 = 10_000;

/// Lead over this node's time from which a shard's clock advances cluster time. Two leaders differ
/// by at most two bounds, and a reader can push a shard one bound further; that must not accumulate
/// from leader to leader.
const ADOPT_LEAD_MS: u64 = 4 * CLOCK_BOUND.as_millis() as u64;

/// Samples of the peers' wall clocks, from which this node's offset and cluster time are derived.
///
/// A sample is a peer's wall time at a monotonic instant. It is extrapolated with the monotonic
/// clock only, so a jump of the local wall clock shows without a new sample. It is as uncertain as
/// its round trip is long ([`RoundTrips`]), up to a second, and only an offset beyond that
/// uncertainty counts.
///
/// The reference is the median of the voting clocks, including this node's. While most are correct,
/// only the node with the wrong clock finds itself out of bounds. If the clocks split into two
/// halves, the half that is much closer to the last agreed time, extrapolated monotonically, wins.
/// Otherwise the median is the midpoint, and both halves refuse writes once they are two bounds
/// apart. If no majority is near the median, a clock that is much closer to the last agreed time
/// wins too.
///
/// A corrected clock counts as wrong until its old samples are gone: for up to one second, or
/// ten if its node is unreachable. A clock that jumps to the same wrong time
/// meanwhile can form a majority with it.
///
/// Once the shard map is known, only clocks of nodes with a voter count
/// ([`PeerClocks::set_voters`]). No number of new nodes can then stop a cluster, and none gets a
/// voter while that could tip the median ([`PeerClocks::may_vote`]).
///
/// A node without recent samples accepts writes. If it never had a sample, its own clock counts as
/// the agreed time, so a second node that disagrees is the wrong one. If it was partitioned away
/// and its clock jumps, it keeps using the last agreed time.
///
/// **Cluster time** is the later of wall time and the extrapolated timestamps that shards already
/// have (DECISIONS.md, "Sick nodes"). It keeps advancing when the wall clock is set back.
pub struct PeerClocks {
    clock: Arc<dyn Clock>,
    state: Mutex<ClockState>,
}

#[derive(Default, Debug)]
struct ClockState {
    peers: BTreeMap<NodeId, Vec<Sample>>,
    /// `None`: all clocks count.
    voting: Option<VotingClocks>,
    median: Option<Median>,
    /// Last conclusive median. On a node that assigns timestamps and never had a peer sample, its
    /// own time.
    agreed: Option<(Instant, u64)>,
    /// When this node first needed a leader timestamp.
    first_needed_at: Option<Instant>,
    /// Highest leader timestamp observed on any shard, and when it was observed.
    last_timestamp: Option<(Instant, u64)>,
    cluster_time: ClusterTime,
}

/// The nodes whose clocks count.
#[derive(Debug)]
struct VotingClocks {
    /// Epoch of the shard map that this set comes from.
    epoch: u64,
    /// Whether this node is one of them.
    includes_self: bool,
    others: BTreeSet<NodeId>,
}

/// Median of the voting clocks; needs a sample of at least one peer.
#[derive(Clone, Copy, Debug)]
struct Median {
    at: Instant,
    wall_ms: u64,
    /// False if it is only the midpoint between two halves that disagree.
    conclusive: bool,
}

/// This node's clock is too far from the others'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node's clock is {} ms {} the median of the cluster's clocks, the limit is {} ms: \
     check that NTP runs on this machine",
    offset_ms.unsigned_abs(), if *offset_ms < 0 { "behind" } else { "ahead of" }, bound.as_millis()
)]
pub struct OutOfBound {
    /// Offset from the median; positive if ahead.
    pub offset_ms: i64,
    /// Maximum offset in either direction.
    pub bound: Duration,
}

impl PeerClocks {
    /// Creates a tracker without samples.
    pub fn new(clock: Arc<dyn Clock>) -> PeerClocks {
        PeerClocks { clock, state: Mutex::default() }
    }

    /// Returns this node's wall time.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Records the wall time in a message that arrived from `peer` `at` that time. `delay_max` is
    /// the greatest possible age of the reading, if it is known.
    pub fn record(&self, at: Instant, peer: NodeId, wall_ms: u64, delay_max: Option<Duration>) {
        let Some(delay_max) = delay_max else { return self.record_at(at, peer, wall_ms) };
        let mut state = self.state.lock();
        let samples = state.peers.entry(peer).or_default();
        let is_new = samples.last().is_none_or(|last| last.age(at) > SAMPLE_AGE_MAX);
        let sample = Sample::after(samples.first().copied(), at, wall_ms, delay_max);
        samples.clear();
        samples.push(sample);
        if is_new {
            state.median = None;
        }
    }

    fn record_at(&self, at: Instant, peer: NodeId, wall_ms: u64) {
        let mut state = self.state.lock();
        let samples = state.peers.entry(peer).or_default();
        let is_new = samples.last().is_none_or(|last| last.age(at) > SAMPLE_AGE_MAX);
        // Keeps the samples in arrival order with decreasing extrapolated times.
        samples.retain(|old| old.age(at) <= SAMPLE_WINDOW && old.earliest_ms(at) > wall_ms);
        samples.truncate(SAMPLES_MAX - 1);
        samples.push(Sample::new(at, wall_ms));
        if is_new {
            state.median = None;
        }
    }

    /// Restricts the median to the nodes that hold a voter in the shard map of `epoch`. Does
    /// nothing for a known epoch.
    pub fn set_voters(
        &self,
        epoch: u64,
        local_node: NodeId,
        voters: impl FnOnce() -> BTreeSet<NodeId>,
    ) {
        let mut state = self.state.lock();
        if state.voting.as_ref().is_some_and(|voting| voting.epoch >= epoch) {
            return;
        }
        let mut others = voters();
        state.voting =
            Some(VotingClocks { epoch, includes_self: others.remove(&local_node), others });
        state.median = None;
    }

    /// Returns whether `node` may get its first voter, which makes its clock count. False if half
    /// or more of the clocks would then disagree with the median: they could stop the cluster or
    /// impose their time.
    pub fn may_vote(&self, node: NodeId) -> bool {
        self.may_vote_at(Instant::now(), node)
    }

    fn may_vote_at(&self, now: Instant, node: NodeId) -> bool {
        let (mut state, wall_ms) = (self.state.lock(), self.clock.now_ms());
        if state.is_voting(node) {
            return true;
        }
        let local_offset = state.offset(now, wall_ms).0;
        let agrees =
            |offset: i64| check_bound(local_offset.saturating_add(offset), CLOCK_BOUND).is_ok();
        let offsets: BTreeMap<NodeId, i64> = state.offsets(now, wall_ms).collect();
        if offsets.get(&node).is_none_or(|offset| agrees(*offset)) {
            return true;
        }
        let others = offsets.iter().filter(|(peer, _)| state.is_voting(**peer));
        let mut voting: Vec<i64> = others.map(|(_, offset)| *offset).collect();
        voting.extend(state.self_is_voting().then_some(0));
        2 * voting.iter().filter(|offset| agrees(**offset)).count() > voting.len() + 1
    }

    /// Drops the samples of a peer that left the cluster.
    pub fn forget(&self, peer: NodeId) {
        let mut state = self.state.lock();
        state.peers.remove(&peer);
        state.median = None;
    }

    /// Returns whether this peer has a sample that stays valid for some time yet.
    pub fn has_sample(&self, peer: NodeId) -> bool {
        let (now, state) = (Instant::now(), self.state.lock());
        let last = state.peers.get(&peer).and_then(|samples| samples.last());
        last.is_some_and(|last| last.age(now) <= SAMPLE_AGE_MAX / 2)
    }

    /// Returns whether this node only recently began to need timestamps and has no peer sample yet.
    /// In a multi-node cluster it must not trust its clock then. The wait starts at the first call,
    /// because the node may have run for long without leading.
    pub fn awaits_first_sample(&self) -> bool {
        self.awaits_first_sample_at(Instant::now())
    }

    fn awaits_first_sample_at(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let first_needed_at = *state.first_needed_at.get_or_insert(now);
        let has_others = state.voting.as_ref().is_none_or(|voting| !voting.others.is_empty());
        has_others
            && state.is_alone()
            && now.saturating_duration_since(first_needed_at) < SAMPLE_AGE_MAX
    }

    /// Returns how many milliseconds each peer's clock is ahead of this node's. Omits peers without
    /// a recent sample.
    pub fn offsets(&self) -> Vec<(NodeId, i64)> {
        self.offsets_at(Instant::now())
    }

    fn offsets_at(&self, now: Instant) -> Vec<(NodeId, i64)> {
        self.state.lock().offsets(now, self.clock.now_ms()).collect()
    }

    /// Returns how many milliseconds this node's clock is ahead of the median.
    pub fn offset_ms(&self) -> i64 {
        without_pause(|now| self.offset_ms_at(now))
    }

    fn offset_ms_at(&self, now: Instant) -> i64 {
        let (mut state, wall_ms) = (self.state.lock(), self.clock.now_ms());
        state.offset(now, wall_ms).0
    }

    /// Fails if this node's clock is more than `bound` from the median.
    pub fn check(&self, bound: Duration) -> Result<(), OutOfBound> {
        check_bound(self.offset_ms(), bound)
    }

    /// Returns the best estimate of cluster time, even if the local clock is wrong.
    pub fn cluster_ms(&self) -> u64 {
        self.cluster_ms_at(Instant::now())
    }

    fn cluster_ms_at(&self, now: Instant) -> u64 {
        let (mut state, wall_ms) = (self.state.lock(), self.clock.now_ms());
        state.cluster_ms(now, wall_ms)
    }

    /// Returns cluster time for a leader timestamp. Fails like [`PeerClocks::check`], based on the
    /// same clock reading. Cluster time advances from this value even if the wall clock is set
    /// back.
    pub fn timestamp_ms(&self, bound: Duration) -> Result<u64, OutOfBound> {
        without_pause(|now| self.timestamp_ms_at(now, bound))
    }

    fn timestamp_ms_at(&self, now: Instant, bound: Duration) -> Result<u64, OutOfBound> {
        let (mut state, wall_ms) = (self.state.lock(), self.clock.now_ms());
        check_bound(state.offset(now, wall_ms).0, bound)?;
        if state.is_alone() {
            state.agreed = Some((now, wall_ms));
        }
        let best_wall_ms = state.best_wall_ms(now, wall_ms);
        state.cluster_time.raise(now, best_wall_ms);
        let timestamp_ms = state.cluster_time.ms_at(now);
        state.observe_timestamp(now, timestamp_ms);
        Ok(timestamp_ms)
    }

    /// Records that a shard's clock has reached `ms`.
    pub fn observe_shard_clock(&self, ms: u64) {
        self.observe_shard_clock_at(Instant::now(), ms);
    }

    fn observe_shard_clock_at(&self, now: Instant, ms: u64) {
        let (mut state, wall_ms) = (self.state.lock(), self.clock.now_ms());
        state.observe_timestamp(now, ms);
        if ms > state.cluster_ms(now, wall_ms).saturating_add(ADOPT_LEAD_MS) {
            state.cluster_time.raise(now, ms);
        }
    }

    /// Returns cluster time, for gossip, if it leads wall time by more than the clock bound;
    /// otherwise 0.
    pub fn ahead_ms(&self) -> u64 {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let (cluster_ms, wall_ms) = (state.cluster_time.ms_at(now), self.clock.now_ms());
        let best_wall_ms = state.best_wall_ms(now, wall_ms);
        if cluster_ms > best_wall_ms.saturating_add(millis(CLOCK_BOUND)) { cluster_ms } else { 0 }
    }

    /// Records the cluster time that a peer gossiped.
    pub fn observe_cluster_time(&self, ms: u64) {
        self.state.lock().cluster_time.raise(Instant::now(), ms);
    }
}

impl ClockState {
    /// Whether the clock of this peer counts.
    fn is_voting(&self, peer: NodeId) -> bool {
        self.voting.as_ref().is_none_or(|voting| voting.others.contains(&peer))
    }

    fn self_is_voting(&self) -> bool {
        self.voting.as_ref().is_none_or(|voting| voting.includes_self)
    }

    /// Returns whether no peer with a voting clock has ever been sampled.
    fn is_alone(&self) -> bool {
        !self.peers.keys().any(|peer| self.is_voting(*peer))
    }

    fn offsets(&self, now: Instant, local_ms: u64) -> impl Iterator<Item = (NodeId, i64)> {
        let offset = move |samples: &[Sample]| {
            let newest = samples.last().filter(|sample| sample.age(now) <= SAMPLE_AGE_MAX)?;
            let best = samples.iter().find(|sample| sample.age(now) <= SAMPLE_WINDOW);
            Some(difference(best.unwrap_or(newest).nearest_ms(now, local_ms), local_ms))
        };
        self.peers.iter().filter_map(move |(peer, samples)| Some((*peer, offset(samples)?)))
    }

    /// Returns this node's offset from the median, and whether the median is conclusive.
    fn offset(&mut self, now: Instant, local_ms: u64) -> (i64, bool) {
        let is_fresh = |median: &Median| now.saturating_duration_since(median.at) < MEDIAN_AGE_MAX;
        if !self.median.as_ref().is_some_and(is_fresh) {
            self.median = self.compute_median(now, local_ms);
        }
        self.median.map_or((0, false), |median| {
            let elapsed = millis(now.saturating_duration_since(median.at));
            (difference(local_ms, median.wall_ms.saturating_add(elapsed)), median.conclusive)
        })
    }

    /// Computes the median of the voting clocks. Returns `None` without a recent peer sample.
    fn compute_median(&mut self, now: Instant, local_ms: u64) -> Option<Median> {
        let counted = self.offsets(now, local_ms).filter(|(peer, _)| self.is_voting(*peer));
        let mut offsets: Vec<i64> = counted.map(|(_, offset)| offset).collect();
        if offsets.is_empty() {
            if self.is_alone() && self.agreed.is_some() {
                self.agreed = Some((now, local_ms));
            }
            return None;
        }
        offsets.extend(self.self_is_voting().then_some(0));
        let (low, high) = middle(&mut offsets);
        let (agree, median) = (is_near(low, high), midpoint(low, high));
        let supporters = offsets.iter().filter(|offset| is_near(**offset, median)).count();
        let winner = if !agree {
            self.nearest_to_agreed(now, local_ms, &[low, high], |_| low.abs_diff(high))
        } else if 2 * supporters <= offsets.len() {
            // The median may be a wrong clock between a correct one and an outdated sample.
            self.nearest_to_agreed(now, local_ms, &offsets, |nearest| nearest.abs_diff(median))
                .filter(|nearest| !is_near(*nearest, median))
        } else {
            None
        };
        let wall_ms = local_ms.saturating_add_signed(winner.unwrap_or(median));
        if agree || winner.is_some() {
            // Refresh it during a disagreement too, or the drift allowance would eventually make
            // the result inconclusive.
            self.agreed = Some((now, wall_ms));
        }
        Some(Median { at: now, wall_ms, conclusive: agree || winner.is_some() })
    }

    /// Returns the offset nearest to the last agreed time, if it deviates from that time by at most
    /// a quarter of `spread`, its distance from the competing clock.
    fn nearest_to_agreed(
        &self,
        now: Instant,
        local_ms: u64,
        offsets: &[i64],
        spread: impl FnOnce(i64) -> u64,
    ) -> Option<i64> {
        let (since, agreed_ms) = self.agreed?;
        let elapsed = now.saturating_duration_since(since);
        let expected = difference(agreed_ms.saturating_add(millis(elapsed)), local_ms);
        let nearest = offsets.iter().copied().min_by_key(|offset| expected.abs_diff(*offset))?;
        let deviation = expected.abs_diff(nearest).saturating_add(millis(elapsed / DRIFT_DIVISOR));
        (deviation <= spread(nearest) / 4).then_some(nearest)
    }

    /// Returns the best estimate of wall time: the local clock, unless it is outvoted or has jumped
    /// during a partition.
    fn best_wall_ms(&mut self, now: Instant, local_ms: u64) -> u64 {
        let (offset, conclusive) = self.offset(now, local_ms);
        if self.median.is_none() {
            return self.partitioned_ms(now, local_ms).unwrap_or(local_ms);
        }
        if !conclusive || check_bound(offset, CLOCK_BOUND).is_ok() {
            return local_ms;
        }
        let median_ms = local_ms.saturating_add_signed(offset.saturating_neg());
        if self.is_in_use(now, median_ms) {
            // Other leaders use this time, and their clocks may be corrected before this node
            // notices.
            self.cluster_time.raise(now, median_ms);
        }
        median_ms
    }

    /// Returns the last agreed time, extrapolated, if this node is partitioned and its clock has
    /// jumped since. It may lead single-voter shards, whose timestamps affect the whole cluster
    /// once it reconnects.
    fn partitioned_ms(&self, now: Instant, local_ms: u64) -> Option<u64> {
        let (since, agreed_ms) = self.agreed.filter(|_| !self.is_alone())?;
        let elapsed = now.saturating_duration_since(since);
        let agreed_ms = agreed_ms.saturating_add(millis(elapsed));
        let differs = agreed_ms.abs_diff(local_ms) > millis(CLOCK_BOUND + elapsed / DRIFT_DIVISOR);
        let is_usable = agreed_ms < local_ms || self.is_in_use(now, agreed_ms);
        (differs && is_usable).then_some(agreed_ms)
    }

    fn observe_timestamp(&mut self, now: Instant, ms: u64) {
        if ms > self.last_timestamp_ms(now) {
            self.last_timestamp = Some((now, ms));
        }
    }

    /// Extrapolates the highest observed leader timestamp to `now`.
    fn last_timestamp_ms(&self, now: Instant) -> u64 {
        let elapsed = |since| millis(now.saturating_duration_since(since));
        self.last_timestamp.map_or(0, |(since, ms)| ms.saturating_add(elapsed(since)))
    }

    /// Returns whether shards may already be using the time `ms`. If only new nodes' clocks show
    /// it, it is reported but not adopted: that would expire keys with a TTL early.
    fn is_in_use(&self, now: Instant, ms: u64) -> bool {
        ms <= self.last_timestamp_ms(now).saturating_add(ADOPT_LEAD_MS)
    }

    fn cluster_ms(&mut self, now: Instant, local_ms: u64) -> u64 {
        self.best_wall_ms(now, local_ms).max(self.cluster_time.ms_at(now))
    }
}

/// Calls `read` with the current instant, and once more if the process paused meanwhile: the wall
/// clock would seem to be ahead by the length of the pause.
fn without_pause<T>(read: impl Fn(Instant) -> T) -> T {
    let now = Instant::now();
    let value = read(now);
    if now.elapsed() < READING_MAX { value } else { read(Instant::now()) }
}

fn check_bound(offset_ms: i64, bound: Duration) -> Result<(), OutOfBound> {
    if Mutant::TrustsItsClock.enabled() {
        return Ok(());
    }
    match u128::from(offset_ms.unsigned_abs()) > bound.as_millis() {
        true => Err(OutOfBound { offset_ms, bound }),
        false => Ok(()),
    }
}

impl std::fmt::Debug for PeerClocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerClocks").field("known", &self.state).finish_non_exhaustive()
    }
}

fn difference(left: u64, right: u64) -> i64 {
    let difference = i128::from(left) - i128::from(right);
    difference.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64
}

/// Returns whether two clocks can both be within the clock bound of one time.
fn is_near(left_ms: i64, right_ms: i64) -> bool {
    left_ms.abs_diff(right_ms) <= 2 * millis(CLOCK_BOUND)
}

/// Returns the two middle values; they are equal for an odd count.
fn middle(values: &mut [i64]) -> (i64, i64) {
    assert!(!values.is_empty(), "there is at least one clock");
    values.sort_unstable();
    (values[(values.len() - 1) / 2], values[values.len() / 2])
}

fn midpoint(low: i64, high: i64) -> i64 {
    i128::midpoint(i128::from(low), i128::from(high)) as i64
}
