//! Assembles a node from its env and settings, and orders its startup and shutdown.
//!
//! A node binds its listeners first, so that its addresses are known. Until it is in a cluster
//! (through `init` or `join`), it answers only operators and other nodes. It then opens its log and
//! groups and serves clients.

mod keyspace_cleanup;
mod gauges;
mod persist;
mod catch_up;
mod member;
mod health;
mod shutdown;
mod problems;
mod in_flight;
pub(crate) mod memory;
pub mod data_dir;
pub mod gossip;
pub mod run;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::limits::MESSAGE_BYTES_MAX;
use coracle_proto::peer::{self, KnownNode};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_proto::v1::admin_service_server::AdminServiceServer;
use coracle_proto::v1::cluster_service_server::ClusterServiceServer;
use coracle_proto::v1::kv_service_server::KvServiceServer;
use coracle_raft::host::Host;
use coracle_raft::types::NodeId;
use coracle_storage::exec::Exec;
use coracle_storage::fs::Fs;
use coracle_storage::log::Log;
use coracle_storage::state::Engines;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::clock::{Clock, PeerClocks};
use crate::config::Config;
use crate::control::controller::{self, InitError, InitOptions, PeerCommands};
use crate::identity::{self, ClusterId, Locking};
use crate::metrics::{Build, Metrics};
use crate::net::{Listener, Net};
use crate::rpc::admin::{Admin, Operator, not_initialized};
use crate::rpc::cluster::ClusterApi;
use crate::rpc::health::{Health, reflection};
use crate::rpc::http::Probe;
use crate::rpc::kv::Kv;
use crate::rpc::listener;
use crate::rpc::listener::{ClientListener, ConnectionLimiter};
use crate::rpc::{cluster_check, response_bytes};
use crate::shard_map::MapCache;
use crate::transport::{PeerTransport, Settings};
use data_dir::DataDir;
use gossip::Gossip;
use health::NodeHealth;
use member::{CommandsOverTransport, KeyspacesOfCluster, Member, OpenLog, PeerHandler};

/// The env and settings from which a node is built.
pub struct NodeParts {
    /// Validated settings.
    pub config: Config,
    /// Sockets.
    pub net: Arc<dyn Net>,
    /// Files.
    pub fs: Arc<dyn Fs>,
    /// State stores.
    pub engines: Arc<dyn Engines>,
    /// Tasks, threads, blocking work.
    pub exec: Arc<dyn Exec>,
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Whether the data directory is locked against other processes.
    pub locking: Locking,
    /// Source of all randomness of the node.
    pub seed: u64,
    /// Terminates the process when the log or a store fails, or another process has this identity.
    pub on_fatal: Arc<dyn Fn(String) + Send + Sync>,
}

/// Addresses of a node's listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// gRPC for clients.
    pub client: String,
    /// Other nodes.
    pub peer: String,
    /// Metrics and health.
    pub http: String,
}

/// State shared by all parts of a node.
pub struct NodeContext {
    pub(crate) parts: NodeParts,
    pub(crate) data_dir: Arc<DataDir>,
    pub(crate) map: Arc<MapCache>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) transport: PeerTransport,
    /// Cancelled on a stop request: the node reports not ready and transfers its leaderships.
    pub(crate) leaving: CancellationToken,
    /// Cancelled when the node stops accepting clients and closes connections and streams.
    pub(crate) ending: CancellationToken,
    /// Cancelled after clients have received GOAWAY: long-running requests must resume on other
    /// nodes.
    pub(crate) yielding: CancellationToken,
    /// Cancelled when the node ends.
    pub(crate) stop: CancellationToken,
    member: watch::Sender<Option<Arc<Member>>>,
    /// Log of a copied data directory, parked until the copy is verified.
    unverified_log: Mutex<Option<OpenLog>>,
    rng: Mutex<StdRng>,
    began: Instant,
    /// Serializes bootstraps; concurrent ones would write two plans.
    init: tokio::sync::Mutex<()>,
}

