//! Lists the kinds of slowness, each with its steps and with what must hold under it.

use std::time::Duration;

use coracle_client::admin::{NewKeyspace, NodeStatus};
use coracle_client::{Client, EntityRule, ErrorKind, Operation, ShardId};
use coracle_proto::limits::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};
use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, sleep, timeout};

use super::faults::{ALL, Slowed};
use crate::case::Case;
use crate::testbed::noise::noise;
use crate::testbed::{moves, until};

const SHARD: ShardId = ShardId(1);
const SYNC: Duration = Duration::from_millis(900);
/// 1 Mbit/s.
const THIN_BYTES_PER_SECOND: u64 = 125_000;
/// Deadline for a few MiB to cross such a link, which takes 8.4 s for each.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(180);
/// Deadline of a step that waits for slow nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Batches over several entities that each case commits.
const BATCHES: usize = 3;
/// Longer than the 20 s after which a node takes its disk for hung.
const PAUSE: Duration = Duration::from_secs(25);
/// A node's share of a core.
const CPU_SHARE: f64 = 0.1;
/// Writers that a round adds to starve the nodes, and its length. The load thus rises no further
/// than this machine needs.
const WRITERS_PER_ROUND: usize = 4;
const ROUND: Duration = Duration::from_secs(5);
/// Rounds after which the nodes must have starved. They measure that over 30 s.
const ROUNDS_MAX: usize = 24;
/// Large values that exceed a store's write buffers under any memory budget.
const FILLING_VALUES_MAX: u64 = 160;
/// Watches whose unsent responses would exceed a node's budget for requests.
const WATCHES: usize = 100;

/// Begins a slowness, and does what is hardest under it.
pub(super) type Run = for<'a> fn(&'a mut Slowed) -> LocalBoxFuture<'a, Result<(), String>>;

/// One kind of slowness, and how it begins.
pub(super) struct Steps {
    pub(super) slowness: Slowness,
    pub(super) run: Run,
}

/// The settings that a slowness needs, and what must hold under it.
#[derive(Clone, Copy)]
pub(super) struct Slowness {
    /// Extra server settings, as `key=value`.
    pub(super) settings: &'static [&'static str],
    /// The problem that `doctor` must list first at some time, if any.
    pub(super) cause: Option<&'static str>,
    /// The longest time without an acknowledged write.
    pub(super) gap_max: Duration,
}

/// The slowness from which the others differ. Its gap is the 5 s in which a slow leader is
/// replaced, and the clients' way to its successor.
const UNDIAGNOSED: Slowness =
    Slowness { settings: &[], cause: None, gap_max: Duration::from_secs(8) };

const fn diagnosed_as(cause: &'static str) -> Slowness {
    Slowness { cause: Some(cause), ..UNDIAGNOSED }
}

const fn case(
    name: &'static str,
    about: &'static str,
    slowness: Slowness,
    run: Run,
) -> Case<Steps> {
    Case::new(name, about, Steps { slowness, run })
}

