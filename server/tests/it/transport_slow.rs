//! Tests entries, snapshots and heartbeats on an uplink of 1 Mbit/s.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::network::transport::{
    Address, Lane, LinkTest, ResponseFuture, Transport, TransportError,
};
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::ReplicaId;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::transport_harness::{Node, cluster};
use crate::transport_net::MemoryNet;

/// 1 Mbit/s in bytes per second.
const RATE: u64 = 125_000;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends `body` to a shard other than that of [`Node::ask`].
fn ask_other_shard(from: &Node, to: u64, lane: Lane, body: &Bytes) -> ResponseFuture {
    let to = Address { node: NodeId(to), shard: ShardId(9), replica: ReplicaId(4) };
    from.transport.ask(to, lane, body.clone(), TIMEOUT)
}

/// Returns a body in which a misplaced piece shows.
fn large(bytes: u32) -> Bytes {
    (0..bytes / 4).flat_map(u32::to_be_bytes).collect()
}

#[tokio::test(start_paused = true)]
async fn large_requests_cross_once_and_delay_no_small_ones() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    net.set_uplink("n1", RATE);
    let (body, begun) = (large(1 << 20), Instant::now());
    let ask = |(to, lane)| ask_other_shard(&nodes[0], to, lane, &body);
    let mut answers = pin!(join_all([(2, Lane::Appends), (3, Lane::Bulk)].map(ask)));
    let mut rates = Vec::new();
    let answers = loop {
        if let Ok(answers) = timeout(Duration::from_millis(500), &mut answers).await {
            break answers;
        }
        for lane in [Lane::Heartbeat, Lane::Appends] {
            let asked = Instant::now();
            nodes[0].ask(2, lane, "small", TIMEOUT).await.expect("answered");
            let waited = asked.elapsed();
            assert!(waited < Duration::from_millis(300), "{lane:?} took {waited:?}");
        }
        let links = nodes[0].transport.slow_links();
        rates.push(links.iter().map(|link| link.bytes_per_second).sum::<u64>());
    };
    assert!(answers.into_iter().all(|answer| answer.expect("answered") == body));
    assert!(begun.elapsed() < Duration::from_secs(25), "the link needs 17 s");
    assert!((RATE / 2..RATE * 2).contains(&rates[5]), "{rates:?}");
    assert_eq!(nodes[0].transport.slow_links(), []);
}

#[tokio::test(start_paused = true)]
async fn timeout_runs_from_the_arrival() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    net.set_uplink("n1", RATE);
    let (body, begun) = (format!("never {}", "x".repeat(1 << 20)), Instant::now());
    let answer = nodes[0].ask(2, Lane::Appends, &body, TIMEOUT).await;
    assert_eq!(answer, Err(TransportError::Timeout(TIMEOUT)));
    assert!((13..16).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cancelled_request_leaves_no_pieces_in_the_next() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    net.set_uplink("n1", RATE);
    let cancelled = ask_other_shard(&nodes[0], 2, Lane::Appends, &large(1 << 20));
    sleep(Duration::from_secs(1)).await;
    drop(cancelled);
    let next = large(20_000);
    assert_eq!(ask_other_shard(&nodes[0], 2, Lane::Appends, &next).await, Ok(next));
}

#[tokio::test(start_paused = true)]
async fn link_test_tells_a_slow_link_from_a_fast_one() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    net.set_uplink("n1", RATE);
    let within = Duration::from_millis(500);
    let test = LinkTest { from: NodeId(2), to: NodeId(3), bytes: 256 << 10, within };
    assert_eq!(nodes[0].transport.test_link(test).await, Some(true));
    net.set_uplink("n2", RATE);
    assert_eq!(nodes[0].transport.test_link(test).await, Some(false));
    assert_eq!(nodes[0].transport.test_link(LinkTest { to: NodeId(9), ..test }).await, None);
}
