//! Derives the warnings and gauges of backups and restores. The diagnosis reports the warnings as
//! problems.

use std::collections::BTreeMap;

use coracle_proto::shard_map::{Ring, SYSTEM_KEYSPACE, ShardMap};
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_server_base::metrics::{Family, Gauge, Metrics};
use coracle_server_base::rounds::Rounds;
use coracle_server_planner::operations_record::has_ended;

use super::record::{Backups, Entry};
use super::settings::ring_name;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Time without a passed verification after which a scheduled backup gets a warning. A weekly
/// verification may fail once.
const UNVERIFIED_AFTER_MS: u64 = 14 * DAY_MS;
/// Age of the cursor after which a continuous backup is behind: three rounds of an idle cluster.
const BEHIND_AFTER_MS: u64 = MINUTE_MS;

/// Returns the warnings about scheduled and continuous backups. `unreadable` says, by name, why the
/// controller cannot read the results of verifications.
pub(super) fn warnings(
    backups: &Backups,
    unreadable: &BTreeMap<String, String>,
    now_ms: u64,
) -> Vec<v1::NodeProblem> {
    let mut warnings = Vec::new();
    let live = || backups.entries.iter().filter(|(_, it)| !it.is_superseded());
    warnings.extend(live().filter_map(|(_, entry)| late(entry, now_ms)));
    for (name, entry) in live().filter(|(_, it)| it.settings.every_ms > 0) {
        warnings.extend(partial(entry));
        warnings.extend(unverified(entry, unreadable.get(name), now_ms));
    }
    for (_, entry) in live().filter(|(_, it)| it.settings.continuous) {
        warnings.extend(behind(entry, now_ms));
        warnings.extend(gap(entry));
    }
    warnings
}

/// Returns a warning for each ring that has keyspaces but no backup, if another ring has one. The
/// operator may take that for a backup of the whole cluster.
pub(super) fn uncovered_rings(backups: &Backups, map: &ShardMap) -> Vec<v1::NodeProblem> {
    let live = backups.entries.values().filter(|it| !it.is_superseded());
    let covered: Vec<&str> = live.map(|it| ring_name(&it.settings)).collect();
    let is_uncovered = |ring: &Ring<'_>| {
        !covered.is_empty()
            && !covered.contains(&ring.name())
            && ring.keyspaces().any(|it| it.id != SYSTEM_KEYSPACE && !it.is_deleted())
    };
    let warning = |name: &str| {
        let detail =
            format!("ring {name} has keyspaces but no backup; the other backups do not cover it");
        let next = format!("coracle backup create NAME --ring {name} --to URL --every 1d");
        problem("ring_without_backup", detail, next)
    };
    map.rings().filter(is_uncovered).map(|ring| warning(ring.name())).collect()
}

fn behind(entry: &Entry, now_ms: u64) -> Option<v1::NodeProblem> {
    let reached_ms = match entry.chain.cursor {
        0 => entry.job.began_ms,
        cursor => HybridTime(cursor).ms(),
    };
    let age_ms = now_ms.saturating_sub(reached_ms);
    if age_ms <= BEHIND_AFTER_MS {
        return None;
    }
    let age = if age_ms < 2 * MINUTE_MS { "minute".to_owned() } else { roughly(age_ms) };
    let mut detail = format!("the deltas of backup {} lack the last {age}", entry.settings.name);
    if !entry.delta_error.is_empty() {
        detail = format!("{detail}: {}", entry.delta_error);
    }
    Some(problem("backup_behind", detail, "coracle backup status".to_owned()))
}

fn gap(entry: &Entry) -> Option<v1::NodeProblem> {
    let keyspaces = match entry.deltas()?.gaps.as_slice() {
        [] => return None,
        [name] => format!("keyspace {name}"),
        names => format!("{} keyspaces", names.len()),
    };
    let name = &entry.settings.name;
    let detail = format!("backup {name} lacks changes of {keyspaces} until its next base");
    Some(problem("backup_gap", detail, "coracle backup status".to_owned()))
}

