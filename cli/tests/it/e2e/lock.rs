//! Tests `coracle lock` against a real cluster: the token, exit codes, signals and a lost lock.
//! Also tests that its nodes serve a transaction's reads from one state.

use std::cell::Cell;
use std::process::Stdio;
use std::time::Duration;

use coracle_client::{Client, Operation};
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
    // This script stops, as one that prompts from the background does.
    let script = "trap 'exit 42' TERM; echo $CORACLE_LOCK_TOKEN; kill -STOP $$; sleep 1";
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_reads_one_state_through_expiry_and_a_split() {
    let bench = Testbed::start(3).await;
    bench.expect(&["rebalance", "auto", "off"], 0).await;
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
