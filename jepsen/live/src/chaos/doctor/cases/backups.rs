//! Tests scheduled backups that fail or are never verified, and unfinished restores. The nodes'
//! clocks let the time pass.

use std::fs;
use std::time::Duration;

use coracle_client::EntityRule;
use coracle_client::admin::{
    BeginRestore, OperationId, RestoreKeyspace, RestoreStep, UpdateRestore,
};
use coracle_server_diagnosis::Problem;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout};

const HOUR_S: i64 = 3_600;
const DAY_S: i64 = 24 * HOUR_S;

/// Time without a change log: a few deltas.
const LOG_OFF: Duration = Duration::from_secs(5);

const LAYOUT: Layout = Layout::of(3, Equipment::Clocks);

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "backup-late",
        "the folder of an hourly backup becomes unusable, and two hours pass",
        LAYOUT,
        Expected::of(Problem::BackupLate, ""),
        |drill| Box::pin(late(drill)),
    ),
    case(
        "unverified",
        "a monthly backup is not verified for 15 days",
        // The nodes start in the past, because the verification has the operator's time.
        Layout { clocks_s: -15 * DAY_S, ..LAYOUT },
        Expected::of(Problem::BackupUnverified, ""),
        |drill| Box::pin(unverified(drill)),
    ),
    case(
        "backup-partial",
        "a base is made while the keyspace of a cancelled restore is closed",
        LAYOUT,
        Expected::of(Problem::BackupPartial, ""),
        |drill| Box::pin(partial(drill)),
    ),
    case(
        "backup-behind",
        "the folder of a continuous backup becomes unusable, and five minutes pass",
        LAYOUT,
        Expected::of(Problem::BackupBehind, ""),
        |drill| Box::pin(behind(drill)),
    ),
    case(
        "backup-gap",
        "a change log is off for a while, just after a base was cancelled",
        LAYOUT,
        Expected::of(Problem::BackupGap, ""),
        |drill| Box::pin(gap(drill)),
    ),
    case(
        "restore-paused",
        "a restore is interrupted and forgotten",
        LAYOUT,
        Expected::of(Problem::RestorePaused, ""),
        |drill| Box::pin(paused(drill)),
    ),
];

/// Schedules a backup, and waits for its first base.
async fn schedule(drill: &mut Drill, every: &str) -> Result<(), String> {
    let bucket = drill.testbed.extras.bucket();
    fs::create_dir(&bucket).map_err(|error| format!("{}: {error}", bucket.display()))?;
    drill.placeholders.url = bucket.join("main").display().to_string();
    let line = format!("coracle backup create main --to '{}' --every {every}", bucket.display());
    drill.testbed.operator.run_line(&line).await.map(drop)
}

async fn late(drill: &mut Drill) -> Result<(), String> {
    schedule(drill, "1h").await?;
    let bucket = drill.testbed.extras.bucket();
    let aside = bucket.with_extension("aside");
    let failed = |error: std::io::Error| format!("{}: {error}", bucket.display());
    drill.begin().await?;
    // A file in its place, because a node would create a missing folder.
    fs::rename(&bucket, &aside).and_then(|()| fs::write(&bucket, "")).map_err(failed)?;
    drill.testbed.machines.set_clocks(2 * HOUR_S)?;
    drill.observe().await?;
    drill.follow_advice("remove the cause");
    fs::remove_file(&bucket).and_then(|()| fs::rename(&aside, &bucket)).map_err(failed)?;
    // Skip the pause before the next attempt, which is five minutes at most.
    drill.testbed.machines.set_clocks(2 * HOUR_S + 6 * 60)
}

async fn behind(drill: &mut Drill) -> Result<(), String> {
    schedule(drill, "1d --continuous").await?;
    let bucket = drill.testbed.extras.bucket();
    let aside = bucket.with_extension("aside");
    let failed = |error: std::io::Error| format!("{}: {error}", bucket.display());
    drill.begin().await?;
    fs::rename(&bucket, &aside).and_then(|()| fs::write(&bucket, "")).map_err(failed)?;
    drill.testbed.machines.set_clocks(5 * 60)?;
    drill.observe().await?;
    drill.follow_advice("remove the cause");
    fs::remove_file(&bucket).and_then(|()| fs::rename(&aside, &bucket)).map_err(failed)
}

