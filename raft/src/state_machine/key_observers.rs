//! Reports the applied changes of the keys with a prefix, whatever kind of entry has made them.
//!
//! Keys that arrive with a snapshot or a merge are not reported. A leader installs no snapshot, and
//! a merge raises the epoch, so an observation is complete for one term and epoch of a leader.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use coracle_storage::state::value::decode_header;
use coracle_storage::state::{Batch, BatchOp, key};
use parking_lot::Mutex;

use super::applied_state::AppliedState;

/// A receiver of changes.
pub trait KeyObserver: Send + Sync + 'static {
    /// Receives a change that reads already see, and whose writer has no reply yet. The changes of a
    /// key come in their order, unless they are imported. Apply waits meanwhile.
    fn changed(&self, key: Bytes, is_put: bool);
}

/// The observers of one replica, by physical prefix. No prefix begins with another.
#[derive(Clone, Default)]
pub(super) struct KeyObservers(Arc<Mutex<Table>>);

type Table = BTreeMap<Vec<u8>, Vec<Arc<dyn KeyObserver>>>;

/// The registration of an observer, which ends when this is dropped.
pub struct Observation {
    observers: KeyObservers,
    prefix: Vec<u8>,
    observer: Arc<dyn KeyObserver>,
}

/// A change that an observer is about to receive.
pub(super) struct ObservedChange {
    observer: Arc<dyn KeyObserver>,
    version: u64,
    key: Bytes,
    is_put: bool,
}

impl AppliedState {
    /// See [`Group::observe`](crate::group::Group::observe).
    pub(crate) async fn observe(
        &self,
        keyspace: u32,
        prefix: &[u8],
        observer: Arc<dyn KeyObserver>,
    ) -> Observation {
        let (observers, prefix) = (self.0.observers.clone(), key::data_start(keyspace, prefix));
        // Under the lock, so that no batch is between its selection and its publication.
        let register = |_: &_| {
            observers.0.lock().entry(prefix.clone()).or_default().push(observer.clone());
        };
        self.read_without_blocking(register).await;
        Observation { observers, prefix, observer }
    }
}

impl KeyObservers {
    /// Returns the observed changes of a batch, oldest first. The caller holds the state's write lock
    /// from here until it has reported them.
    pub(super) fn select(&self, batch: &Batch) -> Vec<ObservedChange> {
        let (table, mut changes) = (self.0.lock(), Vec::new());
        if table.is_empty() {
            return changes;
        }
        for op in &batch.ops {
            let (BatchOp::Put(physical, stored) | BatchOp::PutNew(physical, stored)) = op else {
                continue;
            };
            let physical: &[u8] = physical;
            let before = table.range::<[u8], _>((Bound::Unbounded, Bound::Included(physical)));
            if let Some((prefix, observers)) = before.into_iter().next_back()
                && physical.starts_with(prefix)
                && let Some((data_prefix, version)) = key::split_data(physical)
                && let Some((_, key)) = key::decode_prefix(data_prefix)
                && let Ok((is_tombstone, _)) = decode_header(stored)
            {
                let (key, is_put) = (Bytes::from(key), !is_tombstone);
                for observer in observers.iter().cloned() {
                    changes.push(ObservedChange { observer, version, key: key.clone(), is_put });
                }
            }
        }
        changes.sort_by_key(|change| change.version);
        changes
    }
}

impl ObservedChange {
    pub(super) fn report(self) {
        self.observer.changed(self.key, self.is_put);
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        let mut table = self.observers.0.lock();
        let observers = table.get_mut(&self.prefix).expect("an observation is registered");
        observers.retain(|it| !Arc::ptr_eq(it, &self.observer));
        if observers.is_empty() {
            table.remove(&self.prefix);
        }
    }
}
