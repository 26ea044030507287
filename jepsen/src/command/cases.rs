//! Defines the arguments of the commands `disk`, `clocks` and `copies`.

use std::path::PathBuf;

use coracle_jepsen_live::chaos::{CaseOptions, Suite, run_cases};

/// Flag added when the command re-executes itself in private namespaces.
const INSIDE: &str = "--inside";

/// See [`Command::Disk`](super::Command::Disk) and the two commands after it.
#[derive(Debug, clap::Args)]
pub struct Cases {
    /// Run only these cases, named as in the output
    #[arg(long, value_name = "CASE", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Run only the most revealing cases; takes about a minute
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

impl Cases {
    pub(super) fn run(self, suite: Suite) -> Result<bool, String> {
        let Cases { only, quick, seed, program, inside } = self;
        run_cases(suite, CaseOptions { program, only, quick, seed }, inside, INSIDE)
    }
}
