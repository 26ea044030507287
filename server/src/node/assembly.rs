//! Assembles the components of a cluster member: log, groups, records and data plane.
//!
//! They start only once the node has an identity, because a log without one could not be attributed
//! to a node.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_proto::shard_map::{META_SHARD, ShardId, ShardMap};
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::types::NodeId;
use coracle_server_base::config::Pace;
use coracle_server_base::metrics::Stage;
use coracle_server_control::node_backup::{Uploader, UploaderParts};
use coracle_server_control::records::Records;
use coracle_server_control::{ControlParts, ControlPlane};
use coracle_server_request::admission::Admission;
use coracle_server_request::call::request_ids::RequestIds;
use coracle_server_request::dispatch::Features;
use coracle_server_request::entry::Door;
use coracle_server_request::feed::queues::TaskCounts;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::feed::snapshot::Snapshots;
use coracle_server_request::feed::upkeep;
use coracle_server_request::feed::watch::Watches;
use coracle_server_request::index::Backfills;
use coracle_server_request::route::{Router, RouterParts};
use coracle_storage::log::{Log, Recovery};
use coracle_storage::{Error, LogOptions};
use coracle_storage_env::fs::Fs;

use super::adapters::{ForwardOverTransport, GatedTransport, GroupMetrics};
use super::catch_up::CatchUp;
use super::change_feed;
use super::context::{NodeContext, timing};
use super::data_dir::NodeIdentity;
use super::data_plane::LocalDataPlane;
use super::gossip::LeaderClock;
use super::gossip::rollback::LOST_REASON;
use super::map_source::NodeMapSource;
use super::member::{Member, OpenLog};
use super::memory::MemoryShares;
use super::own_rings::own_rings;
use super::stored_lease;

impl Member {
    /// Starts a node that just joined, or one on a copied directory once the copy is verified.
    pub(crate) async fn begin(
        identity: NodeIdentity,
        ctx: &Arc<NodeContext>,
    ) -> Result<Arc<Self>, String> {
        let rollback = ctx.gossip.rollback();
        if let Some(reason) = rollback.wait_reason() {
            tracing::warn!("{reason}");
            tokio::select! {
                () = ctx.stop.cancelled() => return Err("the node is stopping".to_owned()),
                () = rollback.wait_until_resolved() => {}
            }
        }
        let opened = ctx.unverified_log.lock().take();
        let log = match opened {
            Some(log) => log,
            None => {
                tracing::info!(node = %identity.node, cluster = identity.cluster_id, "joined a cluster");
                open_log(identity.start_count, ctx)?
            }
        };
        Self::resume(log, ctx).await
    }

    /// Starts a member whose data directory needs no further verification.
    pub(crate) async fn resume(log: OpenLog, ctx: &Arc<NodeContext>) -> Result<Arc<Self>, String> {
        ctx.data_dir.mark_verified().map_err(|error| error.to_string())?;
        // The start count may have been raised meanwhile.
        let identity = ctx.data_dir.node_identity().ok_or("the node is in no cluster")?;
        Self::start(identity, log, ctx).await
    }

