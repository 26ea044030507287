//! Compares server programs in turn under a load of puts. Each turn has a new cluster, so that no
//! turn pays for the heartbeats or compactions of another. Ratios are formed within a round.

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
use crate::rounds::{self, KEYS, change, turns};
use crate::stages::{self, PutCost};
use crate::suite::CALLERS;
use crate::testbed::{CONNECTIONS, SHARDS};
use crate::workload::{Distribution, Mix, Workload};

/// Keys per shard that are written before a turn. They reach every shard with near certainty, so
/// the warm-up begins after the elections.
const PROBE_KEYS_PER_SHARD: u64 = 16;

/// Names of the figures of a [`PutCost`], as the last part of a cell.
pub const COSTS: [&str; 3] = ["µs/put", "µs/entry", "puts/entry"];

/// Options of `versus`.
#[derive(Debug, Args)]
pub struct VersusOptions {
    /// Server binaries, or scripts that `exec` one; changes are relative to the first
    #[arg(required = true, value_name = "PROGRAM")]
    programs: Vec<PathBuf>,
    #[command(flatten)]
    load: PutLoad,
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

/// A load of puts on three nodes.
#[derive(Clone, Copy, Debug, Args)]
pub struct PutLoad {
    /// Number of shards
    #[arg(long, default_value_t = SHARDS, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub shards: u32,
    /// Number of callers, each with one put in flight
    #[arg(long, alias = "clients", default_value_t = CALLERS, value_name = "N")]
    pub callers: usize,
    /// Total puts per second; 0 for a closed loop
    #[arg(long, default_value_t = 0, value_name = "R")]
    pub rate: u64,
    /// Use plain unary calls on 64 connections instead of pipelines
    #[arg(long)]
    pub unary: bool,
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
    /// Gives each program one turn. Records the cell `{name}/{program}`, and [`COSTS`] below it.
    pub async fn round(
        &self,
        round: usize,
        name: &str,
        load: PutLoad,
        results: &mut Results,
    ) -> Result<(), Failure> {
        for program in turns(self.programs, round) {
            let cell = format!("{name}/{}", program.name);
            let (row, cost) = self.turn(program, load).await.map_err(Failure::of(&cell))?;
            let (rate, micros) = (row.per_second, cost.micros_per_put);
            (self.progress)(&format!("round {}, {cell}: {rate:.0}/s, {micros:.1} µs", round + 1));
            record(results, &cell, row, cost);
        }
        Ok(())
    }