/// Starts a base and cancels it. The controller then starts no other for a minute.
async fn cancel_base(drill: &mut Drill) -> Result<(), String> {
    let backup = drill.testbed.extras.bucket().join("main");
    let failed = |error: std::io::Error| format!("{}: {error}", backup.display());
    let mut series = fs::read_dir(&backup).map_err(failed)?.flatten();
    let bases = series.find_map(|it| Some(it.path().join("base")).filter(|path| path.is_dir()));
    let (bases, aside) = (bases.ok_or("the backup has no base")?, backup.with_extension("aside"));
    // This keeps the base from ending first. It must be brief: deltas, which find the gap, are
    // written only while the controller sees the latest base.
    fs::rename(&bases, &aside).and_then(|()| fs::write(&bases, "")).map_err(failed)?;
    drill.run_confirmed("coracle backup now main --no-wait").await?;
    let backups = drill.testbed.cluster.client().admin().backups();
    let listed = backups.list().await.map_err(|error| error.to_string())?;
    let id = listed.into_iter().find_map(|it| it.latest).ok_or("the backup has no job")?.id;
    drill.run_confirmed(&format!("coracle operation cancel {id}")).await?;
    fs::remove_file(&bases).and_then(|()| fs::rename(&aside, &bases)).map_err(failed)
}

async fn gap(drill: &mut Drill) -> Result<(), String> {
    schedule(drill, "1d --continuous").await?;
    drill.begin().await?;
    cancel_base(drill).await?;
    drill.run_confirmed("coracle keyspace create cache --change-log off").await?;
    tokio::time::sleep(LOG_OFF).await;
    drill.restart_clock();
    drill.run_confirmed("coracle keyspace set cache --change-log on").await?;
    drill.observe().await?;
    drill.follow_advice("wait for the next base");
    // Skip the pause before that base.
    drill.testbed.machines.set_clocks(6 * 60)
}

async fn unverified(drill: &mut Drill) -> Result<(), String> {
    schedule(drill, "30d").await?;
    drill.begin().await?;
    drill.testbed.machines.set_clocks(0)?;
    drill.observe().await?;
    drill.run_printed().await?;
    drill.run_fixes().await?;
    drill.follow_advice("coracle backup status");
    drill.run_confirmed("coracle backup status").await
}

/// Begins a restore into the new keyspace `copy`, and pauses it.
async fn interrupt_restore(drill: &mut Drill) -> Result<OperationId, String> {
    let backups = drill.testbed.cluster.client().admin().backups();
    let (name, history) = ("copy".to_owned(), Duration::from_secs(60));
    let begin = BeginRestore {
        version: 1,
        fingerprint: "drill".into(),
        keyspaces: vec![RestoreKeyspace { name, entity_rule: EntityRule::Whole, history }],
        fence: 1,
        ..BeginRestore::default()
    };
    let begun = backups.begin_restore(&begin).await.map_err(|error| error.to_string())?;
    let id = begun.job.ok_or("the restore has no job")?.id;
    let (fence, step) = (begin.fence, RestoreStep::Pause);
    let pause = UpdateRestore { id, fence, step, ..UpdateRestore::default() };
    backups.update_restore(&pause).await.map_err(|error| error.to_string())?;
    Ok(id)
}

async fn partial(drill: &mut Drill) -> Result<(), String> {
    schedule(drill, "1d").await?;
    drill.begin().await?;
    let id = interrupt_restore(drill).await?;
    drill.run_confirmed(&format!("coracle operation cancel {id}")).await?;
    drill.run_confirmed("coracle backup now main").await?;
    drill.observe().await?;
    drill.follow_advice("delete or open its keyspaces");
    drill.run_confirmed("coracle keyspace delete copy --yes").await?;
    drill.run_fixes().await
}

async fn paused(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    let id = interrupt_restore(drill).await?;
    drill.observe().await?;
    let cancel = format!("coracle operation cancel {id}");
    drill.follow_advice(&cancel);
    drill.run_confirmed(&cancel).await?;
    drill.run_confirmed("coracle keyspace delete copy --yes").await
}
