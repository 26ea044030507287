//! Tests scheduled backups that fail or are never verified. The nodes' clocks let the time pass.

use std::fs;

use coracle_server_diagnosis::Problem;

use crate::chaos::doctor::case::{Case, Needs};
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::testbed::{Equipment, Layout};

const HOUR_S: i64 = 3_600;
const DAY_S: i64 = 24 * HOUR_S;

const LAYOUT: Layout = Layout::of(3, Equipment::Clocks);

pub(super) const CASES: &[Case] = &[
    Case {
        name: "backup-late",
        about: "the folder of an hourly backup becomes unusable, and two hours pass",
        layout: LAYOUT,
        expected: Expected::of(Problem::BackupLate, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(late(drill)),
    },
    Case {
        name: "unverified",
        about: "a monthly backup is not verified for 15 days",
        // The nodes start in the past, because the verification has the operator's time.
        layout: Layout { clocks_s: -15 * DAY_S, ..LAYOUT },
        expected: Expected::of(Problem::BackupUnverified, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(unverified(drill)),
    },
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
    drill.testbed.extras.set_clocks(2 * HOUR_S)?;
    drill.observe().await?;
    drill.follow_advice("remove the cause");
    fs::remove_file(&bucket).and_then(|()| fs::rename(&aside, &bucket)).map_err(failed)?;
    // Skip the pause before the next attempt, which is five minutes at most.
    drill.testbed.extras.set_clocks(2 * HOUR_S + 6 * 60)
}

async fn unverified(drill: &mut Drill) -> Result<(), String> {
    schedule(drill, "30d").await?;
    drill.begin().await?;
    drill.testbed.extras.set_clocks(0)?;
    drill.observe().await?;
    drill.run_printed().await?;
    drill.run_fixes().await?;
    drill.follow_advice("coracle backup status");
    drill.run_confirmed("coracle backup status").await
}
