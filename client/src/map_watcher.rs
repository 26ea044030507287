//! Keeps the cached shard map current: watches one node's `WatchMap` stream, switches nodes when it
//! breaks, and fetches a map when a call finds its route stale. After the first map, a node sends
//! only what has changed. An idle client waits before it switches nodes (see `idleness`).
//!
//! If an address belongs to a cluster that continues the client's, the watcher switches to that
//! cluster. It does so even while nodes of the old one still respond: they may be all that is left.
//! A standby or a retired cluster gives no map, so the watcher tries the seeds until one of them is
//! a primary.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coracle_proto::limits::RINGS_MAX;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{DEFAULT_RING_ID, RingId};
use coracle_proto::v1::{ClusterRole, GetMapRequest, ShardMap, WatchMapRequest, WatchMapResponse};
use futures_util::future::join;
use parking_lot::{Mutex, RwLock};
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng, TryRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use crate::cluster_header::{Era, any_cluster, is_switchover};
use crate::connection::{refusal_of, rejection_of};
use crate::connector::NAME_SERVER_IS_LATE;
use crate::distance::Distance;
use crate::idleness::Idleness;
use crate::node_health::Event;
use crate::pipeline::{Pipeline, Pool};
use crate::retry::Failure;
use crate::retry_budget::RetryBudget;
use crate::route::{RouteTable, Routes};
use crate::session::Session;
use crate::topology::NodeId;

mod fetch;
mod install;
mod reports;
mod seeds;

use install::with_epoch;
use seeds::SeedCheck;

/// Initial and maximum backoff after no node returned a map. The maximum bounds how long a client
/// takes to notice that its cluster is up.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How long the client watches a node without a cluster before it asks the others.
const EMPTY_NODE_WAIT: Duration = Duration::from_millis(250);

/// Nodes that must be down without ever having responded before the client suspects a firewall. Each
/// further node that it tried could then cost a connect timeout.
const FIREWALL_NODES: usize = 2;

/// What a client knew of its cluster, so that a later client can take its place. See
/// [`Builder::rejoin`](crate::Builder::rejoin).
#[derive(Clone, Debug)]
pub struct KnownCluster {
    id: String,
    addresses: Vec<String>,
}

impl KnownCluster {
    /// Returns the cluster's id.
    pub fn id(&self) -> &str {
        &self.id
    }
}

/// The map watcher, with the routes, connections and session that it updates.
pub(crate) struct MapWatcher {
    pub(crate) routes: Routes,
    pub(crate) pool: Pool,
    pub(crate) session: Arc<Session>,
    /// By the place of a ring in the map, so that an outage of one leaves the others their retries.
    budgets: [RetryBudget; RINGS_MAX],
    /// Write-locked while routes, connections and session switch to another cluster.
    era: RwLock<Era>,
    seeds: Vec<String>,
    seed_check: SeedCheck,
    /// The cluster of an earlier client. It matters only until the first map.
    earlier: Option<KnownCluster>,
    attempt_timeout: Duration,
    pub(crate) distance: Distance,
    pub(crate) idleness: Arc<Idleness>,
    random: Mutex<StdRng>,
    /// Whether ids come from `random` too, as a simulation needs.
    pub(crate) is_seeded: bool,
    /// Serializes refreshes, so that waiters reuse the map just fetched.
    refresh_lock: tokio::sync::Mutex<()>,
    /// Serializes keyspace lookups, so that concurrent callers share one.
    lookup_lock: tokio::sync::Mutex<()>,
    /// Keyspace lookups that fetched maps without finding their keyspace.
    lookup_misses: AtomicU64,
    /// The last watch error, reported if the client reaches no node.
    last_failure: Mutex<Option<String>>,
    /// The last error by which a running node asked to be watched again after a delay.
    deferral: Mutex<Option<Fault>>,
    /// Set if the last round over all nodes brought a rejection and no map.
    rejection: watch::Sender<Option<Rejection>>,
}

/// An error that lasts until credentials or policy change. See [`rejection_of`].
#[derive(Clone)]
struct Rejection {
    /// Generation of the credentials that were used.
    generation: u64,
    fault: Fault,
}