    async fn turn(&self, program: &Program, load: PutLoad) -> Result<(Row, PutCost), Failure> {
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
        puts: PutLoad,
    ) -> Result<(Row, PutCost), Failure> {
        let checker = Arc::new(AnswerChecker::new(KEYS));
        let mut system = System::from_clients(clients, "default", checker.clone());
        let keys = u64::from(puts.shards) * PROBE_KEYS_PER_SHARD;
        let probes = Workload::new(Mix::reads(0), Distribution::Uniform, keys, 256, 1)?;
        load::fill(&system, &probes).await?;
        if puts.unary {
            system = System::from_unary(&cluster.addresses(), CONNECTIONS, checker)?;
        }
        let workload = rounds::workload(Mix::reads(0))?;
        let (callers, rate, window) = (puts.callers, puts.rate, self.window);
        let opts = LoadOptions { callers, rate, warmup: Duration::ZERO, window, batch: 1 };
        // Warm up in a separate run, so that the CPU time covers only the counted puts.
        if !self.warmup.is_zero() {
            load::run(&system, &workload, LoadOptions { window: self.warmup, ..opts }).await?;
        }
        let counted = load::run(&system, &workload, opts);
        let (tallies, stats) = stages::with_stats(cluster, clients, counted).await?;
        let tally = tallies.all();
        let cost = stats.put_cost(tally.ok).ok_or_else(|| {
            let (ok, entries, errors) = (tally.ok, stats.entries, &tally.errors);
            Failure::new(format!("{ok} puts succeeded in {entries} entries; errors: {errors:?}"))
        })?;
        Ok((Row::new("put", &tally, window), cost))
    }
}

/// Records one turn of a cell.
pub fn record(results: &mut Results, cell: &str, row: Row, cost: PutCost) {
    results.record(cell, row);
    for (name, figure) in COSTS.into_iter().zip(cost.figures()) {
        results.record_figure(&format!("{cell}/{name}"), figure);
    }
}

/// Headings of [`medians`].
pub const HEADING: [&str; 7] = ["puts/s", COSTS[0], COSTS[1], COSTS[2], "p50", "p99", "failed"];

/// Formats the medians of a cell, and the total of its failures; `None` if it was not measured.
pub fn medians(results: &Results, cell: &str) -> Option<Vec<String>> {
    let mut cells = vec![report::rate(results.rate(cell)?)];
    for name in COSTS {
        cells.push(report::rate(results.rate(&format!("{cell}/{name}"))?));
    }
    for quantile in [Quantile::P50, Quantile::P99] {
        cells.push(report::duration(results.latency(cell, quantile)?));
    }
    cells.push(results.failed(cell).to_string());
    Some(cells)
}

/// Formats the changes of a cell against another, in the order of [`HEADING`].
fn changes(results: &Results, cell: &str, first: &str) -> Vec<String> {
    let cost =
        |name: &str| results.ratio_spread(&format!("{cell}/{name}"), &format!("{first}/{name}"));
    let latency = |quantile| results.latency_ratio_spread(cell, first, quantile);
    let mut spreads = vec![results.ratio_spread(cell, first)];
    spreads.extend(COSTS.map(cost));
    spreads.extend([Quantile::P50, Quantile::P99].map(latency));
    let show = |spread: Option<Spread>| spread.map_or("?".to_owned(), |it| it.format(change));
    spreads.into_iter().map(show).collect()
}

/// Name of the only load of the command.
const LOAD: &str = "put";

/// Runs the command. Prints the finished turns even if a later one fails.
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
    let (mut results, mut outcome) = (Results::default(), Ok(()));
    for round in 0..usize::from(opts.rounds) {
        outcome = versus.round(round, LOAD, opts.load, &mut results).await;
        if outcome.is_err() {
            break;
        }
    }
    print!("{}\n{}\n{}", report::command(), report::machine(), text(&results, &names));
    outcome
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

fn text(results: &Results, names: &[String]) -> String {
    let cell = |name: &str| format!("{LOAD}/{name}");
    let row = |name: &str, cells: Vec<String>| [vec![name.to_owned()], cells].concat();
    let measured = |name: &String| Some(row(name, medians(results, &cell(name))?));
    let rows: Vec<Vec<String>> = names.iter().filter_map(measured).collect();
    let mut text = report::table(&[&["median"], &HEADING[..]].concat(), &rows);
    if let Some((first, others)) = names.split_first()
        && !others.is_empty()
    {
        let changed = |name: &String| row(name, changes(results, &cell(name), &cell(first)));
        let rows: Vec<Vec<String>> = others.iter().map(changed).collect();
        text.push_str(&format!("\nchange against {first} in %: median [quartiles]\n"));
        text.push_str(&report::table(&[&[""], &HEADING[..HEADING.len() - 1]].concat(), &rows));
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
                let cost =
                    PutCost { micros_per_put: micros, micros_per_entry: 1.0, puts_per_entry: 2.0 };
                record(&mut results, cell, Row::figure(cell, 1_000.0), cost);
            }
        }
        assert_eq!(medians(&results, "put/b").unwrap()[..4], ["1000", "180", "1.00", "2.00"]);
        let text = text(&results, &["a", "b", "failed early"].map(str::to_owned));
        assert!(text.contains("-40.0 [-45.0, -25.0]") && text.contains('?'), "{text}");
    }
}
