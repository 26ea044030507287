//! Starts a program, and finds, signals and awaits all processes that descend from it.
//!
//! A process group would not do: `timeout` and shells with job control leave theirs, and at a
//! terminal the program shares the caller's. So this process adopts the orphans among its
//! descendants, and reads the tree from `/proc`.

use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use rustix::process::{self, Pid, Signal, WaitOptions};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, timeout};

/// Time between SIGTERM and SIGKILL. A holder that cannot renew gives up 2 s before the lock
/// expires, and the command must be gone by then.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Time between looks at the processes that outlive the program. The end of a child cuts it short.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long processes may outlive the program, or SIGKILL, before the user is told of them.
const PATIENCE: Duration = Duration::from_secs(1);

/// A program with its descendants. Those that have left its session are its *daemons*.
///
/// It reaps every child of this process, so nothing else may wait for one.
pub(super) struct ProcessTree {
    program: Pid,
    /// Set once the program has ended.
    status: Option<ExitStatus>,
    /// This process, as it was when it started the program.
    origin: Process,
    /// Earlier children, which a shell leaves to the command that it replaces itself with.
    strangers: Vec<i32>,
    child_ended: unix::Signal,
}

/// A process, which may have ended and not been reaped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Process {
    id: i32,
    parent: i32,
    group: i32,
    session: i32,
}

impl ProcessTree {
    pub(super) fn start(command: &mut Command) -> io::Result<ProcessTree> {
        let own = process::getpid();
        let origin = read("self").filter(|it| it.id == own.as_raw_pid()).ok_or_else(|| {
            io::Error::other("/proc does not show this process: mount it, as Linux usually does")
        })?;
        #[cfg(target_os = "linux")]
        process::set_child_subreaper(Some(own))?;
        let strangers = descendants(origin.id, &[])?.iter().map(|it| it.id).collect();
        let child_ended = unix::signal(SignalKind::child())?;
        let program = Pid::from_child(&command.spawn()?);
        Ok(ProcessTree { program, status: None, origin, strangers, child_ended })
    }

    /// Waits for the program alone. Safe to cancel.
    pub(super) async fn program_ended(&mut self) -> ExitStatus {
        loop {
            self.reap();
            if let Some(status) = self.status {
                return status;
            }
            self.child_ended.recv().await;
        }
    }

    /// Waits until only daemons are left. Safe to cancel.
    pub(super) async fn ended(&mut self) -> ExitStatus {
        let status = self.program_ended().await;
        let (session, began, mut has_told) = (self.origin.session, Instant::now(), false);
        loop {
            // A failed look proves nothing.
            if let Ok(mut left) = self.processes() {
                left.retain(|it| it.session == session);
                if left.is_empty() {
                    return status;
                }
                if !has_told && began.elapsed() >= PATIENCE {
                    has_told = true;
                    tell("the command has ended, but the lock is kept for its processes", &left);
                }
            }
            self.pause(POLL_INTERVAL).await;
        }
    }

    /// Ends all processes, daemons too, and returns when none is left.
    pub(super) async fn stop(&mut self) -> ExitStatus {
        let (kill_at, mut has_told) = (Instant::now() + STOP_GRACE, false);
        self.send(&[Signal::TERM, Signal::CONT], |_| true);
        loop {
            self.reap();
            let left = self.processes();
            if let Some(status) = self.status
                && left.as_ref().is_ok_and(Vec::is_empty)
            {
                return status;
            }
            let now = Instant::now();
            if now < kill_at {
                self.pause(POLL_INTERVAL.min(kill_at - now)).await;
                continue;
            }
            self.send(&[Signal::KILL], |_| true);
            if !has_told && now >= kill_at + PATIENCE {
                has_told = true;
                tell("SIGKILL has not ended the command's processes", &left.unwrap_or_default());
            }
            self.pause(POLL_INTERVAL).await;
        }
    }

    /// Returns whether any process is left, or may be.
    pub(super) fn has_processes(&self) -> bool {
        !self.processes().is_ok_and(|left| left.is_empty())
    }

