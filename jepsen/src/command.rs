//! Defines and dispatches the harness's commands. The exit code is 0 if all checks pass, 1 if one
//! fails, and 2 if the test could not run.

mod sim;
mod mutants;
mod soak;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use coracle_jepsen_check::{agreement, export, replay};
use coracle_jepsen_live::chaos::{self, CaseOptions, Suite, doctor};
use coracle_jepsen_live::scenario::{
    application, backup, clients, elastic, everything, exactly_once, failover, grow, hot, plan,
    reads, reclaim, recover, regions, restart, saturation, security, slow, standby, steps, traces,
    transactions, upgrade,
};
use coracle_storage::log::testing::run_history;
use coracle_storage_env::Mutant;

pub use mutants::Mutants;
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
    /// Runs your own test against a local cluster while faults strike it; needs no root
    #[command(after_help = "Examples:\n  \
        coracle-jepsen test -- pytest tests/integration\n  \
        coracle-jepsen test --faults kill,lost-answers --seed 7 -- go test -count=1 ./...\n\n\
        The exit code is 0 if the command passes, 1 if it fails, and 2 without a verdict.")]
    Test(application::Options),
    /// Simulates whole clusters in one thread, with faults determined by a seed
    #[command(after_help = "Examples:\n  \
        coracle-jepsen sim --seeds 1000\n  \
        coracle-jepsen sim --slow --seeds 100\n  \
        coracle-jepsen sim --disaster backup --seeds 100\n  \
        coracle-jepsen sim --transactions --seconds 8 --seeds 1000\n  \
        coracle-jepsen sim --regions --seeds 1000\n  \
        coracle-jepsen sim --seed 17 --trace")]
    Sim(Sim),
    /// Simulates with one deliberate bug at a time; each must be detected
    #[command(after_help = "Examples:\n  \
        coracle-jepsen mutants\n  \
        coracle-jepsen mutants --only forgets-votes --seeds 50")]
    Mutants(Mutants),
    /// Runs a quick form of every test here, and prints a table of verdicts; requires root
    #[command(after_help = "Examples:\n  \
        ./x soak\n  \
        ./x soak restore hot")]
    Soak(Soak),
    /// Rechecks a history file, or all histories in the directory of a run
    #[command(visible_alias = "replay")]
    Check(Check),
    /// Prints the append.jsonl of `transactions --dir` as EDN, for Elle's model list-append
    Export {
        /// The history
        #[arg(value_name = "FILE")]
        history: PathBuf,
    },
    /// Compares the checker of transactions with Porcupine, which it builds with cargo
    Agreement {
        /// Number of short histories
        #[arg(long, value_name = "N", default_value_t = 20_000)]
        count: u64,
    },
    /// Real processes: all workloads under every fault this machine supports; requires root
    #[command(after_help = "Examples:\n  \
         coracle-jepsen run                        # 25 minutes; --quick: about 5\n  \
         coracle-jepsen run --only stall --times 5\n  \
         coracle-jepsen run --resume coracle-run-1")]
    Run(chaos::Options),
    /// Real processes: full, filling and undersized disks; requires root
    Disk(CaseOptions),
    /// Real processes: restored, cloned and moved data directories; requires root
    Copies(CaseOptions),
    /// Real processes: each fault is diagnosed, alerted and mended; requires root
    #[command(after_help = "Examples:\n  \
        coracle-jepsen doctor --from old/coracle\n  \
        coracle-jepsen doctor --only killed,disk-full --real-time\n  \
        coracle-jepsen doctor --quiet 30m")]
    Doctor(doctor::Options),
    /// Prints the table of downtime per fault from the results of a run
    Table(chaos::TableOptions),
    /// Checks random crash histories of the shared log against a model
    LogHistories(LogHistories),
    /// Checks deltas of the shard map with 10 to 500 nodes, and counts what the controller costs
    Scale(crate::scale::Options),
    /// Real processes: repeatedly kills the leader of a shard under load
    Failover(failover::Options),
    /// Real processes: checks that maximum load causes no election
    Saturation(saturation::Options),
    /// Real processes: slow disks, links, processors and readers stop nothing; requires root
    #[command(after_help = "Examples:\n  \
        coracle-jepsen slow\n  \
        coracle-jepsen slow --only syncs,hung-store --dir logs")]
    Slow(slow::Options),
    /// Real processes: concurrent increments with lost responses, duplicates and leader changes
    ExactlyOnce(exactly_once::Options),
    /// Real processes: checks that expired and overwritten data is reclaimed and never reappears
    Reclaim(reclaim::Options),
    /// Real processes: session and bounded reads with a lagging follower, and their throughput
    Reads(reads::Options),
    /// Real processes: checks that no request fails while nodes join, leave and restart
    Elastic(elastic::Options),
    /// Real processes: grows, repairs and shrinks a cluster with full disks (needs root)
    Grow(grow::Options),
    /// Real processes: kills each participant of a move between any two of its steps
    Steps(steps::Options),
    /// Real processes: compares a rebalance plan with its execution
    Plan(plan::Options),
    /// Real processes: checks that a hot shard is split and spread automatically
    Hot(hot::Options),
    /// Real processes: two nodes are lost under load; `recover` must keep what the survivors hold
    Recover(recover::Options),
    /// Real processes: a switchover to a standby and a failover, under the load of one client
    Standby(standby::Options),
    /// Real processes: rolling restarts at new addresses
    Restart(restart::Options),
    /// Real processes: migration to TLS, rotation of credentials, rate limits and forgetting
    #[command(after_help = "Examples:\n  \
        coracle-jepsen security --quick\n  \
        coracle-jepsen security --only rotation --only limits --dir logs")]
    Security(security::Options),
    /// Real processes: a backup under faults, all disks wiped, and restores against a ledger
    #[command(after_help = "Examples:\n  \
        coracle-jepsen restore       # needs SeaweedFS: weed on the PATH, or --weed\n  \
        coracle-jepsen restore --quick --bucket folder --dir logs\n  \
        coracle-jepsen restore --size 5120")]
    Restore(backup::Options),
    /// Real processes: all features at once, while nodes leave, restart and are all lost
    Everything(everything::Options),
    /// Real processes: hours of light load and faults; memory, disk and latency must level off
    Endure(everything::endure::Options),
    /// Real processes: the clients follow their rules, conform, and stay exact as leaders die
    Clients(clients::Options),
    /// Real processes: transactions from Rust, Python and Node.js while nodes are killed
    Transactions(transactions::Options),
    /// Real processes: three distant regions; one is killed, one cut off, and the home moves
    #[command(after_help = "Examples:\n  \
        coracle-jepsen regions --old ../old/target/debug/coracle\n  \
        coracle-jepsen regions --quick --round-trip-ms 70 --dir logs")]
    Regions(regions::Options),
    /// Real processes: span trees from each language reach a collector, through a failover
    Traces(traces::Options),
    /// The change feed: a reader that stops
    #[command(subcommand)]
    Feed(crate::feed::Test),
    /// Real processes: the previous release can come back until `upgrade finalize`, and not after
    #[command(after_help = "Examples:\n  \
        git worktree add ../old fb94c7a7      # release 0.6.0\n  \
        (cd ../old && cargo build --locked -p coracle-cli --target-dir target)\n  \
        coracle-jepsen upgrade --old ../old/target/debug/coracle")]
    Upgrade(upgrade::Options),
}

