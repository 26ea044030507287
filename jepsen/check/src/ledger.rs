//! Sends the writes of a test, and records the key, outcome, version, log position and times of
//! each. The modules below hold the verdicts, which are pure functions of that [`Record`].
//!
//! A test draws its own keys and pauses, and runs its loops as [`Writers`]. The record holds no
//! values, only their fingerprints, so a write takes about 100 bytes, and a key as many again. A
//! long run calls [`Ledger::forget_before`].

pub mod times;
pub mod reads;
pub mod counters;
pub mod contents;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, Error, Keyspace, Operation, Outcome, Served, Version, Written};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Timeout of a final read; longer than any failover worth measuring.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(20);

/// The requests of each key of one keyspace, in the order in which they began. A batch appears
/// under each of its keys, with the same start.
pub type Record = BTreeMap<String, Vec<Request>>;

/// What a write does to one key.
#[derive(Clone, Debug)]
pub enum Change {
    /// Stores a value.
    Put {
        /// The value.
        value: Bytes,
        /// Its TTL; `None` for none.
        ttl_ms: Option<u64>,
    },
    /// Deletes the key.
    Delete,
    /// Adds to a counter.
    Increment(i64),
}

/// What the record keeps of a [`Change`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Effect {
    /// Stores a value.
    Put {
        /// The value's [`fingerprint`].
        value: u64,
        /// Its TTL; `None` for none.
        ttl_ms: Option<u64>,
    },
    /// Deletes the key.
    Delete,
    /// Adds to a counter.
    Increment(i64),
    /// Changes nothing. Reads have a ledger of their own, which only [`times`] judges.
    Read,
}

/// What a response says. A field is zero if the response or the client does not tell it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Ack {
    /// The version of the write.
    pub version: u64,
    /// The shard that served it.
    pub shard: u64,
    /// Its index in that shard's log.
    pub index: u64,
    /// The value that an increment returned.
    pub count: i64,
}

/// What a client has learned about a request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Fate {
    /// It is in flight, or its caller has given up.
    Pending,
    /// It has succeeded.
    Acknowledged(Ack),
    /// It has failed, with this outcome and text.
    Failed(Outcome, String),
}

/// One request to one key.
#[derive(Clone, Debug)]
pub struct Request {
    /// What it does if it is applied.
    pub effect: Effect,
    /// Its result.
    pub fate: Fate,
    /// A time before it was sent.
    pub began: Instant,
    /// A time after its result had arrived; `began` while it is pending.
    pub ended: Instant,
}

/// The record of one keyspace, which many writers share.
#[derive(Debug, Default)]
pub struct Ledger {
    record: Mutex<Record>,
    /// The moment of the last [`Ledger::forget_before`].
    forgotten: Mutex<Option<Instant>>,
}

/// Running tasks, each of which ends with a `T`. Dropping them aborts them.
#[derive(Default)]
pub struct Writers<T = ()> {
    stop: Stop,
    tasks: JoinSet<T>,
}

/// The signal that a writer must end.
#[derive(Clone, Default)]
pub struct Stop(Arc<AtomicBool>);

/// Hashes a value for the record (FNV-1a). Accidental collisions are negligible.
pub fn fingerprint(value: &[u8]) -> u64 {
    let fold = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    value.iter().fold(0xcbf2_9ce4_8422_2325, fold)
}

/// Returns the acknowledged requests among these.
pub fn acks(requests: &[Request]) -> impl DoubleEndedIterator<Item = (&Request, Ack)> {
    requests.iter().filter_map(|request| Some((request, request.ack()?)))
}

/// Returns the response to the last acknowledged request; all zero if there is none.
pub fn last_ack(requests: &[Request]) -> Ack {
    requests.iter().rev().find_map(Request::ack).unwrap_or_default()
}

/// Returns whether none of a key's writes can still be applied, if each waited for that.
pub fn is_settled(writes: &[Request]) -> bool {
    writes.last().is_none_or(|last| !last.is_unknown())
}

impl Change {
    /// Returns a put without a TTL.
    pub fn put(value: impl Into<Bytes>) -> Change {
        Change::Put { value: value.into(), ttl_ms: None }
    }

    /// Returns what the record keeps of it.
    pub fn effect(&self) -> Effect {
        match self {
            Change::Put { value, ttl_ms } => {
                Effect::Put { value: fingerprint(value), ttl_ms: *ttl_ms }
            }
            Change::Delete => Effect::Delete,
            Change::Increment(by) => Effect::Increment(*by),
        }
    }

