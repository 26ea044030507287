//! Tests disks filled by the load, another program, compactions or snapshots. While one disk of
//! three is full, the other nodes must serve. Once space is freed, the cluster must recover
//! unaided.

use std::time::Duration;

use coracle_client::topology::NodeState;
use coracle_client::{Client, ErrorKind, ShardId};
use futures_util::StreamExt;
use futures_util::stream;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use super::scene::{BACK_MAX, Opening, Scene};
use super::{Broke, Case, Room, Shown};
use crate::measure::foretold::SENT;
use crate::measure::moves;

/// Disk size: enough for a node's data in one case and its 64 MiB reserve.
const DISK_BYTES: u64 = 384 << 20;
/// Size of a disk that is below the reserve while empty, so that placement does not consider it
/// full.
const SMALL_BYTES: u64 = 64 << 20;
/// An amount of free space that is above zero but below the reserve.
const LOW_BYTES: u64 = 32 << 20;
/// Time for a node to check its disk and notify its peers.
const NOTICED: Duration = Duration::from_secs(3);
/// Time for which a disk stays full.
const LASTS: Duration = Duration::from_secs(6);
/// Time for the balancer to discover a new node and assign it a replica.
const SPREAD: Duration = Duration::from_secs(15);
/// Value size, concurrency and timeout of the writes that fill disks.
const VALUE_BYTES: usize = 256 << 10;
const UNDER_WAY: usize = 8;
const TRIED: Duration = Duration::from_secs(10);
/// Timeout for filling a disk; well above the time needed.
const POUR_MAX: Duration = Duration::from_secs(40);

pub(super) const CASES: &[Case] = &[
    Case {
        name: "one-full",
        what: "another program fills a leader's disk: first into the reserve, then completely",
        is_quick: true,
        play: |room| Box::pin(play(room, one_full)),
    },
    Case {
        name: "joins",
        what: "a node joins with less free space than its reserve",
        is_quick: true,
        play: |room| Box::pin(play(room, joins)),
    },
    Case {
        name: "starts-full",
        what: "a node starts on a full disk",
        is_quick: false,
        play: |room| Box::pin(play(room, starts_full)),
    },
    Case {
        name: "all-full",
        what: "all nodes are killed and start on full disks; one gets free space after the others",
        is_quick: false,
        play: |room| Box::pin(play(room, all_full)),
    },
    Case {
        name: "load",
        what: "the load fills all disks",
        is_quick: false,
        play: |room| Box::pin(play(room, load)),
    },
    Case {
        name: "compaction",
        what: "all disks are nearly full, and compactions need more space",
        is_quick: false,
        play: |room| Box::pin(play(room, compaction)),
    },
    Case {
        name: "snapshot",
        what: "a returning node lacks the space for the snapshots it needs",
        is_quick: false,
        play: |room| Box::pin(play(room, snapshot)),
    },
];

fn opening() -> Opening {
    // Keep logs short, so that a node that was down needs snapshots.
    let settings = ["storage.log_segment_bytes=2MiB", "storage.log_bytes_target=8MiB"];
    Opening {
        nodes: 3,
        disk_bytes: Some(DISK_BYTES),
        settings: settings.map(str::to_owned).to_vec(),
        ..Opening::default()
    }
}

async fn play(
    room: Room,
    steps: impl AsyncFnOnce(&mut Scene, &Room) -> Result<(), Broke>,
) -> Result<Shown, Broke> {
    let mut scene = Scene::open(&room, &opening()).await?;
    let played = match scene.load(&room).await {
        Ok(()) => steps(&mut scene, &room).await,
        broke => broke,
    };
    scene.end(played).await
}

/// Returns the index of the meta group's leader.
async fn leader(scene: &Scene) -> Result<usize, Broke> {
    let leaders = scene.cluster.leaders().await;
    let meta = leaders.get(&ShardId(0)).ok_or("the meta group has no leader".to_owned())?;
    Ok(meta.at)
}

fn fill(scene: &mut Scene, at: usize) -> Result<(), Broke> {
    scene.disks[at].fill().map_err(Broke::Untried)
}

