//! Fixes one version on all shards of some rings, for snapshots and new watches. Concurrent callers
//! that name the same rings share it. A watch of one entity needs a version only on that entity's
//! shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed::WATCHES_MAX;
use coracle_proto::limits::RING_NAME_MAX;
use coracle_proto::peer::ShardCursor;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{DEFAULT_RING_ID, RingId, ShardMap};
use coracle_proto::v1;
use coracle_storage_env::exec::Exec;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::cursors::Span;
use super::peers::FeedPeers;
use crate::call::context::RequestContext;
use crate::call::error;
use crate::route::FAN_OUT_MAX;
use crate::scan::fix_version::{fix, fix_everywhere, retry_stale_routes};

/// Timeout of one round. It outlasts an election.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a shard to start its change log, about that of the router's retries for a version.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Callers that wait for the next round: all watches of a node, and as many snapshots. Further ones
/// get `OVERLOADED`.
const WAITING_MAX: usize = 2 * WATCHES_MAX;
/// Retry delay after `OVERLOADED`: longer than a healthy round.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A caller that waits for a version.
type Caller = oneshot::Sender<Result<u64, Fault>>;

/// A node's source of versions that are fixed on all shards of some rings.
pub struct Snapshots {
    peers: Arc<FeedPeers>,
    exec: Arc<dyn Exec>,
    /// The callers of the next round, by their sorted rings. Each entry has a task.
    waiting: Mutex<BTreeMap<Vec<RingId>, Vec<Caller>>>,
    /// The rings whose shards all had a change log once. Splits and merges keep it so.
    logs_started: Mutex<BTreeSet<RingId>>,
}

impl Snapshots {
    /// Creates it. A task runs on `exec` only while callers wait.
    pub fn new(peers: Arc<FeedPeers>, exec: Arc<dyn Exec>) -> Arc<Snapshots> {
        let (waiting, logs_started) = Default::default();
        Arc::new(Snapshots { peers, exec, waiting, logs_started })
    }

    /// Returns a version that is fixed on all shards of the named rings, or of `default` if there
    /// is no name. It covers every write acknowledged there before the call. Callers therefore
    /// share the next round, never one under way. If watches are available, all later changes are
    /// in the change logs.
    pub async fn fix(self: &Arc<Self>, rings: &[String], deadline: Instant) -> Result<u64, Fault> {
        let router = self.peers.router();
        let look_up = || ids_of(&*router.current_map()?, rings);
        if look_up().is_err() {
            router.refresh(deadline).await;
        }
        self.fix_in(look_up()?, deadline).await
    }

