//! Reads and writes the records of backups, in the system keyspace.
//!
//! | key | value |
//! |---|---|
//! | `backups` | `coracle.peer.v1.BackupRecords` |
//! | `markers` | the same, with the ended backups whose marker is still due |
//! | `base/`, job id, attempt | `coracle.peer.v1.BasePlan` |
//! | `base/`, job id, attempt, shard | a complete arc's entry for the manifest, as JSON |
//!
//! Plans and arcs have keys of their own, because with many shards and keyspaces they exceed one
//! value. So does `markers`, which older releases must not take for backups. All are written only
//! together with `backups`, conditional on its version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::manifest::ArcEntry;
use coracle_proto::limits::BATCH_OPERATIONS_MAX;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::SYSTEM_KEYSPACE;
use coracle_proto::{peer, rings, v1};
use coracle_raft::command::{Change, Condition, Lifetime, Operation};
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::record_set::RecordsError;
use coracle_storage::state::KeyRange;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use super::record::{AttemptId, Backups};
use super::series::{self, Loss};
use super::state::BackupControl;
use crate::records::{self, CONFLICTS_MAX, RESTORES, Records, put, unreadable};

const BACKUPS: &[u8] = b"backups";
const MARKERS: &[u8] = b"markers";
const BASE_PREFIX: &[u8] = b"base/";
/// Timeout of a read without a quorum. Beyond it, a recovery is planned without the backups.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The records of an attempt whose version is fixed.
pub(super) struct StoredAttempt {
    pub(super) plan: peer::BasePlan,
    /// Its complete arcs.
    pub(super) arcs: Vec<ArcEntry>,
}

/// Returns the key of an attempt's plan, which is the prefix of its arcs' keys.
fn plan_key(id: AttemptId) -> Vec<u8> {
    [BASE_PREFIX, &id.job.to_be_bytes(), &id.attempt.to_be_bytes()].concat()
}

/// Builds the write of an attempt's plan.
pub(super) fn put_plan(id: AttemptId, plan: &peer::BasePlan) -> Operation {
    put(plan_key(id).into(), plan, None)
}

/// Builds the write of a complete arc.
pub(super) fn put_arc(id: AttemptId, shard: u64, json: Bytes) -> Operation {
    let key = [plan_key(id).as_slice(), &shard.to_be_bytes()].concat();
    let change = Change::Put { value: json, lifetime: Lifetime::FOREVER };
    Operation { key: key.into(), condition: None, change }
}

impl BackupControl {
    /// Reads the latest record, and passes it to the loops. Works only on the controller.
    pub(super) async fn load_backups(&self) -> Result<Arc<Backups>, RecordsError> {
        let backups = Arc::new(self.records.read_as_leader(read_backups).await?);
        self.record.send_if_modified(|cached| {
            // Concurrent reads may return in any order.
            let is_newer = backups.version > cached.version;
            if is_newer {
                *cached = backups.clone();
            }
            is_newer
        });
        Ok(backups)
    }

    /// Edits the record, and writes it if it differs. `edit` runs again after a conflict.
    pub(super) async fn change_backups<T: Send>(
        &self,
        edit: impl Fn(&mut Backups) -> T + Send,
    ) -> Result<T, Fault> {
        self.change_backups_with(Vec::new(), edit).await
    }

