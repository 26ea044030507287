//! Limits the operations in flight to one node: in total (see `adaptive_limit`), and to two for
//! each unresponsive shard whose quorum they need.
//!
//! A shard without a quorum answers no writes or linearizable reads, and each such call holds its
//! slot until it times out. These calls would soon starve the node's healthy shards. So a shard
//! counts as unresponsive when a call fails late and no other call to it succeeded meanwhile. Two
//! calls at a time then probe it, and the rest wait without a slot. Calls admitted before the shard
//! was marked, or after the mark expired, still hold slots. A node's window may be a single
//! slot, so while it is the limit, two probes go beside it. A node that answers nothing promptly
//! gets no such probes: its shards look unresponsive because it is overloaded, and the probes of
//! many clients would keep it so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::adaptive_limit::{Access, AdaptiveLimit, LATE_AFTER, Permit};
use crate::topology::ShardId;

/// Concurrent probes of an unresponsive shard. With only one, a single slow call would block all
/// others.
const PROBES_MAX: usize = 2;

/// Time for which a prompt answer vouches for its node: two attempts, of which one finds the stall.
const PROMPT_FOR: Duration = Duration::from_secs(2);

/// Maximum tracked shards, far more than a node leads. Beyond it the oldest shard is evicted, as
/// the most likely to be gone; at worst it must be detected as unresponsive again.
const SHARDS_MAX: usize = 4_096;

/// The in-flight slots of one node.
pub(crate) struct NodeLimiter {
    limit: Arc<AdaptiveLimit>,
    /// The slots of probes beside the node's window. Further probes use the window.
    beside_window: Arc<Semaphore>,
    activity: Mutex<NodeActivity>,
}

/// Times of the last successful responses.
#[derive(Default)]
struct NodeActivity {
    /// The last success on any shard.
    last_success: Option<Instant>,
    /// The last answer within [`LATE_AFTER`], other than `OVERLOADED`.
    last_prompt: Option<Instant>,
    shards: BTreeMap<ShardId, ShardActivity>,
}

#[derive(Default)]
struct ShardActivity {
    last_success: Option<Instant>,
    unresponsive: Option<Unresponsive>,
    /// See [`NodeLimiter::is_busy`].
    is_busy: bool,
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
    /// Set when the operation is sent.
    pub(crate) access: Access,
    /// `None` for a probe beside the window.
    _permit: Option<Permit>,
    /// Boxed, because every get's future holds a slot.
    _probe: Option<Box<Probe>>,
}

/// The right to probe an unresponsive shard.
struct Probe {
    _of_shard: OwnedSemaphorePermit,
    beside_window: Option<OwnedSemaphorePermit>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SlotOutcome {
    Served,
    /// The node returned `OVERLOADED`.
    Overloaded,
    /// The node returned another error.
    Refused,
    /// No response arrived.
    NoResponse,
}

impl NodeLimiter {
    pub(crate) fn new(size_max: usize) -> NodeLimiter {
        let beside_window = Arc::new(Semaphore::new(PROBES_MAX));
        NodeLimiter {
            limit: AdaptiveLimit::new(size_max),
            beside_window,
            activity: Mutex::default(),
        }
    }

    /// See [`AdaptiveLimit::follow_window`].
    pub(crate) fn follow_window(&self, window: u32) {
        self.limit.follow_window(window);
    }

    /// Returns whether the node's latest message has named a window, so that it is overloaded.
    pub(crate) fn has_window(&self) -> bool {
        self.limit.has_window()
    }

    /// Acquires a slot in FIFO order. `shard` is the shard whose quorum the operation needs.
    pub(crate) async fn acquire(&self, shard: Option<ShardId>) -> Slot {
        let queued_at = Instant::now();
        loop {
            let probe = match self.probes(shard) {
                Some(probes) => match probes.acquire_owned().await {
                    Ok(permit) => Some(self.probe(permit)),
                    // The shard has recovered.
                    Err(_) => continue,
                },
                None => None,
            };
            let permit = match &probe {
                Some(probe) if probe.beside_window.is_some() => None,
                _ => Some(self.limit.acquire().await),
            };
            // If the shard became unresponsive during the wait, release the permit and start over.
            if probe.is_some() || self.probes(shard).is_none() {
                return Slot {
                    queued_at,
                    shard,
                    access: Access::Read,
                    _permit: permit,
                    _probe: probe,
                };
            }
        }
    }

