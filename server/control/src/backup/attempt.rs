//! Follows the uploads of one attempt through the nodes' reports, and decides its next step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::layout;
use coracle_backup::manifest::ArcEntry;
use coracle_proto::peer::{self, UploadState};
use tokio::time::Instant;

use super::jobs::{Failure, Totals};
use super::record::Entry;
use super::state::Progress;

/// Time for which a node that owes a checkpoint may be silent. The version is readable for only a
/// minute, so another replica must take over soon.
const SILENT_WITHOUT_CHECKPOINT_MAX: Duration = Duration::from_secs(5);
/// Time for which a node with a checkpoint may be silent. It continues its upload after a restart.
const SILENT_MAX: Duration = Duration::from_secs(120);
/// Time without a new checkpoint while they are collected. One takes some 20 ms.
const CHECKPOINT_GAP_MAX: Duration = Duration::from_secs(30);
/// Time without progress while the bucket blocks a base. Checkpoints take more and more disk space
/// meanwhile, and the version grows old.
pub(super) const BLOCKED_MAX: Duration = Duration::from_secs(3_600);
/// Time without progress and without a known cause, as when uploads wait for another backup's.
const QUEUED_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Arcs recorded in one write, and the size at which it takes no more. The rest follows in the next
/// round.
const ARCS_PER_WRITE_MAX: usize = 500;
const ARC_BYTES_PER_WRITE_MAX: usize = 512 << 10;
/// Shortest pause between rounds, which lets a small base end in a fraction of a second.
const PAUSE_MIN: Duration = Duration::from_millis(25);
/// Longest pause between rounds while checkpoints are collected.
const COLLECTING_PAUSE_MAX: Duration = Duration::from_millis(200);
/// Longest pause between rounds.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Each node's report, or why there is none.
pub(super) type Reports = BTreeMap<u64, Result<peer::UploadReport, String>>;

/// The next step of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Every arc has a checkpoint.
    AllowUploads,
    /// These shards are uploaded; each comes with its entry for the manifest.
    Record(Vec<(u64, Bytes)>, Totals),
    Fail(Failure),
}

/// An arc that is not recorded as complete.
struct OpenArc {
    planned: peer::BackupArc,
    /// The latest status; the default before the first.
    status: peer::UploadStatus,
    /// When that status arrived, or this controller began to ask for one.
    reported_at: Instant,
    /// Why the latest round brought no status, if it did not.
    silence: Option<String>,
}

impl OpenArc {
    fn has_checkpoint(&self) -> bool {
        matches!(self.status.state(), UploadState::Uploading | UploadState::Done)
    }

    /// Returns why the upload does not proceed, if that is known.
    fn obstacle(&self) -> Option<String> {
        let (peer::BackupArc { node, shard, .. }, message) = (self.planned, &self.status.message);
        match &self.silence {
            Some(why) => Some(format!("n{node} does not answer: {why}")),
            None if message.is_empty() => None,
            None => Some(format!("n{node} waits with s{shard}: {message}")),
        }
    }
}

/// An attempt whose version is fixed.
pub(super) struct Attempt {
    url: String,
    folder: String,
    version: u64,
    pub(super) plan: peer::BasePlan,
    /// The arcs that are not recorded as complete, by shard.
    open: BTreeMap<u64, OpenArc>,
    /// When this controller began to follow the attempt.
    began: Instant,
    /// When a status last changed.
    progressed: Instant,
}

/// Returns the folder of a backup's running base.
pub(super) fn base_folder(entry: &Entry, cluster_id: &str) -> String {
    layout::base(&entry.series(cluster_id), entry.job.version)
}

/// Describes a key id for messages.
pub(super) fn key_name(id: &str) -> String {
    if id.is_empty() { "no key".to_owned() } else { format!("key {id}") }
}

