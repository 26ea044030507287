//! Tests copied data directories: restored backups of any age, clones that run alongside their
//! originals, and a whole relocated cluster. A copy lacks what its node acknowledged later. This
//! must not lose an acknowledged write or require an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::topology::ReplicaId;
use tokio::time::Instant;

use super::scene::{BACK_MAX, Opening, Scene, untried};
use super::{Broke, Case, Room, Shown};
use crate::chaos::shell;

/// Duration of the load between taking a copy and using it.
const LASTS: Duration = Duration::from_secs(3);
/// Time for which the supervisor keeps restarting a clone.
const CLONED: Duration = Duration::from_secs(9);
/// Time within which a node trusts a peer, if it ever does.
const HEARD: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
/// Time within which one of two duplicates must exit permanently, even if their start counts are
/// equal.
const ONE_LEFT: Duration = Duration::from_secs(30);
/// Marker file in a data directory from which a node refuses to start again.
const REFUSED: &str = "REFUSED";
/// Size of disks that are reverted: enough for a node's data in one case.
const DISK_BYTES: u64 = 384 << 20;
/// Number of keys in the relocated cluster.
const KEYS: usize = 300;

pub(super) const CASES: &[Case] = &[
    Case {
        name: "restored",
        what: "a node is restored from a copy taken while it ran",
        is_quick: true,
        play: |room| Box::pin(play(room, restored)),
    },
    Case {
        name: "forgotten",
        what: "the same, with one peer down before the restore and the other down after it",
        is_quick: true,
        play: |room| Box::pin(play(room, forgotten)),
    },
    Case {
        name: "reminded",
        what: "the same, and the returning peer is killed again as soon as it makes contact",
        is_quick: false,
        play: |room| Box::pin(play(room, reminded)),
    },
    Case {
        name: "older",
        what: "a node is restored from copies of earlier starts, newest first",
        is_quick: false,
        play: |room| Box::pin(play(room, older)),
    },
    Case {
        name: "reverted",
        what: "a node's disk is reverted to a volume snapshot",
        is_quick: false,
        play: |room| {
            let disk_bytes = Some(DISK_BYTES);
            Box::pin(play_on(room, Opening { disk_bytes, ..opening() }, reverted))
        },
    },
    Case {
        name: "killed",
        what: "a node is killed and its directory is moved",
        is_quick: false,
        play: |room| Box::pin(play(room, killed)),
    },
    Case {
        name: "cloned",
        what: "clones are started repeatedly alongside their original",
        is_quick: false,
        play: |room| Box::pin(play(room, cloned)),
    },
    Case {
        name: "replaced",
        what: "a clone runs in place of its original, which then comes back",
        is_quick: false,
        play: |room| Box::pin(play(room, replaced)),
    },
    Case {
        name: "moved",
        what: "a whole cluster is stopped, copied, and started elsewhere",
        is_quick: false,
        play: |room| Box::pin(moved(room, true)),
    },
    Case {
        name: "moved-killed",
        what: "the same, after all nodes were killed",
        is_quick: false,
        play: |room| Box::pin(moved(room, false)),
    },
];

fn opening() -> Opening {
    Opening { nodes: 3, ..Opening::default() }
}

async fn play(
    room: Room,
    steps: impl AsyncFnOnce(&mut Scene) -> Result<(), Broke>,
) -> Result<Shown, Broke> {
    play_on(room, opening(), steps).await
}

async fn play_on(
    room: Room,
    opening: Opening,
    steps: impl AsyncFnOnce(&mut Scene) -> Result<(), Broke>,
) -> Result<Shown, Broke> {
    let mut scene = Scene::open(&room, &opening).await?;
    let played = match scene.load(&room).await {
        Ok(()) => steps(&mut scene).await,
        broke => broke,
    };
    scene.end(played).await
}

fn copy(from: &Path, to: &Path) -> Result<(), Broke> {
    let words = ["cp", "-a", &from.display().to_string(), &to.display().to_string()];
    shell::run(&words).map(drop).map_err(Broke::Untried)
}

/// Takes a point-in-time copy of a data directory, like a disk snapshot.
fn snapshot(scene: &Scene, at: usize, name: &str) -> Result<PathBuf, Broke> {
    let to = scene.dir.join(name);
    scene.cluster.pause(at, true).map_err(Broke::Untried)?;
    let copied = copy(scene.cluster.dir(at), &to);
    scene.cluster.pause(at, false).map_err(Broke::Untried)?;
    copied.map(|()| to)
}

