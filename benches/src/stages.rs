//! Measures the CPU time of puts and breaks down their latency by stage, using node metrics.
//! Compares throughput with the sync rate of the same disk to show the gain from group commit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::limit::disk;
use crate::load::{self, LoadOptions};
use crate::metrics::{Scrape, cpu_time};
use crate::report::{self, Row};
use crate::workload::{OpKind, Workload};

/// Block size of the disk benchmark: the size of a log append for one small command.
const BLOCK_BYTES: usize = 4 << 10;

/// Metrics for the count and total time of log syncs.
const SYNCS: &str = "coracle_log_fsync_duration_seconds_count";
const SYNC_SECONDS: &str = "coracle_log_fsync_duration_seconds_sum";

/// Metric for the count of Raft entries that hold writes.
pub const ENTRIES: &str = "coracle_stage_duration_seconds_count{stage=\"propose\"}";

/// The stages of a request, in order.
const STAGES: [&str; 7] =
    ["admission", "queue", "propose", "log_sync", "replicate", "apply", "read"];

/// Options of the stages benchmark.
#[derive(Clone, Debug)]
pub struct StagesOptions {
    /// The cluster, including the directory on the disk under test.
    pub cluster: ClusterOptions,
    /// Shards of each cluster, which replace those of `cluster`, and the callers of its steps.
    pub steps: Vec<(u32, Vec<usize>)>,
    /// Number of client instances shared by the callers.
    pub connections: usize,
    /// Measurement time per step, preceded by a warm-up half as long.
    pub window: Duration,
}

/// Combines each number of shards with each number of callers. Without either, returns the steps in
/// which a put has an entry of its own, shares it with many, and shares it with few.
pub fn steps(shards: &[u32], callers: &[usize]) -> Vec<(u32, Vec<usize>)> {
    if shards.is_empty() && callers.is_empty() {
        return vec![(1, vec![1]), (3, vec![256]), (64, vec![256])];
    }
    let shards = if shards.is_empty() { vec![0] } else { shards.to_vec() };
    let callers = if callers.is_empty() { vec![1, 8, 64, 256] } else { callers.to_vec() };
    shards.into_iter().map(|shards| (shards, callers.clone())).collect()
}

/// Raw disk sync rates, with one writer and with one writer per node.
#[derive(Clone, Debug)]
pub struct DiskLimit {
    /// Number of writers measured in `all`.
    pub writers: usize,
    /// Result with one writer.
    pub one: Row,
    /// Combined result with one writer per node.
    pub all: Row,
}

/// Largest expected ratio between two measurements of an otherwise idle disk.
const NOISE: f64 = 1.25;

impl DiskLimit {
    /// Returns whether the single writer was limited by something other than the disk. Writers that
    /// share a disk cannot each be faster than a single one. If they are, the single writer waited
    /// for a CPU: on a busy machine, each wake-up after a sync waits for a scheduler tick, which is
    /// far longer than the sync.
    pub fn is_disturbed(&self) -> bool {
        self.all.per_second > self.one.per_second * self.writers as f64 * NOISE
    }
}

/// Result for one number of shards and callers.
#[derive(Clone, Debug)]
pub struct StepResult {
    /// Number of shards; 0 for the default.
    pub shards: u32,
    /// Number of callers.
    pub callers: usize,
    /// Put throughput and latency.
    pub puts: Row,
    /// Node metrics during the step.
    pub stats: ClusterStats,
    /// CPU time of the puts; `None` if none succeeded.
    pub cost: Option<PutCost>,
}

/// CPU time of all servers together during a load of puts, including their background work.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PutCost {
    /// Microseconds per acknowledged put.
    pub micros_per_put: f64,
    /// Microseconds per Raft entry.
    pub micros_per_entry: f64,
    /// Acknowledged puts per Raft entry.
    pub puts_per_entry: f64,
}

impl PutCost {
    /// Returns the fields in their order.
    pub fn figures(self) -> [f64; 3] {
        [self.micros_per_put, self.micros_per_entry, self.puts_per_entry]
    }
}