    /// Sends a signal to the program alone.
    pub(super) fn signal_program(&self, signal: Signal) {
        if self.status.is_none() {
            let _ = process::kill_process(self.program, signal);
        }
    }

    /// Passes a signal on to all processes but the daemons.
    pub(super) fn forward(&self, signal: Signal) {
        // A terminal sends these to the caller's whole group, and many programs take a second one
        // as an order to skip their cleanup.
        let is_from_terminal = signal == Signal::INT || signal == Signal::QUIT;
        let Process { group, session, .. } = self.origin;
        // A stopped process would keep the signal pending, and the lock held.
        self.send(&[signal, Signal::CONT], |it| {
            it.session == session && !(is_from_terminal && it.group == group)
        });
    }

    /// Signals parents first, so that a script does not go on to its next step. Errors mean that a
    /// process has ended, or belongs to another user.
    fn send(&self, signals: &[Signal], is_meant: impl Fn(&Process) -> bool) {
        let Ok(mut meant) = self.processes() else {
            return signals.iter().for_each(|signal| self.signal_program(*signal));
        };
        meant.retain(is_meant);
        // A signal to a group also reaches a child that is being forked.
        let is_in_group = |it: &Process| it.group == self.program.as_raw_pid();
        for signal in signals {
            if meant.iter().any(is_in_group) {
                let _ = process::kill_process_group(self.program, *signal);
            }
            let others = meant.iter().filter(|it| !is_in_group(it));
            for pid in others.filter_map(|it| Pid::from_raw(it.id)) {
                let _ = process::kill_process(pid, *signal);
            }
        }
    }

    /// Lists the processes. A child that ends meanwhile stays listed until it is reaped, so an
    /// empty list has not overlooked one that it forked.
    fn processes(&self) -> io::Result<Vec<Process>> {
        descendants(self.origin.id, &self.strangers)
    }

    async fn pause(&mut self, longest: Duration) {
        let _ = timeout(longest, self.child_ended.recv()).await;
        self.reap();
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = process::wait(WaitOptions::NOHANG) {
            self.strangers.retain(|id| *id != pid.as_raw_pid());
            if pid == self.program {
                self.status.get_or_insert(ExitStatus::from_raw(status.as_raw()));
            }
        }
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.send(&[Signal::KILL], |_| true);
        }
    }
}

/// Prints from another thread, because a full pipe must not keep this one from stopping them.
fn tell(what: &str, processes: &[Process]) {
    let ids: Vec<String> = processes.iter().map(|it| it.id.to_string()).collect();
    let text = format!("{what}; waiting for them to end: ps -fp {}", ids.join(","));
    tokio::task::spawn_blocking(move || writeln!(io::stderr(), "{text}"));
}

/// Lists the descendants of `root`, parents first, without the trees of `strangers`.
fn descendants(root: i32, strangers: &[i32]) -> io::Result<Vec<Process>> {
    let mut others: Vec<Process> = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let name = entry?.file_name();
        others.extend(name.to_str().filter(|name| name.parse::<i32>().is_ok()).and_then(read));
    }
    others.retain(|it| !strangers.contains(&it.id));
    let (mut found, mut parent) = (Vec::<Process>::new(), root);
    for next in 0.. {
        found.extend(others.extract_if(.., |it| it.parent == parent));
        let Some(process) = found.get(next) else { break };
        parent = process.id;
    }
    Ok(found)
}

/// Returns `None` if the process is gone.
fn read(name: &str) -> Option<Process> {
    parse(&String::from_utf8_lossy(&std::fs::read(format!("/proc/{name}/stat")).ok()?))
}

/// Parses `ID (NAME) STATE PARENT GROUP SESSION …`, in which the name may have any characters.
fn parse(stat: &str) -> Option<Process> {
    let id = stat.split_once(' ')?.0.parse().ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
    let mut number = || fields.next()?.parse::<i32>().ok();
    Some(Process { id, parent: number()?, group: number()?, session: number()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_pass_for_the_fields_of_a_process() {
        let process = parse("17 (a) S 1 2 3) S 9 17 0 34816 -1");
        assert_eq!(process, Some(Process { id: 17, parent: 9, group: 17, session: 0 }));
    }
}
