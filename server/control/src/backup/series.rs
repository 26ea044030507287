//! Decides when a backup leaves its series, and which markers it then owes to the bucket.
//!
//! Readers take all deltas of a series as one history, so a recovered cluster goes on in a new one.
//! The old series keeps the lost writes, and lost nodes that return know no other. A cluster that
//! is superseded, by a standby or by a recovery, gets no new series: its backups stop.

use coracle_backup::catalog::BaseName;
use coracle_backup::layout;
use coracle_backup::successor::{Recovery, Successor};
use coracle_proto::{peer, v1};
use coracle_raft::clock::HybridTime;
use coracle_storage_env::Mutant;

use super::jobs::{self, NAME_STEP_MS};
use super::record::{Backups, Entry};

/// Stands for the cluster in a marker that cannot be read.
pub(super) const UNKNOWN: &str = "unknown";
/// Series that wait for one marker. Each takes a recovery while the bucket is away. Beyond: a
/// further one gets the marker only if the bucket lists it.
const UNMARKED_MAX: usize = 8;

/// What a recovery has given up. See [`Recovery`] for the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Loss {
    pub kept_upto: u64,
    pub lost_before: u64,
}

/// What a marker means to the cluster that finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is of a recovery from which the cluster has come, or of a drill.
    Harmless,
    /// Another cluster has taken over.
    Superseded,
    /// Nodes that the cluster has lost were recovered too, but later. It goes on serving.
    Rival,
}

/// Moves a backup to a new series, and starts a base as job `id`. A single base that has ended
/// stays the newest of its backup, since nobody has asked for another.
pub(super) fn begin(
    backups: &mut Backups,
    name: &str,
    (cluster_id, loss): (&str, Loss),
    (id, now_ms): (u64, u64),
) {
    let Some(entry) = backups.entries.get_mut(name) else { return };
    if entry.is_superseded() || Mutant::RecoveryKeepsSeries.enabled() {
        return;
    }
    let writes = entry.writes();
    jobs::interrupt(entry, &mut backups.ended, "a recovery began a new series", now_ms);
    let mut marker = also_mark_own(entry, cluster_id);
    let is_first = marker.lost_before == 0;
    marker.kept_upto = if is_first { loss.kept_upto } else { marker.kept_upto.min(loss.kept_upto) };
    marker.lost_before = loss.lost_before;
    *entry = Entry {
        settings: entry.settings.clone(),
        // The record may be stale, so the time of the loss passes the series that it lacks.
        created_ms: HybridTime(loss.lost_before).ms().max(entry.created_ms + NAME_STEP_MS),
        job: entry.job.clone(),
        complete: entry.complete.clone().filter(|_| !writes),
        verified_ms: entry.verified_ms,
        pruned_ms: entry.pruned_ms,
        encrypted: entry.encrypted,
        requests: entry.requests.clone(),
        last_version: entry.last_version,
        marker: Some(marker),
        ..Entry::default()
    };
    if writes {
        jobs::start(entry, id, now_ms);
    }
}

/// Gives a new backup the marker that is due at its URL. If there is none but its ring has lost
/// writes, the recovery may not have known an earlier backup there, so the marker names no series.
pub(super) fn inherit_marker(backups: &mut Backups, name: &str, losses: &v1::Losses) {
    let Some(entry) = backups.entries.get_mut(name) else { return };
    let is_earlier = |it: &Entry| it.job.url == entry.job.url && !it.is_superseded();
    if let Some(at) = backups.owing.iter().position(is_earlier) {
        let earlier = backups.owing.remove(at);
        entry.created_ms = entry.created_ms.max(earlier.created_ms);
        // The nodes have just checked the folder, so an empty one lacks no mount.
        entry.marker = earlier.marker.map(|due| peer::DueMarker { has_base: false, ..due });
    } else if losses.lost_before != 0 && !losses.nodes.is_empty() {
        let (kept_upto, lost_before) = (losses.kept_upto, losses.lost_before);
        entry.marker = Some(peer::DueMarker { kept_upto, lost_before, ..Default::default() });
    }
}

