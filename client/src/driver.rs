//! Runs the retry loop of a call to a shard until it gets a response, `attempts` stops it, or its
//! deadline passes.
//!
//! All attempts of a write carry one request id. Once an attempt may have been applied, the call is
//! *unresolved* until a result arrives. If it ends unresolved, its outcome is unknown, whatever the
//! last error was. A failed condition is a result. If the server no longer has the compared value,
//! the client resends the write under a new request id.
//!
//! A write also keeps its id when the client switches to a restored cluster. That cluster refuses
//! every id that its backup may hold, so the write is applied once or ends unresolved.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::attempts::{AttemptError, Attempts, Effect, Target};
use crate::busy::BusyEntities;
use crate::cache_store::{CacheSettings, CacheStore};
use crate::error::{Error, ErrorKind};
use crate::hedge::HedgePolicy;
use crate::map_watcher::MapWatcher;
use crate::mark::WriteMark;
use crate::page_nodes::PageNodes;
use crate::pipeline::{Pipeline, Tasks, WhenFull};
use crate::replica_selector::ReplicaSelector;
use crate::retry::Failure;
use crate::route::{Leader, Route, key_on_one_shard};
use crate::session::{Consistency, OpenWrite};
use crate::span::{CallSpan, ContextSource};
use crate::stats::Counters;
use crate::topology::{NodeId, ShardId};
use crate::turns::Turns;

mod after_write;
mod clock;
mod direct;
mod exchange;
mod failure;
mod keyspaces;
mod nearest;
mod queues;
mod response;

use clock::ClockCheck;
pub(crate) use direct::DirectGet;
pub(crate) use queues::Patience;
use queues::PushOrder;

/// Cap on timeouts. Callers pass `Duration::MAX` for "no timeout", which overflows an `Instant`.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// State shared by all calls of a client. Dropping it stops the background tasks.
pub(crate) struct Driver {
    pub(crate) watcher: Arc<MapWatcher>,
    pub(crate) settings: CallSettings,
    pub(crate) counters: Arc<Counters>,
    pub(crate) cache: Option<Arc<CacheStore>>,
    pub(crate) busy: BusyEntities,
    pub(crate) commit_turns: Turns,
    pub(crate) lock_turns: Turns,
    pub(crate) page_nodes: PageNodes,
    clock: ClockCheck,
    pushes: PushOrder,
    pub(crate) backlogs: crate::queue::Backlogs,
    pub(crate) known_queues: parking_lot::Mutex<coracle_proto::queue::KnownQueues>,
    selector: ReplicaSelector,
    /// Hedging state for gets, and for batch gets and lists.
    hedging: [HedgePolicy; 2],
    tasks: Tasks,
    _stop: DropGuard,
}

/// Settings that apply to all calls.
#[derive(Clone, Debug)]
pub(crate) struct CallSettings {
    pub(crate) operation_timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) when_full: WhenFull,
    /// See `Builder::unsafe_fresh_request_ids_for_tests`.
    pub(crate) fresh_request_ids: bool,
    /// The client's own zone.
    pub(crate) zone: Option<String>,
    /// Whether slow reads are hedged.
    pub(crate) hedge_reads: bool,
    /// `None` if calls have no spans.
    pub(crate) trace: Option<ContextSource>,
    pub(crate) cache: CacheSettings,
}

/// One logical call.
pub(crate) struct Call {
    pub(crate) keyspace: Arc<str>,
    /// The routing key.
    pub(crate) key: bytes::Bytes,
    /// The operation without route and request id, which each attempt fills in.
    pub(crate) operation: Operation,
    /// `None` uses the client's operation timeout.
    pub(crate) timeout: Option<Duration>,
    /// Consistency level of a read.
    pub(crate) consistency: Consistency,
    /// Whether even a linearizable read may go to any replica.
    pub(crate) any_replica: bool,
    /// The write that a get must include. `consistency` is then `Session` or `Any`.
    pub(crate) after_write: Option<WriteMark>,
}

