//! Parses the `coracle-bench` command line and runs the benchmark. Exits with 1 if the run produced
//! no figures, or a response was wrong.
//!
//! Unlike the server, this binary uses the system allocator. With jemalloc it reaches 77,000 to
//! 92,000 gets/s instead of 109,000 to 117,000.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand, ValueEnum};
use coracle_benches::answer_check::AnswerChecker;
use coracle_benches::backup::{self, BackupOptions};
use coracle_benches::binding::System;
use coracle_benches::clients;
use coracle_benches::cluster::{ClusterOptions, connect, program};
use coracle_benches::failure::Failure;
use coracle_benches::load::{self, LoadOptions};
use coracle_benches::loads;
use coracle_benches::overload::{self, Overload};
use coracle_benches::peer::etcd::Etcd;
use coracle_benches::peer::postgres::Postgres;
use coracle_benches::peer::redis::Redis;
use coracle_benches::report::{self, Row};
use coracle_benches::report_run::{self, ReportOptions};
use coracle_benches::results::Results;
use coracle_benches::rounds::{MANY_KEYS, RoundsOptions, SHARDS};
use coracle_benches::scale::{self, ScaleOptions};
use coracle_benches::versus::{self, BacklogOptions, VersusOptions};
use coracle_benches::watch;
use coracle_benches::workload::{self, Distribution, Mix, Workload};

/// Benchmarks Coracle, and compares it with PostgreSQL, etcd and Valkey.
#[derive(Debug, Parser)]
#[command(name = "coracle-bench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Writes keys
    Put(Load),
    /// Preloads keys, then reads them linearizably
    Get(Load),
    /// Reads and writes keys
    Mixed {
        /// Percentage of operations that are reads
        #[arg(long, default_value_t = 50, value_name = "PERCENT")]
        reads: u32,
        #[command(flatten)]
        load: Load,
    },
    /// Scans all keys repeatedly
    Scan {
        /// Seed nodes, as comma-separated host:port
        #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:7400", value_name = "A,B")]
        endpoints: Vec<String>,
        /// Number of scans
        #[arg(long, default_value_t = 5, value_name = "N")]
        times: u32,
    },
    /// Runs a YCSB core workload
    Ycsb {
        /// Workload letter, a to f
        workload: char,
        #[command(flatten)]
        load: Load,
    },
    /// Compares with PostgreSQL, etcd and Valkey, also under overload
    Report(ReportOptions),
    /// Measures latency and cores at 1,000 and 10,000 calls a second from many small clients
    Loads(RoundsOptions),
    /// Compares server programs in turn, or the variants of a preset: rate, CPU time and latency
    Versus(VersusOptions),
    /// Drains a backlog of tasks, and shows the rate, CPU time and memory as it shrinks
    Backlog(BacklogOptions),
    /// Offers Coracle and etcd twice their peak load, and shows the goodput; requires root
    Overload(OverloadArgs),
    /// Measures the speed and memory of backups and restores
    Backup(BackupOptions),
    /// Compares the Python, Node.js and Go clients with the Rust client, redis-py and ioredis
    Clients(RoundsOptions),
    /// Compares watches with etcd's
    Watch(RoundsOptions),
    /// Measures the rates of 3, 6 and 9 nodes; requires root
    Scale(ScaleOptions),
    /// Prints the versions of etcd, Valkey and PostgreSQL, which the first call downloads
    Peers,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Skew {
    /// All keys are equally likely
    Uniform,
    /// A few keys are hot
    Zipfian,
    /// The newest keys are hot
    Latest,
}

