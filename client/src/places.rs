//! Limits the operations in flight to one node: by the adaptive limit (see `window`) in total, and
//! to two for each unresponsive shard whose quorum they need.
//!
//! A shard without a quorum answers no writes or linearizable reads, and each such call holds its
//! slot until it times out. These calls would soon starve the node's healthy shards. So a shard
//! counts as unresponsive when a call fails late and no other call to it succeeded meanwhile. Two
//! calls at a time then probe it, and the rest wait without a slot. Calls admitted before the shard
//! was marked, or after the mark expired, still hold slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::topology::ShardId;
use crate::window::{LATE, Permit, Window};

/// Concurrent probes of an unresponsive shard. With only one, a single slow call would block all
/// others.
const PROBES: usize = 2;

/// Maximum tracked shards, far more than a node leads. Beyond it the oldest shard is evicted, as
/// the most likely to be gone; at worst it must be detected as unresponsive again.
const SHARDS_MAX: usize = 4_096;

/// The in-flight slots of one node.
pub(crate) struct Places {
    window: Arc<Window>,
    served: Mutex<Served>,
}

/// Times of the last successful responses.
#[derive(Default)]
struct Served {
    /// The last success on any shard.
    last: Option<Instant>,
    shards: BTreeMap<ShardId, Shard>,
}

#[derive(Default)]
struct Shard {
    served: Option<Instant>,
    silence: Option<Silence>,
}

/// State of an unresponsive shard. Dropping it releases all waiters.
struct Silence {
    probes: Arc<Semaphore>,
    /// Expiry, after which all calls may try again: the probes' own deadlines may have been too
    /// short.
    until: Instant,
}

/// An in-flight slot for one operation, released on drop.
pub(crate) struct Place {
    /// Time at which the operation began to wait.
    pub(crate) wanted: Instant,
    /// The shard whose quorum the operation needs.
    shard: Option<ShardId>,
    _permit: Permit,
    _probe: Option<OwnedSemaphorePermit>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Ended {
    Served,
    /// The node returned an error.
    Refused,
    /// No response arrived.
    InVain,
}

impl Places {
    pub(crate) fn new(size_max: usize) -> Places {
        Places { window: Window::new(size_max), served: Mutex::default() }
    }

    /// Acquires a slot in FIFO order. `shard` is the shard whose quorum the operation needs.
    pub(crate) async fn take(&self, shard: Option<ShardId>) -> Place {
        let wanted = Instant::now();
        loop {
            let probe = match self.probes(shard) {
                Some(probes) => match probes.acquire_owned().await {
                    Ok(probe) => Some(probe),
                    // The shard has recovered.
                    Err(_) => continue,
                },
                None => None,
            };
            let permit = self.window.permit().await;
            // If the shard became unresponsive during the wait, release the permit and start over.
            if probe.is_some() || self.probes(shard).is_none() {
                return Place { wanted, shard, _permit: permit, _probe: probe };
            }
        }
    }

    /// Acquires a slot if one is free.
    pub(crate) fn take_at_once(&self, shard: Option<ShardId>) -> Option<Place> {
        let wanted = Instant::now();
        let probe = match self.probes(shard) {
            Some(probes) => Some(probes.try_acquire_owned().ok()?),
            None => None,
        };
        let permit = self.window.permit_at_once()?;
        Some(Place { wanted, shard, _permit: permit, _probe: probe })
    }

    /// Returns whether all of the node's slots are in use.
    pub(crate) fn are_taken(&self) -> bool {
        self.window.is_full()
    }

    pub(crate) fn is_silent(&self, shard: ShardId) -> bool {
        self.probes(Some(shard)).is_some()
    }

    /// Returns the probe semaphore of a shard while it is unresponsive.
    fn probes(&self, shard: Option<ShardId>) -> Option<Arc<Semaphore>> {
        let mut served = self.served.lock();
        let silence = &mut served.shards.get_mut(&shard?)?.silence;
        if silence.as_ref()?.until <= Instant::now() {
            *silence = None;
        }
        silence.as_ref().map(|silence| silence.probes.clone())
    }