    /// Like [`BackupControl::change_backups`]. If the record changes, `writes` apply with it.
    pub(super) async fn change_backups_with<T: Send>(
        &self,
        writes: Vec<Operation>,
        edit: impl Fn(&mut Backups) -> T + Send,
    ) -> Result<T, Fault> {
        let _writing = self.writing.lock().await;
        for _ in 0..CONFLICTS_MAX {
            let before = self.load_backups().await?;
            let mut after = Backups::clone(&before);
            let output = edit(&mut after);
            if after == *before {
                return Ok(output);
            }
            let condition = match before.version {
                0 => Condition::IfAbsent,
                version => Condition::IfVersion(version),
            };
            let mut operations = writes.clone();
            operations.push(put(Bytes::from_static(BACKUPS), &after.to_proto(), Some(condition)));
            if after.owing != before.owing {
                operations.push(put(Bytes::from_static(MARKERS), &after.owing_to_proto(), None));
            }
            if self.records.commit(operations).await? {
                log_changes(&before, &after);
                // If this fails, the loops see the change at the next periodic read.
                let _ = self.load_backups().await;
                return Ok(output);
            }
        }
        Err(RecordsError::Unavailable("too many concurrent changes of backups".to_owned()).into())
    }
}

impl Records {
    /// Returns the URL and the ring of each backup in the local meta replica, which needs no quorum
    /// and may be stale. It is empty if there is no replica, or if that does not answer.
    pub fn local_backup_urls(&self) -> BoxFuture<'_, Vec<(String, String)>> {
        Box::pin(async move {
            let Ok(group) = self.meta_group() else { return Vec::new() };
            let read = group.read_local(0, Instant::now() + LOCAL_READ_TIMEOUT, read_backups).await;
            let backups = read.ok().and_then(Result::ok).unwrap_or_default();
            backups
                .entries
                .into_values()
                .map(|entry| (entry.job.url, entry.settings.ring))
                .collect()
        })
    }

    /// Reads an attempt's plan and arcs. Fails if the attempt has none, as after its end.
    pub(super) async fn load_attempt(&self, id: AttemptId) -> Result<StoredAttempt, RecordsError> {
        let read = move |state: &ReadView| {
            let (prefix, mut plan, mut arcs) = (plan_key(id), None, Vec::new());
            for_each(state, &prefix, |key, value| {
                match key.len() == prefix.len() {
                    true => plan = Some(decode(value)?),
                    false => arcs.push(ArcEntry::from_json(&value).map_err(|it| unreadable(&it))?),
                }
                Ok(())
            })?;
            let ended = || RecordsError::Refused(format!("operation {} has no plan", id.job));
            Ok(StoredAttempt { plan: plan.ok_or_else(ended)?, arcs })
        };
        self.read_as_leader(read).await
    }

    /// Deletes the plans and arcs of attempts that have ended.
    pub(super) async fn sweep_attempts(&self) -> Result<(), RecordsError> {
        let read = |state: &ReadView| {
            let backups = read_backups(state)?;
            let running: Vec<_> = backups.running().map(|it| plan_key(it.attempt())).collect();
            let mut stale = Vec::new();
            for_each(state, BASE_PREFIX, |key, _| {
                if !running.iter().any(|prefix| key.starts_with(prefix)) {
                    stale.push(Operation { key, condition: None, change: Change::Delete });
                }
                Ok(())
            })?;
            Ok(stale)
        };
        // An attempt that has ended never runs again, so the deletes need no condition.
        let stale: Vec<Operation> = self.read_as_leader(read).await?;
        for deletes in stale.chunks(BATCH_OPERATIONS_MAX) {
            self.commit(deletes.to_vec()).await?;
        }
        Ok(())
    }

    /// Reads the keyspaces of a ring and the fences of all recorded restores, at one version.
    pub(super) async fn load_keyspaces(
        &self,
        ring: &str,
    ) -> Result<(Vec<v1::Keyspace>, BTreeSet<u64>), RecordsError> {
        let read = |state: &ReadView| {
            let (restores, _) = get::<peer::RestoreRecords>(state, RESTORES)?;
            let mut fences = BTreeSet::new();
            for restore in restores.restores {
                fences.insert(restore.fence);
                // A failed `keyspace open` leaves a half filled keyspace under one of these.
                fences.extend(restore.earlier_fences);
            }
            Ok((records::read(state)?.map, fences))
        };
        let (mut map, fences): (v1::ShardMap, _) = self.read_as_leader(read).await?;
        let ring = rings::find(&map, ring).map_err(RecordsError::Refused)?;
        map.keyspaces.retain(|keyspace| keyspace.ring == ring);
        Ok((map.keyspaces, fences))
    }
}

