//! Tests copied data directories: restored backups of any age, clones that run alongside their
//! originals, and a whole relocated cluster. A copy lacks what its node acknowledged later. This
//! must not lose an acknowledged write or require an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::topology::ReplicaId;
use tokio::time::Instant;

use super::supervised::{CaseError, Layout, RESUME_MAX, Steps, Supervised, case, inconclusive};
use crate::case::Case;
use crate::machines::shell;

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

const UNLOADED: Layout = Layout { is_loaded: false, ..Layout::PLAIN };

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "restored",
        "a node is restored from a copy taken while it ran",
        Layout::PLAIN,
        |testbed| Box::pin(restored(testbed)),
    ),
    case(
        "forgotten",
        "the same, with one peer down before the restore and the other down after it",
        Layout::PLAIN,
        |testbed| Box::pin(forgotten(testbed)),
    ),
    case(
        "reminded",
        "the same, and the returning peer is killed again as soon as it makes contact",
        Layout::PLAIN,
        |testbed| Box::pin(reminded(testbed)),
    )
    .long(),
    case(
        "older",
        "a node is restored from copies of earlier starts, newest first",
        Layout::PLAIN,
        |testbed| Box::pin(older(testbed)),
    )
    .long(),
    case(
        "reverted",
        "a node's disk is reverted to a volume snapshot",
        Layout { disk_bytes: Some(DISK_BYTES), ..Layout::PLAIN },
        |testbed| Box::pin(reverted(testbed)),
    )
    .long(),
    case("killed", "a node is killed and its directory is moved", Layout::PLAIN, |testbed| {
        Box::pin(killed(testbed))
    })
    .long(),
    case(
        "cloned",
        "clones are started repeatedly alongside their original",
        Layout::PLAIN,
        |testbed| Box::pin(cloned(testbed)),
    )
    .long(),
    case(
        "replaced",
        "a clone runs in place of its original, which then comes back",
        Layout::PLAIN,
        |testbed| Box::pin(replaced(testbed)),
    )
    .long(),
    case(
        "moved",
        "a whole cluster is stopped, copied, and started elsewhere",
        UNLOADED,
        |testbed| Box::pin(moved(testbed, true)),
    )
    .long(),
    case("moved-killed", "the same, after all nodes were killed", UNLOADED, |testbed| {
        Box::pin(moved(testbed, false))
    })
    .long(),
];

fn copy(from: &Path, to: &Path) -> Result<(), CaseError> {
    let words = ["cp", "-a", &from.display().to_string(), &to.display().to_string()];
    shell::run(&words).map(drop).map_err(CaseError::Inconclusive)
}

/// Takes a point-in-time copy of a data directory, like a disk snapshot.
fn snapshot(testbed: &Supervised, at: usize, name: &str) -> Result<PathBuf, CaseError> {
    let to = testbed.operator.file(name);
    testbed.cluster.pause(at, true).map_err(CaseError::Inconclusive)?;
    let copied = copy(testbed.cluster.dir(at), &to);
    testbed.cluster.pause(at, false).map_err(CaseError::Inconclusive)?;
    copied.map(|()| to)
}

/// Kills a node and replaces its data directory with a copy.
fn restore(testbed: &mut Supervised, at: usize, from: &Path) -> Result<(), CaseError> {
    testbed.kill_node(at)?;
    let dir = testbed.cluster.dir(at);
    std::fs::remove_dir_all(dir).map_err(inconclusive)?;
    copy(from, dir)
}

/// Starts the node and checks that the cluster keeps serving and recovers unaided.
async fn check_rejoin(testbed: &mut Supervised, at: usize, when: &str) -> Result<(), CaseError> {
    testbed.start_node(at)?;
    testbed.wait_available(when, RESUME_MAX).await?;
    testbed.check_available(when, DURATION).await?;
    testbed.wait_healthy(when).await
}

/// Like `check_rejoin`, for a node that has forgotten what its replicas `before` had acknowledged.
/// They would mostly catch up unharmed, so only their ids show whether the node has noticed.
async fn check_rebuilt(
    testbed: &mut Supervised,
    at: usize,
    before: &BTreeSet<ReplicaId>,
    when: &str,
) -> Result<(), CaseError> {
    check_rejoin(testbed, at, when).await?;
    let after = replicas(testbed, at).await?;
    let kept: Vec<String> = after.intersection(before).map(|id| format!("replica {id}")).collect();
    testbed.check(&format!("{when}: the replicas that have lost entries are replaced"), &kept);
    Ok(())
}

