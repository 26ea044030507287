//! Measures one node with much data: how a get's cost grows with its shard, the bytes written per
//! byte put, and reads and overwrites of data that fit neither the budget nor the page cache.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::backup::parse_size;
use crate::client_cost::with_baseline;
use crate::cluster::{ClusterOptions, program};
use crate::failure::Failure;
use crate::page::aims_table;
use crate::process::Quota;
use crate::results::Results;
use crate::versus::Program;
use crate::{aims, section};

mod node;
mod page;

use node::Node;

/// Size of a value.
const VALUE_BYTES: usize = 4 << 10;
/// Size of a key with its value.
const RECORD_BYTES: u64 = 16 + VALUE_BYTES as u64;
/// Ratio of the large shard to the small one, and of the data to the memory budget.
const FACTOR: u64 = 10;
const MIB: f64 = (1 << 20) as f64;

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
    /// Also measure this earlier `coracle` binary, in turn
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    /// Also write performance/large.md in this directory, and the aims
    #[arg(long, value_name = "D")]
    docs: Option<PathBuf>,
}

impl LargeOptions {
    /// Returns the limit of the node and its page cache together. It leaves the node room to exceed
    /// its budget, so that the run shows by how much.
    fn limit_bytes(&self) -> u64 {
        self.budget * 2 + (256 << 20)
    }

    fn cluster(&self, program: &Path, shards: u32) -> ClusterOptions {
        let settings = vec![format!("storage.memory_budget={}MiB", self.budget >> 20)];
        let (program, dir) = (program.to_owned(), self.dir.clone());
        ClusterOptions { program, nodes: 1, shards, dir, settings, credentials: None }
    }
}

/// Runs the parts, and publishes each when it ends. Fails if a response was wrong or an aim is
/// missed.
pub async fn run(opts: LargeOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let ours = program(opts.program.clone())?;
    let programs = with_baseline(&ours, opts.baseline.as_deref());
    for (name, path) in &programs {
        Program::new(*name, path)?;
    }
    let mut results = Results::default();
    for part in [Part::Shard, Part::Memory] {
        if opts.only.is_some_and(|only| only != part) {
            continue;
        }
        for (name, path) in &programs {
            let progress = |text: &str| progress(&format!("{name}: {text}"));
            let mut turn = Turn { opts: &opts, name, results: &mut results, progress: &progress };
            match part {
                Part::Shard => turn.growing_shard(path).await?,
                Part::Memory => turn.beyond_memory(path).await?,
            }
        }
        results.check_responses()?;
        let (title, text) = page::part(part, &opts, &results);
        println!("{title}\n\n{text}");
        if let Some(docs) = &opts.docs {
            let (manual, compared) = section::split(&text);
            section::Section::Large.save(docs, title, &manual)?;
            let aims = match part {
                Part::Shard => aims::of_large_shard(&results),
                Part::Memory => aims::of_overwrites(&results),
            };
            section::save_aims(docs, title, &format!("{}{compared}", aims_table(&aims)))?;
        }
    }
    let aims = [aims::of_large_shard(&results), aims::of_overwrites(&results)].concat();
    print!("{}", aims_table(&aims));
    match aims.iter().any(|aim| aim.is_met() == Some(false)) {
        true => Err(Failure::new("an aim is missed: see the table above")),
        false => Ok(()),
    }
}

/// One program's turn at a part.
struct Turn<'a> {
    opts: &'a LargeOptions,
    name: &'a str,
    results: &'a mut Results,
    progress: &'a dyn Fn(&str),
}

impl Turn<'_> {
    fn figure(&mut self, cell: &str, figure: f64) {
        (self.progress)(&format!("{cell}: {figure:.2}"));
        self.results.record_figure(&format!("{cell}/{}", self.name), figure);
    }

    async fn gets(&mut self, node: &Node<'_>, cell: &str, absent: bool) -> Result<(), Failure> {
        let gets = node.gets(Duration::from_secs(self.opts.seconds), absent).await?;
        self.results.record(&format!("{cell}/{}", self.name), gets.row);
        self.figure(&format!("{cell}, µs"), gets.micros);
        self.figure(&format!("{cell}, disk KiB"), gets.disk_bytes / 1024.0);
        Ok(())
    }

    /// Fills one shard to a tenth and then to the whole. The page cache is not limited, but some
    /// kernels evict idle pages anyway, so the disk's reads are reported beside a get's cost.
    async fn growing_shard(&mut self, program: &Path) -> Result<(), Failure> {
        let mut node = Node::start(&self.opts.cluster(program, 1), self.progress).await?;
        let tenth = (self.opts.size / RECORD_BYTES).div_ceil(FACTOR);
        let before = node.cluster.written_bytes();
        for (cell, keys) in [("small get", tenth), ("large get", tenth * FACTOR)] {
            node.grow_to(keys).await?;
            self.gets(&node, cell, false).await?;
        }
        let written = node.cluster.written_bytes().saturating_sub(before);
        // A file system in memory counts no writes.
        if written > 0 {
            self.figure("written", written as f64 / (tenth * FACTOR * RECORD_BYTES) as f64);
        }
        node.stop().await;
        Ok(())
    }

    async fn beyond_memory(&mut self, program: &Path) -> Result<(), Failure> {
        let mut node = Node::start(&self.opts.cluster(program, 0), self.progress).await?;
        // Before the load, because a page counts for the group that first touches it.
        let quota = Quota::memory(&node.cluster.pids(), self.opts.limit_bytes())?;
        self.figure("empty MiB", node.cluster.memory_bytes() as f64 / MIB);
        self.figure("budget MiB", self.opts.budget as f64 / MIB);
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
        Ok(())
    }
}