impl Attempt {
    /// Begins to follow the running attempt of `entry`, of which the shards `done` are recorded.
    pub(super) fn new(
        entry: &Entry,
        cluster_id: &str,
        plan: peer::BasePlan,
        done: &BTreeSet<u64>,
        now: Instant,
    ) -> Attempt {
        let open = plan.arcs.iter().filter(|arc| !done.contains(&arc.shard)).map(|&planned| {
            let status = peer::UploadStatus::default();
            (planned.shard, OpenArc { planned, status, reported_at: now, silence: None })
        });
        let open = open.collect();
        let (url, folder) = (entry.job.url.clone(), base_folder(entry, cluster_id));
        Attempt { url, folder, version: entry.job.version, plan, open, began: now, progressed: now }
    }

    /// Returns the number of recorded arcs.
    pub(super) fn arcs_done(&self) -> u64 {
        (self.plan.arcs.len() - self.open.len()) as u64
    }

    /// Stops following an arc that was recorded. Its node then forgets it too.
    pub(super) fn close(&mut self, shard: u64) {
        self.open.remove(&shard);
    }

    /// Returns the uploads by node. Only the first of each node lists the keyspaces.
    pub(super) fn uploads(
        &self,
        hash_seed: u64,
        may_upload: bool,
    ) -> BTreeMap<u64, Vec<peer::Upload>> {
        let mut uploads = BTreeMap::<u64, Vec<peer::Upload>>::new();
        for arc in self.open.values() {
            let peer::BackupArc { shard, start, end, index, node, .. } = arc.planned;
            let of_node = uploads.entry(node).or_default();
            let keyspaces =
                if of_node.is_empty() { self.plan.keyspaces.clone() } else { Vec::new() };
            of_node.push(peer::Upload {
                url: self.url.clone(),
                folder: self.folder.clone(),
                version: self.version,
                shard,
                start,
                end,
                index,
                keyspaces,
                hash_seed,
                may_upload,
            });
        }
        uploads
    }

    /// Applies the reports of one round.
    pub(super) fn observe(&mut self, reports: &Reports, now: Instant) {
        let mut statuses = BTreeMap::new();
        for (node, report) in reports {
            let all = report.iter().flat_map(|report| &report.uploads);
            let own = all.filter(|it| it.version == self.version && it.url == self.url);
            statuses.extend(own.map(|status| ((*node, status.shard), status)));
        }
        for arc in self.open.values_mut() {
            let Some(&status) = statuses.get(&(arc.planned.node, arc.planned.shard)) else {
                arc.silence = Some(match reports.get(&arc.planned.node) {
                    Some(Err(why)) => why.clone(),
                    _ => "its report lacks the upload".to_owned(),
                });
                continue;
            };
            let measure = |it: &peer::UploadStatus| (it.state, it.records, it.stored_bytes);
            if measure(status) != measure(&arc.status) {
                self.progressed = now;
            }
            (arc.status, arc.reported_at, arc.silence) = (status.clone(), now, None);
        }
    }

    /// Decides the next step. `has_checkpoints` is that of the record.
    pub(super) fn step(&self, has_checkpoints: bool, now: Instant) -> Step {
        if self.open.is_empty() {
            return Step::Wait;
        }
        if let Some(failure) = self.blame(|arc| self.defect(arc, has_checkpoints, now)) {
            return Step::Fail(failure);
        }
        let idle = now.duration_since(self.progressed);
        if has_checkpoints {
            return self.record_step().unwrap_or_else(|| self.stall_step(idle));
        }
        let late = self.blame(|arc| {
            let (node, shard) = (arc.planned.node, arc.planned.shard);
            let plain = || format!("n{node} made no checkpoint of s{shard} in time");
            (!arc.has_checkpoint()).then(|| arc.obstacle().unwrap_or_else(plain))
        });
        match late {
            None => Step::AllowUploads,
            Some(failure) if idle >= CHECKPOINT_GAP_MAX => Step::Fail(failure),
            Some(_) => Step::Wait,
        }
    }

    /// Returns the first cause that `cause` finds, with the nodes of all arcs that have one.
    fn blame(&self, cause: impl Fn(&OpenArc) -> Option<String>) -> Option<Failure> {
        let mut causes = self.open.values().filter_map(|arc| Some((cause(arc)?, arc.planned.node)));
        let (why, first) = causes.next()?;
        let nodes: BTreeSet<u64> = causes.map(|(_, node)| node).chain([first]).collect();
        Some(Failure { why, nodes: nodes.into_iter().collect() })
    }

