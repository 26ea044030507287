//! Defines and dispatches the harness's commands. The exit code is 0 if all checks pass, 1 if one
//! fails, and 2 if the test could not run.

mod backup;
mod cases;
mod chaos;
mod doctor;
mod moves;
mod security;
mod sim;
mod mutants;
mod soak;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use coracle_jepsen_check::replay;
use coracle_jepsen_live::chaos::Suite;
use coracle_jepsen_live::measure::scan_reader::ReaderOptions;
use coracle_jepsen_live::measure::{
    elastic, exactly_once, failover, hot, lost, plan, reads, reclaim, saturation, scan, steps,
};
use coracle_storage::log::testing::run_history;
use coracle_storage_env::Mutant;

use crate::reclaim_store;

pub use backup::{BackupArgs, BucketKind, Restore};
pub use cases::Cases;
pub use chaos::{Run, Table};
pub use doctor::Doctor;
pub use moves::{Elastic, Hot, Lost, PlanArgs, Steps};
pub use mutants::Mutants;
pub use security::Security;
pub use sim::Sim;
pub use soak::Soak;

/// The fault harness of Coracle.
#[derive(Debug, Parser)]
#[command(name = "coracle-jepsen", version, max_term_width = 100)]
pub struct Args {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Args {
    /// Returns the seed if this process is to simulate exactly one.
    pub fn seed(&self) -> Option<u64> {
        match &self.command {
            Command::Sim(sim) if !sim.shrink => sim.seed,
            _ => None,
        }
    }
}

/// The harness's commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Simulates whole clusters in one thread, with faults determined by a seed
    #[command(after_help = "Examples:\n  \
        coracle-jepsen sim --seeds 1000\n  \
        coracle-jepsen sim --seed 17 --trace")]
    Sim(Sim),
    /// Simulates with one deliberate bug at a time; each must be detected
    #[command(after_help = "Examples:\n  \
        coracle-jepsen mutants\n  \
        coracle-jepsen mutants --only forgets-votes --seeds 50")]
    Mutants(Mutants),
    /// Runs a quick form of every test here, and prints a table of verdicts; requires root
    #[command(after_help = "Examples:\n  \
        ./x soak                  # 40 minutes at most\n  \
        ./x soak restore rot")]
    Soak(Soak),
    /// Rechecks a history file, or all histories in the directory of a run
    #[command(visible_alias = "replay")]
    Check(Check),
    /// Real processes: all workloads under every fault this machine supports; requires root
    #[command(after_help = "Examples:\n  \
         coracle-jepsen run                        # 25 minutes; --quick: about 5\n  \
         coracle-jepsen run --only stall --times 5\n  \
         coracle-jepsen run --resume coracle-run-1")]
    Run(Run),
    /// Real processes: full, filling and undersized disks; requires root
    Disk(Cases),
    /// Real processes: clocks that start wrong or jump, and are corrected; requires root
    Clocks(Cases),
    /// Real processes: restored, cloned and moved data directories; requires root
    Copies(Cases),
    /// Real processes: each fault is diagnosed, alerted and mended; requires root
    #[command(after_help = "Examples:\n  \
        coracle-jepsen doctor --from old/coracle\n  \
        coracle-jepsen doctor --only killed,disk-full --real-time\n  \
        coracle-jepsen doctor --quiet 30m")]
    Doctor(Doctor),
    /// Writes the page on downtime per fault from the results of a run
    Table(Table),
    /// Checks random crash histories of the shared log against a model
    LogHistories(LogHistories),
    /// Real processes: repeatedly kills the leader of a shard under load
    Failover(Failover),
    /// Real processes: checks that maximum load causes no election
    Saturation(Saturation),
    /// Real processes: concurrent increments with lost responses, duplicates and leader changes
    ExactlyOnce(ExactlyOnce),
    /// Real processes: checks that expired and overwritten data is reclaimed and never reappears
    Reclaim(Reclaim),
    /// Real processes: full scans during writes, with failovers and with a stalled reader
    Scan(Scan),
    /// Runs one scan and reports it line by line to the parent process
    #[command(hide = true)]
    ScanReader(ScanReader),
    /// Real processes: session and bounded reads with a lagging follower, and their throughput
    Reads(Reads),
    /// Real processes: checks that no request fails while nodes join, leave and restart
    Elastic(Elastic),
    /// Real processes: kills each participant of a move between any two of its steps
    Steps(Steps),
    /// Real processes: compares a rebalance plan with its execution
    Plan(PlanArgs),
    /// Real processes: checks that a hot shard is split and spread automatically
    Hot(Hot),
    /// Real processes: checks that the replicas of a lost node are rebuilt automatically
    Lost(Lost),
    /// Real processes: rolling restarts at new addresses, behind a late load balancer
    Restart(coracle_jepsen_live::measure::restart::Options),
    /// Real processes: migration to TLS, rotation of credentials, rate limits and forgetting
    #[command(after_help = "Examples:\n  \
        coracle-jepsen security --from old/coracle\n  \
        coracle-jepsen security --only rotation --only limits --dir logs")]
    Security(Security),
    /// Real processes: a backup under faults, all disks wiped, and restores against a ledger
    #[command(after_help = "Examples:\n  \
        coracle-jepsen restore       # needs SeaweedFS: weed on the PATH, or --weed\n  \
        coracle-jepsen restore --quick --bucket folder --dir logs")]
    Restore(Restore),
    /// Real processes: damages each object of a backup; commands must name it or be right
    Rot(BackupArgs),
    /// Real processes: the Python and Node.js clients conform, and stay exact while leaders die
    Clients(coracle_jepsen_live::measure::clients::Options),
    /// The change feed: a reader that stops, and near caches while nodes fail
    #[command(subcommand)]
    Feed(crate::feed::Test),
    /// Real processes: the previous release can come back until `upgrade finalize`, and not after
    #[command(after_help = "Examples:\n  \
        git worktree add ../old 431e8ab       # release 0.1.0\n  \
        (cd ../old && cargo build --locked -p coracle-cli --target-dir target)\n  \
        coracle-jepsen upgrade --old ../old/target/debug/coracle")]
    Upgrade(coracle_jepsen_live::measure::upgrade::Options),
}

