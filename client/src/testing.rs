//! Provides an in-memory cluster for testing services with the real [`Client`], without processes,
//! sockets or disks.
//!
//! A [`FakeCluster`] implements the whole contract: versions, conditions, atomic batches, counters,
//! appends, TTLs, scans at one version, indexes, delete-ranges, historical reads, sessions,
//! exactly-once writes, snapshots, watches and queues. It models nodes, leaders, replicas and a shard
//! map behind the client's network interface ([`net`](crate::net)), so the client behaves as it does
//! in production. The [`conformance`] suite runs against both fake and real clusters.
//!
//! Tests can inject slow nodes, lost responses, errors, leader changes and node failures. With
//! tokio's paused clock (`#[tokio::test(start_paused = true)]`), timeouts take no real time and
//! every run is deterministic.
//!
//! ```
//! use std::time::Duration;
//! use coracle_client::testing::FakeCluster;
//!
//! # fn main() -> Result<(), coracle_client::Error> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
//! let fake = FakeCluster::start();
//! let kv = fake.client().await;
//!
//! // TTLs follow a clock that the test advances.
//! kv.put("session/7", "Ada").ttl(Duration::from_secs(3600)).await?;
//! fake.advance(Duration::from_secs(3601));
//! assert_eq!(kv.get("session/7").await?, None);
//!
//! // A leader moves while the service works; the client finds it.
//! kv.put("user/42", "Ada").await?;
//! let leader = kv.get("user/42").read().await?.served;
//! let other = fake.nodes().into_iter().find(|node| *node != leader.node).expect("three nodes");
//! fake.move_leader(leader.shard, other);
//! assert_eq!(kv.put("user/42", "Grace").await?.served.node, other);
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! A test of retries:
//!
//! ```
//! # use coracle_client::testing::FakeCluster;
//! # async fn example() -> Result<(), coracle_client::Error> {
//! let fake = FakeCluster::start();
//! let kv = fake.client().await;
//! fake.lose_answers(1);
//! assert_eq!(kv.increment("visits", 1).await?.value, 1); // sent twice, applied once
//! assert_eq!(fake.counts().duplicates, 1);
//! # Ok(())
//! # }
//! ```
//!
//! Splits, merges and batches over several entities complete instantly, so no key is ever locked.
//! Such a batch is aborted while one of its shards has no leader. Full disks, clock skew and the
//! limit on versions that an atomic delete-range examines are not modelled. Admin calls that plan,
//! move replicas, change nodes or undo an operation fail as unsupported. To test those, use a real
//! cluster: `coracle demo`.
//!
//! An index is filled at once, without counting the keys read, unless [`FakeCluster::hold_fills`]
//! delays that. Each query examines all keys of its keyspace.
//!
//! Watches, snapshots and waits for a task follow the state of nodes and shards. They are not
//! counted as requests, and ignore the delays, losses and scripts of requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use parking_lot::Mutex;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::{Builder, Client};
use crate::session::Consistency;
use crate::topology::{EntityRule, NodeId, NodeState, ShardId};

mod addresses;
mod shape;
mod rings;
mod faults;
mod links;
mod request_log;
mod group;
mod change_log;
mod model;
mod read;
mod write;
mod scan;
mod index;
mod commit;
mod range;
mod queue;
mod admin;
mod reshape;
mod watch;
mod services;
mod feed;
mod queue_service;
mod wire;
pub mod conformance;

pub use addresses::address;
pub use faults::{Act, Hold, Refusal};
pub use request_log::{Counts, Request};
pub use shape::Shape;

use faults::Faults;
use links::Links;
use model::Model;
use read::ReadMiss;
use request_log::RequestLog;
use write::Write;

/// How long a replica waits to catch up with a session before reporting itself stale. Matches the
/// server.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// An in-memory cluster; see the module documentation. Clones share the same cluster.
#[derive(Clone)]
pub struct FakeCluster {
    state: Arc<Mutex<FakeState>>,
    /// The map that watchers receive.
    published: Sender<v1::ShardMap>,
    clients: Arc<AtomicU64>,
}

struct FakeState {
    model: Model,
    faults: Faults,
    links: Links,
    log: RequestLog,
    map_is_held: bool,
}

