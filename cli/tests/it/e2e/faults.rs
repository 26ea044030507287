//! Kills or isolates a leader under load, with real clients, elections and time. Writes must
//! resume, none may be lost, and the node must catch up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_cli_commands::demo::ledger::{Failover, Ledger};
use coracle_cli_commands::demo::load::{Load, verify};
use coracle_cli_commands::demo::tour::busiest;

use super::{MANY_SHARDS, Testbed, until};

/// Failover timeout. Far above the target because the test machine may be busy; a separate command
/// measures the actual time.
const FAILOVER: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    CutOff,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leader_fails_over() {
    check_failover(Fault::Kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_fails_over() {
    check_failover(Fault::CutOff).await;
}

async fn check_failover(fault: Fault) {
    let mut bench = Testbed::start_with_shards(3, MANY_SHARDS).await;
    let ledger = Arc::new(Ledger::new("fault"));
    let keyspace = bench.cluster.client().keyspace("default");
    let load = Load::start(vec![keyspace; 16], ledger.clone(), 400);
    until("every shard accepted a write", FAILOVER, async || ledger.shards().len() == 16).await;

    let (node, led): (_, BTreeSet<_>) = busiest(&ledger).expect("writes were acknowledged");
    let at = bench.cluster.find(node).unwrap_or_else(|failure| panic!("{failure:?}"));
    let began = Instant::now();
    ledger.watch_failover(node, led, began);
    match fault {
        Fault::Kill => {
            bench.cluster.kill(at);
            bench.cluster.reap(at).await;
        }
        Fault::CutOff => {
            let cut = bench.cluster.partition(at).await;
            cut.unwrap_or_else(|failure| panic!("{failure:?}"));
        }
    }
    let whole = |failover: Failover| failover.first_writes.len() == failover.led.len();
    until("the node's shards accept writes again", FAILOVER, async || {
        ledger.failover().is_some_and(whole)
    })
    .await;

    match fault {
        Fault::Kill => bench.cluster.restart(&[at]).await,
        Fault::CutOff => bench.cluster.heal().await,
    }
    .unwrap_or_else(|failure| panic!("{failure:?}"));
    let caught_up = bench.cluster.wait_caught_up(at, Instant::now() + FAILOVER).await;
    caught_up.unwrap_or_else(|failure| panic!("{failure:?}"));
    assert_eq!(load.take_stats().lost, 0, "a read missed an acknowledged write");
    load.finish().await;
    let verified = verify(bench.cluster.client(), "default", &ledger).await;
    let verified = verified.unwrap_or_else(|failure| panic!("{failure:?}"));
    assert_eq!(verified.lost, Vec::<String>::new());
    assert!(verified.acknowledged > 100, "{verified:?}");
    bench.stop().await;
}