#[derive(Debug, Args)]
struct Load {
    /// Seed nodes, as comma-separated host:port
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:7400", value_name = "A,B")]
    endpoints: Vec<String>,
    /// Number of callers, each with one operation in flight
    #[arg(long, default_value_t = 64, value_name = "N")]
    clients: usize,
    /// Number of client instances shared by the callers
    #[arg(long, default_value = "1", value_name = "N")]
    connections: NonZeroUsize,
    /// Use plain unary calls, spread over the endpoints without shard routing
    #[arg(long, conflicts_with = "keyspace")]
    unary: bool,
    /// Measurement time
    #[arg(long, default_value_t = 10, value_name = "S")]
    seconds: u64,
    /// Warm-up time before the measurement
    #[arg(long, default_value_t = 2, value_name = "S")]
    warmup: u64,
    /// Total operations per second; 0 for a closed loop
    #[arg(long, default_value_t = 0, value_name = "R")]
    rate: u64,
    /// Value size
    #[arg(long, default_value_t = 100, value_name = "BYTES")]
    value: usize,
    /// Number of keys
    #[arg(long, default_value_t = 10_000, value_name = "K")]
    keys: u64,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
    /// Key distribution [default: uniform, or the YCSB workload's]
    #[arg(long, value_enum, value_name = "HOW")]
    skew: Option<Skew>,
    /// Name of an existing keyspace
    #[arg(long, default_value = "default", value_name = "NAME")]
    keyspace: String,
    /// Also write the results to this JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct OverloadArgs {
    /// Number of rounds; each measures peak load, overload, and peak load again
    #[arg(long, default_value_t = 3, value_name = "N")]
    rounds: usize,
    /// Measurement time per phase
    #[arg(long, default_value_t = 30, value_name = "S")]
    seconds: u64,
    /// Keys to preload
    #[arg(long, default_value_t = MANY_KEYS, value_name = "K")]
    keys: u64,
    /// Let each client also hold a watch, and scan with a short timeout; skips the other callers
    #[arg(long)]
    streams: bool,
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let result = runtime.map_err(Failure::of("start")).and_then(|runtime| match cli.command {
        Command::Put(load) => runtime.block_on(run_load(load, Mix::reads(0), None)),
        Command::Get(load) => runtime.block_on(run_load(load, Mix::reads(100), None)),
        Command::Mixed { reads, load } => runtime.block_on(run_load(load, Mix::reads(reads), None)),
        Command::Scan { endpoints, times } => runtime.block_on(run_scans(&endpoints, times)),
        Command::Ycsb { workload, load } => match workload::ycsb(workload) {
            Some((mix, skew)) => runtime.block_on(run_load(load, mix, Some(skew))),
            None => Err(Failure::new("unknown YCSB workload: use a to f")),
        },
        Command::Report(opts) => runtime.block_on(report_run::run(opts, &progress)),
        Command::Loads(opts) => runtime.block_on(loads::run(opts, &progress)),
        Command::Versus(opts) => runtime.block_on(versus::run(opts, &progress)),
        Command::Backlog(opts) => runtime.block_on(opts.run(&progress)),
        Command::Overload(opts) => runtime.block_on(run_overload(opts)),
        Command::Backup(opts) => runtime.block_on(backup::run(opts, &progress)),
        Command::Clients(opts) => runtime.block_on(clients::run(opts, &progress)),
        Command::Watch(opts) => runtime.block_on(watch::run(opts, &progress)),
        Command::Scale(opts) => runtime.block_on(scale::run(opts, &progress)),
        Command::Peers => {
            println!("etcd:   {}\nValkey: {}", Etcd::version(), Redis::version());
            println!("{}", Postgres::version());
            Ok(())
        }
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("coracle-bench: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn progress(what: &str) {
    eprintln!("coracle-bench: {what}");
}

async fn run_scans(endpoints: &[String], times: u32) -> Result<(), Failure> {
    let clients = connect(endpoints, 1)?;
    for _ in 0..times {
        let began = Instant::now();
        let (keys, bytes) = load::scan(&clients[0]).await?;
        println!("{keys} keys, {:.0} MB/s", bytes as f64 / 1e6 / began.elapsed().as_secs_f64());
    }
    Ok(())
}

async fn run_load(load: Load, mix: Mix, skew: Option<Distribution>) -> Result<(), Failure> {
    let asked = load.skew.map(|skew| match skew {
        Skew::Uniform => Distribution::Uniform,
        Skew::Zipfian => Distribution::Zipfian,
        Skew::Latest => Distribution::Latest,
    });
    let skew = asked.or(skew).unwrap_or(Distribution::Uniform);
    let workload = Workload::new(mix, skew, load.keys, load.value, load.seed)?;
    let checker = Arc::new(AnswerChecker::new(workload.keys));
    let (clients, system) = if load.unary {
        (Vec::new(), System::from_unary(&load.endpoints, load.connections.get(), checker)?)
    } else {
        let clients = connect(&load.endpoints, load.connections.get())?;
        let system = System::from_clients(&clients, &load.keyspace, checker);
        (clients, system)
    };
    if mix != Mix::reads(0) {
        load::fill(&system, &workload).await?;
    }
    let opts = LoadOptions {
        callers: load.clients,
        rate: load.rate,
        warmup: Duration::from_secs(load.warmup),
        window: Duration::from_secs(load.seconds),
        batch: 1,
    };
    let tallies = load::run(&system, &workload, opts).await?;
    for client in clients {
        client.close().await;
    }
    let rows: Vec<Row> =
        tallies.each().map(|(kind, tally)| Row::new(kind.name(), tally, opts.window)).collect();
    let how = match load.rate {
        0 => "closed loop".to_owned(),
        rate => format!("open loop at {rate} per second"),
    };
    let title = format!(
        "{} clients on {} connections, {how}, {} s · values of {} bytes, {} keys",
        load.clients, load.connections, load.seconds, load.value, load.keys
    );
    print!("{}", report::text(&title, &rows));
    if let Some(path) = &load.json {
        report::write_json(path, &report::json(&title, &rows))?;
    }
    let mut errors = rows.iter().flat_map(|row| row.errors.keys());
    if let Some(wrong) = errors.find(|error| error.starts_with("wrong")) {
        return Err(Failure::new(format!("a response was {wrong}")));
    }
    match rows.iter().any(|row| row.per_second > 0.0) {
        true => Ok(()),
        false => Err(Failure::new("no operation succeeded")),
    }
}

async fn run_overload(args: OverloadArgs) -> Result<(), Failure> {
    let (program, dir) = (program(args.program)?, args.dir);
    let nodes = ClusterOptions { program, nodes: 3, shards: SHARDS, dir, ..Default::default() };
    let (rounds, window) = (args.rounds, Duration::from_secs(args.seconds));
    let overload = Overload { rounds, window, keys: args.keys, has_streams: args.streams };
    let mut results = Results::default();
    overload.run(&nodes, &mut results, &progress).await?;
    println!("{}", overload::text(&results).unwrap_or_default());
    results.check_responses()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        <Cli as clap::CommandFactory>::command().debug_assert();
        let parses = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(parses("bench versus a b --shards 64 --callers 1 --rate 9 --unary --set k=v"));
        assert!(parses("bench versus a b --load gets,transfers --shards 3,16 --etcd --rounds 3"));
        assert!(parses("bench versus a --load chat-puts,indexed-puts,queries --keys 500000"));
        assert!(parses("bench versus --preset transfers,queue --docs docs --program a"));
        assert!(!parses("bench versus a --preset cpu") && !parses("bench versus a --docs docs"));
        assert!(!parses("bench versus --preset cpu --shards 3"));
        assert!(parses("bench versus --preset machines --row gets,votes --quick"));
        assert!(!parses("bench versus --preset machines --row gets --docs docs"));
        assert!(parses("bench backlog --tasks 1000000") && !parses("bench backlog --take 0"));
        assert!(parses("bench report --only overload --docs docs"));
        assert!(!parses("bench versus") && !parses("bench versus a --seconds 0"));
    }
}
