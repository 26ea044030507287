//! Compares server programs in turn under a load of puts or gets. Each turn has a new cluster, so
//! that no turn pays for the heartbeats or compactions of another. Ratios are formed within a
//! round.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use coracle_client::Client;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::report::{self, Row};
use crate::results::{Quantile, Results, Spread};
use crate::rounds::{self, KEYS, change, order};
use crate::stages::{self, ClusterStats};
use crate::suite::CALLERS;
use crate::testbed::{CONNECTIONS, SHARDS};
use crate::workload::{Distribution, Mix, OpKind, Workload};

/// Keys per shard that are written before a turn of puts. They reach every shard with near
/// certainty, so the warm-up begins after the elections.
const PROBE_KEYS_PER_SHARD: u64 = 16;
/// The most shards that any release gives three nodes by default.
const DEFAULT_SHARDS_MAX: u32 = 16;

/// Names of the figures of a [`stages::PutCost`], as the last part of a cell.
pub const COSTS: [&str; 3] = ["µs/put", "µs/entry", "puts/entry"];

/// Name of the servers' CPU time per get, as the last part of a cell.
const GET_COST: &str = "µs/get";

/// Options of `versus`.
#[derive(Debug, Args)]
pub struct VersusOptions {
    /// Server binaries, or scripts that `exec` one; changes are relative to the first
    #[arg(required = true, value_name = "PROGRAM")]
    programs: Vec<PathBuf>,
    #[command(flatten)]
    load: TurnLoad,
    /// Number of rounds; each program has one turn per round
    #[arg(long, default_value_t = 7, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Measurement time per turn
    #[arg(long, default_value_t = 2, value_name = "S")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Warm-up time per turn
    #[arg(long, default_value_t = 1, value_name = "S")]
    warmup: u64,
    /// Extra server setting for all programs, as key=value
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
}

/// A load of puts or gets on three nodes.
#[derive(Clone, Copy, Debug, Args)]
pub struct TurnLoad {
    /// Number of shards; 0 for each program's own default
    #[arg(long, default_value_t = SHARDS, value_name = "N")]
    pub shards: u32,
    /// Number of callers, each with one operation in flight
    #[arg(long, alias = "clients", default_value_t = CALLERS, value_name = "N")]
    pub callers: usize,
    /// Total operations per second; 0 for a closed loop
    #[arg(long, default_value_t = 0, value_name = "R")]
    pub rate: u64,
    /// Use plain unary calls on 64 connections instead of pipelines
    #[arg(long)]
    pub unary: bool,
    /// Preload 50,000 keys and read them linearizably, instead of writing
    #[arg(long)]
    pub gets: bool,
}

impl TurnLoad {
    fn kind(self) -> OpKind {
        if self.gets { OpKind::Get } else { OpKind::Put }
    }
}

/// A server program with its name in cells and tables.
#[derive(Clone, Debug)]
pub struct Program {
    /// Name, unique within a comparison.
    pub name: String,
    path: PathBuf,
}

impl Program {
    /// Names a program. Fails if its file is missing.
    pub fn new(name: impl Into<String>, path: &Path) -> Result<Program, Failure> {
        if !path.is_file() {
            return Err(Failure::new(format!("{} is no file: name a server", path.display())));
        }
        // A bare file name would be looked up in the PATH.
        let path = std::path::absolute(path).map_err(Failure::of("locate a program"))?;
        Ok(Program { name: name.into(), path })
    }
}

/// Programs that take turns, and what their turns share.
pub struct Versus<'a> {
    /// The programs.
    pub programs: &'a [Program],
    /// Parent of the clusters' directories.
    pub dir: &'a Path,
    /// Extra server settings, as `key=value`.
    pub settings: &'a [String],
    /// Warm-up time per turn.
    pub warmup: Duration,
    /// Measurement time per turn.
    pub window: Duration,
    /// Callback for progress messages.
    pub progress: &'a dyn Fn(&str),
}

