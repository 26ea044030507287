//! Scans a large keyspace during writes, in three phases: undisturbed, with failovers, and with a
//! stalled reader. Checks memory limits; `checker::scans` checks the results.
//!
//! **Memory.** A server's scan memory is its use above the peak of a preceding baseline period with
//! writers and no scan. The whole keyspace is read before that period, to exclude the warm-up of
//! the block cache and the allocator. The baseline for the failover phase kills the same number of
//! servers, to exclude recovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_jepsen_check::checker::scans::ScanChecker;
use coracle_jepsen_check::ledger::Writers;
use tokio::time::Instant;

use super::scan_load::Load;
use super::scan_reader::{Reader, ReaderOptions, ScanResult};
use crate::cluster::process::Setup;
use crate::testbed::memory::MemorySampler;
use crate::testbed::servers::{self, Servers};
use crate::testbed::{Testbed, block_on};

/// Memory limits above the baseline, for the client and for each server.
const CLIENT_BYTES_MAX: u64 = 32 << 20;
const SERVER_BYTES_MAX: u64 = 64 << 20;
/// Duration of a baseline period, with writers and no scan.
const IDLE: Duration = Duration::from_secs(10);
/// Minimum duration of the scan with failovers; within the retention, so that it needs no pin.
const PACED: Duration = Duration::from_secs(40);
/// Interval between kills in the baseline period, similar to that during the scan.
const BETWEEN_KILLS: Duration = Duration::from_secs(8);
/// Downtime of a killed server.
const DOWN: Duration = Duration::from_secs(1);
/// Polling interval for scan progress.
const POLL: Duration = Duration::from_millis(50);
/// Timeout after which a scan counts as hung.
const SCAN_MAX: Duration = Duration::from_secs(600);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of 16-byte keys, each with a 100-byte value
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub keys: u64,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub shards: u32,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: usize,
    /// Writes per second during scans
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub rate: u32,
    /// Number of servers killed during a scan, one at a time
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub kills: u32,
    /// Pause of the stalled reader in seconds; above the 60 s retention it needs a pin
    #[arg(long, value_name = "N", default_value_t = 90)]
    pub pause: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs all phases, prints the results, and returns whether they passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let settings = vec![format!("storage.memory_budget={MEMORY_BUDGET}")];
    let setup = Setup { nodes: opts.nodes, shards: opts.shards, settings, ..Setup::default() };
    opts.servers.run("scan", setup, async |testbed| steps(testbed, opts).await)
}

/// Runs the scanning child process (see [`Reader`]).
pub fn read(config: &ReaderOptions) -> Result<bool, String> {
    block_on(async { super::scan_reader::read(config).await.map(|()| true) })
}

/// Budget for the servers' caches and write buffers. Small, so that cache growth is not attributed
/// to a scan. The write buffers of a restarted server still keep growing for longer.
const MEMORY_BUDGET: &str = "96MiB";

async fn steps(testbed: &mut Testbed, opts: &Options) -> Result<(), String> {
    let (checker, watch) = (ScanChecker::new(Instant::now()), MemorySampler::start());
    for at in 0..testbed.cluster.len() {
        watch.set(at, testbed.cluster.pid(at));
    }
    let load = Load::fill(testbed.cluster.client(), opts.keys).await?;
    testbed.say(&format!("wrote {} keys over {} shards", opts.keys, opts.shards));
    let seeds = testbed.cluster.addresses().join(",");
    let mut test =
        Scans { testbed, load, checker, watch, rate: opts.rate, round: 0, idle: Vec::new() };
    let config = ReaderOptions { seeds, ..ReaderOptions::default() };
    for warm_up in ["warm-up", "again"] {
        test.scan(warm_up, &config, 0).await?;
    }
    test.baseline(0).await?;
    test.scan("plain", &config, 0).await?;
    test.baseline(opts.kills).await?;
    let per_second = opts.keys / PACED.as_secs();
    test.scan("failovers", &ReaderOptions { per_second, ..config.clone() }, opts.kills).await?;
    let (stop_after, stop_ms) = (opts.keys / 2, opts.pause * 1_000);
    // The servers have restarted, so the baseline no longer applies.
    test.idle.clear();
    for warm_up in ["warm-up of the new processes", "again"] {
        test.scan(warm_up, &config, 0).await?;
    }
    test.baseline(0).await?;
    test.scan("stalled reader", &ReaderOptions { stop_after, stop_ms, ..config }, 0).await?;
    let (acknowledged, failed) = (test.load.ledger.acknowledged(), test.load.ledger.failed());
    test.testbed.say(&format!("{acknowledged} writes acknowledged, {} failed", failed.len()));
    failed.iter().take(10).for_each(|line| println!("  {line}"));
    Ok(())
}

