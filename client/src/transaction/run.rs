//! Defines the handle through which a closure reads and writes during one run.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use futures_util::future::{BoxFuture, join};
use parking_lot::Mutex;

use super::appends::AppendNumber;
use super::footprint::{Footprint, Reads, Spoiled};
use super::reader::{Reader, at};
use crate::answer::Entry;
use crate::error::Error;
use crate::request::Operation;
use crate::turns::Place;

/// The handle of one run of a transaction, for the keys of one keyspace. Clones share the run.
///
/// A run that writes may use 1,000 keys, increments, scans and conditions in 128 entities, and may
/// write 4 MiB. A failed call spoils the run, even if the caller ignores the error. Every call
/// fails once the run has ended.
///
/// A run cannot query an index, since its commit could not check the result. Query before the
/// transaction, and get the keys again in it.
#[derive(Clone)]
pub struct Transaction {
    pub(super) run: Arc<Run>,
    pub(super) keyspace: Arc<str>,
}

pub(super) struct Run {
    reader: Reader,
    /// Held during a read, which may choose the run's version.
    pub(super) reading: tokio::sync::Mutex<()>,
    /// `Err` once the run is spoiled or has ended.
    state: Mutex<Result<Footprint, Spoiled>>,
}

impl Transaction {
    pub(super) fn new(reader: Reader) -> Transaction {
        let keyspace = spelled_out(&reader.context.keyspace);
        let state = Mutex::new(Ok(Footprint::default()));
        let run = Arc::new(Run { reader, reading: tokio::sync::Mutex::new(()), state });
        Transaction { run, keyspace }
    }

    /// Returns a handle of the same run for the keys of another keyspace.
    pub fn keyspace(&self, name: impl Into<String>) -> Transaction {
        let name: String = name.into();
        Transaction { run: self.run.clone(), keyspace: spelled_out(&name) }
    }

