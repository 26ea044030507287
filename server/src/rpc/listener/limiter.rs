//! Limits client connections by count and by available file descriptors.
//!
//! A connection over either limit is closed immediately; a client left waiting would consider the
//! node dead.

use std::sync::Arc;
use std::time::Duration;

use coracle_server_base::config::{self, FdUsage};
use coracle_storage_env::Fs;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Divisor for the share of file descriptors reserved for stores, the log and peers. A store that
/// cannot open a file stops the node.
const RESERVED_DIVISOR: u64 = 4;
/// How long a descriptor count is cached. Other components open some meanwhile, but fewer than are
/// reserved.
const COUNT_TTL: Duration = Duration::from_secs(1);
/// Cache time when no descriptor was available. Not zero, because counting lists all of them.
const EMPTY_TTL: Duration = Duration::from_millis(100);
/// Minimum interval between warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Slot held by one connection.
pub(crate) type ConnectionSlot = OwnedSemaphorePermit;

/// Admission control for client connections.
#[derive(Clone)]
pub(crate) struct ConnectionLimiter {
    slots: Arc<Semaphore>,
    max: usize,
    fs: Arc<dyn Fs>,
    /// Descriptors still available to connections, and when they were counted.
    spare: Option<(u64, Instant)>,
    /// Whether the system has reported its file descriptors at least once.
    has_counted: bool,
    warned_at: Option<Instant>,
}

impl ConnectionLimiter {
    /// Creates a limiter for `max` connections. For `fs` see [`config::read_fd_usage`].
    pub(crate) fn new(max: usize, fs: Arc<dyn Fs>) -> ConnectionLimiter {
        let slots = Arc::new(Semaphore::new(max));
        ConnectionLimiter { slots, max, fs, spare: None, has_counted: false, warned_at: None }
    }

    /// Returns whether no connection is open.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.available_permits() == self.max
    }

    /// Returns the most connections that both limits can ever allow.
    pub(super) fn capacity(&self) -> usize {
        let fds = config::read_fd_usage(&*self.fs);
        let by_fds = fds.map_or(u64::MAX, |fds| spare_fds(FdUsage { open: 0, ..fds }));
        by_fds.min(self.max as u64) as usize
    }

    /// Returns whether `limits.connections` is reached.
    pub(super) fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// Waits until it is not.
    pub(super) async fn wait_for_slot(&self) {
        drop(self.slots.acquire().await);
    }

    /// Acquires a connection slot, if both limits allow it.
    pub(super) fn try_acquire(&mut self) -> Option<ConnectionSlot> {
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            self.warn(&format!("limits.connections: {} are open", self.max));
            return None;
        };
        let cached = self
            .spare
            .filter(|(spare, at)| at.elapsed() < if *spare == 0 { EMPTY_TTL } else { COUNT_TTL });
        let (spare, at) = cached.unwrap_or_else(|| {
            let spare = self.available(config::read_fd_usage(&*self.fs));
            (spare, Instant::now())
        });
        self.spare = Some((spare.saturating_sub(1), at));
        if spare == 0 {
            self.warn(
                "three quarters of the file handles are in use: raise the limit (ulimit -Hn)",
            );
            return None;
        }
        Some(slot)
    }

    /// Returns the file descriptors available to connections. Counting needs a descriptor itself,
    /// so a count that fails where it worked before means that none is left.
    fn available(&mut self, fds: Option<FdUsage>) -> u64 {
        self.has_counted |= fds.is_some();
        fds.map_or(if self.has_counted { 0 } else { u64::MAX }, spare_fds)
    }

    /// Logs a rate-limited warning about rejected connections.
    pub(super) fn warn(&mut self, why: &str) {
        if self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARN_INTERVAL) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(why, "rejecting client connections");
        }
    }
}

/// Returns the number of descriptors still available to connections.
pub(crate) fn spare_fds(fds: FdUsage) -> u64 {
    (fds.max - fds.max / RESERVED_DIVISOR).saturating_sub(fds.open)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_descriptor_count_admits_no_connection() {
        let mut limiter = ConnectionLimiter::new(8, Arc::new(coracle_storage_env::RealFs));
        assert_eq!(limiter.available(None), u64::MAX, "a system without /proc");
        assert_eq!(limiter.available(Some(FdUsage { open: 700, max: 1_024 })), 68);
        assert_eq!(limiter.available(None), 0);
    }

    #[test]
    fn capacity_is_the_lower_limit() {
        let fs = coracle_storage_env::RealFs;
        let capacity =
            |max| ConnectionLimiter::new(max, Arc::new(coracle_storage_env::RealFs)).capacity();
        assert_eq!(capacity(8), 8);
        let by_fds = capacity(Semaphore::MAX_PERMITS) as u64;
        assert!(by_fds < config::read_fd_usage(&fs).expect("available on Linux").max);
    }

    #[test]
    fn connections_leave_a_quarter_of_the_handles() {
        let spare = |open, max| spare_fds(FdUsage { open, max });
        assert_eq!((spare(0, 1_024), spare(700, 1_024)), (768, 68));
        assert_eq!((spare(768, 1_024), spare(1_024, 1_024)), (0, 0));
        assert!(spare(1_000, u64::MAX) > 1 << 60);
    }
}
