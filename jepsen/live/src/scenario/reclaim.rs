//! Checks that unreadable data is reclaimed from disk, and that expired keys do not reappear after
//! a compaction, a crash of all nodes, a failover or a snapshot. `reclaim_keys` defines the keys
//! and the expected results.
//!
//! After each step, the test reads all keys in three ways: linearizably, in one session that spans
//! all steps, and by a scan.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Keyspace, ShardId};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use super::reclaim_keys::{CheckResult, Keys};
use crate::cluster::process::{Cluster, Setup};
use crate::cluster::proxy;
use crate::testbed::disk_usage::bytes_under;
use crate::testbed::noise::noise;
use crate::testbed::{block_on, conclude};

const KEYSPACE: &str = "reclaim";

/// Keeps the log short, so that a follower that is down for a few seconds needs a snapshot.
const SETTINGS: &[&str] = &["storage.log_segment_bytes=1MiB", "storage.log_bytes_target=4MiB"];

/// Concurrent writes.
const IN_FLIGHT: usize = 128;

const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Margin after the TTL or the retention has passed. All nodes share this machine's clock, but a
/// write's version is slightly later than its start.
const SLACK: Duration = Duration::from_secs(2);

/// Deadline for reclaiming the data; missing it fails the test.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Duration from which a scan may hold its version, unless half of the history is less.
const SLOW_SCAN: Duration = Duration::from_secs(10);
/// Time after which the shards have released the version of such a scan.
const SCAN_HOLD: Duration = Duration::from_secs(380);

/// Pause between compactions. Each reclaims based on the state that the previous one made durable.
const PAUSE: Duration = Duration::from_secs(3);

/// Keys written before each compaction to advance every shard's clock. An idle shard's clock stops,
/// so no version would leave its retention window.
const TICKS: u32 = 256;

/// Size of the values written to push old entries out of the log.
const FILLER_BYTES: usize = 64 << 10;
const FILLERS_PER_ROUND: u32 = 128;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Test one store without servers: reclaim this amount of expired or deleted data during
    /// writes. Needs somewhat more free disk space
    #[arg(long, value_name = "GIB")]
    pub store: Option<u64>,
    /// Number of expiring keys; the same number of versions is overwritten
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub keys: u32,
    /// TTL of the keys in seconds; must exceed the time to write and read them all
    #[arg(long, value_name = "N", default_value_t = 60)]
    pub ttl: u64,
    /// History retention of the keyspace, in seconds
    #[arg(long, value_name = "N", default_value_t = 60)]
    pub history: u64,
    /// Maximum percentage of the bytes that may remain
    #[arg(long, value_name = "PERCENT", default_value_t = 10.0)]
    pub left_max: f64,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub shards: u32,
    /// Random seed for values
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl)
    }

    fn history(&self) -> Duration {
        Duration::from_secs(self.history)
    }
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

/// State of a running test.
struct ReclaimRun {
    cluster: Cluster,
    kv: Keyspace,
    /// One session for all steps: a key that it saw as expired must stay expired.
    session: Keyspace,
    keys: Keys,
    passed: bool,
    /// The duration from which a scan may hold garbage, and the time until which one may do so.
    slow_scan: Duration,
    held_until: Instant,
}

async fn measure(opts: &Options) -> Result<bool, String> {
    println!(
        "seed {}: {} keys with TTL {:?}, {} overwritten {} times, history {:?}",
        opts.seed,
        opts.keys,
        opts.ttl(),
        Keys::kept_of(opts.keys),
        Keys::ROUNDS,
        opts.history()
    );
    let mut run = start(opts).await?;
    let empty = run.disk()?;
    run.load(opts.ttl()).await?;
    let loaded = Instant::now();
    compact_all(&run.cluster).await?;
    let before = run.disk()?;
    run.check("written, not yet expired", false).await?;
    tokio::time::sleep_until(loaded + opts.ttl() + SLACK).await;
    run.check("expired", true).await?;
    // Expired keys stay readable at older versions until the retention has passed.
    tokio::time::sleep_until(loaded + opts.ttl() + opts.history() + SLACK).await;
    tokio::time::sleep_until(run.held_until).await;
    let after = run.reclaim(empty, before, opts.left_max).await?;
    run.check("compacted", true).await?;
    run.crash_all().await?;
    run.check("all nodes killed and restarted", true).await?;
    for at in 0..run.cluster.len() {
        run.fail_over(at).await?;
        run.check(&format!("n{} killed, others lead", at + 1), true).await?;
        run.cluster.restart(at)?;
        run.cluster.wait_restarted(at).await?;
    }
    let shards = run.force_snapshots(opts.seed).await?;
    run.lead_all(run.cluster.len() - 1).await?;
    run.check(&format!("n3 leads, from snapshots of {shards} shards"), true).await?;
    let mib = |bytes: u64| bytes as f64 / (1 << 20) as f64;
    println!(
        "bytes on disk, all nodes: empty {:.1} MiB, before {:.1} MiB, after {:.1} MiB: {:.1} % left",
        mib(empty),
        mib(before),
        mib(after),
        left(empty, before, after)
    );
    Ok(conclude(run.passed))
}