/// Builds the write that moves the backups in `state` to new series, for the batch that records a
/// recovery. `loss_of` gets the name of a backup's ring and the time of its series, and returns `None`
/// to leave it alone. The bases take ids after `last_id`. Returns `None` if nothing changes.
pub(crate) fn begin_all_series(
    state: &ReadView,
    cluster_id: &str,
    loss_of: impl Fn(&str, u64) -> Option<Loss>,
    last_id: &mut u64,
    now_ms: u64,
) -> Result<Option<Operation>, RecordsError> {
    let before = read_backups(state)?;
    let mut after = before.clone();
    for (name, entry) in &before.entries {
        let Some(loss) = loss_of(&entry.settings.ring, entry.created_ms) else { continue };
        *last_id += 1;
        series::begin(&mut after, name, (cluster_id, loss), (*last_id, now_ms));
    }
    let condition = Some(Condition::IfVersion(before.version));
    Ok((after != before).then(|| put(Bytes::from_static(BACKUPS), &after.to_proto(), condition)))
}

/// Decodes the keyspaces of a plan.
pub(super) fn planned_keyspaces(plan: &peer::BasePlan) -> Result<Vec<v1::Keyspace>, RecordsError> {
    plan.keyspaces.iter().cloned().map(decode).collect()
}

fn read_backups(state: &ReadView) -> Result<Backups, RecordsError> {
    let (record, version) = get(state, BACKUPS)?;
    let (owing, _) = get(state, MARKERS)?;
    Backups::from_proto(record, owing, version).map_err(|error| unreadable(&error))
}

/// Reads a record and its version. A missing one is empty, and has version 0.
fn get<T: Message + Default>(state: &ReadView, key: &[u8]) -> Result<(T, u64), RecordsError> {
    match state.reader.get_at(SYSTEM_KEYSPACE.0, key, u64::MAX).map_err(|it| unreadable(&it))? {
        Some(found) => Ok((decode(found.value)?, found.version)),
        None => Ok((T::default(), 0)),
    }
}

fn decode<T: Message + Default>(value: Bytes) -> Result<T, RecordsError> {
    T::decode(value).map_err(|error| unreadable(&error))
}

/// Passes each key with this prefix, and its value, to `visit`.
fn for_each(
    state: &ReadView,
    prefix: &[u8],
    mut visit: impl FnMut(Bytes, Bytes) -> Result<(), RecordsError>,
) -> Result<(), RecordsError> {
    let scan = state.reader.scan(SYSTEM_KEYSPACE.0, KeyRange::prefix(prefix), false, u64::MAX);
    for item in scan.map_err(|error| unreadable(&error))? {
        let item = item.map_err(|error| unreadable(&error))?;
        visit(item.key, item.value)?;
    }
    Ok(())
}

/// Logs each job that began, ended or lost an attempt.
fn log_changes(before: &Backups, after: &Backups) {
    let stage = |job: &v1::Job| (job.id, job.state, job.attempts);
    let known: BTreeSet<_> = before.jobs().iter().map(stage).collect();
    for job in after.jobs().into_iter().filter(|job| !known.contains(&stage(job))) {
        let (state, v1::Job { id, url, version, message: why, attempts, .. }) = (job.state(), job);
        match state {
            v1::OperationState::Running if attempts == 1 => tracing::info!(id, url, "base began"),
            v1::OperationState::Running => tracing::warn!(id, url, why, "base begins again"),
            v1::OperationState::Done => tracing::info!(id, url, version, "base is complete"),
            v1::OperationState::Failed => tracing::error!(id, url, why, "base failed"),
            _ => tracing::info!(id, url, why, "base was cancelled"),
        }
    }
}
