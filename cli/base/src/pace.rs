//! Paces an import or a restore by its cluster: lowers the number of writes in flight when answers
//! are slow or refusals, raises it while they are quick, and notices when the cluster makes no
//! progress. Each record of a batch counts as a write.
//!
//! The client has a limit of its own for each node. That one is too high for nodes that share a
//! busy machine, and time spent waiting for it counts against a call's timeout.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Writes in flight at the start. Few enough for a cluster that is already busy.
const LIMIT_FIRST: usize = 32;

/// Lowest limit: enough that one shard without a leader does not hold up all others.
const LIMIT_MIN: usize = 4;

/// Quick answers that raise the limit by one, which makes an eighth per round trip.
const ANSWERS_PER_STEP: usize = 8;

/// Latency, beyond twice the lowest, at which an answer is slow. Half of the time after which the
/// client repeats a request and so adds to the load.
const SLOW_AFTER: Duration = Duration::from_millis(500);

/// How long a record may keep a rate limit in debt: its cost at the lowest limit.
const DEBT_PER_RECORD: Duration = Duration::from_secs(1);

/// The gate through which every attempt of a run passes, including retries.
pub struct Pace {
    /// Held by the attempt that is next.
    queue: tokio::sync::Mutex<()>,
    /// Tells that attempt when another has ended.
    released: Notify,
    patience: Duration,
    state: Mutex<State>,
}

struct State {
    limit: InFlightLimit,
    /// Records of all turns. Exceeds a lowered limit until enough attempts have ended.
    in_flight: usize,
    has_given_up: bool,
    /// Time of the last acknowledgement, or of the last refusal that a batch's debt explains.
    progress_at: Instant,
    /// Time by which any rate limit has been paid for the acknowledged batches.
    paid_at: Instant,
}

/// The right to make one attempt.
pub struct Turn<'a> {
    pace: &'a Pace,
    records: usize,
    started: Instant,
}

impl Pace {
    /// Creates a gate for at most `concurrency` records at a time. It closes once the cluster has
    /// acknowledged nothing for `patience`.
    pub fn new(concurrency: usize, patience: Duration) -> Pace {
        let now = Instant::now();
        let limit = InFlightLimit::new(concurrency, now);
        let state =
            State { limit, in_flight: 0, has_given_up: false, progress_at: now, paid_at: now };
        let (queue, state) = (tokio::sync::Mutex::new(()), Mutex::new(state));
        Pace { queue, released: Notify::new(), patience, state }
    }

    /// Returns the number of records that may be in flight now, which is at least 1.
    pub fn limit(&self) -> usize {
        self.state().limit.writes
    }

    /// Waits for a turn to send `records`, in order of arrival. Returns `None` once the run has
    /// given up, or if they exceed the limit.
    pub async fn turn(&self, records: usize) -> Option<Turn<'_>> {
        let _next = self.queue.lock().await;
        loop {
            {
                let mut state = self.state();
                if state.has_given_up || records > state.limit.writes {
                    return None;
                }
                if state.in_flight + records <= state.limit.writes {
                    state.in_flight += records;
                    return Some(Turn { pace: self, records, started: Instant::now() });
                }
            }
            self.released.notified().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic ends the run.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn<'_> {
    /// Ends an attempt that was acknowledged.
    pub fn acknowledged(self) {
        let (mut state, now) = (self.pace.state(), Instant::now());
        state.progress_at = now;
        state.paid_at = state.paid_at.max(now + DEBT_PER_RECORD * (self.records as u32 - 1));
        state.limit.answered(self.records, self.started, now);
    }

    /// Notes that a rate limit has refused the attempt. A limit admits a whole batch and then
    /// nothing until that is paid for, so this wait counts as progress.
    pub fn note_rate_limit(&self) {
        let mut state = self.pace.state();
        if self.started < state.paid_at {
            state.progress_at = state.progress_at.max(self.started);
        }
    }

    /// Notes a failed attempt of a caller that keeps its turn, and decides itself when to give up.
    pub fn slow_down(&self) {
        self.pace.state().limit.lower(self.started, Instant::now());
    }

    /// Keeps the turn for another attempt, unless more records are in flight than the limit allows.
    pub fn renew(mut self) -> Option<Self> {
        self.started = Instant::now();
        let state = self.pace.state();
        let fits = state.in_flight <= state.limit.writes;
        drop(state);
        fits.then_some(self)
    }

    /// Ends an attempt that is worth repeating, for a record that has been waiting `since` then.
    pub fn failed(self, since: Instant) {
        let mut state = self.pace.state();
        // Judged by the attempt's start, so that an import which was suspended tries once more.
        if self.started >= state.progress_at.max(since) + self.pace.patience {
            state.has_given_up = true;
        }
        state.limit.lower(self.started, Instant::now());
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.pace.state().in_flight -= self.records;
        self.pace.released.notify_one();
    }
}

/// The number of writes that may be in flight.
struct InFlightLimit {
    writes: usize,
    writes_max: usize,
    /// Lowest latency, which stands for the distance and the disks.
    latency_min: Duration,
    /// Quick answers since the last change.
    quick: usize,
    lowered_at: Instant,
}

impl InFlightLimit {
    fn new(writes_max: usize, now: Instant) -> InFlightLimit {
        let writes = LIMIT_FIRST.min(writes_max);
        InFlightLimit { writes, writes_max, latency_min: Duration::MAX, quick: 0, lowered_at: now }
    }

