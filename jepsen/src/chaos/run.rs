//! Runs or resumes a campaign: repeats test runs until every fault has been injected often enough,
//! then prints the verdict.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::chapter::{self, Frame};
use super::fault::{KINDS, Kind};
use super::journal::{self, Journal, Line, Opened, Story, Struck};
use super::net::Net;
use super::site::NODES;
use super::{clock, shell, table, tools};

/// Injections per fault in one test run: enough for a fault to meet the aftermath of the others,
/// few enough that an interruption loses little.
const PER_CHAPTER: u32 = 2;

/// Options of a campaign.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Server binary; `None` for the one next to the harness.
    pub program: Option<PathBuf>,
    /// Random seed.
    pub seed: u64,
    /// Minimum injections per fault.
    pub times: u32,
    /// Faults to inject; empty for all.
    pub only: Vec<String>,
    /// Faults that may be skipped.
    pub allow_skip: Vec<String>,
    /// Extra server settings.
    pub settings: Vec<String>,
}

/// Starting point of a campaign.
#[derive(Clone, Debug)]
pub enum Start {
    /// A new campaign; the directory is created.
    New(Plan, PathBuf),
    /// An interrupted campaign in this directory.
    Resume(PathBuf),
}

/// Runs a campaign and returns whether it passed. Unless `inside` is set, re-executes this program
/// in private namespaces with `flag` appended.
pub fn run(start: Start, inside: bool, flag: &str) -> Result<bool, String> {
    if !inside {
        tools::prepare(&[tools::NAMESPACES, tools::DISKS, tools::PACKETS, tools::CLOCKS])?;
        return Err(tools::enter(flag));
    }
    tools::check_entered()?;
    let (dir, opened) = match start {
        Start::Resume(dir) => {
            let opened = journal::read(&dir)?.opened;
            (dir, opened)
        }
        Start::New(plan, dir) => {
            if journal::read(&dir).is_ok() {
                let dir = dir.display();
                return Err(format!("{dir} already holds a run: use --resume or another --dir"));
            }
            (dir, open(plan))
        }
    };
    std::fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let dir = dir.canonicalize().map_err(|error| format!("{}: {error}", dir.display()))?;
    Journal::open(&dir)?.write(&Line::Opened(opened))?;
    clock::contain(&dir)?;
    let net = Net::build(NODES)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("a runtime: {error}"))?;
    runtime.block_on(play(&dir, net))?;
    let story = journal::read(&dir)?;
    println!("\n{}", table::summary(&story));
    let wrong = wrong(&story);
    wrong.iter().for_each(|line| println!("{line}"));
    println!("{} ({})", if wrong.is_empty() { "PASS" } else { "FAIL" }, dir.display());
    Ok(wrong.is_empty())
}

fn open(plan: Plan) -> Opened {
    let Plan { program, seed, times, only, allow_skip, settings } = plan;
    let wanted = |kind: &&Kind| only.is_empty() || only.iter().any(|name| name == kind.name);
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

async fn play(dir: &Path, net: Net) -> Result<(), String> {
    let (began, mut journal) = (Instant::now(), Journal::open(dir)?);
    let mut story = journal::read(dir)?;
    println!("{}; seed {}, in {}", story.opened.machine, story.opened.seed, dir.display());
    let mut chapter = story.closed.last().map_or(0, |last| last.chapter + 1);
    loop {
        let strokes = strokes(&story);
        if strokes.is_empty() {
            return Ok(());
        }
        let opened = &story.opened;
        let mut frame = Frame { dir, net, opened, journal: &mut journal };
        let closed = chapter::play(&mut frame, chapter, &strokes).await?;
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
        story = journal::read(dir)?;
        chapter += 1;
    }
}

/// Returns the faults for the next test run: those with too few injections, shortest first.
/// Unsupported faults are still attempted, and count like the others. Indeterminate injections are
/// repeated, with at most 25 % extra attempts.
fn strokes(story: &Story) -> Vec<&'static Kind> {
    let left = |kind: &Kind| {
        let wanted = story.opened.faults.iter().any(|name| name == kind.name);
        let rounds = || story.rounds.iter().filter(|round| round.fault == kind.name);
        let done = rounds().filter(|round| round.struck != Struck::Indeterminate).count() as u32;
        let (times, tried) = (story.opened.times, rounds().count() as u32);
        let left =
            times.saturating_sub(done).min((times + times.div_ceil(4)).saturating_sub(tried));
        if wanted { left.min(PER_CHAPTER) } else { 0 }
    };
    (0..PER_CHAPTER).flat_map(|turn| KINDS.iter().filter(move |kind| left(kind) > turn)).collect()
}

/// Lists the reasons why a campaign failed.
fn wrong(story: &Story) -> Vec<String> {
    let mut wrong = Vec::new();
    for closed in &story.closed {
        let count = closed.findings.len();
        if count > 0 {
            wrong.push(format!("chapter {}: {count} findings", closed.chapter));
        }
    }
    let allowed = |name: &String| story.opened.allow_skip.contains(name);
    for name in story.opened.faults.iter().filter(|name| !allowed(name)) {
        let of = |struck: Struck| {
            let rounds = story.rounds.iter().filter(|round| round.fault == *name);
            rounds.filter(|round| round.struck == struck).count() as u32
        };
        let (installed, wanted) = (of(Struck::Installed), story.opened.times);
        if installed < wanted {
            let (skipped, unknown) = (of(Struck::Skipped), of(Struck::Indeterminate));
            wrong.push(format!(
                "{name} was injected {installed} of {wanted} times: {skipped} skipped, \
                 {unknown} indeterminate (accept this with --allow-skip {name})"
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::super::journal::tests::{opened, round};
    use super::*;

    fn story(rounds: &[&str]) -> Story {
        let rounds = rounds.iter().map(|fault| round(0, fault, 1.0)).collect();
        Story { opened: opened(), rounds, closed: Vec::new() }
    }

    #[test]
    fn what_is_left_is_done_next() {
        let left = |rounds: &[&str]| {
            strokes(&story(rounds)).iter().map(|kind| kind.name).collect::<Vec<_>>()
        };
        assert_eq!(left(&[]), ["crash", "cut", "crash", "cut"]);
        assert_eq!(left(&["cut", "crash", "crash"]), ["cut"]);
        assert_eq!(left(&["cut", "crash", "crash", "cut"]), Vec::<&str>::new());
        let mut unsure = story(&["cut", "crash", "crash", "cut"]);
        unsure.rounds[0].struck = Struck::Indeterminate;
        let again = strokes(&unsure);
        assert_eq!(again.iter().map(|kind| kind.name).collect::<Vec<_>>(), ["cut"]);
        unsure.rounds.push(unsure.rounds[0].clone());
        assert!(strokes(&unsure).is_empty(), "retries are bounded");
    }

    #[test]
    fn what_is_missing_or_found_fails_a_run() {
        let mut story = story(&["cut", "crash", "crash", "cut"]);
        assert_eq!(wrong(&story), Vec::<String>::new());
        story.rounds[0].struck = Struck::Skipped;
        assert_eq!(wrong(&story).len(), 1);
        story.opened.allow_skip.push("cut".to_owned());
        assert_eq!(wrong(&story), Vec::<String>::new());
        let findings = vec!["lost".to_owned()];
        story.closed.push(journal::Closed { findings, ..journal::Closed::default() });
        assert_eq!(wrong(&story).len(), 1);
    }
}
