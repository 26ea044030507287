//! Starts and stops a node.
//!
//! A node binds its listeners first, so that its addresses are known. Until it is in a cluster
//! (through `init` or `join`), it answers only operators and other nodes. It then opens its log and
//! groups and serves clients.
//!
//! `context` holds the state of both phases. `assembly` builds the components of the second and
//! joins them through `adapters`. `run` supplies the real env. `shutdown` drains on SIGTERM.
//! `diagnosis` collects what `coracle_server_diagnosis` judges. `recovery` rebuilds groups that
//! have lost their majority.

mod at_rest;
mod restart_check;
mod joining;
mod entry_times;
mod adapters;
mod catch_up;
pub mod data_dir;
mod change_feed;
mod data_plane;
mod memory;
mod gossip;
mod map_source;
mod member;
mod vitals;
mod lateness;
mod planned_stops;
mod stored_recovery;
mod context;
mod gauges;
mod persist;
mod older_peers;
mod retirement;
mod problems;
mod health;
mod operator;
pub(crate) mod own_rings;
mod traces;
mod peer_handler;
mod peer_statuses;
mod alerts;
mod diagnosis;
mod stored_lease;
mod recovery;
mod assembly;
mod scale;
mod shutdown;
mod in_flight;
mod auto_init;
mod peer_fills;
mod peer_releases;
pub(crate) mod run;

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::MESSAGE_BYTES_MAX;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_proto::v1::access_service_server::AccessServiceServer;
use coracle_proto::v1::admin_service_server::AdminServiceServer;
use coracle_proto::v1::backup_service_server::BackupServiceServer;
use coracle_proto::v1::cluster_service_server::ClusterServiceServer;
use coracle_proto::v1::diagnosis_service_server::DiagnosisServiceServer;
use coracle_proto::v1::feed_service_server::FeedServiceServer;
use coracle_proto::v1::import_service_server::ImportServiceServer;
use coracle_proto::v1::kv_service_server::KvServiceServer;
use coracle_proto::v1::queue_service_server::QueueServiceServer;
use coracle_proto::v1::recovery_service_server::RecoveryServiceServer;
use coracle_proto::v1::standby_service_server::StandbyServiceServer;
use coracle_raft::host::Host;
use coracle_server_base::config::AuditTarget;
use coracle_server_base::identity;
use coracle_server_base::net::{Listener, Net};
use coracle_server_control as control;
use coracle_server_control::node_backup::load_keys;
use coracle_server_security::audit::{Audit, Destination};
use coracle_server_security::tls::Tls;
use coracle_storage::log::Log;
use coracle_storage_env::fs::{Fs, RealFs};
use futures_util::future::BoxFuture;
use tonic::service::Routes;

use crate::rpc::access::AccessApi;
use crate::rpc::admin::{Admin, Operator};
use crate::rpc::authenticate::authenticated;
use crate::rpc::backup::BackupApi;
use crate::rpc::cluster::ClusterApi;
use crate::rpc::diagnosis::DiagnosisApi;
use crate::rpc::feed::Feed;
use crate::rpc::handler::Handler;
use crate::rpc::health::{Health, reflection};
use crate::rpc::http::Probe;
use crate::rpc::import::ImportApi;
use crate::rpc::kv::Kv;
use crate::rpc::listener::{self, ClientListener, ConnectionLimiter};
use crate::rpc::load::Loads;
use crate::rpc::recovery::RecoveryApi;
use crate::rpc::standby::StandbyApi;
use crate::rpc::{cluster_check, excess, request_bytes, response_bytes};
use adapters::ControllerKeyspaces;
use context::NodeContext;
use data_dir::DataDir;
use diagnosis::NodeDiagnosis;
use health::NodeHealth;
use member::Member;
use operator::still_starting;
use peer_handler::PeerHandler;
use recovery::NodeRecovery;

pub use at_rest::AtRest;
pub use context::{Addresses, NodeParts};

/// How long a stopping node waits for its last audit events to be written.
const AUDIT_WAIT: Duration = Duration::from_secs(1);
/// How often a stopping node checks whether its log waits for disk space. Short, since it delays
/// the stop.
const FULL_LOG_POLL: Duration = Duration::from_millis(100);

