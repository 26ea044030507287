//! Implements `coracle backup create`: records the backup, and waits for the base that it starts.

use coracle_backup::BucketUrl;
use coracle_client::admin::{Backup, BackupSettings, Job};
use serde::Serialize;

use crate::admin::operation::{OperationView, job_view};
use crate::admin::progress::now_ms;
use crate::admin::{client, job};
use crate::args::{CreateBackup, Global};
use crate::failure::{Exit, Failure};
use crate::output::{Output, bytes};
use crate::quote::{printable, shell_word};

use super::source::parse_url;
use super::status::{SettingsView, schedule_text};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CreatedView {
    #[serde(flatten)]
    settings: SettingsView,
    /// The base that the command started.
    base: OperationView,
}

/// Runs `coracle backup create`.
pub(super) async fn run(
    args: CreateBackup,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let settings = settings(&args, &parse_url(&args.to)?);
    let name = &settings.name;
    let (_, client) = client(global).await?;
    let backups = client.admin().backups();
    let find = async || backups.list().await.ok()?.into_iter().find(|it| it.settings.name == *name);
    let before = find().await;
    let backup = backups.create(&settings).await.map_err(|error| {
        let failure = Failure::change(format!("create backup {name:?}"), &error);
        match failure.exit {
            Exit::Unknown => failure.next("coracle backup status shows whether it started"),
            _ => failure,
        }
    })?;
    if let Some(note) = before.and_then(|it| replaced_note(&it.settings, &backup.settings)) {
        output.note(&note);
    }
    let Some(started) = backup.latest.clone() else {
        let failure = Failure::failed(format!("backup {name} is recorded, but no base started"));
        return Err(failure.next("coracle backup status"));
    };
    let id = started.id;
    let view = |base: &Job| CreatedView {
        settings: SettingsView::of(&backup),
        base: job_view(base, now_ms()),
    };
    if args.no_wait {
        return output.item("Backup", &view(&started), || {
            let url = backup.url();
            format!("operation {id} started: backup to {url}. Next: coracle operation watch {id}")
        });
    }
    let base = job::wait(&client, id, global, output, |_| Ok(())).await?;
    if !base.message.is_empty() {
        output.note(&printable(&format!("warning: {}", base.message)));
    }
    // Only the record says whether the base is encrypted.
    let after = find().await;
    output.item("Backup", &view(&base), || done_text(after.as_ref().unwrap_or(&backup), &base))
}

fn settings(args: &CreateBackup, to: &BucketUrl) -> BackupSettings {
    let mut settings = BackupSettings::new(&args.name, to.to_string());
    settings.every = args.every;
    settings.keep = args.keep;
    settings.keep_monthly = args.keep_monthly.unwrap_or(0);
    settings.without.clone_from(&args.without);
    settings
}

/// Returns a warning if the command changed an existing backup, for example by omitting `--every`.
fn replaced_note(before: &BackupSettings, after: &BackupSettings) -> Option<String> {
    let (name, before, after) = (&after.name, schedule_text(before), schedule_text(after));
    (before != after)
        .then(|| format!("warning: backup {name} was \"{before}\" and is now \"{after}\""))
}

fn done_text(backup: &Backup, base: &Job) -> String {
    let key = if backup.encrypted { " --key-file FILE" } else { "" };
    let url = shell_word(&backup.url());
    [
        format!("backup {} is complete: {}", backup.settings.name, job::totals(base)),
        format!("version   {}", base.version),
        format!("stored    {} in {url}", bytes(base.stored_bytes)),
        format!("schedule  {}", schedule_text(&backup.settings)),
        format!("verify    coracle backup verify {url}{key}"),
        format!("restore   coracle restore {url}{key} --all"),
    ]
    .join("\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn dropping_a_schedule_is_reported() {
        let once = BackupSettings::new("main", "/b");
        let mut daily = once.clone();
        daily.every = Some(Duration::from_secs(86_400));
        assert_eq!(replaced_note(&daily, &daily), None);
        let note = replaced_note(&daily, &once).unwrap();
        assert_eq!(note, r#"warning: backup main was "every 1d" and is now "once""#);
    }

    #[test]
    fn the_result_ends_with_commands_that_work() {
        let mut backup = Backup::default();
        (backup.settings, backup.encrypted) = (BackupSettings::new("main", "/my backups"), true);
        let text = done_text(&backup, &Job::default());
        assert!(
            text.ends_with("coracle restore '/my backups/main' --key-file FILE --all"),
            "{text}"
        );
    }
}