    /// Records the end of the operation in this slot, which was sent at `sent`.
    pub(crate) fn ended(&self, place: &Place, sent: Instant, now: Instant, ended: Ended) {
        let only_its_shard = {
            let mut served = self.served.lock();
            let is_silent = place.shard.is_some_and(|shard| served.ended(shard, sent, now, ended));
            if ended == Ended::Served {
                served.last = Some(now);
            }
            is_silent && served.last.is_some_and(|last| last > sent)
        };
        // An unresponsive shard must not lower the limit of a node that serves other shards.
        if !only_its_shard {
            self.window.ended(sent, now, ended != Ended::InVain);
        }
    }
}

impl Served {
    /// Records the end of an operation. Returns whether the shard is unresponsive.
    fn ended(&mut self, shard: ShardId, sent: Instant, now: Instant, ended: Ended) -> bool {
        if self.shards.len() == SHARDS_MAX && !self.shards.contains_key(&shard) {
            self.shards.pop_first();
        }
        let took = now.saturating_duration_since(sent);
        let shard = self.shards.entry(shard).or_default();
        match ended {
            Ended::Served => {
                shard.served = Some(now);
                shard.silence = None;
            }
            Ended::Refused | Ended::InVain => {
                if took >= LATE && shard.served.is_none_or(|served| served <= sent) {
                    // Twice the time that the next probe may take.
                    let until = now + took * 2;
                    let new = || Silence { probes: Arc::new(Semaphore::new(PROBES)), until };
                    let silence = shard.silence.get_or_insert_with(new);
                    silence.until = silence.until.max(until);
                }
            }
        }
        shard.silence.is_some()
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        self.probes.close();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    const SILENT: Option<ShardId> = Some(ShardId(1));

    /// Runs an operation that ends late.
    async fn end_late(places: &Places, ended: Ended) {
        let (sent, taken) = (Instant::now(), places.take(SILENT).await);
        advance(LATE).await;
        places.ended(&taken, sent, Instant::now(), ended);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_shard_has_two_places_for_a_while() {
        let places = Places::new(8);
        end_late(&places, Ended::InVain).await;
        let probes: Vec<_> = std::iter::from_fn(|| places.take_at_once(SILENT)).collect();
        assert_eq!(probes.len(), PROBES);
        assert!(!places.are_taken());
        assert!(places.take_at_once(None).is_some(), "reads without a quorum continue");
        assert!(places.take_at_once(Some(ShardId(2))).is_some());
        advance(LATE * 2).await;
        assert!(places.take_at_once(SILENT).is_some(), "the restriction expires");
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_was_served_meanwhile_speaks_for_the_shard() {
        let places = Places::new(8);
        let (sent, slow) = (Instant::now(), places.take(SILENT).await);
        advance(Duration::from_millis(1)).await;
        places.ended(&places.take(SILENT).await, Instant::now(), Instant::now(), Ended::Served);
        advance(LATE).await;
        places.ended(&slow, sent, Instant::now(), Ended::InVain);
        assert!(!places.is_silent(ShardId(1)));
        // The next failed operation is sent after that success.
        end_late(&places, Ended::Refused).await;
        assert!(places.is_silent(ShardId(1)));
        // Nodes reject a request with a short deadline just before it expires.
        places.ended(&slow, Instant::now(), Instant::now(), Ended::Refused);
        assert!(places.is_silent(ShardId(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_waits_for_a_silent_shard_goes_when_it_is_back() {
        let places = Places::new(8);
        end_late(&places, Ended::InVain).await;
        let probes = [places.take(SILENT).await, places.take(SILENT).await];
        let mut other = std::pin::pin!(places.take(SILENT));
        let soon = Duration::from_millis(1);
        assert!(tokio::time::timeout(soon, &mut other).await.is_err());
        places.ended(&probes[0], Instant::now(), Instant::now(), Ended::Served);
        tokio::time::timeout(soon, other).await.expect("the probes still hold their slots");
    }
}
