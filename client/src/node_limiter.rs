//! Limits the operations in flight to one node: by the adaptive limit (see `limit`) in total, and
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

use crate::adaptive_limit::{AdaptiveLimit, LATE, Permit};
use crate::topology::ShardId;

/// Concurrent probes of an unresponsive shard. With only one, a single slow call would block all
/// others.
const PROBES: usize = 2;

/// Maximum tracked shards, far more than a node leads. Beyond it the oldest shard is evicted, as
/// the most likely to be gone; at worst it must be detected as unresponsive again.
const SHARDS_MAX: usize = 4_096;

/// The in-flight slots of one node.
pub(crate) struct NodeLimiter {
    limit: Arc<AdaptiveLimit>,
    served: Mutex<Served>,
}

/// Times of the last successful responses.
#[derive(Default)]
struct Served {
    /// The last success on any shard.
    last: Option<Instant>,
    shards: BTreeMap<ShardId, ShardActivity>,
}

#[derive(Default)]
struct ShardActivity {
    served: Option<Instant>,
    silence: Option<Unresponsive>,
}

/// State of an unresponsive shard. Dropping it releases all waiters.
struct Unresponsive {
    probes: Arc<Semaphore>,
    /// Expiry, after which all calls may try again: the probes' own deadlines may have been too
    /// short.
    until: Instant,
}

/// An in-flight slot for one operation, released on drop.
pub(crate) struct Slot {
    /// Time at which the operation began to wait.
    pub(crate) queued_at: Instant,
    /// The shard whose quorum the operation needs.
    shard: Option<ShardId>,
    _permit: Permit,
    _probe: Option<OwnedSemaphorePermit>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SlotOutcome {
    Served,
    /// The node returned an error.
    Refused,
    /// No response arrived.
    NoResponse,
}

impl NodeLimiter {
    pub(crate) fn new(size_max: usize) -> NodeLimiter {
        NodeLimiter { limit: AdaptiveLimit::new(size_max), served: Mutex::default() }
    }

    /// Acquires a slot in FIFO order. `shard` is the shard whose quorum the operation needs.
    pub(crate) async fn acquire(&self, shard: Option<ShardId>) -> Slot {
        let queued_at = Instant::now();
        loop {
            let probe = match self.probes(shard) {
                Some(probes) => match probes.acquire_owned().await {
                    Ok(probe) => Some(probe),
                    // The shard has recovered.
                    Err(_) => continue,
                },
                None => None,
            };
            let permit = self.limit.acquire().await;
            // If the shard became unresponsive during the wait, release the permit and start over.
            if probe.is_some() || self.probes(shard).is_none() {
                return Slot { queued_at, shard, _permit: permit, _probe: probe };
            }
        }
    }

    /// Acquires a slot if one is free.
    pub(crate) fn try_acquire(&self, shard: Option<ShardId>) -> Option<Slot> {
        let queued_at = Instant::now();
        let probe = match self.probes(shard) {
            Some(probes) => Some(probes.try_acquire_owned().ok()?),
            None => None,
        };
        let permit = self.limit.try_acquire()?;
        Some(Slot { queued_at, shard, _permit: permit, _probe: probe })
    }

    /// Returns whether all of the node's slots are in use.
    pub(crate) fn is_full(&self) -> bool {
        self.limit.is_full()
    }

    pub(crate) fn is_unresponsive(&self, shard: ShardId) -> bool {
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
    pub(crate) fn record(&self, slot: &Slot, sent: Instant, now: Instant, ended: SlotOutcome) {
        let only_its_shard = {
            let mut served = self.served.lock();
            let is_unresponsive =
                slot.shard.is_some_and(|shard| served.ended(shard, sent, now, ended));
            if ended == SlotOutcome::Served {
                served.last = Some(now);
            }
            is_unresponsive && served.last.is_some_and(|last| last > sent)
        };
        // An unresponsive shard must not lower the limit of a node that serves other shards.
        if !only_its_shard {
            self.limit.record(sent, now, ended != SlotOutcome::NoResponse);
        }
    }
}

impl Served {
    /// Records the end of an operation. Returns whether the shard is unresponsive.
    fn ended(&mut self, shard: ShardId, sent: Instant, now: Instant, ended: SlotOutcome) -> bool {
        if self.shards.len() == SHARDS_MAX && !self.shards.contains_key(&shard) {
            self.shards.pop_first();
        }
        let took = now.saturating_duration_since(sent);
        let shard = self.shards.entry(shard).or_default();
        match ended {
            SlotOutcome::Served => {
                shard.served = Some(now);
                shard.silence = None;
            }
            SlotOutcome::Refused | SlotOutcome::NoResponse => {
                if took >= LATE && shard.served.is_none_or(|served| served <= sent) {
                    // Twice the time that the next probe may take.
                    let until = now + took * 2;
                    let new = || Unresponsive { probes: Arc::new(Semaphore::new(PROBES)), until };
                    let silence = shard.silence.get_or_insert_with(new);
                    silence.until = silence.until.max(until);
                }
            }
        }
        shard.silence.is_some()
    }
}

impl Drop for Unresponsive {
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
    async fn end_late(limiter: &NodeLimiter, ended: SlotOutcome) {
        let (sent, taken) = (Instant::now(), limiter.acquire(SILENT).await);
        advance(LATE).await;
        limiter.record(&taken, sent, Instant::now(), ended);
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_shard_is_limited_to_two_probes() {
        let limiter = NodeLimiter::new(8);
        end_late(&limiter, SlotOutcome::NoResponse).await;
        let probes: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(SILENT)).collect();
        assert_eq!(probes.len(), PROBES);
        assert!(!limiter.is_full());
        assert!(limiter.try_acquire(None).is_some(), "reads without a quorum continue");
        assert!(limiter.try_acquire(Some(ShardId(2))).is_some());
        advance(LATE * 2).await;
        assert!(limiter.try_acquire(SILENT).is_some(), "the restriction expires");
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_success_keeps_the_shard_responsive() {
        let limiter = NodeLimiter::new(8);
        let (sent, slow) = (Instant::now(), limiter.acquire(SILENT).await);
        advance(Duration::from_millis(1)).await;
        limiter.record(
            &limiter.acquire(SILENT).await,
            Instant::now(),
            Instant::now(),
            SlotOutcome::Served,
        );
        advance(LATE).await;
        limiter.record(&slow, sent, Instant::now(), SlotOutcome::NoResponse);
        assert!(!limiter.is_unresponsive(ShardId(1)));
        // The next failed operation is sent after that success.
        end_late(&limiter, SlotOutcome::Refused).await;
        assert!(limiter.is_unresponsive(ShardId(1)));
        // Nodes reject a request with a short deadline just before it expires.
        limiter.record(&slow, Instant::now(), Instant::now(), SlotOutcome::Refused);
        assert!(limiter.is_unresponsive(ShardId(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_proceed_when_the_shard_recovers() {
        let limiter = NodeLimiter::new(8);
        end_late(&limiter, SlotOutcome::NoResponse).await;
        let probes = [limiter.acquire(SILENT).await, limiter.acquire(SILENT).await];
        let mut other = std::pin::pin!(limiter.acquire(SILENT));
        let soon = Duration::from_millis(1);
        assert!(tokio::time::timeout(soon, &mut other).await.is_err());
        limiter.record(&probes[0], Instant::now(), Instant::now(), SlotOutcome::Served);
        tokio::time::timeout(soon, other).await.expect("the probes still hold their slots");
    }
}
