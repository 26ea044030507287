//! Holds the env, settings and state that all parts of a node share.

use std::sync::Arc;

use coracle_backup::{Buckets, Keys};
use coracle_proto::peer::{self, KnownNode};
use coracle_proto::v1::StoredRecovery;
use coracle_raft::lease::Timing;
use coracle_raft::types::NodeId;
use coracle_server_base::clock::{Clock, PeerClocks};
use coracle_server_base::config::Config;
use coracle_server_base::identity::{Locking, PeerStarts, Start};
use coracle_server_base::lateness::Lateness;
use coracle_server_base::metrics::{Build, Metrics};
use coracle_server_base::net::Net;
use coracle_server_base::shard_map::MapCache;
use coracle_server_control::PeerCommands;
use coracle_server_security::access::{Access, AccessParts, Protection};
use coracle_server_security::audit::Audit;
use coracle_server_security::tls::Tls;
use coracle_storage::state::Engines;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use futures_util::FutureExt;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::adapters::CommandsOverTransport;
use super::at_rest::AtRest;
use super::data_dir::DataDir;
use super::entry_times::EntryTimes;
use super::gossip::Gossip;
use super::member::{Member, OpenLog};
use super::planned_stops::PlannedStops;
use super::vitals::Vitals;
use crate::transport::{PeerTransport, Settings};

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
    /// The encryption of `fs`, `engines` and the log.
    pub at_rest: AtRest,
    /// Object storage for backups.
    pub buckets: Arc<dyn Buckets>,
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
pub(crate) struct NodeContext {
    pub(crate) parts: NodeParts,
    pub(crate) data_dir: Arc<DataDir>,
    pub(crate) map: Arc<MapCache>,
    pub(crate) metrics: Arc<Metrics>,
    pub(super) lateness: Arc<Lateness>,
    pub(super) vitals: Arc<Vitals>,
    pub(super) planned_stops: PlannedStops,
    pub(super) entry_times: Arc<EntryTimes>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) transport: PeerTransport,
    /// `None` on a node without credentials.
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) access: Arc<Access>,
    /// The keys in the files of `backup.keys`.
    pub(super) backup_keys: Keys,
    /// Cancelled when the audit log has written its last event.
    pub(super) audit_closed: CancellationToken,
    /// Cancelled on a stop request: the node reports not ready and transfers its leaderships.
    pub(crate) draining: CancellationToken,
    /// Cancelled when the node stops accepting clients and closes connections and streams.
    pub(crate) closing: CancellationToken,
    /// Cancelled after clients have received GOAWAY: long-running requests must resume on other
    /// nodes.
    pub(crate) interrupting: CancellationToken,
    /// Cancelled when the node ends.
    pub(crate) stop: CancellationToken,
    pub(super) member: watch::Sender<Option<Arc<Member>>>,
    /// Log of a copied data directory, parked until the copy is verified.
    pub(super) unverified_log: Mutex<Option<OpenLog>>,
    /// Copy of the file `RECOVERY`.
    pub(super) recovery: Mutex<StoredRecovery>,
    /// Why the node could not start again; see `restart_check`.
    pub(super) restart_obstacle: Mutex<Option<String>>,
    pub(super) rng: Mutex<StdRng>,
    pub(super) started_at: Instant,
    /// Serializes bootstraps; concurrent ones would write two plans.
    pub(super) init_lock: tokio::sync::Mutex<()>,
}