/// See [`Command::Check`].
#[derive(Debug, clap::Args)]
pub struct Check {
    /// A history file from `sim --history` or your own client, or the directory of a `run`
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

/// Runs a command.
pub fn run(args: Args) -> ExitCode {
    let passed = match args.command {
        Command::Test(cmd) => application::run(&cmd),
        Command::Sim(cmd) => sim::run(&cmd),
        Command::Mutants(cmd) => mutants::run(&cmd),
        Command::Soak(cmd) => cmd.run(),
        Command::Check(cmd) if cmd.history.is_dir() => chaos::replay(&cmd.history),
        Command::Check(cmd) => replay::check(&cmd.history, cmd.html.as_deref()),
        Command::Export { history } => export::print(&history).map(|()| true),
        Command::Agreement { count } => tempfile::tempfile()
            .map_err(|error| format!("create a scratch file: {error}"))
            .and_then(|scratch| agreement::run(count, scratch)),
        Command::Run(cmd) => chaos::run(cmd),
        Command::Disk(cmd) => chaos::run_cases(Suite::Disk, cmd),
        Command::Copies(cmd) => chaos::run_cases(Suite::Copies, cmd),
        Command::Doctor(cmd) => doctor::run(&cmd),
        Command::Table(cmd) => chaos::table(&cmd.dir, cmd.out.as_deref()),
        Command::LogHistories(histories) => Ok(log_histories(&histories)),
        Command::Scale(cmd) => crate::scale::run(&cmd),
        Command::Failover(cmd) => failover::run(&cmd),
        Command::Saturation(cmd) => saturation::run(&cmd),
        Command::Slow(cmd) => slow::run(&cmd),
        Command::ExactlyOnce(cmd) => exactly_once::run(&cmd),
        Command::Reclaim(cmd) => reclaim::run(&cmd),
        Command::Reads(cmd) => reads::run(&cmd),
        Command::Elastic(cmd) => elastic::run(&cmd),
        Command::Grow(cmd) => grow::run(&cmd),
        Command::Steps(cmd) => steps::run(&cmd),
        Command::Plan(cmd) => plan::run(&cmd),
        Command::Hot(cmd) => hot::run(&cmd),
        Command::Recover(cmd) => recover::run(&cmd),
        Command::Standby(cmd) => standby::run(&cmd),
        Command::Restart(cmd) => restart::run(&cmd),
        Command::Security(cmd) => security::run(&cmd),
        Command::Restore(cmd) => backup::run(&cmd),
        Command::Everything(cmd) => everything::run(&cmd),
        Command::Endure(cmd) => everything::endure::run(&cmd),
        Command::Clients(cmd) => clients::run(&cmd),
        Command::Transactions(cmd) => transactions::run(&cmd),
        Command::Regions(cmd) => regions::run(&cmd),
        Command::Traces(cmd) => traces::run(&cmd),
        Command::Feed(test) => crate::feed::run(&test),
        Command::Upgrade(cmd) => upgrade::run(&cmd),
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
