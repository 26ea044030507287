//! Wipes all disks, forms a smaller cluster at the same addresses, and restores it while a node and
//! the command are killed.

use coracle_client::Client;
use coracle_client::admin::{Job, JobKind, OperationState};

use super::extras::Run;
use super::prober::Probers;
use crate::testbed::{Testbed, moves};

/// Nodes and shards of the new cluster. The old one has more of both.
const NODES: usize = 3;
const SHARDS: u32 = 5;

/// Bytes per second of the restore, so that it outlasts the kills.
const RATE: &str = "1MiB";

/// Replaces the cluster `cluster_id` by one restored from a backup. `location` is its URL with the
/// key file, and `source` also names the base. `old` is a client of the lost cluster.
pub(super) async fn recover(
    testbed: &mut Testbed<Run>,
    (location, source): (&str, &str),
    cluster_id: &str,
    old: &Client,
) -> Result<(), String> {
    (0..testbed.cluster.len()).try_for_each(|at| testbed.cluster.destroy(at))?;
    testbed.say("wiped all disks");
    testbed.operator.run(&format!("backup verify {location}")).await?;
    testbed.say("ok: the backup verifies without a cluster");

    // Replaces the harness's own client, so that only the checks depend on an old one.
    testbed.cluster.set_credentials(None)?;
    let clients = [("the old client", old.clone()), ("a new client", testbed.new_client()?)];
    let probers = Probers::start(&clients, testbed.cluster.client());
    form_cluster(testbed, cluster_id).await?;
    let restore = format!("restore {source} --all --rate {RATE} --accept-lost");
    restore_under_kills(testbed, &restore).await?;
    let (refusals, problems) = probers.finish().await?;
    testbed.check(&format!("closed keyspaces served nothing ({refusals} refusals)"), &problems);
    Ok(())
}

async fn form_cluster(testbed: &mut Testbed<Run>, continues: &str) -> Result<(), String> {
    (0..NODES).try_for_each(|at| testbed.cluster.restart(at))?;
    for at in 0..NODES {
        testbed.cluster.wait_listening(at).await?;
    }
    let init = format!("init --nodes {NODES} --shards {SHARDS} --closed --continues {continues}");
    testbed.operator.run(&init).await?;
    for at in 0..NODES {
        testbed.cluster.wait_ready(at).await?;
    }
    moves::disable_balancer(testbed.cluster.client()).await?;
    testbed.say(&format!("formed a closed cluster of {NODES} nodes and {SHARDS} shards"));
    Ok(())
}

async fn restore_under_kills(testbed: &mut Testbed<Run>, restore: &str) -> Result<(), String> {
    let mut command = testbed.operator.spawn(restore)?;
    let has_begun = |job: &Job| job.bytes_done > 0;
    let begun = tokio::select! {
        job = testbed.wait_for_job(JobKind::Restore, "it writes", has_begun) => job,
        () = command.exited() => Err("the command has ended".to_owned()),
    };
    if begun.is_ok() {
        let at = testbed.controller().await?;
        testbed.crash(at).await?;
        testbed.say(&format!("killed the controller, n{}", at + 1));
    }
    command.kill().await?;
    let first = begun?;
    let job = testbed.wait_for_job(JobKind::Restore, "it waits", |job| !job.has_ended()).await?;
    let (done, all) = (job.bytes_done >> 10, job.bytes_all >> 10);
    testbed.say(&format!("killed the command after {done} of {all} KiB"));

    let command = testbed.operator.spawn(restore)?;
    if !testbed.extras.quick {
        let goes_on = |now: &Job| now.bytes_done > job.bytes_done;
        testbed.wait_for_job(JobKind::Restore, "it goes on", goes_on).await?;
        let at = (testbed.controller().await? + 1) % NODES;
        testbed.crash(at).await?;
        testbed.say(&format!("killed n{} during the second run", at + 1));
    }
    command.succeed().await?;
    let last = testbed.wait_for_job(JobKind::Restore, "it ends", Job::has_ended).await?;
    let is_done = (last.id, last.state) == (first.id, OperationState::Done);
    testbed.require("the second run completed the first one's restore", is_done);
    Ok(())
}
