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
mod slow_disk;
mod memory_limit;
mod writes;
mod testbed;
mod report;
mod drill;
mod case;
mod cases;
mod quiet;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt};
use tokio::process::Command;

use super::cases::keep_logs;
use super::guard::Guard;
use super::{clock, shell, tools};
use case::{Case, Needs};
use inputs::Inputs;
use report::{Outcome, Report};

/// Cases at a time per core. A case mostly waits.
const JOBS_PER_CORE: usize = 2;
/// Delay between the starts of the first cases, because forming a cluster takes the most CPU.
const STAGGER: Duration = Duration::from_secs(3);
/// The value of `--case` for the quiet part.
const QUIET: &str = "quiet";

/// Options of the command.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Run only these cases, named as in the output
    #[arg(long, value_name = "CASE", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Number of cases at a time (default: two per core)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub jobs: Option<u16>,
    /// Load the unchanged rules, whose alerts wait up to 30 minutes each
    #[arg(long)]
    pub real_time: bool,
    /// Instead of faults, run load and rolling restarts for this long, such as 30m: no alert may
    /// fire, and the dashboard must have data
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    #[arg(conflicts_with_all = ["only", "jobs", "from"])]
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
    /// Internal: the process runs this one case for its parent
    #[arg(long, hide = true)]
    pub case: Option<String>,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

/// Runs the cases or the quiet part, and returns whether all passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    if opts.case.is_some() && !opts.inside {
        return Err(tools::enter());
    }
    let selected = cases::select(&opts.only)?;
    let (program, from) = (opts.program.clone(), opts.from.clone());
    let inputs = Inputs::find(program, from, opts.prometheus.clone(), opts.real_time)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("a runtime: {error}"))?;
    if let Some(name) = &opts.case {
        let report = runtime.block_on(run_inside(name, opts.quiet, &inputs))?;
        println!("{}", serde_json::to_string(&report).map_err(|error| error.to_string())?);
        return Ok(true);
    }
    tools::prepare(&[tools::NAMESPACES, tools::DISKS, tools::PACKETS, tools::CLOCKS])?;
    if opts.quiet.is_some() {
        let report = runtime.block_on(spawn(QUIET, "load and rolling restarts", opts, &inputs));
        return report::conclude(&[report]);
    }
    let reports = runtime.block_on(run_all(&selected, opts, &inputs));
    println!("\n{}", report::table(&reports));
    for (problem, why) in cases::UNPROVOKED {
        println!("{problem} has no case: {why}");
    }
    report::conclude(&reports)
}

/// Runs the cases, those that need the whole machine last and alone.
async fn run_all(cases: &[&'static Case], opts: &Options, inputs: &Inputs) -> Vec<Report> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = opts.jobs.map_or(cores * JOBS_PER_CORE, usize::from);
    let (heavy, light): (Vec<&Case>, Vec<&Case>) =
        cases.iter().copied().partition(|case| case.needs == Needs::WholeMachine);
    let light = stream::iter(light.into_iter().enumerate()).map(|(number, case)| async move {
        if number < jobs {
            tokio::time::sleep(STAGGER * number as u32).await;
        }
        spawn(case.name, case.about, opts, inputs).await
    });
    let mut reports: Vec<Report> = light.buffer_unordered(jobs).collect().await;
    for case in heavy {
        reports.push(spawn(case.name, case.about, opts, inputs).await);
    }
    reports.sort_by_key(|report| cases.iter().position(|case| case.name == report.name));
    reports
}

/// Runs one case in a child process, and prints its report.
async fn spawn(name: &str, about: &str, opts: &Options, inputs: &Inputs) -> Report {
    let began = Instant::now();
    let child = async {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(std::env::args_os().skip(1)).arg(format!("--case={name}"));
        if opts.prometheus.is_none() {
            // The child has no network for a download.
            command.arg("--prometheus").arg(&inputs.prometheus);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?.wait_with_output().await
    };
    let report = child.await.map_err(|error| error.to_string()).and_then(|ended| {
        let report = serde_json::from_slice::<Report>(&ended.stdout);
        report.map_err(|_| format!("its process ended without a report ({})", ended.status))
    });
    let report = report.unwrap_or_else(|why| Report::without_result(name, Outcome::NotTried, why));
    println!("{name}: {about} ({:.0} s)\n{}", began.elapsed().as_secs_f64(), report.details());
    report
}

/// Runs one case or the quiet part in this process, which must have its own namespaces.
async fn run_inside(
    name: &str,
    quiet: Option<Duration>,
    inputs: &Inputs,
) -> Result<Report, String> {
    tools::check_entered()?;
    shell::sh("ip link set lo up")?;
    let scratch = tempfile::Builder::new().prefix("coracle-doctor-").tempdir();
    let scratch = scratch.map_err(|error| format!("create a scratch directory: {error}"))?;
    let dir = scratch.path().join(name);
    // However this process exits, nothing remains except the logs of a failed case.
    let _guard = Guard::start(scratch.path(), &[slow_disk::folder(&dir)])?;
    // Clusters create their own temporary directories. No earlier override exists.
    let _ = tempfile::env::override_temp_dir(scratch.path());
    clock::isolate_shm(scratch.path())?;
    let report = run_in(&dir, name, quiet, inputs).await;
    let mut report =
        report.unwrap_or_else(|why| Report::without_result(name, Outcome::NotTried, why));
    if matches!(report.outcome, Outcome::Failed | Outcome::NotTried) {
        report.notes.push(format!("logs: {}", keep_logs(scratch).join(name).display()));
    }
    Ok(report)
}

async fn run_in(
    dir: &Path,
    name: &str,
    quiet: Option<Duration>,
    inputs: &Inputs,
) -> Result<Report, String> {
    std::fs::create_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    match quiet {
        Some(lasts) => quiet::run(name, dir, lasts, inputs).await,
        None => cases::find(name)?.perform(dir, inputs).await,
    }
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