impl NodeContext {
    fn new(parts: NodeParts, data_dir: Arc<DataDir>, addresses: &Addresses) -> Arc<Self> {
        let stop = CancellationToken::new();
        let ending = stop.child_token();
        let mut rng = StdRng::seed_from_u64(parts.seed);
        let in_memory = parts.config.test.in_memory;
        let map = MapCache::new();
        if let Some(kept) = data_dir.map()
            && let Err(error) = map.update_from_proto(&kept)
        {
            tracing::warn!(%error, "ignoring the persisted shard map");
        }
        let clocks = Arc::new(PeerClocks::new(parts.clock.clone()));
        let gossip = Gossip::new(
            (parts.fs.clone(), parts.exec.clone()),
            parts.config.storage.disk_reserve_bytes,
            clocks,
            map.clone(),
            data_dir.clone(),
            parts.on_fatal.clone(),
        );
        let transport = PeerTransport::new(
            settings(&data_dir, &parts.config, addresses, &mut rng),
            parts.net.clone(),
            parts.exec.clone(),
            stop.clone(),
        );
        transport.restore_starts(persist::from_disk(&data_dir.peer_starts()));
        Arc::new(NodeContext {
            parts,
            data_dir,
            map,
            metrics: Metrics::new(&Build {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                engine: if in_memory { "memory" } else { "rocksdb" }.to_owned(),
                // Set by package and image builds.
                git: option_env!("CORACLE_GIT").unwrap_or_default().to_owned(),
                rocksdb: coracle_storage::state::ROCKSDB_VERSION.to_owned(),
            }),
            gossip,
            transport,
            leaving: ending.child_token(),
            ending,
            yielding: stop.child_token(),
            stop,
            member: watch::Sender::new(None),
            unverified_log: Mutex::default(),
            rng: Mutex::new(rng),
            began: Instant::now(),
            init: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn member(&self) -> Option<Arc<Member>> {
        self.member.borrow().clone()
    }

    /// Waits until the node is in a cluster and its groups run.
    async fn started(&self) -> Arc<Member> {
        let mut members = self.member.subscribe();
        let started = members.wait_for(Option::is_some).await;
        started.expect("the sender lives in self").clone().expect("checked by wait_for")
    }

    pub(crate) fn commands(&self) -> Arc<dyn PeerCommands> {
        Arc::new(CommandsOverTransport(self.transport.clone()))
    }

    /// Lists the nodes that `init` would bootstrap a cluster with; they have no ids yet. Empty once
    /// this node is in a cluster.
    fn unjoined_peers(&self) -> Vec<v1::PeerStatus> {
        if self.data_dir.own().is_some() {
            return Vec::new();
        }
        let own = self.transport.own().peer_address;
        let others = self.transport.unjoined().into_iter().map(|known| known.peer_address);
        let others: BTreeSet<String> = others.filter(|address| *address != own).collect();
        let status = |address| v1::PeerStatus { address, connected: true, ..Default::default() };
        others.into_iter().map(status).collect()
    }

    /// Draws a random number; `what` labels it in the trace.
    pub(crate) fn draw(&self, what: &'static str) -> u64 {
        let drawn = self.rng.lock().random();
        tracing::trace!(what, drawn, "a number was drawn");
        drawn
    }
}

#[tonic::async_trait]
impl Operator for NodeContext {
    async fn init(
        &self,
        options: InitOptions,
        deadline: Instant,
    ) -> Result<(v1::ShardMap, Vec<String>), InitError> {
        let _one = self.init.lock().await;
        // A map past its first epoch means that the cluster exists, even if a plan remains.
        if let Some(map) = self.map.current().filter(|map| map.epoch().0 > 1) {
            if map.all_shards().all(|shard| !shard.forming) {
                controller::IdentityStore::drop_plan(&*self.data_dir);
            }
            return Err(InitError::Already);
        }
        let random = {
            let mut rng = self.rng.lock();
            (ClusterId::generate(&mut *rng).as_str().to_owned(), rng.random())
        };
        let commands = self.commands();
        let plan =
            controller::plan_and_adopt(&*commands, &*self.data_dir, options, random, deadline)
                .await?;
        let member = tokio::time::timeout_at(deadline, self.started()).await;
        let member =
            member.map_err(|_| InitError::TimedOut("for this node to start".to_owned()))?;
        member.cluster.bootstrap(&plan, options, deadline).await
    }

    async fn set_read_replicas(
        &self,
        request: v1::SetReadReplicasRequest,
        deadline: Instant,
    ) -> Result<v1::SetReadReplicasResponse, Fault> {
        let member = self.member().ok_or_else(not_initialized)?;
        let set = member.cluster.set_read_replicas(request, deadline).await;
        set.map_err(|done| {
            let reason = Reason::parse(&done.reason).unwrap_or(Reason::NoQuorum);
            Fault::new(reason, done.error)
        })
    }

    async fn elastic(&self, asked: peer::elastic::Kind, deadline: Instant) -> Result<Bytes, Fault> {
        let member = self.member().ok_or_else(not_initialized)?;
        let answered = member.cluster.admin_request(asked, deadline).await;
        answered.map_err(|done| {
            let reason = Reason::parse(&done.reason).unwrap_or(Reason::NoQuorum);
            Fault::new(reason, done.error)
        })
    }

    fn host(&self) -> Option<Arc<Host>> {
        self.member().map(|member| member.host.clone())
    }

    fn cut(&self, nodes: BTreeSet<NodeId>) -> bool {
        self.transport.cut(nodes)
    }

    fn status(&self) -> v1::NodeStatusResponse {
        let known = self.transport.own();
        let space = self.gossip.space();
        let member = self.member();
        v1::NodeStatusResponse {
            node: Some(v1::Node {
                id: known.node,
                address: known.address,
                peer_address: known.peer_address,
                zone: known.zone,
                state: v1::NodeState::Active.into(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                http_address: known.http_address,
                join_nonce: 0,
                weight: 0,
            }),
            cluster_id: self.data_dir.own().map(|own| own.cluster_id).unwrap_or_default(),
            start_count: self.data_dir.own().map_or(known.start_count, |own| own.start_count),
            groups: member
                .iter()
                .flat_map(|member| member.cluster.replica_statuses(true))
                .collect(),
            peers: {
                let peers = self.transport.status().into_iter().map(peer_status);
                peers.chain(self.unjoined_peers()).collect()
            },
            disk_free_bytes: space.map_or(0, |space| space.free_bytes),
            disk_total_bytes: space.map_or(0, |space| space.total_bytes),
            log_bytes: member.as_ref().map_or(0, |member| member.log.stats().bytes_on_disk),
            recovering: {
                let trouble = self.gossip.rollback().wait_reason().into_iter();
                trouble.chain(member.iter().flat_map(|member| damages(member))).collect()
            },
            uptime_ms: self.began.elapsed().as_millis() as u64,
            draining: self.leaving.is_cancelled(),
            problems: self.problems(),
        }
    }
}

fn damages(member: &Member) -> Vec<String> {
    let one = |damage: &coracle_storage::log::Damage| {
        let file = damage.file.display();
        format!("replica {}: {file} at {}: {}", damage.replica.0, damage.offset, damage.why)
    };
    // Skip replicas that have been removed since.
    let is_there = |damage: &&coracle_storage::log::Damage| {
        !member.log.was_destroyed(damage.replica).unwrap_or(false)
    };
    member.recovering.iter().filter(is_there).map(one).chain(member.host.failed()).collect()
}

fn peer_status(status: crate::transport::PeerStatus) -> v1::PeerStatus {
    v1::PeerStatus {
        node: status.known.node,
        address: status.known.peer_address,
        // The other lanes are dialled when they are first needed.
        connected: status.dialled.contains(&crate::transport::Connection::Control),
        silent_ms: status.silence.map_or(u64::MAX, |silence| silence.as_millis() as u64),
    }
}

/// A running node.
pub struct Node {
    ctx: Arc<NodeContext>,
    front: Arc<ClientListener>,
    addresses: Addresses,
}

impl Node {
    /// Starts a node. Returns once it listens; the health checks report when it serves.
    pub async fn start(parts: NodeParts) -> Result<Node, String> {
        let config = parts.config.clone();
        let dir: &Path = &config.node.data_dir;
        let open = || DataDir::open(parts.fs.clone(), dir, parts.locking);
        let data_dir = match open() {
            // Even startup needs some free space.
            Err(identity::Error::Full { .. })
                if Log::release_spare(&*parts.fs, &dir.join("log")) =>
            {
                open()
            }
            data_dir => data_dir,
        };
        let data_dir = data_dir.map_err(|error| error.to_string())?;
        let client = listen(&*parts.net, &config.listen.client, "listen.client").await?;
        let peer = listen(&*parts.net, &config.listen.peer, "listen.peer").await?;
        let http = listen(&*parts.net, &config.listen.http, "listen.http").await?;
        let addresses = Addresses {
            client: advertised(&client.local_address(), &config.listen.advertise_client),
            peer: advertised(&peer.local_address(), &config.listen.advertise_peer),
            http: http.local_address(),
        };
        let ctx = NodeContext::new(parts, data_dir, &addresses);
        let exec = ctx.parts.exec.clone();
        let stop = ctx.stop.clone();
        let (health, health_server) = Health::new().await;
        let (v1, v1alpha) = reflection();
        let common = Routes::new(health_server).add_service(v1).add_service(v1alpha);
        let age = config.limits.connection_age.map(|age| (age, ctx.draw("connection ages")));
        let limiter = ConnectionLimiter::new(config.limits.connections, ctx.parts.fs.clone());
        let settings = listener::Settings { limiter, age, ending: ctx.ending.clone() };
        let starting = refusing(common.clone(), still_starting);
        let (front, accept) = ClientListener::new(client, settings, exec.clone(), starting);
        let front = Arc::new(front);
        exec.spawn("client listener", Box::pin(accept));
        let probe = Arc::new(NodeHealth(ctx.clone()));
        let metrics = crate::rpc::http::serve(http, probe.clone(), exec.clone(), stop);
        exec.spawn("http listener", Box::pin(metrics));
        exec.spawn("health", Box::pin(async move { probe.publish(health).await }));
        let own = ctx.data_dir.own();
        let log = own.map(|own| member::open_log(own.start_count, &ctx)).transpose();
        let log = log.inspect_err(|_| ctx.stop.cancel())?;
        // Connect before any replica runs, so that peers can report a rollback before the replicas
        // vote.
        let answers = Arc::new(PeerHandler(ctx.clone()));
        ctx.transport.start(peer, answers, ctx.gossip.clone());
        exec.spawn("count on", Box::pin(ctx.clone().publish_start_count()));
        if ctx.data_dir.is_unverified() && !ctx.data_dir.others().is_empty() {
            // The peers must verify the copy first.
            *ctx.unverified_log.lock() = log;
        } else if let Some(log) = log {
            let begun = Member::resume(log, &ctx).await;
            let member = begun.inspect_err(|_| ctx.stop.cancel())?;
            ctx.activate(member, &front, common.clone());
        }
        for seed in &config.cluster.join {
            let seed = seed.to_string();
            if seed != addresses.peer {
                ctx.transport.dial_seed(&seed);
            }
        }
        let serving = ctx.clone();
        let to_clients = front.clone();
        exec.spawn("node", Box::pin(async move { serving.run(&to_clients, common).await }));
        Ok(Node { ctx, front, addresses })
    }

    /// Returns the listeners' addresses.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the node's membership and status.
    pub fn status(&self) -> v1::NodeStatusResponse {
        self.ctx.status()
    }

    /// Waits up to 30 s until the replicas have caught up after a restart and can be elected.
    /// Returns immediately if the node is not in a cluster.
    pub async fn ready(&self) {
        if let Some(member) = self.ctx.member() {
            member.starting.done().await;
        }
    }

    /// Checks liveness, as `/livez` does. The error describes the failure.
    pub fn live(&self) -> Result<(), String> {
        NodeHealth(self.ctx.clone()).live()
    }

    /// Returns the node's groups once it is in a cluster. For test harnesses.
    pub fn host(&self) -> Option<Arc<Host>> {
        self.ctx.member().map(|member| member.host.clone())
    }

    /// Returns the cached shard map. For test harnesses.
    pub fn map(&self) -> Option<Arc<ShardMap>> {
        self.ctx.member().and_then(|member| member.cluster.map.current())
    }

    /// Stops immediately. Acknowledged writes are safe in the log.
    pub async fn stop(&self) {
        self.ctx.stop.cancel();
        if let Some(member) = self.ctx.member.send_replace(None) {
            member.host.shutdown().await;
            member.log.close();
        }
        self.ctx.transport.stopped().await;
        if let Some((log, _)) = self.ctx.unverified_log.lock().take() {
            log.close();
        }
        // The node acknowledges nothing from here on, so a copy of the directory is complete.
        self.ctx.save_peer_starts();
        self.ctx.data_dir.record_stop();
    }
}

async fn listen(
    net: &dyn Net,
    address: &std::net::SocketAddr,
    key: &str,
) -> Result<Box<dyn Listener>, String> {
    net.listen(&address.to_string()).await.map_err(|error| {
        format!(
            "cannot listen at {address} ({key}): {error}. Stop the process that uses it, or \
             choose another address"
        )
    })
}

fn advertised(bound: &str, advertise: &Option<crate::config::Address>) -> String {
    advertise.as_ref().map_or_else(|| bound.to_owned(), ToString::to_string)
}

fn settings(
    data_dir: &DataDir,
    config: &Config,
    addresses: &Addresses,
    rng: &mut StdRng,
) -> Settings {
    let own = data_dir.own();
    Settings {
        cluster_id: own.as_ref().map(|own| own.cluster_id.clone()).unwrap_or_default(),
        own: KnownNode {
            node: own.as_ref().map_or(0, |own| own.node.0),
            peer_address: addresses.peer.clone(),
            address: addresses.client.clone(),
            zone: config.node.zone.clone(),
            start_count: own.as_ref().map_or(1, |own| own.start_count),
            http_address: addresses.http.clone(),
            incarnation: rng.random_range(1..u64::MAX),
        },
        known: data_dir.known(),
        seed: rng.random(),
        fault_injection: config.test.fault_injection,
    }
}

/// Builds the error that sends clients to another node during log replay. It is not `TOO_STALE`, on
/// which first-release clients do not retry shard map and admin requests elsewhere.
fn still_starting() -> Fault {
    Fault::new(
        Reason::NotLeader,
        "this node has just started and is replaying its log: try another node",
    )
}

/// Makes all methods outside `routes` fail with `why` instead of `UNIMPLEMENTED`.
fn refusing(routes: Routes, why: fn() -> Fault) -> Routes {
    let refuse = async move || tonic::Status::from(why()).into_http::<axum::body::Body>();
    Routes::from(routes.into_axum_router().fallback(refuse))
}

impl NodeContext {
    /// Runs the node: waits until it is in a cluster, then acts as a member until it stops. The
    /// `common` routes are served in both phases.
    async fn run(self: Arc<Self>, front: &ClientListener, common: Routes) {
        let member = match self.member() {
            Some(member) => member,
            None => match self.clone().wait_for_cluster(front, common).await {
                Some(member) => member,
                None => return,
            },
        };
        self.metrics.identify(&member.own.node.to_string(), &self.parts.config.node.zone);
        let keeping = self.clone();
        self.parts.exec.spawn("keep map", Box::pin(async move { keeping.persist_maps().await }));
        self.persist_peer_starts().await;
    }

    /// Activates membership. Installs the client routes first, so that any client that learns of
    /// the node is served.
    fn activate(self: &Arc<Self>, member: Arc<Member>, front: &ClientListener, common: Routes) {
        let keyspaces = Arc::new(KeyspacesOfCluster(member.cluster.clone()));
        let limit = MESSAGE_BYTES_MAX;
        let routes = common
            .add_service(
                KvServiceServer::new(Kv::new(member.router.clone(), self.parts.exec.clone()))
                    .max_decoding_message_size(limit)
                    .max_encoding_message_size(limit),
            )
            .add_service(
                ClusterServiceServer::new(ClusterApi::new(member.router.clone(), keyspaces))
                    .max_encoding_message_size(limit),
            )
            .add_service(AdminServiceServer::new(Admin(self.clone())));
        let routes = cluster_check::only(routes, &member.own.cluster_id);
        front.serve(response_bytes::counted(routes, member.router.admission()));
        self.member.send_replace(Some(member));
    }

    /// Serves operators and other nodes until this node is in a cluster.
    async fn wait_for_cluster(
        self: Arc<Self>,
        front: &ClientListener,
        common: Routes,
    ) -> Option<Arc<Member>> {
        let admin = AdminServiceServer::new(Admin(self.clone()));
        // A node on a copied directory has a cluster, but waits for the copy to be verified.
        let why = if self.data_dir.own().is_some() { still_starting } else { not_initialized };
        front.serve(refusing(common.clone().add_service(admin), why));
        let ended = self.stop.child_token();
        let (joining, stop) = (self.clone(), ended.clone());
        let join = async move {
            let fresh = joining.draw("join nonce") | 1;
            let (data_dir, (answer, kept)) =
                (joining.data_dir.clone(), tokio::sync::oneshot::channel());
            joining.parts.exec.blocking(Box::new(move || {
                let _ = answer.send(data_dir.join_nonce(fresh));
            }));
            let commands = joining.commands();
            match kept.await {
                Ok(Ok(nonce)) => {
                    controller::join_cluster(&*commands, &*joining.data_dir, nonce, stop).await;
                }
                Ok(Err(error)) => tracing::error!(error, "this node cannot join automatically"),
                Err(_) => {}
            }
        };
        self.parts.exec.spawn("join", Box::pin(join));
        let own = tokio::select! {
            () = self.stop.cancelled() => return None,
            own = self.data_dir.joined() => own,
        };
        let member = match Member::begin(own.clone(), &self).await {
            Ok(member) => member,
            Err(_) if self.stop.is_cancelled() => return None,
            Err(error) => {
                (self.parts.on_fatal)(error);
                return None;
            }
        };
        self.transport.set_identity(&own.cluster_id, own.node);
        self.activate(member.clone(), front, common);
        ended.cancel();
        Some(member)
    }
}
