//! Tests TLS between nodes: refusals, migration from plain text, renewal and revocation.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_raft::network::transport::Lane;
use coracle_server_security::tls::Tls;
use tokio::time::{Instant, sleep};

use crate::tls_harness::{Ca, NodeFiles, YEAR_MS, key_hash, node_params, params};
use crate::transport_harness::{LONG, Node, known, settings, unreachable, until};
use crate::transport_net::MemoryNet;

/// Starts node 1 or 2.
async fn start(net: &MemoryNet, id: u64, start_count: u64, tls: Option<Arc<Tls>>) -> Node {
    let (own, host) = (known(id, start_count), net.host(&format!("n{id}")));
    let listener = host.listen(&own.peer_address).await.unwrap();
    Node::start_with(host, listener, settings(own, &[known(3 - id, 1)]), tls)
}

async fn pair(net: &MemoryNet, first: Option<Arc<Tls>>, second: Option<Arc<Tls>>) -> [Node; 2] {
    [start(net, 1, 1, first).await, start(net, 2, 1, second).await]
}

fn secure(credentials: &str) -> Option<Arc<Tls>> {
    Some(NodeFiles::new(credentials).load().unwrap())
}

fn insecure(credentials: &str) -> Option<Arc<Tls>> {
    Some(NodeFiles::new(credentials).with("listen.insecure", "true").load().unwrap())
}

/// Returns whether node 1 has sent a readable frame since the last call.
fn sent_plain_text(net: &MemoryNet) -> bool {
    !net.link("n1", "n2:1", true, |link| std::mem::take(&mut link.frames)).is_empty()
}

