//! Tests that node restarts and the connection age limit fail no request, for both the smart client
//! and a plain gRPC client behind a load balancer with delayed health checks.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_cli_commands::demo::ledger::Ledger;
use coracle_cli_commands::demo::load::Load;
use coracle_client::Client;
use coracle_server_base::net::http_get;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::python::{clean, example_dir, python};
use super::{MANY_SHARDS, Testbed, assert_no_loss};
use crate::offline::text;

/// Delay before the load balancer sees a change in readiness.
const HEALTH_DELAY: Duration = Duration::from_millis(700);
/// Health check interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A round-robin TCP load balancer over the nodes that were recently ready.
struct Balancer {
    address: SocketAddr,
    /// The balancer's delayed view of each node's readiness.
    ready: Arc<Mutex<Vec<bool>>>,
    tasks: tokio::task::JoinSet<()>,
}

impl Balancer {
    async fn start(nodes: Vec<(SocketAddr, SocketAddr)>) -> Balancer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ready = Arc::new(Mutex::new(vec![true; nodes.len()]));
        let mut tasks = tokio::task::JoinSet::new();
        for (at, (_, http)) in nodes.iter().copied().enumerate() {
            let ready = ready.clone();
            tasks.spawn(async move {
                let mut seen = std::collections::VecDeque::new();
                loop {
                    seen.push_back((Instant::now(), is_ready(http).await));
                    while seen.front().is_some_and(|(at, _)| at.elapsed() >= HEALTH_DELAY) {
                        ready.lock().unwrap()[at] = seen.pop_front().expect("not empty").1;
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            });
        }
        let of_nodes = ready.clone();
        tasks.spawn(async move {
            let next = AtomicUsize::new(0);
            loop {
                let (mut client, _) = listener.accept().await.unwrap();
                let ready: Vec<SocketAddr> = {
                    let ready = of_nodes.lock().unwrap();
                    let all = nodes.iter().zip(&*ready);
                    all.filter(|(_, ready)| **ready).map(|((node, _), _)| *node).collect()
                };
                let node = ready[next.fetch_add(1, Ordering::Relaxed) % ready.len()];
                tokio::spawn(async move {
                    if let Ok(mut node) = TcpStream::connect(node).await {
                        let _ = copy_bidirectional(&mut client, &mut node).await;
                    }
                });
            }
        });
        Balancer { address, ready, tasks }
    }
}

async fn is_ready(http: SocketAddr) -> bool {
    http_get(http, "/readyz").await.is_ok_and(|response| response.status() == 200)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_and_old_connections_fail_no_call() {
    let python = python();
    let settings = ["node.stop_delay=1500ms", "limits.connection_age=500ms"];
    let mut bench = Testbed::prepare_with_shards(3, MANY_SHARDS, &settings).await;
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let ports = (0..3).map(|at| bench.cluster.process(at).spec().ports);
    let balancer = Balancer::start(ports.map(|ports| (ports.client, ports.http)).collect()).await;

    let mut plain = tokio::process::Command::from(clean(&python));
    plain.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/e2e/plain_calls.py"));
    plain.arg(example_dir()).arg(balancer.address.to_string()).kill_on_drop(true);
    plain.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut plain = plain.spawn().unwrap();
    let mut stdout = BufReader::new(plain.stdout.take().unwrap()).lines();
    let first = tokio::time::timeout(TIMEOUT, stdout.next_line()).await.expect("in time");
    assert_eq!(first.unwrap().as_deref(), Some("ready"));

    let ledger = Arc::new(Ledger::new("restarts"));
    let seeds: Vec<String> = bench.cluster.nodes().iter().map(|node| node.address()).collect();
    let client = Client::builder().seeds(seeds).connect_lazy().unwrap();
    let writers = (0..8).map(|_| client.keyspace("default")).collect();
    let load = Load::start(writers, ledger.clone(), 400);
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
        let all = async || balancer.ready.lock().unwrap().iter().all(|ready| *ready);
        super::until("the balancer sees the node", TIMEOUT, all).await;
    }
    drop(plain.stdin.take());
    let mut rest = Vec::new();
    stdout.into_inner().read_to_end(&mut rest).await.unwrap();
    let rest = text(&rest);
    println!("{rest}");
    assert!(!rest.contains("failed"), "{rest}");
    assert!(plain.wait().await.unwrap().success());
    let window = load.take_stats();
    println!("p99 {:?}, longest {:?}", window.quantile(0.99), window.quantile(1.0));
    assert_eq!((window.failed, window.last_failure), (0, None));
    // Expect thousands of calls, or a few hundred on a busy machine.
    assert!(window.ok > 100, "only {} calls succeeded", window.ok);
    assert_no_loss(load, &client, &ledger).await;
    drop(balancer.tasks);
    bench.stop().await;
}