/// A running node.
pub struct Node {
    ctx: Arc<NodeContext>,
    listener: Arc<ClientListener>,
    addresses: Addresses,
}

impl Node {
    /// Starts a node. Returns once it listens; the health checks report when it serves.
    pub fn start(parts: NodeParts) -> BoxFuture<'static, Result<Node, String>> {
        Box::pin(async move {
            let mut key_id = None;
            let started = Self::start_unboxed(parts, &mut key_id).await;
            started.map_err(|error| match key_id {
                Some(id) => format!(
                    "{error}. The data directory now needs the key {id}: keep it in storage.keys"
                ),
                None => error,
            })
        })
    }

    /// Sets `key_id` once the directory needs that storage key, since a failure undoes no rotation.
    async fn start_unboxed(parts: NodeParts, key_id: &mut Option<String>) -> Result<Node, String> {
        let config = parts.config.clone();
        let tls = load_tls(&parts)?;
        let backup_keys = load_keys(&*operator_fs(&parts), &config.backup.keys)?;
        let data_dir = open_data_dir(&parts)?;
        *key_id = parts.at_rest.encryption.key_id().map(str::to_owned);
        let audit = open_audit(&parts)?;
        let client = listen(&*parts.net, &config.listen.client, "listen.client").await?;
        let peer = listen(&*parts.net, &config.listen.peer, "listen.peer").await?;
        let http = listen(&*parts.net, &config.listen.http, "listen.http").await?;
        let addresses = Addresses {
            client: advertised(&client.local_address(), &config.listen.advertise_client),
            peer: advertised(&peer.local_address(), &config.listen.advertise_peer),
            http: http.local_address(),
        };
        let ctx = NodeContext::new(parts, data_dir, &addresses, (tls, audit), backup_keys);
        ctx.load_recovery().inspect_err(|_| ctx.stop.cancel())?;
        let (exec, stop) = (ctx.parts.exec.clone(), ctx.stop.clone());
        let (health, health_server) = Health::new().await;
        let (v1, v1alpha) = reflection();
        let diagnosis = DiagnosisServiceServer::new(DiagnosisApi(NodeDiagnosis::new(ctx.clone())));
        let common = Routes::new(health_server)
            .add_service(v1)
            .add_service(v1alpha)
            .add_service(diagnosis.max_decoding_message_size(MESSAGE_BYTES_MAX));
        let settings = ctx.listener_settings();
        let starting = ctx.guarded(with_fallback_error(common.clone(), still_starting));
        let (listener, accept) = ClientListener::new(client, settings, exec.clone(), starting);
        let listener = Arc::new(listener);
        exec.spawn("client listener", Box::pin(accept));
        let probe = Arc::new(NodeHealth(ctx.clone()));
        let metrics =
            crate::rpc::http::serve(http, probe.clone(), ctx.tls.clone(), exec.clone(), stop);
        exec.spawn("http listener", Box::pin(metrics));
        exec.spawn("health", Box::pin(async move { probe.publish(health).await }));
        exec.spawn("watch lateness", Box::pin(ctx.clone().watch_lateness()));
        exec.spawn("watch problems", Box::pin(ctx.clone().watch_problems()));
        if let Some(tls) = ctx.tls.clone() {
            let reloading = tls.keep_reloading(exec.clone(), ctx.stop.clone());
            exec.spawn("reload credentials", Box::pin(reloading));
        }
        let identity = ctx.data_dir.node_identity();
        let log =
            identity.map(|identity| assembly::open_log(identity.start_count, &ctx)).transpose();
        let log = log.inspect_err(|_| ctx.stop.cancel())?;
        // Connect before any replica runs, so that peers can report a rollback before the replicas
        // vote.
        let handler = Arc::new(PeerHandler(ctx.clone()));
        ctx.transport.start(peer, handler, ctx.gossip.clone());
        exec.spawn("publish start count", Box::pin(ctx.clone().publish_start_count()));
        if ctx.data_dir.is_unverified() && !ctx.data_dir.other_members().is_empty() {
            // The peers must verify the copy first.
            *ctx.unverified_log.lock() = log;
        } else if let Some(log) = log {
            let resumed = Member::resume(log, &ctx).await;
            let member = resumed.inspect_err(|_| ctx.stop.cancel())?;
            ctx.activate(member, &listener, common.clone());
        }
        for seed in &config.cluster.join {
            let seed = seed.to_string();
            if config.cluster.bootstrap_expect > 0 {
                ctx.transport.guard_seed(&seed);
            }
            if seed != addresses.peer {
                ctx.transport.dial_seed(&seed);
            }
        }
        ctx.spawn_auto_init();
        let task_ctx = ctx.clone();
        let client_listener = listener.clone();
        exec.spawn("node", Box::pin(async move { task_ctx.run(&client_listener, common).await }));
        Ok(Node { ctx, listener, addresses })
    }

    /// Returns the listeners' addresses.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns whether a node's peer port answers at `address` within `timeout`.
    pub async fn is_peer_address(&self, address: &str, timeout: Duration) -> bool {
        let deadline = tokio::time::Instant::now() + timeout;
        !self.ctx.transport.inquire(address, deadline).await.is_empty()
    }

    /// Returns the node's membership and status.
    pub fn status(&self) -> v1::NodeStatusResponse {
        self.ctx.status()
    }

    /// Waits up to 30 s until the replicas have caught up after a restart and can be elected.
    /// Returns immediately if the node is not in a cluster.
    pub async fn ready(&self) {
        if let Some(member) = self.ctx.member() {
            member.catch_up.done().await;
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
        self.ctx.member().and_then(|member| member.control.map.current())
    }

    /// Stops immediately. Acknowledged writes are safe in the log.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.ctx.stop.cancel();
            if let Some(member) = self.ctx.member.send_replace(None) {
                stop_groups(&member.host, &member.log).await;
            }
            self.ctx.transport.stopped().await;
            if let Some((log, _)) = self.ctx.unverified_log.lock().take() {
                log.close();
            }
            // The node acknowledges nothing from here on, so a copy of the directory is complete.
            self.ctx.save_peer_starts();
            self.ctx.data_dir.record_stop();
            let _ = tokio::time::timeout(AUDIT_WAIT, self.ctx.audit_closed.cancelled()).await;
        })
    }
}

