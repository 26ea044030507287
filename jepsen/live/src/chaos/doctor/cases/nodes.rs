//! Tests nodes that are killed, paused, lost, copied or wiped, or that have a wrong clock.

use std::fs;
use std::time::Duration;

use coracle_server_diagnosis::Problem;
use tokio::time::sleep;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};
use crate::machines::shell;

/// A pause that outlasts an election, but not the time after which a node counts as isolated.
const SHORT_PAUSE: Duration = Duration::from_millis(1_500);
/// Pauses that cost a leader of all four groups more than ten leaderships, even if one does not.
const PAUSES: usize = 4;

const N3_DOWN: Expected =
    Expected { consequences: &[Problem::UnderReplicated], ..Expected::of(Problem::NodeDown, "n3") };

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "killed",
        "a node is killed",
        Layout::of(3, Equipment::Plain),
        Expected {
            related: &[
                "not_scraped",
                "address_unreachable",
                "round_failing",
                "zone_tolerance_lost",
                "node_unused",
                "keys_locked",
                "layout_unmet",
                "leaders_away",
                "round_trip_too_long",
                "scale_stalled",
            ],
            ..N3_DOWN
        },
        |drill| Box::pin(killed(drill)),
    ),
    case(
        "paused",
        "a node hangs with its connections open",
        Layout::of(3, Equipment::Plain),
        N3_DOWN,
        |drill| Box::pin(paused(drill)),
    ),
    case(
        "lost",
        "a node is lost with its disk",
        Layout::of(4, Equipment::Plain),
        N3_DOWN,
        |drill| Box::pin(lost(drill)),
    ),
    case(
        "two-of-five",
        "two nodes of five are killed, and with them some shards' quorum",
        Layout::of(5, Equipment::Plain),
        Expected {
            consequences: &[Problem::QuorumLost],
            alert: (Problem::QuorumLost, ""),
            related: &["no_leader", "errors"],
            moves_leaders: false,
            ..Expected::of(Problem::NodeDown, "n1|n3")
        },
        |drill| Box::pin(two_killed(drill, [0, N3], "only copy")),
    ),
    case(
        "two-of-three",
        "two nodes of three are killed",
        Layout::of(3, Equipment::Plain),
        Expected {
            consequences: &[Problem::QuorumLost],
            moves_leaders: false,
            ..Expected::of(Problem::Isolated, "n3")
        },
        |drill| Box::pin(two_killed(drill, [0, 1], "start nodes that are down")),
    ),
    case(
        "copied",
        "all nodes are killed, and one starts on a copy of its data directory",
        Layout::of(3, Equipment::Plain),
        Expected { moves_leaders: false, ..Expected::of(Problem::OldCopy, "n3") },
        |drill| Box::pin(copied(drill)),
    ),
    case(
        "wiped",
        "all nodes start on empty disks",
        Layout::of(3, Equipment::Plain),
        Expected { moves_leaders: false, ..Expected::of(Problem::NotInitialized, "") },
        |drill| Box::pin(wiped(drill)),
    ),
    case(
        "flapping",
        "a node pauses whenever it leads",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::LeaderFlapping, "n3"),
        |drill| Box::pin(flapping(drill)),
    ),
    case(
        "clock",
        "a node's clock jumps 2 s ahead",
        Layout::of(3, Equipment::Clocks),
        Expected::of(Problem::ClockSkew, "n3"),
        |drill| Box::pin(clock(drill)),
    ),
];

async fn killed(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.cluster.kill(N3)?;
    drill.observe().await?;
    drill.follow_advice("start n3");
    drill.testbed.cluster.restart(N3)
}

async fn paused(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.cluster.pause(N3, true)?;
    drill.observe().await?;
    drill.follow_advice("start n3");
    drill.testbed.cluster.kill(N3)?;
    drill.testbed.cluster.restart(N3)
}

async fn lost(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.cluster.destroy(N3)?;
    drill.observe().await?;
    drill.follow_advice("coracle node gone n3");
    drill.run_confirmed("coracle node gone n3").await
}

async fn two_killed(drill: &mut Drill, nodes: [usize; 2], advice: &str) -> Result<(), String> {
    drill.begin().await?;
    nodes.into_iter().try_for_each(|at| drill.testbed.cluster.kill(at))?;
    drill.observe().await?;
    drill.follow_advice(advice);
    nodes.into_iter().try_for_each(|at| drill.testbed.cluster.restart(at))
}

async fn copied(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    let cluster = &mut drill.testbed.cluster;
    (0..cluster.len()).try_for_each(|at| cluster.kill(at))?;
    let (dir, original) = (cluster.dir(N3).to_owned(), cluster.dir(N3).with_extension("original"));
    fs::rename(&dir, &original).map_err(|error| format!("{}: {error}", dir.display()))?;
    shell::run(&["cp", "-a", &original.display().to_string(), &dir.display().to_string()])?;
    cluster.restart(N3)?;
    drill.observe().await?;
    drill.follow_advice("start nodes that are down");
    drill.testbed.others(N3).into_iter().try_for_each(|at| drill.testbed.cluster.restart(at))
}

async fn wiped(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    let cluster = &mut drill.testbed.cluster;
    (0..cluster.len()).try_for_each(|at| cluster.destroy(at))?;
    (0..cluster.len()).try_for_each(|at| cluster.restart(at))?;
    drill.observe().await?;
    drill.run_printed().await
}

async fn flapping(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    for _ in 0..PAUSES {
        let cluster = &drill.testbed.cluster;
        cluster.lead_all(N3).await?;
        cluster.pause(N3, true)?;
        sleep(SHORT_PAUSE).await;
        cluster.pause(N3, false)?;
    }
    drill.observe().await?;
    drill.follow_advice("pauses");
    drill.run_fixes().await?;
    // The repair of its machine. Without a restart, the node counts the losses for five minutes.
    drill.testbed.restart(N3).await?;
    drill.run_confirmed("coracle node undrain n3").await
}

async fn clock(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.machines.clocks[N3].set(2)?;
    drill.observe().await?;
    drill.follow_advice("correct the clock");
    drill.testbed.machines.clocks[N3].set(0)
}