impl Versus<'_> {
    /// Runs rounds in which each program has one turn under each named load. Records the cells
    /// `{name}/{program}`, and their costs below them.
    pub async fn run(
        &self,
        rounds: usize,
        loads: &[(&str, TurnLoad)],
        results: &mut Results,
    ) -> Result<(), Failure> {
        for round in 0..rounds {
            for &(name, load) in loads {
                for program in order(self.programs, round) {
                    let cell = format!("{name}/{}", program.name);
                    let (row, costs) =
                        self.turn(program, load).await.map_err(Failure::of(&cell))?;
                    let (number, rate, micros) = (round + 1, row.per_second, costs[0]);
                    (self.progress)(&format!(
                        "round {number}, {cell}: {rate:.0}/s, {micros:.1} µs"
                    ));
                    record(results, &cell, load.kind(), row, &costs);
                }
            }
        }
        Ok(())
    }

    async fn turn(&self, program: &Program, load: TurnLoad) -> Result<(Row, Vec<f64>), Failure> {
        let opts = ClusterOptions {
            program: program.path.clone(),
            nodes: 3,
            shards: load.shards,
            dir: self.dir.to_owned(),
            settings: self.settings.to_vec(),
            credentials: None,
        };
        let cluster = Cluster::start(&opts).await?;
        let clients = connect(&cluster.addresses(), 1)?;
        let measured = self.measure(&cluster, &clients, load).await;
        for client in clients {
            client.close().await;
        }
        cluster.stop().await;
        measured
    }

    async fn measure(
        &self,
        cluster: &Cluster,
        clients: &[Client],
        turn: TurnLoad,
    ) -> Result<(Row, Vec<f64>), Failure> {
        let checker = Arc::new(AnswerChecker::new(KEYS));
        let mut system = System::from_clients(clients, "default", checker.clone());
        let shards = if turn.shards == 0 { DEFAULT_SHARDS_MAX } else { turn.shards };
        let keys = if turn.gets { KEYS } else { u64::from(shards) * PROBE_KEYS_PER_SHARD };
        let preloaded = Workload::new(Mix::reads(0), Distribution::Uniform, keys, 256, 1)?;
        load::fill(&system, &preloaded).await?;
        if turn.unary {
            system = System::from_unary(&cluster.addresses(), CONNECTIONS, checker)?;
        }
        let workload = rounds::workload(Mix::reads(if turn.gets { 100 } else { 0 }))?;
        let (callers, rate, window) = (turn.callers, turn.rate, self.window);
        let opts = LoadOptions { callers, rate, warmup: Duration::ZERO, window, batch: 1 };
        // Warm up in a separate run, so that the CPU time covers only the counted operations.
        if !self.warmup.is_zero() {
            load::run(&system, &workload, LoadOptions { window: self.warmup, ..opts }).await?;
        }
        let counted = load::run(&system, &workload, opts);
        let (tallies, stats) = stages::with_stats(cluster, clients, counted).await?;
        let (tally, name) = (tallies.all(), turn.kind().name());
        let costs = costs(turn.kind(), &stats, tally.ok).ok_or_else(|| {
            let (ok, entries, errors) = (tally.ok, stats.entries, &tally.errors);
            Failure::new(format!("{ok} {name}s succeeded, {entries} entries; errors: {errors:?}"))
        })?;
        Ok((Row::new(name, &tally, window), costs))
    }
}

/// Returns the names of the costs of gets or puts. The first is the CPU time per operation.
fn cost_names(kind: OpKind) -> &'static [&'static str] {
    if kind == OpKind::Get { &[GET_COST] } else { &COSTS }
}

/// Returns the costs of `ok` operations, in the order of [`cost_names`]; `None` if none succeeded.
fn costs(kind: OpKind, stats: &ClusterStats, ok: u64) -> Option<Vec<f64>> {
    match kind {
        OpKind::Get => (ok > 0).then(|| vec![stats.cpu_time.as_secs_f64() * 1e6 / ok as f64]),
        _ => stats.put_cost(ok).map(|cost| cost.figures().to_vec()),
    }
}

/// Records one turn of a cell. `costs` has the order of [`heading`].
pub fn record(results: &mut Results, cell: &str, kind: OpKind, row: Row, costs: &[f64]) {
    results.record(cell, row);
    for (name, figure) in cost_names(kind).iter().zip(costs) {
        results.record_figure(&format!("{cell}/{name}"), *figure);
    }
}

/// Returns the headings of [`medians`].
pub fn heading(kind: OpKind) -> Vec<&'static str> {
    let mut heading = vec![if kind == OpKind::Get { "gets/s" } else { "puts/s" }];
    heading.extend_from_slice(cost_names(kind));
    heading.extend(["p50", "p99", "failed"]);
    heading
}

/// Formats the medians of a cell, and the total of its failures; `None` if it was not measured.
pub fn medians(results: &Results, cell: &str, kind: OpKind) -> Option<Vec<String>> {
    let mut cells = vec![report::rate(results.rate(cell)?)];
    for name in cost_names(kind) {
        cells.push(report::rate(results.rate(&format!("{cell}/{name}"))?));
    }
    for quantile in [Quantile::P50, Quantile::P99] {
        cells.push(report::duration(results.latency(cell, quantile)?));
    }
    cells.push(results.failed(cell).to_string());
    Some(cells)
}

/// Formats the changes of a cell against another, in the order of [`heading`].
fn changes(results: &Results, cell: &str, first: &str, kind: OpKind) -> Vec<String> {
    let cost =
        |name: &str| results.ratio_spread(&format!("{cell}/{name}"), &format!("{first}/{name}"));
    let latency = |quantile| results.latency_ratio_spread(cell, first, quantile);
    let mut spreads = vec![results.ratio_spread(cell, first)];
    spreads.extend(cost_names(kind).iter().copied().map(cost));
    spreads.extend([Quantile::P50, Quantile::P99].map(latency));
    let show = |spread: Option<Spread>| spread.map_or("?".to_owned(), |it| it.format(change));
    spreads.into_iter().map(show).collect()
}

