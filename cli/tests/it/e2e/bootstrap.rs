//! Tests the hints before bootstrap: the server, a premature command and a waiting `init` each
//! print the next step. So do `init` and `ring set` if the regions are too far apart.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{Fixture, until};
use crate::offline::coracle;

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_step_is_printed_before_bootstrap() {
    let mut bench = Fixture::prepare(2, &[]).await;
    let endpoint = bench.cluster.nodes()[0].address();
    let first = bench.cluster.process(0);
    first.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    let next = format!("coracle init --nodes 2 --endpoints {endpoint}");
    until("the node logs the command", TIMEOUT, async || first.log_tail().contains(&next)).await;

    let (_, early) = bench.expect(&["put", "a", "b"], 5).await;
    let next = format!("coracle init --nodes N --endpoints {endpoint}");
    assert!(early.contains("there is no cluster yet") && early.contains(&next), "{early}");

    let (_, ended) = bench.expect(&["init", "--nodes", "2", "--timeout", "2s"], 5).await;
    assert!(ended.contains("there is no cluster yet") && ended.contains("--join"), "{ended}");

    let args = ["init", "--nodes", "2", "--endpoints", &endpoint];
    let mut init = Command::from(coracle(bench.home.path(), &args));
    let mut init = init.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(init.stderr.take().unwrap()).lines();
    let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await;
    let line = line.expect("init reports what it waits for").unwrap().unwrap_or_default();
    let peer = bench.cluster.process(0).spec().ports.peer.to_string();
    assert!(line.contains("2 nodes") && line.ends_with(&format!("--join {peer}")), "{line}");

    let second = bench.cluster.process(1);
    second.start().unwrap_or_else(|failure| panic!("{failure:?}"));
    assert!(init.wait().await.unwrap().success(), "init continues once the second node starts");
    bench.expect(&["put", "a", "b"], 0).await;
    // Users are likely to pass the client address by mistake.
    let (_, err) = bench.expect(&["node", "add", &endpoint], 8).await;
    assert!(err.contains("client address") && err.contains(&peer), "{err}");
    bench.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_and_ring_set_print_the_round_trip_to_set() {
    // The zones a, b and c become the regions.
    let mut bench = Fixture::prepare(3, &[]).await;
    bench.cluster.spread(Duration::from_millis(100)).await.unwrap();
    for at in 0..3 {
        bench.cluster.set(at, "raft.round_trip=0ms");
        bench.cluster.process(at).start().unwrap_or_else(|failure| panic!("{failure:?}"));
    }
    let all_answer = async || bench.cluster.statuses().await.iter().all(Option::is_some);
    until("the nodes answer", TIMEOUT, all_answer).await;
    for (command, code, outcome) in [
        ("init --nodes 3 --shards 1 --regions a,b,c --voters 3", 1, "is initialized, but"),
        ("ring set default --regions b,a,c --voters 3", 0, "warning: the round trip"),
    ] {
        let (_, err) = bench.expect(&Vec::from_iter(command.split(' ')), code).await;
        let value = err.split_once("--round-trip ").and_then(|(_, rest)| rest.split_once("ms"));
        let value = value.and_then(|(number, _)| number.parse::<u32>().ok());
        assert!(err.contains(outcome) && value.is_some_and(|ms| ms >= 110), "{err}");
    }
    bench.stop().await;
}