impl Shape {
    /// Creates the cluster. Nothing runs until a client connects.
    ///
    /// # Panics
    /// If the number of nodes, shards, voters or page entries is zero.
    pub fn start(self) -> FakeCluster {
        let replica_nodes = self.nodes.saturating_sub(self.spares);
        let voters = self.voters.unwrap_or(replica_nodes);
        let counts = [u64::from(replica_nodes), u64::from(self.shards), u64::from(voters)];
        assert!(counts.iter().all(|count| *count > 0), "no nodes, shards or voters: {self:?}");
        assert!(self.page_entries > 0, "page_entries must be positive: {self:?}");
        let model = Model::new(&self);
        let links = Links::new(model.nodes());
        let published = Sender::new(model.wire_map());
        let (faults, log) = (Faults::default(), RequestLog::default());
        let state = FakeState { model, faults, links, log, map_is_held: false };
        let clients = Arc::new(AtomicU64::new(0));
        FakeCluster { state: Arc::new(Mutex::new(state)), published, clients }
    }
}

impl FakeCluster {
    /// Starts a cluster of three nodes and four shards.
    pub fn start() -> FakeCluster {
        FakeCluster::shape().start()
    }

    /// Returns a builder for other numbers of nodes, shards and zones.
    pub fn shape() -> Shape {
        Shape {
            nodes: 3,
            shards: 4,
            voters: None,
            spares: 0,
            zones: Vec::new(),
            leader: None,
            forwards: true,
            page_entries: usize::MAX,
            initialized: true,
            cluster_id: "fake".to_owned(),
            continues: String::new(),
            rings: Vec::new(),
        }
    }

    /// Connects a new client with the default settings.
    ///
    /// # Panics
    /// If the client cannot connect. To test that case, use [`FakeCluster::client_builder`].
    pub async fn client(&self) -> Client {
        self.client_builder().connect().await.expect("a healthy fake cluster")
    }

    /// Returns a client builder for this cluster. Each call uses a distinct, deterministic seed.
    pub fn client_builder(&self) -> Builder {
        let seed = 1 + self.clients.fetch_add(1, Ordering::Relaxed);
        let seeds: Vec<String> = self.nodes().into_iter().map(address).collect();
        Client::builder().seeds(seeds).net(Arc::new(self.clone())).seed(seed)
    }