    /// Opens every replica and spawns the background tasks.
    async fn start(
        identity: NodeIdentity,
        (log, recovery): OpenLog,
        ctx: &Arc<NodeContext>,
    ) -> Result<Arc<Self>, String> {
        let parts = &ctx.parts;
        log_damage(&recovery);
        let earlier_lease = stored_lease::replace(ctx)?;
        let clock = Arc::new(LeaderClock::new(ctx.gossip.clone()));
        let all_open = Arc::new(AtomicBool::new(false));
        let transport =
            GatedTransport { transport: ctx.transport.clone(), all_open: all_open.clone() };
        let host = new_host(ctx, log.clone(), clock.clone(), (identity.start_count, transport));
        host.honour_earlier_lease(earlier_lease);
        // Register the host first, then read the lost replicas, so that a concurrently detected
        // rollback is not missed.
        ctx.gossip.rollback().set_host(host.clone());
        host.quarantine(&ctx.data_dir.starts().lost_replicas, LOST_REASON).await;
        ctx.stop_replaced_replicas(&host).await;
        host.open_all(&recovery).await.map_err(|error| error.to_string())?;
        all_open.store(true, Ordering::Release);
        let record = parts.config.node.data_dir.join("FORGOTTEN");
        host.start_forgetting(parts.config.storage.forget_after, record);
        ctx.gossip.set_host(host.clone());
        let uploader = start_uploader(ctx, &identity, &host)?;
        let records =
            Arc::new(Records::new(host.clone(), clock.clone(), ctx.draw("records client")));
        records.set_withheld(ctx.awaits_recovered_map());
        let control = Arc::new(ControlPlane::new(ControlParts {
            host: host.clone(),
            records,
            map: ctx.map.clone(),
            commands: ctx.commands(),
            identity_store: ctx.data_dir.clone(),
            exec: parts.exec.clone(),
            hold_steps: parts.config.test.hold_steps,
            disk_space: {
                let gossip = ctx.gossip.clone();
                Arc::new(move || gossip.space())
            },
            disk_reserve: ctx.gossip.reserve_bytes(),
            access: ctx.access.clone(),
            net: parts.net.clone(),
            uploader: uploader.clone(),
            metrics: ctx.metrics.clone(),
        }));
        control.hold_requests();
        super::scale::report_use(ctx, &control);
        let features = new_features(ctx, identity.node, &control, clock);
        let (router, feed_peers) = (features.router.clone(), features.feed.clone());
        control.set_data_plane(new_data_plane(ctx, &features));
        spawn_loops(ctx, &control);
        let catch_up = spawn_catch_up(ctx, &host, &router);
        let snapshots = Snapshots::new(feed_peers.clone(), parts.exec.clone());
        let (retention, backfills) = spawn_feed_loops(ctx, &features);
        change_feed::connect(&control, &feed_peers, &retention);
        Ok(Arc::new(Self {
            identity,
            host,
            log,
            control,
            uploader,
            commits: features.commits.clone(),
            backfills,
            door: Door::new(features),
            router,
            watches: Watches::start(feed_peers.clone(), snapshots.clone(), parts.exec.clone()),
            retention,
            queues: TaskCounts::start(feed_peers, &*parts.exec, ctx.stop.clone()),
            snapshots,
            damaged: recovery.recovering,
            catch_up,
        }))
    }
}

/// Logs the replicas that cannot run.
fn log_damage(recovery: &Recovery) {
    for damage in &recovery.recovering {
        tracing::error!(
            replica = damage.replica.0, file = %damage.file.display(), offset = damage.offset,
            why = %damage.why, "a replica's log is damaged: it does not run"
        );
    }
}

/// Spawns the loops that start change logs, fix versions, fill indexes and hold history.
fn spawn_feed_loops(ctx: &NodeContext, features: &Features) -> (Arc<Retention>, Arc<Backfills>) {
    let (exec, gossip, peers) = (&ctx.parts.exec, ctx.gossip.clone(), &features.feed);
    let (limits, step_keys) = (ctx.access.limits().clone(), ctx.parts.config.test.index_step_keys);
    let backfills = Backfills::new(features.router.clone(), limits, step_keys);
    exec.spawn(
        "change logs",
        upkeep::run(peers.clone(), features.commits.clone(), backfills.clone(), ctx.stop.clone()),
    );
    let retention = Retention::new(peers.clone(), Arc::new(move |id| gossip.full_majority(id)));
    exec.spawn("retention", retention.clone().run(ctx.stop.clone()));
    (retention, backfills)
}

/// Spawns the member's control and maintenance loops.
fn spawn_loops(ctx: &Arc<NodeContext>, control: &Arc<ControlPlane>) {
    let parts = &ctx.parts;
    let (plane, stop) = (control.clone(), ctx.stop.clone());
    parts.exec.spawn("agent", Box::pin(async move { plane.run_agent(stop).await }));
    let (plane, stop) = (control.clone(), ctx.stop.clone());
    parts.exec.spawn("controller", Box::pin(async move { plane.run_supervisor(stop).await }));
    let (rollback, stop) = (ctx.gossip.rollback().clone(), ctx.stop.clone());
    parts.exec.spawn("lost replicas", Box::pin(rollback.remove_lost(stop)));
    let shed = ctx.gossip.clone().shed_leaderships(ctx.stop.clone());
    parts.exec.spawn("nearly full disk", Box::pin(shed));
    parts.exec.spawn("free space", Box::pin(ctx.gossip.clone().free_space(ctx.stop.clone())));
}

