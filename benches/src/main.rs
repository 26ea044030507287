//! Parses the `coracle-bench` command line and runs the benchmark. Exits with 1 if the run produced
//! no figures, or a response was wrong.
//!
//! Unlike the server, this binary uses the system allocator. With jemalloc it reaches 77,000 to
//! 92,000 gets/s instead of 109,000 to 117,000.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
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
use coracle_benches::limit::{disk, echo, state_store};
use coracle_benches::load::{self, LoadOptions};
use coracle_benches::loads;
use coracle_benches::overload::{self, Overload};
use coracle_benches::peer::etcd::Etcd;
use coracle_benches::peer::postgres::Postgres;
use coracle_benches::peer::redis::Redis;
use coracle_benches::report::{self, Row};
use coracle_benches::report_run::{self, ReportOptions};
use coracle_benches::results::Results;
use coracle_benches::rounds::RoundsOptions;
use coracle_benches::scale::{self, ScaleOptions};
use coracle_benches::stages;
use coracle_benches::systems::{SystemsOptions, scan};
use coracle_benches::versus::{self, BacklogOptions, VersusOptions};
use coracle_benches::watch;
use coracle_benches::workload::{self, Distribution, Mix, Workload};

/// Benchmarks a Coracle cluster and the limits of this machine.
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
    /// Measures the limit of the disk or of RocksDB on this machine
    #[command(subcommand)]
    Limit(Limit),
    /// Starts local clusters and shows the CPU time of puts, and their latency by stage
    Stages(StagesArgs),
    /// Compares with PostgreSQL, etcd, Valkey, RocksDB and a gRPC echo, also under overload
    Report(ReportOptions),
    /// Measures latency and cores at 1,000 and 10,000 calls a second from many small clients
    Loads(RoundsOptions),
    /// Compares server programs in turn, or the variants of a preset: rate, CPU time and latency
    Versus(VersusOptions),
    /// Drains a backlog of tasks, and shows the rate, CPU time and memory as it shrinks
    Backlog(BacklogOptions),
    /// Starts a local cluster, offers twice its peak load from 100 clients, and shows the goodput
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
    /// Runs the echo server that `report` uses to measure gRPC overhead
    #[command(hide = true)]
    Echo {
        /// ip:port
        address: SocketAddr,
        /// Size of the value that gets return
        value_bytes: usize,
    },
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
    #[command(flatten)]
    data: Data,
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
struct Data {
    /// Value size
    #[arg(long, default_value_t = 100, value_name = "BYTES")]
    value: usize,
    /// Number of keys
    #[arg(long, default_value_t = 10_000, value_name = "K")]
    keys: u64,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1, value_name = "N")]
    seed: u64,
}

