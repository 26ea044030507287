//! Defines the `Client` and `Keyspace` handles. They only create call builders (see `request`,
//! `scan`, `admin`).

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use tokio::time::Instant;

use crate::admin::Admin;
use crate::cache_store::CacheStats;
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::index::{CreateIndex, Index, IndexInfo};
use crate::map_watcher::KnownCluster;
use crate::range::DeleteRange;
use crate::request::{
    Append, Batch, CallContext, Delete, Get, Increment, MultiGet, Operation, Put, Touch,
};
use crate::scan::{KeyRange, Scan};
use crate::session::{Consistency, SessionMark};
use crate::snapshot::{Reach, Snapshot};
use crate::stats::Stats;
use crate::topology::ShardId;
use crate::watch::Watch;

mod builder;

pub use builder::Builder;

/// A handle to a Coracle cluster. Create one per process and clone it: clones share connections,
/// shard map and retry budget. Dropping the last handle stops the background tasks.
///
/// It refuses every other cluster, except one that was created with `--continues` and this
/// cluster's id. If it finds that one at a seed or at a node's address, it switches for good, with
/// an empty session.
///
/// Its methods use the keyspace `default`; for others see [`Client::keyspace`].
#[derive(Clone)]
pub struct Client {
    pub(crate) default: Keyspace,
}

/// A handle to one keyspace. Cheap to clone.
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) context: CallContext,
}

impl Client {
    /// Connects through seeds such as `"n1:7400,n2:7400"`, optionally prefixed with `coracle://`.
    /// Uses plain text; for TLS see [`Builder::credentials`].
    pub async fn connect(seeds: &str) -> Result<Client, Error> {
        let seeds = seeds.strip_prefix("coracle://").unwrap_or(seeds).trim_end_matches('/');
        Client::builder().seeds(seeds.split(',').map(str::trim)).connect().await
    }

    /// Returns the timeout of a call that names none. See [`Builder::operation_timeout`].
    pub fn operation_timeout(&self) -> Duration {
        self.default.context.driver.operation_timeout()
    }

    /// Lengthens a timeout by `round_trips` of the cluster's longest.
    pub(crate) fn stretch(&self, timeout: Duration, round_trips: u32) -> Duration {
        self.default.context.driver.watcher.routes.stretch(timeout, round_trips)
    }

    /// Returns a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// Returns a handle to a keyspace. Its existence is checked on use. A restore addresses a
    /// keyspace that it has closed as `NAME@FENCE`.
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace {
        let keyspace = Arc::from(name.into());
        Keyspace { context: CallContext { keyspace, ..self.default.context.clone() } }
    }

    /// Returns a handle to the same client with another default read consistency.
    pub fn with_consistency(&self, consistency: Consistency) -> Client {
        Client { default: self.default.with_consistency(consistency) }
    }

    /// Returns a handle that sends reads of every consistency level to the nearest replica. See
    /// [`Get::from_any_replica`].
    pub fn from_any_replica(&self) -> Client {
        Client { default: self.default.from_any_replica() }
    }

    /// Returns the client's counters, summed over all its handles.
    pub fn stats(&self) -> Stats {
        self.default.context.driver.counters.stats()
    }

    /// Returns the counters of the [near cache](Builder::near_cache).
    pub fn cache_stats(&self) -> CacheStats {
        let cache = self.default.context.driver.cache.as_ref();
        cache.map(|cache| cache.table().stats()).unwrap_or_default()
    }

    /// Returns a mark of everything this client has seen, across handles and keyspaces. Another
    /// client that merges it returns nothing older from session reads.
    pub fn session_mark(&self) -> SessionMark {
        self.default.context.driver.watcher.session.mark()
    }

