//! Tests the diagnosis against real faults. For each case, `coracle doctor` must be clean before,
//! list the cause first within 30 s, and exit with 0 after the remedy. Meanwhile the runbook's
//! commands must work, and the alert must fire in a real Prometheus, even if leaders change.
//!
//! `drill` has these steps and `cases` the faults. Each case runs in a child process with its own
//! namespaces, cluster and Prometheus. `quiet` tests the opposite: a healthy cluster raises no
//! alert. A failed case keeps its logs and `commands.log`, and prints their directory.

mod inputs;
mod verdict;
mod runbook;
mod prometheus;
mod writes;
mod testbed;
mod drill;
mod steps;
mod cases;
mod quiet;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::isolation;
use crate::case::{self, Case, Selection};
use crate::machines::tools;
use inputs::Inputs;

/// Cases at a time per core. A case mostly waits.
const JOBS_PER_CORE: usize = 2;
/// The only case of `--quiet`.
const QUIET: Case<()> = Case::new("quiet", "load and rolling restarts", ());

/// Options of the command.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The cases to run.
    #[command(flatten)]
    pub selection: Selection,
    /// Number of cases at a time (default: two per core)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub jobs: Option<u16>,
    /// Load the unchanged rules, whose alerts wait up to 30 minutes each
    #[arg(long)]
    pub real_time: bool,
    /// Instead of faults, run load and rolling restarts for this long, such as 30m: no alert may
    /// fire, and the dashboard must have data
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    #[arg(conflicts_with_all = ["only", "list", "jobs", "from"])]
    pub quiet: Option<Duration>,
    /// Binary of the release before, for the case old-release (default: skip that case)
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// Prometheus binary (default: the one from deploy/tool)
    #[arg(long, value_name = "FILE")]
    pub prometheus: Option<PathBuf>,
    /// Binary of the servers and the commands (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

/// Runs the cases or the quiet part, and returns whether all passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let all: Vec<_> = cases::all().collect();
    let selected = case::select(&all, &opts.selection.only, false)?;
    if opts.selection.list {
        case::list(&selected);
        return Ok(true);
    }
    let (program, from) = (opts.program.clone(), opts.from.clone());
    let inputs = Inputs::find(program, from, opts.prometheus.clone(), opts.real_time)?;
    if let Some(name) = &opts.selection.case {
        return isolation::run_case(name, opts.inside, async |dir: &Path| match opts.quiet {
            Some(lasts) => quiet::run(dir, lasts, &inputs).await,
            None => case::find(&all, name)?.steps.perform(dir, &inputs).await,
        });
    }
    tools::prepare(&[tools::NAMESPACES, tools::DISKS, tools::PACKETS, tools::CLOCKS])?;
    let mut arguments: Vec<&OsStr> = Vec::new();
    if opts.prometheus.is_none() {
        // A case's process has no network for a download.
        arguments.extend([OsStr::new("--prometheus"), inputs.prometheus.as_os_str()]);
    }
    if opts.quiet.is_some() {
        return case::run_all(&[&QUIET], 1, &arguments);
    }
    for (problem, why) in cases::UNPROVOKED {
        println!("{problem} has no case: {why}");
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    case::run_all(&selected, opts.jobs.map_or(cores * JOBS_PER_CORE, usize::from), &arguments)
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let in_unit = |(unit, seconds): (char, u64)| {
        let number: u32 = text.strip_suffix(unit)?.parse().ok()?;
        Some(Duration::from_secs(u64::from(number) * seconds))
    };
    let time = [('s', 1), ('m', 60), ('h', 3_600)].into_iter().find_map(in_unit);
    time.ok_or_else(|| "use a whole number with s, m or h, such as 30m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_unit() {
        assert_eq!(parse_time("30m"), Ok(Duration::from_secs(1_800)));
        assert!(["30", "m", "-1s", "1d"].iter().all(|text| parse_time(text).is_err()));
    }
}
