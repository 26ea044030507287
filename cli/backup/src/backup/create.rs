//! Implements `coracle backup create` and `coracle backup now`: records the backup, and waits for
//! the base that this starts.

use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, BucketUrl, Error, Keys, catalog};
use coracle_cli_base::args::{CreateBackup, Global};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::operation_view::{OperationView, job_view};
use coracle_cli_base::output::{Output, bytes};
use coracle_cli_base::quote::{printable, shell_word};
use coracle_cli_base::retries::call;
use coracle_cli_base::source::OUTAGE_MAX;
use coracle_cli_base::source::parse_url;
use coracle_cli_base::world::{now_ms, open_bucket};
use coracle_cli_base::{job, rings};
use coracle_client::Client;
use coracle_client::admin::{Backup, BackupSettings, Job, RingInfo};
use coracle_proto::layout::DEFAULT_RING;
use serde::Serialize;

use super::alive;
use super::status::{SettingsView, schedule_text};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CreatedView {
    #[serde(flatten)]
    settings: SettingsView,
    /// The base that the command started.
    base: OperationView,
}

/// Runs `coracle backup create`. `coracle backup now` is the same without settings.
pub(super) async fn run(
    args: CreateBackup,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (name, to) = (&args.name, args.to.as_deref().map(parse_url).transpose()?);
    let (_, client) = client(global).await?;
    let backups = client.admin().backups();
    let find = async || {
        let all = backups.list().await;
        all.map(|all| all.into_iter().find(|it| it.settings.name == *name))
    };
    // The request replaces all settings, so it must not be sent without the present ones.
    let before = find().await.map_err(|error| Failure::call("list the backups", &error))?;
    let before = before.map(|backup| backup.settings);
    let mut settings = settings(&args, to.as_ref(), before.as_ref())?;
    if before.is_none() || args.ring.is_some() {
        settings.ring = ring(&rings::list(&client).await?, args.ring.as_deref())?;
    }
    let begins_series = before.as_ref().is_none_or(|it| settings.continuous && !it.continuous);
    if begins_series && !args.accept_alive {
        check_unused(&client, &settings, output).await?;
    }
    let backup = backups.create(&settings).await.map_err(|error| {
        let failure = Failure::change(format!("create backup {name:?}"), &error);
        match failure.exit {
            Exit::Unknown => failure.next("coracle backup status shows whether it started"),
            _ => failure,
        }
    })?;
    if let Some(note) = before.and_then(|it| change_note(&it, &backup.settings)) {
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
    let after = find().await.ok().flatten();
    output.item("Backup", &view(&base), || done_text(after.as_ref().unwrap_or(&backup), &base))
}

/// Refuses to begin a series beside one that another cluster may still write, since restores would
/// take the new one. Only the nodes need access to the bucket, so this passes if the command has
/// none. It never asks for the machine's instance identity.
async fn check_unused(
    client: &Client,
    settings: &BackupSettings,
    output: &Output,
) -> Result<(), Failure> {
    let url =
        BucketUrl::parse(&format!("{}/{}", settings.url.trim_end_matches('/'), settings.name));
    let Some(url) = url.ok().filter(coracle_cli_base::world::has_credentials) else {
        return Ok(());
    };
    let Ok(bucket) = open_bucket(&url, OUTAGE_MAX) else {
        return Ok(());
    };
    let next = "give this cluster's backup another --to or another name; if it replaces that \
                cluster, stop that one first, or pass --accept-alive";
    alive::check_silent((&bucket, &Keys::default()), None, next, output).await.unwrap_or(Ok(()))?;
    let Ok(Some(writer)) = alive::answer(last_writer(&*bucket)).await else { return Ok(()) };
    let diagnosis = client.admin().diagnosis();
    let map = call(|| diagnosis.map_with_wire()).await;
    let (_, map) = map.map_err(|error| Failure::call("read the shard map", &error))?;
    if writer == map.cluster_id || writer == map.continues {
        return Ok(());
    }
    let what = format!("{url} is the backup of another cluster, {writer}");
    Err(Failure::new(Exit::Precondition, printable(&what)).next(
        "give this cluster's backup another --to or another name; if that cluster is out of use, \
         pass --accept-alive",
    ))
}

/// Returns the cluster whose series with a base is the newest, unless a marker has ended that.
async fn last_writer(bucket: &dyn Bucket) -> Result<Option<String>, Error> {
    let last = catalog::list(bucket).await?.into_iter().max_by(|a, b| a.series.cmp(&b.series));
    let Some(last) = last else { return Ok(None) };
    Ok((!Successor::exists(bucket, &last.series).await?).then_some(last.cluster_id))
}

/// Applies the flags to the settings of the existing backup, or else to those of a single base.
fn settings(
    args: &CreateBackup,
    to: Option<&BucketUrl>,
    before: Option<&BackupSettings>,
) -> Result<BackupSettings, Failure> {
    let name = &args.name;
    let mut settings = before.cloned().unwrap_or_else(|| BackupSettings::new(name, ""));
    if let Some(to) = to {
        settings.url = to.to_string();
    } else if before.is_none() {
        return Err(Failure::usage(format!("the cluster has no backup {name:?}"))
            .next(format!("create it: coracle backup create {} --to URL", shell_word(name))));
    }
    settings.accept_plain = args.accept_plain;
    settings.every = args.every.or(settings.every).filter(|_| !args.once);
    settings.continuous = (args.continuous || settings.continuous) && !args.no_continuous;
    (settings.keep, settings.keep_monthly) = match args.keep_all {
        true => (None, 0),
        false => (args.keep.or(settings.keep), args.keep_monthly.unwrap_or(settings.keep_monthly)),
    };
    if args.all_keyspaces || !args.without.is_empty() {
        settings.without.clone_from(&args.without);
    }
    Ok(settings)
}

/// Returns the ring to record, which is empty for `default`. The controller refuses to change it.
fn ring(all: &[RingInfo], name: Option<&str>) -> Result<String, Failure> {
    let name = &rings::choose(all, name, "--ring NAME")?.name;
    Ok(if name == DEFAULT_RING { String::new() } else { name.clone() })
}

/// Returns the old and the new settings, if the command changed an existing backup.
fn change_note(before: &BackupSettings, after: &BackupSettings) -> Option<String> {
    let (name, before, after) = (&after.name, schedule_text(before), schedule_text(after));
    (before != after).then(|| format!("backup {name} was \"{before}\" and is now \"{after}\""))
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

    const DAY: Duration = Duration::from_secs(86_400);

    fn daily() -> BackupSettings {
        let mut daily = BackupSettings::new("main", "/b");
        (daily.every, daily.keep, daily.keep_monthly) = (Some(DAY), Some(30 * DAY), 12);
        daily.without = vec!["cache".to_owned()];
        daily
    }

    #[test]
    fn an_existing_backup_keeps_what_the_command_does_not_name() {
        let changed = |edit: fn(&mut CreateBackup)| {
            let mut args = CreateBackup::default();
            edit(&mut args);
            schedule_text(&settings(&args, None, Some(&daily())).unwrap())
        };
        assert_eq!(settings(&CreateBackup::default(), None, Some(&daily())).unwrap(), daily());
        let shorter = changed(|it| it.keep = Some(7 * DAY));
        assert_eq!(shorter, "every 1d, keep 7d, keep 12 monthly, without cache");
        assert_eq!(changed(|it| it.keep_monthly = Some(0)), "every 1d, keep 30d, without cache");
        assert_eq!(changed(|it| it.keep_all = true), "every 1d, without cache");
        assert_eq!(changed(|it| it.once = true), "once, keep 30d, keep 12 monthly, without cache");
        assert_eq!(changed(|it| it.all_keyspaces = true), "every 1d, keep 30d, keep 12 monthly");
        assert!(changed(|it| it.without = vec!["a".to_owned()]).ends_with("monthly, without a"));
    }

    #[test]
    fn a_backup_stays_continuous_until_that_is_turned_off() {
        let on = CreateBackup { continuous: true, ..CreateBackup::default() };
        let continuous = settings(&on, None, Some(&daily())).unwrap();
        assert!(schedule_text(&continuous).starts_with("every 1d, continuous, keep 30d"));
        assert!(settings(&CreateBackup::default(), None, Some(&continuous)).unwrap().continuous);
        let off = CreateBackup { no_continuous: true, ..CreateBackup::default() };
        assert_eq!(settings(&off, None, Some(&continuous)).unwrap(), daily());
    }

    #[test]
    fn a_new_backup_needs_a_url() {
        let args = CreateBackup { name: "main".to_owned(), ..CreateBackup::default() };
        assert_eq!(settings(&args, None, None).unwrap_err().exit, Exit::Usage);
        let to = BucketUrl::parse("s3://b/prod").unwrap();
        let single = BackupSettings::new("main", "s3://b/prod");
        assert_eq!(settings(&args, Some(&to), None).unwrap(), single);
    }

    #[test]
    fn a_change_shows_the_old_and_the_new_settings() {
        let once = BackupSettings::new("main", "/b");
        let mut daily = once.clone();
        daily.every = Some(DAY);
        assert_eq!(change_note(&daily, &daily), None);
        let note = change_note(&daily, &once).unwrap();
        assert_eq!(note, r#"backup main was "every 1d" and is now "once""#);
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
