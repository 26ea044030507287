//! Implements `coracle backup status` and `coracle backup end`, and formats a backup's settings.

use std::time::Duration;

use coracle_cli_base::args::Global;
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::operation_view::{OperationView, job_view};
use coracle_cli_base::output::{Column, Output, bytes, count, duration, exact_duration, timestamp};
use coracle_cli_base::quote::{printable, shell_word};
use coracle_cli_base::world::now_ms;
use coracle_cli_base::{job, prompt};
use coracle_client::admin::{Backup, BackupSettings, DeltaStatus, Job, OperationState};
use coracle_proto::layout::DEFAULT_RING;
use serde::Serialize;

/// Age of the newest restorable moment beyond which a continuous backup is behind. It is three
/// times the longest pause between the deltas of an idle cluster.
const BEHIND_MS: u64 = 60_000;

/// JSON form of a backup's settings.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SettingsView {
    name: String,
    /// Including the name, as the commands that need no cluster take it.
    url: String,
    /// Absent for `default`, unless a list has a backup of another ring.
    #[serde(skip_serializing_if = "String::is_empty")]
    ring: String,
    every_ms: Option<u64>,
    keep_ms: Option<u64>,
    keep_monthly: u32,
    without: Vec<String>,
    continuous: bool,
}

/// JSON form of a [`DeltaStatus`].
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeltasView {
    /// A string, like all versions in JSON.
    cursor: Option<String>,
    restorable_ms: Option<u64>,
    unlogged: Vec<String>,
    gaps: Vec<String>,
    error: String,
}

impl SettingsView {
    pub(super) fn of(backup: &Backup) -> SettingsView {
        let settings = &backup.settings;
        SettingsView {
            name: settings.name.clone(),
            url: backup.url(),
            ring: settings.ring.clone(),
            every_ms: settings.every.map(millis),
            keep_ms: settings.keep.map(millis),
            keep_monthly: settings.keep_monthly,
            without: settings.without.clone(),
            continuous: settings.continuous,
        }
    }
}

/// Condition of a backup.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    /// The latest base is complete.
    Ok,
    /// The latest base is complete, but lacks a keyspace whose restore was unfinished.
    Partial,
    /// A base is in progress.
    Running,
    /// The latest base was cancelled.
    Cancelled,
    /// The schedule has not produced a base in time.
    Late,
    /// The deltas have not made a recent moment restorable.
    Behind,
    /// The latest base failed.
    Failed,
}

impl State {
    fn of(backup: &Backup, now_ms: u64) -> State {
        match backup.latest.as_ref().map(|latest| latest.state) {
            Some(OperationState::Failed) => State::Failed,
            _ if backup.late_after_ms.is_some_and(|after_ms| now_ms > after_ms) => State::Late,
            _ if is_behind(backup, now_ms) => State::Behind,
            Some(OperationState::Done) if omission(backup).is_some() => State::Partial,
            Some(OperationState::Done) => State::Ok,
            Some(OperationState::Cancelled) => State::Cancelled,
            _ => State::Running,
        }
    }

