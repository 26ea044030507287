//! Makes the controller's own calls to a bucket: writes manifests, prunes, and reads the results of
//! verifications.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::manifest::Manifest;
use coracle_backup::prune::{Restores, Retention, prune, remove};
use coracle_backup::{Bucket, Error, catalog, layout};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::RecordsError;
use coracle_server_security::access::change::drop_deleted;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::attempt::{BLOCKED_MAX, base_folder, key_name};
use super::jobs::{self, Failure, same_backup};
use super::record::{Backups, Entry};
use super::ring;
use super::rival::LOOK_WAIT;
use super::state::{BackupControl, Progress};
use super::store::{StoredAttempt, planned_keyspaces};
use crate::records::Records;

/// First and longest pause after a failed put of a manifest. It doubles in between.
const PUT_PAUSE_MIN: Duration = Duration::from_millis(250);
const PUT_PAUSE_MAX: Duration = Duration::from_secs(15);
/// Interval between searches for verifications. Each lists two or three folders.
const VERIFIED_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Minimum of that interval, while an operator lists the backups.
const VERIFIED_INTERVAL_MIN: Duration = Duration::from_secs(2);

impl BackupControl {
    /// Writes the manifest of a base whose arcs are all recorded, and records the outcome.
    pub(super) async fn finish_base(&self, entry: &Entry) -> Result<(), Fault> {
        let id = entry.attempt();
        if let Err(why) = self.check_series(entry).await {
            return self.fail_attempt(id, &Failure::new(why)).await;
        }
        let stored = self.records.load_attempt(id).await?;
        let plan = stored.plan.clone();
        let manifest = self.build_manifest(entry, stored).await?;
        if let Err(why) = self.write_manifest(entry, &plan, manifest).await? {
            return self.fail_attempt(id, &Failure::new(why)).await;
        }
        let now_ms = self.records.now_ms();
        self.change_backups(|backups| jobs::complete(backups, id, &plan, now_ms)).await
    }

