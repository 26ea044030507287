//! Holds what one run of a transaction has read and written, and turns that into a batch.
//!
//! Each read also repeats the run's earlier reads, in one linearizable request that one shard
//! serves from one state. If none has changed, all that the run has seen was current at that
//! moment, whatever came and went before. This needs neither history nor a clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation as WireOperation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::answer::{Entry, OperationOutcome, Version};
use crate::cache_store::plain_name;
use crate::driver::Call;
use crate::error::{Error, ErrorKind};
use crate::request::{CallContext, Operation};
use crate::session::Consistency;

/// Keys that an error names. It counts the others, so that it stays readable.
const NAMED_KEYS_MAX: usize = 8;

/// The handle of one run of a transaction. Clones share the run.
///
/// All its keys must belong to one entity, or the call fails with [`ErrorKind::CrossEntity`]. A run
/// may use 1,000 keys and conditions, and may read and write 4 MiB each. A failed call spoils the
/// run, even if the caller ignores the error. Every call fails once the run has ended.
#[derive(Clone)]
pub struct Transaction(Arc<Run>);

struct Run {
    context: CallContext,
    deadline: Instant,
    /// Held during a read, which must repeat all earlier ones.
    reading: tokio::sync::Mutex<()>,
    /// `Err` once the run is spoiled or has ended.
    state: Mutex<Result<Commit, Spoiled>>,
}

/// Why a run cannot commit.
#[derive(Clone)]
pub(super) enum Spoiled {
    /// These keys have changed since the run read them. Another run may succeed.
    Changed(Vec<Bytes>),
    /// The transaction fails with this error.
    Failed(Error),
}

/// What a run would commit.
#[derive(Default)]
pub(super) struct Commit {
    /// The first key that the run used. It decides the entity.
    first_key: Option<Bytes>,
    reads: BTreeMap<Bytes, Option<Entry>>,
    /// The last put or delete of each key.
    writes: BTreeMap<Bytes, Kind>,
    /// The caller's conditions.
    conditions: Vec<(Bytes, v1::Condition)>,
}

impl Transaction {
    pub(super) fn new(context: CallContext, deadline: Instant) -> Transaction {
        let (reading, state) = (tokio::sync::Mutex::new(()), Mutex::new(Ok(Commit::default())));
        Transaction(Arc::new(Run { context, deadline, reading, state }))
    }

