//! Tests that grants, revocations, rate limits and auditing apply to watches.

use std::time::{Duration, Instant};

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use prost::Message;

use super::cluster::{Cluster, Login, NODE};
use super::wire::{self, DEADLINE, Responses, Wire, refused, retried};
use crate::e2e::until;

const READER: Login<'static> = Login::Certificate("reader");

/// Time for which a paused watch must send no change. Otherwise one takes milliseconds.
const PAUSED_FOR: Duration = Duration::from_secs(3);

async fn open(wire: &Wire, prefix: &str) -> Result<Responses, Fault> {
    let request = wire::watch(prefix).encode_to_vec();
    let begun = retried(async || wire.begin::<()>("FeedService/Watch", request.clone()).await);
    Ok(begun.await?.1)
}

async fn next_changes(responses: &mut Responses) -> Result<Vec<v1::Change>, Fault> {
    Ok(responses.next::<v1::WatchResponse>().await?.expect("a watch never just ends").changes)
}

async fn next_key(responses: &mut Responses) -> Result<String, Fault> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(change) = next_changes(responses).await?.first() {
            return Ok(change.key.escape_ascii().to_string());
        }
        assert!(Instant::now() < deadline, "no change arrives");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_stays_within_its_grant_and_its_limit() {
    let cluster = Cluster::start(1, &["reader"]).await;
    cluster.admin("access grant scan shop --prefix order/ --to cert:reader").await;
    cluster.admin("access audit shop --reads").await;
    let (node, reader) = (cluster.wire(0, NODE), cluster.wire(0, READER));
    for prefix in ["", "order", "user/"] {
        refused(open(&reader, prefix).await.map(drop), Reason::NotAllowed, "cert:reader may not");
    }
    let mut responses = open(&reader, "order/").await.unwrap();
    until("the watch is audited", DEADLINE, async || {
        let parts = ["\"data\"", "cert:reader", "order/"];
        cluster.read("node1.audit").lines().any(|line| parts.iter().all(|it| line.contains(it)))
    })
    .await;

    // The first value takes a minute to pay for.
    cluster.admin("limit set slow --to cert:reader --bytes 1KiB").await;
    node.put("user/1", "private").await.unwrap();
    node.put("order/1", vec![b'v'; 60 << 10]).await.unwrap();
    assert_eq!(next_key(&mut responses).await.unwrap(), "order/1");
    node.put("order/2", "open").await.unwrap();
    let began = Instant::now();
    while began.elapsed() < PAUSED_FOR {
        assert!(next_changes(&mut responses).await.unwrap().is_empty(), "it is over its limit");
    }
    cluster.admin("limit rm slow").await;
    assert_eq!(next_key(&mut responses).await.unwrap(), "order/2");

    cluster.admin("access revoke scan shop --prefix order/ --from cert:reader").await;
    node.put("order/3", "open").await.unwrap();
    refused(next_key(&mut responses).await, Reason::NotAllowed, "cert:reader may not");
    cluster.stop().await;
}
