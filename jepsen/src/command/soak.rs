//! Implements the `soak` command: runs every scenario, the simulation and the mutants in a quick
//! form, goes on after a failure, and prints one table of verdicts.
//!
//! Each part is a command of this program, in a process of its own. Scenarios on real processes run
//! one at a time, because they have deadlines; only those that mostly wait run beside another. The
//! parts in virtual time get the processor time that they leave.

mod parts;

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use coracle_jepsen_live::case::{self, Needs, Outcome, Report};
use coracle_jepsen_live::testbed::{block_on, create_dir};
use futures_util::future::{FutureExt, join_all};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::sweep::is_killed;
use parts::{PARTS, Part};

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

impl Soak {
    pub(super) fn run(self) -> Result<bool, String> {
        let parts = case::select(&Vec::from_iter(PARTS), &self.parts, false)?;
        if self.list {
            case::list(&parts);
            return Ok(true);
        }
        let dir = create_dir(self.dir.as_deref(), "coracle-soak-")?;
        println!("running {} parts; their logs are in {}", parts.len(), dir.display());
        let reports = block_on(self.run_parts(&parts, &dir))?;
        let verdict = case::conclude(&reports);
        let unpassed = reports.iter().filter(|report| !report.outcome.is_good());
        let names: Vec<&str> = unpassed.map(|report| report.name.as_str()).collect();
        if !names.is_empty() {
            println!("logs: {}\nagain: ./x soak {}", dir.display(), names.join(" "));
        }
        verdict
    }

    /// Runs the parts with equal needs in turn, until they are done or a signal arrives.
    async fn run_parts(&self, parts: &[&'static Part], dir: &Path) -> Result<Vec<Report>, String> {
        let listen = |kind| signal(kind).map_err(|error| format!("signals: {error}"));
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        let signalled = async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        };
        let signalled = signalled.shared();
        // Once, because the path ends in " (deleted)" after a build has replaced the program.
        let program = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
        let needing =
            |needs: Needs| parts.iter().copied().filter(|part| part.needs == needs).collect();
        let queues: [Vec<&Part>; 3] =
            [Needs::WholeMachine, Needs::Little, Needs::IdleTime].map(needing);
        let perform = |part: &'static Part| self.perform(&program, part, dir, signalled.clone());
        let running = queues.iter().map(|queue| case::run_each(queue, 1, perform));
        Ok(join_all(running).await.concat())
    }

    /// Runs one part. If it does not pass, its report has the end of its log.
    async fn perform(
        &self,
        program: &Path,
        part: &Part,
        dir: &Path,
        signalled: impl Future<Output = ()>,
    ) -> Report {
        let log = dir.join(format!("{}.log", part.name));
        let mut child = match self.start(program, part, dir, &log) {
            Ok(child) => child,
            Err(why) => return Report::not_tried(why),
        };
        let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let limit = if part.needs == Needs::IdleTime { VIRTUAL_TIME_MAX } else { REAL_TIME_MAX };
        let outcome = tokio::select! {
            status = child.wait() => {
                status.map_or(Outcome::Failed, |status| judge(status, part.steps.is_control))
            }
            () = tokio::time::sleep(limit) => Outcome::Hung,
            () = signalled => Outcome::Interrupted,
        };
        stop(child, group).await;
        let notes = if outcome.is_good() { Vec::new() } else { tail(&log) };
        Report { outcome, notes, ..Report::default() }
    }

    /// Starts a part in a process group of its own, which `stop` can end as a whole.
    fn start(&self, program: &Path, part: &Part, dir: &Path, log: &Path) -> Result<Child, String> {
        let niceness = if part.needs == Needs::IdleTime { "19" } else { "0" };
        let mut command = Command::new("nice");
        command.args(["-n", niceness]).arg(program);
        for word in part.steps.arguments.split(' ') {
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

/// Judges an exit status. A negative control must end with a failed check.
fn judge(status: ExitStatus, is_control: bool) -> Outcome {
    match (status.code(), is_control) {
        (Some(0), false) | (Some(1), true) => Outcome::Passed,
        (Some(2), _) => Outcome::NotTried,
        _ if status.signal() == Some(Signal::INT.as_raw()) => Outcome::Interrupted,
        _ if is_killed(status) => Outcome::NotTried,
        _ => Outcome::Failed,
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

fn tail(log: &Path) -> Vec<String> {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let skipped = text.lines().count().saturating_sub(TAIL_LINES);
    text.lines().skip(skipped).map(|line| format!("| {line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_control_passes_only_by_a_failed_check() {
        let of = |code: i32, is_control| judge(ExitStatus::from_raw(code << 8), is_control);
        let (passed, failed, unrun) = (Outcome::Passed, Outcome::Failed, Outcome::NotTried);
        assert_eq!([0, 1, 2, 101].map(|code| of(code, false)), [passed, failed, unrun, failed]);
        assert_eq!([0, 1, 2, 101].map(|code| of(code, true)), [failed, passed, unrun, failed]);
    }
}
