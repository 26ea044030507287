//! Tests `coracle lock` against a real cluster: the token, exit codes, signals and a lost lock.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::Testbed;
use crate::offline::{coracle, text};

/// Time for any one step, on a slow machine.
const LIMIT: Duration = Duration::from_secs(30);

/// Starts a script under the lock `job`.
fn start(bench: &Testbed, flags: &[&str], script: &str) -> Child {
    let endpoints = bench.endpoints();
    let mut args = vec!["lock", "job", "--endpoints", endpoints.as_str()];
    args.extend_from_slice(flags);
    args.extend(["--", "sh", "-c", script]);
    let mut command = Command::from(coracle(bench.home.path(), &args));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

/// Reads the token, which the script prints first.
async fn token_of(child: &mut Child) -> u64 {
    let (mut out, mut line) = (BufReader::new(child.stdout.as_mut().unwrap()), String::new());
    timeout(LIMIT, out.read_line(&mut line)).await.expect("the script starts").unwrap();
    line.trim().parse().unwrap_or_else(|_| panic!("{line:?} is no token"))
}

/// Waits until the command and all that share its pipes have ended. Returns standard error.
async fn expect_exit(child: Child, code: i32) -> String {
    let output = timeout(LIMIT, child.wait_with_output()).await.expect("all end").unwrap();
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{err}");
    err
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_runs_only_while_it_holds_the_lock() {
    let bench = Testbed::start(1).await;
    let script =
        "trap 'exit 42' TERM; echo $CORACLE_LOCK_TOKEN; for i in $(seq 60); do sleep 1; done";
    let mut first = start(&bench, &[], script);
    let first_token = token_of(&mut first).await;
    let err = expect_exit(start(&bench, &["--wait", "0s"], "true"), 8).await;
    assert!(err.contains("\"job\" is held"), "{err}");

    // This script and its child ignore SIGTERM.
    let script = "trap '' TERM; echo $CORACLE_LOCK_TOKEN; sleep 60; true";
    let mut second = start(&bench, &["--ttl", "10s"], script);
    let pid = Pid::from_raw(i32::try_from(first.id().unwrap()).unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    expect_exit(first, 42).await;
    assert!(token_of(&mut second).await > first_token);

    bench.expect(&["delete", "job"], 0).await;
    let err = expect_exit(second, 8).await;
    assert!(err.contains("\"job\" was lost"), "{err}");

    expect_exit(start(&bench, &["--wait", "0s"], "true"), 0).await;
    bench.expect(&["get", "job"], 3).await;
    bench.stop().await;
}