/// Stops the backups that would write or prune by themselves. A single base remains possible, as
/// a way to save the lost writes of a keyspace without a change log.
pub(super) fn supersede(backups: &mut Backups, cluster_id: &str, successor: &str, now_ms: u64) {
    for entry in backups.entries.values_mut().filter(|it| !it.is_superseded()) {
        let v1::BackupSettings { continuous, every_ms, keep_ms, .. } = entry.settings;
        if !continuous && every_ms == 0 && keep_ms == 0 {
            continue;
        }
        jobs::interrupt(entry, &mut backups.ended, "the cluster is superseded", now_ms);
        // A recovered cluster marks the series itself, since only it knows where each goes on.
        let is_standby = successor != cluster_id && successor != UNKNOWN;
        entry.marker = is_standby.then(|| also_mark_own(entry, cluster_id));
        (entry.superseded_by, entry.next_ms) = (successor.to_owned(), 0);
        entry.prune_error.clear();
    }
}

/// Takes back [`supersede`], and starts a base as job `id`. The new series sorts after the `listed`
/// ones, or readers would prefer that of the recovery which has superseded this one.
pub(super) fn resume(entry: &mut Entry, listed: &[String], (id, now_ms): (u64, u64)) {
    if !entry.is_superseded() {
        return;
    }
    entry.superseded_by.clear();
    // A recovery's marker is still owed, but not the copy of a standby's.
    entry.marker.take_if(|due| due.lost_before == 0);
    if entry.writes() {
        let newest_ms = listed.iter().filter_map(|series| layout::begun_ms(series)).max();
        jobs::leave_series(entry, now_ms.max(newest_ms.map_or(0, |ms| ms + NAME_STEP_MS)));
        jobs::start(entry, id, now_ms);
    }
}

/// Returns the backup's due marker, with its present series added.
fn also_mark_own(entry: &Entry, cluster_id: &str) -> peer::DueMarker {
    let mut marker = entry.marker.clone().unwrap_or_default();
    if marker.series.len() < UNMARKED_MAX {
        marker.series.push(entry.series(cluster_id));
    }
    marker.has_base |= entry.complete.is_some();
    marker
}

/// Returns the marker that a backup owes, in a cluster whose recoveries have `lost` these nodes.
pub(super) fn successor(
    entry: &Entry,
    due: &peer::DueMarker,
    cluster_id: &str,
    lost: Vec<u64>,
) -> Successor {
    if entry.is_superseded() {
        return Successor::standby(&entry.superseded_by);
    }
    let (series, kept_upto, lost_before) =
        (entry.series(cluster_id), due.kept_upto, due.lost_before);
    let recovery = Some(Recovery { series, kept_upto, lost_before, lost });
    Successor { recovery, confirmed: true, ..Successor::standby(cluster_id) }
}

/// Returns the series that need a marker: the recorded ones, and the `listed` ones between them and
/// `own`, which a stale record lacks.
pub(super) fn unmarked(due: &peer::DueMarker, mut listed: Vec<String>, own: &str) -> Vec<String> {
    listed.retain(|it| due.series.first().is_some_and(|first| first < it) && it.as_str() < own);
    listed.extend(due.series.iter().cloned());
    listed.sort_unstable();
    listed.dedup();
    listed
}

/// Returns the `listed` series that a new backup marks: those from before the loss. One with a
/// later base has outlasted the recovery, as series did in release 0.3.0.
pub(super) fn forgotten(
    lost_before: u64,
    mut listed: Vec<String>,
    bases: &[BaseName],
    own: &str,
) -> Vec<String> {
    let lost_ms = HybridTime(lost_before).ms() / NAME_STEP_MS * NAME_STEP_MS;
    let later = || bases.iter().filter(|base| base.complete && base.version >= lost_before);
    listed.retain(|it| {
        it.as_str() < own
            && layout::begun_ms(it).is_some_and(|ms| ms < lost_ms)
            && later().all(|base| base.series != *it)
    });
    listed
}