/// Node metrics over one measurement.
#[derive(Clone, Debug)]
pub struct ClusterStats {
    /// Mean log syncs per second per node; `None` if there were none.
    pub syncs_per_second: Option<f64>,
    /// Mean duration of a sync.
    pub sync_mean: Duration,
    /// Cores used by all servers, and by the load generator.
    pub cores: [f64; 2],
    /// CPU time of all servers.
    pub cpu_time: Duration,
    /// Number of proposed Raft entries that hold writes.
    pub entries: f64,
    /// Mean duration of each stage that the nodes measured.
    pub stages: Vec<(&'static str, Duration)>,
}

impl ClusterStats {
    /// Returns the cost of the `puts` that were the only load; `None` without puts or entries.
    pub fn put_cost(&self, puts: u64) -> Option<PutCost> {
        let (micros, puts) = (self.cpu_time.as_secs_f64() * 1e6, puts as f64);
        (puts > 0.0 && self.entries > 0.0).then_some(PutCost {
            micros_per_put: micros / puts,
            micros_per_entry: micros / self.entries,
            puts_per_entry: puts / self.entries,
        })
    }
}

/// Results of the stages benchmark.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The disk's limit.
    pub disk: DiskLimit,
    /// One result per step, in the order requested.
    pub steps: Vec<StepResult>,
}

/// Measures the disk, then the clusters. `progress` receives progress messages.
pub async fn run(
    opts: &StagesOptions,
    workload: &Workload,
    progress: impl Fn(&str),
) -> Result<Comparison, Failure> {
    progress("measuring the raw disk");
    let nodes = opts.cluster.nodes;
    let (one, all) = (disk_row(opts, 1).await?, disk_row(opts, nodes).await?);
    let disk = DiskLimit { writers: nodes, one, all };
    let mut steps = Vec::new();
    for (shards, callers) in &opts.steps {
        progress(&format!("starting {nodes} servers"));
        let shards = *shards;
        let cluster = Cluster::start(&ClusterOptions { shards, ..opts.cluster.clone() }).await?;
        let clients = connect(&cluster.addresses(), opts.connections)?;
        let checker = Arc::new(AnswerChecker::new(workload.keys));
        let system = System::from_clients(&clients, "default", checker);
        load::fill(&system, workload).await?;
        for callers in callers.iter().copied() {
            progress(&format!("{callers} callers"));
            steps.push(step(opts, &cluster, &system, workload, shards, callers).await?);
        }
        for client in clients {
            client.close().await;
        }
        cluster.stop().await;
    }
    Ok(Comparison { disk, steps })
}

async fn disk_row(opts: &StagesOptions, writers: usize) -> Result<Row, Failure> {
    let (dir, window) = (opts.cluster.dir.clone(), opts.window / 2);
    let measured =
        tokio::task::spawn_blocking(move || disk::run(&dir, writers, BLOCK_BYTES, window));
    let tally = measured.await.map_err(Failure::of("measure the disk"))??;
    let name = match writers {
        1 => "disk, 1 writer".to_owned(),
        _ => format!("disk, {writers} writers"),
    };
    Ok(Row::new(name, &tally, window))
}

async fn step(
    opts: &StagesOptions,
    cluster: &Cluster,
    system: &System,
    workload: &Workload,
    shards: u32,
    callers: usize,
) -> Result<StepResult, Failure> {
    let window = opts.window;
    // Warm up in a separate run, so that the node metrics cover only the measured operations.
    let warmup =
        LoadOptions { callers, rate: 0, warmup: Duration::ZERO, window: window / 2, batch: 1 };
    load::run(system, workload, warmup).await?;
    let counted = load::run(system, workload, LoadOptions { window, ..warmup });
    let (counted, seen) = with_stats(cluster, counted).await?;
    let tally = counted.of(OpKind::Put);
    let puts = Row::new(format!("put, {callers} clients"), &tally, window);
    Ok(StepResult { shards, callers, puts, cost: seen.put_cost(tally.ok), stats: seen })
}

/// Awaits `work` and returns its result with the node metrics for that period.
pub async fn with_stats<T>(
    cluster: &Cluster,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(T, ClusterStats), Failure> {
    let before = (cluster.metrics().await?, cluster.cpu_time(), cpu_time(None));
    let began = Instant::now();
    let done = work.await?;
    let seconds = began.elapsed().as_secs_f64();
    let used = cluster.cpu_time().saturating_sub(before.1);
    let used_here = cpu_time(None).saturating_sub(before.2);
    let metrics = cluster.metrics().await?.since(&before.0);
    let syncs = metrics.sum(SYNCS);
    let seen = ClusterStats {
        syncs_per_second: (syncs > 0.0).then(|| syncs / cluster.nodes() as f64 / seconds),
        sync_mean: mean(metrics.sum(SYNC_SECONDS), syncs),
        cores: [used, used_here].map(|used| used.as_secs_f64() / seconds),
        cpu_time: used,
        entries: metrics.sum(ENTRIES),
        stages: stages(&metrics),
    };
    Ok((done, seen))
}

fn stages(metrics: &Scrape) -> Vec<(&'static str, Duration)> {
    let of = |stage: &'static str| {
        let series = |what| format!("coracle_stage_duration_seconds_{what}{{stage=\"{stage}\"}}");
        let count = metrics.sum(&series("count"));
        (count > 0.0).then(|| (stage, mean(metrics.sum(&series("sum")), count)))
    };
    STAGES.into_iter().filter_map(of).collect()
}