    /// Returns why an arc cannot be completed, if that is certain or its node is silent too long.
    fn defect(&self, arc: &OpenArc, has_checkpoints: bool, now: Instant) -> Option<String> {
        let (peer::BackupArc { node, shard, .. }, status) = (arc.planned, &arc.status);
        if status.state() == UploadState::Failed {
            return Some(format!("n{node} cannot upload s{shard}: {}", status.message));
        }
        if arc.has_checkpoint() && status.key_id != self.plan.key_id {
            return Some(format!(
                "n{node} encrypts with {}, the controller with {}: give backup.keys the same first \
                 key on every node",
                key_name(&status.key_id),
                key_name(&self.plan.key_id)
            ));
        }
        let silent_max = match has_checkpoints || arc.has_checkpoint() {
            true => SILENT_MAX,
            false => SILENT_WITHOUT_CHECKPOINT_MAX,
        };
        let why = arc.silence.as_ref()?;
        (now.duration_since(arc.reported_at) >= silent_max)
            .then(|| format!("n{node} has not answered for {} s: {why}", silent_max.as_secs()))
    }

    /// Returns the step for the uploaded arcs, if there are any.
    fn record_step(&self) -> Option<Step> {
        let (mut arcs, mut totals, mut bytes) = (Vec::new(), Totals::default(), 0);
        let done = self.open.values().filter(|arc| arc.status.state() == UploadState::Done);
        for arc in done.take(ARCS_PER_WRITE_MAX) {
            let peer::BackupArc { node, shard, start, end, .. } = arc.planned;
            let entry = ArcEntry::from_json(&arc.status.arc).ok();
            let entry = entry.filter(|it| (it.shard, it.start, it.end) == (shard, start, end));
            let Some(entry) = entry else {
                let why = format!("n{node} reports an invalid result for s{shard}");
                return Some(Step::Fail(Failure { why, nodes: vec![node] }));
            };
            totals.arcs += 1;
            totals.records += entry.records();
            totals.bytes += entry.bytes();
            totals.stored_bytes += entry.stored_bytes;
            arcs.push((shard, arc.status.arc.clone()));
            bytes += arc.status.arc.len();
            if bytes >= ARC_BYTES_PER_WRITE_MAX {
                break;
            }
        }
        (!arcs.is_empty()).then_some(Step::Record(arcs, totals))
    }

    fn stall_step(&self, idle: Duration) -> Step {
        if idle < BLOCKED_MAX {
            return Step::Wait;
        }
        match self.blame(OpenArc::obstacle) {
            Some(Failure { why, nodes }) => Step::Fail(Failure {
                why: format!("nothing was uploaded for an hour: {why}"),
                nodes,
            }),
            None if idle >= QUEUED_MAX => {
                Step::Fail(Failure::new("nothing was uploaded for a day"))
            }
            None => Step::Wait,
        }
    }

    /// Sums up the open arcs of the job's attempt number `attempt`, if there are any.
    pub(super) fn progress(&self, attempt: u32) -> Option<Progress> {
        let mut progress = Progress { as_of: (attempt, self.arcs_done()), ..Progress::default() };
        for OpenArc { planned, status, .. } in self.open.values() {
            progress.records += status.records;
            progress.bytes += status.bytes;
            progress.stored_bytes += status.stored_bytes;
            progress.bytes_all += match status.state() {
                UploadState::Done => status.bytes,
                _ => status.bytes.max(status.checkpoint_bytes).max(planned.bytes),
            };
        }
        progress.message = self.open.values().find_map(OpenArc::obstacle).unwrap_or_default();
        (!self.open.is_empty()).then_some(progress)
    }

    /// Returns the pause before the next round. It grows with the attempt's age.
    pub(super) fn pause(&self, has_checkpoints: bool, now: Instant) -> Duration {
        let max = if has_checkpoints { PAUSE_MAX } else { COLLECTING_PAUSE_MAX };
        (now.duration_since(self.began) / 4).clamp(PAUSE_MIN, max)
    }
}

#[cfg(test)]
mod tests;
