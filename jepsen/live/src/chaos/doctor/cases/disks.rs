//! Tests disks that are full, short of capacity, slow, stalled or damaged.

use std::time::Duration;

use coracle_client::ShardId;
use coracle_server_diagnosis::Problem;
use coracle_storage_env::fs::faulty::SeededRng;

use crate::case::Case;
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};
use crate::chaos::doctor::writes::fill;
use crate::machines::disk::{files, flip};

/// Free space below the 64 MiB reserve, at which replicas still follow.
pub(super) const LOW_BYTES: u64 = 48 << 20;
/// Free space that is above twice the reserve, but leaves a disk more than half full.
const SCARCE_BYTES: u64 = 140 << 20;
/// Data that takes more than a tenth of a disk, so that another node would help.
const LARGE_KEYS: u64 = 176;
const LARGE_VALUE_BYTES: usize = 256 << 10;
/// Data that makes up nearly all of a table, and the bits that are flipped in it.
const SMALL_KEYS: u64 = 100;
const SMALL_VALUE_BYTES: usize = 8 << 10;
const BITS: usize = 8;
/// Length of a stall: two of a node's diagnoses, but less than the 20 s after which it exits.
const STALL: Duration = Duration::from_secs(14);

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "disk-full",
        "another program fills a disk, and a spare node exists",
        Layout::of(4, Equipment::Disks),
        Expected::of(Problem::DiskFull, "n3"),
        |drill| Box::pin(one_full(drill)),
    ),
    case(
        "disks-full",
        "two disks of three are full",
        Layout::of(3, Equipment::Disks),
        Expected {
            consequences: &[Problem::WritesRefused],
            alert: (Problem::DiskFull, "n3"),
            moves_leaders: false,
            ..Expected::of(Problem::DiskFull, "n2|n3")
        },
        |drill| Box::pin(two_full(drill)),
    ),
    case(
        "capacity",
        "all disks are fuller than --disk-max",
        Layout::of(3, Equipment::Disks),
        Expected {
            related: &["disk_filling", "waiting_for_space"],
            ..Expected::of(Problem::CapacityLow, "")
        },
        |drill| Box::pin(capacity(drill)),
    ),
    case(
        "disk-slow",
        "a disk's syncs take 400 ms, and a spare node exists",
        Layout::of(4, Equipment::SlowDisk),
        Expected {
            related: &["slow", "replica_stalled", "cpu_starved"],
            ..Expected::of(Problem::DiskSlow, "n3")
        },
        |drill| Box::pin(slow(drill)),
    ),
    case(
        "disk-stalled",
        "a disk finishes no sync for 14 s",
        Layout::of(3, Equipment::SlowDisk),
        Expected { is_brief: true, ..Expected::of(Problem::DiskSlow, "n3") },
        |drill| Box::pin(stalled(drill)),
    ),
    case(
        "bit-flips",
        "bits flip in a table of a running replica",
        Layout::of(3, Equipment::Plain),
        Expected {
            is_brief: true,
            related: &["replicas_differ"],
            ..Expected::of(Problem::ReplicaDamaged, "n3")
        },
        |drill| Box::pin(bit_flips(drill)),
    ),
];

async fn one_full(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.machines.disks[N3].leave_free(LOW_BYTES)?;
    drill.observe().await?;
    drill.run_printed().await
}

async fn two_full(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    drill.testbed.machines.disks[1..].iter().try_for_each(|disk| disk.leave_free(LOW_BYTES))?;
    drill.observe().await?;
    drill.follow_advice("free disk space");
    drill.testbed.machines.disks[1..].iter().try_for_each(|disk| disk.remove_filler())
}

async fn capacity(drill: &mut Drill) -> Result<(), String> {
    fill(drill.testbed.cluster.client(), LARGE_KEYS, LARGE_VALUE_BYTES).await?;
    // On so small a disk, the default limit lies within the reserve.
    drill.testbed.operator.run_line("coracle rebalance set --disk-max 50%").await?;
    drill.begin().await?;
    drill.testbed.machines.disks.iter().try_for_each(|disk| disk.leave_free(SCARCE_BYTES))?;
    drill.observe().await?;
    drill.follow_advice("more of what is short");
    drill.testbed.machines.disks.iter().try_for_each(|disk| disk.remove_filler())
}

async fn slow(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    let _slowness = drill.testbed.machines.backing()?.slow_down();
    drill.observe().await?;
    drill.run_printed().await?;
    drill.check_mended().await
}

async fn stalled(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    let _stall = drill.testbed.machines.backing()?.stall(STALL);
    drill.observe().await?;
    drill.follow_advice("replace it");
    // The runbook's way to replace a disk when no node is spare.
    let spare = drill.testbed.add_spare()?;
    drill.testbed.cluster.restart(spare)?;
    drill.testbed.cluster.wait_ready(spare).await?;
    drill.run_fixes().await
}

async fn bit_flips(drill: &mut Drill) -> Result<(), String> {
    let (client, shard) = (drill.testbed.cluster.client().clone(), ShardId(1));
    let address = drill.testbed.cluster.address(N3).to_owned();
    fill(&client, SMALL_KEYS, SMALL_VALUE_BYTES).await?;
    drill.begin().await?;
    // Ensure that tables exist and that all of them are in use.
    let compacted = client.admin().compact_shard(&address, shard).await;
    compacted.map_err(|error| format!("compact shard {shard}: {error}"))?;
    let groups = drill.testbed.cluster.status(N3).await?.groups;
    let group = groups.iter().find(|group| group.shard == shard).ok_or("n3 lacks the shard")?;
    let folder = drill.testbed.cluster.dir(N3).join(format!("shards/{:016x}", group.replica.0));
    let tables = files(&folder, "sst");
    let largest = tables.iter().max_by_key(|table| table.metadata().map_or(0, |it| it.len()));
    flip(largest.ok_or("n3 has no table")?, BITS, 0, &mut SeededRng::new(1))?;
    // This reads the table, and so fails.
    let _ = client.admin().compact_shard(&address, shard).await;
    drill.observe().await?;
    // The controller rebuilds the replica.
    drill.follow_advice("test the disk");
    Ok(())
}