impl MapWatcher {
    pub(crate) fn new(
        pool: Pool,
        session: Arc<Session>,
        seeds: Vec<String>,
        attempt_timeout: Duration,
        seed: u64,
    ) -> MapWatcher {
        MapWatcher {
            routes: Routes::new(),
            pool,
            session,
            budgets: std::array::from_fn(|_| RetryBudget::new(Instant::now())),
            era: RwLock::default(),
            seeds,
            seed_check: SeedCheck::default(),
            earlier: None,
            attempt_timeout,
            distance: Distance::default(),
            idleness: Arc::new(Idleness::new()),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            is_seeded: false,
            refresh_lock: tokio::sync::Mutex::new(()),
            lookup_lock: tokio::sync::Mutex::new(()),
            lookup_misses: AtomicU64::new(0),
            last_failure: Mutex::default(),
            deferral: Mutex::default(),
            rejection: watch::Sender::new(None),
        }
    }

    /// Binds a new watcher to an earlier client's cluster.
    pub(crate) fn rejoin(&mut self, cluster: KnownCluster) {
        self.session.set_cluster(&cluster.id);
        // Admin calls do not wait for a map.
        self.pool.dialer().cluster_header().set(&cluster.id);
        self.earlier = Some(cluster);
    }

    /// Returns the map's cluster, or before the first map the one to rejoin.
    pub(crate) fn known_cluster(&self) -> Option<KnownCluster> {
        let table = self.routes.table();
        let known = |id: &str| KnownCluster { id: id.to_owned(), addresses: table.addresses() };
        table.cluster_id().map(known).or_else(|| self.earlier.clone())
    }

    /// Returns the cluster to rejoin, unless a map has arrived.
    fn rejoining(&self) -> Option<&KnownCluster> {
        self.earlier.as_ref().filter(|_| !self.routes.table().is_ready())
    }

    /// Returns a uniform random number in `[0, 1)`.
    pub(crate) fn random(&self) -> f64 {
        self.random.lock().random::<f64>()
    }

    /// Returns 64 random bits for an id. They come from the system, because processes that resume
    /// from one memory snapshot share the state of every generator.
    pub(crate) fn random_bits(&self) -> u64 {
        let from_system = (!self.is_seeded).then(|| SysRng.try_next_u64().ok()).flatten();
        from_system.unwrap_or_else(|| self.random.lock().random::<u64>())
    }

    /// Gives later writes new client ids, at any sign that another process may have the same ones:
    /// a refused request id, a lost map watch, or a jump of the clock. Open writes keep their ids.
    pub(crate) fn renew_client_ids(&self) {
        self.session.renew_ids(self.random_bits().max(1));
    }

    /// Returns a ring's retry budget. Calls that concern no ring use that of `default`.
    pub(crate) fn budget(&self, ring: Option<RingId>) -> &RetryBudget {
        let Some(ring) = ring.filter(|ring| *ring != DEFAULT_RING_ID) else {
            return &self.budgets[0];
        };
        let place = self.routes.borrow_table().rings().position(|it| it.id() == ring);
        &self.budgets[place.unwrap_or(0) % RINGS_MAX]
    }

    /// Returns all addresses to try, starting at a random one. Those of other regions come later,
    /// then nodes that are down, and last the seeds that are missing from the map, unless they have
    /// responded. Behind a firewall, addresses that have responded come first.
    pub(crate) fn candidates(&self) -> Vec<String> {
        let table = self.routes.table();
        let in_map = table.addresses();
        let seeds = self.seeds.iter().filter(|seed| !in_map.contains(seed)).cloned().collect();
        let rotate_randomly = |mut addresses: Vec<String>| {
            let start = (self.random() * addresses.len() as f64) as usize;
            addresses.rotate_left(start);
            addresses
        };
        let mut candidates = rotate_randomly(in_map);
        candidates.extend(rotate_randomly(seeds));
        if let Some(earlier) = self.rejoining() {
            let others = earlier.addresses.iter().filter(|address| !self.seeds.contains(address));
            candidates.extend(rotate_randomly(others.cloned().collect()));
        }
        let region = self.distance.region.as_deref().or_else(|| self.likely_region(&table));
        let is_abroad = |address: &str| region.is_some() && table.region_at(address) != region;
        let proven = self.proven();
        let unreached = self.pool.addresses(|it| !it.is_usable() && !it.has_responded());
        let has_firewall = unreached.len() >= FIREWALL_NODES;
        candidates.sort_by_cached_key(|address| {
            let is_proven = proven.binary_search(address).is_ok();
            let is_healthy = is_proven || self.is_healthy(&table, address);
            (!is_healthy, has_firewall && !is_proven, is_abroad(address))
        });
        candidates
    }

