//! Measures gets and puts at a constant rate, in turn with and without a base that is uploading.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_client::admin::{Job, OperationState};

use super::data::DataSet;
use super::harness::{Bucket, Harness, KEYSPACE};
use super::options::BackupOptions;
use super::status::mib;
use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::failure::Failure;
use crate::interference::{self, KINDS, RATIO_MAX, cell};
use crate::load::{self, LoadOptions};
use crate::results::{Quantile, Results};
use crate::rounds::{self, KEYS, announced, turns};
use crate::section::Section;
use crate::testbed::SHARDS;
use crate::workload::{Mix, OpKind};

/// Number of nodes. Each uploads one of the shards.
const NODES: usize = 3;

/// The open loop. A turn has 3,000 gets and 1,000 puts.
const LOAD: LoadOptions = LoadOptions {
    callers: 64,
    rate: 1_000,
    warmup: Duration::from_millis(500),
    window: Duration::from_secs(4),
    batch: 1,
};

/// Time within which the controller learns that a shard's upload has ended.
const REPORT_DELAY: Duration = Duration::from_millis(1_200);

/// Time by which a base is sized to outlast its turn.
const MARGIN: Duration = Duration::from_secs(1);

/// Most keys and values in one data file. A turn starts after the first file.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Time for a base to store its first file, besides what the rate demands.
const START_WAIT_MAX: Duration = Duration::from_secs(60);
const START_POLL: Duration = Duration::from_millis(100);

/// Rounds, with and without `--quick`.
const ROUNDS_QUICK: usize = 2;
const ROUNDS_FULL: usize = 9;

/// Names of the cases, and the cell with the MiB of keys and values that a node uploads per second.
const WITHOUT: &str = "without";
const DURING: &str = "during";
const UPLOADED: &str = "uploaded";

/// The preloaded cluster and its callers.
struct Latency<'a> {
    harness: Harness<'a>,
    system: System,
    rate: u64,
    results: Results,
}

/// Runs the part and publishes its results. Returns whether the aim is met.
pub(super) async fn run(opts: &BackupOptions, progress: &dyn Fn(&str)) -> Result<bool, Failure> {
    let data = data_set(opts.rate, opts.value);
    data.check_disk(&opts.run.dir, NODES, "--rate")?;
    let bucket = Bucket::create(&opts.run.dir)?;
    let harness = Harness::start(&opts.site(), NODES, SHARDS, &bucket, progress).await?;
    data.load(&harness.keyspace(), progress).await?;
    let (clients, checker) = ([harness.client.clone()], Arc::new(AnswerChecker::new(KEYS)));
    let system = System::from_clients(&clients, KEYSPACE, checker);
    let mut latency = Latency { harness, system, rate: opts.rate, results: Results::default() };
    latency.prepare().await?;
    let rounds = opts.run.rounds(ROUNDS_QUICK, ROUNDS_FULL);
    for (round, &case) in turns(&[WITHOUT, DURING], announced(rounds, progress)) {
        match case {
            DURING => latency.measure_during_base(&format!("round{}", round + 1)).await?,
            _ => latency.measure(WITHOUT).await?,
        }
    }
    let Latency { harness, results, .. } = latency;
    harness.wipe().await;
    if let Some(wrong) = results.wrong().first() {
        return Err(Failure::new(format!("wrong responses: {wrong}")));
    }
    let text = format!("{}\n\n{}", method(opts, rounds, &results), table(&results));
    opts.run.publish(Section::Backups, "Latency during a base", &text)?;
    Ok(KINDS.into_iter().all(|kind| is_met(&results, kind)))
}

/// Returns so much data that no node can upload its share within a turn.
fn data_set(rate: u64, value_bytes: usize) -> DataSet {
    let time = LOAD.warmup + LOAD.window + REPORT_DELAY + MARGIN;
    let per_node = (rate as f64 * time.as_secs_f64()) as u64 + FILE_BYTES_MAX;
    DataSet::of_size(per_node * NODES as u64, value_bytes)
}