fn late(entry: &Entry, now_ms: u64) -> Option<v1::NodeProblem> {
    if now_ms <= entry.late_after_ms()? {
        return None;
    }
    let age_ms = now_ms.saturating_sub(entry.base_ms().unwrap_or(entry.created_ms));
    let (name, age) = (&entry.settings.name, roughly(age_ms));
    let mut detail = match entry.complete {
        Some(_) => format!("the latest complete base of backup {name} is {age} old"),
        None => format!("backup {name} has no complete base after {age}"),
    };
    if entry.erasures.due_ms != 0 {
        detail += ", so a restore can bring back erased keys";
    }
    if !entry.job.message.is_empty() {
        detail = format!("{detail}: {}", entry.job.message);
    }
    Some(problem("backup_late", detail, "coracle backup status".to_owned()))
}

fn partial(entry: &Entry) -> Option<v1::NodeProblem> {
    // The only message of a complete base names the keyspaces that it left out unasked.
    let base = entry.complete.as_ref().filter(|base| !base.message.is_empty())?;
    let name = &entry.settings.name;
    let detail = format!("the latest base of backup {name} lacks keyspaces: {}", base.message);
    Some(problem("backup_partial", detail, format!("coracle backup now {name}")))
}

/// Returns the warning about a restore that no client runs.
pub(super) fn paused(restore: &v1::Job) -> Option<v1::NodeProblem> {
    if restore.state() != v1::OperationState::Paused {
        return None;
    }
    let keyspaces = match restore.keyspaces.as_slice() {
        [name] => format!("keyspace {name}"),
        names => format!("{} keyspaces", names.len()),
    };
    let id = restore.id;
    let detail = format!("restore {id} into {keyspaces} is paused");
    Some(problem("restore_paused", detail, format!("coracle operation cancel {id}")))
}

fn unverified(entry: &Entry, unreadable: Option<&String>, now_ms: u64) -> Option<v1::NodeProblem> {
    let since_ms = if entry.verified_ms > 0 { entry.verified_ms } else { entry.created_ms };
    let age_ms = now_ms.saturating_sub(since_ms);
    if age_ms <= UNVERIFIED_AFTER_MS {
        return None;
    }
    let (name, age) = (&entry.settings.name, roughly(age_ms));
    let detail = match unreadable {
        None => format!("backup {name} has passed no verification for {age}"),
        Some(why) => format!(
            "no verification of backup {name} is known for {age}, and the controller cannot read \
             their results: {why}"
        ),
    };
    Some(problem("backup_unverified", detail, format!("coracle backup verify {}", entry.job.url)))
}

fn problem(name: &str, detail: String, next: String) -> v1::NodeProblem {
    v1::NodeProblem { name: name.to_owned(), detail, next, ..Default::default() }
}

/// Formats a duration of several minutes or more.
fn roughly(ms: u64) -> String {
    match ms {
        _ if ms >= 3 * DAY_MS => format!("{} days", ms / DAY_MS),
        _ if ms >= 3 * HOUR_MS => format!("{} hours", ms / HOUR_MS),
        _ => format!("{} minutes", ms / MINUTE_MS),
    }
}

/// Records whether any backup's latest pruning has failed. The tries themselves are too far apart
/// to count as one round that keeps failing.
pub(super) fn record_pruning(rounds: &Rounds, backups: &Backups) {
    let failed = backups.entries.iter().find(|(_, it)| !it.prune_error.is_empty());
    let error = failed.map(|(name, it)| format!("backup {name}: {}", it.prune_error));
    rounds.record("prune old bases", &error.map_or(Ok(()), Err));
}

/// Sets the gauges of these backups and restores, and removes all other series.
pub(super) fn export(metrics: &Metrics, backups: &Backups, restores: &[v1::Job]) {
    let per_backup = |family: &Family<Gauge, 1>, value: fn(&Entry) -> Option<u64>| {
        let entries = backups.entries.iter();
        replace(family, entries.filter_map(|(name, it)| Some((name.clone(), value(it)?))));
    };
    per_backup(&metrics.backup_created, |it| Some(it.created_ms / 1_000));
    per_backup(&metrics.backup_interval, |it| Some(it.settings.every_ms / 1_000));
    per_backup(&metrics.backup_base, |it| Some(it.base_ms().unwrap_or(0) / 1_000));
    per_backup(&metrics.backup_restorable, |it| Some(it.deltas()?.restorable_ms / 1_000));
    per_backup(&metrics.backup_verified, |it| Some(it.verified_ms / 1_000));
    per_backup(&metrics.backup_done_bytes, |it| it.is_running().then_some(it.job.bytes_done));
    per_backup(&metrics.backup_all_bytes, |it| it.is_running().then_some(it.job.bytes_all));
    let open = || restores.iter().filter(|job| !has_ended(job.state()));
    replace(&metrics.restore_done_bytes, open().map(|job| (job.id.to_string(), job.bytes_done)));
    replace(&metrics.restore_all_bytes, open().map(|job| (job.id.to_string(), job.bytes_all)));
}

