//! Holds a fake cluster's log of changes, and the holds that subscriptions put on history.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::feed_keys::Progress;
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1;
use tokio::sync::watch;

use crate::turns::Turns;

/// A place in a keyspace's log: a version and a key.
pub(super) type LogKey = (u64, Bytes);

/// The changes of all keyspaces.
#[derive(Default)]
pub(super) struct ChangeLog {
    keyspaces: BTreeMap<KeyspaceId, KeyspaceLog>,
    /// The subscriptions, as of the last write to their keyspace.
    pub(super) subscriptions: Vec<Progress>,
    /// The lines of the watches with `in_line`, by their first key. All nodes share them.
    pub(super) lines: Turns,
    /// Wakes the watches, and the waits for a task.
    wake: watch::Sender<()>,
}

#[derive(Default)]
struct KeyspaceLog {
    /// Each with both of its entries in full.
    changes: BTreeMap<LogKey, v1::Change>,
    /// The highest version that was dropped.
    dropped: u64,
}

impl ChangeLog {
    /// Adds a change, and drops those at or below the GC threshold.
    pub(super) fn append(&mut self, keyspace: KeyspaceId, change: v1::Change, gc_threshold: u64) {
        let log = self.keyspaces.entry(keyspace).or_default();
        while let Some(oldest) = log.changes.first_entry().filter(|it| it.key().0 <= gc_threshold) {
            log.dropped = oldest.remove().version;
        }
        log.changes.insert((change.version, change.key.clone()), change);
        self.wake();
    }

    /// Drops the keyspace's changes, whose log is complete only above `version`.
    pub(super) fn restart(&mut self, keyspace: KeyspaceId, version: u64) {
        self.keyspaces.insert(keyspace, KeyspaceLog { dropped: version, ..KeyspaceLog::default() });
        self.wake();
    }

    /// Returns the changes from `first` on, in the order of version and key.
    pub(super) fn read(
        &self,
        keyspace: KeyspaceId,
        first: LogKey,
    ) -> impl Iterator<Item = &v1::Change> {
        let changes = self.keyspaces.get(&keyspace).map(|log| log.changes.range(first..));
        changes.into_iter().flatten().map(|(_, change)| change)
    }

    /// Returns the highest version of a change that is no longer in the log.
    pub(super) fn dropped(&self, keyspace: KeyspaceId) -> u64 {
        self.keyspaces.get(&keyspace).map_or(0, |log| log.dropped)
    }

    /// Returns the keyspace's holds: a version, and the longest time to keep it in milliseconds.
    pub(super) fn holds(&self, keyspace: KeyspaceId) -> impl Iterator<Item = (u64, u64)> {
        let all = self.subscriptions.iter();
        let own = all.filter(move |progress| progress.settings.keyspace_id == keyspace.0);
        own.map(|progress| (progress.lowest, progress.settings.keep_ms))
    }

    pub(super) fn remove(&mut self, keyspace: KeyspaceId) {
        self.keyspaces.remove(&keyspace);
    }

    /// Makes every watch and wait look at the cluster again.
    pub(super) fn wake(&self) {
        self.wake.send_replace(());
    }

    /// Returns a receiver that the next [`ChangeLog::wake`] changes.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.wake.subscribe()
    }
}
