//! Tests persistent node problems in the commands `disk` and `copies`: a full disk, and a copied
//! data directory. Each case has its own cluster and checked load.
//!
//! Both suites need root. `disk` and one case of `copies` also need loop devices. A failed case
//! keeps its logs and histories, and prints their directory.

mod status;
mod supervised;
mod disk;
mod copies;

use std::path::Path;

use super::isolation;
use crate::case::{self, Selection};
use crate::cluster::operator::Operator;
use crate::machines::tools;
use crate::testbed::binary;
use crate::testbed::servers::Servers;

/// A suite of cases; one per command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Suite {
    /// Full disks.
    Disk,
    /// Copied data directories.
    Copies,
}

/// Options for running a suite.
#[derive(Clone, Debug, clap::Args)]
pub struct CaseOptions {
    /// The cases to run.
    #[command(flatten)]
    pub selection: Selection,
    /// Run only the most revealing cases; takes about a minute
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

/// Runs the cases and returns whether all passed.
pub fn run_cases(suite: Suite, opts: CaseOptions) -> Result<bool, String> {
    let all = match suite {
        Suite::Disk => disk::CASES,
        Suite::Copies => copies::CASES,
    };
    let selected = case::select(&Vec::from_iter(all), &opts.selection.only, opts.quick)?;
    if opts.selection.list {
        case::list(&selected);
        return Ok(true);
    }
    let program = binary(opts.servers.program.clone())?;
    if let Some(name) = &opts.selection.case {
        let steps = &case::find(&selected, name)?.steps;
        return isolation::run_case(name, opts.inside, async |dir: &Path| {
            steps.perform(Operator::new(&program, dir), opts.seed, &opts.servers.set).await
        });
    }
    tools::prepare(&[tools::NAMESPACES, tools::DISKS])?;
    case::run_all(&selected, 1, &[])
}
