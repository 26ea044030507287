//! Compares variants in turn under the same load: server programs, or the systems and cluster sizes
//! of a preset.

mod variant;
mod callers;
mod transfers;
mod votes;
mod chat;
mod messages;
mod queues;
mod work;
mod comparison;
mod spike;
mod presets;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::cluster::{ClusterOptions, program};
use crate::failure::Failure;
use crate::peer::etcd::Etcd;
use crate::peer::postgres::Postgres;
use crate::peer::redis::Redis;
use crate::report;
use crate::results::Results;
use crate::rounds::{CALLERS, KEYS, ROUNDS, RoundsOptions};
use crate::workload::Mix;
use chat::{Action, Chat};
use comparison::{CLIENT, Column, Comparison, Layout, P50, P99, PER_ENTRY, RATE, SERVERS};
use messages::Act;
use presets::{Plan, Preset};
pub use queues::BacklogOptions;
use queues::{WORKERS, Workers};
use variant::{MACHINE_CORES, Variant};
use work::{ACCOUNTS, CALLERS_SCANNING, Calls, RECORDS, Work};

/// Options of `versus`.
#[derive(Debug, Args)]
pub struct VersusOptions {
    /// Published comparisons to run, instead of comparing programs
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,NAME")]
    #[arg(conflicts_with = "ProgramsOptions")]
    preset: Vec<Preset>,
    /// Run only those rows of the presets whose names begin like this
    #[arg(long, value_delimiter = ',', value_name = "A,B")]
    #[arg(conflicts_with_all = ["ProgramsOptions", "docs"])]
    row: Vec<String>,
    #[command(flatten)]
    compared: ProgramsOptions,
    #[command(flatten)]
    run: RoundsOptions,
}

/// The programs to compare, and their loads.
#[derive(Debug, Args)]
struct ProgramsOptions {
    /// Server binaries, or scripts that `exec` one; ratios are relative to the first
    #[arg(value_name = "PROGRAM", required_unless_present = "preset")]
    #[arg(conflicts_with_all = ["program", "docs"])]
    programs: Vec<PathBuf>,
    /// Loads to compare
    #[arg(long, value_enum, value_delimiter = ',', default_value = "puts", value_name = "A,B")]
    load: Vec<Load>,
    /// Numbers of shards; 0 for each program's own default, which a spike starts with
    #[arg(long, value_delimiter = ',', default_value = "3", value_name = "N,M")]
    #[arg(default_value_if("spike", "true", "0"))]
    shards: Vec<u32>,
    /// Show each second of a load that rises tenfold, on equal machines; requires root
    #[arg(long, conflicts_with = "etcd")]
    spike: bool,
    /// Also run three nodes of etcd, under each load that it supports
    #[arg(long)]
    etcd: bool,
    /// Callers, each with one call in flight [default: 256, spike: 100, queues and chat: 32,
    /// short scans: 8]
    #[arg(long, alias = "clients", value_name = "N")]
    callers: Option<usize>,
    /// Give each caller a client of its own, as beside PostgreSQL
    #[arg(long, requires = "callers")]
    separate: bool,
    /// Puts, gets, short scans or votes per second; 0 for a closed loop, or a spike's usual start
    #[arg(long, default_value_t = 0, value_name = "R")]
    rate: u64,
    /// Send puts and gets as plain unary calls on 64 connections, instead of in pipelines
    #[arg(long)]
    unary: bool,
    /// Keys to preload for puts, gets, scans and the loads of the chat
    #[arg(long, default_value_t = KEYS, value_name = "K")]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    keys: u64,
    /// Records of an import or a restore
    #[arg(long, default_value_t = RECORDS, value_name = "N")]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    records: u64,
    /// Measurement time per turn [default: 2, transfers and votes: 10, spike: 30]
    #[arg(long, value_name = "S", value_parser = value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Warm-up time per turn
    #[arg(long, default_value_t = 1, value_name = "S")]
    warmup: u64,
    /// Extra server setting for all programs, as key=value
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// A load on which programs can be compared.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Load {
    /// Puts among the preloaded keys
    Puts,
    /// Linearizable gets of these keys
    Gets,
    /// One caller's scans of all these keys; each key counts as an operation
    Scans,
    /// Scans of 1 to 100 of these keys
    ShortScans,
    /// Transactions that read and write two of 100,000 accounts
    Transfers,
    /// Votes of the example application, in 100 polls of skewed popularity
    Votes,
    /// Puts of a chat's JSON documents, without an index
    ChatPuts,
    /// The same with an index, whose entry each put moves
    IndexedPuts,
    /// Numbered messages in 32 channels, with that index
    Appends,
    /// Lists of 20 documents of one entity
    Lists,
    /// Queries of that index for 20 documents on all shards
    Queries,
    /// Posts of a team chat: a check, an append with an index, and a counter in another entity
    Posts,
    /// Reactions to its messages
    Reactions,
    /// Pages of 50 of its messages, with their reactions and authors
    Pages,
    /// Pushes of single tasks to one queue
    Pushes,
    /// Workers that take and finish a backlog of 20,000 tasks, one at a time
    Tasks,
    /// The program's own `import` of records of 100 bytes
    Import,
    /// The program's own `restore` of such records, from a backup by the first program
    Restore,
}