    async fn build_manifest(
        &self,
        entry: &Entry,
        stored: StoredAttempt,
    ) -> Result<Manifest, RecordsError> {
        let StoredAttempt { plan, mut arcs } = stored;
        arcs.sort_by_key(|arc| arc.start);
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let own = ring::named(&map, &entry.settings.ring)?;
        // Erasures are read last, so that a restore repeats those that ran during the upload too.
        let (mut policy, _) = self.records.load_policy().await?;
        let erasures = self.all_erasures().await?;
        // The others that are left out are partly restored, and must not come back empty and open.
        let (mut omitted, _) = self.records.load_keyspaces(&entry.settings.ring).await?;
        let requested = &entry.settings.without;
        omitted.retain(|it| plan.without.contains(&it.name) && requested.contains(&it.name));
        // The record may still have entries of a deleted keyspace, under its successor's name.
        let keyspaces = planned_keyspaces(&plan)?;
        drop_deleted(&mut policy, &|id| keyspaces.iter().chain(&omitted).any(|it| it.id == id));
        Ok(Manifest {
            cluster_id: map.cluster_id().to_owned(),
            continues: map.continues().unwrap_or_default().to_owned(),
            version: entry.job.version,
            taken_at_ms: plan.fixed_ms,
            completed_at_ms: self.records.now_ms(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            hash_seed: map.hash_seed(),
            ring: ring::entry(&map, own),
            replicas: ring::voters(&map, own),
            nodes: ring::bucket_nodes(&map, own).len() as u32,
            keyspaces,
            without: plan.without,
            omitted,
            policy: policy.encode_to_vec().into(),
            grants: policy.grants,
            erasures,
            arcs,
        })
    }

    pub(super) async fn all_erasures(&self) -> Result<Vec<v1::Erasure>, RecordsError> {
        let (mut erasures, mut token) = (Vec::new(), Bytes::new());
        loop {
            let page = self.records.list_erasures(token).await?;
            erasures.extend(page.erasures);
            if page.resume_token.is_empty() {
                return Ok(erasures);
            }
            token = page.resume_token;
        }
    }

    /// Seals a manifest, and puts it until the bucket has one. The inner error ends the attempt.
    ///
    /// A former controller may put its own manifest too. Both list the same recorded arcs, each has
    /// its own salt, puts are atomic, and no object names a manifest's hash: either one is valid.
    async fn write_manifest(
        &self,
        entry: &Entry,
        plan: &peer::BasePlan,
        manifest: Manifest,
    ) -> Result<Result<(), String>, Fault> {
        let (keys, salt) = (self.uploader.keys(), self.uploader.salt());
        let key_id = keys.first_id().unwrap_or_default();
        if key_id != plan.key_id {
            return Ok(Err(format!(
                "the nodes encrypted with {}, but the controller has {}: give backup.keys the same \
                 first key on every node",
                key_name(&plan.key_id),
                key_name(&key_id)
            )));
        }
        let folder = base_folder(entry, &manifest.cluster_id);
        let (sender, receiver) = oneshot::channel();
        let sealed_in = folder.clone();
        let lists: Vec<String> = manifest.arcs.iter().map(|arc| arc.list.name.clone()).collect();
        // With thousands of arcs, this would delay the other control loops.
        self.exec.blocking(Box::new(move || {
            let seal = |()| manifest.seal(&layout::manifest(&sealed_in), &keys, salt);
            let _ = sender.send(manifest.check(&sealed_in).map(seal));
        }));
        match receiver.await.map_err(|_| Fault::new(Reason::Draining, "the node stops"))? {
            Ok(sealed) => {
                let put = self.put_manifest(entry, &folder, &lists, sealed).await;
                if let (Ok(()), Ok(bucket)) = (&put, self.open_bucket(entry)) {
                    // The base is restorable without it, and a former controller may have put it.
                    let sign = layout::sign_of_completion(&folder);
                    let _ = timeout(LOOK_WAIT, bucket.put(&sign, Bytes::new())).await;
                }
                Ok(put)
            }
            Err(why) => Ok(Err(format!("the manifest would be invalid: {why}"))),
        }
    }

    /// Retries the put while the bucket blocks it, and shows the cause in the job.
    async fn put_manifest(
        &self,
        entry: &Entry,
        folder: &str,
        lists: &[String],
        sealed: Bytes,
    ) -> Result<(), String> {
        let (bucket, name) = (self.open_bucket(entry)?, layout::manifest(folder));
        let (began, mut pause, mut takes_others) = (Instant::now(), PUT_PAUSE_MIN, false);
        loop {
            let put = match check_shared(&*bucket, lists).await {
                Ok(()) => bucket.put(&name, sealed.clone()).await,
                // No node is blamed: the controller may be the one that lacks the mount.
                Err(Error::Missing { object }) => {
                    return Err(format!(
                        "the controller does not see {object}, which a node wrote: mount one \
                         shared file system there on all nodes"
                    ));
                }
                Err(error) => Err(error),
            };
            let Err(error) = put else { return Ok(()) };
            let message = format!("the controller cannot write the manifest: {error}");
            let as_of = (entry.job.attempts, entry.job.parts_done);
            let progress = Progress { as_of, message: message.clone(), ..Progress::default() };
            self.progress.lock().insert(entry.job.id, progress);
            // The answer may be lost, or the bucket may refuse to replace an earlier manifest.
            if Base::open(bucket.clone(), folder, self.uploader.keys()).await.is_ok() {
                return Ok(());
            }
            // Without reading, only the next attempt helps if the name is taken. That is likely if
            // the bucket takes a probe between two refusals.
            let is_refused = matches!(error, Error::Denied { .. }) && !bucket.url().is_folder();
            if (is_refused && takes_others) || began.elapsed() >= BLOCKED_MAX {
                return Err(message);
            }
            let series = folder.split_once('/').map_or(folder, |(series, _)| series);
            let probe = layout::probe(series, self.records.now_ms(), 0);
            takes_others = is_refused && bucket.put(&probe, Bytes::new()).await.is_ok();
            sleep(pause).await;
            pause = (pause * 2).min(PUT_PAUSE_MAX);
        }
    }

    /// Prunes this cluster's bases of a backup, and records the outcome.
    pub(super) async fn prune_bases(&self, entry: &Entry) -> Result<(), Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let result = self.try_prune(entry, map.cluster_id()).await;
        let name = &entry.settings.name;
        if let Err(why) = &result {
            tracing::warn!(backup = name, why, "failed to prune; trying again later");
        }
        let after = entry.complete.as_ref().map_or(0, |job| job.id);
        let now_ms = self.records.now_ms();
        let record = |backups: &mut Backups| {
            if let Some(entry) = same_backup(backups, entry) {
                jobs::pruned(entry, after, &result, now_ms);
            }
        };
        self.change_backups(record).await
    }

