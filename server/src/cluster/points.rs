//! Pauses at failpoints between control plane steps.
//!
//! With `test.hold_steps` set, a harness sees each failpoint in the log and can kill any process
//! during the pause. `Point::WORK` lists them.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::Exec;
pub use coracle_storage::Point;

/// Optional pause at every control plane failpoint.
#[derive(Clone)]
pub struct Holding {
    pause: Duration,
    exec: Arc<dyn Exec>,
}

/// Grace period of unreachable nodes while failpoints pause. Short, so that tests also reach the
/// steps after it.
const HELD_PATIENCE: Duration = Duration::from_secs(5);

impl Holding {
    /// Creates failpoints that wait for `pause`, which may be zero. `exec` is always notified.
    pub fn new(pause: Duration, exec: Arc<dyn Exec>) -> Holding {
        Holding { pause, exec }
    }

    /// Returns the grace period for an unreachable node, shortened if failpoints pause.
    pub(super) fn patience(&self, usual: Duration) -> Duration {
        if self.pause.is_zero() { usual } else { usual.min(HELD_PATIENCE) }
    }

    /// Returns the pause in milliseconds.
    pub(super) fn ms(&self) -> u64 {
        u64::try_from(self.pause.as_millis()).unwrap_or(u64::MAX)
    }

    /// Reports a failpoint and pauses. `shard` and `replica` are 0 if not applicable.
    pub(super) async fn at(&self, point: impl Into<Option<Point>>, shard: u64, replica: u64) {
        let Some(point) = point.into() else { return };
        self.exec.reach(point, shard).await;
        if self.pause.is_zero() {
            return;
        }
        tracing::warn!(point = point.name(), shard, replica, "held between two steps");
        tokio::time::sleep(self.pause).await;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_storage::RealExec;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_unless_it_was_asked_for() {
        let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
        let holding = |pause| Holding::new(pause, exec.clone());
        let began = tokio::time::Instant::now();
        holding(Duration::ZERO).at(Point::Make, 1, 2).await;
        holding(Duration::from_secs(1)).at(None, 1, 2).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        let held = holding(Duration::from_secs(1));
        held.at(Point::Make, 1, 2).await;
        assert_eq!(began.elapsed(), Duration::from_secs(1));
        let minute = Duration::from_secs(60);
        assert_eq!(holding(Duration::ZERO).patience(minute), minute);
        assert!(held.patience(minute) < minute);
    }
}