fn leave(scene: &mut Scene, at: usize, bytes: u64) -> Result<(), Broke> {
    scene.disks[at].leave(bytes).map_err(Broke::Untried)
}

/// Frees disk space and checks that the cluster recovers unaided.
async fn give_room(scene: &mut Scene, full: &[usize]) -> Result<(), Broke> {
    for at in full {
        scene.disks[*at].empty().map_err(Broke::Untried)?;
    }
    scene.flows("with space freed", BACK_MAX).await?;
    scene.well("with space freed").await
}

/// Checks that the other nodes serve once they have noticed the full disk.
async fn others_serve(scene: &mut Scene, when: &str) -> Result<(), Broke> {
    scene.pass(NOTICED).await?;
    scene.flows(when, BACK_MAX - NOTICED).await?;
    scene.go_on(when, LASTS).await
}

async fn one_full(scene: &mut Scene, _: &Room) -> Result<(), Broke> {
    let at = leader(scene).await?;
    leave(scene, at, LOW_BYTES)?;
    others_serve(scene, &format!("with n{}'s disk under its reserve", at + 1)).await?;
    scene.is_named(at, "disk_full").await?;
    fill(scene, at)?;
    others_serve(scene, &format!("with n{}'s disk full", at + 1)).await?;
    give_room(scene, &[at]).await
}

async fn joins(scene: &mut Scene, room: &Room) -> Result<(), Broke> {
    let at = scene.join(room, &Opening { disk_bytes: Some(SMALL_BYTES), ..opening() })?;
    scene.start(at)?;
    scene.pass(SPREAD).await?;
    let id = scene.cluster.status(at).await?.node.id;
    let map = scene.cluster.client().admin().map().await.map_err(|error| error.to_string())?;
    if !map.node(id).is_some_and(|node| node.state == NodeState::Active) {
        return Err(Broke::Untried(format!("n{} has not joined after {SPREAD:?}", at + 1)));
    }
    others_serve(scene, "with a new node under its reserve").await?;
    // Nothing may depend on the new node.
    scene.kill(at)?;
    others_serve(scene, "with that node gone").await?;
    scene.well("with that node gone").await
}

async fn starts_full(scene: &mut Scene, _: &Room) -> Result<(), Broke> {
    let at = leader(scene).await?;
    scene.kill(at)?;
    fill(scene, at)?;
    scene.start(at)?;
    others_serve(scene, &format!("with n{} started on a full disk", at + 1)).await?;
    give_room(scene, &[at]).await
}

async fn all_full(scene: &mut Scene, _: &Room) -> Result<(), Broke> {
    for at in 0..3 {
        fill(scene, at)?;
    }
    scene.flow("with all disks full", (true, false), BACK_MAX).await?;
    for at in 0..3 {
        scene.kill(at)?;
        // Killing the node may have freed space.
        fill(scene, at)?;
    }
    for at in 0..3 {
        scene.start(at)?;
    }
    scene.pass(LASTS).await?;
    for at in [0, 2] {
        scene.disks[at].empty().map_err(Broke::Untried)?;
    }
    let when = "with space freed on two of three";
    scene.flows(when, BACK_MAX).await?;
    scene.go_on(when, LASTS).await?;
    give_room(scene, &[1]).await
}

async fn load(scene: &mut Scene, room: &Room) -> Result<(), Broke> {
    for at in 0..3 {
        leave(scene, at, 160 << 20)?;
    }
    let mut filler = Filler::new(scene.cluster.client(), room);
    let poured = filler.pour(u64::MAX).await;
    scene.tell(format!("{} MiB filled the disks", poured.bytes >> 20));
    let when = "with all disks full";
    if !poured.is_full {
        return Err(Broke::Finding(format!("{when}: no write reported it within {POUR_MAX:?}")));
    }
    scene.flow(when, (true, false), BACK_MAX).await?;
    for at in 0..3 {
        scene.is_named(at, "disk_full").await?;
    }
    scene.pass(LASTS).await?;
    scene.flow(when, (true, false), BACK_MAX).await?;
    if let Err(error) = filler.delete().await {
        scene.wrong(format!("{when}: a delete was refused: {error}"));
    }
    give_room(scene, &[0, 1, 2]).await
}

