//! Defines the arguments, defaults and `--quick` sizes of the commands that test replica moves.

use std::path::PathBuf;
use std::time::Duration;

use coracle_jepsen_live::measure::checked_load::LoadShape;
use coracle_jepsen_live::measure::{elastic, hot, lost, plan, steps};

/// Default percentage of requests that are scans.
const SCANS: u32 = 4;

/// See [`Command::Elastic`](super::Command::Elastic).
#[derive(Debug, clap::Args)]
pub struct Elastic {
    /// Minimum duration (default: 20; with --quick one round)
    #[arg(long, value_name = "N")]
    pub minutes: Option<f64>,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 500)]
    pub rate: u32,
    /// Percentage of requests that are scans
    #[arg(long, value_name = "PERCENT", default_value_t = SCANS,
        value_parser = clap::value_parser!(u32).range(0..=100))]
    pub scans: u32,
    /// Number of keys (default: 20,000; with --quick 2,000)
    #[arg(long, value_name = "N")]
    pub keys: Option<u64>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 8)]
    pub shards: u32,
    /// Maximum p99 of a phase, as a multiple of the baseline's
    #[arg(long, value_name = "TIMES", default_value_t = 3.0)]
    pub p99_times: f64,
    /// Negative control: nodes stop without transferring leadership; the run must fail
    #[arg(long)]
    pub no_drain: bool,
    /// Print the N slowest requests of every phase with their attempts, at most 200 (default: 12,
    /// only for phases that are too slow)
    #[arg(long, value_name = "N")]
    pub slowest: Option<usize>,
    /// Run a small, short smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Elastic {
    pub(super) fn options(self) -> elastic::Options {
        let (minutes, keys, base, phase_min) =
            if self.quick { (0.0, 2_000, 15, 5) } else { (20.0, 20_000, 90, 20) };
        elastic::Options {
            program: self.program,
            nodes: self.nodes,
            shards: self.shards,
            duration: Duration::from_secs_f64(self.minutes.unwrap_or(minutes) * 60.0),
            base: Duration::from_secs(base),
            phase_min: Duration::from_secs(phase_min),
            shape: LoadShape {
                scans: self.scans,
                ..shape(self.rate, self.keys.unwrap_or(keys), self.seed)
            },
            p99_times: self.p99_times,
            slowest: self.slowest,
            no_drain: self.no_drain,
        }
    }
}

/// See [`Command::Steps`](super::Command::Steps).
#[derive(Debug, clap::Args)]
pub struct Steps {
    /// Test only this failpoint
    #[arg(long, value_name = "POINT")]
    pub point: Option<String>,
    /// Kill only the controller, not the source or the target
    #[arg(long)]
    pub quick: bool,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Steps {
    pub(super) fn options(self) -> steps::Options {
        use steps::Victim::{Controller, Source, Target};
        let victims = if self.quick { vec![Controller] } else { vec![Controller, Source, Target] };
        steps::Options { program: self.program, victims, only: self.point }
    }
}

/// See [`Command::Plan`](super::Command::Plan).
#[derive(Debug, clap::Args)]
pub struct PlanArgs {
    /// Data to write, in MiB (default: 64; with --quick 16)
    #[arg(long, value_name = "MIB")]
    pub mib: Option<u64>,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 6)]
    pub shards: u32,
    /// Maximum deviation of the bytes sent from the bytes planned
    #[arg(long, value_name = "PERCENT", default_value_t = 10.0)]
    pub off_max: f64,
    /// Run a small smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl PlanArgs {
    pub(super) fn options(self) -> plan::Options {
        let mib = self.mib.unwrap_or(if self.quick { 16 } else { 64 });
        plan::Options {
            program: self.program,
            shards: self.shards,
            bytes: mib << 20,
            value_bytes: 2_048,
            off_max: self.off_max,
            seed: self.seed,
        }
    }
}

/// See [`Command::Hot`](super::Command::Hot).
#[derive(Debug, clap::Args)]
pub struct Hot {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub shards: u32,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 500)]
    pub rate: u32,
    /// Deadline for splitting and spreading the hot shard, in seconds
    #[arg(long, value_name = "N", default_value_t = 300)]
    pub within: u64,
    /// Maximum share of the load that one node may serve afterwards
    #[arg(long, value_name = "PERCENT", default_value_t = 60.0)]
    pub share_max: f64,
    /// Keys per second that trigger an automatic split (default: a third of the hot shard's load)
    #[arg(long, value_name = "N")]
    pub split_load: Option<u64>,
    /// Extra server setting, as `key=value`; repeatable
    #[arg(long, value_name = "SETTING")]
    pub set: Vec<String>,
    /// Run a short smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Hot {
    pub(super) fn options(self) -> hot::Options {
        let window = if self.quick { 10 } else { 60 };
        hot::Options {
            program: self.program,
            nodes: self.nodes,
            shards: self.shards,
            settings: self.set,
            window: Duration::from_secs(window),
            // A third of the hot shard's load: its halves exceed this, its quarters do not.
            split_load: self.split_load.unwrap_or(u64::from(self.rate) * 8 / 10 / 3),
            within: Duration::from_secs(self.within),
            share_max: self.share_max,
            // Scans touch every shard and would mask the hot one.
            shape: LoadShape { scans: 0, ..shape(self.rate, 4_000, self.seed) },
        }
    }
}

/// See [`Command::Lost`](super::Command::Lost).
#[derive(Debug, clap::Args)]
pub struct Lost {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Number of shards (default: 16; with --quick 4)
    #[arg(long, value_name = "N")]
    pub shards: Option<u32>,
    /// Seconds for which a node may be unreachable before it counts as lost
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub grace: u64,
    /// Deadline for the repair after the grace period, in seconds
    #[arg(long, value_name = "N", default_value_t = 180)]
    pub within: u64,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub rate: u32,
    /// Number of keys (default: 20,000; with --quick 2,000)
    #[arg(long, value_name = "N")]
    pub keys: Option<u64>,
    /// Run a small smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Lost {
    pub(super) fn options(self) -> lost::Options {
        let (shards, keys) = if self.quick { (4, 2_000) } else { (16, 20_000) };
        lost::Options {
            program: self.program,
            nodes: self.nodes,
            shards: self.shards.unwrap_or(shards),
            grace: Duration::from_secs(self.grace),
            within: Duration::from_secs(self.within),
            shape: shape(self.rate, self.keys.unwrap_or(keys), self.seed),
        }
    }
}

fn shape(rate: u32, keys: u64, seed: u64) -> LoadShape {
    let deadline = Duration::from_secs(2);
    LoadShape { keys, value_bytes: 256, rate, scans: SCANS, increments: 0, deadline, seed }
}