/// Kills a node and replaces its data directory with a copy.
fn restore(scene: &mut Scene, at: usize, from: &Path) -> Result<(), Broke> {
    scene.kill(at)?;
    let dir = scene.cluster.dir(at);
    std::fs::remove_dir_all(dir).map_err(untried)?;
    copy(from, dir)
}

/// Starts the node and checks that the cluster keeps serving and recovers unaided.
async fn comes_back(scene: &mut Scene, at: usize, when: &str) -> Result<(), Broke> {
    scene.start(at)?;
    scene.flows(when, BACK_MAX).await?;
    scene.go_on(when, LASTS).await?;
    scene.well(when).await
}

async fn restored(scene: &mut Scene) -> Result<(), Broke> {
    let taken = snapshot(scene, 2, "copy")?;
    scene.pass(LASTS).await?;
    restore(scene, 2, &taken)?;
    comes_back(scene, 2, "with n3 from a copy").await?;
    // Make the restored node necessary for a majority.
    scene.kill(0)?;
    scene.flows("with n3 from a copy and n1 down", BACK_MAX).await?;
    scene.pass(LASTS).await?;
    scene.start(0)?;
    scene.well("with n1 back").await
}

async fn forgotten(scene: &mut Scene) -> Result<(), Broke> {
    forget(scene).await?;
    remember(scene).await
}

