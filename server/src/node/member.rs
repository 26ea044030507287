//! Assembles the components of a cluster member: log, groups, records and router.
//!
//! They start only once the node has an identity, because a log without one could not be attributed
//! to a node.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_proto::peer::{self, GroupMessage, KnownNode};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::lease::Timing;
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use coracle_raft::observer::{self, Observer};
use coracle_raft::types::NodeId;
use coracle_storage::fs::Fs;
use coracle_storage::log::{Damage, Log, Recovery};
use coracle_storage::{Error, LogOptions, ReplicaId};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;

use super::catch_up::CatchUp;
use super::{NodeContext, NodeParts, keyspace_cleanup};
use crate::control::controller::{
    CommandError, CommandTarget, Controller, Failpoints, PeerCommands,
};
use crate::control::records::Records;
use crate::load::Loads;
use crate::metrics::{Metrics, ReadCounters, ReadServed, Stage, Stages};
use crate::node::data_dir::NodeIdentity;
use crate::node::gossip::LeaderClock;
use crate::node::gossip::rollback::LOST;
use crate::node::memory::MemoryShares;
use crate::request::admission::{Admission, RequestContext};
use crate::request::router::{self, ForwardError, Forwarder, RequestIds, Router};
use crate::rpc::cluster::Keyspaces;
use crate::transport::{Inbound, PeerTransport};

/// A node in a cluster.
pub(crate) struct Member {
    /// Its identity.
    pub(crate) own: NodeIdentity,
    /// Its groups.
    pub(crate) host: Arc<Host>,
    /// Its log.
    pub(crate) log: Log,
    /// The controller, which completes bootstrap and reconciles the records.
    pub(crate) cluster: Arc<Controller>,
    /// The request path.
    pub(crate) router: Arc<Router>,
    /// Replicas found corrupt at startup; they do not run.
    pub(crate) recovering: Vec<Damage>,
    /// Catch-up progress of the replicas after a restart.
    pub(crate) starting: Arc<CatchUp>,
}

impl Member {
    /// Starts a node that just joined, or one on a copied directory once the copy is verified.
    pub(crate) async fn begin(
        own: NodeIdentity,
        ctx: &Arc<NodeContext>,
    ) -> Result<Arc<Self>, String> {
        let rollback = ctx.gossip.rollback();
        if let Some(trouble) = rollback.wait_reason() {
            tracing::warn!("{trouble}");
            tokio::select! {
                () = ctx.stop.cancelled() => return Err("the node is stopping".to_owned()),
                () = rollback.wait_until_resolved() => {}
            }
        }
        let opened = ctx.unverified_log.lock().take();
        let log = match opened {
            Some(log) => log,
            None => {
                tracing::info!(node = %own.node, cluster = own.cluster_id, "joined a cluster");
                open_log(own.start_count, ctx)?
            }
        };
        Self::resume(log, ctx).await
    }

    /// Starts a member whose data directory needs no further verification.
    pub(crate) async fn resume(log: OpenLog, ctx: &Arc<NodeContext>) -> Result<Arc<Self>, String> {
        ctx.data_dir.mark_verified().map_err(|error| error.to_string())?;
        // The start count may have been raised meanwhile.
        let own = ctx.data_dir.own().ok_or("the node is in no cluster")?;
        Self::start(own, log, ctx).await
    }