pub(super) const CASES: &[Case<Steps>] = &[
    case("leader-syncs", "the leader's syncs take 900 ms", diagnosed_as("disk_slow"), |testbed| {
        Box::pin(leader_syncs(testbed))
    }),
    case(
        "syncs",
        "all syncs take 900 ms, and the leader restarts",
        Slowness { gap_max: Duration::from_secs(30), ..diagnosed_as("disk_slow") },
        |testbed| Box::pin(syncs(testbed)),
    ),
    case(
        "hung-store",
        "the leader's stores hang, while its log works",
        diagnosed_as("replica_stalled"),
        |testbed| Box::pin(hung_store(testbed)),
    ),
    case(
        "large-entry",
        "links carry 1 Mbit/s, and a batch has 4 MiB",
        // Later writes wait for the batch, which takes 34 s.
        Slowness { gap_max: Duration::from_secs(50), ..diagnosed_as("network_slow") },
        |testbed| Box::pin(large_entry(testbed)),
    )
    .long(),
    case(
        "snapshot",
        "links carry 1 Mbit/s, and a node needs a snapshot",
        Slowness {
            settings: &["storage.log_segment_bytes=1MiB", "storage.log_bytes_target=4MiB"],
            ..UNDIAGNOSED
        },
        |testbed| Box::pin(snapshot(testbed)),
    )
    .long(),
    case(
        "late-answers",
        "answers are 200 ms late, and the leader restarts",
        diagnosed_as("network_slow"),
        |testbed| Box::pin(late_answers(testbed)),
    ),
    case(
        "stuttering",
        "the leader runs for 100 of every 500 ms",
        diagnosed_as("cpu_starved"),
        |testbed| Box::pin(stuttering(testbed)),
    ),
    case(
        "starved",
        "every node has a tenth of a core",
        Slowness { gap_max: Duration::from_secs(30), ..diagnosed_as("cpu_starved") },
        |testbed| Box::pin(starved(testbed)),
    ),
    case(
        "pause",
        "the leader is paused for 25 s during a sync",
        diagnosed_as("node_down"),
        |testbed| Box::pin(pause(testbed)),
    )
    .long(),
    case(
        "mixed-timeouts",
        "a leader with a lease of 10 s is cut off",
        diagnosed_as("settings_differ"),
        |testbed| Box::pin(mixed_timeouts(testbed)),
    ),
    case(
        "blocked-log",
        "nobody reads the leader's log, and a follower restarts",
        Slowness { settings: &["observability.slow_request=1ms"], ..UNDIAGNOSED },
        |testbed| Box::pin(blocked_log(testbed)),
    ),
    case("stalled-watches", "nobody reads 100 watches on the leader", UNDIAGNOSED, |testbed| {
        Box::pin(stalled_watches(testbed))
    }),
];

/// Commits small batches over two entities, while a case's slowness lasts.
pub(super) async fn commit_batches(testbed: &mut Slowed) -> Result<(), String> {
    for number in 0..BATCHES {
        let puts = ["batch-a", "batch-b"].map(|key| Operation::put(key, number.to_string()));
        commit(testbed.cluster.client(), &puts, STEP_TIMEOUT).await?;
    }
    testbed.say(&format!("{BATCHES} batches over two entities are acknowledged"));
    Ok(())
}

async fn leader_syncs(testbed: &mut Slowed) -> Result<(), String> {
    testbed.delay_syncs(&[0], "log", Some(SYNC))?;
    testbed.require_first_is_replaced().await
}

async fn syncs(testbed: &mut Slowed) -> Result<(), String> {
    testbed.delay_syncs(&ALL, "log", Some(SYNC))?;
    restart_leader(testbed).await
}

async fn late_answers(testbed: &mut Slowed) -> Result<(), String> {
    testbed.cluster.limit_links(Duration::from_millis(200), None);
    restart_leader(testbed).await
}

/// Forces an election among slow nodes, once the first leader has served for a while.
async fn restart_leader(testbed: &mut Slowed) -> Result<(), String> {
    sleep(Duration::from_secs(5)).await;
    let at = testbed.cluster.leaders().await.get(&SHARD).map_or(0, |leader| leader.at);
    testbed.cluster.kill(at)?;
    testbed.cluster.restart(at)?;
    testbed.cluster.wait_restarted(at).await
}

async fn hung_store(testbed: &mut Slowed) -> Result<(), String> {
    testbed.delay_syncs(&[0], "shards", None)?;
    // A store hangs only once its write buffers are full, so the gap bounds the replacement.
    let mut is_replaced = false;
    for number in 0..FILLING_VALUES_MAX {
        put_large(testbed.cluster.client(), number, VALUE_BYTES_MAX).await?;
        is_replaced = testbed.cluster.leaders().await.get(&SHARD).is_some_and(|it| it.at != 0);
        if is_replaced {
            break;
        }
    }
    testbed.require("another node leads the shard", is_replaced);
    Ok(())
}

