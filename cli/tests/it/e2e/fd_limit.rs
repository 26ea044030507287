//! Tests that a node with more clients than its file descriptor limit allows keeps running and
//! serves its existing connections.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use coracle_client::topology::ShardId;
use coracle_server_base::net::http_get;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{Fixture, plan, until};

const SOFT: u64 = 200;
const HARD: u64 = 1_024;
const TIMEOUT: Duration = Duration::from_secs(30);

async fn gauge(http: std::net::SocketAddr, name: &str) -> u64 {
    let page = http_get(http, "/metrics").await.unwrap().into_body();
    let mut values = page.lines().filter_map(|line| line.strip_prefix(name));
    values.next().unwrap_or_else(|| panic!("no {name}: {page}")).trim().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_survives_more_clients_than_descriptors() {
    // The test process needs descriptors for the client ends.
    let own = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: own.maximum, ..own }).unwrap();
    let alone = super::CLUSTER_LOCK.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("coracle");
    let text = format!(
        "#!/bin/sh\nulimit -Sn {SOFT}\nulimit -Hn {HARD}\nexec '{}' \"$@\"\n",
        env!("CARGO_BIN_EXE_coracle")
    );
    std::fs::write(&program, text).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut plan = plan(1, None, &[]);
    plan.program = program;
    let cluster = coracle_cli_commands::demo::cluster::LocalCluster::prepare(&plan).unwrap();
    let home = tempfile::tempdir().unwrap();
    let mut bench = Fixture { cluster, home, _alone: alone };
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let ports = bench.cluster.process(0).spec().ports;
    assert_eq!(gauge(ports.http, "process_max_fds").await, HARD, "the soft limit is raised");

    let known = bench.cluster.client().keyspace("default");
    known.put("before", "1").await.unwrap();
    let flood: Vec<TcpStream> =
        (0..HARD + 100).map(|_| TcpStream::connect(ports.client).unwrap()).collect();
    let is_full = async || gauge(ports.http, "process_open_fds").await > HARD / 2;
    until("the descriptors are in use", TIMEOUT, is_full).await;
    for at in 0..200 {
        known.put(format!("during/{at}"), vec![0; 1 << 10]).await.unwrap();
    }
    // Compaction makes each store open and write files.
    let address = bench.cluster.nodes()[0].address();
    for shard in 1..=4 {
        let compacted =
            bench.cluster.client().admin().compact_shard(&address, ShardId(shard)).await;
        assert!(compacted.is_ok(), "{compacted:?}");
    }
    let open = gauge(ports.http, "process_open_fds").await;
    assert!(open < HARD * 9 / 10, "{open} of {HARD}");
    drop(flood);
    let free = async || bench.run_with(&["get", "before"], b"").await.stdout == b"1";
    until("new clients are served again", TIMEOUT, free).await;
    assert!(bench.cluster.process(0).exit_report().is_none());
    bench.stop().await;
}