    /// Opens every replica and spawns the background tasks.
    async fn start(
        own: NodeIdentity,
        (log, recovery): OpenLog,
        ctx: &Arc<NodeContext>,
    ) -> Result<Arc<Self>, String> {
        let parts = &ctx.parts;
        for damage in &recovery.recovering {
            tracing::error!(
                replica = damage.replica.0, file = %damage.file.display(), offset = damage.offset,
                why = %damage.why, "a replica's log is damaged: it does not run"
            );
        }
        let clock = Arc::new(LeaderClock::new(ctx.gossip.clone()));
        let opened = Arc::new(AtomicBool::new(false));
        let transport = GatedTransport { transport: ctx.transport.clone(), all: opened.clone() };
        let host = new_host(ctx, log.clone(), clock.clone(), (own.start_count, transport));
        // Register the host first, then read the lost replicas, so that a concurrently detected
        // rollback is not missed.
        ctx.gossip.rollback().set_host(host.clone());
        host.quarantine(&ctx.data_dir.starts().lost, LOST).await;
        host.open_all(&recovery).await.map_err(|error| error.to_string())?;
        opened.store(true, Ordering::Release);
        ctx.gossip.set_host(host.clone());
        let records =
            Arc::new(Records::new(host.clone(), clock.clone(), ctx.draw("records client")));
        let cluster = Arc::new(Controller {
            host: host.clone(),
            records,
            map: ctx.map.clone(),
            commands: ctx.commands(),
            membership: ctx.data_dir.clone(),
            created: Mutex::default(),
            acked_maps: Mutex::default(),
            observed: Mutex::default(),
            failpoints: Failpoints::new(parts.config.test.hold_steps, parts.exec.clone()),
            started: tokio::time::Instant::now(),
            loads: Loads::new(),
            space: {
                let gossip = ctx.gossip.clone();
                Arc::new(move || gossip.space())
            },
            disk_reserve: ctx.gossip.reserve_bytes(),
        });
        let router = new_router(ctx, own.node, &cluster, clock);
        let (reconciled, stop) = (cluster.clone(), ctx.stop.clone());
        parts.exec.spawn("reconcile", Box::pin(async move { reconciled.reconcile(stop).await }));
        let (settled, stop) = (cluster.clone(), ctx.stop.clone());
        let settle = async move { settled.reconcile_keyspaces(stop).await };
        parts.exec.spawn("settle keyspaces", Box::pin(settle));
        let emptied = keyspace_cleanup::run(cluster.clone(), router.clone(), ctx.stop.clone());
        parts.exec.spawn("deleted keyspaces", Box::pin(emptied));
        let (controller, stop) = (cluster.clone(), ctx.stop.clone());
        parts
            .exec
            .spawn("replicas", Box::pin(async move { controller.run_control_loops(stop).await }));
        let (rollback, stop) = (ctx.gossip.rollback().clone(), ctx.stop.clone());
        parts.exec.spawn("lost replicas", Box::pin(rollback.remove_lost(stop)));
        let yields = ctx.gossip.clone().shed_leaderships(ctx.stop.clone());
        parts.exec.spawn("nearly full disk", Box::pin(yields));
        let starting = spawn_catch_up(ctx, &host, &router);
        let recovering = recovery.recovering;
        Ok(Arc::new(Self { own, host, log, cluster, router, recovering, starting }))
    }
}

/// Spawns the task that waits for the existing replicas to catch up.
fn spawn_catch_up(ctx: &Arc<NodeContext>, host: &Arc<Host>, router: &Router) -> Arc<CatchUp> {
    let groups = host.groups();
    let starting = CatchUp::new(groups.len());
    let admission = router.admission().clone();
    admission.set_starting(!groups.is_empty());
    let wait = starting.clone().run(host.clone(), groups, admission, ctx.stop.clone());
    ctx.parts.exec.spawn("starting", Box::pin(wait));
    starting
}

/// Transport that sends nothing until all groups are open. The node serves no requests before that,
/// so a replica elected earlier would be an unavailable leader.
struct GatedTransport {
    transport: PeerTransport,
    all: Arc<AtomicBool>,
}

impl Transport for GatedTransport {
    fn ask(
        &self,
        to: Address,
        lane: Lane,
        question: Bytes,
        timeout: std::time::Duration,
    ) -> ResponseFuture {
        if self.all.load(Ordering::Acquire) {
            return self.transport.ask(to, lane, question, timeout);
        }
        let why = "this node is still starting".to_owned();
        Box::pin(std::future::ready(Err(TransportError::NotSent(why))))
    }
}

fn new_host(
    ctx: &Arc<NodeContext>,
    log: Log,
    clock: Arc<LeaderClock>,
    (start_count, transport): (u64, GatedTransport),
) -> Arc<Host> {
    let parts = &ctx.parts;
    let on_fatal = parts.on_fatal.clone();
    Host::new(HostOptions {
        shards: parts.config.node.data_dir.join("shards"),
        timing: timing(parts),
        log,
        log_budget: LogBudget {
            disk_bytes: parts.config.storage.log_bytes_target,
            index_bytes: MemoryShares::of(parts.config.storage.memory_budget).log_index_bytes,
        },
        engines: parts.engines.clone(),
        exec: parts.exec.clone(),
        clock,
        transport: Arc::new(transport),
        observer: Arc::new(GroupMetrics {
            stages: ctx.metrics.stages(),
            reads: ctx.metrics.reads(),
            metrics: ctx.metrics.clone(),
        }),
        incarnation: start_count,
        stop: ctx.stop.clone(),
        on_hang: Arc::new(move || on_fatal("the log's disk hangs".to_owned())),
    })
}

