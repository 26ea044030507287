//! Tests nodes that are killed, paused, lost, copied or wiped, or that have a wrong clock.

use std::fs;
use std::time::Duration;

use coracle_server_diagnosis::Problem;
use tokio::time::sleep;

use crate::chaos::doctor::case::{Case, Needs};
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};
use crate::chaos::shell;

/// A pause that outlasts an election, but not the time after which a node counts as isolated.
const SHORT_PAUSE: Duration = Duration::from_millis(1_500);
/// Pauses that cost a leader of all four groups more than ten leaderships, even if one does not.
const PAUSES: usize = 4;

const N3_DOWN: Expected =
    Expected { consequences: &[Problem::UnderReplicated], ..Expected::of(Problem::NodeDown, "n3") };

pub(super) const CASES: &[Case] = &[
    Case {
        name: "killed",
        about: "a node is killed",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected {
            related: &[
                "not_scraped",
                "address_unreachable",
                "round_failing",
                "zone_tolerance_lost",
                "node_unused",
                "keys_locked",
                "region_down",
                "layout_unmet",
                "leaders_away",
                "round_trip_too_long",
                "scale_stalled",
            ],
            ..N3_DOWN
        },
        needs: Needs::Nothing,
        steps: |drill| Box::pin(killed(drill)),
    },
    Case {
        name: "paused",
        about: "a node hangs with its connections open",
        layout: Layout::of(3, Equipment::Plain),
        expected: N3_DOWN,
        needs: Needs::Nothing,
        steps: |drill| Box::pin(paused(drill)),
    },
    Case {
        name: "lost",
        about: "a node is lost with its disk",
        layout: Layout::of(4, Equipment::Plain),
        expected: N3_DOWN,
        needs: Needs::Nothing,
        steps: |drill| Box::pin(lost(drill)),
    },
    Case {
        name: "two-of-five",
        about: "two nodes of five are killed, and with them some shards' quorum",
        layout: Layout::of(5, Equipment::Plain),
        expected: Expected {
            consequences: &[Problem::QuorumLost],
            alert: (Problem::QuorumLost, ""),
            related: &["no_leader", "errors"],
            moves_leaders: false,
            ..Expected::of(Problem::NodeDown, "n1|n3")
        },
        needs: Needs::Nothing,
        steps: |drill| Box::pin(two_killed(drill, [0, N3], "only copy")),
    },
    Case {
        name: "two-of-three",
        about: "two nodes of three are killed",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected {
            consequences: &[Problem::QuorumLost],
            moves_leaders: false,
            ..Expected::of(Problem::Isolated, "n3")
        },
        needs: Needs::Nothing,
        steps: |drill| Box::pin(two_killed(drill, [0, 1], "start nodes that are down")),
    },
    Case {
        name: "copied",
        about: "all nodes are killed, and one starts on a copy of its data directory",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected { moves_leaders: false, ..Expected::of(Problem::OldCopy, "n3") },
        needs: Needs::Nothing,
        steps: |drill| Box::pin(copied(drill)),
    },
    Case {
        name: "wiped",
        about: "all nodes start on empty disks",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected { moves_leaders: false, ..Expected::of(Problem::NotInitialized, "") },
        needs: Needs::Nothing,
        steps: |drill| Box::pin(wiped(drill)),
    },
    Case {
        name: "flapping",
        about: "a node pauses whenever it leads",
        layout: Layout::of(3, Equipment::Plain),
        expected: Expected::of(Problem::LeaderFlapping, "n3"),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(flapping(drill)),
    },
    Case {
        name: "clock",
        about: "a node's clock jumps 2 s ahead",
        layout: Layout::of(3, Equipment::Clocks),
        expected: Expected::of(Problem::ClockSkew, "n3"),
        needs: Needs::Nothing,
        steps: |drill| Box::pin(clock(drill)),
    },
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
    drill.testbed.extras.clocks[N3].set(2)?;
    drill.observe().await?;
    drill.follow_advice("correct the clock");
    drill.testbed.extras.clocks[N3].set(0)
}
