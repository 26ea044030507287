//! Tests a partition, a cut link, a link that is too slow for the writes or drops large packets,
//! and name servers that are down.

use coracle_server_diagnosis::Problem;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};
use crate::chaos::doctor::writes::{Burst, Flood};
use crate::machines::net::Direction;

/// Writes of 320 KiB a second, and a fifth of that as bandwidth: the lag reaches 10 s after 13 s.
const WRITES: Burst = Burst { puts: 1, keys: 16, value_bytes: 32 << 10 };
const KILOBITS: u32 = 500;

const LAYOUT: Layout = Layout::of(3, Equipment::Network);

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "partitioned",
        "a node is cut off from its peers, but not from clients",
        LAYOUT,
        // The majority cannot tell this from a crash, but the node itself can.
        Expected {
            consequences: &[Problem::UnderReplicated],
            alert: (Problem::Isolated, "n3"),
            related: &["isolated"],
            ..Expected::of(Problem::NodeDown, "n3")
        },
        |drill| Box::pin(partitioned(drill)),
    ),
    case(
        "cut-link",
        "two nodes cannot reach each other, but both reach the third",
        LAYOUT,
        Expected::of(Problem::NetworkSlow, "n3"),
        |drill| Box::pin(cut_link(drill)),
    ),
    case(
        "thin-link",
        "a follower's link carries a fifth of the writes",
        LAYOUT,
        Expected::of(Problem::ReplicaLagging, "n3"),
        |drill| Box::pin(thin_link(drill)),
    ),
    case(
        "large-packets",
        "packets of over 1,400 bytes vanish on their way to the leader",
        LAYOUT,
        Expected {
            consequences: &[Problem::UnderReplicated],
            alert: (Problem::Isolated, "n3"),
            ..Expected::of(Problem::NodeDown, "n3")
        },
        |drill| Box::pin(large_packets(drill)),
    ),
    case(
        "name-servers",
        "a node restarts while one of two name servers is down, and then while both are",
        Layout::of(3, Equipment::Names),
        Expected { moves_leaders: false, ..Expected::of(Problem::Isolated, "n3") },
        |drill| Box::pin(name_servers(drill)),
    ),
];

async fn partitioned(drill: &mut Drill) -> Result<(), String> {
    let net = drill.testbed.machines.net()?;
    drill.begin().await?;
    net.cut(N3, &drill.testbed.others(N3), Direction::Both)?;
    drill.observe().await?;
    drill.follow_advice("repair its network");
    net.heal(N3)
}

async fn cut_link(drill: &mut Drill) -> Result<(), String> {
    let net = drill.testbed.machines.net()?;
    // The harder situation: the controller is at one end of the link.
    drill.testbed.cluster.lead_all(0).await?;
    drill.begin().await?;
    net.cut(N3, &[0], Direction::Both)?;
    drill.observe().await?;
    drill.follow_advice("repair the network");
    drill.run_fixes().await?;
    net.heal(N3)?;
    drill.run_confirmed("coracle node undrain n3").await
}

async fn thin_link(drill: &mut Drill) -> Result<(), String> {
    let net = drill.testbed.machines.net()?;
    drill.testbed.cluster.lead_all(0).await?;
    let _flood = Flood::start(drill.testbed.cluster.client(), WRITES);
    drill.begin().await?;
    net.slow_inbound(N3, Some(KILOBITS))?;
    drill.observe().await?;
    drill.follow_advice("check its load, disk and network");
    net.slow_inbound(N3, None)?;
    drill.check_mended().await
}

async fn large_packets(drill: &mut Drill) -> Result<(), String> {
    let net = drill.testbed.machines.net()?;
    drill.testbed.cluster.lead_all(N3).await?;
    drill.begin().await?;
    net.lose_large(N3, &drill.testbed.others(N3), 1_400)?;
    drill.observe().await?;
    drill.check_evidence("check the MTU").await?;
    let put = drill.testbed.cluster.client().put("large", vec![0_u8; 4_000]).await;
    put.map_err(|error| format!("the other nodes take no large write: {error}"))?;
    drill.follow_advice("repair its network");
    net.heal(N3)
}

async fn name_servers(drill: &mut Drill) -> Result<(), String> {
    drill.testbed.extras.silence_name_servers(1)?;
    drill.testbed.restart(N3).await?;
    drill.begin().await?;
    drill.testbed.extras.silence_name_servers(2)?;
    drill.testbed.cluster.terminate(N3).await?;
    drill.testbed.cluster.restart(N3)?;
    drill.restart_clock();
    drill.observe().await?;
    drill.check_evidence("the name server does not answer").await?;
    drill.follow_advice("repair the network");
    drill.testbed.extras.silence_name_servers(0)
}