    /// Merges another client's session mark. Fails with `InvalidArgument`, and changes nothing, if
    /// the mark is damaged or belongs to another cluster. That includes a lost cluster that this
    /// one continues: the backup may lack what the mark has seen. Before its first shard map, a
    /// client cannot tell: it accepts such a mark, and drops it when the map arrives.
    pub fn take_in(&self, mark: &SessionMark) -> Result<(), Error> {
        let merged = self.default.context.driver.watcher.session.merge(mark);
        merged.map_err(|error| Error::invalid(error.to_string()))
    }

    /// Returns the cluster's identity and addresses, for [`Builder::rejoin`]. `None` while the
    /// client knows no cluster.
    pub fn known_cluster(&self) -> Option<KnownCluster> {
        self.default.context.driver.watcher.known_cluster()
    }

    /// Waits for the first shard map of a lazily connected client, as [`Builder::connect`] does.
    pub async fn ready(&self, timeout: Duration) -> Result<(), Error> {
        self.ready_by(Instant::now() + timeout.min(TIMEOUT_MAX)).await
    }

    /// Waits for the first shard map. The public callers' futures are `Sync`, so this one is.
    fn ready_by(
        &self,
        deadline: Instant,
    ) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + Sync + '_>> {
        Box::pin(self.default.context.driver.ready(deadline))
    }

    /// Like [`Keyspace::server_time_ms`], but first asks a node, for at most `timeout`, if none has
    /// responded yet or if the machine may have been suspended.
    pub async fn checked_server_time_ms(&self, timeout: Duration) -> Result<u64, Error> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        self.ready_by(deadline).await?;
        match self.default.context.driver.checked_time_ms(deadline).await? {
            0 => {
                let message = "no node has reported the cluster time yet: try again";
                Err(Error::unsent(ErrorKind::Unavailable, message))
            }
            time_ms => Ok(time_ms),
        }
    }

    /// Returns the handle for admin calls.
    pub fn admin(&self) -> Admin {
        Admin::new(self.default.context.driver.clone())
    }

    /// Stops the background tasks and waits for them. Calls in flight and later calls on other
    /// handles fail with [`ErrorKind::Closed`].
    pub async fn close(self) {
        self.default.context.driver.close().await;
    }

    /// See [`Keyspace::get`].
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        self.default.get(key)
    }

    /// See [`Keyspace::multi_get`].
    pub fn multi_get<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGet {
        self.default.multi_get(keys)
    }

    /// See [`Keyspace::put`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
        self.default.put(key, value)
    }

    /// See [`Keyspace::delete`].
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete {
        self.default.delete(key)
    }

    /// See [`Keyspace::touch`].
    pub fn touch(&self, key: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> Touch {
        self.default.touch(key, ttl)
    }

    /// See [`Keyspace::increment`].
    pub fn increment(&self, key: impl Into<Bytes>, by: i64) -> Increment {
        self.default.increment(key, by)
    }

    /// See [`Keyspace::append`].
    pub fn append(
        &self,
        prefix: impl Into<Bytes>,
        value: impl Into<Bytes>,
        counter: impl Into<Bytes>,
    ) -> Append {
        self.default.append(prefix, value, counter)
    }

    /// See [`Keyspace::batch`].
    pub fn batch(&self, operations: impl IntoIterator<Item = Operation>) -> Batch {
        self.default.batch(operations)
    }

    /// See [`Keyspace::delete_range`].
    pub fn delete_range(&self, range: impl KeyRange) -> DeleteRange {
        self.default.delete_range(range)
    }

    /// See [`Keyspace::scan`].
    pub fn scan(&self, range: impl KeyRange) -> Scan {
        self.default.scan(range)
    }

    /// See [`Keyspace::create_index`].
    pub fn create_index<F: Into<String>>(
        &self,
        name: impl Into<String>,
        fields: impl IntoIterator<Item = F>,
    ) -> CreateIndex {
        self.default.create_index(name, fields)
    }

    /// See [`Keyspace::indexes`].
    pub async fn indexes(&self) -> Result<Vec<IndexInfo>, Error> {
        self.default.indexes().await
    }

    /// See [`Keyspace::drop_index`].
    pub async fn drop_index(&self, name: &str) -> Result<bool, Error> {
        self.default.drop_index(name).await
    }

    /// See [`Keyspace::index`].
    pub fn index(&self, name: impl Into<String>) -> Index {
        self.default.index(name)
    }

    /// See [`Keyspace::watch`].
    pub fn watch(&self, range: impl KeyRange) -> Watch {
        self.default.watch(range)
    }

    /// Fixes one version for reads of any keys and keyspaces. Every shard needs a quorum.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        Snapshot::take(self.default.context.clone(), Reach::AllRings).await
    }

    /// Returns the context of calls on a keyspace.
    pub(crate) fn call_context(&self, keyspace: &str) -> CallContext {
        CallContext { keyspace: Arc::from(keyspace), ..self.default.context.clone() }
    }

    /// Runs a task until it ends or the client is closed. A task that holds a handle keeps the
    /// client alive.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.default.context.driver.spawn(task);
    }

    /// Returns a random number that follows [`Builder::seed`].
    pub(crate) fn random(&self) -> u64 {
        self.default.context.driver.watcher.random_bits()
    }
}