#[derive(Debug, Subcommand)]
enum Limit {
    /// Writes blocks sequentially and syncs each, as the Raft log does
    Disk {
        /// Directory on the disk under test
        #[arg(long, default_value = ".", value_name = "D")]
        dir: PathBuf,
        /// Number of writers, each with its own file
        #[arg(long, default_value_t = 1, value_name = "N")]
        writers: usize,
        /// Block size
        #[arg(long, default_value_t = 4_096, value_name = "BYTES")]
        block: usize,
        /// Measurement time
        #[arg(long, default_value_t = 5, value_name = "S")]
        seconds: u64,
        /// Also write the results to this JSON file
        #[arg(long, value_name = "FILE")]
        json: Option<PathBuf>,
    },
    /// Writes batches to a state store, without a write-ahead log
    Rocksdb {
        /// Directory on the disk under test
        #[arg(long, default_value = ".", value_name = "D")]
        dir: PathBuf,
        /// Puts per batch
        #[arg(long, default_value_t = 100, value_name = "N")]
        batch: usize,
        /// Measurement time
        #[arg(long, default_value_t = 5, value_name = "S")]
        seconds: u64,
        #[command(flatten)]
        data: Data,
        /// Also write the results to this JSON file
        #[arg(long, value_name = "FILE")]
        json: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct StagesArgs {
    /// Directory on the disk under test
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N")]
    nodes: usize,
    /// Number of shards in each cluster; 0 for the server's default [without this and --clients:
    /// 1 caller on 1 shard, 256 callers on 3 and on 64]
    #[arg(long, value_delimiter = ',', value_name = "N,M")]
    shards: Vec<u32>,
    /// Number of callers in each step on each cluster [with --shards: 1,8,64,256]
    #[arg(long, alias = "callers", value_delimiter = ',', value_name = "N,M")]
    clients: Vec<usize>,
    /// Number of client instances shared by the callers
    #[arg(long, default_value = "1", value_name = "N")]
    connections: NonZeroUsize,
    /// Measurement time per step
    #[arg(long, default_value_t = 10, value_name = "S")]
    seconds: u64,
    #[command(flatten)]
    data: Data,
    /// Server binary [default: `coracle` next to this binary]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Extra server setting, as key=value
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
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
    #[arg(long, default_value_t = 1_000_000, value_name = "K")]
    keys: u64,
    /// Let each client also hold a watch, and scan with a short timeout; skips plain gRPC callers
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
        Command::Limit(limit) => measure_limit(limit),
        Command::Stages(opts) => runtime.block_on(run_stages(opts)),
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
        Command::Echo { address, value_bytes } => {
            runtime.block_on(echo::serve(address, value_bytes))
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

impl Data {
    fn workload(&self, mix: Mix, skew: Distribution) -> Result<Workload, Failure> {
        Workload::new(mix, skew, self.keys, self.value, self.seed)
    }

    fn put_workload(&self) -> Result<Workload, Failure> {
        self.workload(Mix::reads(0), Distribution::Uniform)
    }
}

fn progress(what: &str) {
    eprintln!("coracle-bench: {what}");
}

async fn run_scans(endpoints: &[String], times: u32) -> Result<(), Failure> {
    let clients = connect(endpoints, 1)?;
    for _ in 0..times {
        let began = Instant::now();
        let (keys, bytes) = scan(&clients[0]).await?;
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
    let workload = load.data.workload(mix, asked.or(skew).unwrap_or(Distribution::Uniform))?;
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
        load.clients, load.connections, load.seconds, load.data.value, load.data.keys
    );
    show(&title, &rows, load.json.as_deref())?;
    let mut errors = rows.iter().flat_map(|row| row.errors.keys());
    if let Some(wrong) = errors.find(|error| error.starts_with("wrong")) {
        return Err(Failure::new(format!("a response was {wrong}")));
    }
    match rows.iter().any(|row| row.per_second > 0.0) {
        true => Ok(()),
        false => Err(Failure::new("no operation succeeded")),
    }
}

fn show(title: &str, rows: &[Row], json: Option<&Path>) -> Result<(), Failure> {
    print!("{}", report::text(title, rows));
    json.map_or(Ok(()), |path| report::write_json(path, &report::json(title, rows)))
}

fn measure_limit(limit: Limit) -> Result<(), Failure> {
    match limit {
        Limit::Disk { dir, writers, block, seconds, json } => {
            let window = Duration::from_secs(seconds);
            let tally = disk::run(&dir, writers, block, window)?;
            let title = format!("writes of {block} bytes, each synced, in {}", dir.display());
            let row = Row::new(format!("write + sync, {writers} writers"), &tally, window);
            show(&title, &[row], json.as_deref())
        }
        Limit::Rocksdb { dir, batch, seconds, data, json } => {
            let window = Duration::from_secs(seconds);
            let written = state_store::run(&dir, &data.put_workload()?, batch, window)?;
            let title = format!(
                "batches of {batch} puts, values of {} bytes, in {}; the last flush took {}",
                data.value,
                dir.display(),
                report::duration(written.flush)
            );
            let per_second = written.puts_per_second;
            let batches = Row::new("batch", &written.batches, window);
            let puts = Row { name: "put, in batches".to_owned(), per_second, ..batches.clone() };
            show(&title, &[puts, batches], json.as_deref())
        }
    }
}

async fn run_stages(args: StagesArgs) -> Result<(), Failure> {
    let opts = stages::StagesOptions {
        cluster: ClusterOptions {
            program: program(args.program)?,
            nodes: args.nodes,
            dir: args.dir,
            settings: args.set,
            ..ClusterOptions::default()
        },
        steps: stages::steps(&args.shards, &args.clients),
        connections: args.connections.get(),
        window: Duration::from_secs(args.seconds),
    };
    let found = stages::run(&opts, &args.data.put_workload()?, progress).await?;
    print!("{}", found.text());
    let json = args.json.as_deref();
    json.map_or(Ok(()), |path| report::write_json(path, &found.json()))
}

async fn run_overload(args: OverloadArgs) -> Result<(), Failure> {
    let workload = Workload::new(Mix::reads(0), Distribution::Uniform, args.keys, 256, 1)?;
    let opts = SystemsOptions { program: program(args.program)?, dir: args.dir, workload };
    let window = Duration::from_secs(args.seconds);
    let overload = Overload { rounds: args.rounds, window, has_streams: args.streams };
    let mut results = Results::default();
    overload.run(&opts, &mut results, &progress).await?;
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
        assert!(parses("bench versus --preset transfers,queue --docs docs --program a"));
        assert!(!parses("bench versus a --preset cpu") && !parses("bench versus a --docs docs"));
        assert!(!parses("bench versus --preset cpu --shards 3"));
        assert!(parses("bench backlog --tasks 1000000") && !parses("bench backlog --take 0"));
        assert!(parses("bench report --only overload --docs docs"));
        assert!(!parses("bench versus") && !parses("bench versus a --seconds 0"));
    }
}