/// Stops the groups, then closes their log.
async fn stop_groups(host: &Host, log: &Log) {
    let mut stopped = pin!(host.shutdown());
    while tokio::time::timeout(FULL_LOG_POLL, stopped.as_mut()).await.is_err() {
        // A group may be waiting for a write that nothing retries any more. Closing the log
        // completes or fails that write.
        if log.stats().waits_for_space {
            log.close();
        }
    }
    log.close();
}

/// Locks and opens the directory, and stores its data key if that or the storage key is new.
fn open_data_dir(parts: &NodeParts) -> Result<Arc<DataDir>, String> {
    let dir: &Path = &parts.config.node.data_dir;
    let open = || DataDir::open_as(parts.fs.clone(), dir, parts.locking, parts.config.release());
    let opened = match open() {
        // Even startup needs some free space.
        Err(identity::Error::Full { .. }) if Log::release_spare(&*parts.fs, &dir.join("log")) => {
            open()
        }
        data_dir => data_dir,
    };
    let data_dir = opened.map_err(|error| error.to_string())?;
    let store = || parts.at_rest.encryption.store(&*parts.fs, dir);
    match store() {
        // Opening may have taken the last free block.
        Err(_) if Log::release_spare(&*parts.fs, &dir.join("log")) => store()?,
        stored => stored?,
    }
    if let Some(key_id) = parts.at_rest.encryption.key_id() {
        tracing::info!(key_id, "the data directory is encrypted");
    }
    Ok(data_dir)
}

/// Returns the file system of credentials, keys and audit log, which are real files even if the
/// node keeps its data in memory.
fn operator_fs(parts: &NodeParts) -> Arc<dyn Fs> {
    if parts.config.test.in_memory { Arc::new(RealFs) } else { parts.fs.clone() }
}

