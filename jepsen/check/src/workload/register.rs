//! Runs the register workload: clients read, write, compare-and-set and delete a few keys through
//! the smart client, and record the responses.

mod handle;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_client::testing::conformance::Failure;
use coracle_client::{Cas, Client, Consistency, Entry, Keyspace, Outcome, Served, Version};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::history::{Action, Position, Recorder, Response, SeenValue};
use crate::situation::Coverage;
use crate::trace::Trace;

/// Staleness bounds: about a round trip, a heartbeat, a failover, and longer.
const BOUNDS_MS: [u64; 6] = [5, 12, 30, 100, 700, 3_000];

/// Short timeouts: most writes are in flight when they expire, and some have not been sent.
const SHORT_TIMEOUTS_MS: [u64; 3] = [20, 60, 200];

/// Long timeout: the write keeps retrying while many later writes of its client complete.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// One in this many draws is a burst of puts, which share a pipeline message and so form a batch.
const BURST_ONE_IN: u64 = 12;
/// Maximum puts of a burst; more would slow down the checker.
const BURST_PUTS_MAX: usize = 4;

/// Timeout and maximum pause of the read-only client.
const READER_MS: [u64; 2] = [150, 20];

/// How far a read's version may be ahead of those its client has seen: slightly beyond the version
/// ceiling. A version's upper 48 bits are milliseconds.
const AHEAD_MS_MAX: u64 = 300;

/// The parameters of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of keys, shared by all clients.
    pub keys: u64,
    /// Minimum value size.
    pub value_bytes: usize,
    /// Maximum pause between a client's operations.
    pub pause_ms_max: u64,
    /// Maximum number of operations in flight per client; never two on one key.
    pub open_max: usize,
}

/// A client that can perform the workload's operations.
pub trait RegisterClient: Clone {
    /// Performs one operation. `timeout` overrides the timeout of reads and puts.
    fn send(
        &self,
        key: String,
        action: &Action,
        timeout: Option<Duration>,
        trace: &Trace,
    ) -> impl Future<Output = Result<Response, Failure>> + Send;

    /// Ends the worker's use of the client.
    fn close(self) -> impl Future<Output = ()> + Send;
}

/// The client state that concurrent operations share.
#[derive(Clone)]
pub struct Caller<C = Client> {
    /// The client's number in the history.
    pub number: u32,
    /// The cluster client.
    pub client: C,
    /// The history recorder.
    pub recorder: Recorder,
    /// The human-readable trace.
    pub trace: Trace,
    /// Situation coverage, notified of acknowledged writes.
    pub coverage: Coverage,
}

/// One client of the workload.
pub struct Worker<C = Client> {
    caller: Caller<C>,
    rng: SeededRng,
    load: Load,
    written: u64,
    /// The last version seen for each key.
    versions: BTreeMap<String, u64>,
    /// Up to [`SEEN_MAX`] versions seen, of any key.
    seen_versions: Vec<u64>,
    /// Whether it issues replica, session and bounded reads.
    reads_on_followers: bool,
    /// The beginning of every key and value.
    mark: String,
}

/// Number of versions kept for historical reads; enough to reach well beyond every retention.
const SEEN_MAX: usize = 500;

impl<C: RegisterClient> Worker<C> {
    /// Creates an idle worker.
    pub fn new(caller: Caller<C>, rng: SeededRng, load: Load) -> Worker<C> {
        let (written, versions, seen_versions) = (0, BTreeMap::new(), Vec::new());
        let (reads_on_followers, mark) = (true, String::new());
        Worker { caller, rng, load, written, versions, seen_versions, reads_on_followers, mark }
    }

    /// Makes every key and value begin with `mark`.
    pub fn marked(self, mark: String) -> Worker<C> {
        Worker { mark, ..self }
    }

    /// Sets whether the worker issues replica, session and bounded reads; by default it does.
    pub fn reading_on_followers(self, reads_on_followers: bool) -> Worker<C> {
        Worker { reads_on_followers, ..self }
    }

    /// Returns the cluster client.
    pub fn client(&self) -> &C {
        &self.caller.client
    }