fn mean(sum_seconds: f64, count: f64) -> Duration {
    if count > 0.0 {
        Duration::from_secs_f64((sum_seconds / count).max(0.0))
    } else {
        Duration::ZERO
    }
}

impl StepResult {
    /// Returns the acknowledged puts per sync of a node's log.
    pub fn puts_per_sync(&self) -> Option<f64> {
        self.stats.syncs_per_second.map(|syncs| self.puts.per_second / syncs)
    }

    /// Returns put throughput as a multiple of one writer's sync rate, or `None` if that rate is
    /// unreliable. A single caller waits for at least one sync per put, so it cannot exceed a valid
    /// limit.
    pub fn times_disk(&self, disk: &DiskLimit) -> Option<f64> {
        let times = self.puts.per_second / disk.one.per_second;
        let is_impossible = self.callers == 1 && times > NOISE;
        (!disk.is_disturbed() && !is_impossible).then_some(times)
    }

    /// Formats the columns that identify the step.
    fn names(&self) -> [String; 2] {
        let shards = if self.shards == 0 { "default".to_owned() } else { self.shards.to_string() };
        [self.callers.to_string(), shards]
    }

    fn cost_cells(&self) -> Vec<String> {
        let figures = self.cost.into_iter().flat_map(PutCost::figures);
        self.names().into_iter().chain(figures.map(report::rate)).collect()
    }

    fn cells(&self, disk: &DiskLimit) -> Vec<String> {
        let [p50, p99, ..] = self.puts.latencies.map(report::duration);
        let or_unknown = |rate: Option<f64>| rate.map_or("?".to_owned(), report::rate);
        let [callers, shards] = self.names();
        vec![
            callers,
            shards,
            report::rate(self.puts.per_second),
            p50,
            p99,
            self.puts.errors.values().sum::<u64>().to_string(),
            or_unknown(self.stats.syncs_per_second),
            report::duration(self.stats.sync_mean),
            or_unknown(self.puts_per_sync()),
            or_unknown(self.times_disk(disk)),
            report::rate(self.stats.cores[0]),
            report::rate(self.stats.cores[1]),
        ]
    }

    fn json(&self, disk: &DiskLimit) -> Value {
        let micros = |stage: &(&str, Duration)| (stage.0.to_owned(), stage.1.as_micros() as u64);
        let stages: std::collections::BTreeMap<_, _> =
            self.stats.stages.iter().map(micros).collect();
        json!({
            "clients": self.callers,
            "shards": self.shards,
            "cpu_us_per_put": self.cost.map(|cost| cost.micros_per_put),
            "cpu_us_per_entry": self.cost.map(|cost| cost.micros_per_entry),
            "puts_per_entry": self.cost.map(|cost| cost.puts_per_entry),
            "puts": self.puts.json(),
            "syncs_per_second_per_node": self.stats.syncs_per_second,
            "sync_mean_us": self.stats.sync_mean.as_micros() as u64,
            "puts_per_sync": self.puts_per_sync(),
            "puts_per_disk_sync": self.times_disk(disk),
            "cores": { "servers": self.stats.cores[0], "load": self.stats.cores[1] },
            "stage_mean_us": stages,
        })
    }
}

const HEADING: [&str; 12] = [
    "clients",
    "shards",
    "puts/s",
    "p50",
    "p99",
    "errors",
    "syncs/s/node",
    "sync",
    "puts per sync",
    "× disk",
    "server cores",
    "load cores",
];

const COST_HEADING: [&str; 5] = ["clients", "shards", "µs/put", "µs/entry", "puts/entry"];

const DISTURBED: &str = "disk limit unknown: a single writer was slower than each of several, so it waited for a \
     CPU.\nThese figures are from a busy machine: rerun on an idle one.\n";

impl Comparison {
    /// Formats the results as text.
    pub fn text(&self) -> String {
        let disk = report::text("raw disk", &[self.disk.one.clone(), self.disk.all.clone()]);
        let steps: Vec<_> = self.steps.iter().map(|step| step.cells(&self.disk)).collect();
        let mut text = format!("{disk}\n{}", report::table(&HEADING, &steps));
        if self.disk.is_disturbed() {
            text.push_str(DISTURBED);
        }
        for step in &self.steps {
            for (error, count) in &step.puts.errors {
                text.push_str(&format!("{} clients: {error}: {count}\n", step.callers));
            }
        }
        let costs: Vec<_> = self.steps.iter().map(StepResult::cost_cells).collect();
        text.push_str("\nCPU time of all servers\n");
        text.push_str(&report::table(&COST_HEADING, &costs));
        let measured = self.steps.iter().filter(|step| !step.stats.stages.is_empty());
        let stages: Vec<_> = measured.map(|step| self.stage_cells(step)).collect();
        if !stages.is_empty() {
            let heading = [&["clients", "shards"], &STAGES[..]].concat();
            text.push_str("\nmean server time per stage\n");
            text.push_str(&report::table(&heading, &stages));
        }
        text
    }

