//! Defines the record of backups and their jobs.
//!
//! This file only encodes and queries the record. `jobs` changes it.
//!
//! Backups are recorded apart from moves and splits, because they can take hours and must not delay
//! balancing.

use std::collections::BTreeMap;

use coracle_backup::layout;
use coracle_proto::{peer, v1};
use coracle_raft::clock::HybridTime;
use prost::Message;

use super::chain;

/// Time beyond one and a half intervals after which a base is late. The half is for its upload.
const LATE_GRACE_MS: u64 = 10 * 60_000;
/// Minimum interval between the bases that erasures call for. Each is a full copy, so erasures
/// within it wait for the same one.
pub(super) const ERASURE_INTERVAL_MS: u64 = 6 * 3_600_000;
/// Pause before such a base, after one that failed or was cancelled.
const ERASURE_RETRY_MS: u64 = 5 * 60_000;

/// The record of backups.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Backups {
    /// The backups, by name.
    pub entries: BTreeMap<String, Entry>,
    /// Recently ended bases, oldest first.
    pub ended: Vec<v1::Job>,
    /// Ended backups whose marker is still due, oldest first. They are stored under their own key.
    pub owing: Vec<Entry>,
    /// The version at which the record was read; 0 if the cluster never had a backup.
    pub version: u64,
}

/// One backup. `coracle.v1.Backup` and `coracle.peer.v1.BackupRecord` describe the fields.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Entry {
    pub settings: v1::BackupSettings,
    pub created_ms: u64,
    /// The running base, or else the latest one. Its progress counts only complete arcs.
    pub job: v1::Job,
    pub complete: Option<v1::Job>,
    pub next_ms: u64,
    pub verified_ms: u64,
    pub pruned_ms: u64,
    pub prune_error: String,
    pub encrypted: bool,
    pub requests: Vec<peer::AskedOperation>,
    pub has_checkpoints: bool,
    pub failures: u32,
    pub not_before_ms: u64,
    pub avoided: Vec<u64>,
    pub last_version: u64,
    pub prune_due: bool,
    /// Empty until the first base of a continuous backup begins.
    pub chain: peer::DeltaChain,
    pub marker: Option<peer::DueMarker>,
    pub superseded_by: String,
    pub erasures: peer::ErasureBases,
    /// Why the latest delta failed. It is not recorded.
    pub delta_error: String,
}

/// One attempt at a base. It has at most one version, and never runs again once it has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AttemptId {
    pub job: u64,
    pub attempt: u32,
}

impl Backups {
    /// Encodes the record.
    pub(crate) fn to_proto(&self) -> peer::BackupRecords {
        peer::BackupRecords {
            backups: self.entries.values().map(Entry::to_proto).collect(),
            ended: self.ended.iter().map(|job| job.encode_to_vec().into()).collect(),
        }
    }

    /// Encodes [`Backups::owing`].
    pub(crate) fn owing_to_proto(&self) -> peer::BackupRecords {
        let backups = self.owing.iter().map(Entry::to_proto).collect();
        peer::BackupRecords { backups, ended: Vec::new() }
    }

    /// Decodes the records that were read at `version`.
    pub(crate) fn from_proto(
        record: peer::BackupRecords,
        owing: peer::BackupRecords,
        version: u64,
    ) -> Result<Self, prost::DecodeError> {
        let mut entries = BTreeMap::new();
        for backup in record.backups {
            let entry = Entry::from_proto(backup)?;
            entries.insert(entry.settings.name.clone(), entry);
        }
        let ended = record.ended.into_iter().map(v1::Job::decode).collect::<Result<_, _>>()?;
        let owing = owing.backups.into_iter().map(Entry::from_proto).collect::<Result<_, _>>()?;
        Ok(Self { entries, ended, owing, version })
    }

    /// Returns the backups whose base runs.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(|entry| entry.is_running())
    }

    /// Returns the backup of an attempt, unless the attempt has ended.
    pub(crate) fn of_attempt(&self, id: AttemptId) -> Option<&Entry> {
        self.running().find(|entry| entry.attempt() == id)
    }

    /// Returns each backup's latest and complete base, and the recently ended ones, newest first.
    pub(crate) fn jobs(&self) -> Vec<v1::Job> {
        let own = self.entries.values().flat_map(|it| it.complete.iter().chain([&it.job]));
        let by_id: BTreeMap<u64, &v1::Job> =
            self.ended.iter().chain(own).map(|job| (job.id, job)).collect();
        by_id.into_values().rev().cloned().collect()
    }
}

impl Entry {
    /// Returns whether a base runs, or waits for its next attempt.
    pub(crate) fn is_running(&self) -> bool {
        self.job.state() == v1::OperationState::Running
    }

    /// Returns whether the backup has a base to write, now or later.
    pub(crate) fn writes(&self) -> bool {
        self.settings.continuous || self.settings.every_ms > 0 || self.is_running()
    }

    /// Returns the folder to which the backup writes.
    pub(crate) fn series(&self, cluster_id: &str) -> String {
        layout::series(self.created_ms, cluster_id)
    }

    /// Returns whether the backup has stopped, because another cluster has taken over.
    pub(crate) fn is_superseded(&self) -> bool {
        !self.superseded_by.is_empty()
    }

