//! Runs the parts of a report. It writes the page after each part and goes on after a failure, so
//! that no finished measurement is lost.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;

use crate::aims;
use crate::client_cost;
use crate::cluster::program;
use crate::failure::Failure;
use crate::grow::{self, Axis};
use crate::overload::Overload;
use crate::page::{ReportPage, aims_table};
use crate::put_cost::{self, BASELINE};
use crate::results::Results;
use crate::suite::{self, Suite, Timing};
use crate::testbed::{Testbed, TestbedOptions};
use crate::versus::Program;
use crate::workload::{Distribution, Mix, Workload};

/// Options of `report`.
#[derive(Debug, Args)]
pub struct ReportOptions {
    /// One short round with fewer keys and no scaling runs; takes about 5 minutes
    #[arg(long)]
    quick: bool,
    /// Longer measurements, and growth up to 10 million keys; takes about 50 minutes
    #[arg(long, conflicts_with = "quick")]
    long: bool,
    /// Two short rounds without overload, idle clusters and scaling runs; takes about 7 minutes
    #[arg(long, conflicts_with_all = ["quick", "long"])]
    short: bool,
    /// Also compare the client's CPU time with that of this earlier `coracle-bench` binary
    #[arg(long, value_name = "FILE")]
    baseline_bench: Option<PathBuf>,
    /// Also compare puts, gets and an import with this earlier `coracle` binary
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Keys to preload [default: 1,000,000, short: 300,000, quick: 100,000]
    #[arg(long, value_name = "K")]
    keys: Option<u64>,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    /// Output directory for performance.md
    #[arg(long, default_value = "docs", value_name = "D")]
    docs: PathBuf,
    /// Output file for all measured rows, as NDJSON
    #[arg(long, default_value = "bench-rows.ndjson", value_name = "FILE")]
    rows: PathBuf,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Measure only these scaling axes
    #[arg(long, value_delimiter = ',', value_name = "AXIS,AXIS")]
    only_growth: Vec<Axis>,
}

/// A report in progress.
struct ReportRun<'a> {
    opts: &'a TestbedOptions,
    docs: &'a Path,
    timing: Timing,
    began: Instant,
    results: Results,
    failures: Vec<String>,
    progress: &'a dyn Fn(&str),
}

/// Runs the report. Fails, after writing the page, if a part failed or a response was wrong.
pub async fn run(args: ReportOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let (timing, keys) = match (args.quick, args.short, args.long) {
        (true, ..) => (Timing::QUICK, 100_000),
        (_, true, _) => (Timing::SHORT, 300_000),
        (.., true) => (Timing::LONG, 1_000_000),
        _ => (Timing::FULL, 1_000_000),
    };
    for path in args.baseline.iter().chain(&args.baseline_bench) {
        // Reject a mistyped path before the page is replaced.
        Program::new(BASELINE, path)?;
    }
    let keys = args.keys.unwrap_or(keys);
    let workload = Workload::new(Mix::reads(0), Distribution::Uniform, keys, 256, 1)?;
    let opts = TestbedOptions { program: program(args.program)?, dir: args.dir, workload };
    let mut run = ReportRun {
        opts: &opts,
        docs: &args.docs,
        timing,
        began: Instant::now(),
        results: Results::to_file(&args.rows)?,
        failures: Vec::new(),
        progress,
    };
    let is_whole = args.only_growth.is_empty();
    if is_whole {
        run.measure_aims(args.baseline.as_deref(), args.baseline_bench.as_deref()).await;
    }
    for axis in Axis::ALL {
        if args.only_growth.contains(&axis) || (is_whole && !args.quick && !args.short) {
            let outcome = grow::run(axis, &opts, timing, &mut run.results, progress).await;
            run.finish(&format!("growth by {}", axis.name()), outcome);
        }
    }
    print!("{}", aims_table(&aims::all(&run.results)));
    run.results.check_responses()?;
    match run.failures.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(run.failures.join("\n"))),
    }
}

impl ReportRun<'_> {
    async fn measure_aims(&mut self, baseline: Option<&Path>, baseline_bench: Option<&Path>) {
        let (opts, timing, progress) = (self.opts, self.timing, self.progress);
        // First, while no other child process can end and add its time.
        let outcome = client_cost::gets(opts, baseline_bench, &mut self.results, progress).await;
        self.finish("the client's CPU time", outcome);
        let outcome = put_cost::run(opts, baseline, timing, &mut self.results, progress).await;
        self.finish("CPU time", outcome);
        match Testbed::start(opts, progress).await {
            Ok(testbed) => self.measure_testbed(&testbed).await,
            Err(failure) => self.finish("preload", Err(failure)),
        }
        let outcome =
            client_cost::imports(opts, baseline, timing, &mut self.results, progress).await;
        self.finish("import", outcome);
        if timing.idle.is_zero() {
            return;
        }
        let outcome = suite::idle(opts, timing.idle, &mut self.results, progress).await;
        self.finish("idle clusters", outcome);
    }

    async fn measure_testbed(&mut self, testbed: &Testbed) {
        let (timing, progress) = (self.timing, self.progress);
        let outcome = Suite { testbed, timing, results: &mut self.results, progress }.run().await;
        self.finish("comparisons", outcome);
        if timing.overload.is_zero() {
            return;
        }
        let overload = Overload { rounds: timing.rounds, window: timing.overload };
        let outcome = overload.run_on(testbed, &mut self.results, progress).await;
        self.finish("overload", outcome);
    }

    /// Notes the outcome of a part, and writes the page with all results so far.
    fn finish(&mut self, part: &str, outcome: Result<(), Failure>) {
        let took = self.began.elapsed();
        let page = ReportPage {
            results: &self.results,
            workload: &self.opts.workload,
            timing: self.timing,
            took,
        };
        let written = page.write(self.docs);
        for failure in [outcome, written].into_iter().filter_map(Result::err) {
            (self.progress)(&format!("{part} failed: {failure}"));
            self.failures.push(format!("{part}: {failure}"));
        }
        (self.progress)(&format!("{part} ended after {:.0} s of the run", took.as_secs_f64()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_part_leaves_the_earlier_results_on_the_page() {
        let dir = tempfile::tempdir().unwrap();
        let workload = Workload::new(Mix::reads(0), Distribution::Uniform, 10, 256, 1).unwrap();
        let opts = TestbedOptions { program: PathBuf::new(), dir: PathBuf::new(), workload };
        let mut run = ReportRun {
            opts: &opts,
            docs: dir.path(),
            timing: Timing::QUICK,
            began: Instant::now(),
            results: Results::default(),
            failures: Vec::new(),
            progress: &|_: &str| {},
        };
        run.results.record_figure("put/coracle", 12_345.0);
        run.finish("comparisons", Err(Failure::new("disk full")));
        let page = std::fs::read_to_string(dir.path().join("performance.md")).unwrap();
        assert!(page.contains("12345"), "{page}");
        assert_eq!(run.failures, ["comparisons: disk full"]);
    }
}
