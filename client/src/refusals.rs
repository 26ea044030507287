//! Decides how a call goes on after `UNAUTHENTICATED`: with renewed credentials, on another node,
//! or not at all.

use coracle_proto::shard_map::RingId;
use tokio::time::Instant;

use crate::map_watcher::MapWatcher;

/// Refusals of the same credentials after which a call fails. One node may be wrong alone: its
/// clock is off, or it lacks the newest policy or CA file.
const REFUSALS_MAX: usize = 3;

/// The refusals of one call.
#[derive(Default)]
pub(crate) struct Refusals {
    /// Generation of the credentials of the current attempt.
    generation: u64,
    /// The address of each attempt that was refused with these credentials.
    addresses: Vec<String>,
    /// The node that should get the attempt after the last refusal.
    pub(crate) next: Option<String>,
}

impl Refusals {
    /// Records that the next attempt uses credentials of `generation` or newer.
    pub(crate) fn begin_attempt(&mut self, generation: u64) {
        if self.generation != generation {
            self.generation = generation;
            self.addresses.clear();
        }
    }

    /// Returns whether the node at `address` has refused the current credentials.
    pub(crate) fn contains(&self, address: &str) -> bool {
        self.addresses.iter().any(|refused| refused == address)
    }

    /// Records that the node at `address` refused the attempt, and returns whether the call goes
    /// on. The files are read again meanwhile; only a call that would otherwise fail waits for that.
    pub(crate) async fn record(
        &mut self,
        watcher: &MapWatcher,
        ring: Option<RingId>,
        address: &str,
        deadline: Instant,
    ) -> bool {
        let dialer = watcher.pool.dialer();
        self.next = Some(address.to_owned());
        if dialer.generation() > self.generation {
            return true;
        }
        self.addresses.push(address.to_owned());
        let table = watcher.routes.table();
        let is_untried =
            |other: &String| !self.contains(other) && watcher.is_healthy(&table, other);
        let other = watcher.candidates_in(ring).into_iter().find(is_untried);
        if other.is_some() && self.addresses.len() < REFUSALS_MAX {
            dialer.request_read();
            self.next = other;
            return true;
        }
        dialer.renew(self.generation, deadline).await
    }
}