    fn operation(&self, key: &str) -> Operation {
        let key = key.to_owned();
        match self {
            Change::Put { value, ttl_ms } => {
                let ttl = ttl_ms.map(Duration::from_millis);
                with(Operation::put(key, value.clone()), ttl, Operation::ttl)
            }
            Change::Delete => Operation::delete(key),
            Change::Increment(by) => Operation::increment(key, *by),
        }
    }
}

impl Effect {
    /// Returns the fingerprint of a put's value.
    pub fn value(self) -> Option<u64> {
        if let Effect::Put { value, .. } = self { Some(value) } else { None }
    }
}

impl Ack {
    /// Returns what the response to a write says.
    pub fn of(version: Version, served: &Served) -> Ack {
        Ack { version: version.0, shard: served.shard.0, index: served.index, count: 0 }
    }
}

impl Fate {
    /// Returns the fate of a request with this result.
    pub fn of(result: Result<Ack, &Error>) -> Fate {
        match result {
            Ok(ack) => Fate::Acknowledged(ack),
            Err(error) => Fate::Failed(error.outcome(), error.to_string()),
        }
    }
}

impl Request {
    /// Returns the response, if it has succeeded.
    pub fn ack(&self) -> Option<Ack> {
        if let Fate::Acknowledged(ack) = &self.fate { Some(*ack) } else { None }
    }

    /// Returns the error's text, if it has failed.
    pub fn error(&self) -> Option<&str> {
        if let Fate::Failed(_, why) = &self.fate { Some(why) } else { None }
    }

    /// Returns whether it was not applied, and never will be.
    pub fn is_refused(&self) -> bool {
        matches!(self.fate, Fate::Failed(Outcome::NotApplied, _))
    }

    /// Returns whether it is neither acknowledged nor refused.
    pub fn is_unknown(&self) -> bool {
        self.ack().is_none() && !self.is_refused()
    }
}

impl Ledger {
    /// Sends and records a write. Without a `timeout`, the client's holds.
    pub async fn write(
        &self,
        keyspace: &Keyspace,
        key: &str,
        change: Change,
        timeout: Option<Duration>,
    ) -> Result<Written, Error> {
        let (began, owned, mut count) = (self.begin(key, change.effect()), key.to_owned(), 0);
        let result = match change {
            Change::Put { value, ttl_ms } => {
                let put = with(keyspace.put(owned, value), timeout, |it, time| it.timeout(time));
                with(put, ttl_ms, |it, ms| it.ttl(Duration::from_millis(ms))).await
            }
            Change::Delete => {
                with(keyspace.delete(owned), timeout, |it, time| it.timeout(time)).await
            }
            Change::Increment(by) => {
                let add = with(keyspace.increment(owned, by), timeout, |it, time| it.timeout(time));
                let result = add.await;
                count = result.as_ref().map_or(0, |counter| counter.value);
                result.map(|counter| counter.written)
            }
        };
        let ack = result.as_ref().map(|it| Ack { count, ..Ack::of(it.version, &it.served) });
        self.end(key, began, Fate::of(ack));
        result
    }

    /// Sends and records an atomic batch, which names each key once.
    pub async fn write_batch(
        &self,
        keyspace: &Keyspace,
        changes: &[(String, Change)],
        timeout: Duration,
    ) -> Result<(), Error> {
        let (began, mut operations) = (Instant::now(), Vec::new());
        for (key, change) in changes {
            add(&mut self.record(), key, change.effect(), began);
            operations.push(change.operation(key));
        }
        let result = keyspace.batch(operations).timeout(timeout).await;
        let fate = Fate::of(result.as_ref().map(|outcome| {
            let version = outcome.applied.expect("a batch without conditions is applied");
            Ack::of(version, &outcome.served)
        }));
        changes.iter().for_each(|(key, _)| self.end(key, began, fate.clone()));
        result.map(drop)
    }

    /// Sends and records a get. Returns the version that it found; 0 for an absent key.
    pub async fn read(
        &self,
        keyspace: &Keyspace,
        key: &str,
        timeout: Option<Duration>,
    ) -> Result<u64, Error> {
        let began = self.begin(key, Effect::Read);
        let get = with(keyspace.get(key.to_owned()), timeout, |it, time| it.timeout(time));
        let result = get.await.map(|entry| entry.map_or(0, |entry| entry.version.0));
        self.end(key, began, Fate::of(result.as_ref().map(|_| Ack::default())));
        result
    }

    /// Records a request that the caller sends itself, and returns its start for [`Ledger::end`].
    pub fn begin(&self, key: &str, effect: Effect) -> Instant {
        add(&mut self.record(), key, effect, Instant::now())
    }

