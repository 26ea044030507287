//! Implements `coracle lock`, which runs a program while it holds a named lock.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::task::Poll;
use std::time::Duration;

use coracle_client::Lock;
use futures_util::future::LocalBoxFuture;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use crate::args::{Global, LockArgs};
use crate::context::{EnvVars, resolve};
use crate::data::{decode, keyspace_name};
use crate::encoding::escape;
use crate::failure::{Exit, Failure};
use crate::output::Output;

/// The variable in which the program gets the fencing token.
const TOKEN_VARIABLE: &str = "CORACLE_LOCK_TOKEN";

/// Time between SIGTERM and SIGKILL. A holder that cannot renew gives up 2 s before the lock
/// expires, and the program must be gone by then.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// The signals that are passed on to the program.
const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Acquires the lock, runs the program, releases the lock, and returns the program's exit code.
pub fn run<'a>(
    args: LockArgs,
    global: &'a Global,
    output: &'a Output,
) -> LocalBoxFuture<'a, Result<ExitCode, Failure>> {
    Box::pin(run_unboxed(args, global, output))
}

async fn run_unboxed(
    args: LockArgs,
    global: &Global,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let key = decode(&args.addressing, "the name", &args.name)?;
    let name = format!("the lock \"{}\"", escape(&key));
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client(global).await?;
    let keyspace = client.keyspace(keyspace_name(&target, args.addressing.keyspace.as_deref()));
    let named = keyspace.lock(key, args.ttl);
    let acquired = match args.wait {
        Some(wait) => named.acquire_within(wait).await,
        None => named.acquire().await.map(Some),
    };
    let acquired = acquired.map_err(|error| Failure::call(format!("acquire {name}"), &error))?;
    let Some(lock) = acquired else {
        let what = format!("{name} is held by another process, so the command was not run");
        return Err(Failure::new(Exit::Precondition, what).next("raise --wait, or omit it"));
    };
    let ended = supervise(&args.command, &lock).await;
    // A lost lock is gone or about to expire, and the cluster may not answer.
    let was_held = lock.is_held()
        && lock.release().await.unwrap_or_else(|error| {
            output.note(&format!("{name} was not released, and is left to expire: {error}"));
            true
        });
    let status = ended?;
    if !was_held {
        let what = format!("{name} was lost while the command ran, which ended with {status}");
        return Err(Failure::new(Exit::Precondition, what).next(
            "unless its key was changed, coracle doctor shows the cause; a longer --ttl outlasts \
             longer outages",
        ));
    }
    Ok(ExitCode::from(exit_code(status)))
}

/// Runs the program until it ends, and stops it if the lock is lost.
async fn supervise(words: &[OsString], lock: &Lock) -> Result<ExitStatus, Failure> {
    let Some((path, arguments)) = words.split_first() else {
        return Err(Failure::usage("no command follows --"));
    };
    let failure = |error: io::Error| Failure::io("run", path, &error);
    let mut signals = listen().map_err(failure)?;
    let mut command = Command::new(path);
    command.args(arguments).env(TOKEN_VARIABLE, lock.token().to_string());
    let mut program = Program::start(command).map_err(failure)?;
    loop {
        tokio::select! {
            biased;
            () = lock.lost() => return program.stop().await.map_err(failure),
            status = program.child.wait() => return status.map_err(failure),
            signal = next_signal(&mut signals) => program.forward(signal),
        }
    }
}

/// The running program.
struct Program {
    child: Child,
    /// Its own process group, through which signals also reach its children. It has none if it
    /// reads from a terminal, which only the foreground group may do.
    group: Option<Pid>,
}

impl Program {
    fn start(mut command: Command) -> io::Result<Program> {
        let has_group = !io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        let child = command.kill_on_drop(true).spawn()?;
        let group = pid_of(&child).filter(|_| has_group);
        Ok(Program { child, group })
    }

    fn forward(&self, signal: Signal) {
        // The terminal sends these to the whole foreground group, and many programs take a second
        // one as an order to skip their cleanup.
        let is_from_terminal = signal == Signal::INT || signal == Signal::QUIT;
        if self.group.is_some() || !is_from_terminal {
            self.send(signal);
            // A program that has stopped, as after a prompt from the background, would keep the
            // signal pending and the lock held.
            self.send(Signal::CONT);
        }
    }

    async fn stop(&mut self) -> io::Result<ExitStatus> {
        self.send(Signal::TERM);
        // Children may outlive the program, so SIGKILL follows even if it ends in time.
        let _ = tokio::time::timeout(STOP_GRACE, self.child.wait()).await;
        self.send(Signal::KILL);
        self.child.wait().await
    }

    fn send(&self, signal: Signal) {
        // An error means that nobody is left whom this process may signal.
        let _ = match (self.group, pid_of(&self.child)) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, Some(pid)) => kill_process(pid, signal),
            (None, None) => Ok(()),
        };
    }
}

/// Returns `None` once the child has been reaped.
fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Catches the forwarded signals. Those that are ignored, as under `nohup`, stay so for both
/// processes; only Linux tells which they are.
fn listen() -> io::Result<Vec<(Signal, unix::Signal)>> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut signals = Vec::new();
    for signal in FORWARDED {
        if !is_ignored(&status, signal) {
            signals.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
    }
    Ok(signals)
}

fn is_ignored(status: &str, signal: Signal) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

async fn next_signal(signals: &mut [(Signal, unix::Signal)]) -> Signal {
    std::future::poll_fn(|context| {
        for (signal, listener) in signals.iter_mut() {
            if listener.poll_recv(context).is_ready() {
                return Poll::Ready(*signal);
            }
        }
        Poll::Pending
    })
    .await
}

/// Returns the code that a shell would report: 128 plus the signal if one ended the program.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(Exit::Failed as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_a_shell() {
        assert_eq!(exit_code(ExitStatus::from_raw(42 << 8)), 42);
        assert_eq!(exit_code(ExitStatus::from_raw(Signal::TERM.as_raw())), 143);
    }

    #[test]
    fn a_signal_that_nohup_ignores_is_not_caught() {
        let status = "SigBlk:\t0000000000004000\nSigIgn:\t0000000000001001\n";
        assert!(is_ignored(status, Signal::HUP));
        assert!(!is_ignored(status, Signal::TERM) && !is_ignored("", Signal::HUP));
    }
}
