//! Implements `coracle lock`, which runs a program while it holds a named lock.
//!
//! It takes two processes, and each stops the command if the other is killed:
//!
//! ```text
//! coracle lock        the front: passes on signals and the exit code
//!   coracle lock      the holder: takes and renews the lock
//!     COMMAND …       with all its descendants
//! ```
//!
//! While the command runs, the holder is in a session of its own. So Ctrl-Z, or a signal to the
//! caller's process group, does not end the renewals.

mod process_tree;

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::pin::pin;
use std::process::{Command, ExitCode, ExitStatus};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use coracle_cli_base::args::{Global, LockArgs};
use coracle_cli_base::context::{EnvVars, keyspace_name, resolve};
use coracle_cli_base::encoding::{decode_argument, escape};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_client::{ErrorKind, Keyspace, Lock};
use futures_util::future::LocalBoxFuture;
use rustix::process::{Signal, setsid};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::sleep;

use process_tree::ProcessTree;

/// The variable in which the program gets the fencing token.
const TOKEN_VARIABLE: &str = "CORACLE_LOCK_TOKEN";

/// The variable in which the program gets the value of the lock's key, for a guard.
const VALUE_VARIABLE: &str = "CORACLE_LOCK_VALUE";

/// The variable that makes a process the holder. It has the process id of the front.
const FRONT_VARIABLE: &str = "CORACLE_LOCK_FRONT";

/// How often the holder checks that the front is alive.
const FRONT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a wait for the lock may last before the user is told of it.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(1);

/// What messages say of a lock whose key has no expiry.
const LASTING: &str = "whose key never expires and so belongs to no holder";

/// The signals that are passed on to the program.
const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Acquires the lock, runs the program, releases the lock, and returns the program's exit code.
///
/// The holder is this program with the same arguments, so only `main` may call this.
pub fn run<'a>(
    args: LockArgs,
    global: &'a Global,
    output: &'a Output,
) -> LocalBoxFuture<'a, Result<ExitCode, Failure>> {
    if is_holder() { Box::pin(hold(args, global, output)) } else { Box::pin(front()) }
}

/// Returns whether another `coracle lock` has started this process, and has printed the warnings
/// about its command line.
pub fn is_holder() -> bool {
    std::env::var_os(FRONT_VARIABLE).is_some()
}

/// Runs the holder, and stops its command if it is killed.
async fn front() -> Result<ExitCode, Failure> {
    let failure = |error: io::Error| Failure::io("start", "the lock's holder", &error);
    let mut signals = listen().map_err(failure)?;
    let mut command = Command::new(std::env::current_exe().map_err(failure)?);
    command.args(std::env::args_os().skip(1)).env(FRONT_VARIABLE, std::process::id().to_string());
    let mut holder = ProcessTree::start(&mut command).map_err(failure)?;
    let status = loop {
        tokio::select! {
            biased;
            status = holder.program_ended() => break status,
            signal = next_signal(&mut signals) => holder.signal_program(signal),
        }
    };
    if status.signal().is_some() && holder.has_processes() {
        holder.stop().await;
        let what = format!("the lock's holder ended with {status}, so the command was stopped");
        return Err(Failure::new(Exit::Precondition, what).next("the lock is free after its --ttl"));
    }
    if let Some(signal) = status.signal() {
        // A script stops at Ctrl-C only if its command dies of it. This process catches the signal,
        // and the program that replaces it does not.
        let _ = Command::new("/bin/sh").arg("-c").arg(format!("kill -{signal} $$")).exec();
    }
    Ok(ExitCode::from(exit_code(status)))
}

/// Completes once the front has been killed.
async fn front_gone() {
    let front = std::env::var(FRONT_VARIABLE).ok().and_then(|id| id.parse::<u32>().ok());
    while front == Some(std::os::unix::process::parent_id()) {
        sleep(FRONT_CHECK_INTERVAL).await;
    }
}

