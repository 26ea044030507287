//! Tests disks filled by the load, another program, compactions or snapshots. While one disk of
//! three is full, the other nodes must serve. Once space is freed, the cluster must recover
//! unaided.
//!
//! A node must not exit because a compaction lacks free space.

use std::time::Duration;

use coracle_client::topology::NodeState;
use coracle_client::{Client, ErrorKind, ShardId};
use futures_util::StreamExt;
use futures_util::stream;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use super::supervised::{CaseError, Layout, RESUME_MAX, Steps, Supervised, case};
use crate::case::Case;
use crate::machines::Hardware;
use crate::testbed::moves::{self, SNAPSHOT_BYTES};

/// Disk size: enough for a node's data in one case and its 64 MiB reserve.
const DISK_BYTES: u64 = 384 << 20;
/// Size of a disk that is below the reserve while empty, so that placement does not consider it
/// full.
const SMALL_BYTES: u64 = 64 << 20;
/// An amount of free space that is above zero but below the reserve.
const LOW_BYTES: u64 = 32 << 20;
/// Time for a node to check its disk and notify its peers.
const DETECT_TIME: Duration = Duration::from_secs(3);
/// Time for which a disk stays full.
const DURATION: Duration = Duration::from_secs(6);
/// Time for the balancer to discover a new node and assign it a replica.
const BALANCE_TIME: Duration = Duration::from_secs(15);
/// Value size, concurrency and timeout of the writes that fill disks.
const VALUE_BYTES: usize = 256 << 10;
const IN_FLIGHT: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for filling a disk; well above the time needed.
const FILL_MAX: Duration = Duration::from_secs(40);

const PLAIN: Layout = Layout {
    disk_bytes: Some(DISK_BYTES),
    // Keep logs short, so that a node that was down needs snapshots.
    settings: &["storage.log_segment_bytes=2MiB", "storage.log_bytes_target=8MiB"],
    ..Layout::PLAIN
};
const ENCRYPTED: Layout = Layout { is_encrypted: true, ..PLAIN };

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "one-full",
        "another program fills a leader's disk: first into the reserve, then completely",
        ENCRYPTED,
        |testbed| Box::pin(one_full(testbed)),
    ),
    case("joins", "a node joins with less free space than its reserve", PLAIN, |testbed| {
        Box::pin(joins(testbed))
    }),
    case(
        "starts-full",
        "a node starts on a full disk, and rotates its storage key",
        ENCRYPTED,
        |testbed| Box::pin(starts_full(testbed)),
    )
    .long(),
    case(
        "all-full",
        "all nodes are killed and start on full disks; one gets free space after the others",
        PLAIN,
        |testbed| Box::pin(all_full(testbed)),
    )
    .long(),
    case("load", "the load fills all disks", PLAIN, |testbed| Box::pin(load(testbed))).long(),
    case(
        "compaction",
        "all disks are nearly full, and compactions need more space",
        ENCRYPTED,
        |testbed| Box::pin(compaction(testbed)),
    )
    .long(),
    case(
        "snapshot",
        "a returning node lacks the space for the snapshots it needs",
        ENCRYPTED,
        |testbed| Box::pin(snapshot(testbed)),
    )
    .long(),
];

/// Returns the index of the meta group's leader.
async fn leader(testbed: &Supervised) -> Result<usize, CaseError> {
    let leaders = testbed.cluster.leaders().await;
    let meta = leaders.get(&ShardId(0)).ok_or("the meta group has no leader".to_owned())?;
    Ok(meta.at)
}

fn fill(testbed: &mut Supervised, at: usize) -> Result<(), CaseError> {
    testbed.machines.disks[at].fill().map_err(CaseError::Inconclusive)
}

fn leave_free(testbed: &mut Supervised, at: usize, bytes: u64) -> Result<(), CaseError> {
    testbed.machines.disks[at].leave_free(bytes).map_err(CaseError::Inconclusive)
}

/// Frees disk space and checks that the cluster recovers unaided.
async fn free_space(testbed: &mut Supervised, full: &[usize]) -> Result<(), CaseError> {
    for at in full {
        testbed.machines.disks[*at].remove_filler().map_err(CaseError::Inconclusive)?;
    }
    testbed.wait_available("with space freed", RESUME_MAX).await?;
    testbed.wait_healthy("with space freed").await
}

