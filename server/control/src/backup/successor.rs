//! Reads and puts the markers that end a series, and stops the backups of a superseded cluster.
//! `series` decides which.

use std::time::Duration;

use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, Error, catalog};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::ClusterRole;
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::RecordsError;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::jobs::same_backup;
use super::record::{Backups, Entry};
use super::series::{self, Loss};
use super::state::BackupControl;

/// Time for which work waits for the search for a marker: a connection, credentials and two calls.
/// Beyond it, the bucket counts as away, and the work goes on.
pub(crate) const MARKER_WAIT: Duration = Duration::from_secs(3);

impl BackupControl {
    /// Returns the cluster that a marker in any continuous backup names. Without such a backup it
    /// reads nothing.
    pub(crate) async fn find_successor(&self) -> Result<Option<String>, Fault> {
        let backups = self.cached();
        // Concurrently, so that a bucket that hangs hides no other's marker.
        let mut searches = FuturesUnordered::new();
        for entry in backups.entries.values().filter(|it| it.settings.continuous) {
            searches.push(self.read_successor(entry));
        }
        let mut result = Ok(None);
        while let Some(found) = searches.next().await {
            match found {
                Ok(Some(successor)) => return Ok(Some(successor)),
                Ok(None) => {}
                Err(why) => result = Err(Fault::new(Reason::BucketUnusable, why)),
            }
        }
        result
    }

    /// Refuses to change a backup whose series has ended. The controller may not have noticed yet,
    /// and watches only continuous backups.
    pub(super) async fn check_series(&self, entry: &Entry) -> Result<(), String> {
        match timeout(MARKER_WAIT, self.read_successor(entry)).await {
            Ok(Ok(Some(_))) => Err(entry.superseded_message()),
            _ => Ok(()),
        }
    }

    /// Looks in a backup's series, and in those that it has left without marking them yet.
    async fn read_successor(&self, entry: &Entry) -> Result<Option<String>, String> {
        let Some(map) = self.map.current() else { return Ok(None) };
        let (bucket, keys) = (self.open_bucket(entry)?, self.uploader.keys());
        let own = entry.series(map.cluster_id());
        let mut all = vec![own.clone()];
        if let Some(due) = &entry.marker {
            let listed = catalog::series_of(&*bucket, map.cluster_id()).await;
            all.extend(series::unmarked(due, listed.map_err(|it| it.to_string())?, &own));
        }
        for folder in all {
            let marker = Successor::read(&*bucket, &folder, &keys).await;
            if let Some(marker) = marker.map_err(|error| error.to_string())?
                && series::supersedes(&marker, &own, lost_before(&map))
            {
                return Ok(Some(marker.cluster_id));
            }
        }
        Ok(None)
    }

