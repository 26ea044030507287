//! Tests nodes that start, join, lead and restart with clocks that are off by seconds to days. One
//! wrong clock of three must not affect availability. After all clocks are corrected, writes must
//! succeed and keys must expire on time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_raft::clock::HybridTime;
use tokio::time::Instant;

use super::scene::{BACK_MAX, Opening, Scene};
use super::{Broke, Case, Room, Shown};
use crate::chaos::clock;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;
/// Time for which a clock stays wrong.
const LASTS: Duration = Duration::from_secs(5);
/// Time for which a node leads before its clock jumps, so that the clock samples from the start of
/// its term have expired.
const LED: Duration = Duration::from_secs(16);
/// TTL of the test keys, and how much later they must be gone.
const TTL: Duration = Duration::from_secs(1);
const GONE_MAX: Duration = Duration::from_secs(5);
/// Timeout for detecting skew. A node compares clocks as soon as it reaches its peers.
const NOTICED_MAX: Duration = Duration::from_secs(10);
/// Allowed offset between versions and real time: clocks may differ by half a second, and a new
/// leader starts above the previous version ceiling.
const STAMPS_OFF_MS: i64 = 1_000;
/// Enough keys to cover all shards.
const KEYS: usize = 16;
const POLL: Duration = Duration::from_millis(100);

pub(super) const CASES: &[Case] = &[
    Case {
        name: "init-ahead",
        what: "bootstrap with one clock of three 2 s ahead",
        is_quick: true,
        play: |room| Box::pin(init(room, [0, 0, 2])),
    },
    Case {
        name: "init-behind",
        what: "bootstrap with one clock of three a day behind",
        is_quick: false,
        play: |room| Box::pin(init(room, [-DAY, 0, 0])),
    },
    Case {
        name: "leads",
        what: "the clock of an established leader of all shards jumps a day ahead; later one \
             jumps back",
        is_quick: false,
        play: |room| Box::pin(leads(room)),
    },
    Case {
        name: "jumps",
        what: "all clocks jump at run time, then a majority of them; each time they are corrected",
        is_quick: false,
        play: |room| Box::pin(jumps(room)),
    },
    Case {
        name: "restarts",
        what: "nodes restart and join with wrong clocks",
        is_quick: false,
        play: |room| Box::pin(restarts(room)),
    },
    Case {
        name: "all-ahead",
        what: "all clocks are two hours ahead and are corrected during a restart",
        is_quick: true,
        play: |room| Box::pin(all_wrong(room, vec![2 * HOUR; 3])),
    },
    // The handling of backward jumps must not break forward jumps.
    Case {
        name: "all-behind",
        what: "all clocks are a day behind and are corrected during a restart",
        is_quick: false,
        play: |room| Box::pin(all_wrong(room, vec![-DAY; 3])),
    },
    Case {
        name: "alone",
        what: "a single node's clock is three days ahead and is corrected during a restart",
        is_quick: false,
        play: |room| Box::pin(all_wrong(room, vec![3 * DAY])),
    },
];

fn opening(clocks: Vec<i64>) -> Opening {
    Opening { nodes: clocks.len(), clocks, ..Opening::default() }
}

fn set(scene: &Scene, at: usize, seconds: i64) -> Result<(), Broke> {
    scene.clocks[at].set(seconds).map_err(Broke::Untried)
}

/// Waits until the node detects its skew; otherwise the case is inconclusive.
async fn is_noticed(scene: &Scene, at: usize, seconds: i64) -> Result<(), Broke> {
    let noticed = clock::is_noticed(scene.cluster.http(at), seconds, NOTICED_MAX).await;
    noticed.map_err(Broke::Untried)
}

/// Checks that versions follow real time on every shard, as they must while most clocks are
/// correct.
async fn stamps_are_right(scene: &mut Scene, when: &str) -> Result<(), Broke> {
    let off = stamps_off_ms(scene).await.map_err(|why| format!("{when}: {why}"))?;
    if off.iter().any(|ms| ms.abs() > STAMPS_OFF_MS) {
        scene.wrong(format!("{when}: versions are off by {off:?} ms"));
    }
    Ok(())
}

