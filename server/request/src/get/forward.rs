//! Forwards the plain gets that reach a follower to their leader, in batches.
//!
//! A plain get has no route and no read options, so its caller has not chosen this replica. A
//! follower read would take the same round trip, and make every replica cache every key.
//!
//! Let gets of `a`, `b` and `c` arrive for one shard and keyspace. The first opens a batch and
//! yields, so that `b` joins it. It then closes the batch, sends one `BatchGet`, and gives `b` its
//! item. If `c` arrives meanwhile, it opens the next batch.
//!
//! 1. **A batch is sent after all its gets have arrived, and is read linearizably.** Its read thus
//!    falls within each of them. `c` must not use the first response, even for the same key.
//! 2. **A get that has no item is a follower read**, which reports its own error. So a lock, a split
//!    or a lost leader costs the other gets at most [`BATCH_TIMEOUT`], and a cancelled get costs them
//!    only the batch.
//!
//! Read replicas and distant followers exist to serve reads, and forward none.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::{KeyspaceId, NodeId, ShardId, ShardMap, split_fence};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_storage_env::Mutant;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Gets;
use super::read::GET_BATCH_MAX;
use crate::call::context::{Origin, RequestContext};
use crate::call::error::LeaderHint;
use crate::call::response::value_bytes;
use crate::call::trace::{RequestTrace, TraceStep};

/// Timeout of a batch. A leader that needs longer is busy or gone, or waits for a lock.
const BATCH_TIMEOUT: Duration = Duration::from_millis(100);
/// Time that a get must have left, so that a follower read can still follow its batch.
const REMAINING_MIN: Duration = BATCH_TIMEOUT.saturating_mul(3);
/// Longest round trip to the leader. Beyond it, the nodes count as distant even without regions.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(20);
/// Mean size of a batch's values beyond which followers spare the leader's link.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// Time for which a follower reads by itself after a batch has failed or brought large values.
const PAUSE: Duration = Duration::from_secs(1);
/// Time after which the pause of a scope without gets may be forgotten.
const PAUSE_KEPT: Duration = Duration::from_secs(60);

/// What the gets of a batch have in common.
type Scope = (ShardId, KeyspaceId);
/// A key, and the recipient of its item.
type PendingGet = (Bytes, oneshot::Sender<v1::GetResponse>);
/// The gets of a batch, which its first one owns. It is empty once it is closed.
type Batch = Mutex<Vec<PendingGet>>;

/// A node's batches that are not sent yet. Admission control bounds their gets.
#[derive(Default)]
pub(super) struct ForwardedGets {
    open: BTreeMap<Scope, Weak<Batch>>,
    paused_until: BTreeMap<Scope, Instant>,
}

impl ForwardedGets {
    /// Adds a get to the open batch, or returns a new batch that the caller must send.
    fn join(&mut self, scope: Scope, get: PendingGet) -> Option<Arc<Batch>> {
        if let Some(batch) = self.open.get(&scope).and_then(Weak::upgrade) {
            let mut gets = batch.lock();
            if (1..GET_BATCH_MAX).contains(&gets.len()) {
                gets.push(get);
                return None;
            }
        }
        let batch = Arc::new(Mutex::new(vec![get]));
        self.open.retain(|_, batch| batch.strong_count() > 0);
        self.open.insert(scope, Arc::downgrade(&batch));
        Some(batch)
    }

    fn pause(&mut self, scope: Scope, now: Instant) {
        self.paused_until.retain(|_, until| now < *until + PAUSE_KEPT);
        self.paused_until.insert(scope, now + PAUSE);
    }

    /// Returns whether a get may be forwarded. After a pause, one get probes the leader and starts
    /// the next pause: all of them together would flood a slow link again.
    fn admits(&mut self, scope: Scope, now: Instant) -> bool {
        let Some(until) = self.paused_until.get_mut(&scope) else { return true };
        let is_probe = now >= *until;
        if is_probe {
            *until = now + PAUSE;
        }
        is_probe
    }

    /// Ends a pause after a good batch, unless that batch is older than the pause.
    fn resume(&mut self, scope: Scope, began: Instant) {
        if self.paused_until.get(&scope).is_some_and(|until| *until <= began + PAUSE) {
            self.paused_until.remove(&scope);
        }
    }
}

impl Gets {
    /// Returns whether the local follower leaves a get to `leader`.
    pub(super) fn forwards_get(
        &self,
        map: &ShardMap,
        get: &v1::GetRequest,
        scope @ (shard, _): Scope,
        leader: NodeId,
        ctx: &RequestContext,
    ) -> bool {
        let node = self.router.parts.node;
        // The leader checks only the fence and the features of a batch's first get.
        let is_plain = get.route.is_none()
            && get.read.is_none()
            && split_fence(&get.keyspace).0 == get.keyspace
            && ctx.required_features == 0;
        is_plain
            && ctx.origin == Origin::Client
            && ctx.may_forward
            && ctx.remaining() >= REMAINING_MIN
            && leader != node
            && map.shard(shard).is_some_and(|shard| shard.voters().any(|it| it.node == node))
            && map.region_of(leader) == map.region_of(node)
            && self.router.parts.forwarder.round_trip(leader).is_none_or(|it| it <= ROUND_TRIP_MAX)
            && self.forwarded.lock().admits(scope, Instant::now())
    }

