//! Tests operations and upgrades that an operator has begun, but that do not finish.

use coracle_client::NodeId;
use coracle_client::admin::Control;
use coracle_server::diagnosis::Problem;

use crate::chaos::doctor::case::{Case, Needs};
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};

/// Time after which a paused operation counts as forgotten, with a margin.
const FORGOTTEN_S: i64 = 2 * 3_600;

pub(super) const CASES: &[Case] = &[
    Case {
        name: "no-spare",
        about: "a node is decommissioned although no other can take its replicas",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::RebalanceStalled, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(no_spare(drill)),
    },
    Case {
        name: "forgotten",
        about: "a decommission is paused, and two hours pass",
        // Moves of empty shards would end before the pause.
        layout: Layout { settings: &["test.hold_steps=200ms"], ..Layout::of(4, Equipment::Clocks) },
        expected: Expected::of(Problem::OperationStuck, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(forgotten(drill)),
    },
    Case {
        name: "half-upgraded",
        about: "one node claims the next minor version",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::VersionMismatch, ""),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(half_upgraded(drill)),
    },
    Case {
        name: "old-release",
        about: "a node of the release before joins",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::VersionMismatch, ""),
        needs: Needs::OldRelease,
        steps: |drill| Box::pin(old_release(drill)),
    },
];

async fn no_spare(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.operator.run("coracle node decommission n3").await?;
    drill.observe().await?;
    drill.run_printed().await
}

async fn forgotten(drill: &mut Drill) -> Result<(), String> {
    drill.testbed.operator.run("coracle rebalance set --moves-at-a-time 1").await?;
    drill.begin().await?;
    let admin = drill.testbed.cluster.client().admin();
    let (_, operation) = admin.decommission(NodeId(3)).await.map_err(|error| error.to_string())?;
    let id = operation.ok_or("the decommission has no operation")?.id;
    admin.control(Some(id), Control::Pause).await.map_err(|error| format!("pause it: {error}"))?;
    drill.testbed.machines.set_clocks(FORGOTTEN_S)?;
    drill.observe().await?;
    drill.run_printed().await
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
    drill.begin().await?;
    let at = drill.testbed.add_machine()?;
    drill.testbed.cluster.set_command(at, &old, Vec::new());
    drill.testbed.cluster.restart(at)?;
    drill.observe().await?;
    drill.follow_advice("finish the upgrade");
    drill.testbed.restart_as(at, &drill.inputs.program, Vec::new()).await
}
