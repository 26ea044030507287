//! Limits client connections by count and by available file descriptors.
//!
//! A connection over either limit is closed immediately; a client left waiting would consider the
//! node dead.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::Fs;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::config::{self, Handles};

/// Divisor for the share of file descriptors reserved for stores, the log and peers. A store that
/// cannot open a file stops the node.
const KEPT: u64 = 4;
/// How long a descriptor count is cached. Other components open some meanwhile, but fewer than are
/// reserved.
const LOOK_MAX: Duration = Duration::from_secs(1);
/// Cache time when no descriptor was available. Not zero, because counting lists all of them.
const LOOK_MIN: Duration = Duration::from_millis(100);
/// Minimum interval between warnings.
const TELL: Duration = Duration::from_secs(10);

/// Slot held by one connection.
pub(in crate::node) type Place = OwnedSemaphorePermit;

/// Admission control for client connections.
#[derive(Clone)]
pub(in crate::node) struct Room {
    places: Arc<Semaphore>,
    max: usize,
    fs: Arc<dyn Fs>,
    /// Descriptors still available to connections, and when they were counted.
    spare: Option<(u64, Instant)>,
    /// Whether the system has reported its file descriptors at least once.
    has_counted: bool,
    told: Option<Instant>,
}

impl Room {
    /// Creates a limiter for `max` connections. For `fs` see [`config::handles`].
    pub(in crate::node) fn new(max: usize, fs: Arc<dyn Fs>) -> Room {
        let places = Arc::new(Semaphore::new(max));
        Room { places, max, fs, spare: None, has_counted: false, told: None }
    }

    /// Returns whether no connection is open.
    pub(super) fn is_empty(&self) -> bool {
        self.places.available_permits() == self.max
    }

    /// Acquires a connection slot, if both limits allow it.
    pub(super) fn enter(&mut self) -> Option<Place> {
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            self.tell(&format!("limits.connections: {} are open", self.max));
            return None;
        };
        let looked = self
            .spare
            .filter(|(spare, at)| at.elapsed() < if *spare == 0 { LOOK_MIN } else { LOOK_MAX });
        let (spare, at) = looked.unwrap_or_else(|| {
            let spare = self.available(config::handles(&*self.fs));
            (spare, Instant::now())
        });
        self.spare = Some((spare.saturating_sub(1), at));
        if spare == 0 {
            self.tell(
                "three quarters of the file handles are in use: raise the limit (ulimit -Hn)",
            );
            return None;
        }
        Some(place)
    }

    /// Returns the file descriptors available to connections. Counting needs a descriptor itself, so a
    /// count that fails where it worked before means that none is left.
    fn available(&mut self, handles: Option<Handles>) -> u64 {
        self.has_counted |= handles.is_some();
        handles.map_or(if self.has_counted { 0 } else { u64::MAX }, spare)
    }

    /// Logs a rate-limited warning about rejected connections.
    pub(super) fn tell(&mut self, why: &str) {
        if self.told.is_none_or(|told| told.elapsed() >= TELL) {
            self.told = Some(Instant::now());
            tracing::warn!(why, "rejecting client connections");
        }
    }
}

/// Returns the number of descriptors still available to connections.
pub(in crate::node) fn spare(handles: Handles) -> u64 {
    (handles.max - handles.max / KEPT).saturating_sub(handles.open)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_descriptor_count_admits_no_connection() {
        let mut limiter = Room::new(8, Arc::new(coracle_storage::RealFs));
        assert_eq!(limiter.available(None), u64::MAX, "a system without /proc");
        assert_eq!(limiter.available(Some(Handles { open: 700, max: 1_024 })), 68);
        assert_eq!(limiter.available(None), 0);
    }

    #[test]
    fn connections_leave_a_quarter_of_the_handles() {
        let spare = |open, max| spare(Handles { open, max });
        assert_eq!((spare(0, 1_024), spare(700, 1_024)), (768, 68));
        assert_eq!((spare(768, 1_024), spare(1_024, 1_024)), (0, 0));
        assert!(spare(1_000, u64::MAX) > 1 << 60);
    }
}
