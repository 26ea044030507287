//! Takes a backup under faults, and checks that each fault met the unfinished base.
//!
//! The nodes start with the lowest `backup.rate`, so the base outlasts the first faults. Then the
//! bucket is paused, and each node is killed and restarted with a high rate. No upload can end
//! meanwhile, so these kills hit uploaders, and afterwards all uploads hang in their puts.

use std::ops::Range;
use std::time::Duration;

use coracle_client::admin::{Job, JobKind, OperationState};
use coracle_jepsen_check::ledger::contents::version_ms;
use tokio::time::{Instant, sleep};

use super::extras::Run;
use super::load::Load;
use super::s3::S3;
use crate::cluster::operator::now_ms;
use crate::testbed::{Testbed, moves};

/// The nodes' flag at their first start.
pub(super) const SLOW: &str = "--set=backup.rate=64KiB";

/// Time after V by which all checkpoints exist. A job shows progress only for whole files.
const CHECKPOINTS_MS: u64 = 4_000;
/// Time for the client to reconnect to the last restarted node, and for impatient requests to end.
const CALM_DOWN: Duration = Duration::from_secs(2);

/// Starts the continuous backup `main`. Returns the job of its base, and the time in which only the
/// bucket was away.
pub(super) async fn back_up(
    testbed: &mut Testbed<Run>,
    load: &Load,
    to: &str,
    s3: Option<&S3>,
) -> Result<(Job, Option<Range<Instant>>), String> {
    let acknowledged = load.ledgers.highest_version();
    let create = format!("backup create main --to {to} --continuous");
    let mut command = testbed.operator.spawn(&create)?;
    let is_uploading = |job: &Job| {
        job.version != 0
            && (job.bytes_done > 0 || now_ms() > version_ms(job.version) + CHECKPOINTS_MS)
    };
    let base = tokio::select! {
        base = testbed.wait_for_job(JobKind::Backup, "it uploads", is_uploading) => base,
        () = command.exited() => Err("the command has ended".to_owned()),
    };
    command.kill().await?;
    let base = base?;
    testbed.require("V covers all writes before the command", base.version >= acknowledged);
    still_runs(testbed, &base, "killed the command").await?;

    load.set_impatient(true);
    for _ in 0..if testbed.extras.quick { 1 } else { 3 } {
        disturb(testbed, &base).await?;
    }
    let outage = match s3 {
        Some(s3) => Some(pause_bucket(testbed, load, &base, s3).await?),
        None => {
            crash_all(testbed, &[SLOW], Some(&base)).await?;
            crash_all(testbed, &[], None).await?;
            testbed.say("not checked: requests while the bucket is away, which needs --bucket s3");
            None
        }
    };
    if !testbed.extras.quick {
        // Races with the last uploads and the manifest.
        let at = testbed.controller().await?;
        testbed.crash(at).await?;
    }
    let is_done = |job: &Job| job.state == OperationState::Done;
    let done = testbed.wait_for_job(JobKind::Backup, "it is done", is_done).await?;
    let is_same = (done.id, done.version) == (base.id, base.version);
    testbed.require("the base that met the faults is complete", is_same);
    Ok((done, outage))
}

/// Kills the controller, splits a shard, and merges two.
async fn disturb(testbed: &mut Testbed<Run>, base: &Job) -> Result<(), String> {
    let at = testbed.controller().await?;
    testbed.crash(at).await?;
    still_runs(testbed, base, &format!("killed the controller, n{}", at + 1)).await?;

    let client = testbed.cluster.client().clone();
    let shards: Vec<_> = moves::arcs(&client).await?.into_keys().collect();
    let shard = shards[testbed.extras.rng.below(shards.len() as u64) as usize];
    moves::halve(&client, shard).await?;
    still_runs(testbed, base, &format!("split shard {shard}")).await?;

    let mut ring: Vec<_> = moves::arcs(&client).await?.into_iter().collect();
    ring.sort_unstable_by_key(|(_, arc)| *arc);
    let first = testbed.extras.rng.below(ring.len() as u64 - 1) as usize;
    let (left, right) = (ring[first].0, ring[first + 1].0);
    moves::merge(&client, left, right).await?;
    still_runs(testbed, base, &format!("merged shards {left} and {right}")).await
}

/// Pauses the bucket, kills all nodes in turn, and keeps it paused while nothing else happens.
async fn pause_bucket(
    testbed: &mut Testbed<Run>,
    load: &Load,
    base: &Job,
    s3: &S3,
) -> Result<Range<Instant>, String> {
    s3.pause(true)?;
    still_runs(testbed, base, "paused the bucket").await?;
    crash_all(testbed, &[], Some(base)).await?;
    load.set_impatient(false);
    sleep(CALM_DOWN).await;
    let began = Instant::now();
    sleep(Duration::from_secs(if testbed.extras.quick { 5 } else { 20 })).await;
    let outage = began..Instant::now();
    still_runs(testbed, base, "left the uploads waiting for the bucket").await?;
    s3.pause(false)?;
    Ok(outage)
}

/// Kills each node in turn, and restarts it with `flags`. The base `during` must outlast that.
async fn crash_all(
    testbed: &mut Testbed<Run>,
    flags: &[&str],
    during: Option<&Job>,
) -> Result<(), String> {
    for at in 0..testbed.cluster.len() {
        let flags = flags.iter().map(ToString::to_string).collect();
        testbed.cluster.set_command(at, &testbed.operator.program, flags);
        testbed.crash(at).await?;
        if let Some(base) = during {
            still_runs(testbed, base, &format!("killed n{}", at + 1)).await?;
        }
    }
    Ok(())
}

/// Fails unless the base still has its version and an arc to upload after a fault.
async fn still_runs(testbed: &Testbed<Run>, base: &Job, fault: &str) -> Result<(), String> {
    let job = testbed.wait_for_job(JobKind::Backup, "it is listed", |_| true).await?;
    if job.has_ended() || job.version != base.version || job.parts_done >= job.parts_all {
        return Err(format!("{fault}, but base {} no longer uploads: {job:?}", base.version));
    }
    let (done, all, kib) = (job.parts_done, job.parts_all, job.bytes_done >> 10);
    testbed.say(&format!("{fault}; the base has {done} of {all} arcs, {kib} KiB"));
    Ok(())
}