async fn restored(testbed: &mut Supervised) -> Result<(), CaseError> {
    let taken = snapshot(testbed, 2, "copy")?;
    testbed.run_for(DURATION).await?;
    let before = replicas(testbed, 2).await?;
    restore(testbed, 2, &taken)?;
    check_rebuilt(testbed, 2, &before, "with n3 from a copy").await?;
    // Make the restored node necessary for a majority.
    testbed.kill_node(0)?;
    testbed.wait_available("with n3 from a copy and n1 down", RESUME_MAX).await?;
    testbed.run_for(DURATION).await?;
    testbed.start_node(0)?;
    testbed.wait_healthy("with n1 back").await
}

async fn forgotten(testbed: &mut Supervised) -> Result<(), CaseError> {
    lose_latest_writes(testbed).await?;
    restore_majority(testbed).await
}

/// n1 returns while n2 is paused, and is killed before it can lead. If that contact let n3 rejoin,
/// n2 and n3 would continue without the writes they lack.
async fn reminded(testbed: &mut Supervised) -> Result<(), CaseError> {
    lose_latest_writes(testbed).await?;
    testbed.cluster.pause(1, true).map_err(CaseError::Inconclusive)?;
    testbed.start_node(0)?;
    let began = Instant::now();
    loop {
        let status = testbed.cluster.status(2).await;
        let has_rejoined = status.is_ok_and(|status| status.recovering.is_empty());
        if has_rejoined || began.elapsed() >= CONTACT_MAX {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    testbed.kill_node(0)?;
    testbed.cluster.pause(1, false).map_err(CaseError::Inconclusive)?;
    let took = began.elapsed().as_secs_f64();
    testbed.say(&format!("n1 was up for {took:.1} s"));
    testbed.run_for(2 * DURATION).await?;
    restore_majority(testbed).await
}

/// Leaves the latest acknowledged writes on no running node: n1 is down, and n2 and n3 lack them.
async fn lose_latest_writes(testbed: &mut Supervised) -> Result<(), CaseError> {
    let taken = snapshot(testbed, 2, "copy")?;
    testbed.kill_node(1)?;
    testbed.wait_available("with n2 away", RESUME_MAX).await?;
    // Only n1 and n3 store the writes acknowledged now.
    testbed.run_for(DURATION).await?;
    testbed.kill_node(0)?;
    restore(testbed, 2, &taken)?;
    testbed.start_node(2)?;
    testbed.start_node(1)?;
    // n2 and n3 may refuse requests, but must not start a divergent history.
    testbed.run_for(2 * DURATION).await
}

async fn restore_majority(testbed: &mut Supervised) -> Result<(), CaseError> {
    testbed.start_node(0)?;
    let when = "with all nodes back";
    testbed.wait_available(when, 2 * RESUME_MAX).await?;
    testbed.wait_healthy(when).await
}

async fn older(testbed: &mut Supervised) -> Result<(), CaseError> {
    let mut copies = Vec::new();
    for start in 1..=3 {
        copies.push(snapshot(testbed, 1, &format!("copy-{start}"))?);
        testbed.kill_node(1)?;
        testbed.start_node(1)?;
        testbed.wait_healthy(&format!("after restart {start}")).await?;
    }
    for (number, taken) in copies.iter().enumerate().rev() {
        restore(testbed, 1, taken)?;
        check_rejoin(testbed, 1, &format!("with n2 restored to start {}", number + 1)).await?;
    }
    Ok(())
}

/// A reverted disk looks like one after a power cut: only the peers can detect the loss.
async fn reverted(testbed: &mut Supervised) -> Result<(), CaseError> {
    let taken = testbed.operator.file("volume.img");
    testbed.cluster.pause(2, true).map_err(CaseError::Inconclusive)?;
    let kept = testbed.machines.disks[2].snapshot(&taken);
    testbed.cluster.pause(2, false).map_err(CaseError::Inconclusive)?;
    kept.map_err(CaseError::Inconclusive)?;
    testbed.run_for(DURATION).await?;
    let before = replicas(testbed, 2).await?;
    testbed.kill_node(2)?;
    testbed.machines.disks[2].revert(&taken).map_err(CaseError::Inconclusive)?;
    check_rebuilt(testbed, 2, &before, "with n3's disk reverted").await
}

/// A moved directory lacks nothing, so rollback detection must not trigger and no replica may be
/// recreated.
async fn killed(testbed: &mut Supervised) -> Result<(), CaseError> {
    let before = replicas(testbed, 2).await?;
    testbed.kill_node(2)?;
    let (dir, moved) = (testbed.cluster.dir(2).to_owned(), testbed.operator.file("moved"));
    copy(&dir, &moved)?;
    std::fs::remove_dir_all(&dir)
        .and_then(|()| std::fs::rename(&moved, &dir))
        .map_err(inconclusive)?;
    let when = "with n3 elsewhere";
    check_rejoin(testbed, 2, when).await?;
    let after = replicas(testbed, 2).await?;
    if before != after {
        testbed.violation(format!("{when}: its replicas changed from {before:?} to {after:?}"));
    }
    Ok(())
}

async fn replicas(testbed: &Supervised, at: usize) -> Result<BTreeSet<ReplicaId>, CaseError> {
    let node = testbed.cluster.status(at).await?.node.id;
    let map = testbed.cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    let all = map.shards.iter().flat_map(|shard| &shard.replicas);
    Ok(all.filter(|replica| replica.node == node).map(|replica| replica.id).collect())
}

async fn cloned(testbed: &mut Supervised) -> Result<(), CaseError> {
    for number in 1..=2 {
        let taken = snapshot(testbed, 2, &format!("clone-{number}"))?;
        let clone = testbed.add_clone(taken.clone())?;
        testbed.start_node(clone)?;
        let when = format!("with clone {number} of n3");
        testbed.check_available(&when, CLONE_TIME).await?;
        testbed.wait_available(&when, RESUME_MAX).await?;
        if !taken.join(REFUSED).exists() {
            testbed.violation(format!("{when}: the clone is not refused after {CLONE_TIME:?}"));
        }
        testbed.kill_node(clone)?;
    }
    if testbed.exits(2) > 0 {
        testbed.violation("the original exited while a clone ran".to_owned());
    }
    testbed.kill_node(2)?;
    testbed.start_node(2)?;
    testbed.wait_healthy("with the original restarted").await
}

/// Either duplicate may survive. The other must exit permanently, without affecting the cluster.
async fn replaced(testbed: &mut Supervised) -> Result<(), CaseError> {
    testbed.kill_node(2)?;
    testbed.allow_exit(2);
    let taken = testbed.operator.file("clone");
    copy(testbed.cluster.dir(2), &taken)?;
    let clone = testbed.add_clone(taken)?;
    testbed.start_node(clone)?;
    testbed.wait_available("with a clone in place of n3", RESUME_MAX).await?;
    testbed.wait_healthy("with a clone in place of n3").await?;
    testbed.start_node(2)?;
    let when = "with both n3 and its clone";
    testbed.check_available(when, DUPLICATE_MAX).await?;
    let both = [2, clone].into_iter();
    let ended: Vec<usize> =
        both.filter(|at| testbed.cluster.dir(*at).join(REFUSED).exists()).collect();
    let [ended] = ended[..] else {
        return Err(CaseError::Violation(format!(
            "{when}: {} of the two were refused",
            ended.len()
        )));
    };
    testbed.kill_node(ended)?;
    testbed.wait_healthy("with one of them left").await
}

/// Copies all data directories while no node runs. This is a valid backup, which rollback detection
/// must accept.
async fn moved(testbed: &mut Supervised, graceful: bool) -> Result<(), CaseError> {
    let (client, mut written) = (testbed.cluster.client().clone(), BTreeMap::new());
    for number in 0..KEYS {
        let key = format!("moved-{number}");
        let put = client.put(key.clone(), key.clone()).timeout(RESUME_MAX).await;
        written.insert(key, put.map_err(|error| error.to_string())?.version);
    }
    for at in 0..3 {
        match graceful {
            true => testbed.stop_node(at).await?,
            false => testbed.kill_node(at)?,
        }
    }
    testbed.relocate(copy).await?;
    testbed.start_load().await?;
    let (client, when, mut changed) = (testbed.cluster.client().clone(), "elsewhere", Vec::new());
    for (key, version) in written {
        let read = client.get(key.clone()).timeout(RESUME_MAX).await;
        let read = read.map_err(|error| format!("{when}: cannot read {key}: {error}"))?;
        if read.is_none_or(|entry| entry.version != version || entry.value != key) {
            changed.push(key);
        }
    }
    testbed.check(&format!("{when}: every key has its acknowledged write"), &changed);
    testbed.check_available(when, DURATION).await?;
    testbed.wait_healthy(when).await
}