/// Compacts every replica under load on nearly full disks. Compactions must wait for free space; no
/// node may exit for lack of it.
async fn compaction(scene: &mut Scene, room: &Room) -> Result<(), Broke> {
    let mut filler = Filler::new(scene.cluster.client(), room);
    let poured = filler.pour(96 << 20).await;
    scene.tell(format!("{} MiB written", poured.bytes >> 20));
    for at in 0..3 {
        leave(scene, at, 8 << 20)?;
    }
    let leaders = scene.cluster.leaders().await;
    let (admin, mut refused) = (scene.cluster.client().admin(), 0);
    for at in 0..3 {
        let address = scene.cluster.address(at).to_owned();
        for shard in leaders.keys() {
            let compacted = tokio::time::timeout(TRIED, admin.compact_shard(&address, *shard));
            refused += usize::from(!matches!(compacted.await, Ok(Ok(_))));
        }
    }
    scene.tell(format!("{refused} of {} compactions did not succeed", 3 * leaders.len()));
    if refused == 0 {
        return Err(Broke::Untried("all compactions had enough space".to_owned()));
    }
    let when = "with no space to compact";
    scene.pass(LASTS).await?;
    scene.flow(when, (true, false), BACK_MAX).await?;
    give_room(scene, &[0, 1, 2]).await?;
    for at in (0..3).filter(|at| scene.ends(*at) > 0).collect::<Vec<_>>() {
        scene.wrong(format!("{when}: n{} exited", at + 1));
    }
    Ok(())
}

async fn snapshot(scene: &mut Scene, room: &Room) -> Result<(), Broke> {
    let at = leader(scene).await?;
    scene.kill(at)?;
    scene.flows("with one node down", BACK_MAX).await?;
    let poured = Filler::new(scene.cluster.client(), room).pour(96 << 20).await;
    scene.tell(format!("{} MiB written meanwhile", poured.bytes >> 20));
    leave(scene, at, 16 << 20)?;
    scene.start(at)?;
    others_serve(scene, &format!("with n{} back, without space for snapshots", at + 1)).await?;
    let free = scene.disks[at].free().map_err(Broke::Untried)?;
    scene.tell(format!("{} KiB free on that node", free >> 10));
    give_room(scene, &[at]).await?;
    let sent = moves::counted(&scene.cluster, SENT).await.map_err(Broke::Untried)?;
    scene.tell(format!("{} MiB of snapshots were sent", sent >> 20));
    match sent {
        0 => Err(Broke::Untried("the node caught up without a snapshot".to_owned())),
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
struct Poured {
    bytes: u64,
    /// Whether a write was refused because a disk was full.
    is_full: bool,
}

impl Filler {
    fn new(client: &Client, room: &Room) -> Filler {
        let noise = StdRng::seed_from_u64(room.seed);
        Filler { client: client.clone(), noise, written: 0 }
    }

    /// Writes `bytes` bytes, or until the disks are full.
    async fn pour(&mut self, bytes: u64) -> Poured {
        let (client, began, mut poured) = (&self.client, Instant::now(), Poured::default());
        let noise = &mut self.noise;
        let writes = (self.written..).map(|number| {
            // Random data, so that it does not compress.
            let mut value = vec![0; VALUE_BYTES];
            noise.fill_bytes(&mut value);
            async move { client.put(format!("filler-{number}"), value).timeout(TRIED).await }
        });
        let mut writes = stream::iter(writes).buffer_unordered(UNDER_WAY);
        while let Some(written) = writes.next().await {
            self.written += 1;
            match written {
                Ok(_) => poured.bytes += VALUE_BYTES as u64,
                Err(error) => poured.is_full |= error.kind() == ErrorKind::DiskFull,
            }
            if poured.is_full || poured.bytes >= bytes || began.elapsed() >= POUR_MAX {
                break;
            }
        }
        poured
    }

    /// Deletes one of the values.
    async fn delete(&self) -> Result<(), String> {
        let deleted = self.client.delete("filler-0").timeout(TRIED).await;
        deleted.map(drop).map_err(|error| error.to_string())
    }
}
