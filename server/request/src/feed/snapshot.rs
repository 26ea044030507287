//! Fixes one version on all shards, for snapshots and new watches. Concurrent callers share it.
//! A watch of one entity needs a version only on that entity's shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::feed::WATCHES_MAX;
use coracle_proto::peer::ShardCursor;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::ring::Position;
use coracle_proto::v1;
use coracle_storage_env::exec::Exec;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::cursors::Span;
use super::peers::FeedPeers;
use crate::context::RequestContext;
use crate::error;
use crate::fix_version::{FAN_OUT_MAX, fix, fix_everywhere, retry_stale_routes};

/// Timeout of one round. It outlasts an election.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a shard to start its change log, about that of the router's retries for a version.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Callers that wait for the next round: all watches of a node, and as many snapshots. Further ones
/// get `OVERLOADED`.
const WAITING_MAX: usize = 2 * WATCHES_MAX;
/// Retry delay after `OVERLOADED`: longer than a healthy round.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A node's source of versions that are fixed on all shards.
pub struct Snapshots {
    peers: Arc<FeedPeers>,
    exec: Arc<dyn Exec>,
    rounds: Mutex<Rounds>,
    /// Whether all shards had a change log once. Splits and merges keep it so.
    logs_started: AtomicBool,
}

#[derive(Default)]
struct Rounds {
    /// The callers of the next round.
    waiting: Vec<oneshot::Sender<Result<u64, Fault>>>,
    is_running: bool,
}

impl Snapshots {
    /// Creates it. A task runs on `exec` only while callers wait.
    pub fn new(peers: Arc<FeedPeers>, exec: Arc<dyn Exec>) -> Arc<Snapshots> {
        let (rounds, logs_started) = (Mutex::default(), AtomicBool::new(false));
        Arc::new(Snapshots { peers, exec, rounds, logs_started })
    }

    /// Returns a version that is fixed on all shards and covers every write acknowledged before the
    /// call. Callers therefore share the next round, never one under way. If watches are available,
    /// all later changes are in the change logs.
    pub async fn fix(self: &Arc<Self>, deadline: Instant) -> Result<u64, Fault> {
        let version = self.join_next_round()?;
        match timeout_at(deadline, version).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Fault::new(Reason::Draining, "this node is shutting down")),
            Err(_) => Err(error::expired()),
        }
    }

    /// Like [`Snapshots::fix`], but only for the shard of one position.
    pub(super) async fn fix_at(&self, position: u64, deadline: Instant) -> Result<u64, Fault> {
        let (router, ctx) = (self.peers.router(), RequestContext::internal(ROUND_TIMEOUT));
        let attempt = || async {
            let map = router.current_map()?;
            let shard = map.locate(Position(position)).id;
            if !self.logs_started.load(Ordering::Acquire) {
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

    fn join_next_round(self: &Arc<Self>) -> Result<oneshot::Receiver<Result<u64, Fault>>, Fault> {
        let (sender, receiver) = oneshot::channel();
        let mut rounds = self.rounds.lock();
        if rounds.waiting.len() >= WAITING_MAX {
            let message = format!("{WAITING_MAX} snapshots are waiting on this node: retry later");
            return Err(Fault::new(Reason::Overloaded, message).with_retry_after(RETRY_AFTER));
        }
        rounds.waiting.push(sender);
        let was_running = std::mem::replace(&mut rounds.is_running, true);
        drop(rounds);
        if !was_running {
            self.exec.spawn("snapshot", Box::pin(self.clone().run()));
        }
        Ok(receiver)
    }

    async fn run(self: Arc<Self>) {
        while let Some(callers) = self.take_callers() {
            let result = self.round().await;
            let result = result.map_err(|fault| fault.with_outcome(Outcome::NotApplied));
            for caller in callers {
                // The caller may have timed out.
                let _ = caller.send(result.clone());
            }
        }
    }

    fn take_callers(&self) -> Option<Vec<oneshot::Sender<Result<u64, Fault>>>> {
        let mut rounds = self.rounds.lock();
        let mut callers = std::mem::take(&mut rounds.waiting);
        callers.retain(|caller| !caller.is_closed());
        rounds.is_running = !callers.is_empty();
        rounds.is_running.then_some(callers)
    }

    async fn round(&self) -> Result<u64, Fault> {
        let (router, ctx) = (self.peers.router(), RequestContext::internal(ROUND_TIMEOUT));
        if !self.logs_started.load(Ordering::Acquire) && self.peers.check_enabled().is_ok() {
            match retry_stale_routes(router, &ctx, || self.start_logs()).await {
                Ok(()) => self.logs_started.store(true, Ordering::Release),
                // Another node keeps no change log. Reads at the version need none.
                Err(fault) if fault.reason == Reason::Unsupported => {}
                Err(fault) => return Err(fault),
            }
        }
        let fixed = retry_stale_routes(router, &ctx, || fix_everywhere(router, 0, &ctx)).await;
        fixed.map(|(version, _)| version)
    }

    /// Starts the logs that have not started. A version fixed earlier could lie before their start.
    async fn start_logs(&self) -> Result<(), Fault> {
        let map = self.peers.router().current_map()?;
        for shards in map.shards().chunks(FAN_OUT_MAX) {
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
