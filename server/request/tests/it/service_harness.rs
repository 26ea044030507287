//! Provides two in-process nodes for request path tests. Each holds two of four single-replica
//! shards, and the link between them can lose responses. They run in virtual time, unless a test
//! asks for real threads.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::formats::NEWEST;
use coracle_proto::peer::StepsRequest;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::equal_arcs;
use coracle_proto::shard_map::{Keyspace, NodeId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::clock::Clock;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{IndexSet, Settings};
use coracle_raft::error::GroupError;
use coracle_raft::host::{Host, HostOptions, LogBudget};
use coracle_raft::lease::Timing;
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use coracle_raft::observer::{Observer, Stage};
use coracle_raft::raft_status::RaftRole;
use coracle_server_base::load::Loads;
use coracle_server_base::metrics::{Build, Metrics};
use coracle_server_base::shard_map::{MapCache, MapSource};
use coracle_server_request::admission::Admission;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::call::growth::Growth;
use coracle_server_request::call::request_ids::RequestIds;
use coracle_server_request::call::{Call, CallResult};
use coracle_server_request::dispatch::Features;
use coracle_server_request::entry::Door;
use coracle_server_request::feed::peers::FeedPeers;
use coracle_server_request::feed::snapshot::Snapshots;
use coracle_server_request::feed::upkeep;
use coracle_server_request::feed::watch::Watches;
use coracle_server_request::index::Backfills;
use coracle_server_request::route::{ForwardError, Forwarder, Router, RouterParts, WriteGate};
use coracle_server_security::access::{Access, AccessParts, Caller, Rights};
use coracle_server_security::limit::Limits;
use coracle_server_security::tls::Channel;
use coracle_storage::log::Log;
use coracle_storage::state::MapEngines;
use coracle_storage::{LogOptions, ReplicaId};
use coracle_storage_env::Mutant;
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::failpoint::{FailAction, Failpoint};
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::{Fs, RealFs};
use coracle_storage_env::testing::{self, HookedExec, VirtualExec};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The environment variable that names a mutant for the whole process.
pub(crate) const MUTANT: &str = "CORACLE_MODEL_MUTANT";

pub(crate) const SEED: u64 = 7;

/// The id of the second ring in [`ring_map`].
pub(crate) const US: u64 = 7;

/// Keys in a step of a backfill.
const STEP_KEYS: u32 = 16;

/// The wall clock of all nodes, which a test can advance.
pub(crate) struct TestClock {
    base_ms: fn() -> u64,
    ahead_ms: AtomicI64,
    /// Number of proposals that leaders refuse at once, as they do on a stalled disk.
    pub(crate) refusals: AtomicUsize,
}

impl TestClock {
    pub(crate) fn advance(&self, by: Duration) {
        self.ahead_ms.fetch_add(by.as_millis() as i64, Ordering::SeqCst);
    }

    pub(crate) fn set_back(&self, by: Duration) {
        self.ahead_ms.fetch_sub(by.as_millis() as i64, Ordering::SeqCst);
    }
}

fn system_ms() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.expect("after 1970").as_millis() as u64
}

impl Clock for TestClock {
    fn now_ms(&self) -> u64 {
        (self.base_ms)().saturating_add_signed(self.ahead_ms.load(Ordering::SeqCst))
    }

    fn check(&self) -> Result<(), GroupError> {
        Ok(())
    }

    fn timestamp_ms(&self) -> Result<u64, GroupError> {
        let less = |left: usize| left.checked_sub(1);
        match self.refusals.try_update(Ordering::SeqCst, Ordering::SeqCst, less) {
            Ok(_) => Err(GroupError::NotLeader { leader: None }),
            Err(_) => Ok(self.now_ms()),
        }
    }
}

/// A transport for single-replica groups, which have no peers.
struct NoPeers;

impl Transport for NoPeers {
    fn ask(&self, _: Address, _: Lane, _: Bytes, _: Duration) -> ResponseFuture {
        let error = TransportError::Unreachable("the group has no peers".to_owned());
        Box::pin(std::future::ready(Err(error)))
    }
}

/// An observer that ignores all events.
struct NoopObserver;

impl Observer for NoopObserver {
    fn stage(&self, _: Stage, _: Duration) {}

    fn elected(&self) {}
}