    /// Returns the nodes, `n1` to `nN`.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.state.lock().model.nodes()
    }

    /// Returns all shards except the meta group.
    pub fn shards(&self) -> Vec<ShardId> {
        self.state.lock().model.map.data_shards().iter().map(|shard| shard.id).collect()
    }

    /// Returns a shard's leader.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.state.lock().model.leader(shard)
    }

    /// Creates a keyspace. Clients learn of it through the map.
    ///
    /// # Panics
    /// If the name is invalid, or is in use with another entity rule.
    pub fn create_keyspace(&self, name: &str, entity_rule: EntityRule) {
        let request = v1::CreateKeyspaceRequest {
            name: name.to_owned(),
            entity_rule: Some(entity_rule.into()),
            ring: coracle_proto::layout::DEFAULT_RING.to_owned(),
            ..Default::default()
        };
        let created = self.change(|model| model.create_keyspace(&request));
        created.unwrap_or_else(|fault| panic!("keyspace {name:?}: {fault}"));
    }

    /// Closes a keyspace: only requests that name it as `NAME@FENCE` are served.
    ///
    /// # Panics
    /// If the keyspace does not exist, or the fence is 0.
    pub fn close_keyspace(&self, name: &str, fence: u64) {
        assert!(fence > 0, "the fence of a closed keyspace must not be 0");
        self.change(|model| model.change_keyspace(name, |keyspace| keyspace.fence = fence));
    }

    /// Opens a keyspace as the end of a restore does. Writes that began earlier need a new request
    /// id, so those that may have been applied end with an unknown outcome.
    ///
    /// # Panics
    /// If the keyspace does not exist.
    pub fn open_keyspace(&self, name: &str) {
        self.change(|model| {
            let now_ms = model.now_ms();
            model.change_keyspace(name, |it| (it.fence, it.retries_from_ms) = (0, now_ms));
        });
    }

    /// Says that the cluster took over by a switchover from the one that it
    /// [continues](Shape::continues). The watches of that one's clients then go on.
    pub fn mark_switchover(&self) {
        self.change(|model| model.change_map(|map| map.standby_of.clone_from(&map.continues)));
    }

    // --- time ---

    /// Returns the cluster's wall clock in milliseconds since 1970. It starts at a fixed date.
    pub fn now_ms(&self) -> u64 {
        self.state.lock().model.now_ms()
    }

    /// Advances the cluster's wall clock, in addition to elapsed time. TTLs and stored results age
    /// accordingly, and tasks come due.
    pub fn advance(&self, by: Duration) {
        self.state.lock().model.advance(by);
    }

    // --- leaders ---

    /// Makes a voter the shard's leader in a new term.
    ///
    /// # Panics
    /// If the shard does not exist or the node is not one of its voters.
    pub fn move_leader(&self, shard: ShardId, to: NodeId) {
        self.change(|model| model.elect(shard, Some(to)));
    }

    /// Leaves the shard without a leader until [`FakeCluster::move_leader`].
    pub fn depose(&self, shard: ShardId) {
        self.change(|model| model.elect(shard, None));
    }

    /// Raises the shard's epoch, as a split or move does. Clients with an older map are rejected
    /// once.
    pub fn raise_epoch(&self, shard: ShardId) {
        self.change(|model| model.raise_epoch(shard));
    }

    /// Withholds map updates from watchers until [`FakeCluster::publish_map`]. Explicit fetches
    /// still return the current map.
    pub fn hold_map(&self) {
        self.state.lock().map_is_held = true;
    }

    /// Ends [`FakeCluster::hold_map`] and sends the current map to all watchers.
    pub fn publish_map(&self) {
        self.state.lock().map_is_held = false;
        self.change(|_| ());
    }

    // --- nodes ---

    /// Stops a node: breaks its connections and refuses new ones. Its shards have no leader until
    /// [`FakeCluster::move_leader`]; see also [`FakeCluster::fail_over`].
    pub fn stop(&self, node: NodeId) {
        self.cut(node);
        let mut state = self.state.lock();
        state.links.set_up(node, false);
        state.model.down.insert(node);
    }

    /// Restarts a node, fully caught up.
    pub fn restart(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.links.set_up(node, true);
        state.model.down.remove(&node);
        state.model.changes.wake();
    }

    /// Stops a node and elects new leaders for its shards.
    ///
    /// # Panics
    /// If a shard has no other live voter.
    pub fn fail_over(&self, node: NodeId) {
        self.stop(node);
        self.change(|model| model.elect_others(node));
    }

    /// Breaks a node's connections. The node still accepts new ones.
    pub fn cut(&self, node: NodeId) {
        self.state.lock().links.cut(node);
    }

    /// Silently blocks all traffic to and from a node, like a paused process or a pulled cable.
    pub fn freeze(&self, node: NodeId) {
        self.state.lock().links.set_frozen(node, true);
    }

    /// Ends [`FakeCluster::freeze`] and breaks the frozen connections.
    pub fn thaw(&self, node: NodeId) {
        self.state.lock().links.set_frozen(node, false);
        self.cut(node);
    }

    /// Makes the node's followers lag by `by`. Session reads wait for them briefly, then go
    /// elsewhere.
    pub fn hold_back(&self, node: NodeId, by: Duration) {
        self.state.lock().model.lags.insert(node, by);
    }

    /// Sets a node's state in the map.
    pub fn set_node_state(&self, node: NodeId, to: NodeState) {
        self.change(|model| model.set_state(node, to.to_wire()));
    }

    // --- requests ---

    /// Delays every request.
    pub fn delay(&self, by: Duration) {
        self.state.lock().faults.delay = by;
    }

    /// Delays every request to one node.
    pub fn delay_node(&self, node: NodeId, by: Duration) {
        self.state.lock().faults.node_delays.insert(node, by);
    }

    /// Simulates a lost quorum: the shard neither executes nor answers writes and linearizable
    /// reads, and holds back the resolved version of watches.
    pub fn silence(&self, shard: ShardId) {
        self.state.lock().faults.silent_shards.insert(shard);
    }

    /// Ends [`FakeCluster::silence`].
    pub fn unsilence(&self, shard: ShardId) {
        let mut state = self.state.lock();
        state.faults.silent_shards.remove(&shard);
        state.model.changes.wake();
    }

    /// Asks each client to keep at most `operations` in flight to a node, as overloaded nodes do.
    /// 0 lifts the limit. A client learns of it from its next response.
    pub fn set_window(&self, operations: u32) {
        self.state.lock().faults.window = operations;
    }

    /// Delays every `nth` request, counted across all nodes.
    ///
    /// # Panics
    /// If `nth` is 0.
    pub fn delay_every(&self, nth: u64, by: Duration) {
        assert!(nth > 0, "nth must be positive");
        self.state.lock().faults.nth_delay = Some((nth, by));
    }

    /// Applies the next `writes` writes, retries included, but drops their responses.
    pub fn lose_answers(&self, writes: u64) {
        self.state.lock().faults.answers_to_lose = writes;
    }

    /// Drops the next `requests` requests, retries included.
    pub fn lose_requests(&self, requests: u64) {
        self.state.lock().faults.requests_to_lose = requests;
    }

    /// Rejects the next `requests` requests, retries included.
    pub fn refuse(&self, requests: u64, refusal: Refusal) {
        self.state.lock().faults.refusals = Some((requests, refusal));
    }

    /// Rejects every new watch, until it is called with `None`. Open watches go on.
    pub fn refuse_watches(&self, refusal: Option<Refusal>) {
        self.state.lock().faults.watch_refusal = refusal;
    }

    /// Queues actions for the node's next requests. They take precedence over other injected
    /// faults.
    pub fn script(&self, node: NodeId, acts: impl IntoIterator<Item = Act>) {
        self.state.lock().faults.script(node, acts);
    }

    /// Leaves new indexes unfilled until [`FakeCluster::finish_fills`], so that their queries fail.
    pub fn hold_fills(&self) {
        self.state.lock().model.fills.is_held = true;
    }

    /// Fills all indexes, and later ones at once.
    pub fn finish_fills(&self) {
        self.change(Model::finish_fills);
    }

    /// Sets the cluster's active version. At the previous release's, the upgrade is not finalized.
    pub fn set_active_version(&self, version: u32) {
        self.change(|model| {
            model.change_map(|map| (map.epoch, map.active_version) = (map.epoch + 1, version));
        });
    }

    // --- observations ---

    /// Returns the request counters.
    pub fn counts(&self) -> Counts {
        let state = self.state.lock();
        let (duplicates, forwards) = (state.model.duplicates, state.model.forwarded);
        Counts { duplicates, forwards, ..state.log.counts }
    }

    /// Returns and clears the recorded requests, in arrival order. Keeps at most 100,000.
    pub fn take_requests(&self) -> Vec<Request> {
        self.state.lock().log.take()
    }

    /// Returns how many requests [`FakeCluster::take_requests`] would return.
    pub fn requests_seen(&self) -> usize {
        self.state.lock().log.len()
    }

    /// Returns the peak number of requests in flight on a node.
    pub fn most_at_once(&self, node: NodeId) -> usize {
        self.state.lock().log.peak_in_flight(node)
    }

    /// Returns the number of open client connections.
    pub fn connections(&self) -> usize {
        self.state.lock().links.count()
    }

    /// Changes the model and publishes the map, unless updates are withheld.
    fn change<T>(&self, change: impl FnOnce(&mut Model) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state.model);
        state.model.changes.wake();
        if !state.map_is_held {
            let map = state.model.wire_map();
            self.published.send_replace(map);
        }
        result
    }

    /// Serves one operation. Returns `None` if no response is to be sent.
    async fn serve(&self, node: NodeId, operation: Operation) -> Option<Answer> {
        let answer = self.serve_with_faults(node, operation).await;
        self.state.lock().log.end(node);
        answer
    }

    async fn serve_with_faults(&self, node: NodeId, operation: Operation) -> Option<Answer> {
        match self.next_action(node, &operation).await {
            Act::Refuse(refusal) => Some(Answer::Error(refusal.0.to_pipeline())),
            Act::LoseRequest => None,
            Act::LoseAnswer => {
                self.execute(node, &operation).await;
                None
            }
            Act::Cut => {
                self.cut(node);
                None
            }
            Act::ApplyAndCut => {
                self.execute(node, &operation).await;
                self.cut(node);
                None
            }
            Act::Serve
            | Act::Delay(_)
            | Act::Hold(_)
            | Act::CutAfterPages(_)
            | Act::RefuseAfterPages(..) => Some(self.execute(node, &operation).await),
        }
    }

    /// Records a request, picks its action and waits out its delay.
    async fn next_action(&self, node: NodeId, operation: &Operation) -> Act {
        // Under one lock, so that a test which has seen the request can no longer change its fate.
        let (delay, act) = {
            let mut state = self.state.lock();
            state.log.begin(node, operation);
            state.next_action(node, operation)
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
        match &act {
            Act::Delay(delay) => sleep(*delay).await,
            Act::Hold(hold) => hold.released().await,
            _ => {}
        }
        let counts = &mut self.state.lock().log.counts;
        match &act {
            Act::Refuse(_) => counts.refused += 1,
            Act::LoseRequest | Act::Cut => counts.lost_requests += 1,
            Act::LoseAnswer | Act::ApplyAndCut => counts.lost_answers += 1,
            _ => {}
        }
        act
    }

    /// Records a scan or stepwise delete-range and picks its action.
    async fn next_stream_action(&self, node: NodeId, operation: &Operation) -> Act {
        let act = self.next_action(node, operation).await;
        self.state.lock().log.end(node);
        act
    }

    /// Returns the scripted action for an init request.
    fn next_init_action(&self, node: NodeId) -> Option<Act> {
        self.state.lock().faults.scripted(node)
    }

    async fn execute(&self, node: NodeId, operation: &Operation) -> Answer {
        let deadline = Instant::now() + CATCH_UP_MAX;
        loop {
            let served = self.state.lock().model.serve(node, operation);
            match served {
                Ok(answer) => return answer,
                Err(ReadMiss::Refused(fault)) => return Answer::Error(fault.to_pipeline()),
                Err(ReadMiss::Lagging { at: Some(at), .. }) if at <= deadline => {
                    sleep_until(at).await
                }
                Err(ReadMiss::Lagging { fault, .. }) => {
                    sleep_until(deadline).await;
                    return Answer::Error(fault.to_pipeline());
                }
            }
        }
    }
}