    async fn try_prune(&self, entry: &Entry, cluster_id: &str) -> Result<(), String> {
        // A clock that runs ahead would make every base look old.
        let now_ms = self.records.checked_now_ms();
        if now_ms == 0 {
            return Err("the controller's clock is out of bounds: coracle doctor".to_owned());
        }
        self.check_series(entry).await?;
        let (bucket, keys) = (self.open_bucket(entry)?, self.uploader.keys());
        let series = entry.series(cluster_id);
        // A mere retry could remove the files of an attempt whose manifest may still arrive.
        if entry.prune_due {
            let removed = remove_abandoned(&*bucket, entry, &series).await;
            removed.map_err(|error| error.to_string())?;
        }
        let (keep_ms, keep_monthly) = (entry.settings.keep_ms, entry.settings.keep_monthly);
        let retention = Retention { keep_ms, keep_monthly };
        let since_ms = entry.complete.as_ref().map_or(0, |job| job.began_ms);
        let used =
            RecordedRestores { records: self.records.clone(), bucket: bucket.clone(), since_ms };
        let pruning =
            prune(bucket, &keys, retention, Some(series.as_str()), Some(&used), now_ms, false);
        let count = pruning.await.map_err(|error| error.to_string())?.len();
        if count > 0 {
            tracing::info!(backup = entry.settings.name, count, "pruned bases");
        }
        Ok(())
    }

    /// Keeps a backup's `verified_ms` current. Returns only if the record cannot be written.
    pub(super) async fn follow_verifications(&self, entry: &Entry) -> Result<(), Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let (name, mut listed) = (&entry.settings.name, self.listed.subscribe());
        loop {
            match self.read_verified_ms(entry, map.cluster_id()).await {
                Ok(verified_ms) => {
                    self.unreadable.lock().remove(name);
                    let record = |backups: &mut Backups| {
                        if let Some(entry) = same_backup(backups, entry) {
                            entry.verified_ms = verified_ms.unwrap_or(entry.verified_ms);
                        }
                    };
                    self.change_backups(record).await?;
                }
                Err(why) => drop(self.unreadable.lock().insert(name.clone(), why)),
            }
            sleep(VERIFIED_INTERVAL_MIN).await;
            let _ = timeout(VERIFIED_INTERVAL, listed.changed()).await;
        }
    }

    async fn read_verified_ms(
        &self,
        entry: &Entry,
        cluster_id: &str,
    ) -> Result<Option<u64>, String> {
        let bucket = self.open_bucket(entry)?;
        catalog::verified_ms(&*bucket, cluster_id).await.map_err(|error| error.to_string())
    }
}

/// The restores into this cluster that can continue, or that ended at or after `since_ms`.
struct RecordedRestores {
    records: Arc<Records>,
    bucket: Arc<dyn Bucket>,
    since_ms: u64,
}

impl Restores for RecordedRestores {
    fn need(&self, version: u64) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            let used = self.records.bases_in_use(self.since_ms).await;
            let used = used.map_err(|error| Error::Unavailable {
                object: "the record of restores".to_owned(),
                why: error.to_string(),
            })?;
            if used.contains(&version) || used.iter().all(|it| *it < version) {
                return Ok(used.contains(&version));
            }
            // The restore of a moment rests on one of the last two bases before it: the later one
            // may have been running when the restore began.
            let bases = catalog::list(&*self.bucket).await?;
            let later = || bases.iter().filter(|it| it.complete && it.version > version);
            Ok(used.iter().any(|moment| {
                *moment > version
                    && later().all(|it| it.version != *moment)
                    && later().filter(|it| it.version < *moment).count() < 2
            }))
        })
    }
}

/// Checks that a folder has the file list of every arc. A node that lacks the mount writes to its
/// own disk without an error. A cloud bucket is the same for all nodes, which need not read it.
async fn check_shared(bucket: &dyn Bucket, lists: &[String]) -> Result<(), Error> {
    if !bucket.url().is_folder() {
        return Ok(());
    }
    for list in lists {
        if bucket.size(list).await?.is_none() {
            return Err(Error::Missing { object: bucket.url().object(list) });
        }
    }
    Ok(())
}

/// Removes the files of attempts that have ended since the last complete base. [`prune`] keeps them
/// until the next one, because the bucket does not show which attempt runs.
async fn remove_abandoned(bucket: &dyn Bucket, entry: &Entry, series: &str) -> Result<(), Error> {
    let complete = entry.complete.as_ref().map_or(0, |job| job.version);
    let is_fixed = entry.is_running() && entry.job.version != 0;
    let ended = complete + 1..entry.last_version + u64::from(!is_fixed);
    if ended.is_empty() {
        return Ok(());
    }
    for base in catalog::list(bucket).await? {
        if !base.complete && base.series == series && ended.contains(&base.version) {
            remove(bucket, &base).await?;
        }
    }
    Ok(())
}