/// Replaces a family's series. A concurrent scrape misses none that stays.
fn replace(family: &Family<Gauge, 1>, series: impl Iterator<Item = (String, u64)>) {
    let series: BTreeMap<String, u64> = series.collect();
    family.retain(|[label]| series.contains_key(label));
    for (label, value) in &series {
        family.with([label]).set(i64::try_from(*value).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_server_base::metrics::Build;

    use super::*;
    use crate::backup::testing::{FIRST, NOW, created, keyspace, plan};
    use crate::backup::{chain, jobs};

    /// Returns a backup whose first base holds the data of [`NOW`].
    fn completed(every_ms: u64) -> Backups {
        let mut backups = created(every_ms);
        jobs::fix(&mut backups, FIRST, HybridTime::at_ms(NOW).0, &plan());
        jobs::complete(&mut backups, FIRST, &plan(), NOW + HOUR_MS);
        backups
    }

    fn names(backups: &Backups, after_ms: u64) -> Vec<String> {
        let warnings = warnings(backups, &BTreeMap::new(), NOW + after_ms);
        warnings.into_iter().map(|warning| warning.name).collect()
    }

    #[test]
    fn a_base_is_late_by_the_age_of_its_data() {
        let limit_ms = 36 * HOUR_MS + 10 * MINUTE_MS;
        for backups in [created(DAY_MS), completed(DAY_MS)] {
            assert!(names(&backups, limit_ms).is_empty());
            assert_eq!(names(&backups, limit_ms + 1), ["backup_late"]);
            assert_eq!(backups.entries["main"].to_backup().late_after_ms, NOW + limit_ms);
        }
        assert!(names(&completed(0), 100 * DAY_MS).is_empty(), "a single base has no schedule");
        assert_eq!(completed(0).entries["main"].to_backup().late_after_ms, 0);
    }

    #[test]
    fn a_continuous_backup_reports_old_deltas_and_gaps() {
        let (mut backups, version) = (completed(0), HybridTime::at_ms(NOW).0);
        let entry = backups.entries.get_mut("main").unwrap();
        let keyspaces = [keyspace(1, "users")];
        entry.chain = chain::begin(version, &keyspaces, &keyspaces);
        (entry.settings.continuous, entry.delta_error) = (true, "denied".to_owned());
        assert!(names(&backups, MINUTE_MS).is_empty());
        let warning = warnings(&backups, &BTreeMap::new(), NOW + 5 * MINUTE_MS).remove(0);
        assert_eq!(warning.detail, "the deltas of backup main lack the last 5 minutes: denied");
        let chain = &mut backups.entries.get_mut("main").unwrap().chain;
        chain::open_gap(chain, 1, version + 1, version);
        assert_eq!(names(&backups, MINUTE_MS + 1), ["backup_behind", "backup_gap"]);
        let metrics = Metrics::new(&Build::default());
        export(&metrics, &backups, &[]);
        let line = format!("restorable_timestamp_seconds{{backup=\"main\"}} {}", NOW / 1_000);
        assert!(metrics.render().contains(&line));
    }

    #[test]
    fn a_base_that_an_erasure_calls_for_is_late_before_the_scheduled_one() {
        let mut backups = completed(24 * HOUR_MS);
        jobs::erased(&mut backups, "default", NOW);
        assert!(names(&backups, 3 * HOUR_MS).is_empty());
        let warning = warnings(&backups, &BTreeMap::new(), NOW + 4 * HOUR_MS).remove(0);
        assert!(warning.detail.ends_with("can bring back erased keys"), "{warning:?}");
    }

    #[test]
    fn a_late_warning_names_the_cause() {
        let mut backups = created(HOUR_MS);
        jobs::fail(&mut backups, FIRST, &jobs::Failure::new("n2 is down"), NOW);
        let warning = warnings(&backups, &BTreeMap::new(), NOW + 5 * HOUR_MS).remove(0);
        let expected =
            "backup main has no complete base after 5 hours: attempt 1 failed: n2 is down";
        assert_eq!(warning.detail, expected);
    }

    #[test]
    fn only_a_keyspace_that_is_left_out_unasked_makes_a_backup_partial() {
        let plan = coracle_proto::peer::BasePlan { without: vec!["users".to_owned()], ..plan() };
        for (without, expected) in [("users", vec![]), ("cache", vec!["backup_partial"])] {
            let mut backups = created(DAY_MS);
            backups.entries.get_mut("main").unwrap().settings.without = vec![without.to_owned()];
            jobs::fix(&mut backups, FIRST, HybridTime::at_ms(NOW).0, &plan);
            jobs::complete(&mut backups, FIRST, &plan, NOW);
            assert_eq!(names(&backups, 0), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pruning_that_keeps_failing_is_a_failing_round() {
        let (rounds, mut backups) = (Rounds::default(), created(DAY_MS));
        backups.entries.get_mut("main").unwrap().prune_error = "denied".to_owned();
        for _ in 0..=12 {
            assert!(rounds.failing().is_empty());
            tokio::time::advance(std::time::Duration::from_secs(5)).await;
            record_pruning(&rounds, &backups);
        }
        assert_eq!(rounds.failing()[0].error, "backup main: denied");
        record_pruning(&rounds, &created(DAY_MS));
        assert!(rounds.failing().is_empty());
    }

    #[test]
    fn only_a_paused_restore_gets_a_warning() {
        use v1::OperationState::{Cancelled, Done, Paused, Running};
        let warning = |state: v1::OperationState| {
            let (state, keyspaces) = (state.into(), vec!["users".to_owned()]);
            paused(&v1::Job { id: 9, state, keyspaces, ..Default::default() })
        };
        assert_eq!([Running, Done, Cancelled].map(warning), [None, None, None]);
        assert_eq!(warning(Paused).unwrap().detail, "restore 9 into keyspace users is paused");
    }

    #[test]
    fn a_verification_lasts_two_weeks() {
        let mut backups = completed(30 * DAY_MS);
        assert!(names(&backups, 14 * DAY_MS).is_empty());
        let unreadable = BTreeMap::from([("main".to_owned(), "no access".to_owned())]);
        let warning = warnings(&backups, &unreadable, NOW + 15 * DAY_MS).remove(0);
        assert_eq!(warning.name, "backup_unverified");
        assert_eq!(warning.next, "coracle backup verify s3://bucket/prod/main");
        assert!(warning.detail.ends_with("no access"), "{}", warning.detail);
        backups.entries.get_mut("main").unwrap().verified_ms = NOW + 2 * DAY_MS;
        assert!(names(&backups, 16 * DAY_MS).is_empty());
        assert_eq!(names(&backups, 17 * DAY_MS), ["backup_unverified"]);
    }

    #[test]
    fn gauges_follow_the_record_and_leave_with_it() {
        let metrics = Metrics::new(&Build::default());
        let restore = |id, state: v1::OperationState| v1::Job {
            id,
            state: state.into(),
            bytes_done: 7,
            ..Default::default()
        };
        let restores =
            [restore(8, v1::OperationState::Done), restore(9, v1::OperationState::Paused)];
        export(&metrics, &created(DAY_MS), &restores);
        let text = metrics.render();
        assert!(text.contains("coracle_backup_done_bytes{backup=\"main\"} 0\n"), "{text}");
        assert!(text.contains("coracle_restore_done_bytes{operation=\"9\"} 7\n"), "{text}");
        assert!(!text.contains("operation=\"8\""), "{text}");
        export(&metrics, &completed(DAY_MS), &[]);
        let text = metrics.render();
        let base =
            format!("coracle_backup_base_timestamp_seconds{{backup=\"main\"}} {}", NOW / 1_000);
        assert!(text.contains(&base) && !text.contains("done_bytes{"), "{text}");
        export(&metrics, &Backups::default(), &[]);
        assert!(!metrics.render().contains("backup=\""));
    }
}
