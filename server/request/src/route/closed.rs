//! Keeps requests out of closed keyspaces, and late retries out of restored ones.
//!
//! Every attempt compares its fence with the keyspace's in the cached map, both on the node that it
//! entered and on the one that serves it (`open_keyspace`). Attempts that passed
//! under an older map may still be under way, so closing a keyspace takes three steps: every node
//! stores the new map, every node calls [`Router::await_older_requests`], and the controller fixes
//! a version on all shards. Nothing that was admitted earlier can be written after that.
//!
//! A restore opens its keyspaces at a version that is fixed on all shards. Reads and tokens below
//! it are refused (`Keyspace::check_version`), and a replica below it serves no stale read.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, SYSTEM_KEYSPACE, ShardMap, split_fence};
use coracle_proto::v1::ClusterRole;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Router;
use super::attempts::Routed;
use super::feature::AnyFeature;
use super::keyspaces::open_keyspace;
use crate::call::context::{Origin, RequestContext};
use crate::call::fields::request_id;
use crate::call::trace::RequestTrace;

impl Router {
    /// Waits until every write that this node admitted under an earlier map is proposed or can no
    /// longer be, so that a version fixed afterwards covers it. Call it after updating the cached
    /// map. Waits for no read and no open stream, and at most [`DEADLINE_MAX`].
    pub async fn await_older_requests(&self) {
        let drained = async {
            self.writes.await_earlier().await;
            // A write whose caller has gone stays in its group's queue, which fixing bypasses.
            let groups = self.parts.host.groups();
            let mut draining: FuturesUnordered<_> = groups.into_iter().map(drain_queue).collect();
            while draining.next().await.is_some() {}
        };
        // By then their deadlines have passed, and no group proposes an expired write.
        let _ = timeout(DEADLINE_MAX, drained).await;
    }

    /// Checks the fence of a request that spans shards or pages, in a refreshed map if the cached
    /// one refuses it. Leaves all other errors to the caller's own lookup.
    pub(crate) async fn check_fence(&self, name: &str, ctx: &RequestContext) -> Result<(), Fault> {
        let check = || match open_keyspace(&*self.current_map()?, name, ctx.origin) {
            Err(fault) if fault.reason == Reason::KeyspaceClosed => Err(fault),
            _ => Ok(()),
        };
        if check().is_ok() {
            return Ok(());
        }
        self.refresh_before_refusal(name, ctx).await;
        check()
    }

    /// Refreshes the map, since the keyspace may have been opened or may have a new fence, or the
    /// active version may have risen.
    pub(crate) async fn refresh_before_refusal(&self, name: &str, ctx: &RequestContext) {
        let (called_at, (_, fence)) = (Instant::now(), split_fence(name));
        let place = self.pacer.try_wait();
        // A wrong refusal would end a restore, so a request with a fence always waits.
        if place.is_none() && fence == 0 {
            return;
        }
        let due = self.pacer.next(called_at);
        if due > called_at {
            sleep_until(due.min(ctx.deadline)).await;
        }
        self.refresh_since(called_at, ctx.deadline).await;
    }

    /// Adds to the refusal of an old request id what its sender needs for a new one: the time, and
    /// how long new ids would be refused as well.
    pub(crate) fn with_time_for_new_id(&self, fault: Fault) -> Fault {
        let now_ms = self.now_ms();
        let wait = wait_for_new_id(&fault, now_ms);
        fault.with(metadata::SERVER_TIME_MS, now_ms).with_retry_after(wait)
    }

    /// Repeats a write under a new request id, if a restored keyspace refused the one that this
    /// node issued and no attempt was applied. Otherwise returns `fault`. The keyspace's limit can
    /// lie slightly ahead of this node's clock, and the caller has no id to replace.
    pub(crate) fn repeat_under_new_id<'a>(
        &'a self,
        feature: &'a dyn AnyFeature,
        operation: &'a mut Operation,
        fault: Fault,
        ctx: &'a RequestContext,
        trace: &'a mut RequestTrace,
    ) -> BoxFuture<'a, Result<Answer, Fault>> {
        Box::pin(async move {
            let wait = wait_for_new_id(&fault, self.now_ms());
            let is_from_restore = fault.number(metadata::FLOOR).is_some();
            if !is_from_restore || fault.outcome != Outcome::NotApplied || wait >= ctx.remaining() {
                return Err(fault);
            }
            sleep(wait).await;
            if let Some(id) = request_id(operation) {
                *id = None;
            }
            let _issued = self.assign_id(operation);
            self.execute_with_retries(Routed { feature, operation, ctx }, true, None, trace).await
        })
    }
}

/// Refuses a request to a cluster that is no primary, unless it comes from a standby's follower or
/// concerns the cluster's own keys. The node's background work sees a closed keyspace.
pub(crate) fn check_role(
    map: &ShardMap,
    keyspace: &Keyspace,
    fence: u64,
    origin: Origin,
) -> Result<(), Fault> {
    let Err(fault) = map.check_primary() else { return Ok(()) };
    let is_follower = fence != 0 && map.role() == ClusterRole::Standby;
    match origin {
        _ if is_follower || keyspace.id == SYSTEM_KEYSPACE || keyspace.is_deleted() => Ok(()),
        Origin::Node => Err(Fault::new(Reason::KeyspaceClosed, fault.message)),
        Origin::Client | Origin::Peer => Err(fault),
    }
}

/// Returns the time until a new request id is above the floor that `fault` names.
fn wait_for_new_id(fault: &Fault, now_ms: u64) -> Duration {
    let first_ms = fault.number(metadata::FLOOR).map_or(0, |floor| floor.saturating_add(1));
    Duration::from_millis(first_ms.saturating_sub(now_ms))
}

/// Waits until the writes that a group has queued are proposed or refused, by queueing a command
/// without effect behind them. A follower refuses it at once.
async fn drain_queue(group: Arc<Group>) {
    // Only a full queue answers ahead of its earlier items.
    while let Err(GroupError::Overloaded { retry_after }) = group.update_settings(Vec::new()).await
    {
        sleep(retry_after).await;
    }
}