/// Spawns the task that waits for the existing replicas to catch up.
fn spawn_catch_up(ctx: &Arc<NodeContext>, host: &Arc<Host>, router: &Router) -> Arc<CatchUp> {
    let mut groups = host.groups();
    if let Some(map) = ctx.map.current() {
        let is_awaited = is_awaited(&map, router.node());
        groups.retain(|group| is_awaited(group.shard()));
    }
    let catch_up = CatchUp::new(groups.len());
    let admission = router.admission().clone();
    admission.set_starting(!groups.is_empty());
    let wait = catch_up.clone().run(host.clone(), groups, admission, ctx.stop.clone());
    ctx.parts.exec.spawn("starting", Box::pin(wait));
    catch_up
}

/// Tells the shards that readiness waits for. The node has only read replicas of the other rings,
/// and those cannot catch up while the link to their voters is cut.
fn is_awaited(map: &ShardMap, node: NodeId) -> impl Fn(ShardId) -> bool {
    let own = own_rings(map, node);
    move |shard| {
        let is_own = |ring| own.iter().any(|it| it.id() == ring);
        shard == META_SHARD || map.shard(shard).is_none_or(|it| is_own(it.ring))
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
    let host = Host::new(HostOptions {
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
            entry_times: ctx.entry_times.clone(),
            metrics: ctx.metrics.clone(),
        }),
        incarnation: start_count,
        stop: ctx.stop.clone(),
        on_hang: Arc::new(move || on_fatal("the log's disk hangs".to_owned())),
    });
    host.set_disk_reserve(parts.config.storage.disk_reserve_bytes);
    host.set_snapshot_rate(pace(ctx).snapshot_rate);
    host
}

fn pace(ctx: &NodeContext) -> Pace {
    let config = &ctx.parts.config;
    config.pace(config.node.available_millicores(&*ctx.parts.fs))
}

fn start_uploader(
    ctx: &Arc<NodeContext>,
    identity: &NodeIdentity,
    host: &Arc<Host>,
) -> Result<Arc<Uploader>, String> {
    let (parts, config, gossip) = (&ctx.parts, &ctx.parts.config, ctx.gossip.clone());
    Uploader::start(UploaderParts {
        host: host.clone(),
        engines: parts.engines.clone(),
        exec: parts.exec.clone(),
        clock: parts.clock.clone(),
        buckets: parts.buckets.clone(),
        metrics: ctx.metrics.clone(),
        dir: config.node.data_dir.join("backups"),
        allow: config.backup.allow.clone(),
        keys: ctx.backup_keys.clone(),
        lacks_key: parts
            .at_rest
            .warnings
            .iter()
            .any(|it| it.cause() == coracle_proto::v1::ProblemCause::PlainBackups),
        rate: config.backup.rate,
        small_deltas: config.test.small_deltas,
        compare_rate: pace(ctx).compare_rate,
        forget_after: config.storage.forget_after,
        disk_space: Arc::new(move || gossip.space()),
        reserve_bytes: ctx.gossip.reserve_bytes(),
        seed: parts.seed,
        node: identity.node.0,
        start_count: identity.start_count,
        stop: ctx.stop.clone(),
    })
}

fn new_data_plane(ctx: &NodeContext, features: &Arc<Features>) -> Arc<LocalDataPlane> {
    Arc::new(LocalDataPlane {
        features: Arc::downgrade(features),
        map: ctx.map.clone(),
        data_dir: ctx.data_dir.clone(),
        exec: ctx.parts.exec.clone(),
        pins: Arc::default(),
    })
}

fn new_features(
    ctx: &Arc<NodeContext>,
    node: NodeId,
    control: &Arc<ControlPlane>,
    clock: Arc<LeaderClock>,
) -> Arc<Features> {
    let config = &ctx.parts.config;
    let limits = &config.limits;
    let parts = RouterParts {
        node,
        map: ctx.map.clone(),
        source: Arc::new(NodeMapSource::new(control.clone())),
        host: control.host.clone(),
        forwarder: Arc::new(ForwardOverTransport(ctx.transport.clone(), ctx.gossip.clone())),
        clock: clock.clone(),
        gate: ctx.gossip.clone(),
        ids: RequestIds::new(ctx.draw("request ids"), clock),
        admission: Admission::new(
            limits.requests_in_flight,
            limits.request_bytes_in_flight,
            ctx.interrupting.clone(),
        ),
        metrics: ctx.metrics.clone(),
        loads: control.loads.clone(),
        slow_threshold: config.observability.slow_request.unwrap_or(std::time::Duration::MAX),
        exec: ctx.parts.exec.clone(),
        lease: timing(&ctx.parts).lease(),
    };
    Features::new(parts, config.test.change_log)
}

