//! Scans a large keyspace during writes, in three phases: undisturbed, with failovers, and with a
//! stalled reader. Checks memory limits; `checker::scans` checks the results.
//!
//! **Memory.** A server's scan memory is its use above the peak of a preceding baseline period with
//! writers and no scan. The whole keyspace is read before that period, to exclude the warm-up of
//! the block cache and the allocator. The baseline for the failover phase kills the same number of
//! servers, to exclude recovery.
//!
//! Measured with 1,000,000 keys and `--pause 20`: the client used 6 MiB, and each server at most 55
//! MiB more than when idle.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::scan_load::{WriteLog, Writers};
use super::scan_reader::{Reader, ReaderOptions, ScanResult};
use crate::cluster::process::{Cluster, Setup};
use crate::testbed::block_on;
use crate::testbed::memory::MemorySampler;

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
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs all phases, prints the results, and returns whether they passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(measure(opts))
}

/// Runs the scanning child process (see [`Reader`]).
pub fn read(config: &ReaderOptions) -> Result<bool, String> {
    block_on(async { super::scan_reader::read(config).await.map(|()| true) })
}

/// Budget for the servers' caches and write buffers. Small, so that cache growth is not attributed
/// to a scan. The write buffers of a restarted server still keep growing for longer.
const MEMORY_BUDGET: &str = "96MiB";

async fn measure(opts: &Options) -> Result<bool, String> {
    let setup = Setup {
        program: opts.program.clone(),
        nodes: opts.nodes,
        shards: opts.shards,
        settings: vec![format!("storage.memory_budget={MEMORY_BUDGET}")],
        ..Setup::default()
    };
    let mut test = ScanRun {
        cluster: Cluster::start_with(setup).await?,
        writes: WriteLog::new(opts.keys),
        watch: MemorySampler::start(),
        rate: opts.rate,
        round: 0,
        checks: Vec::new(),
        idle: Vec::new(),
    };
    for at in 0..test.cluster.len() {
        test.watch.set(at, test.cluster.pid(at));
    }
    let began = Instant::now();
    test.writes.fill(test.cluster.client()).await?;
    let filled = began.elapsed().as_secs_f64();
    println!("{} keys over {} shards, written in {filled:.0} s", opts.keys, opts.shards);
    let seeds = test.cluster.addresses().join(",");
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
    let (acknowledged, unknown) = test.writes.ledger().counts();
    println!("{acknowledged} writes acknowledged, {unknown} of unknown outcome");
    test.writes.failed().iter().take(10).for_each(|line| println!("  {line}"));
    println!();
    for (holds, point) in &test.checks {
        println!("{}  {point}", if *holds { "PASS" } else { "FAIL" });
    }
    Ok(test.checks.iter().all(|(holds, _)| *holds))
}

/// State shared by all phases.
struct ScanRun {
    cluster: Cluster,
    writes: Arc<WriteLog>,
    watch: MemorySampler,
    rate: u32,
    round: u64,
    checks: Vec<(bool, String)>,
    /// Each server's peak memory in the baseline period.
    idle: Vec<u64>,
}

impl ScanRun {
    /// Measures baseline memory with writers and `kills` failovers, but no scan.
    async fn baseline(&mut self, kills: u32) -> Result<(), String> {
        let writers = self.writers();
        self.watch.take();
        tokio::time::sleep(IDLE).await;
        for kill in 0..kills {
            self.fail_over(kill as usize % self.cluster.len()).await?;
            tokio::time::sleep(BETWEEN_KILLS).await;
        }
        writers.stop().await;
        self.idle = self.watch.take().into_values().collect();
        let idle = self.idle.iter().map(|bytes| mib(*bytes));
        let idle = idle.collect::<Vec<_>>().join(", ");
        println!("idle servers, {kills} of them killed: {idle}");
        Ok(())
    }

    fn writers(&mut self) -> Writers {
        self.round += 1;
        Writers::start(&self.writes, self.cluster.client(), self.rate, self.round)
    }

