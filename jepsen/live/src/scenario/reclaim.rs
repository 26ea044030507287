//! Checks that unreadable data is reclaimed from disk, and that expired keys do not reappear after
//! a compaction, a crash of all nodes, a failover or a snapshot. Some keys have a TTL; the
//! others are overwritten many times.
//!
//! After each step, the test reads all keys in three ways: linearizably, in one session that spans
//! all steps, and by a scan.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Consistency, Entry, Keyspace, ShardId};
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::contents::{self, Allowed, Contents, Stored};
use crate::testbed::disk_usage::bytes_under;
use crate::testbed::noise::noise;
use crate::testbed::servers::{SHORT_LOG, Servers, mib, put_all};

const KEYSPACE: &str = "reclaim";
const NODES: usize = 3;
const VALUE_BYTES: usize = 1_024;

/// Number of writes to each permanent key. All their versions take as much space as the expiring
/// keys.
const ROUNDS: u32 = 20;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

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
/// Number of their keys; enough that each of dozens of shards has one.
const FILLER_KEYS: u64 = 512;

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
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
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let settings = SHORT_LOG.map(str::to_owned).to_vec();
    let setup = Setup { nodes: NODES, shards: opts.shards, settings, ..Setup::default() };
    opts.servers.run("reclaim", setup, async |testbed| {
        let history = Some(Duration::from_secs(opts.history));
        let new = NewKeyspace { history, ..NewKeyspace::new(KEYSPACE) };
        let made = testbed.cluster.client().admin().create_keyspace(new).await;
        made.map_err(|error| format!("keyspace {KEYSPACE}: {error}"))?;
        let kv = testbed.cluster.client().keyspace(KEYSPACE);
        let session =
            testbed.new_client()?.keyspace(KEYSPACE).with_consistency(Consistency::Session);
        let (allowed, held_until) = (Allowed::new(), Instant::now());
        let mut run = ReclaimRun { opts, testbed, kv, session, allowed, held_until };
        run.expire().await?;
        run.disturb().await
    })
}

/// State of a running test.
struct ReclaimRun<'a> {
    opts: &'a Options,
    testbed: &'a mut Testbed,
    kv: Keyspace,
    /// One session for all steps: a key that it saw as expired must stay expired.
    session: Keyspace,
    /// What each key must hold now.
    allowed: Allowed,
    /// The time until which a scan may hold garbage.
    held_until: Instant,
}