/// Opens the log and records this start. Only then may the node contact its peers.
pub(crate) fn open_log(start_count: u64, ctx: &Arc<NodeContext>) -> Result<OpenLog, String> {
    let parts = &ctx.parts;
    let dir = parts.config.node.data_dir.join("log");
    check_log_exists(&*parts.fs, &parts.config.node.data_dir, start_count)?;
    let on_fatal = parts.on_fatal.clone();
    let options = LogOptions {
        segment_bytes: parts.config.storage.log_segment_bytes,
        log_bytes_target: parts.config.storage.log_bytes_target,
        cache_bytes: MemoryShares::of(parts.config.storage.memory_budget).log_cache_bytes,
        salt: ctx.data_dir.salt(ctx.draw("log salt"))?,
        key: parts.at_rest.encryption.data_key(),
        on_fatal: Arc::new(move |error: &Error| on_fatal(error.to_string())),
        on_sync: {
            let (metrics, stages) = (ctx.metrics.clone(), ctx.metrics.stages());
            let vitals = ctx.vitals.clone();
            Arc::new(move |elapsed| {
                vitals.observe_sync(elapsed);
                metrics.log_fsync_duration_seconds.observe(elapsed.as_secs_f64());
                stages.observe(Stage::LogSync, elapsed);
            })
        },
        ..LogOptions::default()
    };
    let opened = Log::open(parts.fs.clone(), parts.exec.clone(), &dir, options);
    let (log, recovery) = opened.map_err(|error| error.to_string())?;
    let incarnation = ctx.transport.local_node().incarnation;
    let recorded = ctx.data_dir.record_start(incarnation, recovery.last_batch, &recovery.replicas);
    recorded.map_err(|error| error.to_string())?;
    Ok((log, recovery))
}

/// Rejects a restart with replicas but no log. The node would have forgotten its votes and could
/// vote twice.
fn check_log_exists(fs: &dyn Fs, data_dir: &Path, start_count: u64) -> Result<(), String> {
    let log = data_dir.join("log");
    let replicas = count_files(fs, &data_dir.join("shards"))?;
    if start_count > 1 && replicas > 0 && count_files(fs, &log)? == 0 {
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
fn count_files(fs: &dyn Fs, dir: &Path) -> Result<usize, String> {
    let files = match fs.try_exists(dir) {
        Ok(true) => fs.read_dir(dir).map(|files| files.len()),
        Ok(false) => Ok(0),
        Err(error) => Err(error),
    };
    files.map_err(|error| format!("{}: {error}", dir.display()))
}

#[cfg(test)]
mod tests {
    use coracle_server_base::config::{Config, Sources};
    use coracle_storage_env::RealFs;

    use super::*;
    use crate::node::own_rings::tests::{one_ring, two_rings};

    #[test]
    fn readiness_waits_for_no_read_replica_of_another_ring() {
        let awaited = |map: ShardMap| [1, 2].map(ShardId).map(is_awaited(&map, NodeId(4)));
        assert_eq!(awaited(two_rings()), [false, true]);
        assert_eq!(awaited(one_ring()), [true, true]);
    }

    #[test]
    fn missing_or_unreadable_log_prevents_startup() {
        let dir = tempfile::tempdir().expect("a directory");
        let check = |dir: &Path, start| check_log_exists(&RealFs, dir, start);
        assert_eq!(check(dir.path(), 9), Ok(()), "it was never in a cluster");
        RealFs.create_dir_all(&dir.path().join("shards/7")).expect("a replica");
        assert_eq!(check(dir.path(), 1), Ok(()), "first start");
        assert!(check(dir.path(), 2).is_err_and(|why| why.contains("the log is gone")));
        RealFs.create_dir_all(&dir.path().join("log/1")).expect("a log");
        assert_eq!(check(dir.path(), 2), Ok(()));
        // The name is too long, which causes an I/O error.
        assert!(check(&dir.path().join("d".repeat(300)), 2).is_err());
    }

    /// Defaults that another crate also defines must match.
    #[test]
    fn log_defaults_match_the_storage_crate() {
        let (config, log) = (Config::load(&Sources::default()).unwrap(), LogOptions::default());
        assert_eq!(config.storage.log_segment_bytes, log.segment_bytes);
        assert_eq!(config.storage.log_bytes_target, log.log_bytes_target);
    }
}