/// Checks that the other nodes serve once they have noticed the full disk.
async fn others_serve(testbed: &mut Supervised, when: &str) -> Result<(), CaseError> {
    testbed.run_for(DETECT_TIME).await?;
    testbed.wait_available(when, RESUME_MAX - DETECT_TIME).await?;
    testbed.check_available(when, DURATION).await
}

async fn one_full(testbed: &mut Supervised) -> Result<(), CaseError> {
    let at = leader(testbed).await?;
    leave_free(testbed, at, LOW_BYTES)?;
    others_serve(testbed, &format!("with n{}'s disk under its reserve", at + 1)).await?;
    testbed.check_reported(at, "disk_full").await?;
    fill(testbed, at)?;
    others_serve(testbed, &format!("with n{}'s disk full", at + 1)).await?;
    free_space(testbed, &[at]).await
}

async fn joins(testbed: &mut Supervised) -> Result<(), CaseError> {
    let at = testbed.join(Hardware { disk_bytes: Some(SMALL_BYTES), ..Hardware::default() })?;
    testbed.start_node(at)?;
    testbed.run_for(BALANCE_TIME).await?;
    let id = testbed.cluster.status(at).await?.node.id;
    let map = testbed.cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    if !map.node(id).is_some_and(|node| node.state == NodeState::Active) {
        return Err(CaseError::Inconclusive(format!(
            "n{} has not joined after {BALANCE_TIME:?}",
            at + 1
        )));
    }
    others_serve(testbed, "with a new node under its reserve").await?;
    // Nothing may depend on the new node.
    testbed.kill_node(at)?;
    others_serve(testbed, "with that node gone").await?;
    testbed.wait_healthy("with that node gone").await
}

async fn starts_full(testbed: &mut Supervised) -> Result<(), CaseError> {
    let at = leader(testbed).await?;
    testbed.kill_node(at)?;
    fill(testbed, at)?;
    let (new, old) = (testbed.operator.file("new.key"), testbed.operator.file("storage.key"));
    std::fs::write(&new, "6b".repeat(32)).map_err(|error| error.to_string())?;
    let keys = format!("--set=storage.keys={},{}", new.display(), old.display());
    testbed.cluster.set_command(at, &testbed.operator.program, vec![keys]);
    let envelope = testbed.cluster.dir(at).join("ENCRYPTION");
    let before = std::fs::read(&envelope).ok();
    testbed.start_node(at)?;
    others_serve(testbed, &format!("with n{} started on a full disk", at + 1)).await?;
    if std::fs::read(&envelope).ok() == before {
        return Err(CaseError::Violation(format!("n{} has not rotated its key", at + 1)));
    }
    free_space(testbed, &[at]).await
}

async fn all_full(testbed: &mut Supervised) -> Result<(), CaseError> {
    for at in 0..3 {
        fill(testbed, at)?;
    }
    testbed.wait_serving("with all disks full", (true, false), RESUME_MAX).await?;
    for at in 0..3 {
        testbed.kill_node(at)?;
        // Killing the node may have freed space.
        fill(testbed, at)?;
    }
    for at in 0..3 {
        testbed.start_node(at)?;
    }
    testbed.run_for(DURATION).await?;
    for at in [0, 2] {
        testbed.machines.disks[at].remove_filler().map_err(CaseError::Inconclusive)?;
    }
    let when = "with space freed on two of three";
    testbed.wait_available(when, RESUME_MAX).await?;
    testbed.check_available(when, DURATION).await?;
    free_space(testbed, &[1]).await
}

async fn load(testbed: &mut Supervised) -> Result<(), CaseError> {
    for at in 0..3 {
        leave_free(testbed, at, 160 << 20)?;
    }
    let mut filler = Filler::new(testbed);
    let filled = filler.write(u64::MAX).await;
    testbed.say(&format!("{} MiB filled the disks", filled.bytes >> 20));
    let when = "with all disks full";
    if !filled.is_full {
        return Err(CaseError::Violation(format!(
            "{when}: no write reported it within {FILL_MAX:?}"
        )));
    }
    // Full nodes shrink their logs, which may end the outage. Another program takes that space.
    testbed.run_for(DURATION).await?;
    for at in 0..3 {
        leave_free(testbed, at, LOW_BYTES)?;
    }
    testbed.wait_serving(when, (true, false), RESUME_MAX).await?;
    for at in 0..3 {
        testbed.check_reported(at, "disk_full").await?;
    }
    testbed.run_for(DURATION).await?;
    testbed.wait_serving(when, (true, false), RESUME_MAX).await?;
    if let Err(error) = filler.delete().await {
        testbed.violation(format!("{when}: a delete was refused: {error}"));
    }
    free_space(testbed, &[0, 1, 2]).await
}