/// The link between the nodes, with its faults and counters.
#[derive(Default)]
pub(crate) struct TestNet {
    doors: Mutex<BTreeMap<NodeId, Door>>,
    /// Number of responses to drop after serving the request.
    pub(crate) lose: AtomicUsize,
    /// Number of requests to leave hanging forever.
    pub(crate) ignore: AtomicUsize,
    /// Whether all traffic is blocked.
    pub(crate) cut: AtomicBool,
    /// The id of a node that is starting and has no replicas yet.
    pub(crate) starting: AtomicU64,
    /// Delay of gets.
    pub(crate) get_delay_ms: AtomicU64,
    /// Delay of the steps of batches.
    pub(crate) step_delay_ms: AtomicU64,
    pub(crate) forwards: AtomicUsize,
    /// The number of steps in each forwarded list.
    pub(crate) step_lists: Mutex<Vec<usize>>,
    /// Delay of the answers to polls and reads of changes.
    pub(crate) feed_delay_ms: AtomicU64,
    /// Reason with which the next forwarded request is rejected.
    pub(crate) reject_next: Mutex<Option<Reason>>,
    /// Delay of scan pages.
    pub(crate) page_delay_ms: AtomicU64,
    /// Extra delay of pages read at a version that the scan has already fixed.
    pub(crate) later_page_delay_ms: AtomicU64,
    /// Number of page requests that any replica could have served.
    pub(crate) replica_pages: AtomicUsize,
    /// The client watermark of the last forwarded put.
    pub(crate) last_watermark: AtomicU64,
    /// The next task of either node that reaches this failpoint takes it, and stops for good.
    pub(crate) stop_at: Mutex<Option<Failpoint>>,
}

impl TestNet {
    async fn serve_feed(&self, from: NodeId, to: NodeId, body: Bytes) -> Result<Bytes, String> {
        let door = self.doors.lock()[&to].clone();
        let answer = door.serve_forwarded(from, body).await;
        if let delay @ 1.. = self.feed_delay_ms.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(delay)).await;
        }
        answer
    }

    /// Records a list of steps. Returns false for any other message.
    fn record_steps(&self, body: &[u8]) -> bool {
        let steps = StepsRequest::decode(body).expect("a valid request").steps.len();
        self.step_lists.lock().extend((steps > 0).then_some(steps));
        steps > 0
    }
}

struct TestForwarder {
    from: NodeId,
    net: Arc<TestNet>,
}

