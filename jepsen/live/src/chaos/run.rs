//! Runs or resumes a campaign: repeats test runs until every fault has been injected often enough,
//! then prints the verdict.
//!
//! A fault that the machine does not support is *skipped*; one that may not have taken effect is
//! *indeterminate*. Both fail the campaign unless `--allow-skip` names the fault. An interruption
//! loses at most the current test run.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;
use coracle_storage_env::Mutant;

use super::fault::{FaultKind, KINDS, names};
use super::journal::{self, Contents, InjectionStatus, Journal, Line, Opened};
use super::table;
use super::target::NODES;
use super::test_run::{self, Campaign};
use crate::machines::clock::{self, FakeClock};
use crate::machines::net::TestNet;
use crate::machines::{Hardware, shell, tools};
use crate::testbed::{binary, block_on};

/// Disk size: three times a node's data in one test run.
const DISK_BYTES: u64 = 1 << 30;
/// The only fault that needs libfaketime.
const CLOCK: &str = "clock";
/// Injections per fault in one test run: enough for a fault to meet the aftermath of the others,
/// few enough that an interruption loses little.
const PER_TEST_RUN: u32 = 2;

/// Options of a campaign.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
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
    #[arg(long, value_name = "NAME")]
    pub mutant: Option<Mutant>,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Internal: the process is already in private namespaces
    #[arg(long, hide = true)]
    pub inside: bool,
}

fn faults() -> PossibleValuesParser {
    PossibleValuesParser::new(names())
}

/// Runs a campaign and returns whether it passed. Unless `inside` is set, re-executes this program
/// in private namespaces.
pub fn run(opts: Options) -> Result<bool, String> {
    let inside = opts.inside;
    let (dir, opened) = match opts.resume.clone() {
        Some(dir) => {
            let opened = journal::read(&dir)?.opened;
            (dir, opened)
        }
        None => {
            let dir = opts.dir.clone();
            let dir = dir.unwrap_or_else(|| format!("coracle-run-{}", opts.seed).into());
            if journal::read(&dir).is_ok() {
                let dir = dir.display();
                return Err(format!("{dir} already holds a run: use --resume or another --dir"));
            }
            (dir, open(opts))
        }
    };
    let wants_clocks = opened.faults.iter().any(|name| name == CLOCK);
    let clock_tools = if wants_clocks { tools::CLOCKS } else { &[] };
    tools::enter(inside, &[tools::NAMESPACES, tools::DISKS, tools::PACKETS, clock_tools])?;
    std::fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let dir = dir.canonicalize().map_err(|error| format!("{}: {error}", dir.display()))?;
    clock::isolate_shm(&dir)?;
    // Before the journal exists, so that a refused run can be repeated in the same directory.
    let has_clocks = wants_clocks && can_shift_clocks(&opened, &dir)?;
    Journal::open(&dir)?.write(&Line::Opened(opened))?;
    let hardware = Hardware {
        net: Some(TestNet::build(NODES)?),
        disk_bytes: Some(DISK_BYTES),
        is_disk_optional: true,
        clock_s: has_clocks.then_some(0),
        ..Hardware::default()
    };
    block_on(run_campaign(&dir, hardware))?;
    let contents = journal::read(&dir)?;
    println!("\n{}", table::summary(&contents));
    let failures = failures(&contents);
    failures.iter().for_each(|line| println!("{line}"));
    println!("{} ({})", if failures.is_empty() { "PASS" } else { "FAIL" }, dir.display());
    Ok(failures.is_empty())
}

/// Returns whether the nodes can have clocks of their own. Fails if they cannot, unless the fault
/// may be skipped.
fn can_shift_clocks(opened: &Opened, dir: &Path) -> Result<bool, String> {
    let (program, file) = (binary(opened.program.clone())?, dir.join("trial.clock"));
    let tried = FakeClock::make(file.clone(), 0).and_then(|clock| clock.check_runs(&program));
    // The file exists only if the library does.
    let _ = std::fs::remove_file(file);
    match tried {
        Ok(()) => Ok(true),
        Err(why) if opened.allow_skip.iter().any(|name| name == CLOCK) => {
            println!("skipping the fault {CLOCK}: {why}");
            Ok(false)
        }
        Err(why) => Err(format!("{why}\nTo inject the other faults, add --allow-skip {CLOCK}")),
    }
}

fn open(opts: Options) -> Opened {
    let Options { program, seed, only, allow_skip, .. } = opts;
    let times = opts.times.unwrap_or(if opts.quick { 2 } else { 20 });
    let settings = Vec::from_iter(opts.mutant.map(|it| format!("test.mutant={}", it.name())));
    let wanted = |kind: &&FaultKind| only.is_empty() || only.iter().any(|name| name == kind.name);
    let faults = KINDS.iter().filter(wanted).map(|kind| kind.name.to_owned()).collect();
    let (machine, date) = (machine(), shell::sh("date -u +%F").unwrap_or_default());
    let date = date.trim().to_owned();
    Opened { program, seed, times, faults, allow_skip, settings, machine, date }
}

/// Describes the core count, CPU model and kernel.
fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
    let kernel = shell::sh("uname -sr").unwrap_or_default();
    format!("{cores} cores ({}), {}", model.unwrap_or("unknown"), kernel.trim())
}