/// State shared by all phases.
struct Scans<'a> {
    testbed: &'a mut Testbed,
    load: Load,
    checker: ScanChecker,
    watch: MemorySampler,
    rate: u32,
    round: u64,
    /// Each server's peak memory in the baseline period.
    idle: Vec<u64>,
}

impl Scans<'_> {
    /// Measures baseline memory with writers and `kills` failovers, but no scan.
    async fn baseline(&mut self, kills: u32) -> Result<(), String> {
        let writers = self.writers();
        self.watch.take();
        tokio::time::sleep(IDLE).await;
        for kill in 0..kills {
            self.fail_over(kill).await?;
            tokio::time::sleep(BETWEEN_KILLS).await;
        }
        writers.stop().await;
        self.idle = self.watch.take().into_values().collect();
        let idle = self.idle.iter().map(|bytes| mib(*bytes));
        let idle = idle.collect::<Vec<_>>().join(", ");
        self.testbed.say(&format!("idle servers, {kills} of them killed: {idle}"));
        Ok(())
    }

    fn writers(&mut self) -> Writers<u64> {
        self.round += 1;
        self.load.start(self.rate, self.round)
    }

    /// Runs and checks one scan during writes.
    async fn scan(&mut self, name: &str, config: &ReaderOptions, kills: u32) -> Result<(), String> {
        let (writers, writing) = (self.writers(), Instant::now());
        let reader = Reader::start(config).await?;
        self.watch.take();
        let (began, seen) = (Instant::now(), Arc::new(AtomicUsize::new(0)));
        let reading = tokio::spawn(reader.read(self.checker.time_us(began), seen.clone()));
        let mut killed = 0;
        for kill in 0..kills {
            // Spread the kills over the scan, away from its end.
            let due = self.load.present() * (kill as usize + 1) / (kills as usize + 2);
            while seen.load(Ordering::Relaxed) < due && !reading.is_finished() {
                tokio::time::sleep(POLL).await;
            }
            if reading.is_finished() {
                break;
            }
            self.fail_over(kill).await?;
            killed += 1;
        }
        let result = tokio::time::timeout(SCAN_MAX, reading).await;
        let result = result.map_err(|_| format!("{name}: the scan hangs"))?;
        let result = result.map_err(|error| error.to_string())??;
        let took = began.elapsed();
        let grown = self.watch.take();
        let sent: u64 = writers.stop().await.into_iter().sum();
        self.testbed.say(&format!(
            "{name}: {} keys at version {} in {:.1} s, {sent} concurrent writes ({:.0} per second)",
            result.scan.entries.len(),
            result.scan.version,
            took.as_secs_f64(),
            sent as f64 / writing.elapsed().as_secs_f64()
        ));
        self.check(name, &result);
        if kills > 0 {
            let claim =
                format!("{name}: all {kills} servers are killed during the scan ({killed})");
            self.testbed.require(&claim, killed == kills);
        }
        if !self.idle.is_empty() {
            let above = |(at, most): (usize, u64)| most.saturating_sub(self.idle[at]);
            let above: Vec<u64> = grown.into_iter().map(above).collect();
            let most = above.iter().copied().max().unwrap_or(0);
            let servers = above.into_iter().map(mib).collect::<Vec<_>>().join(", ");
            println!("  servers above idle: {servers}; client: {}", mib(result.grown_bytes));
            self.bound(name, "a server", most, SERVER_BYTES_MAX);
        }
        self.bound(name, "the client", result.grown_bytes, CLIENT_BYTES_MAX);
        Ok(())
    }

    /// Kills the server whose turn it is, and restarts it after a pause.
    async fn fail_over(&mut self, turn: u32) -> Result<(), String> {
        let cluster = &mut self.testbed.cluster;
        let at = turn as usize % cluster.len();
        cluster.kill(at)?;
        self.watch.set(at, None);
        tokio::time::sleep(DOWN).await;
        cluster.restart(at)?;
        self.watch.set(at, cluster.pid(at));
        cluster.wait_restarted(at).await
    }

    fn check(&mut self, name: &str, result: &ScanResult) {
        let verdict = self.checker.check_scan(&self.load.ledger.record(), &result.scan);
        let mut problems: Vec<String> =
            result.error.iter().map(|why| format!("the scan ended early: {why}")).collect();
        problems
            .extend(verdict.violations.iter().map(|(rule, times)| format!("{rule}: {times} keys")));
        problems.extend(verdict.reported);
        problems.extend(result.unknown.iter().map(|line| format!("unknown key: {line}")));
        let claim =
            format!("{name}: exactly the {} keys of its version, in order", verdict.expected);
        self.testbed.check(&claim, &problems);
    }

    fn bound(&mut self, name: &str, whose: &str, bytes: u64, most: u64) {
        let claim = format!("{name}: {whose} {} above idle, at most {}", mib(bytes), mib(most));
        self.testbed.require(&claim, bytes <= most);
    }
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", servers::mib(bytes))
}