    /// Reads a key. All reads of a run show one state of the entity, and the run's own writes. An
    /// entry that the run has put has version 0 and no expiry yet.
    ///
    /// Fails with [`ErrorKind::TransactionConflict`] if an earlier read is out of date. Pass that
    /// error on, and the transaction runs again.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        let keys = vec![key.into()];
        Ok(self.read(keys).await?.pop().flatten())
    }

    /// Reads several keys in one request, and returns them in request order. Prefer it to many
    /// calls of [`Transaction::get`], each of which fetches all earlier reads again.
    pub async fn multi_get<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Entry>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        self.read(keys).await
    }

    /// Writes a key when the run commits. For a TTL, use [`Transaction::apply`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.apply(Operation::put(key, value))
    }

    /// Deletes a key when the run commits.
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<(), Error> {
        self.apply(Operation::delete(key))
    }

    /// Adds a put, a delete or a check, such as a lock's [guard](crate::Lock::guard), to the
    /// commit. Increments are refused: read the counter and put it.
    ///
    /// As in a batch, a condition is judged at the commit, against the state before all of the
    /// run's writes. If it is false, the transaction fails with [`ErrorKind::ConditionFailed`].
    pub fn apply(&self, operation: Operation) -> Result<(), Error> {
        self.update(|commit| self.add(commit, operation.0).map_err(Spoiled::Failed))
    }

    /// Ends the run, and returns what it would commit.
    pub(super) fn end(&self) -> Result<Commit, Spoiled> {
        let ended = Error::invalid("this run of the transaction has ended: use its handle no more");
        std::mem::replace(&mut *self.0.state.lock(), Err(Spoiled::Failed(ended)))
    }

    fn add(&self, commit: &mut Commit, operation: v1::Operation) -> Result<(), Error> {
        limits::check_batch(std::slice::from_ref(&operation))?;
        let v1::Operation { key, condition, kind } = operation;
        self.check_entity(commit, &key)?;
        match kind {
            Some(kind @ (Kind::Put(_) | Kind::Delete(_))) => {
                commit.writes.insert(key.clone(), kind);
            }
            Some(Kind::Check(_)) => {}
            _ => return Err(Error::invalid("a transaction takes no increment: use get and put")),
        }
        commit.conditions.extend(condition.map(|condition| (key, condition)));
        Ok(())
    }

    async fn read(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>, Error> {
        let _reading = self.0.reading.lock().await;
        let wanted = self.update(|commit| self.plan(commit, &keys).map_err(Spoiled::Failed))?;
        let fetched = if wanted.is_empty() { Ok(Vec::new()) } else { self.fetch(&wanted).await };
        self.update(|commit| {
            let entries = fetched.map_err(Spoiled::Failed)?;
            // The client may have learnt the entity rule only during this read.
            for key in &wanted {
                self.check_entity(commit, key).map_err(Spoiled::Failed)?;
            }
            commit.record(wanted, entries)?;
            Ok(keys.iter().map(|key| commit.visible(key)).collect())
        })
    }

    /// Returns the keys to fetch: none if the run knows all `keys`, otherwise with all earlier
    /// reads.
    fn plan(&self, commit: &mut Commit, keys: &[Bytes]) -> Result<Vec<Bytes>, Error> {
        let mut wanted = BTreeSet::new();
        for key in keys {
            limits::check_key(key)?;
            self.check_entity(commit, key)?;
            if !commit.writes.contains_key(key) && !commit.reads.contains_key(key) {
                wanted.insert(key.clone());
            }
        }
        if !wanted.is_empty() {
            wanted.extend(commit.reads.keys().cloned());
        }
        Ok(wanted.into_iter().collect())
    }

    /// Reads keys in one request. `MultiGet` would split a large one, and read two states.
    async fn fetch(&self, keys: &[Bytes]) -> Result<Vec<Option<Entry>>, Error> {
        limits::check_batch_get(keys)?;
        let CallContext { driver, keyspace, .. } = &self.0.context;
        let request = v1::BatchGetRequest {
            keyspace: keyspace.as_ref().to_owned(),
            keys: keys.to_vec(),
            read: None,
        };
        let remaining = self.0.deadline.saturating_duration_since(Instant::now());
        let call = Call {
            keyspace: keyspace.clone(),
            key: keys[0].clone(),
            operation: WireOperation::BatchGet(request),
            timeout: Some(remaining.min(driver.settings.operation_timeout)),
            consistency: Consistency::Linearizable,
            any_replica: false,
            after_write: None,
        };
        match driver.call(call).await? {
            Answer::BatchGet(v1::BatchGetResponse { items }) if items.len() == keys.len() => {
                Ok(items.into_iter().map(|item| item.entry.map(Entry::from_wire)).collect())
            }
            _ => Err(Error::wrong_response(false)),
        }
    }

    /// Checks that a key belongs to the run's entity. While the client does not know the keyspace,
    /// that is left to the end of the read, or to the node that gets the commit.
    fn check_entity(&self, commit: &mut Commit, key: &Bytes) -> Result<(), Error> {
        let first: &Bytes = commit.first_key.get_or_insert_with(|| key.clone());
        let CallContext { driver, keyspace, .. } = &self.0.context;
        let Ok(route) = driver.watcher.routes.table().route(keyspace, key) else { return Ok(()) };
        let name = plain_name(keyspace);
        let Some(rule) = route.map.keyspace(name).map(|found| found.rule) else { return Ok(()) };
        if rule.entity(first) == rule.entity(key) {
            return Ok(());
        }
        let message = format!(
            "the keys \"{}\" and \"{}\" belong to different entities of keyspace {name}, and a \
             transaction stays within one: see docs/transactions.md",
            first.escape_ascii(),
            key.escape_ascii()
        );
        let fault = Fault::new(Reason::CrossEntity, message).with_outcome(Outcome::NotApplied);
        Err(Error::from_fault(fault, 0, false))
    }

    /// Changes a run that is neither spoiled nor ended. An error spoils it.
    fn update<T>(
        &self,
        change: impl FnOnce(&mut Commit) -> Result<T, Spoiled>,
    ) -> Result<T, Error> {
        let mut state = self.0.state.lock();
        let result = match &mut *state {
            Ok(commit) => change(commit),
            Err(spoiled) => Err(spoiled.clone()),
        };
        result.map_err(|spoiled| {
            *state = Err(spoiled.clone());
            spoiled.into_error()
        })
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Transaction").field("keyspace", &self.0.context.keyspace).finish()
    }
}

