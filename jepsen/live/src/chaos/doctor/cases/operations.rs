//! Tests operations and upgrades that an operator has begun, but that do not finish.

use std::time::Duration;

use coracle_client::NodeId;
use coracle_client::admin::{Control, OperationId};
use coracle_client::topology::NodeState;
use coracle_server_diagnosis::Problem;
use tokio::time::{Instant, sleep};

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};

/// Time after which a paused operation counts as forgotten, with a margin.
const FORGOTTEN_S: i64 = 2 * 3_600;
/// Deadline for the controller to notice that a node has come or gone.
const NOTICED_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(500);
/// Index of n4, the spare node.
const N4: usize = 3;
/// Makes a move take about 3 s. Moves of empty shards would otherwise end before a pause.
const SLOW_MOVES: &[&str] = &["test.hold_steps=200ms"];

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "no-spare",
        "the only spare node is lost during a decommission",
        Layout { settings: SLOW_MOVES, ..Layout::of(4, Equipment::Plain) },
        Expected::of(Problem::RebalanceStalled, ""),
        |drill| Box::pin(no_spare(drill)),
    ),
    case(
        "forgotten",
        "a rebalance is paused, and two hours pass",
        Layout { settings: SLOW_MOVES, ..Layout::of(3, Equipment::Clocks) },
        Expected::of(Problem::OperationStuck, ""),
        |drill| Box::pin(forgotten(drill)),
    ),
    case(
        "half-upgraded",
        "one node claims the next minor version",
        Layout::of(3, Equipment::Plain),
        Expected { related: &["settings_differ"], ..Expected::of(Problem::VersionMismatch, "") },
        |drill| Box::pin(half_upgraded(drill)),
    ),
    case(
        "old-release",
        "a node of the release before joins an upgraded cluster that is not finalized",
        Layout { is_old: true, ..Layout::of(3, Equipment::Plain) },
        Expected::of(Problem::VersionMismatch, ""),
        |drill| Box::pin(old_release(drill)),
    ),
];

async fn no_spare(drill: &mut Drill) -> Result<(), String> {
    drill.testbed.operator.run_line("coracle rebalance set --moves-at-a-time 1").await?;
    drill.begin().await?;
    // Without a spare node, the decommission would be refused.
    drill.testbed.operator.run_line("coracle node decommission n3").await?;
    let id = pause(drill).await?;
    drill.testbed.cluster.destroy(N4)?;
    let (admin, deadline) = (drill.testbed.cluster.client().admin(), Instant::now() + NOTICED_MAX);
    // The controller refuses until it misses the node.
    while let Err(error) = admin.mark_gone(NodeId(4)).await {
        if Instant::now() >= deadline {
            return Err(format!("cannot declare n4 gone: {error}"));
        }
        sleep(POLL).await;
    }
    drill.restart_clock();
    drill.testbed.operator.run_line(&format!("coracle rebalance resume {id}")).await?;
    drill.observe().await?;
    drill.run_printed().await
}

async fn forgotten(drill: &mut Drill) -> Result<(), String> {
    drill.testbed.operator.run_line("coracle rebalance set --automatic off").await?;
    drill.testbed.operator.run_line("coracle rebalance set --moves-at-a-time 1").await?;
    add_n4(drill).await?;
    drill.begin().await?;
    drill.testbed.operator.run_line("coracle rebalance apply --yes").await?;
    let id = pause(drill).await?;
    drill.testbed.machines.set_clocks(FORGOTTEN_S)?;
    drill.observe().await?;
    drill.run_printed().await?;
    // In this runbook, 7 is the operation. Its second move has just begun, and takes seconds.
    drill.placeholders.shard = id.to_string();
    drill.run_fixes().await
}

/// Pauses the only operation, and returns its id.
async fn pause(drill: &Drill) -> Result<OperationId, String> {
    let admin = drill.testbed.cluster.client().admin();
    let paused = admin.control(None, Control::Pause).await;
    paused.map(|operation| operation.id).map_err(|error| format!("pause the operation: {error}"))
}

/// Starts a fourth node, and waits until it can take replicas.
async fn add_n4(drill: &mut Drill) -> Result<(), String> {
    let at = drill.testbed.add_spare()?;
    drill.testbed.cluster.restart(at)?;
    let (admin, deadline) = (drill.testbed.cluster.client().admin(), Instant::now() + NOTICED_MAX);
    loop {
        let map = admin.map().await.map_err(|error| error.to_string())?;
        if map.node(NodeId(4)).is_some_and(|node| node.state == NodeState::Active) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("n4 has not joined within {NOTICED_MAX:?}"));
        }
        sleep(POLL).await;
    }
}

async fn half_upgraded(drill: &mut Drill) -> Result<(), String> {
    let minor =
        env!("CARGO_PKG_VERSION_MINOR").parse::<u64>().map_err(|error| error.to_string())?;
    let next = format!("--set=test.version={}.{}.0", env!("CARGO_PKG_VERSION_MAJOR"), minor + 1);
    let program = drill.inputs.program.clone();
    drill.begin().await?;
    drill.testbed.restart_as(N3, &program, vec![next.clone()]).await?;
    drill.observe().await?;
    drill.follow_advice("finish the upgrade");
    for at in drill.testbed.others(N3) {
        drill.testbed.restart_as(at, &program, vec![next.clone()]).await?;
    }
    Ok(())
}

async fn old_release(drill: &mut Drill) -> Result<(), String> {
    let old = drill.inputs.from.clone().ok_or("there is no release before")?;
    for at in 0..drill.testbed.cluster.len() {
        drill.testbed.restart_as(at, &drill.inputs.program, Vec::new()).await?;
    }
    drill.begin().await?;
    let at = drill.testbed.add_spare()?;
    drill.testbed.cluster.set_command(at, &old, Vec::new());
    drill.testbed.cluster.restart(at)?;
    drill.observe().await?;
    drill.follow_advice("finish the upgrade");
    drill.testbed.restart_as(at, &drill.inputs.program, Vec::new()).await
}