impl Forwarder for TestForwarder {
    fn forward(
        &self,
        to: NodeId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, ForwardError>> {
        let (from, net) = (self.from, self.net.clone());
        let lost = |why: String| ForwardError::Lost(why);
        Box::pin(async move {
            net.forwards.fetch_add(1, Ordering::SeqCst);
            let request = v1::PipelineRequest::decode(body.clone()).expect("a valid request");
            if let Some(Operation::Put(v1::PutRequest { request_id: Some(id), .. })) =
                request.operation
            {
                net.last_watermark.store(id.lowest_unanswered, Ordering::SeqCst);
            }
            if to.0 == net.starting.load(Ordering::SeqCst) {
                let refused = Fault::new(Reason::NotLeader, "this node is still starting");
                let result = Some(Answer::Error(refused.to_pipeline()));
                return Ok(v1::PipelineResponse { id: 0, result }.encode_to_vec().into());
            }
            if let Some(reason) = net.reject_next.lock().take() {
                let result = Some(Answer::Error(Fault::new(reason, "injected").to_pipeline()));
                return Ok(v1::PipelineResponse { id: 0, result }.encode_to_vec().into());
            }
            let door = net.doors.lock().get(&to).cloned();
            let cut = net.cut.load(Ordering::SeqCst);
            let door =
                door.filter(|_| !cut).ok_or(ForwardError::Lost("no such link".to_owned()))?;
            let pages = net.page_delay_ms.load(Ordering::SeqCst);
            let later = pages + net.later_page_delay_ms.load(Ordering::SeqCst);
            let delay = match v1::PipelineRequest::decode(body.clone()).map(|it| it.operation) {
                Ok(Some(Operation::FixVersion(fix))) if fix.page.is_none() => 0,
                Ok(Some(Operation::FixVersion(fix))) if fix.version == 0 => pages,
                Ok(Some(Operation::FixVersion(_))) => later,
                Ok(Some(Operation::Scan(_))) => {
                    net.replica_pages.fetch_add(1, Ordering::SeqCst);
                    later
                }
                Ok(Some(Operation::Get(_))) => net.get_delay_ms.load(Ordering::SeqCst),
                Ok(Some(Operation::Step(_))) => net.step_delay_ms.load(Ordering::SeqCst),
                _ if net.record_steps(&body) => net.step_delay_ms.load(Ordering::SeqCst),
                _ => 0,
            };
            let served = async {
                tokio::time::sleep(Duration::from_millis(delay)).await;
                if FeedPeers::is_feed_request(&body) {
                    return net.serve_feed(from, to, body).await;
                }
                door.serve_forwarded(from, body).await
            };
            let less = |left: usize| left.checked_sub(1);
            if net.ignore.try_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok() {
                return std::future::pending().await;
            }
            let answer = tokio::time::timeout(timeout, served)
                .await
                .map_err(|_| lost("timed out".to_owned()))?
                .map_err(lost)?;
            match net.lose.try_update(Ordering::SeqCst, Ordering::SeqCst, less) {
                Ok(_) => Err(lost("the response was lost".to_owned())),
                Err(_) => Ok(answer),
            }
        })
    }
}

/// A map source whose next refresh finds a newer map.
#[derive(Default)]
pub(crate) struct Source {
    pub(crate) newer: Mutex<Option<v1::ShardMap>>,
    pub(crate) asked: AtomicUsize,
    /// What the controller says of any index, if not the same as the cache.
    pub(crate) index_id: Mutex<Option<Result<Option<u32>, Fault>>>,
    cache: Arc<MapCache>,
    is_virtual: bool,
}

impl MapSource for Source {
    fn refresh(&self) -> BoxFuture<'static, ()> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        if let Some(map) = self.newer.lock().take() {
            self.cache.update_from_proto(&map).expect("a valid map");
        }
        if self.is_virtual {
            // Otherwise the next request would arrive at the instant of this refresh, and share it.
            return Box::pin(tokio::time::sleep(Duration::from_millis(1)));
        }
        Box::pin(std::future::ready(()))
    }

    fn index_id<'a>(
        &'a self,
        keyspace: &'a str,
        name: &'a str,
        _: tokio::time::Instant,
    ) -> BoxFuture<'a, Result<Option<u32>, Fault>> {
        let map = self.cache.current().unwrap();
        let cached = map.keyspace(keyspace).and_then(|it| it.index(name).ok()).map(|it| it.id);
        Box::pin(std::future::ready(self.index_id.lock().clone().unwrap_or(Ok(cached))))
    }
}

/// A write gate that reports a full disk on demand.
#[derive(Default)]
pub(crate) struct Gate(pub(crate) AtomicBool);

impl WriteGate for Gate {
    fn check(&self, _: ShardId, growth: Growth) -> Result<(), Fault> {
        if self.0.load(Ordering::SeqCst) && growth == Growth::Adds {
            return Err(Fault::new(Reason::DiskFull, "a voter's disk is under its reserve"));
        }
        Ok(())
    }
}

/// Makes an executor follow `net.stop_at`, and delay each apply on demand.
fn set_hook(exec: &HookedExec, net: &Arc<TestNet>, apply_delay_ms: Arc<AtomicU64>) {
    let net = Arc::downgrade(net);
    exec.set_hook(move |point| {
        let takes = |net: Arc<TestNet>| net.stop_at.lock().take_if(|it| *it == point).is_some();
        if net.upgrade().is_some_and(takes) {
            return FailAction::End;
        }
        match (point, apply_delay_ms.load(Ordering::SeqCst)) {
            (Failpoint::Apply, delay_ms @ 1..) => FailAction::Wait(Duration::from_millis(delay_ms)),
            _ => FailAction::GoOn,
        }
    });
}

/// A node's change feed.
pub(crate) struct TestFeed {
    pub(crate) peers: Arc<FeedPeers>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) watches: Arc<Watches>,
}

