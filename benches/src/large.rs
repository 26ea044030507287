//! Measures one node with much data: how a get's cost grows with its shard, the bytes written per
//! byte put, and reads and overwrites of data that fit neither the budget nor the page cache.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use coracle_jepsen_live::cluster::quota::Quota;

use crate::backup::parse_size;
use crate::cluster::{ClusterOptions, program};
use crate::failure::Failure;
use crate::metrics::written_bytes;
use crate::page::{self, PageOptions};
use crate::results::Results;

mod node;

use node::Node;

/// Size of a value.
const VALUE_BYTES: usize = 4 << 10;
/// Size of a key with its value.
const RECORD_BYTES: u64 = 16 + VALUE_BYTES as u64;
/// Ratio of the large shard to the small one, and of the data to the memory budget.
const FACTOR: u64 = 10;
const MIB: f64 = (1 << 20) as f64;

/// The rows of the table `large-memory`: label and cell.
const MEMORY_ROWS: [(&str, &str); 9] = [
    ("gets per second", "get"),
    ("server's µs per get", "get, µs"),
    ("gets of absent keys per second", "absent get"),
    ("server's µs per absent key", "absent get, µs"),
    ("scan, MB per second", "scan"),
    ("overwrites in the mean second", "mean second"),
    ("overwrites in the worst second", "worst second"),
    ("seconds below half the mean", "slow seconds"),
    ("peak MiB during the overwrites", "peak MiB"),
];

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Part {
    /// Gets in a growing shard, and the bytes written
    Shard,
    /// Data ten times the memory budget; requires root
    Memory,
}

/// Options of `large`.
#[derive(Debug, Args)]
pub struct LargeOptions {
    /// Size of the large shard
    #[arg(long, default_value = "10GiB", value_name = "SIZE", value_parser = parse_size)]
    size: u64,
    /// The node's memory budget, at least 64MiB
    #[arg(long, default_value = "256MiB", value_name = "SIZE", value_parser = parse_size)]
    budget: u64,
    /// Duration of the sustained overwrites
    #[arg(long, default_value_t = 1_800, value_name = "S")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    overwrite_seconds: u64,
    /// Measurement time per load of gets
    #[arg(long, default_value_t = 10, value_name = "S")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Measure only this part
    #[arg(long, value_enum, value_name = "PART")]
    only: Option<Part>,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    #[command(flatten)]
    page: PageOptions,
}

impl LargeOptions {
    /// Returns the limit of the node and its page cache together. It leaves the node room to exceed
    /// its budget, so that the run shows by how much.
    fn limit_bytes(&self) -> u64 {
        self.budget * 2 + (256 << 20)
    }

    fn cluster(&self, shards: u32) -> Result<ClusterOptions, Failure> {
        let settings = vec![format!("storage.memory_budget={}MiB", self.budget >> 20)];
        let (program, dir) = (program(self.program.clone())?, self.dir.clone());
        Ok(ClusterOptions { program, nodes: 1, shards, dir, settings, ..ClusterOptions::default() })
    }
}

/// Runs the parts, and publishes each when it ends. Fails if a response was wrong.
pub async fn run(opts: LargeOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    for part in [Part::Shard, Part::Memory] {
        if opts.only.is_some_and(|only| only != part) {
            continue;
        }
        let mut turn = Turn { opts: &opts, results: Results::default(), progress };
        let (name, table) = match part {
            Part::Shard => ("large-shard", turn.growing_shard().await?),
            Part::Memory => ("large-memory", turn.beyond_memory().await?),
        };
        turn.results.check_responses()?;
        opts.page.publish(name, &(table + &turn.results.failures_text()))?;
    }
    Ok(())
}

/// The measurement of one part.
struct Turn<'a> {
    opts: &'a LargeOptions,
    results: Results,
    progress: &'a dyn Fn(&str),
}

impl Turn<'_> {
    fn figure(&mut self, cell: &str, figure: f64) {
        (self.progress)(&format!("{cell}: {figure:.2}"));
        self.results.record_figure(cell, figure);
    }

    async fn gets(&mut self, node: &Node<'_>, cell: &str, absent: bool) -> Result<(), Failure> {
        let gets = node.gets(Duration::from_secs(self.opts.seconds), absent).await?;
        self.results.record(cell, gets.row);
        self.figure(&format!("{cell}, µs"), gets.micros);
        self.figure(&format!("{cell}, disk KiB"), gets.disk_bytes / 1024.0);
        Ok(())
    }

    /// Fills one shard to a tenth and then to the whole. The page cache is not limited, but some
    /// kernels evict idle pages anyway, so the disk's reads are reported beside a get's cost.
    async fn growing_shard(&mut self) -> Result<String, Failure> {
        let mut node = Node::start(&self.opts.cluster(1)?, self.progress).await?;
        let tenth = (self.opts.size / RECORD_BYTES).div_ceil(FACTOR);
        let before = node.cluster.total(written_bytes);
        for (cell, keys) in [("small get", tenth), ("large get", tenth * FACTOR)] {
            node.grow_to(keys).await?;
            self.gets(&node, cell, false).await?;
        }
        let written = node.cluster.total(written_bytes).saturating_sub(before);
        // A file system in memory counts no writes.
        if written > 0 {
            self.figure(
                "large get, written",
                written as f64 / (tenth * FACTOR * RECORD_BYTES) as f64,
            );
        }
        node.stop().await;
        let sizes = [("small get", self.opts.size / FACTOR), ("large get", self.opts.size)];
        let rows = sizes.map(|(cell, bytes)| {
            let mut row = vec![(bytes >> 20).to_string()];
            let figures = ["", ", µs", ", disk KiB", ", written"];
            row.extend(figures.map(|figure| self.results.shown(&format!("{cell}{figure}"))));
            row
        });
        let heading = ["MiB", "gets/s", "µs per get", "KiB read per get", "written per byte put"];
        Ok(page::table(&heading, 0, &rows))
    }

    async fn beyond_memory(&mut self) -> Result<String, Failure> {
        let mut node = Node::start(&self.opts.cluster(0)?, self.progress).await?;
        // Before the load, because a page counts for the group that first touches it.
        let quota = Quota::memory(&node.cluster.pids(), self.opts.limit_bytes());
        let quota = quota.map_err(Failure::new)?;
        self.figure("empty MiB", node.cluster.memory_bytes() as f64 / MIB);
        node.grow_to((self.opts.budget * FACTOR).div_ceil(RECORD_BYTES)).await?;
        self.gets(&node, "get", false).await?;
        self.gets(&node, "absent get", true).await?;
        self.figure("scan", node.scan().await? / 1e6);
        let seconds = node.overwrite(self.opts.overwrite_seconds).await?;
        let puts = || seconds.iter().map(|second| second.puts as f64);
        let mean = puts().sum::<f64>() / seconds.len() as f64;
        self.figure("mean second", mean);
        self.figure("worst second", puts().fold(f64::MAX, f64::min));
        self.figure("slow seconds", puts().filter(|puts| *puts < mean / 2.0).count() as f64);
        let peak = seconds.iter().map(|second| second.memory_bytes).max().unwrap_or(0);
        self.figure("peak MiB", peak as f64 / MIB);
        node.stop().await;
        drop(quota);
        let rows =
            MEMORY_ROWS.map(|(label, cell)| vec![label.to_owned(), self.results.shown(cell)]);
        Ok(page::table(&["figure", "measured"], 1, &rows))
    }
}