async fn large_entry(testbed: &mut Slowed) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    let keyspace =
        NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new("large") };
    client.admin().create_keyspace(keyspace).await.map_err(|error| error.to_string())?;
    testbed.cluster.limit_links(Duration::ZERO, Some(THIN_BYTES_PER_SECOND));
    // The keys and the framing count too.
    let put = |n: usize| Operation::put(format!("e/{n}"), noise(n as u64, VALUE_BYTES_MAX - 256));
    let batch = client.keyspace("large").batch((0..BATCH_BYTES_MAX / VALUE_BYTES_MAX).map(put));
    let written = batch.timeout(TRANSFER_TIMEOUT).await.map(drop);
    written.map_err(|error| format!("the batch: {error}"))?;
    testbed.say("the batch is acknowledged");
    wait_applied_by_all(testbed).await?;
    // Its prepare takes longer than a lock usually lasts.
    let puts = [Operation::put("index/e", "1"), put(0)].map(|put| put.keyspace("large"));
    commit(&client, &puts, TRANSFER_TIMEOUT).await?;
    testbed.say("a batch of 1 MiB over two entities is acknowledged");
    wait_applied_by_all(testbed).await
}

async fn snapshot(testbed: &mut Slowed) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    // With a short history, the snapshot holds little more than the last value.
    let set = client.admin().set_history("default", Duration::from_secs(1), false).await;
    set.map_err(|error| error.to_string())?;
    testbed.cluster.kill(2)?;
    let (_, missed) = indexes(&testbed.cluster.status(0).await?);
    until("the leader's log is purged", STEP_TIMEOUT, async || {
        put_large(&client, 0, VALUE_BYTES_MAX).await?;
        sleep(Duration::from_millis(500)).await;
        let (first, _) = indexes(&testbed.cluster.status(0).await?);
        if first > missed + 10 { Ok(()) } else { Err(format!("it starts at {first}")) }
    })
    .await?;
    sleep(Duration::from_secs(2)).await;
    let compacted = client.admin().compact_shard(testbed.cluster.address(0), SHARD).await;
    compacted.map_err(|error| format!("compact the shard: {error}"))?;
    testbed.cluster.limit_links(Duration::ZERO, Some(THIN_BYTES_PER_SECOND));
    testbed.cluster.restart(2)?;
    wait_applied_by_all(testbed).await
}

async fn stuttering(testbed: &mut Slowed) -> Result<(), String> {
    testbed.stutter(0, Duration::from_millis(100), Duration::from_millis(400))?;
    testbed.require_first_is_replaced().await
}

/// On a fast machine, the checked load alone stays below the limit.
async fn starved(testbed: &mut Slowed) -> Result<(), String> {
    // With a client of their own, the writers leave the checked load's concurrency limit alone.
    let builder = Client::builder().seeds(ALL.map(|at| testbed.cluster.address(at).to_owned()));
    let client = builder.operation_timeout(STEP_TIMEOUT).connect_lazy();
    let client = client.map_err(|error| error.to_string())?;
    testbed.limit_cpu(&ALL, CPU_SHARE)?;
    for _ in 0..ROUNDS_MAX {
        testbed.add_writers(&client, WRITERS_PER_ROUND);
        sleep(ROUND).await;
        let doctor = testbed.operator.attempt("doctor --output json").await;
        if doctor.is_ok_and(|finished| finished.stdout.contains("\"cpu_starved\"")) {
            return Ok(());
        }
    }
    Err(format!("no node starves under {} more writers", ROUNDS_MAX * WRITERS_PER_ROUND))
}