    /// Like [`Ledger::begin`], but only if the key [is settled](is_settled).
    pub fn begin_if_settled(&self, key: &str, effect: Effect) -> Option<Instant> {
        let mut record = self.record();
        let is_free = record.get(key).is_none_or(|writes| is_settled(writes));
        is_free.then(|| add(&mut record, key, effect, Instant::now()))
    }

    /// Records the result of a pending request.
    pub fn end(&self, key: &str, began: Instant, fate: Fate) {
        let mut record = self.record();
        let mut requests = record.get_mut(key).into_iter().flatten();
        let request = requests.rfind(|it| it.began == began && it.fate == Fate::Pending);
        let request = request.expect("a request begins before it ends");
        (request.fate, request.ended) = (fate, Instant::now());
    }

    /// Locks the record, which blocks the writers.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Applies a function to the requests of one key.
    pub fn of<T>(&self, key: &str, function: impl FnOnce(&[Request]) -> T) -> T {
        function(self.record().get(key).map_or(&[][..], Vec::as_slice))
    }

    /// Discards the requests that were acknowledged before `moment`, except the last of each key.
    /// That suits only the verdicts about later times, and about the newest state of puts.
    pub fn forget_before(&self, moment: Instant) {
        *self.forgotten.lock() = Some(moment);
        for requests in self.record().values_mut() {
            let last = acks(requests).map(|(it, _)| it.ended).rfind(|ended| *ended < moment);
            requests.retain(|it| it.ack().is_none() || Some(it.ended) >= last);
        }
    }

    /// Counts the acknowledgements that are not forgotten.
    pub fn acknowledged(&self) -> usize {
        let (since, record) = (*self.forgotten.lock(), self.record());
        record.values().flatten().filter(|it| it.ack().is_some() && Some(it.ended) >= since).count()
    }

    /// Counts a shard's acknowledgements since `moment`.
    pub fn since(&self, shard: u64, moment: Instant) -> usize {
        times::acks_since(&self.record(), moment).filter(|(_, ack)| ack.shard == shard).count()
    }

    /// Returns the [longest gap](times::longest_gap) between a shard's acknowledgements.
    pub fn longest_gap(&self, shard: u64, from: Instant, to: Instant) -> Duration {
        let record = self.record();
        let of_shard = |it: &&Request| it.ack().is_some_and(|ack| ack.shard == shard);
        times::longest_gap(record.values().flatten().filter(of_shard), from, to)
    }

    /// Describes the requests that have failed.
    pub fn failed(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (key, requests) in self.record().iter() {
            let errors = requests.iter().filter_map(Request::error);
            lines.extend(errors.map(|why| format!("{key}: {why}")));
        }
        lines
    }

    /// Reads each key from the default keyspace, and describes those that are
    /// [stale](reads::stale).
    pub async fn lost(&self, client: &Client) -> Result<Vec<String>, String> {
        let keys: Vec<String> = self.record().keys().cloned().collect();
        let (began, mut lost) = (Instant::now(), Vec::new());
        for key in keys {
            let found = client.get(key.clone()).timeout(READ_BACK_TIMEOUT).await;
            let found = found.map_err(|error| format!("read {key} back: {error}"))?;
            let version = found.map_or(0, |entry| entry.version.0);
            lost.extend(self.of(&key, |writes| reads::stale(&key, writes, began, version)));
        }
        Ok(lost)
    }
}

impl<T: Send + 'static> Writers<T> {
    /// Starts a writer, which runs until its signal is set.
    pub fn spawn<F: Future<Output = T> + Send + 'static>(&mut self, start: impl FnOnce(Stop) -> F) {
        self.tasks.spawn(start(self.stop.clone()));
    }

    /// Sets the signal, and returns the writers' results in the order in which they end.
    pub async fn stop(self) -> Vec<T> {
        self.stop.0.store(true, Ordering::Relaxed);
        self.tasks.join_all().await
    }
}

impl Stop {
    /// Returns whether the writer must end.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Appends a pending request, and returns its start.
fn add(record: &mut Record, key: &str, effect: Effect, began: Instant) -> Instant {
    // Most keys of a large record are written once.
    let requests = record.entry(key.to_owned()).or_insert_with(|| Vec::with_capacity(1));
    requests.push(Request { effect, fate: Fate::Pending, began, ended: began });
    began
}

/// Sets an option of a request, if there is a value for it.
fn with<R, T>(request: R, value: Option<T>, set: impl FnOnce(R, T) -> R) -> R {
    match value {
        Some(value) => set(request, value),
        None => request,
    }
}

#[cfg(test)]
mod tests;