fn new_router(
    ctx: &Arc<NodeContext>,
    node: NodeId,
    cluster: &Arc<Controller>,
    clock: Arc<LeaderClock>,
) -> Arc<Router> {
    let config = &ctx.parts.config;
    let limits = &config.limits;
    Router::new(router::RouterParts {
        node,
        map: ctx.map.clone(),
        source: Arc::new(MapFromPeers(cluster.clone())),
        host: cluster.host.clone(),
        forwarder: Arc::new(ForwardOverTransport(ctx.transport.clone())),
        clock: clock.clone(),
        gate: ctx.gossip.clone(),
        ids: RequestIds::new(ctx.draw("request ids"), clock),
        admission: Admission::new(
            limits.requests_in_flight,
            limits.request_bytes_in_flight,
            ctx.yielding.clone(),
        ),
        metrics: ctx.metrics.clone(),
        loads: cluster.loads.clone(),
        slow: config.observability.slow_request.unwrap_or(std::time::Duration::MAX),
    })
}

fn timing(parts: &NodeParts) -> Timing {
    let raft = &parts.config.raft;
    Timing {
        heartbeat: raft.heartbeat_interval,
        election_min: raft.election_timeout_min,
        election_max: raft.election_timeout_max,
    }
}

/// An opened log and its recovery result.
pub(crate) type OpenLog = (Log, Recovery);

/// Opens the log and records this start. Only then may the node contact its peers.
pub(crate) fn open_log(start_count: u64, ctx: &Arc<NodeContext>) -> Result<OpenLog, String> {
    let parts = &ctx.parts;
    let dir = parts.config.node.data_dir.join("log");
    check_log_is_there(&*parts.fs, &parts.config.node.data_dir, start_count)?;
    let on_fatal = parts.on_fatal.clone();
    let options = LogOptions {
        segment_bytes: parts.config.storage.log_segment_bytes,
        log_bytes_target: parts.config.storage.log_bytes_target,
        cache_bytes: MemoryShares::of(parts.config.storage.memory_budget).log_cache_bytes,
        salt: ctx.data_dir.salt(ctx.draw("log salt"))?,
        on_fatal: Arc::new(move |error: &Error| on_fatal(error.to_string())),
        on_sync: {
            let (metrics, stages) = (ctx.metrics.clone(), ctx.metrics.stages());
            Arc::new(move |took| {
                metrics.log_fsync_duration_seconds.observe(took.as_secs_f64());
                stages.observe(Stage::LogSync, took);
            })
        },
        ..LogOptions::default()
    };
    let opened = Log::open(parts.fs.clone(), parts.exec.clone(), &dir, options);
    let (log, recovery) = opened.map_err(|error| error.to_string())?;
    let incarnation = ctx.transport.own().incarnation;
    let begun = ctx.data_dir.begin(incarnation, recovery.last_batch, &recovery.replicas);
    begun.map_err(|error| error.to_string())?;
    Ok((log, recovery))
}

/// Rejects a restart with replicas but no log. The node would have forgotten its votes and could
/// vote twice.
fn check_log_is_there(fs: &dyn Fs, data_dir: &Path, start_count: u64) -> Result<(), String> {
    let log = data_dir.join("log");
    let replicas = files_in(fs, &data_dir.join("shards"))?;
    if start_count > 1 && replicas > 0 && files_in(fs, &log)? == 0 {
        return Err(format!(
            "{}: the log is gone, but {replicas} replicas exist: their votes and entries are \
             lost. Restore the directory, or remove the whole data directory and start it as \
             a new node",
            log.display()
        ));
    }
    Ok(())
}

/// Counts a directory's entries; 0 if it does not exist. I/O errors are returned.
fn files_in(fs: &dyn Fs, dir: &Path) -> Result<usize, String> {
    let files = match fs.try_exists(dir) {
        Ok(true) => fs.read_dir(dir).map(|files| files.len()),
        Ok(false) => Ok(0),
        Err(error) => Err(error),
    };
    files.map_err(|error| format!("{}: {error}", dir.display()))
}

/// Handler of requests from other nodes, also before this node is in a cluster.
pub(crate) struct PeerHandler(pub(crate) Arc<NodeContext>);