    /// Reads a key. All reads of a run show one version, and the run's own writes. An entry that
    /// the run has written has version 0 and no expiry yet.
    ///
    /// Fails with [`TransactionConflict`](crate::ErrorKind::TransactionConflict) if the run is out
    /// of date. Pass that error on, and the transaction runs again.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        let keys = vec![key.into()];
        Ok(self.read(keys).await?.pop().flatten())
    }

    /// Reads several keys concurrently, and returns them in request order.
    pub async fn multi_get<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Entry>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        self.read(keys).await
    }

    /// Writes a key when the run commits. For a TTL or an expiry, use [`Transaction::apply`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.apply(Operation::put(key, value))
    }

    /// Deletes a key when the run commits.
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<(), Error> {
        self.apply(Operation::delete(key))
    }

    /// Adds to a counter when the run commits, without reading it, so that other writers of the
    /// key cause no further run. A later get or scan shows the sum, and does read the key.
    ///
    /// The key keeps its TTL. For a new counter's TTL or for bounds, use [`Transaction::apply`].
    pub fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<(), Error> {
        self.apply(Operation::increment(key, by))
    }

    /// [Appends](crate::Keyspace::append) when the run commits, without reading the counter, so
    /// that other appends cause no further run. All appends of a run must lie in one entity.
    ///
    /// The number is unknown until the commit. So a later read of the counter, of a numbered key
    /// under the prefix, or of a range that could hold either fails with `InvalidArgument`.
    pub fn append(
        &self,
        prefix: impl Into<Bytes>,
        value: impl Into<Bytes>,
        counter: impl Into<Bytes>,
    ) -> Result<AppendNumber, Error> {
        self.apply_append(Operation::append(prefix, value, counter))
    }

    /// Like [`Transaction::append`], for an [`Operation::append`] with options such as a TTL.
    pub fn apply_append(&self, append: Operation) -> Result<AppendNumber, Error> {
        self.update(|footprint| {
            if append.append_counter().is_none() {
                return Err(Error::invalid("the operation is no append: use apply").into());
            }
            let number = footprint.appends.next_number();
            self.add(footprint, append)?;
            Ok(number)
        })
    }

    /// Adds a task to a [queue](crate::Queue) when the run commits. The run does not see it.
    pub fn push(&self, queue: impl Into<String>, body: impl Into<Bytes>) -> Result<(), Error> {
        self.apply(Operation::push(queue, body))
    }

    /// Like [`Transaction::push`], but the task is due `delay` after the commit is sent.
    pub fn push_after(
        &self,
        queue: impl Into<String>,
        body: impl Into<Bytes>,
        delay: Duration,
    ) -> Result<(), Error> {
        self.apply(Operation::push_after(queue, body, delay))
    }

    /// Adds any operation of a batch to the commit, such as a lock's [guard](crate::Lock::guard).
    /// Only [`Operation::get`] is refused.
    ///
    /// As in a batch, a condition is judged at the commit, against the state before all of the
    /// run's writes. If it is false, a sum is then out of bounds, or a touched key is absent, the
    /// transaction fails with [`ConditionFailed`](crate::ErrorKind::ConditionFailed).
    pub fn apply(&self, operation: Operation) -> Result<(), Error> {
        self.update(|footprint| Ok(self.add(footprint, operation)?))
    }

    fn add(&self, footprint: &mut Footprint, operation: Operation) -> Result<(), Error> {
        let keyspace = operation.keyspace.as_deref().map_or(self.keyspace.clone(), spelled_out);
        limits::check_batch(std::slice::from_ref(&operation.wire))?;
        footprint.add(keyspace, operation)
    }

    pub(super) fn reader(&self) -> &Reader {
        &self.run.reader
    }

    /// Spoils the run if a read is open, because writes that depend on it would miss the commit.
    pub(super) fn spoil_if_reading(&self) {
        if self.run.reading.try_lock().is_err() {
            let message = "the transaction's closure returned during one of its reads, so nothing \
                           was written: await the tasks that use its handle";
            drop(self.or_spoil::<()>(Err(Error::invalid(message))));
        }
    }

    /// Ends the run, and returns what it would commit.
    pub(super) fn end(&self) -> Result<Footprint, Spoiled> {
        let ended = Error::invalid("this run of the transaction has ended: use its handle no more");
        std::mem::replace(&mut *self.run.state.lock(), Err(Spoiled::Failed(ended)))
    }

    fn read(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Result<Vec<Option<Entry>>, Error>> {
        Box::pin(self.read_unboxed(keys))
    }

    async fn read_unboxed(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>, Error> {
        let _reading = self.run.reading.lock().await;
        let (wanted, is_first) = self.update(|footprint| {
            let mut wanted = BTreeSet::new();
            for key in &keys {
                limits::check_key(key).map_err(Error::from)?;
                let place = self.place(key);
                footprint.appends.check_key(&place)?;
                if !footprint.knows(&place) {
                    wanted.insert(key.clone());
                }
            }
            let wanted: Vec<Bytes> = wanted.into_iter().collect();
            Ok((wanted, footprint.version.is_none() && footprint.reads.is_empty()))
        })?;
        let (reader, keyspace) = (self.reader(), &self.keyspace);
        let current = match (wanted.is_empty(), is_first) {
            (true, _) => Ok(Some((Vec::new(), None))),
            (false, true) => reader.first_read(keyspace, &wanted).await,
            (false, false) => Ok(None),
        };
        let (entries, span) = match self.or_spoil(current)? {
            Some(found) => found,
            None => {
                let (version, unconfirmed) = self.version().await?;
                let read = reader.get(keyspace, wanted.clone(), at(version));
                (self.read_at(version, unconfirmed, read).await?, None)
            }
        };
        self.update(|footprint| {
            footprint.first_span = footprint.first_span.or(span);
            footprint.reads.extend(wanted.iter().map(|key| self.place(key)).zip(entries));
            Ok(keys.iter().map(|key| footprint.visible(&self.place(key))).collect())
        })
    }

    /// Returns the version of the run's reads, and the earlier reads that were not made at it.
    pub(super) async fn version(&self) -> Result<(u64, Reads), Error> {
        if let Some(version) = self.update(|footprint| Ok(footprint.version))? {
            return Ok((version, Reads::new()));
        }
        let chosen = self.reader().choose_version().await;
        self.update(|footprint| {
            let first = footprint.first_span.map_or(0, |span| span.first);
            Ok((chosen?.max(first), footprint.reads.clone()))
        })
    }

    /// Returns the result of `read`, if the run's `unconfirmed` reads hold at `version` too.
    pub(super) async fn read_at<T>(
        &self,
        version: u64,
        unconfirmed: Reads,
        read: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let (compared, result) = join(self.reader().compare(&unconfirmed, version), read).await;
        self.update(|footprint| {
            compared?;
            footprint.version = Some(version);
            Ok(result?)
        })
    }

    /// Returns the result of a step, and spoils the run if it is an error.
    pub(super) fn or_spoil<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        self.update(|_| Ok(result?))
    }

    /// Changes a run that is neither spoiled nor ended. An error spoils it.
    pub(super) fn update<T>(
        &self,
        change: impl FnOnce(&mut Footprint) -> Result<T, Spoiled>,
    ) -> Result<T, Error> {
        let mut state = self.run.state.lock();
        let result = match &mut *state {
            Ok(footprint) => change(footprint),
            Err(spoiled) => Err(spoiled.clone()),
        };
        result.map_err(|spoiled| {
            *state = Err(spoiled.clone());
            spoiled.into_error()
        })
    }

    pub(super) fn place(&self, key: &Bytes) -> Place {
        (self.keyspace.clone(), key.clone())
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Transaction").field("keyspace", &self.keyspace).finish()
    }
}

/// Gives the default keyspace one name, so that a run finds its own writes there.
fn spelled_out(keyspace: &str) -> Arc<str> {
    Arc::from(if keyspace.is_empty() { DEFAULT_KEYSPACE_NAME } else { keyspace })
}
