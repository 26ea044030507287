//! Defines a case, and lists, selects and runs the cases of a command. `report` has their results.
//!
//! Each case runs in a process of its own, so that it leaves nothing behind for the next one. That
//! process is the same command with the flag `--case`. It prints its progress, and then its report.

mod report;

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::testbed::block_on;

pub use report::{Outcome, Report, conclude};

/// Delay between the starts of the first cases, because forming a cluster takes the most CPU.
const STAGGER: Duration = Duration::from_secs(3);

/// One test of a command. Each command has its own type of `Steps`, which also says what cluster
/// they need.
#[derive(Debug)]
pub struct Case<Steps> {
    /// The name on the command line.
    pub name: &'static str,
    /// One line that describes the case.
    pub about: &'static str,
    /// Its share of the machine.
    pub needs: Needs,
    /// Whether `--quick` leaves it out.
    pub is_long: bool,
    /// What it does.
    pub steps: Steps,
}

/// What a case needs of the machine's processors.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Needs {
    /// Little, because it mostly waits. It can run beside other cases.
    Little,
    /// So much that two such cases would miss their deadlines.
    WholeMachine,
    /// What other cases leave. It runs in virtual time, so its result does not depend on that.
    IdleTime,
}

/// The options that choose among the cases of a command.
#[derive(Clone, Debug, clap::Args)]
pub struct Selection {
    /// Run only these cases
    #[arg(long, value_name = "CASE", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Print the cases, and exit
    #[arg(long)]
    pub list: bool,
    /// Internal: the process runs this one case for its parent
    #[arg(long, hide = true)]
    pub case: Option<String>,
}

impl<Steps> Case<Steps> {
    /// Creates a case that needs little, and is part of the quick form.
    pub const fn new(name: &'static str, about: &'static str, steps: Steps) -> Self {
        Case { name, about, needs: Needs::Little, is_long: false, steps }
    }

    /// Sets its share of the machine.
    pub const fn needing(mut self, needs: Needs) -> Self {
        self.needs = needs;
        self
    }

    /// Leaves it out of the quick form.
    pub const fn long(mut self) -> Self {
        self.is_long = true;
        self
    }
}

/// Returns the case with this name.
pub fn find<'a, Steps>(all: &[&'a Case<Steps>], name: &str) -> Result<&'a Case<Steps>, String> {
    all.iter().copied().find(|case| case.name == name).ok_or_else(|| {
        let names: Vec<&str> = all.iter().map(|case| case.name).collect();
        format!("unknown case {name}; available: {}", names.join(", "))
    })
}

/// Returns the named cases. Without names, returns all cases of the quick or the full form.
pub fn select<'a, Steps>(
    all: &[&'a Case<Steps>],
    names: &[String],
    is_quick: bool,
) -> Result<Vec<&'a Case<Steps>>, String> {
    names.iter().try_for_each(|name| find(all, name).map(drop))?;
    let mut cases = all.to_vec();
    cases.retain(|case| match names {
        [] => !(is_quick && case.is_long),
        _ => names.iter().any(|name| name == case.name),
    });
    Ok(cases)
}

/// Prints the cases with their descriptions.
pub fn list<Steps>(cases: &[&Case<Steps>]) {
    cases.iter().for_each(|case| println!("{:20} {}", case.name, case.about));
}

/// Runs each case in a process that gets these further `arguments`, prints the table, and returns
/// the verdict. Cases that need the whole machine run last and alone, the others `jobs` at a time.
pub(crate) fn run_all<Steps>(
    cases: &[&Case<Steps>],
    jobs: usize,
    arguments: &[&OsStr],
) -> Result<bool, String> {
    let (heavy, light): (Vec<&Case<Steps>>, Vec<&Case<Steps>>) =
        cases.iter().copied().partition(|case| case.needs == Needs::WholeMachine);
    // Once, because the path ends in " (deleted)" after a build has replaced the program.
    let program = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
    let program = program.as_path();
    block_on(async {
        let mut reports = run_each(&light, jobs, |it| spawn(program, it.name, arguments)).await;
        reports.extend(run_each(&heavy, 1, |it| spawn(program, it.name, arguments)).await);
        conclude(&reports)
    })
}

/// Performs the cases, `jobs` at a time, until one is interrupted. Prints each report when it
/// arrives, and returns them in the order of the cases.
pub async fn run_each<'a, Steps, Performing: Future<Output = Report>>(
    cases: &[&'a Case<Steps>],
    jobs: usize,
    perform: impl Fn(&'a Case<Steps>) -> Performing,
) -> Vec<Report> {
    let perform = &perform;
    let started = stream::iter(0..cases.len()).map(|number| async move {
        if number < jobs {
            tokio::time::sleep(STAGGER * number as u32).await;
        }
        let (case, began) = (cases[number], Instant::now());
        println!("{}: {}", case.name, case.about);
        let report = perform(case).await;
        Report { name: case.name.to_owned(), took: began.elapsed(), ..report }
    });
    let (mut running, mut reports) = (started.buffer_unordered(jobs), Vec::new());
    while let Some(report) = running.next().await {
        print!("{}", report.details());
        let is_last = report.outcome == Outcome::Interrupted;
        reports.push(report);
        if is_last {
            break;
        }
    }
    reports.sort_by_key(|report| cases.iter().position(|case| case.name == report.name));
    reports
}

/// Runs this command again for one case, passes its progress on, and returns its report.
async fn spawn(program: &Path, name: &str, arguments: &[&OsStr]) -> Report {
    let run = async {
        let mut command = Command::new(program);
        command.args(std::env::args_os().skip(1)).args(arguments).arg(format!("--case={name}"));
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let output = child.stdout.take().expect("the output is a pipe");
        let (mut lines, mut report) = (BufReader::new(output).lines(), None);
        while let Some(line) = lines.next_line().await? {
            match Report::receive(&line) {
                Some(received) => report = Some(received),
                None => println!("  {name} | {line}"),
            }
        }
        let status = child.wait().await?;
        report.ok_or_else(|| io::Error::other(format!("it ended without a report ({status})")))
    };
    let report: io::Result<Report> = run.await;
    report.unwrap_or_else(|error| Report::not_tried(format!("the case's process: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CASES: [&Case<()>; 2] = [&Case::new("a", "", ()), &Case::new("b", "", ()).long()];

    #[test]
    fn a_name_selects_even_a_long_case_of_the_quick_form() {
        let selected = |names: &[&str], is_quick| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            let cases = select(&CASES, &names, is_quick);
            cases.map(|cases| cases.iter().map(|case| case.name).collect::<String>())
        };
        assert_eq!(selected(&[], false), Ok("ab".to_owned()));
        assert_eq!(selected(&[], true), Ok("a".to_owned()));
        assert_eq!(selected(&["b"], true), Ok("b".to_owned()));
        assert_eq!(selected(&["c"], false), Err("unknown case c; available: a, b".to_owned()));
    }

    #[tokio::test]
    async fn the_cases_go_on_after_a_failure_but_not_after_an_interruption() {
        for (outcome, count) in [(Outcome::Failed, 2), (Outcome::Interrupted, 1)] {
            let perform = |_| std::future::ready(Report { outcome, ..Report::default() });
            assert_eq!(run_each(&CASES, 1, perform).await.len(), count);
        }
    }
}