async fn hold(args: LockArgs, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    let key = decode_argument(&args.addressing, "the name", &args.name)?;
    let name = format!("the lock \"{}\"", escape(&key));
    let lock = tokio::select! {
        biased;
        () = front_gone() => {
            return Err(Failure::failed("coracle lock was killed, so the command was not run"));
        }
        lock = acquire(&args, key, &name, global, output) => lock?,
    };
    let ended = supervise(&args.command, &lock).await;
    // A lost lock is gone or about to expire, and the cluster may not answer.
    let was_held = lock.is_held()
        && lock.release().await.unwrap_or_else(|error| {
            let is_lost = error.kind() == ErrorKind::ConditionFailed;
            if !is_lost {
                output.note(&format!("{name} was not released, and is left to expire: {error}"));
            }
            !is_lost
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

/// Waits for the lock as long as `--wait` allows, and says what is in the way.
async fn acquire(
    args: &LockArgs,
    key: Bytes,
    name: &str,
    global: &Global,
    output: &Output,
) -> Result<Lock, Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.lasting_client(global).await?;
    let keyspace = client.keyspace(keyspace_name(&target, args.addressing.keyspace.as_deref()));
    let named = keyspace.lock(key.clone(), args.ttl);
    let mut acquiring = pin!(async {
        match args.wait {
            Some(wait) => named.acquire_within(wait).await,
            None => named.acquire().await.map(Some),
        }
    });
    let waiting = async {
        sleep(SILENT_WAIT_MAX).await;
        match lasting_key(&keyspace, &key).await {
            Some(remedy) => format!("waiting for {name}, {LASTING}: {remedy}"),
            None => format!("waiting for {name}"),
        }
    };
    let acquired = tokio::select! {
        biased;
        acquired = &mut acquiring => acquired,
        text = waiting => {
            output.note(&text);
            acquiring.await
        }
    };
    let acquired = acquired.map_err(|error| Failure::call(format!("acquire {name}"), &error))?;
    if let Some(lock) = acquired {
        return Ok(lock);
    }
    let (what, next) = match lasting_key(&keyspace, &key).await {
        Some(remedy) => (format!("the command was not run under {name}, {LASTING}"), remedy),
        None => (
            format!("{name} is held by another process, so the command was not run"),
            "raise --wait, or omit it".to_owned(),
        ),
    };
    Err(Failure::new(Exit::Precondition, what).next(next))
}

/// Returns the remedy if the key exists without an expiry, which that of a lock never does.
async fn lasting_key(keyspace: &Keyspace, key: &Bytes) -> Option<String> {
    let entry = keyspace.get(key.clone()).await.ok()??;
    entry.expires_at_ms.is_none().then(|| {
        let keyspace = keyspace.name();
        format!("choose another name, or remove the key with coracle delete NAME -k {keyspace}")
    })
}

/// Runs the command until it has ended. Stops it if the lock is lost or the front is killed.
async fn supervise(words: &[OsString], lock: &Lock) -> Result<ExitStatus, Failure> {
    let Some((path, arguments)) = words.split_first() else {
        return Err(Failure::usage("no command follows --"));
    };
    let failure = |error: io::Error| Failure::io("run", path, &error);
    let mut signals = listen().map_err(failure)?;
    let value = lock.guard().required_value().cloned().unwrap_or_default();
    let mut command = Command::new(path);
    command.args(arguments).env_remove(FRONT_VARIABLE);
    command.env(TOKEN_VARIABLE, lock.token().to_string());
    command.env(VALUE_VARIABLE, OsStr::from_bytes(&value));
    // Only the caller's group may read from the terminal.
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    let mut tree = ProcessTree::start(&mut command).map_err(failure)?;
    // This fails only for the leader of a group, which the front has not made this process.
    let _ = setsid();
    let mut is_interrupted = false;
    loop {
        tokio::select! {
            biased;
            () = lock.lost() => break,
            () = front_gone() => break,
            signal = next_signal(&mut signals) => {
                is_interrupted |= signal != Signal::USR1 && signal != Signal::USR2;
                tree.forward(signal);
            }
            status = tree.ended() => {
                // Only a command that has run to its end can have meant to leave daemons behind.
                if !is_interrupted && status.signal().is_none() {
                    return Ok(status);
                }
                break;
            }
        }
    }
    Ok(tree.stop().await)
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