impl NodeContext {
    pub(super) fn new(
        parts: NodeParts,
        data_dir: Arc<DataDir>,
        addresses: &Addresses,
        (tls, audit): (Option<Arc<Tls>>, Arc<Audit>),
        backup_keys: Keys,
    ) -> Arc<Self> {
        let stop = CancellationToken::new();
        let closing = stop.child_token();
        let mut rng = StdRng::seed_from_u64(parts.seed);
        let map = MapCache::new();
        if let Some(persisted) = data_dir.map()
            && let Err(error) = map.update_from_proto(&persisted)
        {
            tracing::warn!(%error, "ignoring the persisted shard map");
        }
        let clocks = Arc::new(PeerClocks::new(parts.clock.clone()));
        let metrics = new_metrics(&parts);
        let lateness = Arc::new(Lateness::default());
        let vitals =
            Vitals::new(parts.fs.clone(), metrics.clone(), audit.clone(), lateness.clone());
        let access = open_access(&parts, (tls.clone(), audit.clone()), (&clocks, &map), &metrics);
        let audit_closed = CancellationToken::new();
        let (auditing, closed) = (audit.run(stop.clone()), audit_closed.clone().drop_guard());
        parts.exec.spawn("audit log", Box::pin(auditing.map(move |()| drop(closed))));
        let gossip = Gossip::new(
            (parts.fs.clone(), parts.exec.clone()),
            parts.config.storage.disk_reserve_bytes,
            (clocks, lateness.clone()),
            map.clone(),
            data_dir.clone(),
            parts.on_fatal.clone(),
        );
        parts.exec.spawn("watch space", Box::pin(gossip.clone().watch_space(stop.clone())));
        let transport = PeerTransport::new(
            transport_settings(&data_dir, &parts, addresses, &mut rng),
            parts.net.clone(),
            parts.exec.clone(),
            stop.clone(),
        );
        transport.name_lease(parts.config.raft.election_timeout_max);
        transport.set_timing(timing(&parts));
        transport.restore_starts(starts_to_proto(&data_dir.peer_starts()));
        if let Some(tls) = &tls {
            transport.use_tls(tls.clone());
        }
        Arc::new(NodeContext {
            parts,
            data_dir,
            map,
            metrics,
            lateness,
            vitals,
            planned_stops: PlannedStops::default(),
            entry_times: Arc::default(),
            gossip,
            transport,
            tls,
            access,
            backup_keys,
            audit_closed,
            draining: closing.child_token(),
            closing,
            interrupting: stop.child_token(),
            stop,
            member: watch::Sender::new(None),
            unverified_log: Mutex::default(),
            recovery: Mutex::default(),
            restart_obstacle: Mutex::default(),
            rng: Mutex::new(rng),
            started_at: Instant::now(),
            init_lock: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn member(&self) -> Option<Arc<Member>> {
        self.member.borrow().clone()
    }

    /// Waits until the node is in a cluster and its groups run.
    pub(super) async fn wait_for_member(&self) -> Arc<Member> {
        let mut members = self.member.subscribe();
        let started = members.wait_for(Option::is_some).await;
        started.expect("the sender lives in self").clone().expect("checked by wait_for")
    }

    pub(crate) fn commands(&self) -> Arc<dyn PeerCommands> {
        Arc::new(CommandsOverTransport(self.transport.clone(), self.gossip.clone()))
    }

    /// Draws a random number; `what` labels it in the trace. The number is not logged: some are
    /// secret, such as the log's salt.
    pub(crate) fn draw(&self, what: &'static str) -> u64 {
        tracing::trace!(what, "random draw");
        self.rng.lock().random()
    }
}

fn new_metrics(parts: &NodeParts) -> Arc<Metrics> {
    let NodeParts { config, clock, at_rest, .. } = parts;
    let metrics = Metrics::new(&Build {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        engine: if config.test.in_memory { "memory" } else { "rocksdb" }.to_owned(),
        // Set by package and image builds.
        git: option_env!("CORACLE_GIT").unwrap_or_default().to_owned(),
        rocksdb: coracle_storage::state::ROCKSDB_VERSION.to_owned(),
    });
    metrics.process_start_time_seconds.set(clock.now_ms() as f64 / 1_000.0);
    if let Some(id) = at_rest.encryption.key_id() {
        metrics.storage_key_info.with([id]).set(1);
    }
    metrics
}

/// Reads the stored policy, so that it applies from the first connection on.
fn open_access(
    parts: &NodeParts,
    (tls, audit): (Option<Arc<Tls>>, Arc<Audit>),
    (clocks, map): (&Arc<PeerClocks>, &Arc<MapCache>),
    metrics: &Arc<Metrics>,
) -> Arc<Access> {
    let config = &parts.config;
    Access::open(AccessParts {
        protection: Protection { has_credentials: tls.is_some(), insecure: config.listen.insecure },
        tls,
        forget_after: config.storage.forget_after,
        dir: config.node.data_dir.clone(),
        fs: parts.fs.clone(),
        exec: parts.exec.clone(),
        clocks: clocks.clone(),
        audit,
        map: map.clone(),
        metrics: metrics.clone(),
    })
}

fn transport_settings(
    data_dir: &DataDir,
    parts: &NodeParts,
    addresses: &Addresses,
    rng: &mut StdRng,
) -> Settings {
    let config = &parts.config;
    let cores = config.node.available_millicores(&*parts.fs) / 1_000;
    let identity = data_dir.node_identity();
    Settings {
        cluster_id: identity
            .as_ref()
            .map(|identity| identity.cluster_id.clone())
            .unwrap_or_default(),
        local: KnownNode {
            node: identity.as_ref().map_or(0, |identity| identity.node.0),
            peer_address: addresses.peer.clone(),
            address: addresses.client.clone(),
            zone: config.node.zone.clone(),
            region: config.node.region.clone(),
            start_count: identity.as_ref().map_or(1, |identity| identity.start_count),
            http_address: addresses.http.clone(),
            incarnation: rng.random_range(1..u64::MAX),
            version: config.release().to_string(),
            newest_version: config.release().newest_version(),
            cores: u32::try_from(cores).unwrap_or(u32::MAX).max(1),
        },
        known_peers: data_dir.known_peers(),
        seed: rng.random(),
        fault_injection: config.test.fault_injection,
    }
}

/// Converts persisted start histories to the transport's types.
fn starts_to_proto(starts: &PeerStarts) -> Vec<(NodeId, peer::Start)> {
    let start = |(node, start): &(NodeId, Start)| {
        let Start { start_count, incarnation, log_end } = *start;
        (*node, peer::Start { start_count, incarnation, log_end })
    };
    starts.0.iter().map(start).collect()
}

/// Returns the timeouts that the node's settings give.
pub(super) fn timing(parts: &NodeParts) -> Timing {
    let raft = &parts.config.raft;
    Timing {
        heartbeat: raft.heartbeat_interval,
        election_min: raft.election_timeout_min,
        election_max: raft.election_timeout_max,
        round_trip: raft.round_trip,
        voter_round_trip: raft.voter_round_trip,
    }
}