/// Returns how far new versions are ahead of the machine's clock.
async fn stamps_off_ms(scene: &Scene) -> Result<Vec<i64>, String> {
    let now_ms = || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.map_or(0, |now| now.as_millis() as i64)
    };
    let mut off = Vec::new();
    for number in 0..KEYS {
        let before = now_ms();
        let put = scene.cluster.client().put(format!("stamp-{number}"), "x");
        let put = put.timeout(BACK_MAX).await.map_err(|error| error.to_string())?;
        let (stamp, after) = (HybridTime(put.version.0).ms() as i64, now_ms());
        off.push(stamp - stamp.clamp(before, after.max(before)));
    }
    Ok(off)
}

async fn init(room: Room, clocks: [i64; 3]) -> Result<Shown, Broke> {
    let mut scene = Scene::open(&room, &opening(clocks.to_vec())).await?;
    let played = async {
        for (at, seconds) in clocks.into_iter().enumerate().filter(|(_, seconds)| *seconds != 0) {
            is_noticed(&scene, at, seconds).await?;
            scene.is_named(at, "clock_skew").await?;
        }
        scene.load(&room).await?;
        let when = "with one wrong clock of three";
        scene.go_on(when, LASTS).await?;
        stamps_are_right(&mut scene, when).await?;
        for at in 0..3 {
            set(&scene, at, 0)?;
        }
        is_right(&mut scene).await
    };
    let played = played.await;
    scene.end(played).await
}

async fn leads(room: Room) -> Result<Shown, Broke> {
    let mut scene = Scene::open(&room, &opening(vec![0; 3])).await?;
    let played = async {
        leads_and_strays(&mut scene, 2, DAY).await?;
        // Start the load only now: forwarded requests give the leader clock samples.
        scene.load(&room).await?;
        is_borne(&mut scene, 2, DAY).await?;
        leads_and_strays(&mut scene, 0, -HOUR).await?;
        is_borne(&mut scene, 0, -HOUR).await
    };
    let played = played.await;
    scene.end(played).await
}

/// Lets a node lead all shards for a while, then shifts its clock.
async fn leads_and_strays(scene: &mut Scene, at: usize, seconds: i64) -> Result<(), Broke> {
    scene.cluster.lead_all(at).await?;
    scene.pass(LED).await?;
    set(scene, at, seconds)
}

/// Checks that the skew is detected, reported and harmless, then corrects the clock.
async fn is_borne(scene: &mut Scene, at: usize, seconds: i64) -> Result<(), Broke> {
    let when = format!("with n{}'s clock {seconds:+} s off", at + 1);
    is_noticed(scene, at, seconds).await?;
    scene.flows(&when, BACK_MAX).await?;
    scene.is_named(at, "clock_skew").await?;
    scene.go_on(&when, LASTS).await?;
    stamps_are_right(scene, &when).await?;
    set(scene, at, 0)?;
    is_right(scene).await
}

/// A majority of wrong clocks is undetectable: cluster time follows them, and must keep advancing
/// after they are corrected.
async fn jumps(room: Room) -> Result<Shown, Broke> {
    let mut scene = Scene::open(&room, &opening(vec![0; 3])).await?;
    let played = async {
        scene.load(&room).await?;
        for clocks in [[2 * HOUR; 3], [-DAY; 3], [0, HOUR, HOUR], [-HOUR, 0, -HOUR]] {
            for (at, seconds) in clocks.into_iter().enumerate() {
                set(&scene, at, seconds)?;
            }
            let when = format!("with clocks {clocks:?} s off");
            scene.flows(&when, BACK_MAX).await?;
            scene.go_on(&when, LASTS).await?;
            for at in 0..3 {
                set(&scene, at, 0)?;
            }
            is_right(&mut scene).await?;
        }
        Ok::<(), Broke>(())
    };
    let played = played.await;
    scene.end(played).await
}