    /// Runs and checks one scan during writes.
    async fn scan(&mut self, name: &str, config: &ReaderOptions, kills: u32) -> Result<(), String> {
        let writers = self.writers();
        let reader = Reader::start(config).await?;
        self.watch.take();
        let (began, seen) = (Instant::now(), Arc::new(AtomicUsize::new(0)));
        let reading = tokio::spawn(reader.read(self.writes.now_us(), seen.clone()));
        let mut killed = 0;
        for kill in 0..kills {
            // Spread the kills over the scan, away from its end.
            let due = self.writes.ledger().present() * (kill as usize + 1) / (kills as usize + 2);
            while seen.load(Ordering::Relaxed) < due && !reading.is_finished() {
                tokio::time::sleep(POLL).await;
            }
            if reading.is_finished() {
                break;
            }
            self.fail_over(kill as usize % self.cluster.len()).await?;
            killed += 1;
        }
        let result = tokio::time::timeout(SCAN_MAX, reading).await;
        let result = result.map_err(|_| format!("{name}: the scan hangs"))?;
        let result = result.map_err(|error| error.to_string())??;
        let took = began.elapsed();
        let grown = self.watch.take();
        let (sent, per_second) = writers.stop().await;
        println!(
            "{name}: {} keys at version {} in {:.1} s, {sent} concurrent writes \
             ({per_second:.0} per second)",
            result.scan.entries.len(),
            result.scan.version,
            took.as_secs_f64()
        );
        self.check(name, &result);
        if kills > 0 {
            let point = format!("{name}: {killed} of {kills} servers killed during the scan");
            self.checks.push((killed == kills, point));
        }
        if !self.idle.is_empty() {
            let above = |(at, most): (usize, u64)| most.saturating_sub(self.idle[at]);
            let above: Vec<u64> = grown.into_iter().map(above).collect();
            let most = above.iter().copied().max().unwrap_or(0);
            let servers = above.into_iter().map(mib).collect::<Vec<_>>().join(", ");
            println!("  servers above idle: {servers}; client: {}", mib(result.grown_bytes));
            self.checks.push(bound(name, "a server", most, SERVER_BYTES_MAX));
        }
        self.checks.push(bound(name, "the client", result.grown_bytes, CLIENT_BYTES_MAX));
        Ok(())
    }

    /// Kills a server and restarts it after a pause.
    async fn fail_over(&mut self, at: usize) -> Result<(), String> {
        self.cluster.kill(at)?;
        self.watch.set(at, None);
        tokio::time::sleep(DOWN).await;
        self.cluster.restart(at)?;
        self.watch.set(at, self.cluster.pid(at));
        self.cluster.wait_restarted(at).await
    }

    fn check(&mut self, name: &str, result: &ScanResult) {
        let verdict = self.writes.ledger().check_scan(&result.scan);
        verdict.reported.iter().for_each(|line| println!("  {line}"));
        result.unknown.iter().take(10).for_each(|line| println!("  unknown key: {line}"));
        if let Some(why) = &result.error {
            println!("  the scan ended early: {why}");
        }
        let holds = verdict.is_valid() && result.unknown.is_empty() && result.error.is_none();
        let broken: Vec<String> =
            verdict.violations.iter().map(|(rule, times)| format!("{rule} {times}")).collect();
        let found = match (holds, broken.is_empty()) {
            (true, _) => "exactly the keys of its version, in order".to_owned(),
            (false, false) => broken.join(", "),
            (false, true) => "the scan did not complete".to_owned(),
        };
        let expected = verdict.expected;
        self.checks.push((holds, format!("{name}: {found} ({expected} expected)")));
    }
}

fn bound(name: &str, whose: &str, bytes: u64, most: u64) -> (bool, String) {
    (bytes <= most, format!("{name}: {whose} {} above idle, at most {}", mib(bytes), mib(most)))
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