/// n1 returns while n2 is paused, and is killed before it can lead. If that contact let n3 rejoin,
/// n2 and n3 would continue without the writes they lack.
async fn reminded(scene: &mut Scene) -> Result<(), Broke> {
    forget(scene).await?;
    scene.cluster.pause(1, true).map_err(Broke::Untried)?;
    scene.start(0)?;
    let began = Instant::now();
    loop {
        let status = scene.cluster.status(2).await;
        let takes_part = status.is_ok_and(|status| status.recovering.is_empty());
        if takes_part || began.elapsed() >= HEARD {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    scene.kill(0)?;
    scene.cluster.pause(1, false).map_err(Broke::Untried)?;
    let took = began.elapsed().as_secs_f64();
    scene.tell(format!("n1 was up for {took:.1} s"));
    scene.pass(2 * LASTS).await?;
    remember(scene).await
}

/// Leaves the latest acknowledged writes on no running node: n1 is down, and n2 and n3 lack them.
async fn forget(scene: &mut Scene) -> Result<(), Broke> {
    let taken = snapshot(scene, 2, "copy")?;
    scene.kill(1)?;
    scene.flows("with n2 away", BACK_MAX).await?;
    // Only n1 and n3 store the writes acknowledged now.
    scene.pass(LASTS).await?;
    scene.kill(0)?;
    restore(scene, 2, &taken)?;
    scene.start(2)?;
    scene.start(1)?;
    // n2 and n3 may refuse requests, but must not start a divergent history.
    scene.pass(2 * LASTS).await
}

async fn remember(scene: &mut Scene) -> Result<(), Broke> {
    scene.start(0)?;
    let when = "with all nodes back";
    scene.flows(when, 2 * BACK_MAX).await?;
    scene.well(when).await
}

async fn older(scene: &mut Scene) -> Result<(), Broke> {
    let mut copies = Vec::new();
    for start in 1..=3 {
        copies.push(snapshot(scene, 1, &format!("copy-{start}"))?);
        scene.kill(1)?;
        scene.start(1)?;
        scene.well(&format!("after restart {start}")).await?;
    }
    for (number, taken) in copies.iter().enumerate().rev() {
        restore(scene, 1, taken)?;
        comes_back(scene, 1, &format!("with n2 restored to start {}", number + 1)).await?;
    }
    Ok(())
}

/// A reverted disk looks like one after a power cut: only the peers can detect the loss.
async fn reverted(scene: &mut Scene) -> Result<(), Broke> {
    let taken = scene.dir.join("volume.img");
    scene.cluster.pause(2, true).map_err(Broke::Untried)?;
    let kept = scene.disks[2].snapshot(&taken);
    scene.cluster.pause(2, false).map_err(Broke::Untried)?;
    kept.map_err(Broke::Untried)?;
    scene.pass(LASTS).await?;
    scene.kill(2)?;
    scene.disks[2].revert(&taken).map_err(Broke::Untried)?;
    comes_back(scene, 2, "with n3's disk reverted").await
}

/// A moved directory lacks nothing, so rollback detection must not trigger and no replica may be
/// recreated.
async fn killed(scene: &mut Scene) -> Result<(), Broke> {
    let before = replicas(scene, 2).await?;
    scene.kill(2)?;
    let (dir, moved) = (scene.cluster.dir(2).to_owned(), scene.dir.join("moved"));
    copy(&dir, &moved)?;
    std::fs::remove_dir_all(&dir).and_then(|()| std::fs::rename(&moved, &dir)).map_err(untried)?;
    let when = "with n3 elsewhere";
    comes_back(scene, 2, when).await?;
    let after = replicas(scene, 2).await?;
    if before != after {
        scene.wrong(format!("{when}: its replicas changed from {before:?} to {after:?}"));
    }
    Ok(())
}

async fn replicas(scene: &Scene, at: usize) -> Result<BTreeSet<ReplicaId>, Broke> {
    let node = scene.cluster.status(at).await?.node.id;
    let map = scene.cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    let all = map.shards.iter().flat_map(|shard| &shard.replicas);
    Ok(all.filter(|replica| replica.node == node).map(|replica| replica.id).collect())
}

async fn cloned(scene: &mut Scene) -> Result<(), Broke> {
    for number in 1..=2 {
        let taken = snapshot(scene, 2, &format!("clone-{number}"))?;
        let clone = scene.add_clone(taken.clone());
        scene.start(clone)?;
        let when = format!("with clone {number} of n3");
        scene.go_on(&when, CLONED).await?;
        scene.flows(&when, BACK_MAX).await?;
        if !taken.join(REFUSED).exists() {
            scene.wrong(format!("{when}: the clone is not refused after {CLONED:?}"));
        }
        scene.kill(clone)?;
    }
    if scene.ends(2) > 0 {
        scene.wrong("the original exited while a clone ran");
    }
    scene.kill(2)?;
    scene.start(2)?;
    scene.well("with the original restarted").await
}

/// Either duplicate may survive. The other must exit permanently, without affecting the cluster.
async fn replaced(scene: &mut Scene) -> Result<(), Broke> {
    scene.kill(2)?;
    scene.may_end(2);
    let taken = scene.dir.join("clone");
    copy(scene.cluster.dir(2), &taken)?;
    let clone = scene.add_clone(taken);
    scene.start(clone)?;
    scene.flows("with a clone in place of n3", BACK_MAX).await?;
    scene.well("with a clone in place of n3").await?;
    scene.start(2)?;
    let when = "with both n3 and its clone";
    scene.go_on(when, ONE_LEFT).await?;
    let both = [2, clone].into_iter();
    let ended: Vec<usize> =
        both.filter(|at| scene.cluster.dir(*at).join(REFUSED).exists()).collect();
    let [ended] = ended[..] else {
        return Err(Broke::Finding(format!("{when}: {} of the two were refused", ended.len())));
    };
    scene.kill(ended)?;
    scene.well("with one of them left").await
}

/// Copies all data directories while no node runs. This is a valid backup, which rollback detection
/// must accept.
async fn moved(room: Room, in_order: bool) -> Result<Shown, Broke> {
    // Use a sibling directory, because logs are collected at a fixed depth.
    let dir = room.dir.with_extension("before");
    let before = Room { dir, program: room.program.clone(), ..room };
    std::fs::create_dir(&before.dir).map_err(untried)?;
    let mut scene = Scene::open(&before, &opening()).await?;
    let (client, mut written) = (scene.cluster.client().clone(), BTreeMap::new());
    for number in 0..KEYS {
        let key = format!("moved-{number}");
        let put = client.put(key.clone(), key.clone()).timeout(BACK_MAX).await;
        written.insert(key, put.map_err(|error| error.to_string())?.version);
    }
    let mut copies = Vec::new();
    for at in 0..3 {
        match in_order {
            true => scene.stop(at).await?,
            false => scene.kill(at)?,
        }
    }
    for at in 0..3 {
        copies.push(room.dir.join(format!("copy-{}", at + 1)));
        copy(scene.cluster.dir(at), &copies[at])?;
    }
    let shown = scene.end(Ok(())).await?;
    if !shown.wrong.is_empty() {
        return Ok(shown);
    }
    let mut scene = Scene::open(&room, &Opening { copies, ..opening() }).await?;
    let played = async {
        scene.load(&room).await?;
        let (client, when) = (scene.cluster.client().clone(), "elsewhere");
        for (key, version) in written {
            let read = client.get(key.clone()).timeout(BACK_MAX).await;
            let read = read.map_err(|error| format!("{when}: cannot read {key}: {error}"))?;
            if read.is_none_or(|entry| entry.version != version || entry.value != key) {
                scene.wrong(format!("{when}: {key} differs from the acknowledged write"));
            }
        }
        scene.go_on(when, LASTS).await?;
        scene.well(when).await
    };
    let played = played.await;
    scene.end(played).await
}