impl Latency<'_> {
    /// Writes the callers' keys and warms the caches.
    async fn prepare(&self) -> Result<(), Failure> {
        let workload = rounds::workload(Mix::reads(0))?;
        load::fill(&self.system, &workload).await?;
        // The first base flushes the preload, and so starts compactions that no later one does.
        self.start_base("first").await?;
        self.end_base("first").await?;
        load::read_all(&self.system, &workload).await
    }

    /// Measures one turn of a case.
    async fn measure(&mut self, case: &str) -> Result<(), Failure> {
        let (cluster, results) = (&self.harness.cluster, &mut self.results);
        let (line, cores) =
            interference::measure(cluster, &self.system, LOAD, case, results).await?;
        (self.harness.progress)(&format!("{line} servers' cores {cores:.2}"));
        Ok(())
    }

    /// Measures one turn between the first file of a base and the end of its first shard.
    async fn measure_during_base(&mut self, name: &str) -> Result<(), Failure> {
        let before = self.start_base(name).await?;
        let began = Instant::now();
        self.measure(DURING).await?;
        tokio::time::sleep(REPORT_DELAY).await;
        let job = self.harness.newest_job().await?;
        if !is_uploading(&job, before.attempts) {
            return Err(Failure::new(format!("the base did not last the whole turn: {job:?}")));
        }
        let per_node = mib(job.bytes_done.saturating_sub(before.bytes_done)) / NODES as f64;
        let uploaded = per_node / began.elapsed().as_secs_f64();
        self.results.record_figure(UPLOADED, uploaded);
        self.end_base(name).await
    }

    /// Starts a base, and waits until it has stored a file.
    async fn start_base(&self, name: &str) -> Result<Job, Failure> {
        let before = self.uploaded_bytes().await?;
        self.harness.back_up(name, &["--no-wait"]).await?;
        let paced = Duration::from_secs(FILE_BYTES_MAX / self.rate);
        let deadline = Instant::now() + START_WAIT_MAX + paced;
        while self.uploaded_bytes().await? <= before {
            if Instant::now() >= deadline {
                let job = self.harness.newest_job().await?;
                return Err(Failure::new(format!("the base uploads nothing: {job:?}")));
            }
            tokio::time::sleep(START_POLL).await;
        }
        self.harness.newest_job().await
    }

    /// Cancels a base, deletes its files, and waits until the nodes are idle.
    async fn end_base(&self, name: &str) -> Result<(), Failure> {
        self.harness.run(&["backup", "end", name]).await?;
        self.harness.settle().await;
        let folder = self.harness.bucket.folder(name);
        let delete = || {
            std::fs::remove_dir_all(&folder)?;
            // Otherwise the next turn's syncs would wait for the deletion.
            std::fs::File::open(self.harness.bucket.folder(""))?.sync_all()
        };
        delete().map_err(Failure::of(format!("delete {}", folder.display())))
    }

    /// Returns the bytes that all nodes have stored in the bucket.
    async fn uploaded_bytes(&self) -> Result<f64, Failure> {
        Ok(self.harness.cluster.metrics().await?.sum("coracle_backup_uploaded_bytes_total"))
    }
}

/// Returns whether an attempt still uploads all its shards, with nothing that blocks it.
fn is_uploading(job: &Job, attempts: u32) -> bool {
    job.state == OperationState::Running
        && job.attempts == attempts
        && job.parts_done == 0
        && job.stored_bytes > 0
        && job.message.is_empty()
}

/// Returns whether the p99 met the aim, and no operation failed during a base.
fn is_met(results: &Results, kind: OpKind) -> bool {
    interference::is_met(results, DURING, WITHOUT, kind) == Some(true)
}

/// Describes the loads.
fn method(opts: &BackupOptions, rounds: usize, results: &Results) -> String {
    let (ops, rate, value) = (LOAD.rate, opts.rate >> 20, opts.value);
    let uploaded = results.rate(UPLOADED).unwrap_or_default();
    format!(
        "{ops} operations/s on {NODES} nodes, without/during a base of {value}-byte values. With \
         `backup.rate={rate}MiB`, each node uploaded {uploaded:.0} MiB/s. Medians of {rounds} \
         rounds, and quartiles in brackets."
    )
}

/// Renders the results as Markdown.
fn table(results: &Results) -> String {
    let mut text = format!(
        "| load | p50, ms | p99, ms | p99 ratio | aim: {RATIO_MAX} | failed |\n\
         |---|---|---|---|---|---|\n"
    );
    for kind in KINDS {
        let [without, during] = [WITHOUT, DURING].map(|case| cell(case, kind));
        let [p50, p99] = [Quantile::P50, Quantile::P99].map(|quantile| {
            let ms = |cell| results.latency(cell, quantile).unwrap_or_default().as_secs_f64() * 1e3;
            format!("{:.2}/{:.2}", ms(&without), ms(&during))
        });
        let ratio = results.latency_ratio_spread(&during, &without, Quantile::P99);
        let ratio = ratio.map_or("–".to_owned(), |it| it.format(|ratio| format!("{ratio:.2}")));
        let aim = if is_met(results, kind) { "✓" } else { "falls short" };
        let failed = format!("{}/{}", results.failed(&without), results.failed(&during));
        let _ = writeln!(text, "| {} | {p50} | {p99} | {ratio} | {aim} | {failed} |", kind.name());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Row;

    /// Returns results in which a get's p99 is 1 ms without a base.
    fn during(p99_us: u64, failed: u64) -> Results {
        let mut results = Results::default();
        for (case, us, failed) in [(WITHOUT, 1_000, 0), (DURING, p99_us, failed)] {
            let mut row = Row::figure("get", 1.0);
            row.latencies[1] = Duration::from_micros(us);
            row.errors.insert("TimedOut".to_owned(), failed);
            results.record(&cell(case, OpKind::Get), row);
        }
        results
    }

    #[test]
    fn the_aim_needs_a_low_p99_and_no_failure() {
        let all = [during(1_190, 0), during(1_210, 0), during(1_000, 1), Results::default()];
        assert_eq!(all.map(|results| is_met(&results, OpKind::Get)), [true, false, false, false]);
        let table = table(&during(1_500, 2));
        assert!(table.contains("| 1.00/1.50 | 1.50 [1.50, 1.50] | falls short | 0/2 |"), "{table}");
    }

    #[test]
    fn a_turn_is_void_if_a_shard_ended_or_the_base_was_blocked_or_repeated() {
        let mut job = Job::default();
        (job.state, job.attempts, job.stored_bytes) = (OperationState::Running, 1, 1);
        assert!(is_uploading(&job, 1));
        let changes: [fn(&mut Job); 4] = [
            |job| job.state = OperationState::Failed,
            |job| job.attempts = 2,
            |job| job.parts_done = 1,
            |job| job.message = "the disk is full".to_owned(),
        ];
        for change in changes {
            let mut changed = job.clone();
            change(&mut changed);
            assert!(!is_uploading(&changed, 1), "{changed:?}");
        }
    }
}