    /// Puts the marker that a backup owes, and records that.
    pub(super) async fn put_due_marker(&self, entry: &Entry) -> Result<(), Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let Some(due) = &entry.marker else { return Ok(()) };
        if let Err(why) = self.mark_all(entry, due, &map).await {
            let why = format!("the controller cannot mark the end of a series: {why}");
            self.note_delta_error(entry, &why);
            return Err(Fault::new(Reason::BucketUnusable, why));
        }
        self.delta_errors.lock().remove(&entry.settings.name);
        let record = |backups: &mut Backups| {
            let same = same_backup(backups, entry);
            if let Some(same) = same.filter(|it| it.superseded_by == entry.superseded_by) {
                same.marker = None;
            }
        };
        self.change_backups(record).await
    }

    async fn mark_all(
        &self,
        entry: &Entry,
        due: &peer::DueMarker,
        map: &ShardMap,
    ) -> Result<(), String> {
        self.check_key(entry)?;
        let (bucket, cluster_id) = (self.open_bucket(entry)?, map.cluster_id());
        let listed = catalog::series_of(&*bucket, cluster_id).await.map_err(|it| it.to_string())?;
        // Without its mount, the folder would be created on this node's disk.
        if listed.is_empty() && due.has_base && bucket.url().is_folder() {
            return Err(format!(
                "it does not see the backup in {}: mount one shared file system there on all \
                 nodes, or if the backup was removed, create it again after: coracle backup end {}",
                entry.job.url, entry.settings.name
            ));
        }
        let (own, marker) = (entry.series(cluster_id), series::successor(entry, due, cluster_id));
        let is_watched = entry.settings.continuous && !entry.is_superseded();
        for folder in series::unmarked(due, listed, &own) {
            let found = self.mark(&*bucket, &folder, &marker).await.map_err(|it| it.to_string())?;
            // The marker stays due, so that the controller's search finds the other one.
            if is_watched && found.is_some_and(|it| series::supersedes(&it, &own, lost_before(map)))
            {
                return Err(entry.superseded_message());
            }
        }
        Ok(())
    }

    /// Puts a marker into a series, unless that has one. Returns the earlier one if it is readable.
    async fn mark(
        &self,
        bucket: &dyn Bucket,
        folder: &str,
        marker: &Successor,
    ) -> Result<Option<Successor>, Error> {
        let keys = self.uploader.keys();
        match Successor::read(bucket, folder, &keys).await {
            Ok(None) | Err(Error::Missing { .. } | Error::Damaged { .. }) => {
                marker.put(bucket, folder, &keys, self.uploader.salt()).await.map(|()| None)
            }
            Err(Error::NoKey { .. } | Error::Invalid(_)) => Ok(None),
            found => found,
        }
    }

    /// Begins a new series if the map has a recovery that the chain of deltas began before. Returns
    /// whether it has one. Usually the recovery has done this, but one of release 0.3.0 does not.
    pub(super) async fn leave_series_after_loss(&self, entry: &Entry) -> Result<bool, Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let known = entry.chain.began.max(entry.chain.lost_before);
        let Some(losses) = map.losses().filter(|it| it.lost_before > known) else {
            return Ok(false);
        };
        let loss = Loss { kept_upto: losses.kept_upto, lost_before: losses.lost_before };
        let job = (self.records.next_operation_id().await?, self.records.now_ms());
        let begin = |backups: &mut Backups| {
            if same_backup(backups, entry).is_some() {
                series::begin(backups, &entry.settings.name, (map.cluster_id(), loss), job);
            }
        };
        self.change_backups(begin).await.map(|()| true)
    }

    /// Reads the record, and makes the map say whether there is a continuous backup. Afterwards the
    /// cached map is current, if there is or was one.
    pub(crate) async fn record_has_deltas(&self) -> Result<(), Fault> {
        let backups = self.load_backups().await?;
        let has_deltas = backups.entries.values().any(|entry| entry.settings.continuous);
        if !has_deltas && !self.map.current().is_some_and(|map| map.has_deltas()) {
            return Ok(());
        }
        let set = |map: &mut v1::ShardMap, _: &mut peer::IdCounters| -> Result<bool, String> {
            Ok(std::mem::replace(&mut map.has_deltas, has_deltas) != has_deltas)
        };
        let map = self.records.change(set).await?.map;
        let cached = self.map.update_from_proto(&map);
        cached.map_err(|error| Fault::new(Reason::Internal, format!("not a shard map: {error}")))
    }

    /// Stops the backups, because `successor` has taken over.
    pub(crate) async fn supersede(&self, cluster_id: &str, successor: &str) -> Result<(), Fault> {
        let now_ms = self.records.now_ms();
        self.change_backups(|it| series::supersede(it, cluster_id, successor, now_ms)).await
    }

    /// Returns whether the cluster is retired, and the deltas have not reached its final version.
    pub(super) async fn owes_last_delta(&self, entry: &Entry) -> Result<bool, Fault> {
        if self.map.current().is_none_or(|map| map.role() != ClusterRole::Retired) {
            return Ok(false);
        }
        let (_, record) = self.records.load_standby().await?;
        Ok(record.retirement.is_some_and(|it| it.final_version > entry.chain.cursor))
    }
}

/// Returns a version above all writes that the cluster has lost; 0 if it has lost none.
pub(super) fn lost_before(map: &ShardMap) -> u64 {
    map.losses().map_or(0, |losses| losses.lost_before)
}
