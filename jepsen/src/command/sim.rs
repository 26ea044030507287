//! Implements the `sim` command: simulates one seed in detail, or sweeps many seeds and checks
//! their coverage.

mod coverage;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use coracle_jepsen_check::trace::Detail;

use crate::disaster::Disaster;
use crate::minimize;
use crate::simulation::{self, Options, Report, RunParams};
use crate::sweep::{self, REPORT_PREFIX, Sweep};

/// Time limit for minimizing the first failure of a sweep.
const SWEEP_SHRINK_MAX: Duration = Duration::from_secs(120);

/// Time limit for minimizing a single seed.
const SEED_SHRINK_MAX: Duration = Duration::from_secs(1_200);

/// See [`Command::Sim`](super::Command::Sim).
#[derive(Debug, clap::Args)]
pub struct Sim {
    /// Run one seed, in this process
    #[arg(long, value_name = "SEED", conflicts_with = "seeds")]
    pub seed: Option<u64>,
    /// Number of seeds
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub seeds: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub from: u64,
    /// Size and faults of a run.
    #[command(flatten)]
    pub params: RunParams,
    /// Parallel processes (default: one per core)
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// Fail if a situation or failpoint is never reached; always on from 1,000 seeds
    #[arg(long)]
    pub all_situations: bool,
    /// With --seed: search for the smallest run with the same violation
    #[arg(long, requires = "seed")]
    pub shrink: bool,
    /// With --seed: print the events
    #[arg(long)]
    pub trace: bool,
    /// With --seed: print every delivered message as well
    #[arg(long)]
    pub messages: bool,
    /// With --seed: print the nodes' logs, for example info,coracle_raft=debug
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// With --seed: write the history, one JSON object per line
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
    /// With --seed: print a machine-readable report
    #[arg(long, hide = true)]
    pub report: bool,
}

pub(super) fn run(sim: &Sim) -> Result<bool, String> {
    // A sweep must refuse here, or it would take its seeds' refusals for violations.
    if let Some(mutant) = sim.params.mutant
        && !mutant.enable()
    {
        return Err("release builds have no mutants: build without --release".to_owned());
    }
    match sim.seed {
        Some(seed) if sim.shrink => shrink(seed, sim),
        Some(seed) => one_seed(seed, sim),
        None => many_seeds(sim),
    }
}

fn one_seed(seed: u64, sim: &Sim) -> Result<bool, String> {
    init_logging(sim.log.as_deref());
    let detail = match (sim.messages, sim.trace) {
        (true, _) => Detail::Messages,
        (false, true) => Detail::Events,
        (false, false) => Detail::Silent,
    };
    let options = Options { params: sim.params.clone(), detail, history: sim.history.clone() };
    let report = simulation::run(seed, &options);
    if sim.report {
        let json = serde_json::to_string(&report).expect("a report is serializable");
        println!("{REPORT_PREFIX}{json}");
    } else {
        println!("{}", sweep::line(&report));
        let faults = report.faults.iter().map(|(kind, times)| format!("{kind} {times}"));
        println!("faults: {}", faults.collect::<Vec<_>>().join(", "));
        let reached = report.situations.iter().map(|(name, times)| format!("{name} {times}"));
        println!("reached: {}", reached.collect::<Vec<_>>().join(", "));
        report.violations.iter().for_each(|violation| println!("  {violation}"));
    }
    Ok(report.violations.is_empty())
}

/// Initialises logging on a separate thread that always draws its hash seeds. Drawing them on this
/// thread, or only when logging, would make a logged run diverge.
fn init_logging(filter: Option<&str>) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _draws_seeds = std::hash::RandomState::new();
            if let Some(filter) = filter {
                let log = tracing_subscriber::fmt().with_env_filter(filter);
                log.without_time().with_ansi(false).init();
            }
        });
    });
}

/// Returns whether a run is a negative control, of which one failure shows all that is needed.
fn is_control(params: &RunParams) -> bool {
    params.mutant.is_some() || params.lying_disks
}

/// Prepares a sweep, which runs each seed in its own process.
fn sweep_of(sim: &Sim) -> Sweep {
    let (from, seeds) = (sim.from, sim.seeds);
    let jobs = sim.jobs.unwrap_or_else(cores);
    let (until_failure, params) = (is_control(&sim.params), sim.params.clone());
    Sweep { from, seeds, jobs, until_failure, params }
}

fn shrink(seed: u64, sim: &Sim) -> Result<bool, String> {
    let report = sweep::run_seed(seed, &sim.params)?;
    println!("{}", sweep::line(&report));
    if report.violations.is_empty() {
        return Ok(true);
    }
    minimize_failure(&sim.params, &report, SEED_SHRINK_MAX);
    Ok(false)
}

fn minimize_failure(params: &RunParams, failed: &Report, within: Duration) {
    let seed = failed.seed;
    let until = Instant::now() + within;
    // A smaller run that cannot start is skipped, like one that passes.
    let run = |params: &RunParams| sweep::run_seed(seed, params).unwrap_or_default();
    let smaller = minimize::minimize(params, failed, until, run);
    println!("seed {seed} violates: {}", minimize::rule_of(&failed.violations[0]));
    println!("smallest failing run of {} tried:", smaller.tries + 1);
    println!("  {}", sweep::reproduction(seed, &smaller.params));
}

fn many_seeds(sim: &Sim) -> Result<bool, String> {
    let summary = sweep_of(sim).run(|report| {
        println!("{}", sweep::line(report));
        for violation in &report.violations {
            println!("  {violation}");
        }
        if !report.violations.is_empty() {
            println!("  again: {}", sweep::reproduction(report.seed, &sim.params));
        }
    })?;
    println!("{}", summary.situations());
    println!("{}", summary.failpoints());
    println!("{}", summary.text());
    let failed = summary.reports.values().find(|report| !report.violations.is_empty());
    let is_control = is_control(&sim.params);
    // These runs have a fixed size.
    let is_composed = sim.params.disaster == Some(Disaster::Composed);
    let RunParams { regions, claims, rings, scaling, .. } = sim.params;
    let can_shrink = !(regions || claims || rings || scaling.is_some() || is_composed);
    if let Some(failed) = failed.filter(|_| can_shrink && !is_control) {
        minimize_failure(&sim.params, failed, SWEEP_SHRINK_MAX);
    }
    // A negative control must fail by a violation.
    let gaps = match is_control {
        true => Vec::new(),
        false => coverage::gaps(&summary, &sim.params, sim.all_situations),
    };
    gaps.iter().for_each(|gap| println!("{gap}"));
    Ok(failed.is_none() && gaps.is_empty())
}

/// Returns the default number of parallel processes.
pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