impl TestFeed {
    fn start(
        features: &Features,
        backfills: Arc<Backfills>,
        exec: Arc<dyn Exec>,
        stop: &CancellationToken,
    ) -> TestFeed {
        let peers = features.feed.clone();
        let commits = features.commits.clone();
        exec.spawn("change logs", upkeep::run(peers.clone(), commits, backfills, stop.clone()));
        let snapshots = Snapshots::new(peers.clone(), exec.clone());
        let watches = Watches::start(peers.clone(), snapshots.clone(), exec);
        TestFeed { peers, snapshots, watches }
    }
}

pub(crate) struct Node {
    pub(crate) feed: TestFeed,
    pub(crate) backfills: Arc<Backfills>,
    /// The quotas that `backfills` obeys.
    pub(crate) limits: Arc<Limits>,
    pub(crate) door: Door,
    pub(crate) router: Arc<Router>,
    pub(crate) map: Arc<MapCache>,
    pub(crate) source: Arc<Source>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) draining: CancellationToken,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) loads: Arc<Loads>,
    pub(crate) host: Arc<Host>,
    /// Delay before a replica applies committed entries.
    pub(crate) apply_delay_ms: Arc<AtomicU64>,
    log: Log,
    stop: CancellationToken,
}

/// Node 1 holds shards 1 and 2, node 2 holds 3 and 4.
pub(crate) struct Nodes {
    pub(crate) one: Node,
    pub(crate) two: Node,
    pub(crate) net: Arc<TestNet>,
    pub(crate) clock: Arc<TestClock>,
    /// The files of nodes in real time.
    _dir: Option<TempDir>,
}

/// Returns a map with four shards and the keyspaces `system`, `default` (whole keys) and `rows`
/// (entity up to `/`).
pub(crate) fn shard_map(epoch: u64) -> v1::ShardMap {
    let replica =
        |shard: u64, node| v1::Replica { id: 100 + shard, node, role: 1, ..Default::default() };
    let mut shards =
        vec![v1::Shard { id: 0, epoch: 1, replicas: vec![replica(0, 1)], ..Default::default() }];
    for (id, arc) in (1..).zip(equal_arcs(4)) {
        let replicas = vec![replica(id, if id <= 2 { 1 } else { 2 })];
        let (start, end) = (arc.start().0, arc.end());
        shards.push(v1::Shard { id, start, end, epoch: 1, replicas, ..Default::default() });
    }
    let whole = v1::entity_rule::Kind::Whole(v1::WholeKey {});
    let row = v1::entity_rule::Kind::Delimiter(u32::from(b'/'));
    let keyspaces = [(0, "system", whole), (1, "default", whole), (2, "rows", row)];
    let keyspace = |(id, name, kind): (u32, &str, _)| v1::Keyspace {
        id,
        name: name.to_owned(),
        entity_rule: Some(v1::EntityRule { kind: Some(kind) }),
        history_ms: 60_000,
        ..Default::default()
    };
    let node = |id: u64| v1::Node {
        id,
        address: format!("node-{id}:7400"),
        peer_address: format!("node-{id}:7401"),
        state: v1::NodeState::Active.into(),
        ..Default::default()
    };
    v1::ShardMap {
        cluster_id: "test".to_owned(),
        hash_seed: SEED,
        epoch,
        shards,
        nodes: vec![node(1), node(2)],
        keyspaces: keyspaces.map(keyspace).to_vec(),
        losses: None,
        server_time_ms: 0,
        read_replicas: Vec::new(),
        replicas: 0,
        new_shards_from: 5,
        continues: String::new(),
        active_version: NEWEST,
        role: 0,
        standby_of: String::new(),
        round_trip_ms: 0,
        has_deltas: false,
        has_default_shards: false,
        rings: Vec::new(),
    }
}

/// Returns [`shard_map`] with only shard 2, which has the whole ring.
pub(crate) fn one_shard_map(epoch: u64) -> v1::ShardMap {
    let mut map = shard_map(epoch);
    map.shards.retain(|shard| [0, 2].contains(&shard.id));
    (map.shards[1].start, map.shards[1].end) = (0, 0);
    map
}

