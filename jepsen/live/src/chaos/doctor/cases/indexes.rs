//! Tests an index that waits for its fill, and one whose fill has stopped.

use std::time::Duration;

use coracle_server_diagnosis::Problem;

use super::disks::LOW_BYTES;
use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout};
use crate::chaos::doctor::writes::fill;

const CREATE: &str = "coracle index create by-key entity --no-wait";
/// Keys whose fill takes about 20 s with one key a step, in which the nodes notice full disks.
const KEYS: u64 = 3_000;
/// Time without a step after which a fill counts as stuck.
const STUCK: Duration = Duration::from_secs(60);

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "index-filling",
        "a closed keyspace gets an index",
        Layout::of(3, Equipment::Plain),
        Expected::of(Problem::IndexFilling, ""),
        |drill| Box::pin(filling(drill)),
    ),
    case(
        "index-stuck",
        "two disks of three are full for a minute during a fill",
        Layout { settings: &["test.index_step_keys=1"], ..Layout::of(3, Equipment::Disks) },
        Expected {
            consequences: &[Problem::IndexStuck],
            alert: (Problem::DiskFull, "n3"),
            moves_leaders: false,
            ..Expected::of(Problem::DiskFull, "n2|n3")
        },
        |drill| Box::pin(stuck(drill)),
    )
    .long(),
];

async fn filling(drill: &mut Drill) -> Result<(), String> {
    let setup = "coracle keyspace create users && coracle keyspace close users";
    drill.testbed.operator.run_line(setup).await?;
    drill.begin().await?;
    drill.testbed.operator.run_line(&format!("{CREATE} -k users")).await?;
    drill.observe().await?;
    drill.follow_advice("until the keyspace is open");
    drill.run_confirmed("coracle keyspace open users").await
}

async fn stuck(drill: &mut Drill) -> Result<(), String> {
    fill(drill.testbed.cluster.client(), KEYS, 1).await?;
    drill.begin().await?;
    drill.testbed.operator.run_line(CREATE).await?;
    drill.testbed.machines.disks[1..].iter().try_for_each(|disk| disk.leave_free(LOW_BYTES))?;
    tokio::time::sleep(STUCK).await;
    drill.restart_clock();
    drill.observe().await?;
    drill.follow_advice("free disk space");
    drill.testbed.machines.disks[1..].iter().try_for_each(|disk| disk.remove_filler())?;
    // Without `--no-wait`, the command ends once the fill has gone on to its end.
    drill.run_confirmed("coracle index create by-key entity").await
}