/// Runs the command. Fails if a turn failed or a response was wrong.
pub async fn run(opts: VersusOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    if opts.preset.is_empty() {
        return opts.compared.run(&opts.run, progress).await;
    }
    publish(&opts.preset, &opts.row, &opts.run, &mut Results::default(), progress).await
}

/// Runs the part of a report that compares with etcd and Valkey, on `keys` keys. Long turns take
/// twice the time.
pub async fn beside_peers(
    run: &RoundsOptions,
    keys: u64,
    is_long: bool,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let (mut comparisons, layout) = presets::peers(&run.cluster(3, 0)?, keys);
    if is_long {
        for comparison in &mut comparisons {
            comparison.warmup *= 2;
            comparison.window *= 2;
        }
    }
    publish_plan(Preset::Peers, (comparisons, layout), run, results, progress).await
}

/// Runs the part of a report that compares with PostgreSQL.
pub async fn beside_postgres(
    run: &RoundsOptions,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    publish(&[Preset::Postgres, Preset::Cold], &[], run, results, progress).await
}

/// Runs the part of a report that compares with PostgreSQL on equal machines.
pub async fn on_equal_machines(
    run: &RoundsOptions,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    publish(&[Preset::Machines], &[], run, results, progress).await
}

/// Runs presets, and publishes the table of each when it ends. Without `rows`, all rows run.
async fn publish(
    presets: &[Preset],
    rows: &[String],
    run: &RoundsOptions,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let nodes = run.cluster(3, 0)?;
    for &preset in presets {
        let (mut comparisons, layout) = preset.plan(&nodes, run.quick);
        comparisons.retain(|it| rows.is_empty() || rows.iter().any(|row| it.name.starts_with(row)));
        if comparisons.is_empty() {
            return Err(Failure::new(format!("{} has none of the rows {rows:?}", name(preset))));
        }
        publish_plan(preset, (comparisons, layout), run, results, progress).await?;
    }
    Ok(())
}

/// Runs the comparisons of a preset, and publishes their table with the other systems' versions.
async fn publish_plan(
    preset: Preset,
    (comparisons, layout): Plan,
    run: &RoundsOptions,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    results.clear();
    for comparison in &comparisons {
        comparison.run(run.rounds(1, ROUNDS), results, progress).await?;
    }
    results.check_responses()?;
    let versions = match preset {
        Preset::Postgres | Preset::Cold => format!("\nBeside {}.", Postgres::version()),
        Preset::Machines => {
            format!("\nBeside {}. Each server has {MACHINE_CORES} cores.", Postgres::version())
        }
        Preset::Peers => format!("\nBeside {}, and Valkey {}.", Etcd::version(), Redis::number()),
        _ => String::new(),
    };
    let table = comparison::table(&comparisons, &layout, results);
    run.page.publish(&name(preset), &format!("{table}{versions}"))
}

impl ProgramsOptions {
    /// Compares the programs. After a failure, it still prints the turns that have finished.
    async fn run(&self, run: &RoundsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
        let (comparisons, mut results) = (self.comparisons(run)?, Results::default());
        if self.spike {
            for comparison in &comparisons {
                for variant in &comparison.variants {
                    spike::run(comparison, variant, &mut results, progress).await?;
                }
            }
            println!("\n{}\n{}", report::origin(), results.failures_text());
            return results.check_responses();
        }
        let mut outcome = Ok(());
        for comparison in &comparisons {
            outcome = comparison.run(run.rounds(1, 7), &mut results, progress).await;
            if outcome.is_err() {
                break;
            }
        }
        let mut columns = Vec::new();
        for figure in [RATE, SERVERS, P99] {
            columns.extend([Column::Median(figure), Column::Ratio(figure)]);
        }
        columns.extend([P50, CLIENT, PER_ENTRY].map(Column::Median));
        columns.extend(self.etcd.then_some(Column::AgainstEtcd));
        let table = comparison::table(&comparisons, &Layout::Stacked(columns), &results);
        print!("{}\n{}\n\n{table}", report::command(), report::machine());
        outcome.and(results.check_responses())
    }