async fn restarts(room: Room) -> Result<Shown, Broke> {
    let mut scene = Scene::open(&room, &opening(vec![0; 3])).await?;
    let played = async {
        scene.load(&room).await?;
        for (at, seconds) in [(0, HOUR), (1, -3)] {
            scene.kill(at)?;
            set(&scene, at, seconds)?;
            scene.start(at)?;
            let when = format!("with n{} back {seconds:+} s off", at + 1);
            scene.flows(&when, BACK_MAX).await?;
            is_noticed(&scene, at, seconds).await?;
            scene.go_on(&when, LASTS).await?;
            stamps_are_right(&mut scene, &when).await?;
            set(&scene, at, 0)?;
            is_right(&mut scene).await?;
        }
        let at = scene.join(&room, &opening(vec![0, 0, 0, 7 * DAY]))?;
        scene.start(at)?;
        let when = "with a new node a week ahead";
        // Clock injection has worked for the other nodes, so a miss here is a violation.
        let noticed = clock::is_noticed(scene.cluster.http(at), 7 * DAY, NOTICED_MAX).await;
        noticed.unwrap_or_else(|why| scene.wrong(format!("{when}: {why}")));
        scene.go_on(when, 3 * LASTS).await?;
        stamps_are_right(&mut scene, when).await?;
        set(&scene, at, 0)?;
        is_right(&mut scene).await
    };
    let played = played.await;
    scene.end(played).await
}

async fn all_wrong(room: Room, clocks: Vec<i64>) -> Result<Shown, Broke> {
    let (nodes, off_ms) = (clocks.len(), clocks[0] * 1_000);
    let mut scene = Scene::open(&room, &opening(clocks)).await?;
    let played = async {
        scene.load(&room).await?;
        scene.go_on("with all clocks wrong", LASTS).await?;
        let off = stamps_off_ms(&scene).await?;
        if off.iter().any(|ms| (ms - off_ms).abs() > STAMPS_OFF_MS) {
            let why = format!("clocks are off by {off_ms} ms, but versions by {off:?}");
            return Err(Broke::Untried(why));
        }
        for at in 0..nodes {
            scene.kill(at)?;
            set(&scene, at, 0)?;
        }
        for at in 0..nodes {
            scene.start(at)?;
        }
        is_right(&mut scene).await
    };
    let played = played.await;
    scene.end(played).await
}

/// Checks that, with correct clocks, writes succeed, keys expire and the cluster is healthy.
async fn is_right(scene: &mut Scene) -> Result<(), Broke> {
    let when = "with correct clocks";
    scene.flows(when, BACK_MAX).await?;
    scene.go_on(when, LASTS / 2).await?;
    expires(scene).await?;
    scene.well(when).await
}

/// Checks that keys expire on all shards.
async fn expires(scene: &mut Scene) -> Result<(), Broke> {
    let client = scene.cluster.client().clone();
    let keys: Vec<String> = (0..KEYS).map(|number| format!("expires-{number}")).collect();
    for key in &keys {
        let put = client.put(key.clone(), "x").ttl(TTL).timeout(BACK_MAX).await;
        put.map_err(|error| format!("with correct clocks: cannot write {key}: {error}"))?;
    }
    let began = Instant::now();
    loop {
        let mut left = Vec::new();
        for key in &keys {
            let read = client.get(key.clone()).timeout(BACK_MAX).await;
            let read = read.map_err(|error| format!("cannot read {key}: {error}"))?;
            left.extend(read.map(|_| key));
        }
        if left.is_empty() {
            return Ok(());
        }
        if began.elapsed() >= TTL + GONE_MAX {
            let count = left.len();
            scene.wrong(format!(
                "with correct clocks: {count} of {} keys with TTL {TTL:?} remain after {:.0} s",
                keys.len(),
                began.elapsed().as_secs_f64()
            ));
            return Ok(());
        }
        scene.pass(POLL).await?;
    }
}