    fn name(self) -> &'static str {
        match self {
            State::Ok => "ok",
            State::Partial => "partial",
            State::Running => "running",
            State::Cancelled => "cancelled",
            State::Late => "late",
            State::Behind => "behind",
            State::Failed => "failed",
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BackupView {
    #[serde(flatten)]
    settings: SettingsView,
    /// One of ok, partial, running, cancelled, late, behind, failed.
    state: &'static str,
    created_ms: u64,
    /// The running base, or else the latest one.
    latest: Option<OperationView>,
    /// The latest complete base.
    complete: Option<OperationView>,
    next_ms: Option<u64>,
    verified_ms: Option<u64>,
    pruned_ms: Option<u64>,
    prune_error: String,
    encrypted: bool,
    /// Null unless it is continuous.
    deltas: Option<DeltasView>,
    #[serde(skip)]
    backup: Backup,
    #[serde(skip)]
    now_ms: u64,
}

impl BackupView {
    fn of(backup: &Backup, now_ms: u64) -> BackupView {
        BackupView {
            settings: SettingsView::of(backup),
            state: State::of(backup, now_ms).name(),
            created_ms: backup.created_ms,
            latest: backup.latest.as_ref().map(|base| job_view(base, now_ms)),
            complete: backup.complete.as_ref().map(|base| job_view(base, now_ms)),
            next_ms: backup.next_ms,
            verified_ms: backup.verified_ms,
            pruned_ms: backup.pruned_ms,
            prune_error: backup.prune_error.clone(),
            encrypted: backup.encrypted,
            deltas: backup.deltas.clone().map(|deltas| DeltasView {
                cursor: deltas.cursor.map(|cursor| cursor.to_string()),
                restorable_ms: deltas.restorable_ms,
                unlogged: deltas.unlogged,
                gaps: deltas.gaps,
                error: deltas.error,
            }),
            backup: backup.clone(),
            now_ms,
        }
    }

    /// Formats a cell about the latest complete base.
    fn base_cell(&self, cell: impl FnOnce(&Job) -> String) -> String {
        self.backup.complete.as_ref().map_or_else(|| "-".to_owned(), cell)
    }

    /// Formats a time relative to now: `3 h ago`, `in 5 min`.
    fn relative(&self, at_ms: Option<u64>) -> String {
        let Some(at_ms) = at_ms else { return "-".to_owned() };
        let span = duration(Duration::from_millis(at_ms.abs_diff(self.now_ms)));
        if at_ms > self.now_ms { format!("in {span}") } else { format!("{span} ago") }
    }
}

const COLUMNS: &[Column<BackupView>] = &[
    Column::text("NAME", |it| it.settings.name.clone()),
    Column::text("RING", |it: &BackupView| it.settings.ring.clone()).optional(),
    Column::text("STATE", |it| it.state.to_owned()),
    Column::text("BASE", |it| it.base_cell(|base| it.relative(base.ended_ms))),
    Column::number("RECORDS", |it| it.base_cell(|base| count(base.records_done))),
    Column::number("STORED", |it| it.base_cell(|base| bytes(base.stored_bytes))),
    Column::text("VERIFIED", |it| it.relative(it.verified_ms)),
    Column::text("NEXT", |it| it.relative(it.next_ms)),
    Column::text("URL", |it| it.settings.url.clone()),
    Column::text("VERSION", |it: &BackupView| it.base_cell(|base| base.version.to_string())).wide(),
    Column::text("ENCRYPTED", |it: &BackupView| if it.encrypted { "yes" } else { "no" }.to_owned())
        .wide(),
    Column::text("SCHEDULE", |it: &BackupView| schedule_text(&it.backup.settings)).wide(),
];

/// Runs `coracle backup status`.
pub(super) async fn run(
    name: Option<&str>,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let backups = client.admin().backups().list().await;
    let mut backups = backups.map_err(|error| Failure::call("list the backups", &error))?;
    if let Some(name) = name {
        backups.retain(|backup| backup.settings.name == name);
        if backups.is_empty() {
            return Err(unknown(name));
        }
    }
    let now = now_ms();
    let mut views: Vec<BackupView> = backups.iter().map(|it| BackupView::of(it, now)).collect();
    if views.iter().any(|it| !it.settings.ring.is_empty()) {
        let of_default = views.iter_mut().filter(|it| it.settings.ring.is_empty());
        of_default.for_each(|it| it.settings.ring = DEFAULT_RING.to_owned());
    }
    output.list("BackupList", COLUMNS, &views)?;
    output.flush()?;
    if backups.is_empty() {
        output.note("there is no backup. To make one: coracle backup create NAME --to URL");
    }
    backups.iter().flat_map(|backup| notes(backup, now)).for_each(|note| output.note(&note));
    verdict(&backups, now)
}

/// Runs `coracle backup end`.
pub(super) async fn end(
    name: &str,
    yes: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let backups = client.admin().backups();
    // A repeated request finds no backup, so only the list distinguishes a wrong name.
    let list = backups.list().await.map_err(|error| Failure::call("list the backups", &error))?;
    let backup = list.iter().find(|it| it.settings.name == name).ok_or_else(|| unknown(name))?;
    if !yes {
        let what = format!("this stops all further bases and deltas of backup {name}");
        let mismatch = "nothing was changed: that is not the backup's name";
        prompt::confirm_name(name, &what, "pass --yes", mismatch, output).await?;
    }
    let ended = backups.end(name).await;
    ended.map_err(|error| Failure::change(format!("end backup {name}"), &error))?;
    output.item("Backup", &SettingsView::of(backup), || {
        let url = shell_word(&backup.url());
        format!(
            "backup {name} ended; its bases stay. To delete them: coracle backup rm {url} --all"
        )
    })
}

/// Formats everything but a backup's name and URL: `every 1d, keep 30d, without cache`.
pub(super) fn schedule_text(settings: &BackupSettings) -> String {
    let text = |word: &str, span| format!("{word} {}", exact_duration(millis(span)));
    let mut parts = vec![settings.every.map_or_else(|| "once".to_owned(), |it| text("every", it))];
    parts.extend(settings.continuous.then(|| "continuous".to_owned()));
    parts.extend(settings.keep.map(|keep| text("keep", keep)));
    if settings.keep_monthly > 0 {
        parts.push(format!("keep {} monthly", settings.keep_monthly));
    }
    if !settings.without.is_empty() {
        parts.push(format!("without {}", settings.without.join(" ")));
    }
    parts.join(", ")
}

fn unknown(name: &str) -> Failure {
    Failure::failed(format!("the cluster has no backup {name:?}"))
        .next("coracle backup status lists its backups; coracle backup ls URL lists a bucket")
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the message about the keyspaces that the latest complete base left out unasked.
fn omission(backup: &Backup) -> Option<&str> {
    backup.complete.as_ref().map(|base| base.message.as_str()).filter(|text| !text.is_empty())
}

/// Returns whether a continuous backup has lacked a restorable moment for too long. Before the
/// first one, the time counts from the end of the base that it needs.
fn is_behind(backup: &Backup, now_ms: u64) -> bool {
    let Some(deltas) = &backup.deltas else { return false };
    let base_ms = backup.latest.as_ref().and_then(|base| base.ended_ms);
    deltas.restorable_ms.or(base_ms).is_some_and(|ms| now_ms.saturating_sub(ms) > BEHIND_MS)
}

/// Describes the deltas of a continuous backup.
fn delta_notes(name: &str, deltas: &DeltaStatus, now_ms: u64) -> Vec<String> {
    let mut notes = vec![match deltas.restorable_ms {
        Some(ms) => {
            let age = duration(Duration::from_millis(now_ms.saturating_sub(ms)));
            format!("{name}: restorable up to {}, {age} ago", timestamp(ms))
        }
        None => format!("{name}: the deltas make no moment restorable yet"),
    }];
    if !deltas.error.is_empty() {
        notes.push(format!("! {name}: cannot write deltas: {}", deltas.error));
    }
    if !deltas.gaps.is_empty() {
        let keyspaces = deltas.gaps.join(", ");
        notes.push(format!("warning: {name}: a gap lasts until the next base in: {keyspaces}"));
    }
    if !deltas.unlogged.is_empty() {
        let keyspaces = deltas.unlogged.join(", ");
        notes.push(format!("{name}: only in bases, because they have no change log: {keyspaces}"));
    }
    notes
}

/// Returns what the table has no room for: progress, and the reasons for failures.
fn notes(backup: &Backup, now_ms: u64) -> Vec<String> {
    let name = &backup.settings.name;
    let mut notes = Vec::new();
    match &backup.latest {
        Some(base) if !base.has_ended() => {
            notes.push(format!("{name}: operation {}: {}", base.id, job::progress(base, now_ms)));
        }
        Some(base) if base.state == OperationState::Failed => {
            notes.push(format!("! {name}: operation {} failed: {}", base.id, base.message));
        }
        _ => {}
    }
    notes.extend(backup.deltas.iter().flat_map(|deltas| delta_notes(name, deltas, now_ms)));
    if let Some(omission) = omission(backup) {
        notes.push(format!("warning: {name}: {omission}"));
    }
    if !backup.prune_error.is_empty() {
        notes.push(format!("warning: {name}: old bases are not deleted: {}", backup.prune_error));
    }
    notes.iter().map(|note| printable(note)).collect()
}

fn verdict(backups: &[Backup], now_ms: u64) -> Result<(), Failure> {
    let problem = |backup: &Backup| match State::of(backup, now_ms) {
        State::Late => Some(format!("backup {} is late", backup.settings.name)),
        State::Behind => Some(format!("the deltas of {} are behind", backup.settings.name)),
        State::Failed => Some(format!("the latest base of {} failed", backup.settings.name)),
        State::Partial => {
            Some(format!("the latest base of {} lacks keyspaces", backup.settings.name))
        }
        State::Ok | State::Running | State::Cancelled => None,
    };
    let problems: Vec<String> = backups.iter().filter_map(problem).collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Unhealthy, problems.join("; "))
        .next("coracle operation ls shows why; coracle backup now NAME starts a base"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_cli_base::output::DAY_MS;

    fn backup(late_after_ms: Option<u64>, latest: OperationState) -> Backup {
        let (mut backup, mut base) = (Backup::default(), Job::default());
        (backup.settings, base.state) = (BackupSettings::new("main", "/b"), latest);
        (backup.late_after_ms, backup.latest) = (late_after_ms, Some(base));
        backup
    }

    #[test]
    fn a_base_that_lacks_a_keyspace_is_unhealthy() {
        let (mut backup, mut base) = (backup(None, OperationState::Done), Job::default());
        base.message = "left out: users".to_owned();
        backup.complete = Some(base);
        assert_eq!(State::of(&backup, 0), State::Partial);
        assert_eq!(notes(&backup, 0), ["warning: main: left out: users"]);
        assert_eq!(verdict(&[backup], 0).unwrap_err().exit, Exit::Unhealthy);
    }

    #[test]
    fn a_continuous_backup_shows_its_newest_moment_and_is_unhealthy_once_that_is_old() {
        let (mut backup, mut deltas) = (backup(None, OperationState::Done), DeltaStatus::default());
        (deltas.restorable_ms, deltas.unlogged) = (Some(1_000), vec!["cache".to_owned()]);
        backup.deltas = Some(deltas);
        assert_eq!(State::of(&backup, 1_000 + BEHIND_MS), State::Ok);
        let notes = notes(&backup, 3_000);
        assert!(notes[0].starts_with("main: restorable up to 1970-01-01T00:00:01Z"), "{notes:?}");
        assert!(notes[1].ends_with("no change log: cache"), "{notes:?}");
        assert_eq!(verdict(&[backup], 1_001 + BEHIND_MS).unwrap_err().exit, Exit::Unhealthy);
    }

    #[test]
    fn a_late_or_failed_backup_is_unhealthy() {
        use OperationState::{Cancelled, Done, Failed, Running};
        let daily = Some(2 * DAY_MS);
        for (late_after_ms, latest, days, state) in [
            (daily, Done, 2, State::Ok),
            (daily, Running, 2, State::Running),
            (daily, Cancelled, 2, State::Cancelled),
            (daily, Failed, 2, State::Failed),
            (daily, Running, 3, State::Late),
            (None, Done, 400, State::Ok),
        ] {
            let backup = backup(late_after_ms, latest);
            assert_eq!(State::of(&backup, days * DAY_MS), state);
            let exit = verdict(&[backup], days * DAY_MS).err().map(|failure| failure.exit);
            let is_problem = matches!(state, State::Late | State::Failed);
            assert_eq!(exit, is_problem.then_some(Exit::Unhealthy), "{state:?}");
        }
    }
}
