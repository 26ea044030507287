//! Tests that node restarts and the connection age limit fail no request, for both the smart client
//! and a plain gRPC client behind a load balancer with delayed health checks.

use std::process::Stdio;
use std::time::{Duration, Instant};

use coracle_jepsen_live::cluster::balancer::{Backend, Balancer};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use super::python::{clean, example_dir, python};
use super::{Fixture, MANY_SHARDS, Writers, until};
use crate::offline::text;

/// Delay before the load balancer sees a change in readiness.
const HEALTH_DELAY: Duration = Duration::from_millis(700);
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_and_old_connections_fail_no_call() {
    let python = python();
    let settings = ["node.stop_delay=1500ms", "limits.connection_age=500ms"];
    let mut bench = Fixture::prepare_with_shards(3, MANY_SHARDS, &settings).await;
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let balancer = Balancer::start(3, HEALTH_DELAY).await.unwrap();
    for at in 0..3 {
        let ports = bench.cluster.process(at).spec().ports;
        balancer.watch(at, Backend { client: ports.client, http: ports.http });
    }
    until("the balancer sees all nodes", TIMEOUT, async || balancer.is_complete()).await;

    let mut plain = tokio::process::Command::from(clean(&python));
    plain.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/e2e/plain_calls.py"));
    plain.arg(example_dir()).arg(balancer.address().to_string()).kill_on_drop(true);
    plain.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut plain = plain.spawn().unwrap();
    let mut stdout = BufReader::new(plain.stdout.take().unwrap()).lines();
    let first = tokio::time::timeout(TIMEOUT, stdout.next_line()).await.expect("in time");
    assert_eq!(first.unwrap().as_deref(), Some("ready"));

    let writers = Writers::start(&bench.new_client(), 8, 400);
    for at in 0..3 {
        let began = Instant::now();
        let status = bench.cluster.process(at).stop(TIMEOUT).await;
        let took = began.elapsed();
        let tail = bench.cluster.process(at).log_tail();
        assert!(status.is_some_and(|status| status.success()), "{status:?}: {tail}");
        assert!(took >= Duration::from_millis(1_500), "stop delay was skipped: {took:?}");
        assert!(took < Duration::from_secs(8), "the stop took too long: {took:?}");
        let restarted = bench.cluster.restart(&[at]).await;
        restarted.unwrap_or_else(|failure| panic!("{failure:?}"));
        until("the balancer sees the node", TIMEOUT, async || balancer.is_complete()).await;
    }
    drop(plain.stdin.take());
    let mut rest = Vec::new();
    stdout.into_inner().read_to_end(&mut rest).await.unwrap();
    let rest = text(&rest);
    println!("{rest}");
    assert!(!rest.contains("failed"), "{rest}");
    assert!(plain.wait().await.unwrap().success());
    let window = writers.load.take_stats();
    println!("p99 {:?}, longest {:?}", window.quantile(0.99), window.quantile(1.0));
    assert_eq!((window.failed, window.last_failure), (0, None));
    // Expect thousands of calls, or a few hundred on a busy machine.
    assert!(window.ok > 100, "only {} calls succeeded", window.ok);
    writers.assert_no_loss().await;
    drop(balancer);
    bench.stop().await;
}
