//! Holds a client's near cache, and removes the keys that its own calls write or find changed.
//! Nothing here waits or sends: `near_cache` runs the reads and the watches.

use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE_NAME, split_fence};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{append, entity, queue_keys, v1};
use parking_lot::{Mutex, MutexGuard};

mod moment;
mod table;

pub(crate) use moment::Moment;
pub use table::CacheStats;
pub(crate) use table::{Cached, Lookup, Table};

/// The settings of a near cache.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CacheSettings {
    /// `None` for no cache.
    pub(crate) bytes_max: Option<usize>,
    /// See `Builder::unsafe_keep_changed_for_tests`.
    pub(crate) keeps_changed: bool,
    /// Set in simulations, where only tokio's clock is under control.
    pub(crate) ignores_wall_clock: bool,
}

/// The near cache of one client, for all its keyspaces.
pub(crate) struct CacheStore {
    table: Mutex<Table>,
    ignores_wall_clock: bool,
}

/// A write in flight. It removes its keys when it is created and again when it is dropped, because
/// a read in between may have cached the old entry.
pub(crate) struct PendingWrite<'a> {
    store: &'a CacheStore,
    keyspace: Arc<str>,
    keys: WrittenKeys,
}

enum WrittenKeys {
    Listed(Vec<Target>),
    /// Keys with keyspaces of their own.
    Anywhere(Vec<(String, Target)>),
    /// Start, end and prefix.
    Range([Bytes; 3]),
}

/// What one operation writes.
enum Target {
    Key(Bytes),
    /// An append's counter, and any numbered key under its prefix, since the answer may be lost.
    Append {
        prefix: Bytes,
        counter: Bytes,
    },
}

impl CacheStore {
    /// Returns `None` if the settings ask for no cache.
    pub(crate) fn new(settings: CacheSettings) -> Option<CacheStore> {
        let table = Mutex::new(Table::new(settings.bytes_max?, settings.keeps_changed));
        Some(CacheStore { table, ignores_wall_clock: settings.ignores_wall_clock })
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    pub(crate) fn now(&self) -> Moment {
        Moment::now(self.ignores_wall_clock)
    }

    /// Returns `None` unless the operation is a write.
    pub(crate) fn begin_write(
        &self,
        keyspace: &Arc<str>,
        operation: &Operation,
    ) -> Option<PendingWrite<'_>> {
        let keys = match operation {
            Operation::Put(put) => WrittenKeys::Listed(vec![Target::Key(put.key.clone())]),
            Operation::Delete(delete) => WrittenKeys::Listed(vec![Target::Key(delete.key.clone())]),
            Operation::Write(write) => {
                WrittenKeys::Listed(write.operations.iter().map(Target::of).collect())
            }
            Operation::Commit(commit) => {
                let keys = commit.items.iter().filter_map(|item| match &item.kind {
                    Some(v1::commit_item::Kind::Operation(part)) => {
                        Some((item.keyspace.clone(), Target::of(part)))
                    }
                    _ => None,
                });
                WrittenKeys::Anywhere(keys.collect())
            }
            Operation::DeleteRange(range) => return Some(self.begin_delete(keyspace, range)),
            Operation::Queue(call) if !call.is_wait() => {
                WrittenKeys::Range([Bytes::new(), Bytes::new(), queue_keys::prefix(call.queue())])
            }
            _ => return None,
        };
        Some(self.begin(keyspace, keys))
    }

    /// Like [`CacheStore::begin_write`], for a delete-range or one of its steps.
    pub(crate) fn begin_delete(
        &self,
        keyspace: &Arc<str>,
        range: &v1::DeleteRangeRequest,
    ) -> PendingWrite<'_> {
        let bounds = [range.start.clone(), range.end.clone(), range.prefix.clone()];
        self.begin(keyspace, WrittenKeys::Range(bounds))
    }

    /// Removes the keys for which a read has returned something other than the cached entry.
    pub(crate) fn observe_read(&self, keyspace: &str, operation: &Operation, answer: &Answer) {
        let version = |entry: &Option<v1::Entry>| entry.as_ref().map(|entry| entry.version);
        let keyspace = plain_name(keyspace);
        match (operation, answer) {
            (Operation::Get(get), Answer::Get(response)) => {
                self.table().observe_read(keyspace, &get.key, version(&response.entry));
            }
            (Operation::BatchGet(batch), Answer::BatchGet(response)) => {
                let mut table = self.table();
                for (key, item) in batch.keys.iter().zip(&response.items) {
                    table.observe_read(keyspace, key, version(&item.entry));
                }
            }
            _ => {}
        }
    }

    /// Removes the range of a scan whose version is fixed. A scan also shows which keys are absent,
    /// so its entries alone would not do. Later reads are at least as new as all its pages. The
    /// range of a query is its whole keyspace.
    pub(crate) fn observe_scan(&self, scan: &v1::ScanRequest) {
        self.remove_range(&scan.keyspace, [&scan.start, &scan.end, &scan.prefix]);
    }

    /// Removes the keys that a watch has reported.
    pub(crate) fn observe_changes(&self, keyspace: &str, changes: &[v1::Change]) {
        self.table().observe_changes(plain_name(keyspace), changes);
    }

    fn begin(&self, keyspace: &Arc<str>, keys: WrittenKeys) -> PendingWrite<'_> {
        let write = PendingWrite { store: self, keyspace: keyspace.clone(), keys };
        write.remove_keys();
        write
    }

    fn remove_range(&self, keyspace: &str, [start, end, prefix]: [&Bytes; 3]) {
        if let Some((start, end)) = entity::bounds(start, end, prefix) {
            self.table().remove_range(plain_name(keyspace), &start, end.as_deref());
        }
    }
}

impl PendingWrite<'_> {
    fn remove_keys(&self) {
        match &self.keys {
            WrittenKeys::Listed(keys) => {
                let (mut table, keyspace) = (self.store.table(), plain_name(&self.keyspace));
                keys.iter().for_each(|key| key.remove(&mut table, keyspace));
            }
            WrittenKeys::Anywhere(keys) => {
                let mut table = self.store.table();
                keys.iter()
                    .for_each(|(keyspace, key)| key.remove(&mut table, plain_name(keyspace)));
            }
            WrittenKeys::Range(bounds) => {
                self.store.remove_range(&self.keyspace, bounds.each_ref())
            }
        }
    }
}

impl Target {
    fn of(operation: &v1::Operation) -> Target {
        match &operation.kind {
            Some(v1::operation::Kind::Append(append)) => {
                Target::Append { prefix: operation.key.clone(), counter: append.counter.clone() }
            }
            _ => Target::Key(operation.key.clone()),
        }
    }

    fn remove(&self, table: &mut Table, keyspace: &str) {
        match self {
            Target::Key(key) => table.remove(keyspace, key),
            Target::Append { prefix, counter } => {
                table.remove(keyspace, counter);
                let [start, end] = [0, u64::MAX].map(|number| append::key(prefix, number));
                table.remove_range(keyspace, &start, Some(&end));
            }
        }
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        self.remove_keys();
    }
}

/// Returns the one name under which the cache knows a keyspace.
pub(crate) fn plain_name(keyspace: &str) -> &str {
    match split_fence(keyspace).0 {
        "" => DEFAULT_KEYSPACE_NAME,
        name => name,
    }
}