    fn answered(&mut self, records: usize, started: Instant, now: Instant) {
        let latency = now - started;
        self.latency_min = self.latency_min.min(latency);
        if latency <= self.latency_min * 2 + SLOW_AFTER {
            self.quick += records;
            self.writes = (self.writes + self.quick / ANSWERS_PER_STEP).min(self.writes_max);
            self.quick %= ANSWERS_PER_STEP;
        } else if self.writes <= LIMIT_MIN && started >= self.lowered_at {
            // So few writes do not cause this latency: the cluster itself has become slower.
            self.latency_min = latency;
        } else {
            self.lower(started, now);
        }
    }

    /// Halves the limit, once for all attempts that were in flight together.
    fn lower(&mut self, started: Instant, now: Instant) {
        if started >= self.lowered_at {
            self.writes = (self.writes / 2).max(LIMIT_MIN).min(self.writes_max);
            (self.quick, self.lowered_at) = (0, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Answers a full limit of writes at a time. `latency` depends on their number.
    fn run(
        limit: &mut InFlightLimit,
        now: &mut Instant,
        rounds: u32,
        latency: impl Fn(u32) -> Duration,
    ) {
        for _ in 0..rounds {
            let (started, writes) = (*now, limit.writes);
            *now += latency(writes as u32);
            (0..writes).for_each(|_| limit.answered(1, started, *now));
        }
    }

    #[test]
    fn the_limit_follows_the_cluster() {
        let mut now = Instant::now();
        let mut limit = InFlightLimit::new(256, now);
        run(&mut limit, &mut now, 25, |_| 5 * MS);
        assert_eq!(limit.writes, 256, "a quiet cluster gets all");
        run(&mut limit, &mut now, 1, |_| 2_000 * MS);
        assert_eq!(limit.writes, 128, "one failover halves it once");
        run(&mut limit, &mut now, 100, |writes| writes * 50 * MS);
        assert!(limit.writes <= 12, "{} writes for a starved cluster", limit.writes);
        run(&mut limit, &mut now, 60, |_| 900 * MS);
        assert_eq!(limit.writes, 256, "slow disks serve many writes as well as few");
    }

    #[tokio::test]
    async fn refusals_take_turns_away() {
        let pace = Pace::new(256, Duration::from_secs(60));
        let all_turns = || -> Vec<Turn<'_>> {
            std::iter::from_fn(|| tokio::task::unconstrained(pace.turn(1)).now_or_never()?)
                .collect()
        };
        for expected in [32, 16, 8, 4, 4] {
            let turns = all_turns();
            assert_eq!(turns.len(), expected);
            turns.into_iter().for_each(|turn| turn.failed(Instant::now()));
        }
    }

    #[tokio::test]
    async fn a_batch_counts_as_its_records_and_never_waits_for_more_than_the_limit() {
        let pace = Pace::new(256, Duration::from_secs(60));
        pace.turn(32).await.unwrap().acknowledged();
        assert_eq!(pace.limit(), 36);
        let first = pace.turn(20).await.unwrap();
        let mut second = std::pin::pin!(pace.turn(20));
        assert!(second.as_mut().now_or_never().is_none());
        first.failed(Instant::now());
        assert!(second.await.is_none());
        assert!(pace.turn(18).await.is_some());
    }

    #[tokio::test]
    async fn only_the_debt_of_a_batch_extends_the_patience() {
        for (records, is_limited, seconds, goes_on) in [
            (32, true, 20, true),
            (32, true, 40, false),
            (32, false, 20, false),
            (1, true, 20, false),
        ] {
            let (pace, since) = (Pace::new(32, Duration::from_secs(10)), Instant::now());
            pace.turn(records).await.unwrap().acknowledged();
            let mut turn = pace.turn(1).await.unwrap();
            turn.started += Duration::from_secs(seconds);
            if is_limited {
                turn.note_rate_limit();
            }
            turn.failed(since);
            assert_eq!(pace.turn(1).await.is_some(), goes_on, "{records}, {is_limited}, {seconds}");
        }
    }

    #[tokio::test]
    async fn only_a_cluster_without_progress_ends_the_import() {
        let patience = Duration::from_secs(60);
        let (pace, since) = (Pace::new(1, patience), Instant::now());
        let fail_at = async |after| {
            let mut turn = pace.turn(1).await.expect("the import goes on");
            turn.started = since + after;
            turn.failed(since);
        };
        fail_at(patience / 2).await;
        pace.state().progress_at = since + patience;
        fail_at(patience + patience / 2).await;
        fail_at(patience * 2).await;
        assert!(pace.turn(1).await.is_none());
    }
}