/// Returns what a marker means to a cluster with these `losses`. The lost nodes show which cluster
/// has come from which. Only between two recoveries of the same nodes do clocks decide.
pub(super) fn judge(marker: &Successor, entry: &Entry, losses: &v1::Losses) -> Verdict {
    let due = entry.marker.as_ref();
    let Some(recovery) = &marker.recovery else {
        // In any other series, the promotion may have been a drill.
        let is_meant = (entry.settings.continuous || marker.confirmed)
            && due.is_none_or(|it| !it.series.is_empty());
        return if is_meant { Verdict::Superseded } else { Verdict::Harmless };
    };
    // Release 0.6.0 did not watch such a backup, so its drills may have left a marker there.
    if !marker.confirmed && !entry.settings.continuous && entry.settings.every_ms == 0 {
        return Verdict::Harmless;
    }
    let has_all = |all: &[u64], some: &[u64]| some.iter().all(|node| all.contains(node));
    let own_lost_before = losses.lost_before.max(due.map_or(0, |it| it.lost_before));
    if has_all(&losses.nodes, &recovery.lost) {
        Verdict::Harmless
    } else if has_all(&recovery.lost, &losses.nodes) || recovery.lost_before < own_lost_before {
        Verdict::Superseded
    } else {
        Verdict::Rival
    }
}

/// Returns the creation time of a new backup, so that its series sorts after the `listed` ones of
/// its cluster even if a clock has gone back.
pub(super) fn creation_ms(now_ms: u64, listed: &[String]) -> u64 {
    let newest_ms = listed.iter().filter_map(|series| layout::begun_ms(series)).max();
    newest_ms.filter(|ms| *ms > now_ms).map_or(now_ms, |ms| ms + NAME_STEP_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::{FIRST, NOW, created, plan, settings};

    fn recover(backups: &mut Backups, kept_upto: u64, lost_ms: u64) {
        let loss = Loss { kept_upto, lost_before: HybridTime::at_ms(lost_ms).0 };
        begin(backups, "main", ("c", loss), (lost_ms, NOW));
    }

    fn series(ms: u64) -> String {
        layout::series(ms, "c")
    }

    #[test]
    fn series_ascend_whatever_the_clock_and_one_marker_covers_all_recoveries() {
        let mut backups = created(1_000);
        recover(&mut backups, 5, NOW - 60_000);
        assert_eq!(backups.ended[0].state(), v1::OperationState::Cancelled);
        recover(&mut backups, 9, NOW + 60_000);
        let entry = &backups.entries["main"];
        assert!(entry.is_running() && entry.job.id == NOW + 60_000);
        let (due, own) = (entry.marker.as_ref().unwrap(), entry.series("c"));
        let listed = [NOW - 9_000, NOW, NOW + 9_000, NOW + 60_000].map(series).to_vec();
        assert_eq!(unmarked(due, listed, &own), [NOW, NOW + 1_000, NOW + 9_000].map(series));

        let marker = successor(entry, due, "c", vec![2, 3]);
        assert_eq!(marker.recovery.as_ref().map(|it| it.kept_upto), Some(5));
        let verdict = |nodes: &[u64], lost_ms| {
            let lost_before = HybridTime::at_ms(lost_ms).0;
            let losses = v1::Losses { nodes: nodes.to_vec(), lost_before, kept_upto: 0 };
            judge(&marker, &Entry::default(), &losses)
        };
        assert_eq!(verdict(&[], 0), Verdict::Superseded);
        assert_eq!(verdict(&[3], NOW), Verdict::Superseded);
        assert_eq!(verdict(&[2, 3, 4], NOW), Verdict::Harmless);
        assert_eq!(verdict(&[1, 3], NOW + 90_000), Verdict::Superseded);
        assert_eq!(verdict(&[1, 3], NOW), Verdict::Rival);
        assert_eq!(creation_ms(NOW, std::slice::from_ref(&own)), NOW + 61_000);
        assert_eq!(creation_ms(NOW + 60_500, &[own]), NOW + 60_500);
    }

    #[test]
    fn a_single_base_is_not_repeated_and_a_superseded_backup_gets_no_new_series() {
        let mut single = created(0);
        jobs::complete(&mut single, FIRST, &plan(), NOW);
        recover(&mut single, 5, NOW + 60_000);
        let entry = &single.entries["main"];
        assert!(!entry.is_running() && entry.complete.is_some() && entry.marker.is_some());
        assert_eq!(entry.series("c"), series(NOW + 60_000));
        let mut valid = settings("main", 0);
        valid.settings.continuous = true;
        let creation = jobs::Creation { valid: &valid, request: 0, created_ms: 0 };
        assert_eq!(jobs::create(&mut single, &creation, 9, NOW).unwrap().complete, None);

        let mut superseded = created(1_000);
        supersede(&mut superseded, "c", "west", NOW);
        let before = superseded.clone();
        recover(&mut superseded, 5, NOW + 60_000);
        assert_eq!(superseded, before);
    }
}
