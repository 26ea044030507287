//! Tests copied data directories: restored backups of any age, clones that run alongside their
//! originals, and a whole relocated cluster. A copy lacks what its node acknowledged later. This
//! must not lose an acknowledged write or require an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::topology::ReplicaId;
use tokio::time::Instant;

use super::case::{Case, CaseContext, CaseError, CaseReport};
use super::scenario::{RESUME_MAX, Scenario, ScenarioSetup, inconclusive};
use crate::chaos::shell;

/// Duration of the load between taking a copy and using it.
const DURATION: Duration = Duration::from_secs(3);
/// Time for which the supervisor keeps restarting a clone.
const CLONE_TIME: Duration = Duration::from_secs(9);
/// Time within which a node trusts a peer, if it ever does.
const CONTACT_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
/// Time within which one of two duplicates must exit permanently, even if their start counts are
/// equal.
const DUPLICATE_MAX: Duration = Duration::from_secs(30);
/// Marker file in a data directory from which a node refuses to start again.
const REFUSED: &str = "REFUSED";
/// Size of disks that are reverted: enough for a node's data in one case.
const DISK_BYTES: u64 = 384 << 20;
/// Number of keys in the relocated cluster.
const KEYS: usize = 300;

pub(super) const CASES: &[Case] = &[
    Case {
        name: "restored",
        about: "a node is restored from a copy taken while it ran",
        is_quick: true,
        run: |ctx| Box::pin(run_case(ctx, restored)),
    },
    Case {
        name: "forgotten",
        about: "the same, with one peer down before the restore and the other down after it",
        is_quick: true,
        run: |ctx| Box::pin(run_case(ctx, forgotten)),
    },
    Case {
        name: "reminded",
        about: "the same, and the returning peer is killed again as soon as it makes contact",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, reminded)),
    },
    Case {
        name: "older",
        about: "a node is restored from copies of earlier starts, newest first",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, older)),
    },
    Case {
        name: "reverted",
        about: "a node's disk is reverted to a volume snapshot",
        is_quick: false,
        run: |ctx| {
            let disk_bytes = Some(DISK_BYTES);
            Box::pin(run_case_with(ctx, ScenarioSetup { disk_bytes, ..setup() }, reverted))
        },
    },
    Case {
        name: "killed",
        about: "a node is killed and its directory is moved",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, killed)),
    },
    Case {
        name: "cloned",
        about: "clones are started repeatedly alongside their original",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, cloned)),
    },
    Case {
        name: "replaced",
        about: "a clone runs in place of its original, which then comes back",
        is_quick: false,
        run: |ctx| Box::pin(run_case(ctx, replaced)),
    },
    Case {
        name: "moved",
        about: "a whole cluster is stopped, copied, and started elsewhere",
        is_quick: false,
        run: |ctx| Box::pin(moved(ctx, true)),
    },
    Case {
        name: "moved-killed",
        about: "the same, after all nodes were killed",
        is_quick: false,
        run: |ctx| Box::pin(moved(ctx, false)),
    },
];

fn setup() -> ScenarioSetup {
    ScenarioSetup { nodes: 3, ..ScenarioSetup::default() }
}

async fn run_case(
    ctx: CaseContext,
    steps: impl AsyncFnOnce(&mut Scenario) -> Result<(), CaseError>,
) -> Result<CaseReport, CaseError> {
    run_case_with(ctx, setup(), steps).await
}

async fn run_case_with(
    ctx: CaseContext,
    setup: ScenarioSetup,
    steps: impl AsyncFnOnce(&mut Scenario) -> Result<(), CaseError>,
) -> Result<CaseReport, CaseError> {
    let mut scenario = Scenario::open(&ctx, &setup).await?;
    let result = match scenario.start_load(&ctx).await {
        Ok(()) => steps(&mut scenario).await,
        failed => failed,
    };
    scenario.finish(result).await
}

fn copy(from: &Path, to: &Path) -> Result<(), CaseError> {
    let words = ["cp", "-a", &from.display().to_string(), &to.display().to_string()];
    shell::run(&words).map(drop).map_err(CaseError::Inconclusive)
}

/// Takes a point-in-time copy of a data directory, like a disk snapshot.
fn snapshot(scenario: &Scenario, at: usize, name: &str) -> Result<PathBuf, CaseError> {
    let to = scenario.dir.join(name);
    scenario.cluster.pause(at, true).map_err(CaseError::Inconclusive)?;
    let copied = copy(scenario.cluster.dir(at), &to);
    scenario.cluster.pause(at, false).map_err(CaseError::Inconclusive)?;
    copied.map(|()| to)
}

/// Kills a node and replaces its data directory with a copy.
fn restore(scenario: &mut Scenario, at: usize, from: &Path) -> Result<(), CaseError> {
    scenario.kill(at)?;
    let dir = scenario.cluster.dir(at);
    std::fs::remove_dir_all(dir).map_err(inconclusive)?;
    copy(from, dir)
}

