//! Coordinates the loads that fill a cluster, for a restore and for a standby's base.
//!
//! A load reads one file of a backup and imports its records. The nodes run up to four each, and
//! the command runs those that they cannot. A repeated load sends the same request, so it writes
//! the same keys at the same version, and attempts may overlap or finish in any order.
//!
//! Ingesting table files would be cheaper, but needs the source's hash seed, keyspace ids and arcs.

mod cluster;
mod files;
mod local;
mod nodes;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use coracle_backup::delta::Change;
use coracle_backup::load::LOADS_MAX;
use coracle_backup::{Bucket, Keys, data};
use coracle_cli_base::quote::printable;
use coracle_cli_base::retries::Retries;
use coracle_client::Error;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_storage_env::Mutant;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{Stream, StreamExt};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

pub(crate) use cluster::Cluster;
pub(crate) use files::base_files;
pub(crate) use local::LoadError;
use local::Local;
use nodes::{Nodes, Place, Setback};

/// Loads that may begin after the oldest unfinished one. A continued run repeats them. Further ones
/// wait.
const AHEAD_MAX: u64 = 4_096;

/// Loads that the command runs at once, given as many cores. Each takes about 64 MiB, and a
/// container may see far more cores than it has memory for. Further ones wait.
const LOCAL_LOADS_MAX: usize = 8;

/// Failed attempts of one load on nodes. Beyond: the command runs it, and its verdict is final.
const FAILURES_MAX: u32 = 5;

/// Age at which the map is read again, and so the delay with which nodes join or leave.
const MAP_AGE_MAX: Duration = Duration::from_secs(5);

/// Wait before a load asks again for a node with room.
const ROOM_INTERVAL: Duration = Duration::from_millis(100);

/// Shortest time after which a load on a node counts as stalled. It grows for all loads with the
/// slowest complete one, and for a repeated load with its own failed attempts.
const STALL_MIN: Duration = Duration::from_secs(120);

/// Longest timeout of a load on a node. A restore's version is too old by then.
const TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// Smallest share of a rate for one load, so that the last files do not take long. A lower rate
/// runs one load at a time.
const LOAD_RATE_MIN: u64 = 4 << 20;

/// Parts into which a rate is divided among the loads.
const RATE_SHARES: u32 = 1 << 16;

/// What the nodes need in order to load.
const REMEDY: &str = "A node needs the URL in its setting backup.read or backup.allow, and any key \
                      in backup.keys; the caller needs the admin role on the cluster";

/// What helps if the nodes are allowed to load, and fail.
const REMEDY_FOR_FAILURES: &str = "If they are overloaded, limit a restore with --rate; coracle \
                                   doctor shows other causes";

/// One unit of work.
pub(crate) enum Load {
    /// The file that the request names.
    File(v1::LoadRequest),
    /// Changes that the command holds, and so imports itself.
    Changes(v1::LoadRequest, Vec<Change>),
}

/// The notes that were printed, so that none is repeated.
#[derive(Default)]
pub(crate) struct Noted {
    command: AtomicBool,
    node: AtomicBool,
}

/// Runs loads on the nodes or in the command. It works on its caller's task.
pub(crate) struct Loader<'a> {
    local: Local,
    /// One permit for each load that the command may run at once.
    local_turns: Semaphore,
    local_max: usize,
    note: &'a dyn Fn(&str),
    /// The name of the ring whose nodes load; empty for `default`.
    ring: &'a str,
    bytes_per_second: Option<u64>,
    rate_shares: Semaphore,
    /// The latest map, and when it was asked for.
    map: Mutex<Option<(Arc<ShardMap>, Instant)>>,
    nodes: RefCell<Nodes>,
    /// Held by the load that is next for a node, so that new loads do not overtake a repeated one.
    node_queue: Mutex<()>,
    /// When a node last completed a load.
    succeeded_at: Cell<Instant>,
    /// The loads that nodes have completed.
    completed: Cell<usize>,
    /// See [`STALL_MIN`].
    stall: Cell<Duration>,
    /// The latest error of a node.
    cause: RefCell<Option<(String, Setback)>>,
    noted: Arc<Noted>,
    /// The highest version of any load so far. Only a mutant reads it.
    version_max: Cell<u64>,
}

