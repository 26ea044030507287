//! Gives the control plane what it needs from the data plane, which it must not import.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::RingId;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::apply::history::{PINS_MAX, RETENTION_MS};
use coracle_raft::clock::HybridTime;
use coracle_server_base::shard_map::MapCache;
use coracle_server_control::{DataPlane, FixedArc, FixedRing};
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::call::error::mismatched;
use coracle_server_request::delete_range::DeleteRange;
use coracle_server_request::dispatch::Features;
use coracle_server_request::route::{FAN_OUT_MAX, Router};
use coracle_server_request::scan::fix_version;
use coracle_storage_env::exec::Exec;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::data_dir::DataDir;

/// Time to fix and pin a version on all shards. It outlasts an election.
const FIX_TIMEOUT: Duration = Duration::from_secs(10);
/// Pins of one version in a shard, which leaves scans a few. Beyond: it is not pinned.
const VERSION_PINS_MAX: usize = PINS_MAX - 4;
/// Pins of several versions in a shard, as after retries or with a short schedule. Beyond: the next
/// version is not pinned.
const OVERLAPPING_PINS_MAX: usize = PINS_MAX / 2;

const STOPPING: &str = "the node is stopping";

/// The data plane of this node.
pub(super) struct LocalDataPlane {
    /// Weak, because the router holds the control plane.
    pub(super) features: Weak<Features>,
    pub(super) map: Arc<MapCache>,
    pub(super) data_dir: Arc<DataDir>,
    pub(super) exec: Arc<dyn Exec>,
    pub(super) pins: Arc<PinBudget>,
}

/// Keeps bases from taking the pins that scans need. An unpinned version stays readable for five
/// seconds, and a checkpoint that comes later fails its attempt.
#[derive(Default)]
pub(super) struct PinBudget {
    /// For each pinned version, when it was pinned, its ring and its pins per shard.
    held: Mutex<Vec<(Instant, RingId, usize)>>,
}

impl PinBudget {
    /// Returns whether a version may take `count` pins in each shard of a ring, and counts them if
    /// so.
    fn take(&self, ring: RingId, count: usize, now: Instant) -> bool {
        let mut held = self.held.lock();
        held.retain(|(at, ..)| now.duration_since(*at) < Duration::from_millis(RETENTION_MS));
        let used: usize = held.iter().filter(|it| it.1 == ring).map(|(.., count)| count).sum();
        let limit = if used == 0 { VERSION_PINS_MAX } else { OVERLAPPING_PINS_MAX };
        let fits = count > 0 && used + count <= limit;
        if fits {
            held.push((now, ring, count));
        }
        fits
    }
}

impl DataPlane for LocalDataPlane {
    fn fix_version(
        &self,
        ring: RingId,
        keyspaces: Vec<v1::Keyspace>,
        from: u64,
    ) -> BoxFuture<'static, Result<FixedRing, Fault>> {
        let (features, pins) = (self.features.upgrade(), self.pins.clone());
        async move {
            let features = features.ok_or_else(|| Fault::new(Reason::NotLeader, STOPPING))?;
            let ctx = RequestContext::internal(FIX_TIMEOUT);
            let attempt = || fix_and_pin(&features, &pins, ring, &keyspaces, from, &ctx);
            fix_version::retry_stale_routes(&features.router, &ctx, attempt).await
        }
        .boxed()
    }

    fn await_older_requests(&self) -> BoxFuture<'static, ()> {
        let router = self.features.upgrade().map(|features| features.router.clone());
        async move {
            if let Some(router) = router {
                router.await_older_requests().await;
            }
        }
        .boxed()
    }

    fn store_map(&self) -> BoxFuture<'static, Result<(), String>> {
        let (map, data_dir) = (self.map.current(), self.data_dir.clone());
        let (sender, stored) = oneshot::channel();
        self.exec.blocking(Box::new(move || {
            let _ = sender.send(map.is_some_and(|map| data_dir.save_map(&map.to_proto())));
        }));
        let result = |stored: Result<bool, _>| match stored {
            Ok(true) => Ok(()),
            Ok(false) => Err("cannot store the shard map: check the node's disk".to_owned()),
            Err(_) => Err(STOPPING.to_owned()),
        };
        stored.map(result).boxed()
    }

    fn delete_keys<'a>(
        &self,
        keyspace: String,
        token: &'a mut Bytes,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        let router = self.features.upgrade().map(|features| features.router.clone());
        async move {
            let router = router.ok_or_else(|| Fault::new(Reason::NotLeader, STOPPING))?;
            delete_keys(&router, &keyspace, token).await
        }
        .boxed()
    }
}

