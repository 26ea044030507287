//! Reads and puts the markers that end a series, and stops the backups of a superseded cluster.
//! `series` decides which.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, Error, catalog, layout};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{DEFAULT_RING_ID, ShardMap};
use coracle_proto::v1::ClusterRole;
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::RecordsError;
use futures_util::StreamExt;
use futures_util::future::{join, try_join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::jobs::same_backup;
use super::record::{Backups, Entry};
use super::ring;
use super::series::{self, Loss, UNKNOWN, Verdict};
use super::state::BackupControl;

/// Time for which work waits for the search for a marker: a connection, credentials and two calls.
/// Beyond it, the bucket counts as away, and the work goes on.
pub(crate) const MARKER_WAIT: Duration = Duration::from_secs(3);
/// Pause before a backup is searched again while another's bucket hangs.
const REPEAT_PAUSE: Duration = Duration::from_secs(2);
/// Time for one search in a backup that is not continuous. Beyond it, that waits for the next one.
const RARE_WAIT: Duration = Duration::from_secs(10);
/// Time after its backup's end for which a marker stays due. Beyond it, the bucket counts as gone.
const OWED_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// What a look into a series has shown.
enum Found {
    Nothing,
    /// The bucket refuses to list the series, for this reason.
    Hidden(String),
    /// A marker that does not concern the cluster.
    Harmless,
    /// A marker that names the cluster which has taken over.
    Successor(String),
    /// A marker that stops the backup, for this reason, until an operator acts.
    Obstacle(String),
}

impl BackupControl {
    /// Returns the cluster that a marker names, or that a backup's work has met. It reads only the
    /// continuous backups, unless `in_all`. The failures of the others are no error, since their
    /// nodes need not be able to list the bucket.
    pub(crate) async fn find_successor(
        &self,
        backups: &Backups,
        in_all: bool,
    ) -> Result<Option<String>, Fault> {
        let met = self.met_successor.lock().clone();
        if met.is_some() {
            return Ok(met);
        }
        let watched: Vec<&Entry> =
            backups.entries.values().filter(|it| in_all || it.settings.continuous).collect();
        let search = |at: usize, is_repeat: bool| {
            let entry = watched[at];
            async move {
                if is_repeat {
                    sleep(REPEAT_PAUSE).await;
                }
                if entry.settings.continuous {
                    return (at, is_repeat, self.search(entry).await);
                }
                match timeout(RARE_WAIT, self.search(entry)).await {
                    Ok(found @ Ok(Found::Successor(_))) => (at, is_repeat, found),
                    _ => (at, is_repeat, Ok(Found::Nothing)),
                }
            }
        };
        let mut searches = FuturesUnordered::new();
        for at in 0..watched.len() {
            searches.push(search(at, false));
        }
        let (mut unanswered, mut result) = (watched.len(), Ok(None));
        while unanswered > 0
            && let Some((at, is_repeat, found)) = searches.next().await
        {
            match found {
                Ok(Found::Successor(successor)) => return Ok(Some(successor)),
                Ok(Found::Nothing | Found::Harmless) => {}
                Ok(Found::Hidden(why) | Found::Obstacle(why)) | Err(why) => {
                    result = Err(Fault::new(Reason::BucketUnusable, why));
                }
            }
            unanswered -= usize::from(!is_repeat);
            // A bucket that hangs must not hide a marker that arrives in another.
            if watched[at].settings.continuous {
                searches.push(search(at, true));
            }
        }
        result
    }

    /// Refuses to change a backup whose series has ended, and makes the controller retire the
    /// cluster. It may not have noticed yet. Also refuses a series that another cluster writes.
    pub(super) async fn check_series(&self, entry: &Entry) -> Result<(), String> {
        let search = timeout(MARKER_WAIT, self.search(entry));
        let (found, sole) = join(search, timeout(MARKER_WAIT, self.check_sole_writer(entry))).await;
        if let Ok(Ok(found)) = found {
            self.check_found(entry, found)?;
        }
        sole.unwrap_or(Ok(()))
    }

    fn check_found(&self, entry: &Entry, found: Found) -> Result<(), String> {
        match found {
            Found::Successor(successor) => {
                self.met_successor.lock().get_or_insert(successor);
                Err(entry.superseded_message())
            }
            Found::Obstacle(why) => Err(why),
            Found::Nothing | Found::Hidden(_) | Found::Harmless => Ok(()),
        }
    }

    /// Looks in a backup's series, and in those that it has left without marking them yet.
    async fn search(&self, entry: &Entry) -> Result<Found, String> {
        let Some(map) = self.map.current() else { return Ok(Found::Nothing) };
        let (bucket, own) = (self.open_bucket(entry)?, entry.series(map.cluster_id()));
        let mut all = Vec::new();
        if let Some(due) = &entry.marker {
            all = ended_series(&*bucket, entry, due, map.cluster_id()).await?;
        }
        for folder in all {
            match self.look_into(&*bucket, entry, &folder, false).await? {
                Found::Nothing | Found::Harmless => {}
                found => return Ok(found),
            }
        }
        self.look_into(&*bucket, entry, &own, true).await
    }

    /// Reads the marker of one series, which `is_own` if the backup writes to it.
    async fn look_into(
        &self,
        bucket: &dyn Bucket,
        entry: &Entry,
        folder: &str,
        is_own: bool,
    ) -> Result<Found, String> {
        match Successor::exists(bucket, folder).await {
            Ok(true) => {}
            Ok(false) => return Ok(Found::Nothing),
            Err(error @ (Error::Denied { .. } | Error::Missing { .. })) => {
                return Ok(Found::Hidden(error.to_string()));
            }
            Err(error) => return Err(error.to_string()),
        }
        let keys = self.uploader.keys();
        let marker = match Successor::read(bucket, folder, &keys).await {
            Ok(Some(marker)) => marker,
            Ok(None) => return Ok(Found::Nothing),
            Err(error @ (Error::Unavailable { .. } | Error::Missing { .. })) => {
                return Err(error.to_string());
            }
            // A cluster never marks the series that it writes.
            Err(_) if is_own && entry.settings.continuous => {
                return Ok(Found::Successor(UNKNOWN.to_owned()));
            }
            // A new backup only completes old series, whose key may have been dropped since.
            Err(Error::NoKey { .. })
                if !is_own && entry.marker.as_ref().is_some_and(|due| due.series.is_empty()) =>
            {
                return Ok(Found::Harmless);
            }
            Err(error) => {
                return Ok(Found::Obstacle(format!(
                    "another cluster may have taken over, but {error}: make it readable, or delete \
                     it if these nodes are the ones to go on"
                )));
            }
        };
        Ok(match series::judge(&marker, entry, &self.recorded_losses(entry).await?) {
            Verdict::Harmless => Found::Harmless,
            Verdict::Superseded => Found::Successor(marker.cluster_id),
            Verdict::Rival => Found::Obstacle(format!(
                "nodes that this cluster has lost were recovered too, and have ended {}: stop and \
                 wipe them, create a backup under another name, and then: coracle backup end {}",
                bucket.url().object(folder),
                entry.settings.name
            )),
        })
    }

    /// Reads what recoveries took for lost in a backup's ring. The cached map may lack the latest.
    async fn recorded_losses(&self, entry: &Entry) -> Result<v1::Losses, String> {
        let records = self.records.load().await.map_err(|error| error.to_string())?;
        Ok(ring::losses(&records.map, &entry.settings.ring))
    }

    /// Returns what the cached map says that recoveries have given up in a backup's ring.
    pub(super) fn cached_loss(&self, entry: &Entry) -> Result<Loss, RecordsError> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let own = ring::named(&map, &entry.settings.ring)?;
        let (kept_upto, lost_before) = match own.id() {
            DEFAULT_RING_ID => map.losses().map(|it| (it.kept_upto, it.lost_before)),
            // Each keyspace has those of its ring, and a ring without any has nothing to lose.
            _ => own.keyspaces().next().map(|it| (it.kept_upto, it.lost_before)),
        }
        .unwrap_or_default();
        Ok(Loss { kept_upto, lost_before })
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

    /// Puts the marker that an ended backup owes, and forgets the backup.
    pub(super) async fn put_last_marker(&self, entry: &Entry) -> Result<(), Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let is_owed = self.records.now_ms() < entry.job.ended_ms + OWED_MS_MAX;
        if let Some(due) = entry.marker.as_ref().filter(|_| is_owed) {
            let marked = self.mark_all(entry, due, &map).await;
            marked.map_err(|why| Fault::new(Reason::BucketUnusable, why))?;
        }
        self.change_backups(|backups| backups.owing.retain(|it| it != entry)).await
    }

    async fn mark_all(
        &self,
        entry: &Entry,
        due: &peer::DueMarker,
        map: &ShardMap,
    ) -> Result<(), String> {
        self.check_key(entry)?;
        let (bucket, cluster_id) = (self.open_bucket(entry)?, map.cluster_id());
        let lost = self.recorded_losses(entry).await?.nodes;
        let marker = series::successor(entry, due, cluster_id, lost);
        // Oldest first: nodes that an earlier recovery took for lost must not mark its series.
        for folder in ended_series(&*bucket, entry, due, cluster_id).await? {
            let put = match self.look_into(&*bucket, entry, &folder, false).await? {
                Found::Nothing => self.put_marker(&*bucket, &folder, &marker).await,
                Found::Hidden(_) => self.put_marker_unseen(&*bucket, &folder, &marker).await,
                _ if entry.is_superseded() => Ok(()),
                found => {
                    self.check_found(entry, found)?;
                    Ok(())
                }
            };
            put.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    async fn put_marker(
        &self,
        bucket: &dyn Bucket,
        folder: &str,
        marker: &Successor,
    ) -> Result<(), Error> {
        let (keys, salt) = (self.uploader.keys(), self.uploader.salt());
        marker.put(bucket, folder, &keys, salt).await
    }

    /// Puts a marker with only the right to create objects, which may exclude replacing one.
    async fn put_marker_unseen(
        &self,
        bucket: &dyn Bucket,
        folder: &str,
        marker: &Successor,
    ) -> Result<(), Error> {
        // If the bucket takes this, it refuses the marker only because it has one.
        let probe = layout::probe(folder, self.records.new_request_id(), 0);
        bucket.put(&probe, Bytes::new()).await?;
        match self.put_marker(bucket, folder, marker).await {
            Err(Error::Denied { .. }) => Ok(()),
            put => put,
        }
    }

    /// Returns the record, and makes the map say whether there is a backup. Afterwards the cached
    /// map is current, if there is or was one.
    pub(crate) async fn record_has_backup(&self) -> Result<Arc<Backups>, Fault> {
        let backups = self.load_backups().await?;
        let has_backup = !backups.entries.is_empty();
        if !has_backup && !self.map.current().is_some_and(|map| map.has_deltas()) {
            return Ok(backups);
        }
        let set = |map: &mut v1::ShardMap, _: &mut peer::IdCounters| -> Result<bool, String> {
            Ok(std::mem::replace(&mut map.has_deltas, has_backup) != has_backup)
        };
        let map = self.records.change(set).await?.map;
        let cached = self.map.update_from_proto(&map);
        cached
            .map_err(|error| Fault::new(Reason::Internal, format!("not a shard map: {error}")))?;
        Ok(backups)
    }

    /// Stops the backups, because `successor` has taken over.
    pub(crate) async fn supersede(&self, cluster_id: &str, successor: &str) -> Result<(), Fault> {
        let now_ms = self.records.now_ms();
        self.change_backups(|it| series::supersede(it, cluster_id, successor, now_ms)).await
    }

    /// Lets the backups of a cluster that was superseded by mistake go on, each in a new series.
    /// Refuses while one of them still has a marker.
    pub(crate) async fn resume(&self, cluster_id: &str) -> Result<(), Fault> {
        let backups = self.load_backups().await?;
        let checks: Vec<_> =
            backups.entries.values().map(|it| self.check_unmarked(it, cluster_id)).collect();
        let listed = timeout(MARKER_WAIT, try_join_all(checks)).await.map_err(|_| {
            Fault::new(Reason::NoQuorum, "a backup's bucket has not answered yet: try again")
        })??;
        *self.met_successor.lock() = None;
        for (entry, listed) in backups.entries.values().zip(listed) {
            let job = (self.records.next_operation_id().await?, self.records.now_ms());
            let resume = |backups: &mut Backups| {
                if let Some(same) = same_backup(backups, entry) {
                    series::resume(same, &listed, job);
                }
            };
            self.change_backups(resume).await?;
        }
        Ok(())
    }

    /// Refuses a backup with a marker that would retire the cluster again. Returns the cluster's
    /// series there.
    async fn check_unmarked(&self, entry: &Entry, cluster_id: &str) -> Result<Vec<String>, Fault> {
        let (name, url) = (&entry.settings.name, &entry.job.url);
        let unusable = |why: String| {
            let message = format!(
                "cannot look for successor.crb, because {why}: repair that, or: coracle backup end \
                 {name}"
            );
            Fault::new(Reason::BucketUnusable, message)
        };
        if let Found::Successor(successor) = self.search(entry).await.map_err(unusable)? {
            let message = format!(
                "{url}/{}/successor.crb says that cluster {successor} has taken over: if that was \
                 a mistake, stop that cluster and delete the object",
                entry.series(cluster_id)
            );
            return Err(Fault::new(Reason::Conflict, message));
        }
        let bucket = self.open_bucket(entry).map_err(unusable)?;
        match catalog::series_of(&*bucket, cluster_id).await {
            Err(error @ Error::Unavailable { .. }) => Err(unusable(error.to_string())),
            listed => Ok(listed.unwrap_or_default()),
        }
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

/// Returns the series that need a backup's due marker, oldest first.
async fn ended_series(
    bucket: &dyn Bucket,
    entry: &Entry,
    due: &peer::DueMarker,
    cluster_id: &str,
) -> Result<Vec<String>, String> {
    let listed = match catalog::series_of(bucket, cluster_id).await {
        Ok(listed) => listed,
        Err(Error::Denied { .. }) => return Ok(due.series.clone()),
        Err(error) => return Err(error.to_string()),
    };
    // Without its mount, the folder would be created on this node's disk.
    if listed.is_empty() && due.has_base && bucket.url().is_folder() {
        return Err(format!(
            "it does not see the backup in {}: mount one shared file system there on all nodes, or \
             if the backup was removed, create it again after: coracle backup end {}",
            entry.job.url, entry.settings.name
        ));
    }
    let own = entry.series(cluster_id);
    if !due.series.is_empty() || listed.is_empty() {
        return Ok(series::unmarked(due, listed, &own));
    }
    let bases = catalog::list(bucket).await.map_err(|error| error.to_string())?;
    Ok(series::forgotten(due.lost_before, listed, &bases, &own))
}