async fn run_campaign(dir: &Path, hardware: Hardware) -> Result<(), String> {
    let (began, mut journal) = (Instant::now(), Journal::open(dir)?);
    let mut contents = journal::read(dir)?;
    println!("{}; seed {}, in {}", contents.opened.machine, contents.opened.seed, dir.display());
    let mut chapter = contents.closed.last().map_or(0, |last| last.chapter + 1);
    loop {
        let next_faults = next_faults(&contents);
        if next_faults.is_empty() {
            return Ok(());
        }
        let opened = &contents.opened;
        let mut campaign = Campaign { dir, hardware, opened, journal: &mut journal };
        let closed = test_run::run(&mut campaign, chapter, &next_faults).await?;
        let minutes = began.elapsed().as_secs_f64() / Duration::from_secs(60).as_secs_f64();
        println!(
            "chapter {chapter}: {} operations checked, {} wrong; {minutes:.1} min so far",
            closed.operations,
            closed.findings.len()
        );
        closed.findings.iter().take(20).for_each(|finding| println!("    WRONG: {finding}"));
        // Stop after an aborted test run, or the same failure would repeat forever.
        let is_cut_short = closed.is_cut_short;
        journal.write(&Line::Closed(closed))?;
        if is_cut_short {
            return Ok(());
        }
        contents = journal::read(dir)?;
        chapter += 1;
    }
}

/// Returns the faults for the next test run: those with too few injections, shortest first.
/// Unsupported faults are still attempted, and count like the others. Indeterminate injections are
/// repeated, with at most 25 % extra attempts.
fn next_faults(contents: &Contents) -> Vec<&'static FaultKind> {
    let left = |kind: &FaultKind| {
        let wanted = contents.opened.faults.iter().any(|name| name == kind.name);
        let rounds = || contents.rounds.iter().filter(|round| round.fault == kind.name);
        let done =
            rounds().filter(|round| round.struck != InjectionStatus::Indeterminate).count() as u32;
        let (times, tried) = (contents.opened.times, rounds().count() as u32);
        let left =
            times.saturating_sub(done).min((times + times.div_ceil(4)).saturating_sub(tried));
        if wanted { left.min(PER_TEST_RUN) } else { 0 }
    };
    (0..PER_TEST_RUN).flat_map(|turn| KINDS.iter().filter(move |kind| left(kind) > turn)).collect()
}

/// Lists the reasons why a campaign failed.
fn failures(contents: &Contents) -> Vec<String> {
    let mut failures = Vec::new();
    for closed in &contents.closed {
        let count = closed.findings.len();
        if count > 0 {
            failures.push(format!("chapter {}: {count} findings", closed.chapter));
        }
    }
    let allowed = |name: &String| contents.opened.allow_skip.contains(name);
    for name in contents.opened.faults.iter().filter(|name| !allowed(name)) {
        let of = |struck: InjectionStatus| {
            let rounds = contents.rounds.iter().filter(|round| round.fault == *name);
            rounds.filter(|round| round.struck == struck).count() as u32
        };
        let (installed, wanted) = (of(InjectionStatus::Installed), contents.opened.times);
        if installed < wanted {
            let (skipped, unknown) =
                (of(InjectionStatus::Skipped), of(InjectionStatus::Indeterminate));
            failures.push(format!(
                "{name} was injected {installed} of {wanted} times: {skipped} skipped, \
                 {unknown} indeterminate (accept this with --allow-skip {name})"
            ));
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::super::journal::tests::{opened, round};
    use super::*;

    fn contents(rounds: &[&str]) -> Contents {
        let rounds = rounds.iter().map(|fault| round(0, fault, 1.0)).collect();
        Contents { opened: opened(), rounds, closed: Vec::new() }
    }

    #[test]
    fn remaining_faults_are_scheduled_next() {
        let left = |rounds: &[&str]| {
            next_faults(&contents(rounds)).iter().map(|kind| kind.name).collect::<Vec<_>>()
        };
        assert_eq!(left(&[]), ["crash", "cut", "crash", "cut"]);
        assert_eq!(left(&["cut", "crash", "crash"]), ["cut"]);
        assert_eq!(left(&["cut", "crash", "crash", "cut"]), Vec::<&str>::new());
        let mut unsure = contents(&["cut", "crash", "crash", "cut"]);
        unsure.rounds[0].struck = InjectionStatus::Indeterminate;
        let again = next_faults(&unsure);
        assert_eq!(again.iter().map(|kind| kind.name).collect::<Vec<_>>(), ["cut"]);
        unsure.rounds.push(unsure.rounds[0].clone());
        assert!(next_faults(&unsure).is_empty(), "retries are bounded");
    }

    #[test]
    fn skipped_faults_and_findings_fail_a_run() {
        let mut contents = contents(&["cut", "crash", "crash", "cut"]);
        assert_eq!(failures(&contents), Vec::<String>::new());
        contents.rounds[0].struck = InjectionStatus::Skipped;
        assert_eq!(failures(&contents).len(), 1);
        contents.opened.allow_skip.push("cut".to_owned());
        assert_eq!(failures(&contents), Vec::<String>::new());
        let findings = vec!["lost".to_owned()];
        contents.closed.push(journal::Closed { findings, ..journal::Closed::default() });
        assert_eq!(failures(&contents).len(), 1);
    }
}