/// Waits until requests fail for this cause.
async fn expect_refusal(from: &Node, to: u64, cause: &str) {
    let deadline = Instant::now() + LONG;
    loop {
        let answer = from.ask(to, Lane::Control, "refused", LONG).await;
        if answer.as_ref().is_err_and(|error| error.to_string().contains(cause)) {
            return;
        }
        assert!(Instant::now() < deadline, "expected {cause:?}: {answer:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_exchange_large_messages_encrypted() {
    let (net, ca) = (MemoryNet::default(), Ca::new("ca"));
    let [one, two] = pair(&net, secure(&ca.node()), insecure(&ca.node())).await;
    one.reach(2).await;
    two.reach(1).await;
    let large = "x".repeat(1 << 20);
    assert_eq!(one.ask(2, Lane::Bulk, &large, LONG).await.unwrap(), large.as_bytes());
    assert!(!sent_plain_text(&net));
}

#[tokio::test(start_paused = true)]
async fn both_ends_learn_that_one_lacks_credentials() {
    let net = MemoryNet::default();
    let [one, two] = pair(&net, secure(&Ca::new("ca").node()), None).await;
    expect_refusal(&one, 2, "without speaking TLS").await;
    expect_refusal(&two, 1, "requires TLS").await;
    assert!(one.recorder.received().is_empty() && !sent_plain_text(&net));
}

#[tokio::test(start_paused = true)]
async fn insecure_node_uses_plain_text_until_its_peer_has_credentials() {
    let (net, ca) = (MemoryNet::default(), Ca::new("ca"));
    let [one, two] = pair(&net, insecure(&ca.node()), None).await;
    one.reach(2).await;
    two.reach(1).await;
    two.stop().await;
    until("the disconnect", || !one.recorder.lost.lock().is_empty()).await;
    assert!(sent_plain_text(&net));
    let two = start(&net, 2, 2, secure(&ca.node())).await;
    one.reach(2).await;
    two.reach(1).await;
}

#[tokio::test(start_paused = true)]
async fn bad_certificate_causes_no_fallback() {
    let net = MemoryNet::default();
    let (ours, theirs) = (Ca::new("ours").node(), Ca::new("theirs").node());
    let [one, two] = pair(&net, insecure(&ours), insecure(&theirs)).await;
    expect_refusal(&one, 2, "a CA that this cluster does not trust").await;
    assert!(two.recorder.received().is_empty() && !sent_plain_text(&net));
}

#[tokio::test(start_paused = true)]
async fn certificate_without_the_node_name_is_refused_in_both_directions() {
    let (net, ca) = (MemoryNet::default(), Ca::new("ca"));
    // Node 2 accepts node 1, whose certificate has both names.
    let both = params(&["node.coracle.internal", "other.example"], 9999);
    let other = ca.issue(&params(&["other.example"], 9999)) + &ca.pem;
    let other = NodeFiles::new(&other).with("tls.node_name", "other.example").load().unwrap();
    let [one, two] = pair(&net, secure(&(ca.issue(&both) + &ca.pem)), Some(other)).await;
    expect_refusal(&one, 2, "is not a node's").await;
    expect_refusal(&two, 1, "lacks the other node's tls.node_name").await;
    assert!(one.recorder.received().is_empty());
}

#[tokio::test(start_paused = true)]
async fn revocation_closes_connections_in_both_directions() {
    let (net, ca) = (MemoryNet::default(), Ca::new("ca"));
    let (tls, stolen) = (secure(&ca.node()).unwrap(), ca.node());
    let [one, two] = pair(&net, Some(tls.clone()), secure(&stolen)).await;
    one.reach(2).await;
    two.reach(1).await;
    tls.set_revoked([key_hash(&stolen)].into());
    assert!(unreachable(one.ask(2, Lane::Appends, "late", LONG).await).contains("is revoked"));
    expect_refusal(&two, 1, "refuses this node's certificate: it is revoked").await;
}

#[tokio::test(start_paused = true)]
async fn expiry_closes_connections() {
    let (net, ca) = (MemoryNet::default(), Ca::new("ca"));
    let (files, brief) = (NodeFiles::new(&ca.node()), ca.issue(&node_params(2031)) + &ca.pem);
    let [one, two] = pair(&net, Some(files.load().unwrap()), secure(&brief)).await;
    one.reach(2).await;
    two.reach(1).await;
    files.clock.0.fetch_add(2 * YEAR_MS, Ordering::SeqCst);
    expect_refusal(&one, 2, "expired on 2031-01-01").await;
    expect_refusal(&two, 1, "the other node's clock is wrong").await;
}

#[tokio::test(start_paused = true)]
async fn rotation_and_revocation_of_the_previous_key_fail_no_request() {
    let (net, old, new) = (MemoryNet::default(), Ca::new("old"), Ca::new("new"));
    let previous = old.node();
    let files = NodeFiles::new(&previous);
    let (renewing, other) = (files.load().unwrap(), secure(&old.node()).unwrap());
    let [one, two] = pair(&net, Some(renewing.clone()), Some(other.clone())).await;
    one.reach(2).await;
    two.reach(1).await;
    // With a delay, some request is in flight at every moment.
    net.links("n1", "n2:1", |link| link.delay = Duration::from_millis(5));
    net.links("n2", "n1:1", |link| link.delay = Duration::from_millis(5));
    let work = async |seconds| {
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            let requests = [Lane::Control, Lane::Appends]
                .map(|lane| [one.ask(2, lane, "a", LONG), two.ask(1, lane, "b", LONG)]);
            for request in requests.into_iter().flatten() {
                request.await.unwrap();
            }
        }
    };
    let slow = one.ask(2, Lane::Appends, "hold", LONG);
    assert_eq!(files.replace(&renewing, &(new.node() + &old.cross_sign(&new) + &old.pem)), None);
    work(2).await;
    two.recorder.release_last();
    slow.await.expect("the replacement waits for it");
    work(5).await;
    other.set_revoked([key_hash(&previous)].into());
    work(1).await;
    assert!(one.recorder.lost.lock().is_empty() && two.recorder.lost.lock().is_empty());
}