impl Spoiled {
    fn into_error(self) -> Error {
        match self {
            Spoiled::Failed(error) => error,
            Spoiled::Changed(keys) => {
                let message = format!("{} changed after the transaction read it", quoted(&keys));
                Error::unsent(ErrorKind::TransactionConflict, message)
            }
        }
    }
}

impl Commit {
    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns whether there is nothing to send.
    pub(super) fn is_read_only(&self) -> bool {
        self.writes.is_empty() && self.conditions.is_empty()
    }

    /// Returns the batch: one operation for each read, then the caller's conditions, then the writes
    /// of keys that were not read.
    pub(super) fn operations(&self) -> Vec<Operation> {
        let operation = |key: &Bytes, condition: Option<v1::Condition>, write: Option<&Kind>| {
            let kind = write.cloned().unwrap_or(Kind::Check(v1::CheckOperation {}));
            Operation(v1::Operation { key: key.clone(), condition, kind: Some(kind) })
        };
        let mut operations = Vec::new();
        for (key, entry) in &self.reads {
            let read = operation(key, None, self.writes.get(key));
            operations.push(match entry {
                Some(entry) => read.if_version(entry.version),
                None => read.if_absent(),
            });
        }
        for (key, condition) in &self.conditions {
            operations.push(operation(key, Some(condition.clone()), None));
        }
        for (key, write) in &self.writes {
            if !self.reads.contains_key(key) {
                operations.push(operation(key, None, Some(write)));
            }
        }
        operations
    }

    /// Explains why the batch was not applied. A changed read comes first, because the next run may
    /// set other conditions.
    pub(super) fn refusal(&self, results: &[OperationOutcome]) -> Spoiled {
        let keys = self.reads.keys().chain(self.conditions.iter().map(|(key, _)| key));
        let (mut changed, mut failed) = (Vec::new(), Vec::new());
        for (index, (key, result)) in keys.zip(results).enumerate() {
            match (result.condition_failed, index < self.reads.len()) {
                (true, true) => changed.push(key.clone()),
                (true, false) => failed.push(key.clone()),
                (false, _) => {}
            }
        }
        if !changed.is_empty() {
            return Spoiled::Changed(changed);
        }
        let message =
            format!("the condition on {} is false, and nothing was written", quoted(&failed));
        Spoiled::Failed(Error::unsent(ErrorKind::ConditionFailed, message))
    }

    /// Adds the entries of one state, unless it contradicts an earlier read.
    fn record(&mut self, keys: Vec<Bytes>, entries: Vec<Option<Entry>>) -> Result<(), Spoiled> {
        let version = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.version);
        let mut changed = Vec::new();
        for (key, entry) in keys.into_iter().zip(entries) {
            if self.reads.get(&key).is_some_and(|earlier| version(earlier) != version(&entry)) {
                changed.push(key.clone());
            }
            // Replacing an equal entry frees the buffer of the earlier response.
            self.reads.insert(key, entry);
        }
        if changed.is_empty() { Ok(()) } else { Err(Spoiled::Changed(changed)) }
    }

    /// Returns what the run sees of a key that it has read or written.
    fn visible(&self, key: &Bytes) -> Option<Entry> {
        match self.writes.get(key) {
            Some(Kind::Put(put)) => {
                Some(Entry { value: put.value.clone(), version: Version(0), expires_at_ms: None })
            }
            Some(_) => None,
            None => self.reads.get(key).cloned().flatten(),
        }
    }
}

/// Lists keys for a message.
pub(super) fn quoted<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> String {
    let mut keys = keys.into_iter();
    let named = keys.by_ref().take(NAMED_KEYS_MAX);
    let named: Vec<String> = named.map(|key| format!("\"{}\"", key.escape_ascii())).collect();
    match keys.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