/// Returns the remaining bytes as a percentage of those added to the empty cluster.
fn left(empty: u64, before: u64, after: u64) -> f64 {
    let added_bytes = before.saturating_sub(empty).max(1);
    after.saturating_sub(empty) as f64 * 100.0 / added_bytes as f64
}

async fn start(opts: &Options) -> Result<ReclaimRun, String> {
    let cluster = Cluster::start_with(Setup {
        program: opts.program.clone(),
        nodes: 3,
        shards: opts.shards,
        settings: SETTINGS.iter().map(ToString::to_string).collect(),
        ..Setup::default()
    });
    let cluster = cluster.await?;
    let history = Some(opts.history());
    let new = NewKeyspace { history, ..NewKeyspace::new(KEYSPACE) };
    let made = cluster.client().admin().create_keyspace(new).await;
    made.map_err(|error| format!("keyspace {KEYSPACE}: {error}"))?;
    let kv = cluster.client().keyspace(KEYSPACE);
    let session = another_client(&cluster)?.keyspace(KEYSPACE);
    let keys = Keys::new(opts.keys, opts.seed);
    let slow_scan = SLOW_SCAN.min(opts.history() / 2).saturating_sub(Duration::from_secs(1));
    Ok(ReclaimRun {
        cluster,
        kv,
        session,
        keys,
        passed: true,
        slow_scan,
        held_until: Instant::now(),
    })
}

fn another_client(cluster: &Cluster) -> Result<Client, String> {
    let builder = Client::builder().seeds(cluster.addresses()).name("coracle-jepsen-session");
    let client = builder.connect_lazy().map_err(|error| error.to_string())?;
    Ok(client.with_consistency(coracle_client::Consistency::Session))
}

impl ReclaimRun {
    /// Writes all keys.
    async fn load(&self, ttl: Duration) -> Result<(), String> {
        let began = Instant::now();
        let writes = self.keys.writes();
        let count = writes.len();
        for round in writes.chunk_by(|a, b| a.round == b.round) {
            let puts = stream::iter(round).map(|write| {
                let put = self.kv.put(write.key.clone(), self.keys.value(write));
                let put = if write.expires { put.ttl(ttl) } else { put };
                put.timeout(WRITE_TIMEOUT).into_future()
            });
            let done = puts.buffer_unordered(IN_FLIGHT).try_collect::<Vec<_>>().await;
            done.map_err(|error| format!("load: {error}"))?;
        }
        println!("{count} writes in {:.1} s", began.elapsed().as_secs_f64());
        Ok(())
    }

    /// Reads all keys in every read mode and prints those that are unexpected or missing.
    async fn check(&mut self, step: &str, expired: bool) -> Result<(), String> {
        let began = Instant::now();
        let mut finding = CheckResult::default();
        for (how, kv) in [("linearizable", &self.kv), ("session", &self.session)] {
            let failed = |error| format!("{step}, {how} reads: {error}");
            for chunk in self.keys.all().chunks(1_000) {
                let read = kv.multi_get(chunk.iter().cloned()).timeout(WRITE_TIMEOUT);
                let found = read.await.map_err(failed)?;
                let found = found.into_iter().map(|entry| entry.map(|entry| entry.value));
                let found = chunk.iter().cloned().zip(found);
                self.keys.check(how, found, expired, &mut finding);
            }
        }
        let scan_began = Instant::now();
        let scanned = self.scan().await.map_err(|error| format!("{step}, a scan: {error}"))?;
        if scan_began.elapsed() >= self.slow_scan {
            self.held_until = Instant::now() + SCAN_HOLD;
        }
        self.keys.check_scan(&scanned, expired, &mut finding);
        let verdict = if finding.wrong.is_empty() { "ok" } else { "WRONG" };
        println!(
            "{verdict:>5}: {step}: {} reads, {} keys scanned, in {:.1} s",
            finding.reads,
            scanned.len(),
            began.elapsed().as_secs_f64()
        );
        finding.wrong.iter().take(5).for_each(|line| println!("       {line}"));
        self.passed &= finding.wrong.is_empty();
        Ok(())
    }

    async fn scan(&self) -> Result<BTreeMap<Bytes, Bytes>, coracle_client::Error> {
        let found = self.kv.scan(..).stream();
        found.map_ok(|entry| (entry.key, entry.value)).try_collect().await
    }