async fn pause(testbed: &mut Slowed) -> Result<(), String> {
    // With slow syncs, the pause begins during a probe of the disk.
    testbed.delay_syncs(&[0], "log", Some(Duration::from_millis(300)))?;
    sleep(Duration::from_secs(1)).await;
    testbed.cluster.pause(0, true)?;
    testbed.require_first_is_replaced().await?;
    sleep(PAUSE).await;
    testbed.heal().await?;
    moves::caught_up(&mut testbed.cluster, 0).await
}

async fn mixed_timeouts(testbed: &mut Slowed) -> Result<(), String> {
    let (program, flag) = (testbed.operator.program.clone(), "--set=raft.election_timeout_max=10s");
    testbed.restart_as(0, &program, vec![flag.to_owned()]).await?;
    testbed.cluster.lead_all(0).await?;
    let connect = |nodes: &[usize]| {
        let seeds = nodes.iter().map(|at| testbed.cluster.address(*at).to_owned());
        let builder = Client::builder().seeds(seeds).operation_timeout(STEP_TIMEOUT);
        builder.connect_lazy().map_err(|error| error.to_string())
    };
    // The reader learns that n1 leads, and nothing after that.
    let (reader, writer) = (connect(&[0])?, connect(&[1, 2])?);
    reader.put("lease", "old").await.map_err(|error| error.to_string())?;
    testbed.cluster.cut(0, true).await?;
    writer.put("lease", "new").await.map_err(|error| format!("a put without n1: {error}"))?;
    let read = timeout(Duration::from_secs(2), reader.get("lease")).await;
    let is_stale = matches!(&read, Ok(Ok(Some(entry))) if &entry.value[..] == b"old");
    testbed.require("a read after the successor's write is not stale", !is_stale);
    testbed.cluster.cut(0, false).await
}

async fn blocked_log(testbed: &mut Slowed) -> Result<(), String> {
    testbed.block_log(0).await?;
    testbed.crash(1).await
}

async fn stalled_watches(testbed: &mut Slowed) -> Result<(), String> {
    testbed.stall_watches(0, WATCHES).await?;
    for number in 0..8 {
        put_large(testbed.cluster.client(), number, 900_000).await?;
    }
    Ok(())
}

/// Applies a batch, and repeats it only while it is refused with `OVERLOADED`.
async fn commit(client: &Client, puts: &[Operation], within: Duration) -> Result<(), String> {
    let deadline = Instant::now() + within;
    loop {
        match client.batch(puts.to_vec()).timeout(within).await {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::Overloaded && Instant::now() < deadline => {
                sleep(Duration::from_millis(250)).await;
            }
            Err(error) => return Err(format!("a batch over two entities: {error}")),
        }
    }
}

async fn put_large(client: &Client, number: u64, bytes: usize) -> Result<(), String> {
    let put = client.put(format!("large-{number}"), noise(number, bytes)).timeout(STEP_TIMEOUT);
    put.await.map(drop).map_err(|error| format!("a put of {bytes} bytes: {error}"))
}

/// Returns the first index of the shard's log on a node, and its applied index.
fn indexes(status: &NodeStatus) -> (u64, u64) {
    let group = status.groups.iter().find(|group| group.shard == SHARD);
    group.map_or((0, 0), |group| (group.first_index, group.applied_index))
}

/// Waits until every node has applied what any has applied now.
async fn wait_applied_by_all(testbed: &mut Slowed) -> Result<(), String> {
    let mut newest = 0;
    for at in ALL {
        testbed.cluster.wait_listening(at).await?;
        newest = newest.max(indexes(&testbed.cluster.status(at).await?).1);
    }
    for at in ALL {
        until(&format!("n{} has applied {newest}", at + 1), TRANSFER_TIMEOUT, async || {
            let (_, applied) = indexes(&testbed.cluster.status(at).await?);
            if applied >= newest { Ok(()) } else { Err(format!("it is at {applied}")) }
        })
        .await?;
    }
    testbed.say("every node has caught up");
    Ok(())
}
