//! Who of the clients gets a connection: so many at a time, and as long as there are file handles for them.
//!
//! Owns both limits. What they refuse is closed at once: a client that waited would take the node for dead.

use std::sync::Arc;
use std::time::Duration;

use coracle_storage::Fs;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::config::{self, Handles};

/// Of the file handles that the process may have, connections leave one in so many to stores, log and other nodes: a store
/// that can't open a file ends the node.
const KEPT: u64 = 4;
/// How long a look at the handles holds. Others take some meanwhile, but never as many as are kept.
const LOOK_MAX: Duration = Duration::from_secs(1);
/// The same when there were none: a look counts all of them.
const LOOK_MIN: Duration = Duration::from_millis(100);
/// Between two warnings.
const TELL: Duration = Duration::from_secs(10);

/// A connection's place among all.
pub(in crate::node) type Place = OwnedSemaphorePermit;

/// See the module.
#[derive(Clone)]
pub(in crate::node) struct Room {
    places: Arc<Semaphore>,
    max: usize,
    fs: Arc<dyn Fs>,
    /// Handles that connections may still take, and since when that is known.
    spare: Option<(u64, Instant)>,
    /// Whether the system has reported its file descriptors at least once.
    has_counted: bool,
    told: Option<Instant>,
}

impl Room {
    /// For so many connections. `fs`: see [`config::handles`].
    pub(in crate::node) fn new(max: usize, fs: Arc<dyn Fs>) -> Room {
        let places = Arc::new(Semaphore::new(max));
        Room { places, max, fs, spare: None, has_counted: false, told: None }
    }

    /// Whether nobody has a place.
    pub(super) fn is_empty(&self) -> bool {
        self.places.available_permits() == self.max
    }

    /// A place for one more, if there is one.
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

    /// Says why clients get no connection, now and then.
    pub(super) fn tell(&mut self, why: &str) {
        if self.told.is_none_or(|told| told.elapsed() >= TELL) {
            self.told = Some(Instant::now());
            tracing::warn!(why, "clients get no connection");
        }
    }
}

/// What connections may still take.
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