impl Driver {
    pub(crate) fn new(watcher: MapWatcher, settings: CallSettings, tasks: Tasks) -> Driver {
        let watcher = Arc::new(watcher);
        let stop = tasks.stop.clone();
        let watching = watcher.clone().run();
        tasks.tracker.spawn(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = watching => {}
            }
        });
        let stop = tasks.stop.clone().drop_guard();
        Driver {
            counters: watcher.pool.counters.clone(),
            cache: CacheStore::new(settings.cache).map(Arc::new),
            clock: ClockCheck::new(settings.cache.ignores_wall_clock),
            pushes: PushOrder::default(),
            backlogs: Default::default(),
            known_queues: Default::default(),
            watcher,
            settings,
            busy: BusyEntities::default(),
            commit_turns: Turns::default(),
            lock_turns: Turns::default(),
            page_nodes: PageNodes::default(),
            selector: ReplicaSelector::default(),
            hedging: Default::default(),
            tasks,
            _stop: stop,
        }
    }

    /// Returns the timeout of a call, which allows for the distance unless the user has set it.
    pub(crate) fn operation_timeout(&self) -> Duration {
        let round_trips = self.watcher.distance.operation_round_trips;
        self.watcher.routes.stretch(self.settings.operation_timeout, round_trips)
    }

    /// Runs a call to completion.
    pub(crate) async fn call(&self, call: Call) -> Result<Answer, Error> {
        Counters::add(&self.counters.calls);
        let mut retry_loop = RetryLoop::new(self, call, Instant::now());
        let cache = self.cache.as_ref();
        let _write = cache
            .and_then(|it| it.begin_write(&retry_loop.call.keyspace, &retry_loop.call.operation));
        let result = retry_loop.run().await;
        if let (Some(cache), Ok(answer)) = (cache, &result) {
            cache.observe_read(&retry_loop.call.keyspace, &retry_loop.call.operation, answer);
        }
        if let (Some(span), Err(error)) = (&retry_loop.span, &result) {
            span.fail(error.reason(), &format!("{:?}", error.kind()));
        }
        result
    }

    /// Runs a task until it ends, the client is closed, or its last handle is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.tracker.spawn(self.stop_token().run_until_cancelled_owned(task));
    }

    /// Returns a token that is cancelled when the client is closed or dropped.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.tasks.stop.child_token()
    }

    /// Waits for a first map. Fails early if the client and the nodes do not accept each other.
    pub(crate) async fn ready(&self, until: Instant) -> Result<(), Error> {
        tokio::select! {
            biased;
            () = self.tasks.stop.cancelled() => Err(closed_error()),
            ready = self.watcher.ready(until) => match ready {
                true => Ok(()),
                false => Err(self.no_map_error()),
            },
            fault = self.watcher.rejected(until) => Err(Error::from_fault(fault, 1, false)),
        }
    }

    fn no_map_error(&self) -> Error {
        // A node's own answer says more than a seed that is down.
        if let Some(fault) = self.watcher.deferral() {
            return Error::from_fault(fault, 1, false);
        }
        let seeds = self.watcher.seeds().join(", ");
        let why = self.watcher.last_failure().unwrap_or_else(|| "no answer yet".to_owned());
        let message = format!("no node gave a shard map (seeds: {seeds}; last: {why})");
        Error::unsent(ErrorKind::Unavailable, message)
    }

    /// Returns a key's shard according to the cached map.
    pub(crate) fn shard_of(&self, keyspace: &str, key: &[u8]) -> Option<ShardId> {
        let route = self.watcher.routes.table().route(keyspace, key);
        route.ok().map(|route| route.shard)
    }

    /// Stops the background tasks and waits for them.
    pub(crate) async fn close(&self) {
        self.tasks.stop.cancel();
        self.tasks.tracker.close();
        self.tasks.tracker.wait().await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.tasks.stop.is_cancelled()
    }
}

pub(crate) fn closed_error() -> Error {
    Error::unsent(ErrorKind::Closed, "the client has been closed")
}

/// State of one call across its attempts.
struct RetryLoop<'a> {
    driver: &'a Driver,
    span: Option<Box<CallSpan>>,
    call: Call,
    began: Instant,
    attempts: Attempts<'a>,
    /// The write's request id, allocated just before the first attempt.
    write: Option<OpenWrite>,
    /// Times that the attempt timeout is doubled.
    doublings: u32,
    /// Rotates through the voters while no leader is known.
    rotation: usize,
    /// Target of the next attempt, if already chosen.
    next_node: Option<NodeId>,
    /// Node to skip in the next attempt, unless it is the only one or the leader has changed.
    avoid: Option<(NodeId, Leader)>,
    /// Replicas already tried. `Some` while a read should go to the nearest replica.
    tried: Option<Vec<NodeId>>,
    /// Whether the call has already refetched the map to find its keyspace.
    map_refetched: bool,
}