    /// Like [`Snapshots::fix`], for sorted ids.
    pub(super) async fn fix_in(
        self: &Arc<Self>,
        rings: Vec<RingId>,
        deadline: Instant,
    ) -> Result<u64, Fault> {
        let version = self.join_next_round(rings)?;
        match timeout_at(deadline, version).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Fault::new(Reason::Draining, "this node is shutting down")),
            Err(_) => Err(error::expired()),
        }
    }

    /// Like [`Snapshots::fix`], but only for the shard of one position.
    pub(super) async fn fix_at(
        &self,
        ring: RingId,
        position: u64,
        deadline: Instant,
    ) -> Result<u64, Fault> {
        let (router, ctx) = (self.peers.router(), RequestContext::internal(ROUND_TIMEOUT));
        let attempt = || async {
            let map = router.current_map()?;
            let shard = map.ring(ring).locate(Position(position)).id;
            if !self.has_logs(ring) {
                let end = Span::at(position).end();
                let cursor = ShardCursor { shard: shard.0, start: position, end, after: 0 };
                let within = router.timing().stretch(START_TIMEOUT, 3);
                self.peers.start_log(cursor, Instant::now() + within).await?;
            }
            let route = Some(v1::Route { shard: shard.0, shard_epoch: 0 });
            let request = v1::FixVersionRequest { route, ..Default::default() };
            match fix(router, vec![request], &ctx).await?.pop() {
                Some((_, it)) if Span::new(it.start, it.end).contains(position) => Ok(it.version),
                _ => Err(error::stale_route(Some(&map), shard, None)),
            }
        };
        let fixed = timeout_at(deadline, retry_stale_routes(router, &ctx, attempt)).await;
        let fixed = fixed.unwrap_or_else(|_| Err(error::expired()));
        fixed.map_err(|fault| fault.with_outcome(Outcome::NotApplied))
    }

    fn join_next_round(
        self: &Arc<Self>,
        rings: Vec<RingId>,
    ) -> Result<oneshot::Receiver<Result<u64, Fault>>, Fault> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        let was_running = waiting.contains_key(&rings);
        let callers = waiting.entry(rings.clone()).or_default();
        if callers.len() >= WAITING_MAX {
            let message = format!("{WAITING_MAX} snapshots are waiting on this node: retry later");
            return Err(Fault::new(Reason::Overloaded, message).with_retry_after(RETRY_AFTER));
        }
        callers.push(sender);
        drop(waiting);
        if !was_running {
            self.exec.spawn("snapshot", Box::pin(self.clone().run(rings)));
        }
        Ok(receiver)
    }

    async fn run(self: Arc<Self>, rings: Vec<RingId>) {
        while let Some(callers) = self.take_callers(&rings) {
            let result = self.round(&rings).await;
            let result = result.map_err(|fault| fault.with_outcome(Outcome::NotApplied));
            for caller in callers {
                // The caller may have timed out.
                let _ = caller.send(result.clone());
            }
        }
    }

    fn take_callers(&self, rings: &[RingId]) -> Option<Vec<Caller>> {
        let mut waiting = self.waiting.lock();
        let mut callers = std::mem::take(waiting.get_mut(rings)?);
        callers.retain(|caller| !caller.is_closed());
        if callers.is_empty() {
            waiting.remove(rings);
            return None;
        }
        Some(callers)
    }

    async fn round(&self, rings: &[RingId]) -> Result<u64, Fault> {
        let (router, ctx) = (self.peers.router(), RequestContext::internal(ROUND_TIMEOUT));
        for &ring in rings {
            if self.has_logs(ring) || self.peers.check_enabled().is_err() {
                continue;
            }
            match retry_stale_routes(router, &ctx, || self.start_logs(ring)).await {
                Ok(()) => self.logs_started.lock().extend([ring]),
                // Another node keeps no change log. Reads at the version need none.
                Err(fault) if fault.reason == Reason::Unsupported => {}
                Err(fault) => return Err(fault),
            }
        }
        let fixed = retry_stale_routes(router, &ctx, || fix_everywhere(router, rings, 0, &ctx));
        fixed.await.map(|(version, _)| version)
    }

    fn has_logs(&self, ring: RingId) -> bool {
        self.logs_started.lock().contains(&ring)
    }

    /// Starts the logs that have not started. A version fixed earlier could lie before their start.
    async fn start_logs(&self, ring: RingId) -> Result<(), Fault> {
        let map = self.peers.router().current_map()?;
        for shards in map.ring(ring).shards().chunks(FAN_OUT_MAX) {
            let within = self.peers.router().timing().stretch(START_TIMEOUT, 3);
            let (mut starts, deadline) = (Vec::new(), Instant::now() + within);
            for shard in shards {
                let Some(arc) = shard.arc else { continue };
                let (shard, start, end) = (shard.id.0, arc.start().0, arc.end());
                let cursor = ShardCursor { shard, start, end, after: 0 };
                starts.push(self.peers.start_log(cursor, deadline));
            }
            try_join_all(starts).await?;
        }
        Ok(())
    }
}

/// Returns the sorted ids of the rings that a snapshot names.
fn ids_of(map: &ShardMap, names: &[String]) -> Result<Vec<RingId>, Fault> {
    let mut ids = BTreeSet::new();
    for name in names {
        let Some(ring) = map.ring_named(name) else {
            let name: String = name.chars().take(RING_NAME_MAX).collect();
            let message = format!("there is no ring {name:?}: see `coracle ring ls`");
            return Err(Fault::invalid("rings", message));
        };
        ids.insert(ring.id());
    }
    Ok(if ids.is_empty() { vec![DEFAULT_RING_ID] } else { ids.into_iter().collect() })
}