/// Returns [`shard_map`] with `subscriptions` (id 3), and with the ring `us`. Node 1 holds its two
/// shards, 7 and 8. Its keyspaces are `users-us` (id 4, whole keys), `queues-us` and
/// `subscriptions-us`.
pub(crate) fn ring_map(epoch: u64) -> v1::ShardMap {
    let mut map = v1::ShardMap { new_shards_from: US + 2, ..shard_map(epoch) };
    for (id, arc) in (US..).zip(equal_arcs(2)) {
        let replicas = vec![v1::Replica { id: 100 + id, node: 1, role: 1, ..Default::default() }];
        let (start, end) = (arc.start().0, arc.end());
        map.shards.push(v1::Shard { id, ring: US, start, end, replicas, ..map.shards[1].clone() });
    }
    for (id, name, ring, model) in [
        (3, "subscriptions", 0, 2),
        (4, "users-us", US, 1),
        (5, "queues-us", US, 2),
        (6, "subscriptions-us", US, 2),
    ] {
        let (name, model) = (name.to_owned(), map.keyspaces[model].clone());
        map.keyspaces.push(v1::Keyspace { id, name, ring, ..model });
    }
    map.nodes.iter_mut().for_each(|node| node.region = "lab".to_owned());
    for (id, name) in [(0, "default"), (US, "us")] {
        let regions =
            vec![v1::RegionReplicas { region: "lab".to_owned(), voters: 1, read_replicas: 0 }];
        map.rings.push(v1::Ring { id, name: name.to_owned(), regions, ..Default::default() });
    }
    map
}

impl Nodes {
    /// Starts both nodes on a paused clock, and waits for all leaders and change logs.
    pub(crate) async fn start() -> Nodes {
        Nodes::start_at(NEWEST).await
    }

    /// Starts both nodes at an active version.
    pub(crate) async fn start_at(active_version: u32) -> Nodes {
        Nodes::start_in(None, v1::ShardMap { active_version, ..shard_map(1) }).await
    }

    /// Starts both nodes with [`ring_map`].
    pub(crate) async fn start_with_rings() -> Nodes {
        Nodes::start_in(None, ring_map(1)).await
    }

    /// Starts both nodes with [`one_shard_map`].
    pub(crate) async fn start_with_one_shard() -> Nodes {
        Nodes::start_in(None, one_shard_map(1)).await
    }

    /// Starts both nodes on real threads and files, for tests that run in real time.
    pub(crate) async fn start_real() -> Nodes {
        Nodes::start_in(Some(tempfile::tempdir().expect("a scratch directory")), shard_map(1)).await
    }

    async fn start_in(dir: Option<TempDir>, map: v1::ShardMap) -> Nodes {
        if let Ok(name) = std::env::var(MUTANT) {
            Mutant::from_name(&name).expect("a known mutant").enable();
        }
        let real_dir = dir.as_ref().map(TempDir::path);
        let base_ms = if real_dir.is_some() { system_ms } else { testing::now_ms };
        let (ahead_ms, refusals) = Default::default();
        let clock = Arc::new(TestClock { base_ms, ahead_ms, refusals });
        let net = Arc::new(TestNet::default());
        let one = start(1, &map, real_dir, &net, &clock).await;
        let two = start(2, &map, real_dir, &net, &clock).await;
        Nodes { one, two, net, clock, _dir: dir }
    }

    /// Gives both nodes a map, and their shards its keyspaces' settings, as the control plane would.
    pub(crate) async fn adopt(&self, map: &v1::ShardMap) {
        for node in [&self.one, &self.two] {
            node.map.update_from_proto(map).expect("a valid map");
            let map = node.map.current().expect("a map");
            let settings = |keyspace: &Keyspace| Settings {
                keyspace: keyspace.id.0,
                history_ms: keyspace.history_ms,
                revision: keyspace.revision,
                change_log_off: keyspace.change_log_off,
                indexes: IndexSet::of(&map, keyspace),
            };
            let changed = map.keyspaces().filter(|keyspace| keyspace.revision > 0);
            let changed: Vec<Settings> = changed.map(settings).collect();
            for group in node.host.groups() {
                group.update_settings(changed.clone()).await.expect("a healthy group");
            }
        }
    }

    /// Waits until all shards have filled their indexes.
    pub(crate) async fn until_filled(&self) {
        for group in [&self.one, &self.two].into_iter().flat_map(|node| node.host.groups()) {
            until(|| group.indexes().iter().all(|fill| fill.filled_at.is_some())).await;
        }
    }

    /// Advances all timers of a paused clock, but not the nodes' wall clock.
    pub(crate) async fn advance_timers(&self, time: Duration) {
        self.clock.set_back(time);
        tokio::time::advance(time).await;
    }

