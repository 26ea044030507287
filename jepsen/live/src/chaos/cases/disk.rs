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

use super::case::{Case, CaseContext, CaseError, CaseReport};
use super::scenario::{RESUME_MAX, Scenario, ScenarioSetup};
use crate::cluster::operator::Operator;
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

pub(super) const CASES: &[Case] = &[
    Case {
        name: "one-full",
        about: "another program fills a leader's disk: first into the reserve, then completely",
        is_quick: true,
        run: |ctx| Box::pin(run_case(ctx, Files::Encrypted, one_full)),
    },
    Case {
        name: "joins",
        about: "a node joins with less free space than its reserve",
        is_quick: true,
        run: |ctx| Box::pin(run_case(ctx, Files::Plain, joins)),
    },
    Case {
        name: "starts-full",
        about: "a node starts on a full disk, and rotates its storage key",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, Files::Encrypted, starts_full)),
    },
    Case {
        name: "all-full",
        about: "all nodes are killed and start on full disks; one gets free space after the others",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, Files::Plain, all_full)),
    },
    Case {
        name: "load",
        about: "the load fills all disks",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, Files::Plain, load)),
    },
    Case {
        name: "compaction",
        about: "all disks are nearly full, and compactions need more space",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, Files::Encrypted, compaction)),
    },
    Case {
        name: "snapshot",
        about: "a returning node lacks the space for the snapshots it needs",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, Files::Encrypted, snapshot)),
    },
];

/// The kind of a case's data directories.
enum Files {
    Plain,
    Encrypted,
}

fn setup() -> ScenarioSetup {
    // Keep logs short, so that a node that was down needs snapshots.
    let settings = ["storage.log_segment_bytes=2MiB", "storage.log_bytes_target=8MiB"];
    ScenarioSetup {
        nodes: 3,
        disk_bytes: Some(DISK_BYTES),
        settings: settings.map(str::to_owned).to_vec(),
        ..ScenarioSetup::default()
    }
}

async fn run_case(
    ctx: CaseContext,
    files: Files,
    steps: impl AsyncFnOnce(&mut Scenario, &CaseContext) -> Result<(), CaseError>,
) -> Result<CaseReport, CaseError> {
    let mut config = setup();
    if matches!(files, Files::Encrypted) {
        // The key is outside the nodes' disks, so `status` reports no `key_beside_data`.
        config.settings.push(Operator::new(&ctx.program, &ctx.dir).storage_keys()?);
    }
    let mut scenario = Scenario::open(&ctx, &config).await?;
    let result = match scenario.start_load(&ctx).await {
        Ok(()) => steps(&mut scenario, &ctx).await,
        failed => failed,
    };
    scenario.finish(result).await
}

/// Returns the index of the meta group's leader.
async fn leader(scenario: &Scenario) -> Result<usize, CaseError> {
    let leaders = scenario.cluster.leaders().await;
    let meta = leaders.get(&ShardId(0)).ok_or("the meta group has no leader".to_owned())?;
    Ok(meta.at)
}

fn fill(scenario: &mut Scenario, at: usize) -> Result<(), CaseError> {
    scenario.disks[at].fill().map_err(CaseError::Inconclusive)
}

fn leave_free(scenario: &mut Scenario, at: usize, bytes: u64) -> Result<(), CaseError> {
    scenario.disks[at].leave_free(bytes).map_err(CaseError::Inconclusive)
}

/// Frees disk space and checks that the cluster recovers unaided.
async fn free_space(scenario: &mut Scenario, full: &[usize]) -> Result<(), CaseError> {
    for at in full {
        scenario.disks[*at].remove_filler().map_err(CaseError::Inconclusive)?;
    }
    scenario.wait_available("with space freed", RESUME_MAX).await?;
    scenario.wait_healthy("with space freed").await
}

/// Checks that the other nodes serve once they have noticed the full disk.
async fn others_serve(scenario: &mut Scenario, when: &str) -> Result<(), CaseError> {
    scenario.run_for(DETECT_TIME).await?;
    scenario.wait_available(when, RESUME_MAX - DETECT_TIME).await?;
    scenario.check_available(when, DURATION).await
}

async fn one_full(scenario: &mut Scenario, _: &CaseContext) -> Result<(), CaseError> {
    let at = leader(scenario).await?;
    leave_free(scenario, at, LOW_BYTES)?;
    others_serve(scenario, &format!("with n{}'s disk under its reserve", at + 1)).await?;
    scenario.check_reported(at, "disk_full").await?;
    fill(scenario, at)?;
    others_serve(scenario, &format!("with n{}'s disk full", at + 1)).await?;
    free_space(scenario, &[at]).await
}

async fn joins(scenario: &mut Scenario, ctx: &CaseContext) -> Result<(), CaseError> {
    let at = scenario.join(ctx, &ScenarioSetup { disk_bytes: Some(SMALL_BYTES), ..setup() })?;
    scenario.start(at)?;
    scenario.run_for(BALANCE_TIME).await?;
    let id = scenario.cluster.status(at).await?.node.id;
    let map = scenario.cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    if !map.node(id).is_some_and(|node| node.state == NodeState::Active) {
        return Err(CaseError::Inconclusive(format!(
            "n{} has not joined after {BALANCE_TIME:?}",
            at + 1
        )));
    }
    others_serve(scenario, "with a new node under its reserve").await?;
    // Nothing may depend on the new node.
    scenario.kill(at)?;
    others_serve(scenario, "with that node gone").await?;
    scenario.wait_healthy("with that node gone").await
}