impl ReclaimRun<'_> {
    /// Writes the keys, lets them expire, and reclaims their space.
    async fn expire(&mut self) -> Result<(), String> {
        let (keys, ttl) = (self.opts.keys, Duration::from_secs(self.opts.ttl));
        let empty = self.disk()?;
        for round in 0..ROUNDS {
            self.write("kept", keys / ROUNDS, round, None).await?;
        }
        // Write these last, so that none expires during the load.
        self.write("expiring", keys, ROUNDS, Some(ttl)).await?;
        let expired = Instant::now() + ttl + SLACK;
        self.compact_all().await?;
        let before = self.disk()?;
        self.check("written, not yet expired").await?;
        sleep_until(expired).await;
        for (_, values) in self.allowed.iter_mut().filter(|(key, _)| key.starts_with("expiring")) {
            *values = vec![None];
        }
        self.check("expired").await?;
        // Expired keys stay readable at older versions until the retention has passed.
        sleep_until(self.held_until.max(expired + Duration::from_secs(self.opts.history))).await;
        self.reclaim(empty, before).await?;
        self.check("compacted").await
    }

    /// Crashes all nodes, fails over from each, and lets one lead from snapshots.
    async fn disturb(&mut self) -> Result<(), String> {
        let cluster = &mut self.testbed.cluster;
        (0..NODES).try_for_each(|at| cluster.kill(at))?;
        (0..NODES).try_for_each(|at| cluster.restart(at))?;
        for at in 0..NODES {
            cluster.wait_restarted(at).await?;
        }
        self.check("all nodes killed and restarted").await?;
        for at in 0..NODES {
            let cluster = &mut self.testbed.cluster;
            cluster.lead_all(at).await?;
            let before = cluster.leaders().await;
            cluster.kill(at)?;
            cluster.wait_new_leaders(&before).await?;
            self.check(&format!("n{} killed, others lead", at + 1)).await?;
            self.testbed.cluster.restart(at)?;
            self.testbed.cluster.wait_restarted(at).await?;
        }
        self.force_snapshots(NODES - 1).await?;
        self.testbed.cluster.lead_all(NODES - 1).await?;
        self.check(&format!("n{NODES} leads, from snapshots")).await
    }

    /// Writes `count` keys. The values are random, because compressible data would occupy no space
    /// to reclaim.
    async fn write(
        &mut self,
        prefix: &str,
        count: u32,
        round: u32,
        ttl: Option<Duration>,
    ) -> Result<(), String> {
        let seed = self.opts.seed.rotate_left(17) ^ u64::from(round) << 32;
        put_all((0..count).map(|number| {
            let key = format!("{prefix}-{number:07}");
            let value = noise(seed ^ u64::from(number), VALUE_BYTES);
            self.allowed.insert(key.clone(), vec![Some(value.clone())]);
            match ttl {
                Some(ttl) => self.kv.put(key, value).ttl(ttl),
                None => self.kv.put(key, value),
            }
        }))
        .await
    }

    /// Reads all keys in every read mode. Each must hold what is allowed, and no other may exist.
    async fn check(&mut self, step: &str) -> Result<(), String> {
        let linearizable = self.get_all(&self.kv).await.map_err(|why| format!("{step}: {why}"))?;
        let session = self.get_all(&self.session).await.map_err(|why| format!("{step}: {why}"))?;
        let began = Instant::now();
        let scanned = contents::scan(self.testbed.cluster.client(), KEYSPACE).await?;
        let slow_scan = SLOW_SCAN.min(Duration::from_secs(self.opts.history) / 2);
        if began.elapsed() + Duration::from_secs(1) >= slow_scan {
            self.held_until = Instant::now() + SCAN_HOLD;
        }
        for (how, found) in
            [("linearizable", linearizable), ("session", session), ("scan", scanned)]
        {
            let claim = format!("{step}: {how} finds the right {} keys", found.len());
            self.testbed.check(&claim, &contents::disallowed(&self.allowed, &found));
        }
        Ok(())
    }

    async fn get_all(&self, kv: &Keyspace) -> Result<Contents, String> {
        let (keys, mut found) = (Vec::from_iter(self.allowed.keys().cloned()), Contents::new());
        for chunk in keys.chunks(1_000) {
            let read = kv.multi_get(chunk.iter().cloned()).timeout(READ_TIMEOUT).await;
            for (key, entry) in chunk.iter().zip(read.map_err(|error| error.to_string())?) {
                let Some(Entry { value, version, expires_at_ms }) = entry else { continue };
                found.insert(key.clone(), Stored { value, version: version.0, expires_at_ms });
            }
        }
        Ok(found)
    }

    /// Compacts until little enough remains of the bytes that were added to the empty cluster.
    async fn reclaim(&mut self, empty: u64, before: u64) -> Result<(), String> {
        let (deadline, max) = (Instant::now() + TIMEOUT, self.opts.left_max);
        let added = mib(before.saturating_sub(empty).max(1));
        loop {
            let client = self.testbed.cluster.client();
            put_all((0..TICKS).map(|tick| client.put(format!("tick-{tick}"), "now"))).await?;
            self.compact_all().await?;
            let left = mib(self.disk()?.saturating_sub(empty)) * 100.0 / added;
            let line = format!("{left:.1} % of {added:.1} MiB are left on the nodes' disks");
            if left <= max || Instant::now() >= deadline {
                self.testbed.require(&format!("{line}, at most {max} %"), left <= max);
                return Ok(());
            }
            self.testbed.say(&line);
            sleep(PAUSE).await;
        }
    }

    /// Compacts every replica of every node in turn.
    async fn compact_all(&self) -> Result<(), String> {
        let (cluster, admin) = (&self.testbed.cluster, self.testbed.cluster.client().admin());
        for at in 0..NODES {
            for group in cluster.status(at).await?.groups {
                let done = admin.compact_shard(cluster.address(at), group.shard).await;
                done.map_err(|error| format!("compact shard {}: {error}", group.shard))?;
            }
        }
        Ok(())
    }

    /// Returns the disk usage of all nodes' shards.
    fn disk(&self) -> Result<u64, String> {
        let dirs = (0..NODES).map(|at| self.testbed.cluster.dir(at).join("shards"));
        dirs.map(|dir| bytes_under(&dir).map_err(|error| format!("{}: {error}", dir.display())))
            .sum()
    }

    /// Keeps a node down until the others have purged the entries that it needs.
    async fn force_snapshots(&mut self, away: usize) -> Result<(), String> {
        let testbed = &mut *self.testbed;
        testbed.cluster.lead_all(0).await?;
        let groups = testbed.cluster.status(away).await?.groups;
        let had: BTreeMap<ShardId, u64> =
            groups.iter().map(|it| (it.shard, it.last_index)).collect();
        testbed.cluster.kill(away)?;
        testbed
            .outgrow_logs(FILLER_KEYS, FILLER_BYTES, |shard| had.get(&shard).map_or(1, |it| it + 1))
            .await?;
        testbed.cluster.restart(away)?;
        testbed.cluster.wait_restarted(away).await?;
        testbed.wait_applied(away, TIMEOUT).await
    }
}