    pub(crate) async fn stop(self) {
        for node in [self.one, self.two] {
            node.stop.cancel();
            node.host.shutdown().await;
            node.log.close();
        }
    }
}

/// Returns a node's executor and disk: real ones if it has a real directory.
fn env(id: u64, real_dir: Option<&Path>) -> (HookedExec, Arc<dyn Fs>) {
    match real_dir {
        Some(_) => (HookedExec::new(RealExec::new(Handle::current(), 8)), Arc::new(RealFs)),
        None => (HookedExec::new(VirtualExec::with_fast_disk()), Arc::new(FaultyFs::new(id))),
    }
}

async fn start(
    id: u64,
    map: &v1::ShardMap,
    real_dir: Option<&Path>,
    net: &Arc<TestNet>,
    clock: &Arc<TestClock>,
) -> Node {
    let dir = real_dir.unwrap_or(Path::new("/")).join(id.to_string());
    let ((exec, fs), apply_delay_ms) = (env(id, real_dir), Arc::<AtomicU64>::default());
    set_hook(&exec, net, apply_delay_ms.clone());
    let exec: Arc<dyn Exec> = Arc::new(exec);
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let (log, recovery) =
        Log::open(fs.clone(), exec.clone(), &dir.join("log"), options).expect("the log opens");
    let stop = CancellationToken::new();
    let clock: Arc<dyn Clock> = clock.clone();
    let host = Host::new(HostOptions {
        shards: dir.join("shards"),
        timing: Timing::default(),
        log: log.clone(),
        log_budget: LogBudget { disk_bytes: 64 << 20, index_bytes: 8 << 20 },
        engines: Arc::new(MapEngines::new(fs)),
        exec: exec.clone(),
        clock: clock.clone(),
        transport: Arc::new(NoPeers),
        observer: Arc::new(NoopObserver),
        incarnation: 1,
        stop: stop.clone(),
        on_hang: Arc::new(|| panic!("the disk hangs")),
    });
    host.open_all(&recovery).await.expect("the host opens");
    let (node, map) = (NodeId(id), ShardMap::from_proto(map).expect("a valid map"));
    create_groups(&host, &map, node).await;
    let cache = MapCache::new();
    cache.update(map).expect("the first map");
    let is_virtual = real_dir.is_none();
    let source = Arc::new(Source { cache: cache.clone(), is_virtual, ..Source::default() });
    let (gate, draining) = (Arc::new(Gate::default()), stop.child_token());
    let (metrics, limits, loads) = (Metrics::new(&Build::default()), Limits::new(), Loads::new());
    let parts = RouterParts {
        node,
        map: cache.clone(),
        source: source.clone(),
        host: host.clone(),
        forwarder: Arc::new(TestForwarder { from: node, net: net.clone() }),
        clock: clock.clone(),
        gate: gate.clone(),
        ids: RequestIds::new(1000 + id, clock),
        admission: Admission::new(4_000, 64 << 20, draining.clone()),
        metrics: metrics.clone(),
        loads: loads.clone(),
        slow_threshold: Duration::from_secs(60),
        exec: exec.clone(),
        lease: Timing::default().lease(),
    };
    let door = Door::new(Features::new(parts, true));
    net.doors.lock().insert(node, door.clone());
    let backfills = Backfills::new(door.router().clone(), limits.clone(), STEP_KEYS);
    Node {
        feed: TestFeed::start(door.features(), backfills.clone(), exec, &stop),
        backfills,
        limits,
        router: door.router().clone(),
        door,
        map: cache,
        source,
        gate,
        draining,
        metrics,
        loads,
        host,
        apply_delay_ms,
        log,
        stop,
    }
}

async fn create_groups(host: &Arc<Host>, map: &ShardMap, node: NodeId) {
    for shard in map.data_shards().iter().filter(|shard| shard.replica_on(node).is_some()) {
        let arc = shard.arc.map(|arc| (arc.start().0, arc.end()));
        let initial =
            Descriptor { shard: shard.id.0, ring: shard.ring.0, arc, epoch: shard.epoch.0 };
        let replica = ReplicaId(shard.replicas[0].id.0);
        let group = host.create(replica, initial).await.expect("a fresh replica");
        group.initialize([(replica.0, node)].into()).await.expect("the only replica");
        until(|| group.status().state == RaftRole::Leader && group.descriptor().is_some()).await;
        group.start_change_log().await.expect("a healthy group");
    }
}