async fn starts_full(scenario: &mut Scenario, ctx: &CaseContext) -> Result<(), CaseError> {
    let at = leader(scenario).await?;
    scenario.kill(at)?;
    fill(scenario, at)?;
    let (new, old) = (ctx.dir.join("new.key"), ctx.dir.join("storage.key"));
    std::fs::write(&new, "6b".repeat(32)).map_err(|error| error.to_string())?;
    let keys = format!("--set=storage.keys={},{}", new.display(), old.display());
    scenario.cluster.set_command(at, &ctx.program, vec![keys]);
    let envelope = scenario.cluster.dir(at).join("ENCRYPTION");
    let before = std::fs::read(&envelope).ok();
    scenario.start(at)?;
    others_serve(scenario, &format!("with n{} started on a full disk", at + 1)).await?;
    if std::fs::read(&envelope).ok() == before {
        return Err(CaseError::Violation(format!("n{} has not rotated its key", at + 1)));
    }
    free_space(scenario, &[at]).await
}

async fn all_full(scenario: &mut Scenario, _: &CaseContext) -> Result<(), CaseError> {
    for at in 0..3 {
        fill(scenario, at)?;
    }
    scenario.wait_serving("with all disks full", (true, false), RESUME_MAX).await?;
    for at in 0..3 {
        scenario.kill(at)?;
        // Killing the node may have freed space.
        fill(scenario, at)?;
    }
    for at in 0..3 {
        scenario.start(at)?;
    }
    scenario.run_for(DURATION).await?;
    for at in [0, 2] {
        scenario.disks[at].remove_filler().map_err(CaseError::Inconclusive)?;
    }
    let when = "with space freed on two of three";
    scenario.wait_available(when, RESUME_MAX).await?;
    scenario.check_available(when, DURATION).await?;
    free_space(scenario, &[1]).await
}

async fn load(scenario: &mut Scenario, ctx: &CaseContext) -> Result<(), CaseError> {
    for at in 0..3 {
        leave_free(scenario, at, 160 << 20)?;
    }
    let mut filler = Filler::new(scenario.cluster.client(), ctx);
    let filled = filler.write(u64::MAX).await;
    scenario.note(format!("{} MiB filled the disks", filled.bytes >> 20));
    let when = "with all disks full";
    if !filled.is_full {
        return Err(CaseError::Violation(format!(
            "{when}: no write reported it within {FILL_MAX:?}"
        )));
    }
    // Full nodes shrink their logs, which may end the outage. Another program takes that space.
    scenario.run_for(DURATION).await?;
    for at in 0..3 {
        leave_free(scenario, at, LOW_BYTES)?;
    }
    scenario.wait_serving(when, (true, false), RESUME_MAX).await?;
    for at in 0..3 {
        scenario.check_reported(at, "disk_full").await?;
    }
    scenario.run_for(DURATION).await?;
    scenario.wait_serving(when, (true, false), RESUME_MAX).await?;
    if let Err(error) = filler.delete().await {
        scenario.wrong(format!("{when}: a delete was refused: {error}"));
    }
    free_space(scenario, &[0, 1, 2]).await
}

/// Compacts every replica under load on nearly full disks. Compactions must wait for free space; no
/// node may exit for lack of it.
async fn compaction(scenario: &mut Scenario, ctx: &CaseContext) -> Result<(), CaseError> {
    let mut filler = Filler::new(scenario.cluster.client(), ctx);
    let filled = filler.write(96 << 20).await;
    scenario.note(format!("{} MiB written", filled.bytes >> 20));
    for at in 0..3 {
        leave_free(scenario, at, 8 << 20)?;
    }
    let leaders = scenario.cluster.leaders().await;
    let (admin, mut refused) = (scenario.cluster.client().admin(), 0);
    for at in 0..3 {
        let address = scenario.cluster.address(at).to_owned();
        for shard in leaders.keys() {
            let compacted = tokio::time::timeout(TIMEOUT, admin.compact_shard(&address, *shard));
            refused += usize::from(!matches!(compacted.await, Ok(Ok(_))));
        }
    }
    scenario.note(format!("{refused} of {} compactions did not succeed", 3 * leaders.len()));
    if refused == 0 {
        return Err(CaseError::Inconclusive("all compactions had enough space".to_owned()));
    }
    let when = "with no space to compact";
    scenario.run_for(DURATION).await?;
    scenario.wait_serving(when, (true, false), RESUME_MAX).await?;
    free_space(scenario, &[0, 1, 2]).await?;
    for at in (0..3).filter(|at| scenario.exits(*at) > 0).collect::<Vec<_>>() {
        scenario.wrong(format!("{when}: n{} exited", at + 1));
    }
    Ok(())
}

async fn snapshot(scenario: &mut Scenario, ctx: &CaseContext) -> Result<(), CaseError> {
    let at = leader(scenario).await?;
    scenario.kill(at)?;
    scenario.wait_available("with one node down", RESUME_MAX).await?;
    let filled = Filler::new(scenario.cluster.client(), ctx).write(96 << 20).await;
    scenario.note(format!("{} MiB written meanwhile", filled.bytes >> 20));
    leave_free(scenario, at, 16 << 20)?;
    scenario.start(at)?;
    others_serve(scenario, &format!("with n{} back, without space for snapshots", at + 1)).await?;
    let free = scenario.disks[at].free().map_err(CaseError::Inconclusive)?;
    scenario.note(format!("{} KiB free on that node", free >> 10));
    free_space(scenario, &[at]).await?;
    let sent = moves::metric_sum(&scenario.cluster, SNAPSHOT_BYTES)
        .await
        .map_err(CaseError::Inconclusive)?;
    scenario.note(format!("{} MiB of snapshots were sent", sent >> 20));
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
    fn new(client: &Client, ctx: &CaseContext) -> Filler {
        let noise = StdRng::seed_from_u64(ctx.seed);
        Filler { client: client.clone(), noise, written: 0 }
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
