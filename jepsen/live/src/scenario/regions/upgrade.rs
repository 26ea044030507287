//! Upgrades three distant nodes of the previous release under load, and then gives them their
//! regions, their round trip and a layout. No request may fail.
//!
//! Until a node names its region, the relays take all its peers for distant, which they are.

use std::path::Path;
use std::time::Duration;

use super::extras::{Links, REGIONS, region_flags, start_nodes};
use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::checked_load::CheckedLoad;

/// Runs the scenario, and returns whether it passed.
pub(super) async fn run(
    operator: Operator,
    previous: &Path,
    round_trip: Duration,
) -> Result<bool, String> {
    let (nodes, program) = (REGIONS.len(), Some(previous.to_owned()));
    let flags = vec![manual_timeouts(round_trip); nodes];
    let setup = Setup { program, nodes, flags, ..Setup::default() };
    let mut testbed = start_nodes(operator, round_trip, setup).await?;
    testbed.operator.run(&format!("init --nodes {nodes} --shards 2")).await?;
    for at in 0..nodes {
        testbed.cluster.wait_ready(at).await?;
    }
    // The map of these nodes names no round trip, so their clients need longer timeouts too.
    let builder = testbed.builder_in(REGIONS[1]).operation_timeout(testbed.load_shape().deadline);
    let builder = builder.attempt_timeout(Duration::from_secs(1) + round_trip * 6);
    let client = builder.connect().await.map_err(|error| error.to_string())?;
    let load = CheckedLoad::start(&client, testbed.load_shape()).await?;
    let steps = run_phases(&mut testbed, &load).await;
    testbed.stop_load(load).await;
    Ok(testbed.finish(steps).await)
}

/// Returns the flags with which a node without `--round-trip` works at that distance.
fn manual_timeouts(round_trip: Duration) -> Vec<String> {
    let heartbeat_ms = 100 + round_trip.as_millis() * 6 / 5;
    vec![
        format!("--set=raft.heartbeat_interval={heartbeat_ms}ms"),
        format!("--set=raft.election_timeout_min={}ms", heartbeat_ms * 5 / 2),
        format!("--set=raft.election_timeout_max={}ms", heartbeat_ms * 5),
    ]
}

async fn run_phases(testbed: &mut Testbed<Links>, load: &CheckedLoad) -> Result<(), String> {
    let round_trip = testbed.extras.round_trip;
    let upgrade = restart_all(testbed, |_| manual_timeouts(round_trip));
    load.run_phase("rolling upgrade", upgrade).await?;
    load.run_phase("finalize", testbed.operator.run("upgrade finalize --yes")).await?;
    let spread = restart_all(testbed, |at| region_flags(at, round_trip));
    load.run_phase("name the regions", spread).await?;
    let set = format!("ring set default --regions {} --voters 3 --yes", REGIONS.join(","));
    load.run_phase("set a layout", async {
        testbed.operator.run(&set).await?;
        testbed.wait_for_leaders_in(REGIONS[0]).await
    })
    .await
}

/// Restarts one node after the other with the program under test.
async fn restart_all(
    testbed: &mut Testbed<Links>,
    flags_of: impl Fn(usize) -> Vec<String>,
) -> Result<(), String> {
    let program = testbed.operator.program.clone();
    for at in 0..testbed.cluster.len() {
        let mut flags = flags_of(at);
        flags.push(testbed.extras.advertise[at].clone());
        testbed.restart_as(at, &program, flags).await?;
    }
    Ok(())
}