impl Inbound for PeerHandler {
    fn question(
        &self,
        from: NodeId,
        question: GroupMessage,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let Some(member) = self.0.member() else {
            return std::future::ready(Err("this node is still starting".to_owned())).boxed();
        };
        let (shard, replica) = (ShardId(question.shard), ReplicaId(question.to_replica));
        if !self.0.gossip.accepts(shard, &question.body) {
            let why =
                "this node's disk is nearly full and the other voters have free space".to_owned();
            return std::future::ready(Err(why)).boxed();
        }
        let answer = member.host.handle_request(from, shard, replica, question.body);
        answer.map(|answer| answer.map_err(|error| error.to_string())).boxed()
    }

    fn forward(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        match self.0.member() {
            Some(member) => member.router.serve_forwarded(from, body),
            None => std::future::ready(Ok(not_serving_yet())).boxed(),
        }
    }

    fn command(&self, _from: KnownNode, command: Kind) -> BoxFuture<'static, Kind> {
        let ctx = self.0.clone();
        async move {
            let done = match (ctx.member(), command) {
                (Some(member), command) => member.cluster.handle_command(command).await,
                (None, Kind::Adopt(adopt)) => {
                    use crate::control::controller::IdentityStore as _;
                    let error = ctx.data_dir.adopt(&adopt).err().unwrap_or_default();
                    peer::CommandDone { error, ..Default::default() }
                }
                (None, Kind::Probe(probe)) => {
                    use crate::control::controller::IdentityStore as _;
                    let plan = probe.plan.then(|| ctx.data_dir.plan()).flatten();
                    peer::CommandDone { body: plan.unwrap_or_default(), ..Default::default() }
                }
                (None, _) => peer::CommandDone {
                    error: "this node is still starting".to_owned(),
                    ..Default::default()
                },
            };
            Kind::Done(done)
        }
        .boxed()
    }
}

/// Builds the response to a request forwarded before the replicas are open. A transport error would
/// leave a write's outcome unknown.
fn not_serving_yet() -> Bytes {
    let fault = Fault::new(Reason::NotLeader, "this node is still starting");
    router::pipelined(0, Err(fault)).encode_to_vec().into()
}

/// Observer that records group events as metrics.
struct GroupMetrics {
    stages: Stages,
    reads: ReadCounters,
    metrics: Arc<Metrics>,
}

impl Observer for GroupMetrics {
    fn stage(&self, stage: observer::Stage, took: std::time::Duration) {
        let stage = match stage {
            observer::Stage::Queue => Stage::Queue,
            observer::Stage::Propose => Stage::Propose,
            observer::Stage::Replicate => Stage::Replicate,
            observer::Stage::Apply => Stage::Apply,
        };
        self.stages.observe(stage, took);
    }

    fn elected(&self) {
        self.metrics.raft_elections.inc();
    }

    fn read_indexes(&self, transport: observer::ReadPath, reads: usize) {
        let how = match transport {
            observer::ReadPath::Lease => ReadServed::Lease,
            observer::ReadPath::Quorum => ReadServed::Heartbeats,
            observer::ReadPath::Asked => ReadServed::Asked,
            observer::ReadPath::Known => ReadServed::Bounded,
        };
        self.reads.count(how, reads as u64);
    }
}

struct ForwardOverTransport(PeerTransport);

impl Forwarder for ForwardOverTransport {
    fn forward(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>> {
        let answer = self.0.forward(to, body, timeout);
        let answer = answer.map(|answer| {
            answer.map_err(|error| match error {
                TransportError::NotSent(why) => ForwardError::NotSent(why),
                other => ForwardError::Lost(other.to_string()),
            })
        });
        answer.boxed()
    }
}

/// Shard map source that rereads the local meta replica, if there is one. The controller pushes
/// maps to all nodes anyway.
struct MapFromPeers(Arc<Controller>);

impl crate::shard_map::MapSource for MapFromPeers {
    fn refresh(&self) -> BoxFuture<'static, ()> {
        let cluster = self.0.clone();
        async move {
            if let Some(snapshot) = cluster.records.local().await
                && let Err(error) = cluster.map.update_from_proto(&snapshot.map)
            {
                tracing::error!(%error, "the stored shard map is invalid");
            }
        }
        .boxed()
    }
}

/// Cluster commands over the transport.
pub(crate) struct CommandsOverTransport(pub(crate) PeerTransport);

