//! Implements the `soak` command: runs every scenario, the simulation and the mutants in a quick
//! form, goes on after a failure, and prints one table of verdicts.
//!
//! Each part is a command of this program, in a process of its own. Scenarios on real processes run
//! one at a time, because they have deadlines; only those that mostly wait run beside another. The
//! parts in virtual time get the processor time that they leave.

mod parts;

use std::fmt::Write;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use parts::{Lane, PARTS, Part};

/// Time for which a part may run before it counts as hung.
const REAL_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// The same for a part in virtual time, which may wait for the processor while the others run.
const VIRTUAL_TIME_MAX: Duration = Duration::from_secs(60 * 60);

/// Time in which an interrupted part may clean up before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Lines of a failed part's log that are printed.
const TAIL_LINES: usize = 15;

/// See [`Command::Soak`](super::Command::Soak).
#[derive(Debug, clap::Args)]
pub struct Soak {
    /// Run only these parts
    #[arg(value_name = "PART", value_parser = PossibleValuesParser::new(PARTS.iter().map(|part| part.name)))]
    pub parts: Vec<String>,
    /// Print the parts with their commands, and exit
    #[arg(long)]
    pub list: bool,
    /// Server binary of the previous release, which the part `upgrade` needs
    #[arg(long, value_name = "FILE")]
    pub old: Option<PathBuf>,
    /// Binary of SeaweedFS, which the part `restore` needs
    #[arg(long, value_name = "FILE", default_value = "weed")]
    pub weed: PathBuf,
    /// Directory for the parts' logs; it must be new or empty (default: a new temporary one)
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// How a part ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Verdict {
    Passed,
    Failed,
    CouldNotRun,
    Hung,
    Interrupted,
}

impl Verdict {
    /// Judges an exit status. A negative control must end with a failed check.
    fn of(status: ExitStatus, is_control: bool) -> Verdict {
        match (status.code(), is_control) {
            (Some(0), false) | (Some(1), true) => Verdict::Passed,
            (Some(2), _) => Verdict::CouldNotRun,
            _ if status.signal() == Some(Signal::INT.as_raw()) => Verdict::Interrupted,
            _ => Verdict::Failed,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Failed => "FAILED",
            Verdict::CouldNotRun => "COULD NOT RUN",
            Verdict::Hung => "HUNG",
            Verdict::Interrupted => "INTERRUPTED",
        }
    }
}

/// One line of the table.
struct Row {
    part: &'static Part,
    verdict: Verdict,
    took: Duration,
}