    /// Forwards a get in a batch. On `None`, the caller reads from the local replica.
    pub(super) async fn forward_get(
        &self,
        get: &v1::GetRequest,
        scope: Scope,
        leader: LeaderHint,
        ctx: &RequestContext,
        trace: &mut RequestTrace,
    ) -> Option<v1::GetResponse> {
        let (began, (sender, receiver)) = (Instant::now(), oneshot::channel());
        let opened = self.forwarded.lock().join(scope, (get.key.clone(), sender));
        let mut reopened = None;
        if let Some(batch) = opened {
            tokio::task::yield_now().await;
            let gets = std::mem::take(&mut *batch.lock());
            reopened = Mutant::JoinsSentGets.enabled().then_some(batch);
            reopened.iter().for_each(|it| it.lock().push((Bytes::new(), oneshot::channel().0)));
            match Box::pin(self.send_gets(gets, get.keyspace.clone(), scope, leader, ctx)).await {
                true => self.forwarded.lock().resume(scope, began),
                false => self.forwarded.lock().pause(scope, Instant::now()),
            }
        }
        let response = receiver.await.ok();
        if let (Some(batch), Some(response)) = (reopened, &response) {
            let late = std::mem::take(&mut *batch.lock()).into_iter().filter(|it| it.0 == get.key);
            late.for_each(|(_, sender)| drop(sender.send(response.clone())));
        }
        trace.add(TraceStep::Forward(leader.node), began.elapsed());
        response
    }

    /// Sends a closed batch, and gives each get its item. Returns whether to go on forwarding.
    async fn send_gets(
        &self,
        gets: Vec<PendingGet>,
        keyspace: String,
        (shard, KeyspaceId(keyspace_id)): Scope,
        leader: LeaderHint,
        ctx: &RequestContext,
    ) -> bool {
        let (keys, senders): (Vec<_>, Vec<_>) = gets.into_iter().unzip();
        let (count, mut late) = (keys.len(), 0);
        // `forward` counts the first.
        self.router.parts.metrics.forwarded_requests.inc_by(count as u64 - 1);
        let operation = Operation::BatchGet(v1::BatchGetRequest { keyspace, keys, read: None });
        let ctx = RequestContext { deadline: Instant::now() + BATCH_TIMEOUT, keyspace_id, ..*ctx };
        let sent =
            self.router.forward(leader.node, operation, shard, Some(leader), &mut late, &ctx);
        // The transport's own timeout does not end a request whose bytes still move.
        let items = match timeout_at(ctx.deadline, sent).await {
            Ok(Ok(Answer::BatchGet(found))) if found.items.len() == count => found.items,
            _ => return false,
        };
        let bytes: usize = items.iter().map(|item| value_bytes(&item.entry)).sum();
        for (sender, v1::BatchGetItem { mut entry, served }) in senders.into_iter().zip(items) {
            if let Some(entry) = &mut entry {
                // A slow reader is charged for its own value, and must not keep the others alive.
                entry.value = Bytes::copy_from_slice(&entry.value);
            }
            // The caller may have gone.
            let _ = sender.send(v1::GetResponse { entry, served });
        }
        bytes <= count * VALUE_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCOPE: Scope = (ShardId(1), KeyspaceId(1));

    fn get() -> PendingGet {
        (Bytes::new(), oneshot::channel().0)
    }

    #[test]
    fn only_a_successful_probe_ends_a_pause() {
        let (mut gets, began) = (ForwardedGets::default(), Instant::now());
        gets.pause(SCOPE, began + BATCH_TIMEOUT);
        gets.resume(SCOPE, began);
        assert!(!gets.admits(SCOPE, began + PAUSE));
        let later = began + 2 * PAUSE;
        assert_eq!([gets.admits(SCOPE, later), gets.admits(SCOPE, later)], [true, false]);
        gets.resume(SCOPE, later);
        assert!(gets.admits(SCOPE, later) && gets.admits(SCOPE, later));
    }

    #[test]
    fn a_get_joins_no_batch_that_is_full_or_closed() {
        let mut gets = ForwardedGets::default();
        let _full = gets.join(SCOPE, get()).unwrap();
        assert!(gets.join((ShardId(1), KeyspaceId(2)), get()).is_some());
        assert!((1..GET_BATCH_MAX).all(|_| gets.join(SCOPE, get()).is_none()));
        let closed = gets.join(SCOPE, get()).unwrap();
        closed.lock().clear();
        assert!(gets.join(SCOPE, get()).is_some());
    }

    #[test]
    fn a_cancelled_first_get_releases_the_others() {
        let (mut gets, (sender, mut receiver)) = (ForwardedGets::default(), oneshot::channel());
        let batch = gets.join(SCOPE, get());
        assert!(gets.join(SCOPE, (Bytes::new(), sender)).is_none());
        drop(batch);
        assert_eq!(receiver.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert!(gets.join(SCOPE, get()).is_some());
    }
}
