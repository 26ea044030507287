//! Answers operators' requests about backups. The node that a request entered has authorized it.

use std::time::Duration;

use coracle_backup::{catalog, layout};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{rings, v1};
use tokio::time::timeout;

use super::jobs::{self, Creation};
use super::record::{Backups, Entry};
use super::state::BackupControl;
use super::{health, ring, series, settings};

/// Wait for the earlier series at a new backup's URL. Beyond it, the clock alone names the series.
const LIST_WAIT: Duration = Duration::from_millis(1_500);

impl BackupControl {
    /// Checks the bucket on the ring's reachable nodes, records the backup, and starts a base.
    pub(crate) async fn create_backup(
        &self,
        request: v1::CreateBackupRequest,
    ) -> Result<v1::CreateBackupResponse, Fault> {
        let (sets_continuous, mut valid) =
            (request.sets_continuous, settings::validate(request.settings.unwrap_or_default())?);
        let (request, accepts_plain) = (request.request, request.accept_plain);
        let backups = self.load_backups().await?;
        let backups = self.with_progress(&backups);
        let existing = backups.entries.get(&valid.settings.name);
        valid.settings.continuous |=
            !sets_continuous && existing.is_some_and(|entry| entry.settings.continuous);
        if let Some(retried) = jobs::admit(&backups, &valid.settings, request)? {
            return Ok(v1::CreateBackupResponse { backup: Some(retried) });
        }
        let (map, ring) = (self.records.load().await?.map, &valid.settings.ring);
        let ring_id = rings::find(&map, ring).map_err(|why| Fault::invalid("ring", why))?;
        let losses = ring::losses(&map, ring);
        // A keyspace that is left out already may have been deleted since.
        let mut added = valid.settings.without.clone();
        added.retain(|name| existing.is_none_or(|entry| !entry.settings.without.contains(name)));
        settings::check_without(&added, &map.keyspaces, ring_id)?;
        let kept = existing.filter(|entry| entry.settings.continuous || !valid.settings.continuous);
        let created_ms = kept.map_or_else(|| self.records.now_ms(), |entry| entry.created_ms);
        let may_be_plain = accepts_plain || existing.is_some_and(|entry| !entry.encrypted);
        let mut created_ms =
            self.check_bucket_on_nodes(&valid, request, created_ms, may_be_plain).await?;
        if let Some(entry) = existing.filter(|_| !accepts_plain) {
            self.check_key(entry).map_err(|why| Fault::new(Reason::Conflict, why))?;
        }
        if kept.is_none() {
            created_ms = self.next_series_ms(ring, &valid.url.to_string(), created_ms).await?;
        }
        let id = self.records.next_operation_id().await?;
        let (creation, now_ms) =
            (Creation { valid: &valid, request, created_ms }, self.records.now_ms());
        let has_key = !self.uploader.keys().is_empty();
        let created = self.change_backups(|backups| {
            let is_new = !backups.entries.contains_key(&valid.settings.name);
            let created = jobs::create(backups, &creation, id, now_ms);
            if is_new {
                series::inherit_marker(backups, &valid.settings.name, &losses);
            }
            let entry = backups.entries.get_mut(&valid.settings.name).filter(|_| created.is_ok());
            // Even a first base must not become plain if the nodes restart without their key.
            if let Some(entry) = entry.filter(|_| is_new || !has_key) {
                entry.encrypted = has_key;
            }
            created
        });
        Ok(v1::CreateBackupResponse { backup: Some(created.await??) })
    }

    /// Returns when the series of a new backup begins. A retired cluster gets none beside earlier
    /// ones, since readers would prefer it to that of a recovery.
    async fn next_series_ms(&self, ring: &str, url: &str, now_ms: u64) -> Result<u64, Fault> {
        let (Ok(bucket), Some(map)) = (self.open_url(ring, url), self.map.current()) else {
            return Ok(now_ms);
        };
        let listed = timeout(LIST_WAIT, catalog::series_of(&*bucket, map.cluster_id())).await;
        let listed = listed.ok().and_then(Result::ok).unwrap_or_default();
        let probed = layout::series(now_ms, map.cluster_id());
        if map.role() == v1::ClusterRole::Retired && listed.iter().any(|it| *it != probed) {
            let why = format!(
                "the cluster is retired, and has written to {url} before: choose another name"
            );
            return Err(Fault::new(Reason::Conflict, why));
        }
        Ok(series::creation_ms(now_ms, &listed))
    }

    /// Lists the backups. It also makes the controller look for new verifications, which a later
    /// listing shows.
    pub(crate) async fn list_backups(&self) -> Result<v1::ListBackupsResponse, Fault> {
        let backups = self.load_backups().await?;
        self.listed.send_replace(());
        let backups = self.with_progress(&backups).entries.values().map(Entry::to_backup).collect();
        Ok(v1::ListBackupsResponse { backups })
    }

    /// Lists the names of a ring's backups.
    pub(crate) async fn backups_of(&self, ring: &str) -> Result<Vec<String>, Fault> {
        let backups = self.load_backups().await?;
        let all = backups.entries.values().map(|entry| &entry.settings);
        Ok(all.filter(|it| settings::ring_name(it) == ring).map(|it| it.name.clone()).collect())
    }

    /// Removes a backup, if it exists, and cancels its running base.
    pub(crate) async fn end_backup(
        &self,
        request: v1::EndBackupRequest,
    ) -> Result<v1::EndBackupResponse, Fault> {
        let now_ms = self.records.now_ms();
        let ended = self.change_backups(|backups| jobs::end(backups, &request.name, now_ms));
        Ok(v1::EndBackupResponse { backup: ended.await? })
    }

    /// Lists running and recently ended bases, newest first.
    pub(crate) async fn backup_jobs(&self) -> Result<Vec<v1::Job>, Fault> {
        let backups = self.load_backups().await?;
        Ok(self.with_progress(&backups).jobs())
    }

    /// Cancels a base unless it has ended. Returns `None` if the id names no base.
    pub(crate) async fn cancel_backup_job(&self, id: u64) -> Result<Option<v1::Job>, Fault> {
        let now_ms = self.records.now_ms();
        self.change_backups(|backups| jobs::cancel(backups, id, now_ms)).await
    }

    /// Returns the warnings about scheduled backups and restores. Without a quorum there are none.
    pub fn warnings(&self) -> Vec<v1::NodeProblem> {
        if !self.term.is_confirmed(&self.host) {
            return Vec::new();
        }
        let backups = self.with_progress(&self.cached());
        let now_ms = self.records.now_ms();
        let mut warnings = health::warnings(&backups, &self.unreadable.lock(), now_ms);
        if let Some(map) = self.map.current() {
            warnings.extend(health::uncovered_rings(&backups, &map));
        }
        warnings.extend(self.restores.lock().iter().filter_map(health::paused));
        warnings
    }

    /// Returns a copy of the record whose running jobs include the nodes' latest reports,
    /// and whose backups say why their latest delta or their marker failed.
    pub(super) fn with_progress(&self, backups: &Backups) -> Backups {
        let (mut backups, progress) = (backups.clone(), self.progress.lock());
        for (name, Entry { job, delta_error, marker, .. }) in &mut backups.entries {
            *delta_error = self.delta_errors.lock().get(name).cloned().unwrap_or_default();
            if marker.is_some() && job.state() == v1::OperationState::Running {
                job.message.clone_from(delta_error);
            }
            if let Some(progress) = progress.get(&job.id) {
                jobs::add_progress(job, progress);
            }
        }
        backups
    }
}