    /// Returns the [`MapWatcher::candidates`] that may see the keys of `ring`; all without one.
    pub(crate) fn candidates_in(&self, ring: Option<RingId>) -> Vec<String> {
        let (mut candidates, table) = (self.candidates(), self.routes.table());
        candidates.retain(|address| ring.is_none_or(|ring| table.is_in_ring(ring, address)));
        candidates
    }

    /// Returns the region of the node that has responded last, if there are several rings. A client
    /// that names no region then asks no node behind a cut link while its own ring serves it.
    fn likely_region<'a>(&self, table: &'a RouteTable) -> Option<&'a str> {
        if !table.has_rings() {
            return None;
        }
        let is_in_a_ring =
            |address: &str| table.rings().any(|it| table.is_in_ring(it.id(), address));
        table.region_at(&self.pool.last_to_respond(is_in_a_ring)?)
    }

    /// Returns the wait for one node, which allows for the distance unless the user has set it.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.routes.stretch(self.attempt_timeout, self.distance.attempt_round_trips)
    }

    /// Returns whether the address is believed reachable and, once a map exists, is in the map.
    pub(crate) fn is_healthy(&self, table: &RouteTable, address: &str) -> bool {
        (!table.is_ready() || table.has_address(address)) && self.pool.is_usable(address)
    }

    /// Returns the sorted addresses that have responded and are not down. A seed among them may be a
    /// tunnel or a load balancer.
    pub(crate) fn proven(&self) -> Vec<String> {
        self.pool.addresses(|it| it.is_usable() && it.has_responded())
    }

    /// Returns the pipeline to the node at `address`. While that node is unreachable, returns
    /// another of the `ring`, if possible one that has responded: any node forwards a request.
    pub(crate) fn pipeline_towards(&self, ring: RingId, address: &str) -> Option<Arc<Pipeline>> {
        let direct = self.pool.get(address)?;
        if direct.connection().is_usable() {
            return Some(direct);
        }
        let (mut proven, table) = (self.proven(), self.routes.table());
        proven.retain(|other| table.is_in_ring(ring, other));
        let other = match proven.get((self.random() * proven.len() as f64) as usize) {
            Some(other) => Some(other.clone()),
            None => self.candidates_in(Some(ring)).into_iter().find(|it| self.pool.is_usable(it)),
        };
        other.and_then(|other| self.pool.get(&other)).or(Some(direct))
    }

    /// Classifies a node's error for a call on `keyspace`. See [`Failure::of`] for `leader`.
    pub(crate) fn failure_of(
        &self,
        fault: &Fault,
        keyspace: &str,
        leader: Option<NodeId>,
    ) -> Failure {
        // One of the two maps is stale: the node may have been down when the keyspace was created.
        let is_known = || self.routes.table().has_keyspace(keyspace);
        let has_opened = || {
            let (epoch, table) = (fault.number(metadata::MAP_EPOCH), self.routes.table());
            epoch.is_some_and(|epoch| table.accepts_fence_after(keyspace, epoch))
        };
        match fault.reason {
            Reason::UnknownKeyspace if is_known() => Failure::StaleRoute,
            Reason::KeyspaceClosed if has_opened() => Failure::StaleRoute,
            reason => Failure::of(reason, leader),
        }
    }

    pub(crate) fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Returns the last watch error.
    pub(crate) fn last_failure(&self) -> Option<String> {
        self.last_failure.lock().clone()
    }

    /// Returns why it is worth waiting longer for a map: the last watch error that came with a retry
    /// delay, or the lookup of a seed's name.
    pub(crate) fn deferral(&self) -> Option<Fault> {
        let deferral = self.deferral.lock().clone();
        deferral.or_else(|| {
            let seed = self.seeds.iter().find(|seed| self.pool.dialer().net.awaits_lookup(seed))?;
            let fault = Fault::new(Reason::Unreachable, format!("{seed}: {NAME_SERVER_IS_LATE}"));
            Some(fault.with_retry_after(BACKOFF_MAX))
        })
    }

    /// Runs `observe`, which records a response in routes or session, unless the client has left
    /// the cluster of `era`.
    pub(crate) fn observe_in(&self, era: Era, observe: impl FnOnce()) {
        let current = self.era.read();
        if *current == era {
            observe();
        }
    }

    /// Watches the map forever. Starts over when the credentials or the cluster change.
    pub(crate) async fn run(self: Arc<Self>) {
        let dialer = self.pool.dialer();
        let mut left = Vec::new();
        loop {
            let generation = dialer.generation();
            self.pool.replace_outdated();
            // Asking all seeds at once spares the first map the wait for a silent one.
            let checking = self.check_seeds(Instant::now() + self.attempt_timeout() * 2);
            tokio::select! {
                biased;
                () = dialer.renewed(generation) => {}
                () = self.switch_to_successor(&mut left) => {}
                _ = join(checking, self.watch_in_turn(generation)) => {}
            }
        }
    }

    /// Waits until a node's cluster continues the client's, and switches to it. `left` has the ids
    /// of the client's earlier clusters, to which it never returns.
    async fn switch_to_successor(&self, left: &mut Vec<String>) {
        let header = self.pool.dialer().cluster_header();
        loop {
            for address in header.take_foreign().await {
                let Some(map) = self.foreign_map(&address).await else { continue };
                let table = match self.rejoining() {
                    Some(earlier) => Routes::successor_of(&earlier.id, &map),
                    None => self.routes.successor(&map),
                };
                let may_switch =
                    map.role() == ClusterRole::Primary && !left.contains(&map.cluster_id);
                if let Some(table) = table.filter(|_| may_switch) {
                    self.switch_to(table, &map);
                    left.push(map.continues);
                    return;
                }
            }
        }
    }

    /// Fetches the map of another cluster's node. After a failure, the node's probe reports the
    /// address again.
    async fn foreign_map(&self, address: &str) -> Option<ShardMap> {
        let pipeline = self.pool.get(address)?;
        let mut client = pipeline.connection().cluster();
        let fetching = client.get_map(any_cluster(GetMapRequest {}));
        timeout(self.attempt_timeout(), fetching).await.ok()?.ok()?.into_inner().map
    }

    fn switch_to(&self, table: RouteTable, map: &ShardMap) {
        let mut era = self.era.write();
        // In this order, a call that gets a new connection sends nothing from the old session.
        self.session.switch_to(&map.cluster_id);
        self.session.observe_server_time(map.server_time_ms);
        *era = self.pool.switch_to(map);
        self.routes.switch_to(table);
        drop(era);
        let (old, new) = (map.continues.as_str(), map.cluster_id.as_str());
        if is_switchover(map) {
            tracing::info!(old, new, "switched over to the new primary");
        } else {
            tracing::warn!(
                old,
                new,
                "switched to a cluster that continues the client's: writes after its backup are \
                 lost"
            );
        }
    }

    /// Watches one node after another. Never returns.
    async fn watch_in_turn(&self, generation: u64) {
        let mut backoff = BACKOFF_FIRST;
        let mut ended: Option<String> = None;
        loop {
            let waited = ended.is_some()
                && self.routes.table().is_ready()
                && self.idleness.wait_if_idle(|| self.random()).await;
            // A call may need the map now, and the node of the last watch may hang.
            let suspect = ended.take().filter(|_| waited);
            let mut candidates = self.candidates();
            candidates.sort_by_key(|address| Some(address) == suspect.as_ref());
            let mut rejection = None;
            for address in candidates {
                match self.watch(&address).await {
                    Ok(()) => {
                        // The map may have changed, so recompute the candidates.
                        ended = Some(address);
                        self.renew_client_ids();
                        break;
                    }
                    Err(status) => rejection = rejection_of(&status, &address).or(rejection),
                }
            }
            if ended.is_some() {
                backoff = BACKOFF_FIRST;
                continue;
            }
            let rejection = self.seed_check.conflict().or(rejection);
            self.rejection.send_replace(rejection.map(|fault| Rejection { generation, fault }));
            sleep(backoff.mul_f64(0.5 + self.random() / 2.0)).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Watches one node until the stream ends. Fails if the node delivered no map or refused this
    /// client.
    async fn watch(&self, address: &str) -> Result<(), Status> {
        let pipeline = self.pipeline(address)?;
        let mut got_map = false;
        let why = tokio::select! {
            biased;
            why = self.watch_stream(&pipeline, &mut got_map) => why,
            () = pipeline.connection().went_down() => Status::unavailable("went down"),
        };
        // A timeout has been reported as such.
        pipeline.connection().report_end(&why, !got_map && why.code() != Code::DeadlineExceeded);
        let is_refused = refusal_of(&why).is_some();
        if is_refused {
            self.pool.dialer().request_read();
        }
        tracing::debug!(node = address, %why, heard = got_map, "map watch ended");
        *self.last_failure.lock() = Some(format!("{address}: {}", why.message()));
        let fault = Fault::from_status(&why);
        if fault.retry_after_ms > 0 && !is_refused {
            let message = format!("{address}: {}", fault.message);
            *self.deferral.lock() = Some(Fault { message, ..fault });
        }
        if got_map && !is_refused { Ok(()) } else { Err(why) }
    }

    fn pipeline(&self, address: &str) -> Result<Arc<Pipeline>, Status> {
        self.pool.get(address).ok_or_else(|| Status::invalid_argument("not host:port"))
    }

    async fn watch_stream(&self, pipeline: &Pipeline, got_map: &mut bool) -> Status {
        // Epoch 0 gets a map immediately, which proves the node alive and names the leaders.
        let mut client = pipeline.connection().cluster();
        let have = self.routes.table().epoch().unwrap_or(0);
        let opening = client.watch_map(with_epoch(WatchMapRequest { from_epoch: 0 }, Some(have)));
        let sent_at = Instant::now();
        let timed_out = |message: &'static str| {
            self.report_timeout(pipeline, sent_at, None);
            Status::deadline_exceeded(message)
        };
        let mut maps = match timeout(self.attempt_timeout(), opening).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return status,
            Err(_) => return timed_out("no answer"),
        };
        let mut is_initialized = false;
        loop {
            let next = match *got_map {
                // Changes are rare; keepalive pings detect a dead node.
                true if is_initialized => maps.message().await,
                true => tokio::select! {
                    biased;
                    next = maps.message() => next,
                    () = self.fetch_elsewhere(pipeline.connection().address()) => {
                        return Status::unavailable("the node belongs to no cluster");
                    }
                },
                false => match timeout(self.attempt_timeout(), maps.message()).await {
                    Ok(next) => next,
                    Err(_) => return timed_out("no map"),
                },
            };
            match next {
                Ok(Some(WatchMapResponse { delta: Some(delta), .. })) => {
                    pipeline.connection().report(Event::Answered);
                    let until = Instant::now() + self.attempt_timeout();
                    if let Err(status) = self.apply(&delta, pipeline, until).await {
                        return status;
                    }
                }
                Ok(Some(response)) => {
                    let Some(map) = response.map else { continue };
                    pipeline.connection().report(Event::Answered);
                    is_initialized = !map.cluster_id.is_empty();
                    let until = Instant::now() + self.attempt_timeout() * 2;
                    if let Err(status) = self.check_and_install(map, until).await {
                        return status;
                    }
                    *got_map = true;
                    self.rejection.send_if_modified(|rejection| rejection.take().is_some());
                }
                Ok(None) => return Status::unavailable("the node ended the watch"),
                Err(status) => return status,
            }
        }
    }

    /// Polls the other nodes until one supplies the map. The node at `empty` may stay without a
    /// cluster for long, as after it was wiped to become a standby.
    async fn fetch_elsewhere(&self, empty: &str) {
        loop {
            sleep(EMPTY_NODE_WAIT).await;
            for address in self.candidates().iter().filter(|address| *address != empty) {
                let map = self.foreign_map(address).await;
                let until = Instant::now() + self.attempt_timeout() * 2;
                if let Some(map) = map.filter(|map| !map.cluster_id.is_empty())
                    && self.check_and_install(map, until).await.is_ok()
                {
                    return;
                }
            }
        }
    }

    /// Completes when a round over all nodes has brought a rejection and no map, and the files hold
    /// no newer credentials.
    pub(crate) async fn rejected(&self, until: Instant) -> Fault {
        let dialer = self.pool.dialer();
        let mut rejections = self.rejection.subscribe();
        loop {
            let rejection = rejections.borrow_and_update().clone();
            if let Some(Rejection { generation, fault }) = rejection
                && !dialer.renew(generation, until).await
            {
                return fault;
            }
            rejections.changed().await.expect("the sender lives as long as the watcher");
        }
    }

    /// Waits until there is a map.
    pub(crate) async fn ready(&self, until: Instant) -> bool {
        timeout_at(until, self.routes.wait(|table| table.is_ready().then_some(()))).await.is_ok()
    }
}
