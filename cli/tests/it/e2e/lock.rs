//! Tests `coracle lock` against a real cluster: the token, exit codes, signals and a lost lock.
//! Also tests that its nodes serve a transaction's reads from one state.

use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use coracle_client::{Client, Operation};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::{Fixture, until};
use crate::offline::{coracle, text};

/// Time for any one step, on a slow machine.
const LIMIT: Duration = Duration::from_secs(30);

/// Writes its process id to the file `$1`, and runs until the file `go` exists. SIGTERM only makes
/// it create the file `$1.told`. It also ends with the test's directory.
const WORKER: &str = "trap ': >$1.told' TERM; echo $$ >$1
    while [ -e worker ] && [ ! -e go ]; do sleep 0.05; done";

/// Prepares a script under the lock `job`, in a directory that has the script `worker`.
fn locked(bench: &Fixture, flags: &[&str], script: &str) -> Command {
    let worker = bench.home.path().join("worker");
    if !worker.exists() {
        std::fs::write(worker, WORKER).unwrap();
    }
    let endpoints = bench.endpoints();
    let mut args = vec!["lock", "job", "--endpoints", endpoints.as_str()];
    args.extend_from_slice(flags);
    args.extend(["--", "sh", "-c", script]);
    let mut command = Command::from(coracle(bench.home.path(), &args));
    command.current_dir(bench.home.path()).process_group(0);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

fn start(bench: &Fixture, flags: &[&str], script: &str) -> Child {
    locked(bench, flags, script).spawn().unwrap()
}

fn pid_of(child: &Child) -> Pid {
    Pid::from_raw(i32::try_from(child.id().unwrap()).unwrap()).unwrap()
}

/// Waits for the process id in a file of the script's directory.
async fn pid_in(bench: &Fixture, file: &str) -> Pid {
    let path = bench.home.path().join(file);
    let read = || std::fs::read_to_string(&path).ok()?.strip_suffix('\n')?.parse::<i32>().ok();
    until(file, LIMIT, async || read().is_some()).await;
    Pid::from_raw(read().unwrap()).unwrap()
}

async fn until_exists(bench: &Fixture, file: &str) {
    until(file, LIMIT, async || bench.home.path().join(file).exists()).await;
}

fn is_alive(pid: Pid) -> bool {
    Path::new(&format!("/proc/{}", pid.as_raw_pid())).exists()
}

/// Waits for a line on standard error that contains `wanted`.
async fn until_said(child: &mut Child, wanted: &str) {
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
    let reading =
        async { while !lines.next_line().await.unwrap().expect(wanted).contains(wanted) {} };
    timeout(LIMIT, reading).await.expect(wanted);
}

/// Waits until the lock's key is written again.
async fn until_renewed(bench: &Fixture) {
    let version = async || {
        let (found, _) = bench.expect(&["get", "job", "-o", "json"], 0).await;
        serde_json::from_str::<serde_json::Value>(&found).unwrap()["version"].clone()
    };
    let first = version().await;
    let polling = async {
        while version().await == first {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(LIMIT, polling).await.expect("the lock is renewed");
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
    let bench = Fixture::start(1).await;
    // This script stops, as one that prompts from the background does.
    let script = "trap 'exit 42' TERM; echo $CORACLE_LOCK_TOKEN; kill -STOP $$; sleep 1";
    let mut first = start(&bench, &[], script);
    let first_token = token_of(&mut first).await;
    let err = expect_exit(start(&bench, &["--wait", "0s"], "true"), 8).await;
    assert!(err.contains("\"job\" is held"), "{err}");

    // This script and its child ignore SIGTERM.
    let script = "trap '' TERM; echo $CORACLE_LOCK_TOKEN; sleep 60; true";
    let mut second = start(&bench, &["--ttl", "10s"], script);
    kill_process(pid_of(&first), Signal::TERM).unwrap();
    expect_exit(first, 42).await;
    assert!(token_of(&mut second).await > first_token);

    bench.expect(&["delete", "job"], 0).await;
    let err = expect_exit(second, 8).await;
    assert!(err.contains("\"job\" was lost"), "{err}");

    expect_exit(start(&bench, &["--wait", "0s"], "true"), 0).await;
    bench.expect(&["get", "job"], 3).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_is_kept_until_the_last_process_of_the_command_has_ended() {
    let bench = Fixture::start(1).await;
    let go = bench.home.path().join("go");
    // `timeout` moves its command to another process group.
    let script = "setsid sh worker daemon & timeout 600 sh worker step; true";
    let mut job = start(&bench, &[], script);
    let (daemon, step) = (pid_in(&bench, "daemon").await, pid_in(&bench, "step").await);
    kill_process(pid_of(&job), Signal::TERM).unwrap();
    until_exists(&bench, "step.told").await;
    until_said(&mut job, "the lock is kept").await;
    bench.expect(&["get", "job"], 0).await;
    assert!(is_alive(step) && !bench.home.path().join("daemon.told").exists());
    kill_process(step, Signal::KILL).unwrap();
    expect_exit(job, 143).await;
    assert!(!is_alive(daemon));

    let script = "setsid sh -c 'echo $$ >left; exec sh worker idle' >/dev/null 2>&1 &
        sh worker background & exit 7";
    let mut job = start(&bench, &[], script);
    let (daemon, background) = (pid_in(&bench, "left").await, pid_in(&bench, "background").await);
    until_said(&mut job, "the lock is kept").await;
    bench.expect(&["get", "job"], 0).await;
    kill_process(background, Signal::KILL).unwrap();
    expect_exit(job, 7).await;
    assert!(is_alive(daemon), "an undisturbed command may leave a daemon");
    std::fs::write(go, "").unwrap();
    bench.expect(&["get", "job"], 3).await;
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_process_outlives_a_lost_lock_or_a_killed_holder() {
    let bench = Fixture::start(1).await;
    for has_terminal in [false, true] {
        for mishap in ["loss", "holder", "group"] {
            let name = format!("{mishap}-{has_terminal}");
            let script = format!(
                "echo $PPID >{name}.holder; setsid sh worker {name}.daemon & sh worker {name}; true"
            );
            let mut command = locked(&bench, &["--ttl", "10s"], &script);
            if has_terminal {
                // This is the other end of a new terminal, which counts as one too.
                command.stdin(std::fs::File::open("/dev/ptmx").unwrap());
            }
            let job = command.spawn().unwrap();
            let daemon = pid_in(&bench, &format!("{name}.daemon")).await;
            let worker = pid_in(&bench, &name).await;
            let holder = pid_in(&bench, &format!("{name}.holder")).await;
            match mishap {
                "loss" => {
                    bench.expect(&["delete", "job"], 0).await;
                    assert!(expect_exit(job, 8).await.contains("was lost"));
                    until_exists(&bench, &format!("{name}.told")).await;
                }
                "holder" => {
                    kill_process(holder, Signal::KILL).unwrap();
                    assert!(expect_exit(job, 8).await.contains("was stopped"));
                    bench.expect(&["delete", "job"], 0).await;
                }
                _ => {
                    let has_left = async || rustix::process::getpgid(Some(holder)) == Ok(holder);
                    until("the holder leaves the group", LIMIT, has_left).await;
                    kill_process_group(pid_of(&job), Signal::STOP).unwrap();
                    until_renewed(&bench).await;
                    kill_process_group(pid_of(&job), Signal::KILL).unwrap();
                    timeout(LIMIT, job.wait_with_output()).await.expect("all end").unwrap();
                    bench.expect(&["get", "job"], 3).await;
                }
            }
            assert!(!is_alive(worker) && !is_alive(daemon), "{name}");
        }
    }
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_names_a_key_that_never_expires_and_a_guard_outlasts_renewals() {
    let bench = Fixture::start(1).await;
    bench.expect(&["put", "job", "host-1"], 0).await;
    let err = expect_exit(start(&bench, &["--wait", "0s"], "true"), 8).await;
    assert!(err.contains("never expires") && err.contains("coracle delete"), "{err}");

    let script = format!(
        "sh worker step; '{}' batch --endpoints {} \"check job --if-value $CORACLE_LOCK_VALUE\" \
         'put report done'",
        env!("CARGO_BIN_EXE_coracle"),
        bench.endpoints()
    );
    let mut job = start(&bench, &["--ttl", "10s"], &script);
    until_said(&mut job, "never expires").await;
    bench.expect(&["delete", "job"], 0).await;
    pid_in(&bench, "step").await;

    for signal in [Signal::KILL, Signal::TERM] {
        let mut waiter = start(&bench, &[], "touch ran");
        until_said(&mut waiter, "waiting for the lock \"job\"").await;
        kill_process(pid_of(&waiter), signal).unwrap();
        let ended = timeout(LIMIT, waiter.wait_with_output()).await.expect("its holder ends too");
        assert_eq!(ended.unwrap().status.signal(), Some(signal.as_raw()));
    }

    until_renewed(&bench).await;
    std::fs::write(bench.home.path().join("go"), "").unwrap();
    expect_exit(job, 0).await;
    bench.expect(&["get", "report"], 0).await;
    assert!(!bench.home.path().join("ran").exists());
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_reads_one_state_through_expiry_and_a_split() {
    let bench = Fixture::start(3).await;
    bench.expect(&["rebalance", "set", "--automatic", "off"], 0).await;
    bench.expect(&["keyspace", "create", "shop", "--entity", "delimiter:/"], 0).await;
    let seeds: Vec<String> = bench.cluster.nodes().iter().map(|node| node.address()).collect();
    let client = Client::builder().seeds(seeds).operation_timeout(LIMIT).connect_lazy().unwrap();
    let (shop, is_split) = (client.keyspace("shop"), Cell::new(false));
    let write = async {
        for number in (0u64..).take_while(|_| !is_split.get()) {
            let put = |key: &'static str| Operation::put(key, number.to_string());
            // A node reads all keys again if one has expired.
            let ttl = if number % 8 < 4 { Duration::from_millis(1) } else { LIMIT };
            let batch = [put("7/a"), put("7/b"), put("7/c").ttl(ttl)];
            assert!(shop.batch(batch).await.unwrap().applied.is_some());
        }
    };
    let read = async {
        while !is_split.get() {
            let seen = shop.transact(|tx| async move { tx.multi_get(["7/a", "7/b", "7/c"]).await });
            let seen = seen.await.unwrap();
            let version = |at: usize| seen[at].as_ref().map(|entry| entry.version);
            assert_eq!(version(0), version(1), "{seen:?}");
            assert!(version(2).is_none() || version(2) == version(0), "{seen:?}");
        }
    };
    let split = async {
        let (found, _) = bench.expect(&["shard", "of", "7/a", "-k", "shop", "-o", "json"], 0).await;
        let shard = serde_json::from_str::<serde_json::Value>(&found).unwrap()["shard"].to_string();
        // The entity moves to the new shard.
        let args = ["shard", "split", shard.as_str(), "--key", "7/a", "--keyspace", "shop"];
        bench.expect(&[&args[..], &["--wait", "--timeout", "50s"][..]].concat(), 0).await;
        is_split.set(true);
    };
    tokio::join!(write, read, split);
    bench.stop().await;
}
