//! Tests a cut between two rings, a mislabelled node, and a ring that no backup covers.

use std::fs;

use coracle_client::NodeId;
use coracle_server_diagnosis::Problem;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout};
use crate::testbed::{CONTROLLER_TIMEOUT, until};

/// Index of n6, the last node of the ring `us`.
const N6: usize = 5;

const LAYOUT: Layout = Layout { has_regions: true, ..Layout::of(3, Equipment::Plain) };

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "cut-rings",
        "the link between the regions of two rings is cut",
        LAYOUT,
        Expected {
            alert: (Problem::ControllerUnreachable, ""),
            related: &["controller_unreachable"],
            moves_leaders: false,
            ..Expected::of(Problem::RegionDown, "")
        },
        |drill| Box::pin(cut(drill)),
    ),
    case(
        "replica-abroad",
        "a node restarts with a region that its ring does not name",
        LAYOUT,
        Expected::of(Problem::ReplicaAbroad, ""),
        |drill| Box::pin(abroad(drill)),
    ),
    case(
        "ring-without-backup",
        "only one of two rings gets a backup",
        LAYOUT,
        Expected::of(Problem::RingWithoutBackup, ""),
        |drill| Box::pin(without_backup(drill)),
    ),
];

fn region_flag(region: &str) -> Vec<String> {
    vec![format!("--region={region}")]
}

/// Adds n4 to n6 in iad, and the ring `us` with a keyspace on them.
async fn add_ring(drill: &mut Drill) -> Result<(), String> {
    let testbed = &mut drill.testbed;
    testbed.operator.run_line("coracle ring set --regions fra --yes").await?;
    for _ in 0..3 {
        testbed.cluster.add_as(&drill.inputs.program, region_flag("iad")).await?;
    }
    drill.last_ring = "us";
    let line = "coracle ring create us --regions iad --shards 3 --yes";
    testbed.operator.run_line(line).await?;
    testbed.operator.run_line("coracle keyspace create users-us --ring us").await.map(drop)
}

/// Gives rings a backup. Every case ends with one for each, since the epilogue backs up only `us`.
async fn back_up(drill: &Drill, rings: &[&str]) -> Result<(), String> {
    let bucket = drill.testbed.extras.bucket();
    fs::create_dir_all(&bucket).map_err(|error| format!("{}: {error}", bucket.display()))?;
    for ring in rings {
        let to = bucket.display();
        let line = format!("coracle backup create {ring} --ring {ring} --to '{to}' --every 1d");
        let create = async || drill.testbed.operator.run_line(&line).await;
        until("the controller reaches the ring", CONTROLLER_TIMEOUT, create).await?;
    }
    Ok(())
}

/// Lets n1 to n3 drop the traffic of these nodes only.
async fn cut_from(drill: &Drill, nodes: &[NodeId]) -> Result<(), String> {
    let cluster = &drill.testbed.cluster;
    for at in 0..LAYOUT.nodes {
        let injected = cluster.client().admin().inject_fault(cluster.address(at), nodes).await;
        injected.map_err(|error| format!("change the links of n{}: {error}", at + 1))?;
    }
    Ok(())
}

async fn cut(drill: &mut Drill) -> Result<(), String> {
    add_ring(drill).await?;
    drill.begin().await?;
    cut_from(drill, &[4, 5, 6].map(NodeId)).await?;
    drill.observe().await?;
    drill.follow_advice("repair the network");
    cut_from(drill, &[]).await?;
    back_up(drill, &["default", "us"]).await
}

async fn abroad(drill: &mut Drill) -> Result<(), String> {
    add_ring(drill).await?;
    drill.begin().await?;
    drill.testbed.restart_as(N6, &drill.inputs.program, region_flag("ams")).await?;
    drill.restart_clock();
    drill.observe().await?;
    drill.check_evidence("on n6 in ams").await?;
    drill.follow_advice("its true --region");
    drill.testbed.restart_as(N6, &drill.inputs.program, region_flag("iad")).await?;
    back_up(drill, &["default", "us"]).await
}

async fn without_backup(drill: &mut Drill) -> Result<(), String> {
    add_ring(drill).await?;
    drill.begin().await?;
    back_up(drill, &["default"]).await?;
    drill.restart_clock();
    drill.observe().await?;
    drill.follow_advice("--ring us");
    back_up(drill, &["us"]).await
}
