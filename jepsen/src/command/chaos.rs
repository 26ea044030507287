//! Defines the arguments of the commands `run` and `table`.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use coracle_jepsen_live::chaos;
use coracle_storage_env::Mutant;

use crate::simulation;

/// Flag added when the command re-executes itself in private namespaces.
const INSIDE: &str = "--inside";

/// See [`Command::Run`](super::Command::Run).
#[derive(Debug, clap::Args)]
pub struct Run {
    /// Inject only these faults
    #[arg(long, value_name = "FAULT", value_parser = faults(), value_delimiter = ',')]
    pub only: Vec<String>,
    /// Injections per fault (default: 20; with --quick 2)
    #[arg(long, value_name = "N")]
    pub times: Option<u32>,
    /// Inject each fault twice; takes about five minutes
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Faults that may be skipped if this machine does not support them
    #[arg(long, value_name = "FAULT", value_parser = faults(), value_delimiter = ',')]
    pub allow_skip: Vec<String>,
    /// Directory for the journal, histories and disks (default: coracle-run-SEED)
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Resume the run in this directory, with its original options
    #[arg(long, value_name = "DIR", conflicts_with_all = ["only", "times", "quick", "dir"])]
    pub resume: Option<PathBuf>,
    /// Enable a deliberate bug in the servers (see `mutants`); the run must fail
    #[arg(long, value_name = "NAME", value_parser = simulation::parse_mutant)]
    pub mutant: Option<Mutant>,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

fn faults() -> PossibleValuesParser {
    PossibleValuesParser::new(chaos::names())
}

impl Run {
    pub(super) fn run(self) -> Result<bool, String> {
        let dir = self.dir.unwrap_or_else(|| format!("coracle-run-{}", self.seed).into());
        let settings = self.mutant.map(|mutant| format!("test.mutant={}", mutant.name()));
        let opts = chaos::Options {
            program: self.program,
            seed: self.seed,
            times: self.times.unwrap_or(if self.quick { 2 } else { 20 }),
            only: self.only,
            allow_skip: self.allow_skip,
            settings: settings.into_iter().collect(),
        };
        let start = match self.resume {
            Some(dir) => chaos::Start::Resume(dir),
            None => chaos::Start::New(opts, dir),
        };
        chaos::run(start, self.inside, INSIDE)
    }
}

/// See [`Command::Table`](super::Command::Table).
#[derive(Debug, clap::Args)]
pub struct Table {
    /// Directory of the run
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Output file
    #[arg(long, value_name = "FILE", default_value = "docs/failover.md")]
    pub out: PathBuf,
}
