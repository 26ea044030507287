//! Tracks background rounds that keep failing.
//!
//! A loop that retries by itself has no caller to see its errors. It records each result here, and
//! the node reports a lasting failure as the problem `round_failing`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which a round may fail unreported. Elections and restarts end sooner.
const TOLERATED_TIME: Duration = Duration::from_secs(60);
/// Failures in a row that stay unreported, however long they take.
const TOLERATED_FAILURES: u32 = 2;
/// Intervals without an attempt after which a failure no longer counts: the loop has nothing more
/// to do, or another node does it now.
const MISSED_INTERVALS: u32 = 3;
/// Minimum of that time, which outlasts the timeout of one attempt of a fast loop.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// That time after a first failure, when the interval is still unknown.
const FIRST_PAUSE: Duration = Duration::from_secs(180);

/// The consecutive failures of each round of a node. The names are constants, which bounds it.
#[derive(Default)]
pub struct Rounds(Mutex<BTreeMap<&'static str, Streak>>);

/// A round that keeps failing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FailingRound {
    /// What the round does, such as `store the shard map`.
    pub task: &'static str,
    /// Time from its first failure to its latest.
    pub lasted: Duration,
    /// The latest error.
    pub error: String,
}

struct Streak {
    first: Instant,
    last: Instant,
    failures: u32,
    error: String,
}

impl Rounds {
    /// Records the result of one attempt. `task` completes "has failed to". Anybody who may monitor
    /// the cluster sees the error, so it must contain no key or value.
    pub fn record<T, E: Display>(&self, task: &'static str, result: &Result<T, E>) {
        let (mut streaks, now) = (self.0.lock(), Instant::now());
        let earlier = streaks.remove(task).filter(|streak| streak.goes_on(now));
        if let Err(error) = result {
            let (first, before) = earlier.map_or((now, 0), |it| (it.first, it.failures));
            let (failures, error) = (before.saturating_add(1), error.to_string());
            streaks.insert(task, Streak { first, last: now, failures, error });
        }
    }

    /// Lists the rounds that have failed every time for a minute, and are still being attempted.
    pub fn failing(&self) -> Vec<FailingRound> {
        let (streaks, now) = (self.0.lock(), Instant::now());
        let mut failing = Vec::new();
        for (&task, streak) in streaks.iter().filter(|(_, streak)| streak.goes_on(now)) {
            let lasted = streak.last - streak.first;
            if lasted >= TOLERATED_TIME && streak.failures > TOLERATED_FAILURES {
                failing.push(FailingRound { task, lasted, error: streak.error.clone() });
            }
        }
        failing
    }
}

impl Streak {
    fn goes_on(&self, now: Instant) -> bool {
        let interval = (self.last - self.first).checked_div(self.failures - 1);
        let pause_max = interval.map_or(FIRST_PAUSE, |it| PAUSE_MIN.max(it * MISSED_INTERVALS));
        now.duration_since(self.last) <= pause_max
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Fails `times` times, each after `seconds`.
    async fn fail(rounds: &Rounds, times: u32, seconds: u64) {
        for _ in 0..times {
            advance(Duration::from_secs(seconds)).await;
            rounds.record("sweep", &Err::<(), _>("no broom"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_fails_after_a_minute_and_until_it_succeeds() {
        let rounds = Rounds::default();
        fail(&rounds, 60, 1).await;
        assert!(rounds.failing().is_empty());
        fail(&rounds, 1, 1).await;
        rounds.record("dust", &Ok::<(), &str>(()));
        let error = "no broom".to_owned();
        let expected = FailingRound { task: "sweep", lasted: TOLERATED_TIME, error };
        assert_eq!(rounds.failing(), [expected]);
        rounds.record("sweep", &Ok::<(), &str>(()));
        fail(&rounds, 1, 1).await;
        assert!(rounds.failing().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_that_is_no_longer_attempted_does_not_fail() {
        for (interval, pause) in [(1, 10), (60, 180)] {
            let rounds = Rounds::default();
            fail(&rounds, 61, interval).await;
            advance(Duration::from_secs(pause)).await;
            assert_eq!(rounds.failing().len(), 1, "every {interval} s");
            advance(Duration::from_secs(1)).await;
            assert!(rounds.failing().is_empty(), "every {interval} s");
            fail(&rounds, 2, interval).await;
            assert!(rounds.failing().is_empty(), "the count begins again");
        }
    }
}