/// Compacts every replica under load on nearly full disks. Compactions must wait for free space; no
/// node may exit for lack of it.
async fn compaction(testbed: &mut Supervised) -> Result<(), CaseError> {
    let mut filler = Filler::new(testbed);
    let filled = filler.write(96 << 20).await;
    testbed.say(&format!("{} MiB written", filled.bytes >> 20));
    for at in 0..3 {
        leave_free(testbed, at, 8 << 20)?;
    }
    let leaders = testbed.cluster.leaders().await;
    let (admin, mut refused) = (testbed.cluster.client().admin(), 0);
    for at in 0..3 {
        let address = testbed.cluster.address(at).to_owned();
        for shard in leaders.keys() {
            let compacted = tokio::time::timeout(TIMEOUT, admin.compact_shard(&address, *shard));
            refused += usize::from(!matches!(compacted.await, Ok(Ok(_))));
        }
    }
    testbed.say(&format!("{refused} of {} compactions did not succeed", 3 * leaders.len()));
    if refused == 0 {
        return Err(CaseError::Inconclusive("all compactions had enough space".to_owned()));
    }
    let when = "with no space to compact";
    testbed.run_for(DURATION).await?;
    testbed.wait_serving(when, (true, false), RESUME_MAX).await?;
    free_space(testbed, &[0, 1, 2]).await?;
    for at in (0..3).filter(|at| testbed.exits(*at) > 0).collect::<Vec<_>>() {
        testbed.violation(format!("{when}: n{} exited", at + 1));
    }
    Ok(())
}

async fn snapshot(testbed: &mut Supervised) -> Result<(), CaseError> {
    let at = leader(testbed).await?;
    testbed.kill_node(at)?;
    testbed.wait_available("with one node down", RESUME_MAX).await?;
    let filled = Filler::new(testbed).write(96 << 20).await;
    testbed.say(&format!("{} MiB written meanwhile", filled.bytes >> 20));
    leave_free(testbed, at, 16 << 20)?;
    testbed.start_node(at)?;
    others_serve(testbed, &format!("with n{} back, without space for snapshots", at + 1)).await?;
    let free = testbed.machines.disks[at].free().map_err(CaseError::Inconclusive)?;
    testbed.say(&format!("{} KiB free on that node", free >> 10));
    free_space(testbed, &[at]).await?;
    let sent = moves::metric_sum(&testbed.cluster, SNAPSHOT_BYTES)
        .await
        .map_err(CaseError::Inconclusive)?;
    testbed.say(&format!("{} MiB of snapshots were sent", sent >> 20));
    match sent {
        0 => Err(CaseError::Inconclusive("the node caught up without a snapshot".to_owned())),
        _ => Ok(()),
    }
}

/// Writer of large values.
struct Filler {
    client: Client,
    noise: StdRng,
    written: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Filled {
    bytes: u64,
    /// Whether a write was refused because a disk was full.
    is_full: bool,
}

impl Filler {
    fn new(testbed: &Supervised) -> Filler {
        let noise = StdRng::seed_from_u64(testbed.extras.seed);
        Filler { client: testbed.cluster.client().clone(), noise, written: 0 }
    }

    /// Writes `bytes` bytes, or until the disks are full.
    async fn write(&mut self, bytes: u64) -> Filled {
        let (client, began, mut filled) = (&self.client, Instant::now(), Filled::default());
        let noise = &mut self.noise;
        let writes = (self.written..).map(|number| {
            // Random data, so that it does not compress.
            let mut value = vec![0; VALUE_BYTES];
            noise.fill_bytes(&mut value);
            async move { client.put(format!("filler-{number}"), value).timeout(TIMEOUT).await }
        });
        let mut writes = stream::iter(writes).buffer_unordered(IN_FLIGHT);
        while let Some(written) = writes.next().await {
            self.written += 1;
            match written {
                Ok(_) => filled.bytes += VALUE_BYTES as u64,
                Err(error) => filled.is_full |= error.kind() == ErrorKind::DiskFull,
            }
            if filled.is_full || filled.bytes >= bytes || began.elapsed() >= FILL_MAX {
                break;
            }
        }
        filled
    }

    /// Deletes one of the values.
    async fn delete(&self) -> Result<(), String> {
        let deleted = self.client.delete("filler-0").timeout(TIMEOUT).await;
        deleted.map(drop).map_err(|error| error.to_string())
    }
}