/// Starts the node and checks that the cluster keeps serving and recovers unaided.
async fn check_rejoin(scenario: &mut Scenario, at: usize, when: &str) -> Result<(), CaseError> {
    scenario.start(at)?;
    scenario.wait_available(when, RESUME_MAX).await?;
    scenario.check_available(when, DURATION).await?;
    scenario.wait_healthy(when).await
}

async fn restored(scenario: &mut Scenario) -> Result<(), CaseError> {
    let taken = snapshot(scenario, 2, "copy")?;
    scenario.run_for(DURATION).await?;
    restore(scenario, 2, &taken)?;
    check_rejoin(scenario, 2, "with n3 from a copy").await?;
    // Make the restored node necessary for a majority.
    scenario.kill(0)?;
    scenario.wait_available("with n3 from a copy and n1 down", RESUME_MAX).await?;
    scenario.run_for(DURATION).await?;
    scenario.start(0)?;
    scenario.wait_healthy("with n1 back").await
}

async fn forgotten(scenario: &mut Scenario) -> Result<(), CaseError> {
    lose_latest_writes(scenario).await?;
    restore_majority(scenario).await
}

/// n1 returns while n2 is paused, and is killed before it can lead. If that contact let n3 rejoin,
/// n2 and n3 would continue without the writes they lack.
async fn reminded(scenario: &mut Scenario) -> Result<(), CaseError> {
    lose_latest_writes(scenario).await?;
    scenario.cluster.pause(1, true).map_err(CaseError::Inconclusive)?;
    scenario.start(0)?;
    let began = Instant::now();
    loop {
        let status = scenario.cluster.status(2).await;
        let has_rejoined = status.is_ok_and(|status| status.recovering.is_empty());
        if has_rejoined || began.elapsed() >= CONTACT_MAX {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    scenario.kill(0)?;
    scenario.cluster.pause(1, false).map_err(CaseError::Inconclusive)?;
    let took = began.elapsed().as_secs_f64();
    scenario.note(format!("n1 was up for {took:.1} s"));
    scenario.run_for(2 * DURATION).await?;
    restore_majority(scenario).await
}

/// Leaves the latest acknowledged writes on no running node: n1 is down, and n2 and n3 lack them.
async fn lose_latest_writes(scenario: &mut Scenario) -> Result<(), CaseError> {
    let taken = snapshot(scenario, 2, "copy")?;
    scenario.kill(1)?;
    scenario.wait_available("with n2 away", RESUME_MAX).await?;
    // Only n1 and n3 store the writes acknowledged now.
    scenario.run_for(DURATION).await?;
    scenario.kill(0)?;
    restore(scenario, 2, &taken)?;
    scenario.start(2)?;
    scenario.start(1)?;
    // n2 and n3 may refuse requests, but must not start a divergent history.
    scenario.run_for(2 * DURATION).await
}

async fn restore_majority(scenario: &mut Scenario) -> Result<(), CaseError> {
    scenario.start(0)?;
    let when = "with all nodes back";
    scenario.wait_available(when, 2 * RESUME_MAX).await?;
    scenario.wait_healthy(when).await
}

async fn older(scenario: &mut Scenario) -> Result<(), CaseError> {
    let mut copies = Vec::new();
    for start in 1..=3 {
        copies.push(snapshot(scenario, 1, &format!("copy-{start}"))?);
        scenario.kill(1)?;
        scenario.start(1)?;
        scenario.wait_healthy(&format!("after restart {start}")).await?;
    }
    for (number, taken) in copies.iter().enumerate().rev() {
        restore(scenario, 1, taken)?;
        check_rejoin(scenario, 1, &format!("with n2 restored to start {}", number + 1)).await?;
    }
    Ok(())
}

/// A reverted disk looks like one after a power cut: only the peers can detect the loss.
async fn reverted(scenario: &mut Scenario) -> Result<(), CaseError> {
    let taken = scenario.dir.join("volume.img");
    scenario.cluster.pause(2, true).map_err(CaseError::Inconclusive)?;
    let kept = scenario.disks[2].snapshot(&taken);
    scenario.cluster.pause(2, false).map_err(CaseError::Inconclusive)?;
    kept.map_err(CaseError::Inconclusive)?;
    scenario.run_for(DURATION).await?;
    scenario.kill(2)?;
    scenario.disks[2].revert(&taken).map_err(CaseError::Inconclusive)?;
    check_rejoin(scenario, 2, "with n3's disk reverted").await
}

/// A moved directory lacks nothing, so rollback detection must not trigger and no replica may be
/// recreated.
async fn killed(scenario: &mut Scenario) -> Result<(), CaseError> {
    let before = replicas(scenario, 2).await?;
    scenario.kill(2)?;
    let (dir, moved) = (scenario.cluster.dir(2).to_owned(), scenario.dir.join("moved"));
    copy(&dir, &moved)?;
    std::fs::remove_dir_all(&dir)
        .and_then(|()| std::fs::rename(&moved, &dir))
        .map_err(inconclusive)?;
    let when = "with n3 elsewhere";
    check_rejoin(scenario, 2, when).await?;
    let after = replicas(scenario, 2).await?;
    if before != after {
        scenario.wrong(format!("{when}: its replicas changed from {before:?} to {after:?}"));
    }
    Ok(())
}

async fn replicas(scenario: &Scenario, at: usize) -> Result<BTreeSet<ReplicaId>, CaseError> {
    let node = scenario.cluster.status(at).await?.node.id;
    let map = scenario.cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    let all = map.shards.iter().flat_map(|shard| &shard.replicas);
    Ok(all.filter(|replica| replica.node == node).map(|replica| replica.id).collect())
}

async fn cloned(scenario: &mut Scenario) -> Result<(), CaseError> {
    for number in 1..=2 {
        let taken = snapshot(scenario, 2, &format!("clone-{number}"))?;
        let clone = scenario.add_clone(taken.clone());
        scenario.start(clone)?;
        let when = format!("with clone {number} of n3");
        scenario.check_available(&when, CLONE_TIME).await?;
        scenario.wait_available(&when, RESUME_MAX).await?;
        if !taken.join(REFUSED).exists() {
            scenario.wrong(format!("{when}: the clone is not refused after {CLONE_TIME:?}"));
        }
        scenario.kill(clone)?;
    }
    if scenario.exits(2) > 0 {
        scenario.wrong("the original exited while a clone ran");
    }
    scenario.kill(2)?;
    scenario.start(2)?;
    scenario.wait_healthy("with the original restarted").await
}

/// Either duplicate may survive. The other must exit permanently, without affecting the cluster.
async fn replaced(scenario: &mut Scenario) -> Result<(), CaseError> {
    scenario.kill(2)?;
    scenario.allow_exit(2);
    let taken = scenario.dir.join("clone");
    copy(scenario.cluster.dir(2), &taken)?;
    let clone = scenario.add_clone(taken);
    scenario.start(clone)?;
    scenario.wait_available("with a clone in place of n3", RESUME_MAX).await?;
    scenario.wait_healthy("with a clone in place of n3").await?;
    scenario.start(2)?;
    let when = "with both n3 and its clone";
    scenario.check_available(when, DUPLICATE_MAX).await?;
    let both = [2, clone].into_iter();
    let ended: Vec<usize> =
        both.filter(|at| scenario.cluster.dir(*at).join(REFUSED).exists()).collect();
    let [ended] = ended[..] else {
        return Err(CaseError::Violation(format!(
            "{when}: {} of the two were refused",
            ended.len()
        )));
    };
    scenario.kill(ended)?;
    scenario.wait_healthy("with one of them left").await
}

/// Copies all data directories while no node runs. This is a valid backup, which rollback detection
/// must accept.
async fn moved(ctx: CaseContext, graceful: bool) -> Result<CaseReport, CaseError> {
    // Use a sibling directory, because logs are collected at a fixed depth.
    let dir = ctx.dir.with_extension("before");
    let before = CaseContext { dir, program: ctx.program.clone(), ..ctx };
    std::fs::create_dir(&before.dir).map_err(inconclusive)?;
    let mut scenario = Scenario::open(&before, &setup()).await?;
    let (client, mut written) = (scenario.cluster.client().clone(), BTreeMap::new());
    for number in 0..KEYS {
        let key = format!("moved-{number}");
        let put = client.put(key.clone(), key.clone()).timeout(RESUME_MAX).await;
        written.insert(key, put.map_err(|error| error.to_string())?.version);
    }
    let mut copies = Vec::new();
    for at in 0..3 {
        match graceful {
            true => scenario.stop(at).await?,
            false => scenario.kill(at)?,
        }
    }
    for at in 0..3 {
        copies.push(ctx.dir.join(format!("copy-{}", at + 1)));
        copy(scenario.cluster.dir(at), &copies[at])?;
    }
    let report = scenario.finish(Ok(())).await?;
    if !report.wrong.is_empty() {
        return Ok(report);
    }
    let mut scenario = Scenario::open(&ctx, &ScenarioSetup { copies, ..setup() }).await?;
    let result = async {
        scenario.start_load(&ctx).await?;
        let (client, when) = (scenario.cluster.client().clone(), "elsewhere");
        for (key, version) in written {
            let read = client.get(key.clone()).timeout(RESUME_MAX).await;
            let read = read.map_err(|error| format!("{when}: cannot read {key}: {error}"))?;
            if read.is_none_or(|entry| entry.version != version || entry.value != key) {
                scenario.wrong(format!("{when}: {key} differs from the acknowledged write"));
            }
        }
        scenario.check_available(when, DURATION).await?;
        scenario.wait_healthy(when).await
    };
    let result = result.await;
    scenario.finish(result).await
}