impl Keyspace {
    /// Returns the keyspace's name.
    pub fn name(&self) -> &str {
        &self.context.keyspace
    }

    /// Estimates the cluster time, by which TTLs expire, in milliseconds since 1970. May be
    /// slightly behind. `None` until a node has responded. After a suspension of the machine it is
    /// behind by that time until the next response: see [`Client::checked_server_time_ms`].
    pub fn server_time_ms(&self) -> Option<u64> {
        Some(self.context.driver.watcher.session.cluster_time_ms()).filter(|time_ms| *time_ms > 0)
    }

    /// Returns a handle to the same keyspace with another default read consistency.
    pub fn with_consistency(&self, consistency: Consistency) -> Keyspace {
        Keyspace { context: CallContext { consistency, ..self.context.clone() } }
    }

    /// Returns a handle that sends reads of every consistency level to the nearest replica. See
    /// [`Get::from_any_replica`].
    pub fn from_any_replica(&self) -> Keyspace {
        Keyspace { context: CallContext { any_replica: true, ..self.context.clone() } }
    }

    /// Reads one key, linearizably by default. Yields `Option<Entry>`; [`Get::read`] adds details.
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        Get::new(self.context.clone(), key.into())
    }

    /// Reads many keys at one version. Yields `Vec<Option<Entry>>` in request order.
    pub fn multi_get<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> MultiGet {
        MultiGet::new(self.context.clone(), keys.into_iter().map(Into::into).collect())
    }

    /// Writes one key. Yields [`Written`](crate::Written), or [`Cas`](crate::Cas) if conditional.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
        Put::new(self.context.clone(), key.into(), value.into())
    }

    /// Deletes one key; deleting an absent key succeeds. Yields [`Written`](crate::Written), or
    /// [`Cas`](crate::Cas) if conditional.
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete {
        Delete::new(self.context.clone(), key.into())
    }

    /// Sets a key's TTL, or removes it with `None`. The key keeps its value and gets a new version.
    pub fn touch(&self, key: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> Touch {
        Touch::new(self.context.clone(), key.into(), ttl.into())
    }

    /// Adds to a decimal counter; an absent key counts as 0. Yields [`Counter`](crate::Counter).
    ///
    /// The key keeps its TTL, unless [`Increment::clear_ttl`] follows.
    pub fn increment(&self, key: impl Into<Bytes>, by: i64) -> Increment {
        Increment::new(self.context.clone(), key.into(), by)
    }

    /// Adds 1 to `counter`, and stores `value` under `prefix` followed by the sum in 20 digits:
    /// `append("general/msg/", body, "general/last")`. Yields [`Appended`](crate::Appended). The
    /// numbers have no gaps, and rise in the order of the commits.
    ///
    /// Fails with [`ErrorKind::CrossEntity`] unless the prefix includes the counter's whole entity.
    /// It never overwrites: if the numbered key exists, it fails with
    /// [`ErrorKind::ConditionFailed`].
    pub fn append(
        &self,
        prefix: impl Into<Bytes>,
        value: impl Into<Bytes>,
        counter: impl Into<Bytes>,
    ) -> Append {
        Append::new(self.context.clone(), Operation::append(prefix, value, counter))
    }

    /// Applies operations on any keys and keyspaces atomically, or none if a condition fails.
    /// Yields [`BatchOutcome`](crate::BatchOutcome). See [`Batch`] for the costs and limits.
    pub fn batch(&self, operations: impl IntoIterator<Item = Operation>) -> Batch {
        Batch::new(self.context.clone(), operations)
    }

    /// Returns a key's shard according to the client's shard map, which a split or merge may have
    /// outdated. `None` while the client has no map with this keyspace.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> Option<ShardId> {
        self.context.driver.shard_of(&self.context.keyspace, key.as_ref())
    }

    /// Deletes a range: `delete_range("a".."b")`, `delete_range(..).prefix("user/7/").atomic()`.
    /// Yields [`DeletedRange`](crate::DeletedRange). It needs a prefix, two bounds, or
    /// [`DeleteRange::all`].
    pub fn delete_range(&self, range: impl KeyRange) -> DeleteRange {
        DeleteRange::new(self.context.clone(), range)
    }

    /// Reads a range in key order at one version: `scan("a".."b")`, `scan(..).prefix("user/")`.
    pub fn scan(&self, range: impl KeyRange) -> Scan {
        Scan::new(self.context.clone(), range)
    }

    /// Declares an index, and waits until it is filled, while writes go on. Each of its one to four
    /// fields is a member of a JSON value (`$.a.b`), a part of the key (`key[2]`), or `entity`.
    /// A key that lacks a field is not in the index. A keyspace has at most eight.
    ///
    /// A program may repeat the call at every start. Another definition under the same name fails
    /// with [`ErrorKind::Conflict`].
    pub fn create_index<F: Into<String>>(
        &self,
        name: impl Into<String>,
        fields: impl IntoIterator<Item = F>,
    ) -> CreateIndex {
        CreateIndex::new(self.index(name), fields.into_iter().map(Into::into).collect())
    }

    /// Lists the keyspace's indexes, and how far each is filled.
    pub async fn indexes(&self) -> Result<Vec<IndexInfo>, Error> {
        self.client().admin().indexes(self.name()).await
    }

    /// Removes an index, but no key. Returns false if there was none of this name.
    pub async fn drop_index(&self, name: &str) -> Result<bool, Error> {
        self.client().admin().drop_index(self.name(), name).await
    }

    /// Returns the handle for an index's queries: `index("by-author").scan("ada").reverse()`.
    pub fn index(&self, name: impl Into<String>) -> Index {
        Index::new(self.context.clone(), name.into(), None)
    }

    /// Streams the changes of a range: `watch("a".."b")`, `watch(..).prefix("user/42/")`.
    pub fn watch(&self, range: impl KeyRange) -> Watch {
        Watch::new(self.context.clone(), range)
    }

    /// Like [`Client::snapshot`], for reads of this keyspace and the others of its ring. It waits
    /// for no other ring.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        Snapshot::take(self.context.clone(), Reach::OwnRing).await
    }

    /// Returns the handle of the whole client, with this one's defaults for reads.
    pub(crate) fn client(&self) -> Client {
        let keyspace = Arc::from(DEFAULT_KEYSPACE_NAME);
        Client { default: Keyspace { context: CallContext { keyspace, ..self.context.clone() } } }
    }

    /// Returns the context of calls whose reads must be current, whatever the handle's default.
    pub(crate) fn linearizable_context(&self) -> CallContext {
        self.with_consistency(Consistency::Linearizable).context
    }
}
