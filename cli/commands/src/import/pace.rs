//! Paces an import by its cluster: lowers the number of writes in flight when answers are slow or
//! refusals, raises it while they are quick, and notices when the cluster makes no progress.
//!
//! The client has a limit of its own for each node. That one is too high for nodes that share a
//! busy machine, and time spent waiting for it counts against a call's timeout.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Writes in flight at the start. Few enough for a cluster that is already busy.
const LIMIT_FIRST: usize = 32;

/// Lowest limit: enough that one shard without a leader does not hold up all others.
const LIMIT_MIN: usize = 4;

/// Quick answers that raise the limit by one, which makes an eighth per round trip.
const ANSWERS_PER_STEP: u32 = 8;

/// Latency, beyond twice the lowest, at which an answer is slow. Half of the time after which the
/// client repeats a request and so adds to the load.
const SLOW_AFTER: Duration = Duration::from_millis(500);

/// The gate through which every attempt of an import passes, including retries.
pub(super) struct Pace {
    turns: Semaphore,
    patience: Duration,
    state: Mutex<State>,
}

struct State {
    limit: Limit,
    /// Permits that exist, in use or not. Exceeds the limit until enough attempts have ended.
    permits: usize,
    /// Time of the last acknowledgement.
    progress_at: Instant,
}

/// The right to make one attempt.
pub(super) struct Turn<'a> {
    pace: &'a Pace,
    permit: SemaphorePermit<'a>,
    started: Instant,
}

impl Pace {
    /// Creates a gate for at most `concurrency` attempts at a time. It closes once the cluster has
    /// acknowledged nothing for `patience`.
    pub(super) fn new(concurrency: usize, patience: Duration) -> Pace {
        let now = Instant::now();
        let limit = Limit::new(concurrency, now);
        let permits = limit.writes;
        let state = Mutex::new(State { limit, permits, progress_at: now });
        Pace { turns: Semaphore::new(permits), patience, state }
    }

    /// Waits for a turn, in order of arrival. Returns `None` once the import has given up.
    pub(super) async fn turn(&self) -> Option<Turn<'_>> {
        let permit = self.turns.acquire().await.ok()?;
        Some(Turn { pace: self, permit, started: Instant::now() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic ends the import.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn<'_> {
    /// Ends an attempt that was acknowledged.
    pub(super) fn acknowledged(self) {
        let (mut state, now) = (self.pace.state(), Instant::now());
        state.progress_at = now;
        state.limit.answered(self.started, now);
        self.release(&mut state);
    }

    /// Ends an attempt that is worth repeating, for a record that has been waiting `since` then.
    pub(super) fn failed(self, since: Instant) {
        let mut state = self.pace.state();
        // Judged by the attempt's start, so that an import which was suspended tries once more.
        if self.started >= state.progress_at.max(since) + self.pace.patience {
            self.pace.turns.close();
        }
        state.limit.lower(self.started, Instant::now());
        self.release(&mut state);
    }

    fn release(self, state: &mut State) {
        let (turns, limit) = (&self.pace.turns, state.limit.writes);
        if state.permits > limit {
            self.permit.forget();
            state.permits -= 1;
            state.permits -= turns.forget_permits(state.permits - limit);
        } else {
            turns.add_permits(limit - state.permits);
            state.permits = limit;
        }
    }
}

/// The number of writes that may be in flight.
struct Limit {
    writes: usize,
    writes_max: usize,
    /// Lowest latency, which stands for the distance and the disks.
    latency_min: Duration,
    /// Quick answers since the last change.
    quick: u32,
    lowered_at: Instant,
}

impl Limit {
    fn new(writes_max: usize, now: Instant) -> Limit {
        let writes = LIMIT_FIRST.min(writes_max);
        Limit { writes, writes_max, latency_min: Duration::MAX, quick: 0, lowered_at: now }
    }

    fn answered(&mut self, started: Instant, now: Instant) {
        let latency = now - started;
        self.latency_min = self.latency_min.min(latency);
        if latency <= self.latency_min * 2 + SLOW_AFTER {
            self.quick += 1;
            if self.quick == ANSWERS_PER_STEP {
                (self.writes, self.quick) = ((self.writes + 1).min(self.writes_max), 0);
            }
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
    fn run(limit: &mut Limit, now: &mut Instant, rounds: u32, latency: impl Fn(u32) -> Duration) {
        for _ in 0..rounds {
            let (started, writes) = (*now, limit.writes);
            *now += latency(writes as u32);
            (0..writes).for_each(|_| limit.answered(started, *now));
        }
    }

    #[test]
    fn the_limit_follows_the_cluster() {
        let mut now = Instant::now();
        let mut limit = Limit::new(256, now);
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
            std::iter::from_fn(|| tokio::task::unconstrained(pace.turn()).now_or_never()?).collect()
        };
        for expected in [32, 16, 8, 4, 4] {
            let turns = all_turns();
            assert_eq!(turns.len(), expected);
            turns.into_iter().for_each(|turn| turn.failed(Instant::now()));
        }
    }

    #[tokio::test]
    async fn only_a_cluster_without_progress_ends_the_import() {
        let patience = Duration::from_secs(60);
        let (pace, since) = (Pace::new(1, patience), Instant::now());
        let fail_at = async |after| {
            let turn = pace.turn().await.expect("the import goes on");
            Turn { started: since + after, ..turn }.failed(since);
        };
        fail_at(patience / 2).await;
        pace.state().progress_at = since + patience;
        fail_at(patience + patience / 2).await;
        fail_at(patience * 2).await;
        assert!(pace.turn().await.is_none());
    }
}