/// See [`Command::Check`].
#[derive(Debug, clap::Args)]
pub struct Check {
    /// A history file as written by `sim --history`, or the directory of a `run`
    #[arg(value_name = "FILE")]
    pub history: PathBuf,
    /// Draw the smallest non-linearizable part of the history into this file
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

/// See [`Command::LogHistories`].
#[derive(Debug, clap::Args)]
pub struct LogHistories {
    /// Number of histories
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub count: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    pub from: u64,
    /// Inject a deliberate bug; the command must then fail
    #[arg(long, value_name = "FAULT")]
    pub sabotage: Option<Fault>,
}

/// Deliberate bugs in the log that the crash histories must detect.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Fault {
    /// Acknowledges a batch before its sync.
    AckBeforeSync,
    /// Acknowledges votes without writing them.
    LostVote,
    /// Does not write truncations.
    ForgottenTruncate,
}

/// See [`Command::Failover`].
#[derive(Debug, clap::Args)]
pub struct Failover {
    /// Number of failovers
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub kills: u32,
    /// Fault to inject into the leader
    #[arg(long, value_enum, default_value_t = LeaderFault::Kill)]
    pub how: LeaderFault,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Fail if the p99 write gap exceeds this, in milliseconds
    #[arg(long, value_name = "MS")]
    pub p99_ms_max: Option<u64>,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Failover {
    fn options(self) -> failover::Options {
        failover::Options {
            program: self.program,
            nodes: self.nodes,
            rounds: self.kills,
            how: match self.how {
                LeaderFault::Kill => failover::LeaderFault::Kill,
                LeaderFault::Stop => failover::LeaderFault::Stop,
                LeaderFault::Cut => failover::LeaderFault::Cut,
            },
            p99_max: self.p99_ms_max.map(Duration::from_millis),
        }
    }
}

/// A fault injected into a leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum LeaderFault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and SIGCONT later.
    Stop,
    /// A partition from all other nodes.
    Cut,
}