    /// Issues operations until the stop signal, overlapping them up to the in-flight limit.
    pub async fn run(mut self, stop: watch::Receiver<bool>) {
        let in_flight_max = self.load.open_max.clamp(1, self.load.keys as usize);
        let (mut in_flight, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        while !*stop.borrow() {
            let (is_burst, timeout) = (self.rng.one_in(BURST_ONE_IN), self.draw_timeout());
            let count = if is_burst { BURST_PUTS_MAX.min(in_flight_max - busy.len()) } else { 1 };
            for _ in 0..count {
                let key = self.draw_idle_key(&busy);
                let action = if is_burst { self.draw_put() } else { self.draw_action(&key) };
                busy.insert(key.clone());
                in_flight.push(self.caller.clone().perform(key, action, timeout));
            }
            while in_flight.len() >= in_flight_max
                && let Some(done) = in_flight.next().await
            {
                busy.remove(&done.key);
                self.remember(&done);
            }
            let pause = Duration::from_millis(self.rng.below(self.load.pause_ms_max + 1));
            let until = Instant::now() + pause;
            while let Ok(Some(done)) = tokio::time::timeout_at(until, in_flight.next()).await {
                busy.remove(&done.key);
                self.remember(&done);
            }
            tokio::time::sleep_until(until).await;
        }
        while in_flight.next().await.is_some() {}
        self.caller.client.close().await;
    }

    /// Issues sequential reads with short timeouts until the stop signal. If partitioned with a
    /// leader, this client keeps reading from it while other clients block on writes.
    pub async fn run_read_only(mut self, stop: watch::Receiver<bool>) {
        let [timeout, pause] = READER_MS;
        while !*stop.borrow() {
            let number = self.rng.below(self.load.keys);
            let key = self.key(number);
            let action = if self.rng.one_in(4) { self.draw_future_read() } else { Action::Get };
            let timeout = Some(Duration::from_millis(timeout));
            let done = self.caller.clone().perform(key, action, timeout).await;
            self.remember(&done);
            tokio::time::sleep(Duration::from_millis(self.rng.below(pause + 1))).await;
        }
        self.caller.client.close().await;
    }

    /// Returns a read at a future version.
    fn draw_future_read(&mut self) -> Action {
        match self.seen_versions.iter().max() {
            Some(newest) => {
                Action::GetAt { version: newest + (self.rng.below(AHEAD_MS_MAX) << 16) }
            }
            None => Action::Get,
        }
    }

    /// Reads every key once; returns false if a read failed.
    pub async fn read_all(&mut self) -> bool {
        let mut all = true;
        for number in 0..self.load.keys {
            all &= self.perform(&self.key(number), Action::Get).await.is_some();
        }
        all
    }

    /// Performs and records one operation; returns `None` if it failed.
    pub async fn perform(&mut self, key: &str, action: Action) -> Option<Response> {
        let done = self.caller.clone().perform(key.to_owned(), action, None).await;
        self.remember(&done);
        done.response
    }

    fn key(&self, number: u64) -> String {
        format!("{}{}", self.mark, key_name(number))
    }

    /// Draws a key on which this client has no operation in flight.
    fn draw_idle_key(&mut self, busy: &BTreeSet<String>) -> String {
        let keys = self.load.keys;
        let first = self.rng.below(keys);
        let mut candidates = (first..first + keys).map(|number| self.key(number % keys));
        let free = candidates.find(|key| !busy.contains(key));
        free.expect("there are more keys than operations in flight")
    }

    fn draw_timeout(&mut self) -> Option<Duration> {
        match self.rng.below(16) {
            0..=1 => Some(Duration::from_millis(SHORT_TIMEOUTS_MS[self.rng.below(3) as usize])),
            2 => Some(LONG_TIMEOUT),
            _ => None,
        }
    }

    fn draw_action(&mut self, key: &str) -> Action {
        match self.rng.below(27) {
            0..=3 => Action::Get,
            4..=10 if !self.reads_on_followers => Action::Get,
            4..=6 => Action::ReplicaGet,
            7..=8 => Action::SessionGet,
            9..=10 => Action::BoundedGet {
                ms: BOUNDS_MS[self.rng.below(BOUNDS_MS.len() as u64) as usize],
            },
            11..=12 => match self.seen_versions.len() as u64 {
                0 => Action::Get,
                // A version that was seen, or the one just below it.
                seen => Action::GetAt {
                    version: self.seen_versions[self.rng.below(seen) as usize] - self.rng.below(2),
                },
            },
            13..=18 => Action::Put { value: self.fresh_value() },
            19..=20 => Action::PutIfAbsent { value: self.fresh_value() },
            21..=23 => match self.versions.get(key).copied() {
                Some(version) => Action::PutIfVersion { value: self.fresh_value(), version },
                None => Action::Get,
            },
            24 => Action::Delete,
            25 => self.draw_future_read(),
            _ => Action::DeleteRange,
        }
    }

    fn draw_put(&mut self) -> Action {
        let value = self.fresh_value();
        if self.rng.one_in(4) { Action::PutIfAbsent { value } } else { Action::Put { value } }
    }

    /// Returns a unique value.
    fn fresh_value(&mut self) -> String {
        self.written += 1;
        let mut value = format!("{}c{}-{}", self.mark, self.caller.number, self.written);
        while value.len() < self.load.value_bytes {
            value.push('.');
        }
        value
    }

    fn remember(&mut self, Completed { key, action, response }: &Completed) {
        let (Some(response), false) = (response, matches!(action, Action::GetAt { .. })) else {
            return;
        };
        let version = match response {
            Response::Written { version, .. } => Some(*version),
            Response::Read { seen, .. } | Response::Mismatch { seen, .. } => {
                seen.as_ref().map(|seen| seen.version)
            }
        };
        if let Some(version) = version {
            match self.seen_versions.len() {
                SEEN_MAX => self.seen_versions[self.rng.below(SEEN_MAX as u64) as usize] = version,
                _ => self.seen_versions.push(version),
            }
        }
        match version {
            Some(version) => self.versions.insert(key.to_owned(), version),
            None => self.versions.remove(key),
        };
    }
}

/// A completed operation.
struct Completed {
    key: String,
    action: Action,
    response: Option<Response>,
}

impl<C: RegisterClient> Caller<C> {
    /// Performs and records one operation. `timeout` overrides the timeout of reads and puts.
    async fn perform(self, key: String, action: Action, timeout: Option<Duration>) -> Completed {
        let call = self.recorder.invoke(self.trace.now_us(), self.number, &key, &action);
        let response = self.client.send(key.clone(), &action, timeout, &self.trace).await;
        let (now, number, verb) = (self.trace.now_us(), self.number, verb(&action));
        let response = match response {
            Ok(response) => {
                if let Response::Written { at, .. } = &response {
                    self.coverage.record_ack(at.shard);
                }
                let summary = summarize(&response);
                self.trace.event(format_args!("c{number} #{call} {verb} {key}: {summary}"));
                self.recorder.ok(now, call, response.clone());
                Some(response)
            }
            Err(error) => {
                let unknown = error.outcome != Outcome::NotApplied;
                let how = if unknown { "unknown" } else { "failed" };
                self.trace.event(format_args!("c{number} #{call} {verb} {key}: {how}: {error}"));
                self.recorder.failed(now, call, unknown, error.to_string());
                None
            }
        };
        Completed { key, action, response }
    }
}

impl RegisterClient for Client {
    async fn close(self) {
        Client::close(self).await;
    }