/// A load's turn on a node, which ends when it is dropped.
struct NodeTurn<'a> {
    nodes: &'a RefCell<Nodes>,
    address: String,
}

impl Drop for NodeTurn<'_> {
    fn drop(&mut self) {
        self.nodes.borrow_mut().release(&self.address);
    }
}

impl<'a> Loader<'a> {
    /// Creates a loader that waits up to `outage_max` for the cluster or the bucket. It tells
    /// `note` if nodes cannot load.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        bucket: Arc<dyn Bucket>,
        keys: Keys,
        outage_max: Duration,
        note: &'a dyn Fn(&str),
    ) -> Loader<'a> {
        let local = Local::new(cluster, bucket, keys, outage_max);
        let local_max = local.environment.cores().clamp(LOADS_MAX, LOCAL_LOADS_MAX);
        Loader {
            local,
            local_turns: Semaphore::new(local_max),
            local_max,
            note,
            ring: "",
            bytes_per_second: None,
            rate_shares: Semaphore::new(RATE_SHARES as usize),
            map: Mutex::new(None),
            nodes: RefCell::default(),
            node_queue: Mutex::new(()),
            succeeded_at: Cell::new(Instant::now()),
            completed: Cell::new(0),
            stall: Cell::new(STALL_MIN),
            cause: RefCell::default(),
            noted: Arc::default(),
            version_max: Cell::new(0),
        }
    }

    /// Limits the bytes of keys and values that all loads together import in a second.
    pub(crate) fn with_rate(self, bytes_per_second: Option<u64>) -> Loader<'a> {
        Loader { bytes_per_second, ..self }
    }

    /// Uses the nodes of this ring, instead of those of `default`.
    pub(crate) fn in_ring(self, ring: &'a str) -> Loader<'a> {
        Loader { ring, ..self }
    }

    /// Leaves out the notes that other loaders of the same command have printed.
    pub(crate) fn with_noted(self, noted: Arc<Noted>) -> Loader<'a> {
        Loader { noted, ..self }
    }

    /// Runs loads, and yields their results in order, each with its tag. It takes a load from
    /// `loads` only when there is room for it, and none after an error. Dropping it cancels them.
    pub(crate) fn run<T, E: From<LoadError>>(
        &self,
        loads: impl Stream<Item = Result<(T, Load), E>>,
    ) -> impl Stream<Item = Result<(T, v1::LoadResponse), E>> {
        let (mut loads, mut running) = (Box::pin(loads), FuturesUnordered::new());
        let (mut ended, mut begun, mut yielded) = (BTreeMap::new(), 0_u64, 0_u64);
        // `held` counts the running loads whose changes are in memory.
        let (mut held, mut is_exhausted) = (0, false);
        stream::poll_fn(move |context| {
            loop {
                if let Some(result) = ended.remove(&yielded) {
                    yielded += 1;
                    return Poll::Ready(Some(result));
                }
                let at_once = self.at_once();
                let has_room =
                    running.len() < at_once && held < self.local_max && begun - yielded < AHEAD_MAX;
                if has_room
                    && !is_exhausted
                    && let Poll::Ready(next) = loads.as_mut().poll_next(context)
                {
                    match next {
                        Some(Ok((tag, load))) => {
                            let (number, is_held) = (begun, matches!(load, Load::Changes(..)));
                            held += usize::from(is_held);
                            running.push(async move {
                                let result = self.load(load).await.map_err(E::from);
                                (number, is_held, result.map(|response| (tag, response)))
                            });
                        }
                        Some(Err(error)) => {
                            ended.insert(begun, Err(error));
                            is_exhausted = true;
                        }
                        None => is_exhausted = true,
                    }
                    begun += 1;
                    continue;
                }
                match running.poll_next_unpin(context) {
                    Poll::Ready(Some((number, is_held, result))) => {
                        held -= usize::from(is_held);
                        is_exhausted |= result.is_err();
                        ended.insert(number, result);
                    }
                    Poll::Ready(None) if is_exhausted => return Poll::Ready(None),
                    // A load has learnt of further nodes.
                    _ if self.at_once() > at_once => {}
                    _ => return Poll::Pending,
                }
            }
        })
    }

    /// Returns how many loads may run at once; at least one.
    fn at_once(&self) -> usize {
        let places = match self.nodes.borrow().usable(Instant::now()) {
            0 => self.local_max,
            nodes => nodes * LOADS_MAX,
        };
        let paced = self.bytes_per_second.map_or(u64::MAX, |rate| (rate / LOAD_RATE_MIN).max(1));
        (places as u64).min(paced) as usize
    }

    /// Runs one load until it succeeds or its error is final.
    async fn load(&self, load: Load) -> Result<v1::LoadResponse, LoadError> {
        let (mut request, changes) = match load {
            Load::File(request) => (request, None),
            Load::Changes(_, changes) if changes.is_empty() => return Ok(Default::default()),
            Load::Changes(request, changes) => (request, Some(changes)),
        };
        self.version_max.set(self.version_max.get().max(request.version));
        self.map().await?;
        let shares = (RATE_SHARES / self.at_once() as u32).max(1);
        let _shares = match self.bytes_per_second {
            Some(rate) => {
                let share = u128::from(rate) * u128::from(shares) / u128::from(RATE_SHARES);
                request.bytes_per_second = (share as u64).max(1);
                self.rate_shares.acquire_many(shares).await.ok()
            }
            None => None,
        };
        if changes.is_none()
            && let Some(response) = self.load_on_nodes(&mut request).await?
        {
            return Ok(response);
        }
        let _turn = self.local_turns.acquire().await;
        let map = self.map().await?;
        if let Some(changes) = changes {
            return self.local.load_changes(&request, changes, &map).await;
        }
        let response = self.local.load_file(&request, &map).await?;
        // Only now is it certain that the fault is not the file's.
        if !self.noted.command.swap(true, Ordering::Relaxed) {
            (self.note)(&fallback_note(self.cause.take()));
        }
        Ok(response)
    }

    /// Tries a file on one node after the other. Returns `None` if the command must load it.
    async fn load_on_nodes(
        &self,
        request: &mut v1::LoadRequest,
    ) -> Result<Option<v1::LoadResponse>, LoadError> {
        let (mut failures, mut busy_since, mut refusal) = (0, None, None);
        let (mut failed_nodes, mut stall) = (Vec::new(), Duration::ZERO);
        while failures < FAILURES_MAX {
            let Some(turn) = self.node_turn(&failed_nodes).await? else { break };
            let address = turn.address.as_str();
            let (began, completed) = (Instant::now(), self.completed.get());
            stall = stall.max(self.stall.get());
            let error = match self.attempt(address, request, stall).await {
                Some(Ok(response)) => {
                    self.nodes.borrow_mut().succeeded(address);
                    self.succeeded_at.set(Instant::now());
                    self.completed.set(self.completed.get() + 1);
                    self.stall.set(self.stall.get().max(began.elapsed() * 3).min(TIMEOUT_MAX));
                    if let Some(refusal) = refusal
                        && !self.noted.node.swap(true, Ordering::Relaxed)
                    {
                        (self.note)(&printable(&format!("{refusal}. {REMEDY}")));
                    }
                    return Ok(Some(response));
                }
                Some(Err(error)) => error,
                None => {
                    failures += 1;
                    continue;
                }
            };
            let Some(mut setback) = Setback::of(error.kind()) else {
                return Err(LoadError::Cluster(error));
            };
            // If all nodes are slow, a load is not overtaken by a whole round of others.
            let is_overtaken = self.completed.get() - completed > self.at_once();
            if setback == Setback::Failed && is_overtaken && began.elapsed() >= stall {
                setback = Setback::Hung;
            }
            // On slow disks every load takes long, and cutting them short would never end.
            stall = stall.max(began.elapsed() * 3).min(TIMEOUT_MAX);
            self.nodes.borrow_mut().set_back(address, setback, Instant::now());
            let mut is_waiting = false;
            match setback {
                Setback::Unable => {
                    refusal = Some(format!("node {address} loads no files: {error}"));
                }
                Setback::Failed | Setback::Hung => failed_nodes.push(address.to_owned()),
                // Nodes that complete other loads will have room for this one too.
                Setback::Busy => {
                    let since = *busy_since.get_or_insert_with(Instant::now);
                    let waited = since.max(self.succeeded_at.get()).elapsed();
                    is_waiting = waited < self.local.outage_max;
                }
            }
            failures += u32::from(!is_waiting);
            self.cause.replace(Some((error.to_string(), setback)));
            if Mutant::RetryTakesNewVersion.enabled() && request.version != 0 {
                request.version = self.version_max.get() + 1;
            }
        }
        Ok(None)
    }

    /// Waits for a node with room. Returns `None` if no node is usable.
    async fn node_turn(&self, failed: &[String]) -> Result<Option<NodeTurn<'_>>, LoadError> {
        let _next = self.node_queue.lock().await;
        loop {
            self.map().await?;
            let place = self.nodes.borrow_mut().take(Instant::now(), failed);
            match place {
                Place::Node(address) => return Ok(Some(NodeTurn { nodes: &self.nodes, address })),
                Place::Later => sleep(ROOM_INTERVAL).await,
                Place::Command => return Ok(None),
            }
        }
    }

    /// Sends a load to a node once. Returns `None` if the node is no longer active before it
    /// answers.
    async fn attempt(
        &self,
        address: &str,
        request: &v1::LoadRequest,
        stall: Duration,
    ) -> Option<Result<v1::LoadResponse, Error>> {
        let paced = (2 * data::FULL_BYTES).checked_div(request.bytes_per_second).unwrap_or(0);
        let timeout = (stall + Duration::from_secs(paced)).min(TIMEOUT_MAX);
        let has_left = async {
            while self.nodes.borrow().is_active(address) {
                sleep(MAP_AGE_MAX).await;
                // It cannot fail, since there is an earlier map.
                self.map().await.ok();
            }
        };
        tokio::select! {
            biased;
            result = self.local.cluster.load(address, request.clone(), timeout) => Some(result),
            () = has_left => None,
        }
    }

    /// Returns a recent map, or an older one while the cluster is away, and follows its nodes.
    async fn map(&self) -> Result<Arc<ShardMap>, LoadError> {
        let (mut known, mut retries) =
            (self.map.lock().await, Retries::within(self.local.outage_max));
        if let Some((map, asked_at)) = &*known
            && asked_at.elapsed() < MAP_AGE_MAX
        {
            return Ok(map.clone());
        }
        let map = loop {
            match (self.local.cluster.map().await, &*known) {
                (Ok((addresses, map)), _) => {
                    self.nodes.borrow_mut().set_active(inside(addresses, &map, self.ring));
                    break Arc::new(map);
                }
                (Err(_), Some((map, _))) => break map.clone(),
                (Err(error), None) => retries.after(error).await.map_err(LoadError::Cluster)?,
            }
        };
        *known = Some((map.clone(), Instant::now()));
        Ok(map)
    }
}

/// Keeps the addresses of the nodes that may see a ring's records.
fn inside(mut addresses: Vec<String>, map: &ShardMap, ring: &str) -> Vec<String> {
    if map.has_rings() {
        let nodes = map.ring_named(ring).into_iter().flat_map(|ring| ring.nodes());
        // A node of another region may have the address of one that has left.
        let active = nodes.filter(|node| node.state == v1::NodeState::Active);
        let allowed: BTreeSet<&String> = active.map(|node| &node.address).collect();
        addresses.retain(|address| allowed.contains(address));
    }
    addresses
}

/// Says why the command loads files itself, given the latest error of a node.
fn fallback_note(cause: Option<(String, Setback)>) -> String {
    let why = match cause {
        Some((error, Setback::Unable)) => format!("{error}. {REMEDY}"),
        Some((error, _)) => format!("{error}. {REMEDY_FOR_FAILURES}"),
        None => "no node is active. See coracle node ls".to_owned(),
    };
    printable(&format!(
        "this command loads the backup's files itself, which is slower, because the nodes cannot: \
         {why}"
    ))
}