impl<'a> RetryLoop<'a> {
    fn new(driver: &'a Driver, call: Call, began: Instant) -> RetryLoop<'a> {
        let is_write = matches!(
            call.operation,
            Operation::Put(_)
                | Operation::Delete(_)
                | Operation::Write(_)
                | Operation::Commit(_)
                | Operation::DeleteRange(_)
        ) || matches!(&call.operation, Operation::Queue(it) if !it.is_wait());
        let timeout = call.timeout.unwrap_or_else(|| driver.operation_timeout());
        let any_replica = call.any_replica || call.consistency != Consistency::Linearizable;
        let trace = driver.settings.trace.as_ref();
        let effect = if is_write { Effect::Write } else { Effect::Read };
        let deadline = began + timeout.min(TIMEOUT_MAX);
        RetryLoop {
            span: trace.map(|it| it.begin_operation(&call.operation, &call.keyspace)),
            began,
            attempts: Attempts::new(&driver.watcher, Target::Shard, effect, deadline),
            driver,
            call,
            write: None,
            doublings: 0,
            rotation: (driver.watcher.random() * f64::from(u16::MAX)) as usize,
            next_node: None,
            avoid: None,
            tried: (!is_write && any_replica).then(Vec::new),
            map_refetched: false,
        }
    }

    fn is_write(&self) -> bool {
        self.attempts.effect == Effect::Write
    }

    async fn run(&mut self) -> Result<Answer, Error> {
        loop {
            if self.driver.is_closed() {
                return Err(self.give_up(ErrorKind::Closed, "the client has been closed"));
            }
            let route = self.route().await?;
            if self.attempts.ring.replace(route.ring).is_none() {
                self.driver.watcher.budget(self.attempts.ring).credit_call();
            }
            let now = Instant::now();
            self.driver.watcher.idleness.record_call(now);
            if now >= self.attempts.deadline {
                return Err(self.error(&route));
            }
            self.attempts.refusals.begin_attempt(self.driver.watcher.pool.dialer().generation());
            let failed = match self.attempt(&route).await {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            };
            // Box rare paths to keep the call's future small and cheap to move.
            Box::pin(self.handle_failure(&route, failed)).await?;
        }
    }

    async fn route(&mut self) -> Result<Route, Error> {
        let Call { keyspace, key, .. } = &self.call;
        let mut refetched = self.map_refetched;
        let give_up = |kind: ErrorKind, message: String| self.give_up(kind, message);
        let route =
            self.driver.route(keyspace, key, self.attempts.deadline, &mut refetched, give_up).await;
        self.map_refetched = refetched;
        route
    }

    /// Sends one attempt: to the nearest replica if any may serve it, otherwise to the leader.
    async fn attempt(&mut self, route: &Route) -> Result<Answer, AttemptError> {
        if self.tried.is_some() {
            // Boxed, or it would double the future of every linearizable call.
            match Box::pin(self.attempt_replica(route)).await {
                Some(result) => return result,
                // No replica is left to try: fall back to the leader.
                None => self.tried = None,
            }
        }
        self.drop_mark();
        let watcher = &self.driver.watcher;
        let table = watcher.routes.table();
        let avoid = self.avoid.filter(|(_, leader)| *leader == route.leader);
        let avoid = avoid.map(|(node, _)| node);
        let accepts = |address: &str| {
            !self.attempts.refusals.contains(address) && watcher.pool.is_usable(address)
        };
        let usable = |node| table.address(node).is_some_and(accepts);
        let node =
            self.next_node.take().or_else(|| route.choose_node(self.rotation, avoid, usable));
        let address = node.and_then(|node| table.address(node));
        let pipeline = address.and_then(|address| watcher.pipeline_towards(route.ring, address));
        let (Some(node), Some(pipeline)) = (node, pipeline) else {
            let message = match node {
                Some(node) => format!("the address of node {node} is not known"),
                None => format!("shard {} has no voter in the map", route.shard),
            };
            let fault = Fault::new(Reason::Unreachable, message).with_outcome(Outcome::NotApplied);
            return Err(AttemptError { node, ..AttemptError::new(Failure::StaleRoute, fault) });
        };
        self.attempts.count = self.attempts.count.saturating_add(1);
        if let Some(request) = self.wait_request() {
            return Box::pin(self.attempt_wait(route, node, pipeline.connection(), request)).await;
        }
        let started = Instant::now();
        let leader_route = (route.leader.node == Some(node)).then_some(route);
        let shard = self.quorum_shard(route.shard);
        let result = match self.acquire_slot(shard, leader_route, node, &pipeline).await {
            Ok((slot, newer_route)) => {
                let route = newer_route.as_ref().unwrap_or(route);
                // Allocate the request id only now: a queued write would hold back the client
                // watermark.
                let (operation, sent_at) = (self.build_operation(route), Instant::now());
                let result = self.exchange(Some(route), node, &pipeline, slot, operation).await;
                self.lengthen_if_slow(&pipeline, sent_at, &result);
                result
            }
            Err(failed) => Err(failed),
        };
        self.end_attempt(route, node, &pipeline, started, result)
    }

    /// Learns from the result of an attempt on `node`, and classifies a failure.
    fn end_attempt(
        &self,
        route: &Route,
        node: NodeId,
        pipeline: &Pipeline,
        started: Instant,
        result: Result<Answer, (Failure, Fault)>,
    ) -> Result<Answer, AttemptError> {
        if matches!(self.call.operation, Operation::Get(_)) && result.is_ok() {
            let now = Instant::now();
            self.driver.selector.record(node, now - started, now);
        }
        let era = pipeline.connection().era();
        match result {
            Ok(Answer::Error(error)) => {
                let fault = Fault::from_pipeline(&error);
                Err(self.classify(route, (node, era), fault))
            }
            Ok(answer) => {
                self.observe(era, &answer);
                Ok(answer)
            }
            Err((failure, fault)) => {
                let cut_short =
                    failure == Failure::TimedOut && Instant::now() >= self.attempts.deadline;
                Err(AttemptError { failure, fault, node: Some(node), cut_short })
            }
        }
    }

    /// Returns the shard if the call needs its quorum.
    fn quorum_shard(&self, shard: ShardId) -> Option<ShardId> {
        let needs_quorum = self.is_write() || self.call.consistency == Consistency::Linearizable;
        needs_quorum.then_some(shard)
    }

    /// Builds this attempt's operation, with its route and, for a write, the request id.
    fn build_operation(&mut self, route: &Route) -> Operation {
        if self.driver.settings.fresh_request_ids {
            self.write = None;
        }
        if self.is_write() && self.write.is_none() {
            self.write = Some(self.driver.open_write(route.shard));
        }
        let id = self.write.as_ref().map(|write| {
            let id = write.id();
            v1::RequestId {
                client: id.client,
                sequence: id.sequence,
                birth: id.birth,
                lowest_unanswered: write.lowest_unanswered(),
            }
        });
        let wire_route = Some(v1::Route { shard: route.shard.0, shard_epoch: route.epoch });
        let mut operation = self.call.operation.clone();
        match &mut operation {
            Operation::Get(get) => {
                get.route = wire_route;
                get.read = get.read.take().or_else(|| self.read_options(Some(route)));
            }
            // After a split, the node refuses a page of the whole ring, and a stream takes over.
            Operation::Scan(scan)
                if key_on_one_shard(&route.map, scan).as_ref() != Some(&self.call.key) => {}
            Operation::Scan(scan) => {
                (scan.only_shard, scan.read) = (wire_route, self.read_options(Some(route)));
            }
            // Batch gets carry no route. Nor do the node-to-node operations below.
            Operation::BatchGet(get) => {
                get.read = get.read.take().or_else(|| self.read_options(None));
            }
            Operation::FixVersion(_) | Operation::PinVersion(_) => {}
            Operation::ImportArc(_) | Operation::Step(_) => {}
            Operation::Put(put) => (put.route, put.request_id) = (wire_route, id),
            Operation::Delete(delete) => (delete.route, delete.request_id) = (wire_route, id),
            Operation::Write(write) => (write.route, write.request_id) = (wire_route, id),
            Operation::Commit(commit) => (commit.route, commit.request_id) = (wire_route, id),
            Operation::DeleteRange(delete) => {
                (delete.only_shard, delete.request_id) = (wire_route, id)
            }
            Operation::Queue(call) => {
                call.route = wire_route;
                if let Some(request_id) = call.request_id_mut() {
                    *request_id = id;
                }
            }
        }
        operation
    }

    /// Builds the read options for the shard in `route`, or for all shards without one.
    fn read_options(&self, route: Option<&Route>) -> Option<v1::ReadOptions> {
        if let Some((route, mark)) = route.zip(self.call.after_write) {
            return Some(self.options_after(route, mark));
        }
        let session = &self.driver.watcher.session;
        let (consistency, session) = match (self.call.consistency, route) {
            (Consistency::Linearizable, _) => return None,
            (Consistency::Session, Some(route)) => {
                (v1::Consistency::Session, session.token_for(route.shard, &route.map))
            }
            (Consistency::Session, None) => (v1::Consistency::Session, session.token_for_all()),
            (Consistency::Bounded(_), _) => (v1::Consistency::Bounded, bytes::Bytes::new()),
            (Consistency::Any, _) => (v1::Consistency::Any, bytes::Bytes::new()),
        };
        let max_staleness_ms = match self.call.consistency {
            // Round down, so that the result is never staler than requested.
            Consistency::Bounded(bound) => u64::try_from(bound.as_millis()).unwrap_or(u64::MAX),
            _ => 0,
        };
        let consistency = consistency.into();
        Some(v1::ReadOptions { consistency, session, max_staleness_ms, ..Default::default() })
    }
}
