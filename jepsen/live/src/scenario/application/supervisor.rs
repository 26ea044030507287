//! Runs a user's command, and ends every process that it leaves behind.
//!
//! The harness starts itself again as the command's parent. This supervisor is a subreaper, so it
//! inherits every orphan, even a daemon in a session of its own. It is a separate process because
//! it waits for any child, and because it must outlive a harness that is killed. All stay in the
//! harness's process group, so the command keeps the terminal.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::pin::pin;
use std::time::Duration;

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process, set_child_subreaper, wait,
};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

/// The exit code of a command that could not start, as in a shell.
pub(super) const NOT_STARTED: i32 = 127;

/// The variables that could name the user's own cluster or credentials.
const OWN_CLUSTER: [&str; 4] =
    ["CORACLE_CONTEXT", "CORACLE_CREDENTIALS", "CORACLE_TOKEN", "CORACLE_TOKEN_FILE"];

/// Time for a process to clean up after SIGINT or SIGTERM. Beyond it, the next signal follows.
const GRACE: Duration = Duration::from_secs(3);
/// Time after which processes that survive SIGKILL, such as those of `sudo`, are given up.
const END_TIMEOUT: Duration = Duration::from_secs(15);
/// Polling interval.
const POLL: Duration = Duration::from_millis(20);

const INTERRUPT: &str = "SIGINT";

/// The harness's handle of a command under its supervisor.
pub(super) struct Supervised(Child);

impl Supervised {
    /// Starts a command with the harness's directory and terminal, and these further variables.
    pub(super) fn start(
        words: &[String],
        variables: &[(&'static str, OsString)],
    ) -> Result<Supervised, String> {
        let failed = |error: std::io::Error| format!("start the command's supervisor: {error}");
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.arg("test").arg(format!("--supervise-for={}", std::process::id()));
        command.arg("--").args(words);
        for name in OWN_CLUSTER {
            command.env_remove(name);
        }
        command.envs(variables.iter().cloned()).spawn().map(Supervised).map_err(failed)
    }

    /// Returns the command's exit code, once none of its processes is left.
    pub(super) async fn wait(&mut self) -> Result<i32, String> {
        let status = self.0.wait().await.map_err(|error| format!("the command: {error}"))?;
        status.code().ok_or_else(|| format!("the command's supervisor has ended: {status}"))
    }

    /// Ends the command's processes, if any are left.
    pub(super) async fn end(mut self) {
        if let Some(supervisor) = self.0.id().and_then(|id| Pid::from_raw(id as i32)) {
            // Both fail only if the supervisor has exited.
            let _ = kill_process(supervisor, Signal::TERM);
            let _ = self.0.wait().await;
        }
    }
}

/// Catches the signals that ask a process to stop. The future gives the name of the first.
pub(super) fn stop_signal() -> Result<impl Future<Output = &'static str>, String> {
    let catch = |kind| signal(kind).map_err(|error| format!("catch signals: {error}"));
    let mut interrupt = catch(SignalKind::interrupt())?;
    let mut terminate = catch(SignalKind::terminate())?;
    let mut hangup = catch(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            biased;
            _ = interrupt.recv() => INTERRUPT,
            _ = terminate.recv() => "SIGTERM",
            _ = hangup.recv() => "SIGHUP",
        }
    })
}

/// Runs as the supervisor, and returns the code to exit with.
pub(super) async fn supervise(harness: i32, words: &[String]) -> Result<i32, String> {
    let stop = stop_signal()?;
    set_child_subreaper(Some(getpid())).map_err(|error| format!("adopt orphans: {error}"))?;
    let (program, arguments) = words.split_first().ok_or("there is no command")?;
    let started = std::process::Command::new(program).args(arguments).spawn();
    let command = match started.map(|child| Pid::from_child(&child)) {
        Ok(command) => command,
        Err(error) => {
            eprintln!("coracle-jepsen: {program}: {error}");
            return Ok(NOT_STARTED);
        }
    };
    let mut exited = pin!(exit_code(command, harness));
    let code = tokio::select! {
        biased;
        name = stop => match name {
            // The terminal has sent it to the command too.
            INTERRUPT => timeout(GRACE, &mut exited).await.ok().flatten(),
            _ => None,
        },
        code = &mut exited => code,
    };
    end_children().await;
    Ok(code.unwrap_or(1))
}

/// Reaps children until the command is among them, and returns its code as a shell would; `None`
/// if the harness ends first.
async fn exit_code(command: Pid, harness: i32) -> Option<i32> {
    while Pid::as_raw(getppid()) == harness {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
            if child == command {
                return status.exit_status().or(status.terminating_signal().map(|it| 128 + it));
            }
        }
        sleep(POLL).await;
    }
    None
}

/// Ends the children, and then theirs, which this process inherits. A child's id cannot pass to
/// another process before it is reaped here, so no signal goes astray.
async fn end_children() {
    let (began, mut warned) = (Instant::now(), BTreeSet::new());
    while began.elapsed() < END_TIMEOUT {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => continue,
            Ok(None) => {}
            // There is no child.
            Err(_) => return,
        }
        for child in children() {
            // A child that cannot be signalled is reported at the end.
            if began.elapsed() >= GRACE {
                let _ = kill_process(child, Signal::KILL);
            } else if warned.insert(child.as_raw_pid()) {
                let _ = kill_process(child, Signal::TERM);
            }
        }
        sleep(POLL).await;
    }
    let left: Vec<i32> = children().into_iter().map(Pid::as_raw_pid).collect();
    eprintln!("coracle-jepsen: cannot kill the command's processes {left:?}: end them yourself");
}

fn children() -> Vec<Pid> {
    let own = std::process::id().to_string();
    let as_child = |entry: fs::DirEntry| {
        let process = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // The state and the parent follow the name, which is in brackets and may contain anything.
        let stat = String::from_utf8_lossy(&stat);
        let parent = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?;
        (parent == own).then_some(process)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(as_child).collect()
}