    async fn send(
        &self,
        key: String,
        action: &Action,
        timeout: Option<Duration>,
        trace: &Trace,
    ) -> Result<Response, Failure> {
        self.keyspace("default").send(key, action, timeout, trace).await
    }
}

impl RegisterClient for Keyspace {
    /// Leaves the client open, because other workloads share it.
    async fn close(self) {}

    async fn send(
        &self,
        key: String,
        action: &Action,
        timeout: Option<Duration>,
        trace: &Trace,
    ) -> Result<Response, Failure> {
        let from_cas = |cas: Cas| match cas {
            Cas::Applied(written) => {
                Response::Written { version: written.version.0, at: position(&written.served) }
            }
            Cas::Mismatch { current, served } => {
                Response::Mismatch { seen: current.as_ref().map(seen), at: position(&served) }
            }
        };
        let put = |key: String, value: &String| {
            let put = self.put(key, value.clone());
            if let Some(limit) = timeout { put.timeout(limit) } else { put }
        };
        Ok(match action {
            Action::Get | Action::ReplicaGet | Action::SessionGet | Action::BoundedGet { .. } => {
                let get = self.get(key);
                let get = if let Some(limit) = timeout { get.timeout(limit) } else { get };
                let get = match action {
                    Action::ReplicaGet => get.from_any_replica(),
                    Action::SessionGet => get.consistency(Consistency::Session),
                    Action::BoundedGet { ms } => {
                        get.consistency(Consistency::Bounded(Duration::from_millis(*ms)))
                    }
                    _ => get,
                };
                let read = get.read().await?;
                let server = if read.served.leader { "the leader" } else { "another replica" };
                let staleness = read.served.staleness;
                trace.event(format_args!("{} by {server}: {staleness:?}", verb(action)));
                let age_ms = Some(staleness.as_millis() as u64);
                let at = position(&read.served);
                Response::Read { seen: read.entry.as_ref().map(seen), at, age_ms }
            }
            Action::GetAt { version } => {
                let read = self.get(key).at(Version(*version)).read().await?;
                let at = position(&read.served);
                Response::Read { seen: read.entry.as_ref().map(seen), at, age_ms: None }
            }
            Action::Put { value } => {
                let written = put(key, value).await?;
                Response::Written { version: written.version.0, at: position(&written.served) }
            }
            Action::Delete => {
                let written = self.delete(key).await?;
                Response::Written { version: written.version.0, at: position(&written.served) }
            }
            Action::DeleteRange => {
                let end = format!("{key}\0");
                let deleted = self.delete_range(key..end).atomic().await?;
                let at = deleted.served.as_ref().map(position).unwrap_or_default();
                Response::Written { version: deleted.version.0, at }
            }
            Action::PutIfAbsent { value } => from_cas(put(key, value).if_absent().await?),
            Action::PutIfVersion { value, version } => {
                from_cas(put(key, value).if_version(Version(*version)).await?)
            }
        })
    }
}

/// Returns the key for a number.
pub fn key_name(number: u64) -> String {
    format!("k{number}")
}

fn verb(action: &Action) -> &'static str {
    match action {
        Action::Get => "get",
        Action::ReplicaGet => "replica-get",
        Action::SessionGet => "session-get",
        Action::BoundedGet { .. } => "bounded-get",
        Action::GetAt { .. } => "get-at",
        Action::Put { .. } => "put",
        Action::PutIfAbsent { .. } => "put-if-absent",
        Action::PutIfVersion { .. } => "put-if-version",
        Action::Delete => "delete",
        Action::DeleteRange => "delete-range",
    }
}

fn summarize(response: &Response) -> String {
    let describe = |seen: &Option<SeenValue>| match seen {
        Some(SeenValue { value, version }) => format!("{}@{version}", value.trim_end_matches('.')),
        None => "absent".to_owned(),
    };
    match response {
        Response::Read { seen, at, .. } => {
            format!("{} ({}/{})", describe(seen), at.shard, at.index)
        }
        Response::Written { version, at } => format!("@{version} ({}/{})", at.shard, at.index),
        Response::Mismatch { seen, at } => {
            format!("no: {} ({}/{})", describe(seen), at.shard, at.index)
        }
    }
}

fn position(served: &Served) -> Position {
    Position {
        shard: served.shard.0,
        term: served.term,
        index: served.index,
        or_earlier: served.or_earlier,
    }
}

/// Returns an entry as a history records it.
pub fn seen(entry: &Entry) -> SeenValue {
    let value = String::from_utf8_lossy(&entry.value).into_owned();
    SeenValue { value, version: entry.version.0 }
}