    /// Acquires a slot if one is free.
    pub(crate) fn try_acquire(&self, shard: Option<ShardId>) -> Option<Slot> {
        self.try_acquire_at(shard, Instant::now())
    }

    /// Like [`NodeLimiter::try_acquire`], for a caller that has just read the clock.
    pub(crate) fn try_acquire_at(
        &self,
        shard: Option<ShardId>,
        queued_at: Instant,
    ) -> Option<Slot> {
        let probe = match self.probes(shard) {
            Some(probes) => Some(self.probe(probes.try_acquire_owned().ok()?)),
            None => None,
        };
        let permit = match &probe {
            Some(probe) if probe.beside_window.is_some() => None,
            _ => Some(self.limit.try_acquire()?),
        };
        Some(Slot { queued_at, shard, access: Access::Read, _permit: permit, _probe: probe })
    }

    fn probe(&self, of_shard: OwnedSemaphorePermit) -> Box<Probe> {
        let beside = || self.beside_window.clone().try_acquire_owned().ok();
        let is_prompt =
            self.activity.lock().last_prompt.is_some_and(|at| at.elapsed() < PROMPT_FOR);
        let beside_window = (is_prompt && self.limit.is_shared()).then(beside).flatten();
        Box::new(Probe { _of_shard: of_shard, beside_window })
    }

    /// Returns whether all of the node's slots are in use.
    pub(crate) fn is_full(&self) -> bool {
        self.limit.is_full()
    }

    pub(crate) fn is_unresponsive(&self, shard: ShardId) -> bool {
        self.probes(Some(shard)).is_some()
    }

    /// Returns whether the shard's latest failure was late only because of the load: the shard served
    /// another call in the second half of its time.
    pub(crate) fn is_busy(&self, shard: ShardId) -> bool {
        self.activity.lock().shards.get(&shard).is_some_and(|shard| shard.is_busy)
    }

    /// Returns the probe semaphore of a shard while it is unresponsive.
    fn probes(&self, shard: Option<ShardId>) -> Option<Arc<Semaphore>> {
        let mut activity = self.activity.lock();
        let unresponsive = &mut activity.shards.get_mut(&shard?)?.unresponsive;
        if unresponsive.as_ref()?.until <= Instant::now() {
            *unresponsive = None;
        }
        unresponsive.as_ref().map(|unresponsive| unresponsive.probes.clone())
    }