    /// Explains why a superseded cluster writes no base.
    pub(crate) fn superseded_message(&self) -> String {
        format!(
            "backup {} has stopped, because a standby or a recovery has taken over from these \
             nodes: see coracle standby status, or write a single base under another name",
            self.settings.name
        )
    }

    /// Returns the running or latest attempt.
    pub(crate) fn attempt(&self) -> AttemptId {
        AttemptId { job: self.job.id, attempt: self.job.attempts }
    }

    /// Returns the time whose data the latest complete base holds.
    pub(crate) fn base_ms(&self) -> Option<u64> {
        self.complete.as_ref().map(|job| HybridTime(job.version).ms())
    }

    /// Returns the version of the latest complete base; 0 if there is none.
    pub(crate) fn base_version(&self) -> u64 {
        self.complete.as_ref().map_or(0, |job| job.version)
    }

    /// Returns whether a continuous backup needs a base, whatever its schedule says.
    pub(crate) fn needs_base(&self) -> bool {
        self.settings.continuous && chain::needs_base(&self.chain, self.complete.as_ref())
    }

    /// Returns how far the deltas reach; `None` unless the backup is continuous.
    pub(crate) fn deltas(&self) -> Option<v1::DeltaStatus> {
        let error = match self.is_superseded() && self.delta_error.is_empty() {
            true => self.superseded_message(),
            false => self.delta_error.clone(),
        };
        let status = || chain::status(&self.chain, self.base_version(), &error);
        self.settings.continuous.then(status)
    }

    /// Returns when the schedule or an erasure calls for the next base; `None` without a schedule.
    pub(crate) fn next_base_ms(&self) -> Option<u64> {
        let peer::ErasureBases { due_ms, next_due_ms, .. } = self.erasures;
        let for_erasures = match self.job.state() {
            v1::OperationState::Running => (next_due_ms != 0).then_some(next_due_ms),
            v1::OperationState::Done => (due_ms != 0).then_some(due_ms),
            _ => (due_ms != 0).then(|| due_ms.max(self.job.ended_ms + ERASURE_RETRY_MS)),
        };
        let for_erasures = for_erasures.filter(|_| !self.is_superseded()).unwrap_or(u64::MAX);
        (self.settings.every_ms > 0).then_some(self.next_ms.min(for_erasures))
    }

    /// Returns the time after which the backup is late; `None` without a schedule.
    pub(crate) fn late_after_ms(&self) -> Option<u64> {
        let (since_ms, every_ms) =
            (self.base_ms().unwrap_or(self.created_ms), self.settings.every_ms);
        let scheduled = (every_ms > 0).then(|| since_ms + every_ms + every_ms / 2 + LATE_GRACE_MS);
        let due_ms = self.erasures.due_ms;
        let for_erasures = (due_ms != 0).then_some(due_ms + ERASURE_INTERVAL_MS / 2);
        scheduled.map(|ms| ms.min(for_erasures.unwrap_or(ms))).filter(|_| !self.is_superseded())
    }

    /// Returns the backup as operators see it.
    pub(crate) fn to_backup(&self) -> v1::Backup {
        v1::Backup {
            settings: Some(self.settings.clone()),
            created_ms: self.created_ms,
            latest: Some(self.job.clone()),
            complete: self.complete.clone(),
            next_ms: self.next_base_ms().unwrap_or(0),
            verified_ms: self.verified_ms,
            pruned_ms: self.pruned_ms,
            prune_error: self.prune_error.clone(),
            encrypted: self.encrypted,
            late_after_ms: self.late_after_ms().unwrap_or(0),
            deltas: self.deltas(),
        }
    }

    fn to_proto(&self) -> peer::BackupRecord {
        let backup = v1::Backup { deltas: None, next_ms: self.next_ms, ..self.to_backup() };
        peer::BackupRecord {
            backup: backup.encode_to_vec().into(),
            asked: self.requests.clone(),
            has_checkpoints: self.has_checkpoints,
            failures: self.failures,
            not_before_ms: self.not_before_ms,
            avoided: self.avoided.clone(),
            last_version: self.last_version,
            prune_due: self.prune_due,
            chain: self.settings.continuous.then(|| self.chain.clone()),
            marker: self.marker.clone(),
            superseded_by: self.superseded_by.clone(),
            erasures: Some(self.erasures).filter(|it| *it != peer::ErasureBases::default()),
        }
    }

    fn from_proto(record: peer::BackupRecord) -> Result<Self, prost::DecodeError> {
        let backup = v1::Backup::decode(record.backup)?;
        Ok(Self {
            settings: backup.settings.unwrap_or_default(),
            created_ms: backup.created_ms,
            job: backup.latest.unwrap_or_default(),
            complete: backup.complete,
            next_ms: backup.next_ms,
            verified_ms: backup.verified_ms,
            pruned_ms: backup.pruned_ms,
            prune_error: backup.prune_error,
            encrypted: backup.encrypted,
            requests: record.asked,
            has_checkpoints: record.has_checkpoints,
            failures: record.failures,
            not_before_ms: record.not_before_ms,
            avoided: record.avoided,
            last_version: record.last_version,
            prune_due: record.prune_due,
            chain: record.chain.unwrap_or_default(),
            marker: record.marker,
            superseded_by: record.superseded_by,
            erasures: record.erasures.unwrap_or_default(),
            delta_error: String::new(),
        })
    }
}