fn open_audit(parts: &NodeParts) -> Result<Arc<Audit>, String> {
    let destination = match &parts.config.observability.audit {
        AuditTarget::Log => Destination::Log,
        AuditTarget::File(path) => Destination::File(path.clone()),
        AuditTarget::Off => Destination::Off,
    };
    Audit::new(destination, operator_fs(parts), parts.exec.clone(), parts.clock.clone())
}

fn load_tls(parts: &NodeParts) -> Result<Option<Arc<Tls>>, String> {
    Tls::load(&parts.config, operator_fs(parts), parts.clock.clone())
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

fn advertised(bound: &str, advertise: &Option<coracle_server_base::config::Address>) -> String {
    advertise.as_ref().map_or_else(|| bound.to_owned(), ToString::to_string)
}

/// Makes all methods outside `routes` fail with `make_error` instead of `UNIMPLEMENTED`.
fn with_fallback_error(
    routes: Routes,
    make_error: impl Fn() -> Fault + Clone + Send + Sync + 'static,
) -> Routes {
    let refuse = move || {
        std::future::ready(tonic::Status::from(make_error()).into_http::<axum::body::Body>())
    };
    Routes::from(routes.into_axum_router().fallback(refuse))
}

impl NodeContext {
    /// Wraps routes with authentication. All routes that the listener serves pass through here.
    fn guarded(&self, routes: impl Into<Handler>) -> Handler {
        authenticated(routes.into(), &self.access)
    }

    fn listener_settings(&self) -> listener::Settings {
        let limits = &self.parts.config.limits;
        let has_ages = limits.connection_age.is_some() || self.tls.is_some();
        listener::Settings {
            limiter: ConnectionLimiter::new(limits.connections, self.parts.fs.clone()),
            age: limits.connection_age,
            seed: if has_ages { self.draw("connection ages") } else { 0 },
            tls: self.tls.clone(),
            closing: self.closing.clone(),
            retired: self.watch_retirement(),
        }
    }

    /// Runs the node: waits until it is in a cluster, then acts as a member until it stops. The
    /// `common` routes are served in both phases.
    async fn run(self: Arc<Self>, listener: &ClientListener, common: Routes) {
        let member = match self.member() {
            Some(member) => member,
            None => match self.clone().wait_for_cluster(listener, common).await {
                Some(member) => member,
                None => return,
            },
        };
        self.metrics.identify(&member.identity.node.to_string(), &self.parts.config.node.zone);
        let ctx = self.clone();
        self.parts.exec.spawn("persist map", Box::pin(async move { ctx.persist_maps().await }));
        let ctx = self.clone();
        self.parts.exec.spawn("lost nodes", Box::pin(async move { ctx.follow_lost_nodes().await }));
        tokio::join!(self.clone().persist_peer_starts(), self.follow_active_version(&member.host));
    }

    /// Activates membership. Installs the client routes first, so that any client that learns of
    /// the node is served.
    fn activate(self: &Arc<Self>, member: Arc<Member>, listener: &ClientListener, common: Routes) {
        let keyspaces =
            Arc::new(ControllerKeyspaces(member.control.clone(), self.clone(), Arc::default()));
        let (router, control) = (member.router.clone(), member.control.clone());
        let access =
            AccessServiceServer::new(AccessApi { access: self.access.clone(), router, control });
        let (router, control) = (member.router.clone(), member.control.clone());
        let backups = BackupServiceServer::new(BackupApi { router, control });
        let (router, control) = (member.router.clone(), member.control.clone());
        let standby = StandbyApi(BackupApi { router, control });
        self.access.set_node(member.identity.node.0);
        let watch_load = self.access.limits().clone().watch_load(self.stop.clone());
        self.parts.exec.spawn("watch load", Box::pin(watch_load));
        let loads = Loads::new(member.door.clone(), &self.parts, self.backup_keys.clone());
        let imports = ImportServiceServer::new(ImportApi(member.door.clone(), loads));
        let feed = Feed::new(member.door.clone(), member.watches.clone(), member.snapshots.clone());
        let queues = QueueServiceServer::new(crate::rpc::queue::QueueApi::new(member.door.clone()));
        let recovery = RecoveryApi(NodeRecovery::new(self.clone()));
        let limit = MESSAGE_BYTES_MAX;
        let kv = KvServiceServer::new(Kv::new(member.door.clone(), self.parts.exec.clone()))
            .max_decoding_message_size(limit)
            .max_encoding_message_size(limit);
        let routes = common
            .add_service(
                FeedServiceServer::new(feed)
                    .max_decoding_message_size(limit)
                    .max_encoding_message_size(limit),
            )
            .add_service(
                ClusterServiceServer::new(ClusterApi::new(member.router.clone(), keyspaces))
                    .max_decoding_message_size(limit)
                    .max_encoding_message_size(limit),
            )
            .add_service(queues.max_decoding_message_size(limit).max_encoding_message_size(limit))
            .add_service(imports.max_decoding_message_size(limit))
            .add_service(
                AdminServiceServer::new(Admin(self.clone())).max_decoding_message_size(limit),
            )
            .add_service(RecoveryServiceServer::new(recovery).max_decoding_message_size(limit))
            .add_service(access.max_decoding_message_size(limit).max_encoding_message_size(limit))
            .add_service(StandbyServiceServer::new(standby).max_decoding_message_size(limit))
            .add_service(backups.max_decoding_message_size(limit).max_encoding_message_size(limit));
        let routes = Handler::from(routes).with_direct(kv);
        let (admission, exec) = (member.router.admission(), &*self.parts.exec);
        let budget_bytes = self.parts.config.limits.request_bytes_in_flight;
        let routes = request_bytes::counted(routes, admission, budget_bytes, &self.metrics);
        // The cluster id is checked first: another cluster's client must move on, not fail.
        let routes =
            cluster_check::require_cluster(self.guarded(routes), &member.identity.cluster_id);
        listener.follow_window(admission);
        let routes = response_bytes::counted(routes, admission, budget_bytes, exec);
        listener.set_routes(excess::refused(routes, admission, &self.metrics));
        self.member.send_replace(Some(member));
    }

    /// Serves operators and other nodes until this node is in a cluster.
    async fn wait_for_cluster(
        self: Arc<Self>,
        listener: &ClientListener,
        common: Routes,
    ) -> Option<Arc<Member>> {
        let admin = AdminServiceServer::new(Admin(self.clone()));
        let refusing = self.clone();
        let make_error = move || refusing.not_serving();
        let routes = with_fallback_error(common.clone().add_service(admin), make_error);
        listener.set_routes(self.guarded(routes));
        let stop_joining = self.stop.child_token();
        let (ctx, stop) = (self.clone(), stop_joining.clone());
        let join = async move {
            let (new_nonce, commands) = (ctx.draw("join nonce") | 1, ctx.commands());
            let needs_plain_member = ctx.parts.at_rest.encryption.key_id().is_none()
                && !ctx.parts.config.storage.allow_unencrypted;
            // This precedes the nonce's file, after which a key no longer encrypts the directory.
            let found = joining::await_cluster(&*commands, needs_plain_member);
            if stop.run_until_cancelled(found).await.is_none() {
                return;
            }
            let (data_dir, (sender, stored_nonce)) =
                (ctx.data_dir.clone(), tokio::sync::oneshot::channel());
            ctx.parts.exec.blocking(Box::new(move || {
                let _ = sender.send(data_dir.join_nonce(new_nonce));
            }));
            match stored_nonce.await {
                Ok(Ok(nonce)) => {
                    let slot = ctx.parts.config.node.slot;
                    control::join_cluster(&*commands, &*ctx.data_dir, nonce, slot, stop).await;
                }
                Ok(Err(error)) => tracing::error!(error, "this node cannot join automatically"),
                Err(_) => {}
            }
        };
        self.parts.exec.spawn("join", Box::pin(join));
        let identity = tokio::select! {
            () = self.stop.cancelled() => return None,
            identity = self.data_dir.joined() => identity,
            never = self.log_claims() => never,
        };
        let member = match Member::begin(identity.clone(), &self).await {
            Ok(member) => member,
            Err(_) if self.stop.is_cancelled() => return None,
            Err(error) => {
                (self.parts.on_fatal)(error);
                return None;
            }
        };
        self.transport.set_identity(&identity.cluster_id, identity.node);
        self.activate(member.clone(), listener, common);
        stop_joining.cancel();
        Some(member)
    }
}