/// Polls until the condition holds.
#[track_caller]
pub(crate) fn until(holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
    testing::until_within("the condition", Duration::from_secs(20), Duration::from_millis(2), holds)
}

/// Advances all timers of a test in real time. Requires a single-threaded runtime.
pub(crate) async fn advance_time(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

impl Node {
    pub(crate) async fn execute(&self, operation: Operation) -> Result<Answer, Fault> {
        self.execute_in(operation, &RequestContext::client(None)).await
    }

    /// Serves an operation without the checks of the door.
    pub(crate) async fn execute_in(
        &self,
        mut operation: Operation,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        self.door.features().execute(&mut operation, ctx).await
    }

    /// Serves an operation of a caller who may do anything.
    pub(crate) async fn enter(
        &self,
        operation: Operation,
        ctx: RequestContext,
    ) -> Result<Answer, Fault> {
        self.door.serve(&open_rights(), Call::lone(operation, ctx)).await
    }

    /// Serves a run of such a caller. Returns the results in the groups in which they were ready.
    pub(crate) async fn enter_run(&self, operations: Vec<Operation>) -> Vec<Vec<CallResult>> {
        let (ctx, mut ready) = (RequestContext::client(None), Vec::new());
        let call = |(index, operation)| Call { index, ..Call::lone(operation, ctx) };
        let run = operations.into_iter().enumerate().map(call).collect();
        self.door.serve_run(&open_rights(), run, &mut |results, _| ready.push(results)).await;
        ready
    }

    pub(crate) async fn put(&self, request: v1::PutRequest) -> Result<v1::PutResponse, Fault> {
        match self.execute(Operation::Put(request)).await? {
            Answer::Put(answer) => Ok(answer),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn get(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Fault> {
        match self.execute(Operation::Get(request)).await? {
            Answer::Get(answer) => Ok(answer),
            other => panic!("{other:?}"),
        }
    }

    /// Adds a nonexistent read replica to a shard's group. Returns the new epoch.
    pub(crate) async fn add_learner(&self, shard: u64) -> u64 {
        let group = self.host.group(ShardId(shard)).expect("the replica exists");
        let deadline = Instant::now() + Duration::from_secs(20);
        let added = group.add_learner(ReplicaId(900 + shard), NodeId(9), 1, deadline).await;
        added.expect("a healthy group")
    }

    /// Reads a key in `default`.
    pub(crate) async fn value(&self, key: &str) -> Option<String> {
        let answer = self.get(get(key)).await.expect("a read");
        answer.entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    }
}

/// Returns the rights of any caller of a cluster without access control.
pub(crate) fn open_rights() -> Arc<Rights> {
    let (fs, exec) = (Arc::new(FaultyFs::new(1)), Arc::new(VirtualExec::with_fast_disk()));
    let access = Access::open(AccessParts::plain(fs, exec, "/".into()));
    access.install(Some(v1::Policy { mode: v1::AccessMode::Open.into(), ..Default::default() }), 1);
    Caller::new(&access, "Test", Channel::plain(), None).unwrap().rights().unwrap()
}

/// Returns a map in which `default` has this fence, or is open for 0.
pub(crate) fn fenced(epoch: u64, fence: u64) -> v1::ShardMap {
    let mut map = shard_map(epoch);
    map.keyspaces[1].fence = fence;
    map
}

pub(crate) fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned().into(), ..Default::default() }
}

pub(crate) fn put(key: &str, value: &str) -> v1::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    v1::PutRequest { key, value, ..Default::default() }
}

/// Returns the shard that owns a key.
pub(crate) fn shard_of(keyspace: &str, key: &str) -> u64 {
    let map = ShardMap::from_proto(&shard_map(1)).expect("a valid map");
    let keyspace = map.keyspace(keyspace).expect("a known keyspace");
    map.locate_key(keyspace, key.as_bytes()).id.0
}

/// Returns a key of `default` in this shard.
pub(crate) fn key_on(shard: u64) -> String {
    let keys = (0..).map(|number| format!("key-{number}"));
    keys.into_iter().find(|key| shard_of("", key) == shard).expect("every shard has keys")
}