    fn comparisons(&self, run: &RoundsOptions) -> Result<Vec<Comparison>, Failure> {
        let (dir, settings) = (run.dir.clone(), self.set.clone());
        let common = ClusterOptions { nodes: 3, dir, settings, ..ClusterOptions::default() };
        let mut comparisons = Vec::new();
        for &load in &self.load {
            for &shards in &self.shards {
                let (work, mut variants) = (self.work(load), Vec::new());
                for (name, path) in names(&self.programs).into_iter().zip(&self.programs) {
                    let program = program(Some(path.clone()))?;
                    let nodes = ClusterOptions { program, shards, ..common.clone() };
                    let variant = Variant::new(name, nodes);
                    let clients = self.callers.filter(|_| self.separate).unwrap_or(variant.clients);
                    variants.push(Variant { clients, ..variant });
                }
                if self.etcd && work.runs_on_etcd() {
                    variants.push(Variant::etcd(&common));
                }
                let count = if shards == 0 { "default".to_owned() } else { shards.to_string() };
                let title = format!("{}, {count} shards", name(load));
                let mut comparison = Comparison::new(title, work, variants);
                comparison.warmup = Duration::from_secs(self.warmup);
                let window = if self.spike { spike::WINDOW } else { comparison.window };
                comparison.window = self.seconds.map_or(window, Duration::from_secs);
                comparisons.push(comparison);
            }
        }
        Ok(comparisons)
    }

    fn work(&self, load: Load) -> Work {
        let callers = self.callers.unwrap_or(if self.spike { spike::CALLERS } else { CALLERS });
        let (rate, keys, is_unary, is_separate) = (self.rate, self.keys, self.unary, self.separate);
        let calls =
            |reads| Calls { callers, rate, is_unary, is_separate, keys, ..Calls::reads(reads) };
        let chat = |action| Chat { action, keys, callers: self.callers.unwrap_or(chat::CALLERS) };
        let messages = |act| Work::Messages { act, callers: self.callers.unwrap_or(chat::CALLERS) };
        let count = self.callers.unwrap_or(WORKERS);
        match load {
            Load::Puts => Work::Calls(calls(0)),
            Load::Gets => Work::Calls(calls(100)),
            Load::Scans => Work::Scans(Calls { keys, ..Calls::reads(100) }),
            Load::ShortScans => Work::Calls(Calls {
                mix: Mix([0, 0, 0, 100, 0, 0]),
                callers: self.callers.unwrap_or(CALLERS_SCANNING),
                is_unary: false,
                ..calls(0)
            }),
            Load::Transfers => Work::Transfers { accounts: ACCOUNTS, callers },
            Load::Votes => Work::Votes { polls: votes::POLLS, callers, rate },
            Load::ChatPuts => Work::Chat(chat(Action::Put)),
            Load::IndexedPuts => Work::Chat(chat(Action::IndexedPut)),
            Load::Appends => Work::Chat(chat(Action::Append)),
            Load::Lists => Work::Chat(chat(Action::List)),
            Load::Queries => Work::Chat(chat(Action::Query)),
            Load::Posts => messages(Act::Post),
            Load::Reactions => messages(Act::React),
            Load::Pages => messages(Act::Page),
            Load::Pushes => Work::Pushes(count),
            Load::Tasks => Work::Tasks(Workers { count, take_max: 1 }),
            Load::Import => Work::Import(self.records),
            Load::Restore => Work::Restore(self.records),
        }
    }
}

/// Returns the word that selects a load or a preset on the command line.
fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        opts: VersusOptions,
    }

    #[test]
    fn programs_are_named_by_their_files() {
        let paths = ["old/coracle", "new/coracle", "off.sh"].map(PathBuf::from);
        assert_eq!(names(&paths), ["coracle", "coracle #2", "off.sh"]);
    }

    #[test]
    fn each_load_meets_each_number_of_shards_and_etcd_where_it_can() {
        let plan = |line: &str| {
            let opts = CommandLine::try_parse_from(line.split(' ')).unwrap().opts;
            opts.compared.comparisons(&opts.run)
        };
        let all = plan("versus /bin/sh /bin/sh --load transfers,import --shards 3,16 --etcd");
        let all = all.unwrap();
        let found: Vec<_> = all.iter().map(|it| (it.name.as_str(), it.variants.len())).collect();
        assert_eq!(found[..2], [("transfers, 3 shards", 3), ("transfers, 16 shards", 3)]);
        assert_eq!(found[2..], [("import, 3 shards", 2), ("import, 16 shards", 2)]);
        assert_eq!(all[1].variants[1].nodes.shards, 16);
        assert!(plan("versus /no/such/program").is_err());
        let is_default = |line: &str| plan(line).unwrap()[0].variants[0].is_default();
        assert!(is_default("versus /bin/sh --spike") && !is_default("versus /bin/sh"));
    }
}