/// Runs the command. Fails, after printing the finished turns, if a turn failed or a response was
/// wrong.
pub async fn run(opts: VersusOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let names = names(&opts.programs);
    let programs = names.iter().zip(&opts.programs).map(|(name, path)| Program::new(name, path));
    let programs = programs.collect::<Result<Vec<_>, _>>()?;
    let versus = Versus {
        programs: &programs,
        dir: &opts.dir,
        settings: &opts.set,
        warmup: Duration::from_secs(opts.warmup),
        window: Duration::from_secs(opts.seconds),
        progress,
    };
    let (kind, mut results) = (opts.load.kind(), Results::default());
    let outcome = versus.run(opts.rounds.into(), &[(kind.name(), opts.load)], &mut results).await;
    print!("{}\n{}\n{}", report::command(), report::machine(), text(&results, &names, kind));
    outcome.and(results.check_responses())
}

/// Names programs by their files. A repeated name gets its position.
fn names(paths: &[PathBuf]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for (at, path) in paths.iter().enumerate() {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = if names.contains(&name) { format!("{name} #{}", at + 1) } else { name };
        names.push(name);
    }
    names
}

fn text(results: &Results, names: &[String], kind: OpKind) -> String {
    let cell = |name: &str| format!("{}/{name}", kind.name());
    let row = |name: &str, cells: Vec<String>| [vec![name.to_owned()], cells].concat();
    let measured = |name: &String| Some(row(name, medians(results, &cell(name), kind)?));
    let rows: Vec<Vec<String>> = names.iter().filter_map(measured).collect();
    let columns = heading(kind);
    let mut text = report::table(&[&["median"], &columns[..]].concat(), &rows);
    if let Some((first, others)) = names.split_first()
        && !others.is_empty()
    {
        let changed = |name: &String| row(name, changes(results, &cell(name), &cell(first), kind));
        let rows: Vec<Vec<String>> = others.iter().map(changed).collect();
        text.push_str(&format!("\nchange against {first} in %: median [quartiles]\n"));
        text.push_str(&report::table(&[&[""], &columns[..columns.len() - 1]].concat(), &rows));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_named_by_their_files() {
        let paths = ["old/coracle", "new/coracle", "off.sh"].map(PathBuf::from);
        assert_eq!(names(&paths), ["coracle", "coracle #2", "off.sh"]);
        let dir = tempfile::tempdir().unwrap();
        assert!(Program::new("gone", &dir.path().join("gone")).is_err());
    }

    #[test]
    fn changes_are_formed_within_a_round() {
        let mut results = Results::default();
        // The ratios are 0.5, 0.6 and 0.9; the ratio of the medians would be 0.9.
        for round in [[100.0, 50.0], [400.0, 240.0], [200.0, 180.0]] {
            for (cell, micros) in ["put/a", "put/b"].into_iter().zip(round) {
                let row = Row::figure(cell, 1_000.0);
                record(&mut results, cell, OpKind::Put, row, &[micros, 1.0, 2.0]);
            }
        }
        let cells = medians(&results, "put/b", OpKind::Put).unwrap();
        assert_eq!(cells[..4], ["1000", "180", "1.00", "2.00"]);
        let text = text(&results, &["a", "b", "failed early"].map(str::to_owned), OpKind::Put);
        assert!(text.contains("-40.0 [-45.0, -25.0]") && text.contains('?'), "{text}");
    }

    #[test]
    fn gets_have_a_cost_without_entries() {
        let stats = ClusterStats {
            syncs_per_second: None,
            sync_mean: Duration::ZERO,
            cores: [1.0, 1.0],
            cpu_time: Duration::from_secs(2),
            entries: 0.0,
            request: Duration::ZERO,
            client_queue: Duration::ZERO,
            stages: Vec::new(),
        };
        assert_eq!((costs(OpKind::Get, &stats, 0), costs(OpKind::Put, &stats, 9)), (None, None));
        let mut results = Results::default();
        for (cell, gets) in [("get/a", 200_000), ("get/b", 250_000)] {
            let costs = costs(OpKind::Get, &stats, gets).unwrap();
            record(&mut results, cell, OpKind::Get, Row::figure(cell, gets as f64), &costs);
        }
        let cells = medians(&results, "get/b", OpKind::Get).unwrap();
        assert_eq!(cells[..2], ["250000", "8.00"]);
        assert_eq!(cells.len(), heading(OpKind::Get).len());
        let text = text(&results, &["a", "b"].map(str::to_owned), OpKind::Get);
        assert!(text.contains("+25.0 [") && text.contains("-20.0 ["), "{text}");
        assert!(text.contains("µs/get") && !text.contains("put"), "{text}");
    }
}