    /// Compacts until at most `left_max` percent remain.
    async fn reclaim(&mut self, empty: u64, before: u64, left_max: f64) -> Result<u64, String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.tick().await?;
            if !compact_all(&self.cluster).await? {
                println!("WRONG: the servers do not support manual compaction");
                self.passed = false;
                return self.disk();
            }
            let after = self.disk()?;
            let left = left(empty, before, after);
            println!("compacted: {left:.1} % left");
            if left <= left_max {
                return Ok(after);
            }
            if Instant::now() >= deadline {
                println!("WRONG: more than {left_max} % is left after {TIMEOUT:?}");
                self.passed = false;
                return Ok(after);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn tick(&self) -> Result<(), String> {
        let client = self.cluster.client();
        let puts = (0..TICKS).map(|tick| client.put(format!("tick-{tick}"), "now").into_future());
        let done = stream::iter(puts).buffer_unordered(IN_FLIGHT).try_collect::<Vec<_>>().await;
        done.map(drop).map_err(|error| format!("tick: {error}"))
    }

    /// Returns the disk usage of all nodes' shards.
    fn disk(&self) -> Result<u64, String> {
        let dirs = (0..self.cluster.len()).map(|at| self.cluster.dir(at).join("shards"));
        dirs.map(|dir| bytes_under(&dir).map_err(|error| format!("{}: {error}", dir.display())))
            .sum()
    }

    async fn crash_all(&mut self) -> Result<(), String> {
        let all = 0..self.cluster.len();
        all.clone().try_for_each(|at| self.cluster.kill(at))?;
        all.clone().try_for_each(|at| self.cluster.restart(at))?;
        for at in all {
            self.cluster.wait_restarted(at).await?;
        }
        Ok(())
    }

    /// Moves all leaderships to a node, kills it, and waits for new leaders.
    async fn fail_over(&mut self, at: usize) -> Result<(), String> {
        self.lead_all(at).await?;
        let before = self.cluster.leaders().await;
        self.cluster.kill(at)?;
        self.cluster.wait_new_leaders(&before).await
    }

    async fn lead_all(&self, at: usize) -> Result<(), String> {
        self.cluster.lead_all(at).await
    }

    /// Keeps the last node down until the others have purged the entries it needs. Returns the
    /// number of shards that it then receives as snapshots.
    async fn force_snapshots(&mut self, seed: u64) -> Result<usize, String> {
        let away = self.cluster.len() - 1;
        self.lead_all(0).await?;
        let had = self.last_indexes(away).await?;
        self.cluster.kill(away)?;
        let deadline = Instant::now() + TIMEOUT;
        let mut round = 0;
        let shards = loop {
            self.fill(seed, round).await?;
            round += 1;
            let groups = self.cluster.status(0).await?.groups;
            let beyond = |shard: &ShardId, last: &u64| {
                groups.iter().any(|group| group.shard == *shard && group.first_index > last + 1)
            };
            let count = had.iter().filter(|(shard, last)| beyond(shard, last)).count();
            if count == had.len() {
                break count;
            }
            if Instant::now() >= deadline {
                println!("WRONG: the logs of {} shards were not purged", had.len() - count);
                self.passed = false;
                break count;
            }
        };
        self.cluster.restart(away)?;
        self.cluster.wait_restarted(away).await?;
        let wanted = self.last_indexes(0).await?;
        loop {
            let groups = self.cluster.status(away).await?.groups;
            let reached = |(shard, last): (&ShardId, &u64)| {
                groups.iter().any(|group| group.shard == *shard && group.applied_index >= *last)
            };
            if wanted.iter().all(reached) {
                return Ok(shards);
            }
            if Instant::now() >= deadline + TIMEOUT {
                return Err(format!("n{} does not catch up: {groups:?}", away + 1));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns a node's last log index for each data shard.
    async fn last_indexes(&self, at: usize) -> Result<BTreeMap<ShardId, u64>, String> {
        let groups = self.cluster.status(at).await?.groups;
        let groups = groups.iter().filter(|group| group.shard.0 != 0);
        Ok(groups.map(|group| (group.shard, group.last_index)).collect())
    }

    /// Fills the log with large values under a few keys of another keyspace.
    async fn fill(&self, seed: u64, round: u64) -> Result<(), String> {
        let client = self.cluster.client();
        let puts = (0..FILLERS_PER_ROUND).map(|number| {
            let value = noise(seed ^ round << 32 ^ u64::from(number), FILLER_BYTES);
            client.put(format!("fill-{number}"), value).timeout(WRITE_TIMEOUT).into_future()
        });
        let done = stream::iter(puts).buffer_unordered(16).try_collect::<Vec<_>>().await;
        done.map(drop).map_err(|error| format!("fill the log: {error}"))
    }
}

/// Compacts every replica of every node in turn. Returns false if the servers do not support this.
async fn compact_all(cluster: &Cluster) -> Result<bool, String> {
    for at in 0..cluster.len() {
        for group in cluster.status(at).await?.groups {
            if !proxy::compact(cluster.address(at), group.shard.0).await? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
