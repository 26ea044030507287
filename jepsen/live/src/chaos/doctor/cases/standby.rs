//! Tests a standby whose follower has stopped. The case's nodes become the standby of a primary
//! with one node.

use std::fs;
use std::time::Duration;

use coracle_server_diagnosis::Problem;
use tokio::time::sleep;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout};
use crate::cluster::process::{Cluster, Setup};

/// Most of the minute that a standby may lack. The clocks cannot let it pass, because the primary's
/// would have to jump too.
const TOLERATED: Duration = Duration::from_secs(55);

pub(super) const CASES: &[Case<Steps>] = &[case(
    "standby-behind",
    "the follower of a standby is killed, and a minute passes",
    Layout::of(3, Equipment::Plain),
    // The testbed's client serves only a primary.
    Expected { moves_leaders: false, ..Expected::of(Problem::StandbyBehind, "") },
    |drill| Box::pin(behind(drill)),
)];

async fn behind(drill: &mut Drill) -> Result<(), String> {
    // The cluster ends as a standby, whose keyspaces and backups are its primary's.
    drill.testbed.has_epilogue = false;
    let (_primary, url) = start_primary(drill).await?;
    let (cluster, operator) = (&mut drill.testbed.cluster, drill.testbed.operator.clone());
    let nodes = cluster.len();
    (0..nodes).try_for_each(|at| cluster.destroy(at))?;
    (0..nodes).try_for_each(|at| cluster.restart(at))?;
    let init = format!("init --nodes {nodes} --shards 3 --standby-of {url} --timeout 60s");
    operator.run(&init).await?;
    let follow = format!("standby follow {url}");
    // Otherwise the diagnosis could be clean before the nodes have looked at the standby's record.
    operator.run(&format!("{follow} --once")).await?;
    let follower = operator.spawn(&follow)?;
    drill.begin().await?;
    follower.kill().await?;
    sleep(TOLERATED).await;
    drill.restart_clock();
    drill.observe().await?;
    drill.follow_advice("keep coracle standby follow running");
    let _follower = operator.spawn(&follow)?;
    drill.check_mended().await
}

/// Returns a primary, and the URL of its continuous backup, which has a base.
async fn start_primary(drill: &Drill) -> Result<(Cluster, String), String> {
    let (extras, operator) = (&drill.testbed.extras, &drill.testbed.operator);
    let (dir, bucket) = (extras.dir.join("primary"), extras.bucket().display().to_string());
    fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let setup = Setup {
        program: Some(operator.program.clone()),
        nodes: 1,
        shards: 1,
        settings: vec![format!("backup.allow={bucket}")],
        dir: Some(dir),
        ..Setup::default()
    };
    let primary = Cluster::start_with(setup).await?;
    let mut operator = operator.clone();
    operator.endpoints = primary.addresses();
    operator.run(&format!("backup create main --to {bucket} --continuous")).await?;
    Ok((primary, format!("{bucket}/main")))
}