impl Soak {
    pub(super) fn run(self) -> Result<bool, String> {
        if self.list {
            self.selected().for_each(|part| println!("{:15} {}", part.name, part.command));
            return Ok(true);
        }
        let dir = self.create_dir()?;
        println!("running {} parts; their logs are in {}", self.selected().count(), dir.display());
        let start = Instant::now();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("a runtime: {error}"))?;
        let lane = |lane| self.lane(lane, &dir);
        let (real, light, simulated) = runtime.block_on(async {
            tokio::join!(lane(Lane::Real), lane(Lane::Light), lane(Lane::Virtual))
        });
        let rows: Vec<Row> = real?.into_iter().chain(light?).chain(simulated?).collect();
        print!("\n{}", table(&rows, start.elapsed(), &dir));
        Ok(rows.iter().all(|row| row.verdict == Verdict::Passed))
    }

    fn selected(&self) -> impl Iterator<Item = &'static Part> {
        let is_named = |part: &&Part| self.parts.iter().any(|name| name == part.name);
        PARTS.iter().filter(move |part| self.parts.is_empty() || is_named(part))
    }

    fn create_dir(&self) -> Result<PathBuf, String> {
        let Some(dir) = &self.dir else {
            let made = tempfile::Builder::new().prefix("coracle-soak-").tempdir();
            return Ok(made.map_err(|error| format!("a temporary directory: {error}"))?.keep());
        };
        let entries = fs::create_dir_all(dir).and_then(|()| fs::read_dir(dir));
        match entries.map_err(|error| format!("{}: {error}", dir.display()))?.next() {
            None => Ok(dir.clone()),
            Some(_) => Err(format!("{} is not empty: give --dir a new directory", dir.display())),
        }
    }

    /// Runs the selected parts of one lane in turn, until they are done or a signal arrives.
    async fn lane(&self, lane: Lane, dir: &Path) -> Result<Vec<Row>, String> {
        let listen = |kind| signal(kind).map_err(|error| format!("signals: {error}"));
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        let limit = if lane == Lane::Virtual { VIRTUAL_TIME_MAX } else { REAL_TIME_MAX };
        // Once, because the path ends in " (deleted)" after a build has replaced the program.
        let program = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
        let mut rows = Vec::new();
        for part in self.selected().filter(|part| part.lane == lane) {
            let (start, log) = (Instant::now(), dir.join(format!("{}.log", part.name)));
            let verdict = match self.start(&program, part, dir, &log) {
                Ok(mut child) => {
                    let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
                    let verdict = tokio::select! {
                        status = child.wait() => status
                            .map_or(Verdict::Failed, |status| Verdict::of(status, part.is_control)),
                        () = tokio::time::sleep(limit) => Verdict::Hung,
                        _ = interrupt.recv() => Verdict::Interrupted,
                        _ = terminate.recv() => Verdict::Interrupted,
                    };
                    stop(child, group).await;
                    verdict
                }
                Err(why) => {
                    // The message is printed from the log below, or else here.
                    fs::write(&log, &why).unwrap_or_else(|_| println!("{why}"));
                    Verdict::CouldNotRun
                }
            };
            let row = Row { part, verdict, took: start.elapsed() };
            println!("{}", line(&row));
            if verdict != Verdict::Passed {
                print_tail(&log);
            }
            rows.push(row);
            if verdict == Verdict::Interrupted {
                break;
            }
        }
        Ok(rows)
    }

    /// Starts a part in a process group of its own, which `stop` can end as a whole.
    fn start(&self, program: &Path, part: &Part, dir: &Path, log: &Path) -> Result<Child, String> {
        let niceness = if part.lane == Lane::Virtual { "19" } else { "0" };
        let mut command = Command::new("nice");
        command.args(["-n", niceness]).arg(program);
        for word in part.command.split(' ') {
            match word {
                "OLD" => command.arg(self.old.as_ref().ok_or("this part needs --old FILE")?),
                "WEED" => command.arg(&self.weed),
                "DIR" => command.arg(dir.join(part.name)),
                _ => command.arg(word),
            };
        }
        let files = File::create(log).and_then(|file| Ok((file.try_clone()?, file)));
        let (out, err) = files.map_err(|error| format!("{}: {error}", log.display()))?;
        command.stdin(Stdio::null()).stdout(out).stderr(err).process_group(0);
        command.spawn().map_err(|error| format!("cannot start nice: {error}"))
    }
}

/// Ends a part and its servers, which may have outlived it.
async fn stop(mut child: Child, group: Option<Pid>) {
    let Some(group) = group else { return };
    // Each call fails only if the processes have ended already.
    let _ = kill_process_group(group, Signal::INT);
    let _ = timeout(STOP_TIMEOUT, child.wait()).await;
    let _ = kill_process_group(group, Signal::KILL);
    let _ = timeout(STOP_TIMEOUT, child.wait()).await;
}

fn print_tail(log: &Path) {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let skipped = text.lines().count().saturating_sub(TAIL_LINES);
    text.lines().skip(skipped).for_each(|line| println!("    | {line}"));
}

fn line(row: &Row) -> String {
    format!("{:15} {:13} {:>6}", row.part.name, row.verdict.text(), minutes(row.took))
}

fn minutes(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

/// Formats the verdicts, and the command that repeats the parts that did not pass.
fn table(rows: &[Row], took: Duration, dir: &Path) -> String {
    let mut text = format!("{:15} {:13} {:>6}  command\n", "part", "verdict", "time");
    for row in rows {
        let _ = writeln!(text, "{}  {}", line(row), row.part.command);
    }
    let failed = rows.iter().filter(|row| row.verdict != Verdict::Passed);
    let failed: Vec<&str> = failed.map(|row| row.part.name).collect();
    let passed = rows.len() - failed.len();
    let _ = writeln!(text, "{passed} of {} parts passed in {}", rows.len(), minutes(took));
    if !failed.is_empty() {
        let _ = writeln!(text, "logs: {}\nagain: ./x soak {}", dir.display(), failed.join(" "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_control_passes_only_by_a_failed_check() {
        let of = |code: i32, is_control| Verdict::of(ExitStatus::from_raw(code << 8), is_control);
        let (passed, failed, unrun) = (Verdict::Passed, Verdict::Failed, Verdict::CouldNotRun);
        assert_eq!([0, 1, 2, 101].map(|code| of(code, false)), [passed, failed, unrun, failed]);
        assert_eq!([0, 1, 2, 101].map(|code| of(code, true)), [failed, passed, unrun, failed]);
    }
}
