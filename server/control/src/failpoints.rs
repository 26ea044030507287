//! Pauses at failpoints between control plane steps.
//!
//! With `test.hold_steps` set, a harness sees each failpoint in the log and can kill any process
//! during the pause. `Failpoint::CONTROLLER` lists them.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage_env::Exec;

pub use coracle_storage_env::Failpoint;

/// Optional pause at every control plane failpoint.
#[derive(Clone)]
pub struct Failpoints {
    pause: Duration,
    exec: Arc<dyn Exec>,
}

/// Grace period of unreachable nodes while failpoints pause. Short, so that tests also reach the
/// steps after it.
const PAUSED_GRACE: Duration = Duration::from_secs(5);

impl Failpoints {
    /// Creates failpoints that wait for `pause`, which may be zero. `exec` is always notified.
    pub fn new(pause: Duration, exec: Arc<dyn Exec>) -> Failpoints {
        Failpoints { pause, exec }
    }

    /// Returns the grace period for an unreachable node, shortened if failpoints pause.
    pub(super) fn grace(&self, usual: Duration) -> Duration {
        if self.pause.is_zero() { usual } else { usual.min(PAUSED_GRACE) }
    }

    /// Returns the pause in milliseconds.
    pub(super) fn pause_ms(&self) -> u64 {
        u64::try_from(self.pause.as_millis()).unwrap_or(u64::MAX)
    }

    /// Reports a failpoint and pauses. `shard` and `replica` are 0 if not applicable.
    pub(super) async fn at(&self, point: impl Into<Option<Failpoint>>, shard: u64, replica: u64) {
        let Some(point) = point.into() else { return };
        self.exec.failpoint(point, shard).await;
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
    use coracle_storage_env::RealExec;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failpoints_pause_only_if_configured() {
        let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
        let failpoints = |pause| Failpoints::new(pause, exec.clone());
        let started = tokio::time::Instant::now();
        failpoints(Duration::ZERO).at(Failpoint::Make, 1, 2).await;
        failpoints(Duration::from_secs(1)).at(None, 1, 2).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        let pausing = failpoints(Duration::from_secs(1));
        pausing.at(Failpoint::Make, 1, 2).await;
        assert_eq!(started.elapsed(), Duration::from_secs(1));
        let minute = Duration::from_secs(60);
        assert_eq!(failpoints(Duration::ZERO).grace(minute), minute);
        assert!(pausing.grace(minute) < minute);
    }
}