impl FakeState {
    /// Returns the delay and the action for a request.
    fn next_action(&mut self, node: NodeId, operation: &Operation) -> (Duration, Act) {
        let request = request_log::describe(node, operation);
        let location = self.model.locate(&request.keyspace, &request.key, None);
        let is_silent =
            location.is_ok_and(|location| self.faults.silent_shards.contains(&location.shard));
        if is_silent && matches!(request.consistency, None | Some(Consistency::Linearizable)) {
            return (Duration::ZERO, Act::LoseRequest);
        }
        let is_write = matches!(
            operation,
            Operation::Put(_)
                | Operation::Delete(_)
                | Operation::Write(_)
                | Operation::Commit(_)
                | Operation::DeleteRange(_)
                | Operation::Queue(_)
        );
        self.faults.next_action(node, is_write)
    }
}

impl Model {
    fn serve(&mut self, node: NodeId, operation: &Operation) -> Result<Answer, ReadMiss> {
        self.check_initialized()?;
        let write = match operation.clone() {
            Operation::Get(get) => return self.get(node, &get),
            Operation::BatchGet(batch) => return self.batch_get(node, &batch),
            Operation::Scan(scan) => return Ok(self.first_page(node, scan)?),
            Operation::DeleteRange(range) => return Ok(self.delete_range(node, &range)?),
            Operation::Commit(commit) => return Ok(self.commit(node, &commit)?),
            Operation::Queue(request) => return Ok(self.queue_call(node, request)?),
            Operation::Put(put) => Write::put(put)?,
            Operation::Delete(delete) => Write::delete(delete)?,
            Operation::Write(write) => Write::batch(write)?,
            _ => {
                let message = "the fake cluster does not support this operation";
                return Err(Fault::new(Reason::Unsupported, message).into());
            }
        };
        Ok(self.write(node, &write)?)
    }
}