/// See [`Command::Saturation`].
#[derive(Debug, clap::Args)]
pub struct Saturation {
    /// Duration in minutes
    #[arg(long, value_name = "N", default_value_t = 10.0)]
    pub minutes: f64,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of writers, each with one write in flight
    #[arg(long, value_name = "N", default_value_t = 256)]
    pub writers: u32,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// See [`Command::ExactlyOnce`].
#[derive(Debug, clap::Args)]
pub struct ExactlyOnce {
    /// Number of increments (default: 1,000,000; with --fresh-ids 50,000)
    #[arg(long, value_name = "N")]
    pub increments: Option<u64>,
    /// Number of clients, each with its own id and connections
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub clients: u64,
    /// Increments in flight per client
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub in_flight: u64,
    /// Number of counters
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub counters: usize,
    /// Minimum number of leader changes, alternating kills and transfers
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub changes: u64,
    /// Minimum number of dropped responses
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub drops: u64,
    /// Minimum number of duplicated requests
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub duplicates: u64,
    /// Negative control: use a new request id per attempt; passes if the sum drifts in every run
    #[arg(long)]
    pub fresh_ids: bool,
    /// Number of runs (default: 1; with --fresh-ids 3)
    #[arg(long, value_name = "N")]
    pub runs: Option<u64>,
    /// Random seed for faults, counters and victims
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: usize,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl ExactlyOnce {
    fn options(self) -> exactly_once::Options {
        let (increments, runs) = if self.fresh_ids { (50_000, 3) } else { (1_000_000, 1) };
        exactly_once::Options {
            program: self.program,
            nodes: self.nodes,
            clients: self.clients,
            in_flight: self.in_flight,
            counters: self.counters,
            increments: self.increments.unwrap_or(increments),
            changes: self.changes,
            drops: self.drops,
            duplicates: self.duplicates,
            fresh_ids: self.fresh_ids,
            runs: self.runs.unwrap_or(runs),
            seed: self.seed,
        }
    }
}

/// See [`Command::Reads`].
#[derive(Debug, clap::Args)]
pub struct Reads {
    /// Minimum number of session reads to check
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub checks: u64,
    /// Minimum number of bounded reads to check
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub bounded: u64,
    /// Delay of one follower's incoming peer traffic, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2_000)]
    pub delay: u64,
    /// Number of sessions, each with a writing and a reading client
    #[arg(long, value_name = "N", default_value_t = 48)]
    pub sessions: u32,
    /// Rounds of the throughput comparison, which requires root; 0 skips it
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub rounds: u32,
    /// Minimum throughput of three replicas, as a multiple of the leader's alone
    #[arg(long, value_name = "TIMES", default_value_t = 2.0)]
    pub ratio_min: f64,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Reads {
    fn options(self) -> reads::Options {
        reads::Options {
            program: self.program,
            checks: self.checks,
            bounded: self.bounded,
            delay: Duration::from_millis(self.delay),
            sessions: self.sessions,
            followers_min: 90.0,
            moved_min: self.checks / 100,
            rounds: self.rounds,
            ratio_min: self.ratio_min,
            seed: self.seed,
        }
    }
}

/// See [`Command::Reclaim`].
#[derive(Debug, clap::Args)]
pub struct Reclaim {
    /// Test one store without servers: reclaim this amount of expired or deleted data during
    /// writes. Needs somewhat more free disk space
    #[arg(long, value_name = "GIB")]
    pub store: Option<u64>,
    /// Number of expiring keys; the same number of versions is overwritten
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub keys: u32,
    /// TTL of the keys in seconds; must exceed the time to write and read them all
    #[arg(long, value_name = "N", default_value_t = 60)]
    pub ttl: u64,
    /// History retention of the keyspace, in seconds
    #[arg(long, value_name = "N", default_value_t = 60)]
    pub history: u64,
    /// Maximum percentage of the bytes that may remain
    #[arg(long, value_name = "PERCENT", default_value_t = 10.0)]
    pub left_max: f64,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub shards: u32,
    /// Random seed for values
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// See [`Command::Scan`].
#[derive(Debug, clap::Args)]
pub struct Scan {
    /// Number of 16-byte keys, each with a 100-byte value
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub keys: u64,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub shards: u32,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: usize,
    /// Writes per second during scans
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub rate: u32,
    /// Number of servers killed during a scan, one at a time
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub kills: u32,
    /// Pause of the stalled reader in seconds; above the 60 s retention it needs a pin
    #[arg(long, value_name = "N", default_value_t = 90)]
    pub pause: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Reclaim {
    fn options(self) -> reclaim::Options {
        reclaim::Options {
            program: self.program,
            shards: self.shards,
            keys: self.keys,
            ttl: Duration::from_secs(self.ttl),
            history: Duration::from_secs(self.history),
            left_max: self.left_max,
            seed: self.seed,
        }
    }
}

/// See [`Command::ScanReader`].
#[derive(Debug, clap::Args)]
pub struct ScanReader {
    /// Seed nodes
    #[arg(long)]
    pub seeds: String,
    /// Entries per second; 0 for no limit
    #[arg(long)]
    pub per_second: u64,
    /// Pause once after this number of entries; 0 for never
    #[arg(long)]
    pub stop_after: u64,
    /// Length of the pause in milliseconds
    #[arg(long)]
    pub stop_ms: u64,
}

/// Runs a command.
pub fn run(args: Args) -> ExitCode {
    let passed = match args.command {
        Command::Sim(cmd) => sim::run(&cmd),
        Command::Mutants(cmd) => mutants::run(&cmd),
        Command::Soak(cmd) => cmd.run(),
        Command::Check(cmd) if cmd.history.is_dir() => {
            coracle_jepsen_live::chaos::replay(&cmd.history)
        }
        Command::Check(cmd) => replay::check(&cmd.history, cmd.html.as_deref()),
        Command::Run(cmd) => cmd.run(),
        Command::Disk(cmd) => cmd.run(Suite::Disk),
        Command::Clocks(cmd) => cmd.run(Suite::Clocks),
        Command::Copies(cmd) => cmd.run(Suite::Copies),
        Command::Doctor(cmd) => cmd.run(),
        Command::Table(cmd) => coracle_jepsen_live::chaos::table(&cmd.dir, &cmd.out),
        Command::LogHistories(histories) => Ok(log_histories(&histories)),
        Command::Failover(cmd) => failover::run(&cmd.options()),
        Command::Saturation(cmd) => saturation::run(&saturation::Options {
            program: cmd.program,
            nodes: cmd.nodes,
            writers: cmd.writers,
            duration: Duration::from_secs_f64(cmd.minutes * 60.0),
        }),
        Command::ExactlyOnce(cmd) => exactly_once::run(&cmd.options()),
        Command::Reclaim(cmd) => match cmd.store {
            Some(gib) => reclaim_store::run(gib, cmd.left_max, cmd.seed),
            None => reclaim::run(&cmd.options()),
        },
        Command::Scan(cmd) => scan::run(&scan::Options {
            program: cmd.program,
            nodes: cmd.nodes,
            shards: cmd.shards,
            keys: cmd.keys,
            rate: cmd.rate,
            kills: cmd.kills,
            pause: Duration::from_secs(cmd.pause),
        }),
        Command::ScanReader(cmd) => scan::read(&ReaderOptions {
            seeds: cmd.seeds,
            per_second: cmd.per_second,
            stop_after: cmd.stop_after,
            stop_for: Duration::from_millis(cmd.stop_ms),
        }),
        Command::Reads(cmd) => reads::run(&cmd.options()),
        Command::Elastic(cmd) => elastic::run(&cmd.options()),
        Command::Steps(cmd) => steps::run(&cmd.options()),
        Command::Plan(cmd) => plan::run(&cmd.options()),
        Command::Hot(cmd) => hot::run(&cmd.options()),
        Command::Lost(cmd) => lost::run(&cmd.options()),
        Command::Restart(options) => coracle_jepsen_live::measure::restart::run(&options),
        Command::Security(cmd) => cmd.run(),
        Command::Restore(cmd) => cmd.run(),
        Command::Rot(cmd) => cmd.run_rot(),
        Command::Clients(options) => coracle_jepsen_live::measure::clients::run(&options),
        Command::Feed(test) => crate::feed::run(&test),
        Command::Upgrade(options) => coracle_jepsen_live::measure::upgrade::run(&options),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(why) => {
            eprintln!("coracle-jepsen: {why}");
            ExitCode::from(2)
        }
    }
}

fn log_histories(cmd: &LogHistories) -> bool {
    let sabotage = cmd.sabotage.map(|fault| match fault {
        Fault::AckBeforeSync => Mutant::AcknowledgesBeforeSync,
        Fault::LostVote => Mutant::ForgetsVotes,
        Fault::ForgottenTruncate => Mutant::ForgetsTruncations,
    });
    let (mut acknowledged, mut crashes) = (0, 0);
    for seed in cmd.from..cmd.from + cmd.count {
        match run_history(seed, sabotage) {
            Ok(report) => {
                acknowledged += report.acknowledged;
                crashes += report.crashes;
            }
            Err(why) => {
                println!("{why}");
                println!("again: coracle-jepsen log-histories --count 1 --from {seed}");
                println!("histories run: {}", seed - cmd.from + 1);
                return false;
            }
        }
    }
    let count = cmd.count;
    println!(
        "{count} histories, {acknowledged} acknowledged operations, {crashes} crashes: all passed"
    );
    true
}
