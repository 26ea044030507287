//! Tests persistent node problems: a full disk, a wrong clock, a copied data directory. Sets up the
//! namespaces, runs the cases and prints the verdict for the commands `disk`, `clocks` and
//! `copies`. Each case has its own cluster and checked load.
//!
//! All suites need root. `disk` and one case of `copies` also need loop devices, and `clocks` needs
//! libfaketime. A failed run keeps its logs and histories, and prints their directory.

mod case;
mod status;
mod scenario;
mod disk;
mod clocks;
mod copies;

use std::path::{Path, PathBuf};
use std::time::Instant;

use super::guard::Guard;
use super::{clock, shell, tools};
use crate::cluster::process;
use case::{Case, CaseContext, CaseError, CaseReport};

/// Maximum number of violations printed per case.
const PRINTED_MAX: usize = 12;

/// A suite of cases; one per command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Suite {
    /// Full disks.
    Disk,
    /// Wrong clocks.
    Clocks,
    /// Copied data directories.
    Copies,
}

/// Options for running a suite.
#[derive(Clone, Debug, clap::Args)]
pub struct CaseOptions {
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

impl Suite {
    fn name(self) -> &'static str {
        match self {
            Suite::Disk => "disk",
            Suite::Clocks => "clocks",
            Suite::Copies => "copies",
        }
    }

    fn cases(self) -> &'static [Case] {
        match self {
            Suite::Disk => disk::CASES,
            Suite::Clocks => clocks::CASES,
            Suite::Copies => copies::CASES,
        }
    }

    fn needs(self) -> &'static [&'static [tools::Program]] {
        match self {
            Suite::Disk => &[tools::NAMESPACES, tools::DISKS],
            Suite::Clocks => &[tools::NAMESPACES, tools::CLOCKS],
            Suite::Copies => &[tools::NAMESPACES, tools::DISKS],
        }
    }

    /// Returns the selected cases, or an error for an unknown name.
    fn select(self, opts: &CaseOptions) -> Result<Vec<&'static Case>, String> {
        let (all, only) = (self.cases(), &opts.only);
        if let Some(other) = only.iter().find(|name| all.iter().all(|case| case.name != **name)) {
            let names: Vec<&str> = all.iter().map(|case| case.name).collect();
            return Err(format!("unknown case {other}; available: {}", names.join(", ")));
        }
        let is_wanted = |case: &&Case| match only.is_empty() {
            true => case.is_quick || !opts.quick,
            false => only.iter().any(|name| name == case.name),
        };
        Ok(all.iter().filter(is_wanted).collect())
    }
}

/// Runs the cases and returns whether all passed. Unless `inside` is set, re-executes this program
/// in private namespaces.
pub fn run_cases(suite: Suite, opts: CaseOptions) -> Result<bool, String> {
    let cases = suite.select(&opts)?;
    let program = process::server_binary(opts.program)?;
    if !opts.inside {
        tools::prepare(suite.needs())?;
        return Err(tools::enter());
    }
    tools::check_entered()?;
    shell::sh("ip link set lo up")?;
    let prefix = format!("coracle-{}-", suite.name());
    let scratch = tempfile::Builder::new().prefix(&prefix).tempdir();
    let scratch = scratch.map_err(|error| format!("create a scratch directory: {error}"))?;
    // However this process exits, nothing remains except the logs of failed cases.
    let _guard = Guard::for_scratch(scratch.path())?;
    // Clusters create their own temporary directories. No earlier override exists.
    let _ = tempfile::env::override_temp_dir(scratch.path());
    clock::isolate_shm(scratch.path())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("a runtime: {error}"))?;
    let (mut wrong, mut untried) = (0, Vec::new());
    for case in cases {
        let began = Instant::now();
        println!("{}: {}", case.name, case.about);
        let dir = scratch.path().join(case.name);
        std::fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let ctx = CaseContext { dir: dir.clone(), program: program.clone(), seed: opts.seed };
        let report = match runtime.block_on((case.run)(ctx)) {
            Ok(report) => report,
            Err(CaseError::Violation(why)) => {
                CaseReport { wrong: vec![why], ..CaseReport::default() }
            }
            Err(CaseError::Inconclusive(why)) => {
                println!("  NOT TRIED: {why}");
                untried.push(case.name);
                continue;
            }
        };
        print_report(&report, began.elapsed().as_secs_f64());
        wrong += report.wrong.len();
        if report.wrong.is_empty() {
            // Fails if the directory is already gone.
            let _ = std::fs::remove_dir_all(&dir);
        }
    }
    if wrong == 0 && untried.is_empty() {
        println!("PASS");
        return Ok(true);
    }
    let kept = keep_logs(scratch);
    match wrong {
        0 => Err(format!("not tried: {} ({}: logs)", untried.join(", "), kept.display())),
        _ => {
            println!("FAIL ({}: logs and histories)", kept.display());
            Ok(false)
        }
    }
}

fn print_report(report: &CaseReport, took: f64) {
    report.notes.iter().for_each(|line| println!("  {line}"));
    let CaseReport { operations, wrong, .. } = report;
    println!("  {operations} operations checked, {} wrong; {took:.0} s", wrong.len());
    wrong.iter().take(PRINTED_MAX).for_each(|line| println!("  WRONG: {line}"));
}

/// Keeps logs and histories and removes everything else.
pub(super) fn keep_logs(scratch: tempfile::TempDir) -> PathBuf {
    let dir = scratch.keep();
    let is_kept =
        |path: &Path| path.extension().is_some_and(|ending| ending == "log" || ending == "jsonl");
    for case in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
        for entry in std::fs::read_dir(case.path()).into_iter().flatten().flatten() {
            let path = entry.path();
            // Cleanup is best effort.
            let _ = match path.is_dir() {
                true => std::fs::remove_dir_all(&path),
                false if is_kept(&path) => Ok(()),
                false => std::fs::remove_file(&path),
            };
        }
    }
    dir
}