    fn stage_cells(&self, step: &StepResult) -> Vec<String> {
        let of = |wanted: &&str| {
            let found = step.stats.stages.iter().find(|(stage, _)| stage == wanted);
            found.map_or("-".to_owned(), |(_, mean)| report::duration(*mean))
        };
        step.names().into_iter().chain(STAGES.iter().map(of)).collect()
    }

    /// Formats the results as JSON.
    pub fn json(&self) -> Value {
        let steps: Vec<Value> = self.steps.iter().map(|step| step.json(&self.disk)).collect();
        json!({
            "machine": report::machine(),
            "command": report::command(),
            "disk": [self.disk.one.json(), self.disk.all.json()],
            "disk_is_disturbed": self.disk.is_disturbed(),
            "steps": steps,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tally::Tally;

    fn row(per_second: u64) -> Row {
        let mut tally = Tally::default();
        (0..per_second).for_each(|_| tally.record(Duration::from_millis(1), None));
        Row::new("row", &tally, Duration::from_secs(1))
    }

    fn step(callers: usize, puts_per_second: u64) -> StepResult {
        StepResult {
            shards: 3,
            cost: None,
            callers,
            puts: row(puts_per_second),
            stats: ClusterStats {
                syncs_per_second: Some(500.0),
                sync_mean: Duration::from_millis(1),
                cores: [1.5, 0.5],
                cpu_time: Duration::from_millis(1_500),
                entries: 600.0,
                stages: vec![("queue", Duration::from_millis(2))],
            },
        }
    }

    #[test]
    fn an_unreliable_disk_limit_gives_no_ratio() {
        // Figures taken during a build, on a disk capable of 10,000 syncs per second.
        let disturbed = DiskLimit { writers: 3, one: row(196), all: row(2_434) };
        assert!(disturbed.is_disturbed());
        assert_eq!(step(256, 5_278).times_disk(&disturbed), None);
        let text = Comparison { disk: disturbed, steps: vec![step(256, 5_278)] }.text();
        assert!(text.contains("busy machine"), "{text}");
        // The writers look consistent, but one caller cannot sync faster than the disk.
        let slow = DiskLimit { writers: 3, one: row(196), all: row(400) };
        assert!(!slow.is_disturbed());
        assert_eq!(step(1, 276).times_disk(&slow), None);
        assert!(step(8, 276).times_disk(&slow).is_some());
    }

    #[test]
    fn cpu_time_is_divided_by_puts_and_by_entries() {
        let mut step = step(256, 3_000);
        assert_eq!(step.stats.put_cost(0), None);
        step.cost = step.stats.put_cost(3_000);
        assert_eq!(step.cost_cells(), ["256", "3", "500", "2500", "5.00"]);
    }

    #[test]
    fn flags_replace_the_default_steps() {
        assert_eq!(steps(&[], &[]), [(1, vec![1]), (3, vec![256]), (64, vec![256])]);
        assert_eq!(steps(&[], &[8]), [(0, vec![8])]);
        assert_eq!(steps(&[2, 4], &[1, 8]), [(2, vec![1, 8]), (4, vec![1, 8])]);
    }

    #[test]
    fn ratios_and_stages_follow_the_metrics() {
        let mut step = step(8, 3_000);
        let disk = DiskLimit { writers: 3, one: row(1_000), all: row(2_000) };
        assert_eq!((step.puts_per_sync(), step.times_disk(&disk)), (Some(6.0), Some(3.0)));
        assert_eq!(step.cells(&disk).len(), HEADING.len());
        step.stats.syncs_per_second = None;
        let comparison = Comparison { disk, steps: vec![step] };
        let text = comparison.text();
        let row = text.lines().find(|line| line.starts_with("8  ")).unwrap_or_default();
        assert!(row.contains(" 3000 ") && row.contains(" ? "), "{text}");
        assert!(text.contains("queue") && text.contains("2.00 ms"), "{text}");
        assert!(!text.contains("busy machine"), "{text}");
        assert_eq!(comparison.json()["steps"][0]["puts_per_disk_sync"], 3.0);
        assert_eq!(
            (mean(0.0, 0.0), mean(3.0, 2.0)),
            (Duration::ZERO, Duration::from_millis(1_500))
        );
    }
}