    /// Records the end of the operation in this slot, which was sent at `sent_at`.
    pub(crate) fn record(&self, slot: &Slot, sent_at: Instant, now: Instant, outcome: SlotOutcome) {
        let is_shard_failure = {
            let mut activity = self.activity.lock();
            let is_unresponsive =
                slot.shard.is_some_and(|shard| activity.record(shard, sent_at, now, outcome));
            if outcome == SlotOutcome::Served {
                activity.last_success = Some(now);
            }
            if matches!(outcome, SlotOutcome::Served | SlotOutcome::Refused)
                && now.saturating_duration_since(sent_at) < LATE_AFTER
            {
                activity.last_prompt = Some(now);
            }
            is_unresponsive && activity.last_success.is_some_and(|last| last > sent_at)
        };
        // An unresponsive shard must not lower the limit of a node that serves other shards.
        match outcome {
            _ if is_shard_failure => {}
            SlotOutcome::Overloaded => self.limit.record_overload(slot.access, sent_at, now),
            _ => self.limit.record(slot.access, sent_at, now, outcome != SlotOutcome::NoResponse),
        }
    }
}

impl NodeActivity {
    /// Records the end of an operation. Returns whether the shard is unresponsive.
    fn record(
        &mut self,
        shard: ShardId,
        sent_at: Instant,
        now: Instant,
        outcome: SlotOutcome,
    ) -> bool {
        if self.shards.len() == SHARDS_MAX && !self.shards.contains_key(&shard) {
            self.shards.pop_first();
        }
        let latency = now.saturating_duration_since(sent_at);
        let shard = self.shards.entry(shard).or_default();
        match outcome {
            SlotOutcome::Served => {
                shard.last_success = Some(now);
                shard.unresponsive = None;
            }
            SlotOutcome::Overloaded | SlotOutcome::Refused | SlotOutcome::NoResponse => {
                let has_served = shard.last_success.is_some_and(|success| success > sent_at);
                // A leader that is cut off serves reads for the rest of its lease.
                let still_serves = shard.last_success > Some(sent_at + latency / 2);
                shard.is_busy = latency >= LATE_AFTER && still_serves;
                if latency >= LATE_AFTER && !has_served {
                    // The next probe has twice the time, and a skipped one ends later still.
                    let until = now + latency * 4;
                    let new =
                        || Unresponsive { probes: Arc::new(Semaphore::new(PROBES_MAX)), until };
                    let unresponsive = shard.unresponsive.get_or_insert_with(new);
                    unresponsive.until = unresponsive.until.max(until);
                }
            }
        }
        shard.unresponsive.is_some()
    }
}

impl Drop for Unresponsive {
    fn drop(&mut self) {
        self.probes.close();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SHARD: Option<ShardId> = Some(ShardId(1));

    /// Runs an operation that ends late.
    async fn end_late(limiter: &NodeLimiter, outcome: SlotOutcome) {
        let (sent_at, slot) = (Instant::now(), limiter.acquire(SHARD).await);
        advance(LATE_AFTER).await;
        limiter.record(&slot, sent_at, Instant::now(), outcome);
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_shard_is_limited_to_two_probes() {
        let limiter = NodeLimiter::new(8);
        end_late(&limiter, SlotOutcome::NoResponse).await;
        let probes: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(SHARD)).collect();
        assert_eq!(probes.len(), PROBES_MAX);
        assert!(!limiter.is_full());
        assert!(limiter.try_acquire(None).is_some(), "reads without a quorum continue");
        assert!(limiter.try_acquire(Some(ShardId(2))).is_some());
        advance(LATE_AFTER * 4).await;
        assert!(limiter.try_acquire(SHARD).is_some(), "the restriction expires");
    }

    #[tokio::test(start_paused = true)]
    async fn probes_go_beside_the_window_only_after_a_prompt_answer() {
        for (pause, expected) in [(Duration::ZERO, (2, false)), (PROMPT_FOR, (1, true))] {
            let (limiter, now) = (NodeLimiter::new(8), Instant::now());
            limiter.follow_window(1);
            limiter.record(&limiter.acquire(SHARD).await, now, now, SlotOutcome::Served);
            advance(pause).await;
            end_late(&limiter, SlotOutcome::NoResponse).await;
            let probes: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(SHARD)).collect();
            assert_eq!((probes.len(), limiter.is_full()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_success_keeps_the_shard_responsive() {
        let limiter = NodeLimiter::new(8);
        let (sent_at, slow) = (Instant::now(), limiter.acquire(SHARD).await);
        advance(Duration::from_millis(1)).await;
        limiter.record(
            &limiter.acquire(SHARD).await,
            Instant::now(),
            Instant::now(),
            SlotOutcome::Served,
        );
        advance(LATE_AFTER).await;
        limiter.record(&slow, sent_at, Instant::now(), SlotOutcome::NoResponse);
        assert!(!limiter.is_unresponsive(ShardId(1)));
        // The next failed operation is sent after that success.
        end_late(&limiter, SlotOutcome::Refused).await;
        assert!(limiter.is_unresponsive(ShardId(1)));
        // Nodes reject a request with a short deadline just before it expires.
        limiter.record(&slow, Instant::now(), Instant::now(), SlotOutcome::Refused);
        assert!(limiter.is_unresponsive(ShardId(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_success_makes_a_shard_busy() {
        for (served_ms, is_busy) in [(375, false), (900, true)] {
            let (limiter, sent_at) = (NodeLimiter::new(8), Instant::now());
            let slot = limiter.acquire(SHARD).await;
            for (ms, outcome) in [(served_ms, SlotOutcome::Served), (1_000, SlotOutcome::Refused)] {
                limiter.record(&slot, sent_at, sent_at + Duration::from_millis(ms), outcome);
            }
            assert_eq!(limiter.is_busy(ShardId(1)), is_busy, "{served_ms}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_proceed_when_the_shard_recovers() {
        let limiter = NodeLimiter::new(8);
        end_late(&limiter, SlotOutcome::NoResponse).await;
        let probes = [limiter.acquire(SHARD).await, limiter.acquire(SHARD).await];
        let mut other = std::pin::pin!(limiter.acquire(SHARD));
        let soon = Duration::from_millis(1);
        assert!(tokio::time::timeout(soon, &mut other).await.is_err());
        limiter.record(&probes[0], Instant::now(), Instant::now(), SlotOutcome::Served);
        tokio::time::timeout(soon, other).await.expect("the probes still hold their slots");
    }
}