/// Deletes all keys of a keyspace, resuming from `token`.
async fn delete_keys(router: &Arc<Router>, keyspace: &str, token: &mut Bytes) -> Result<(), Fault> {
    loop {
        let request = v1::DeleteRangeRequest {
            keyspace: keyspace.to_owned(),
            resume_token: token.clone(),
            all: true,
            ..Default::default()
        };
        let mut delete =
            DeleteRange::begin(router.clone(), request, RequestContext::internal(DEADLINE_MAX))
                .await?;
        while let Some(progress) = delete.next_round().await? {
            *token = progress.resume_token;
            if progress.done {
                return Ok(());
            }
        }
    }
}

/// Fixes one version on all shards of a ring, and pins it if the budget allows.
async fn fix_and_pin(
    features: &Arc<Features>,
    budget: &PinBudget,
    ring: RingId,
    keyspaces: &[v1::Keyspace],
    from: u64,
    ctx: &RequestContext,
) -> Result<FixedRing, Fault> {
    let (version, fixed) =
        fix_version::fix_everywhere(&features.router, &[ring], from, ctx).await?;
    if fixed.is_empty() {
        let message = format!("this node's shard map has no ring {}", ring.0);
        return Err(Fault::new(Reason::StaleRoute, message));
    }
    let (mut routes, mut arcs) = (Vec::new(), Vec::new());
    for (shard, response) in fixed {
        routes.push(v1::Route { shard, shard_epoch: response.epoch });
        // The leader had applied all writes up to the version when it responded.
        let index = response.served.ok_or_else(mismatched)?.index;
        arcs.push(FixedArc { shard, start: response.start, end: response.end, index });
    }
    let pins = pin_requests(&routes, keyspaces, version);
    if budget.take(ring, pins.len() / routes.len(), Instant::now()) {
        pin(features, pins, *ctx).await?;
    }
    Ok(FixedRing { version, arcs })
}

/// Returns the pins that keep a version readable for the default retention in every keyspace.
fn pin_requests(
    routes: &[v1::Route],
    keyspaces: &[v1::Keyspace],
    version: u64,
) -> Vec<v1::PinVersionRequest> {
    let until_ms = HybridTime(version).ms().saturating_add(RETENTION_MS);
    let mut requests = Vec::new();
    for keyspace in keyspaces.iter().filter(|keyspace| keyspace.history_ms < RETENTION_MS) {
        for route in routes {
            let (route, keyspace) = (Some(*route), keyspace.name.clone());
            requests.push(v1::PinVersionRequest {
                route,
                keyspace,
                version,
                until_ms,
                ..Default::default()
            });
        }
    }
    requests
}

async fn pin(
    features: &Arc<Features>,
    requests: Vec<v1::PinVersionRequest>,
    ctx: RequestContext,
) -> Result<(), Fault> {
    let features = features.clone();
    let send = move |request: v1::PinVersionRequest| {
        let features = features.clone();
        async move { features.execute(&mut Operation::PinVersion(request), &ctx).await }
    };
    let mut responses = stream::iter(requests).map(send).buffer_unordered(FAN_OUT_MAX);
    while let Some(response) = responses.next().await {
        response?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bases_leave_pins_for_scans() {
        let (budget, ring, now) = (PinBudget::default(), RingId(0), Instant::now());
        let later = now + Duration::from_millis(RETENTION_MS);
        assert!(!budget.take(ring, VERSION_PINS_MAX + 1, now));
        assert!(budget.take(ring, VERSION_PINS_MAX, now) && !budget.take(ring, 1, now));
        assert!(budget.take(RingId(7), VERSION_PINS_MAX, now), "pins are per shard");
        let taken = (0..PINS_MAX).filter(|_| budget.take(ring, 1, later)).count();
        assert_eq!(taken, OVERLAPPING_PINS_MAX);
    }

    #[test]
    fn only_keyspaces_with_a_short_history_are_pinned_on_every_shard() {
        let routes = [1, 2].map(|shard| v1::Route { shard, shard_epoch: 3 });
        let keyspaces = [("short", 59_999), ("long", 60_000)].map(|(name, history_ms)| {
            v1::Keyspace { name: name.to_owned(), history_ms, ..Default::default() }
        });
        let pins = pin_requests(&routes, &keyspaces, HybridTime::at_ms(1_000).0);
        let pins: Vec<_> =
            pins.iter().map(|pin| (&*pin.keyspace, pin.route, pin.until_ms)).collect();
        assert_eq!(pins, routes.map(|route| ("short", Some(route), 61_000)));
    }
}