impl PeerCommands for CommandsOverTransport {
    fn command(
        &self,
        to: CommandTarget,
        command: Kind,
        timeout: std::time::Duration,
    ) -> BoxFuture<'static, Result<peer::CommandDone, CommandError>> {
        let target = match to {
            CommandTarget::Node(node) => crate::transport::Target::Node(node),
            CommandTarget::Address(address) => crate::transport::Target::Address(address),
        };
        let answer = self.0.command(target, command, timeout);
        let done = |kind| match kind {
            Ok(Kind::Done(done)) => Ok(done),
            Ok(_) => {
                let why = "received a command instead of a response".to_owned();
                Err(CommandError { why, was_sent: true })
            }
            Err(error) => {
                let was_sent = !matches!(error, TransportError::NotSent(_));
                Err(CommandError { why: error.to_string(), was_sent })
            }
        };
        answer.map(done).boxed()
    }

    fn own(&self) -> KnownNode {
        self.0.own()
    }

    fn known(&self) -> Vec<KnownNode> {
        let mut known = self.0.peers();
        let own = self.0.own();
        if own.node != 0 {
            known.push(own);
        }
        known
    }

    fn since_contact(&self, node: NodeId) -> Option<std::time::Duration> {
        if self.0.own().node == node.0 {
            return Some(std::time::Duration::ZERO);
        }
        self.0.silence(node)
    }

    fn forget(&self, node: NodeId) {
        self.0.forget(node);
    }

    fn seed_members(&self) -> Vec<KnownNode> {
        self.0.join_targets()
    }

    fn unjoined_nodes(&self) -> Vec<KnownNode> {
        let mut strangers = self.0.unjoined();
        let own = self.0.own();
        if own.node == 0 {
            strangers.push(own);
        }
        strangers
    }
}

/// Creates and changes keyspaces through the meta group's leader.
pub(crate) struct KeyspacesOfCluster(pub(crate) Arc<Controller>);

impl Keyspaces for KeyspacesOfCluster {
    fn create(
        &self,
        request: v1::CreateKeyspaceRequest,
        call: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let cluster = self.0.clone();
        let deadline = Instant::now() + call.remaining();
        async move { cluster.create_keyspace(request, deadline).await.map_err(not_done) }.boxed()
    }

    fn update(
        &self,
        request: v1::UpdateKeyspaceRequest,
        call: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let cluster = self.0.clone();
        let deadline = Instant::now() + call.remaining();
        async move { cluster.update_keyspace(request, deadline).await.map_err(not_done) }.boxed()
    }

    fn delete(
        &self,
        request: v1::DeleteKeyspaceRequest,
        call: RequestContext,
    ) -> BoxFuture<'static, Result<v1::Keyspace, Fault>> {
        let cluster = self.0.clone();
        let deadline = Instant::now() + call.remaining();
        async move { cluster.delete_keyspace(request, deadline).await.map_err(not_done) }.boxed()
    }
}

fn not_done(done: peer::CommandDone) -> Fault {
    Fault::new(Reason::parse(&done.reason).unwrap_or(Reason::NoQuorum), done.error)
}

#[cfg(test)]
mod tests {
    use coracle_proto::reason::Outcome;
    use coracle_storage::RealFs;

    use super::*;

    #[test]
    fn missing_or_unreadable_log_prevents_startup() {
        let dir = tempfile::tempdir().expect("a directory");
        let check = |dir: &Path, start| check_log_is_there(&RealFs, dir, start);
        assert_eq!(check(dir.path(), 9), Ok(()), "it was never in a cluster");
        RealFs.create_dir_all(&dir.path().join("shards/7")).expect("a replica");
        assert_eq!(check(dir.path(), 1), Ok(()), "first start");
        assert!(check(dir.path(), 2).is_err_and(|why| why.contains("the log is gone")));
        RealFs.create_dir_all(&dir.path().join("log/1")).expect("a log");
        assert_eq!(check(dir.path(), 2), Ok(()));
        // The name is too long, which causes an I/O error.
        assert!(check(&dir.path().join("d".repeat(300)), 2).is_err());
    }

    #[test]
    fn a_write_that_meets_a_starting_node_was_not_applied() {
        let response = v1::PipelineResponse::decode(not_serving_yet()).expect("a response");
        let Some(v1::pipeline_response::Result::Error(error)) = response.result else {
            panic!("expected an error, got {response:?}")
        };
        let fault = Fault::from_pipeline(&error);
        assert_eq!((fault.reason, fault.outcome), (Reason::NotLeader, Outcome::NotApplied));
    }
}
