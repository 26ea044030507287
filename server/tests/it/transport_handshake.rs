//! Tests the handshake and the handling of malformed input.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::peer::{
    Envelope, GroupMessage, Hello, KnownNode, Lane as WireLane, Memory, Start,
};
use coracle_raft::network::transport::Lane;
use coracle_raft::types::NodeId;
use coracle_server_base::net::Stream;
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::transport_harness::{LONG, Node, cluster, known, settings, unreachable, until};
use crate::transport_net::MemoryNet;

fn hello(from: KnownNode, to_node: u64) -> Hello {
    Hello {
        protocol: 1,
        cluster_id: "c".into(),
        from: Some(from),
        to_node,
        lane: WireLane::Control as i32,
        ..Default::default()
    }
}

fn frame(message: &impl Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    let mut frame = u32::try_from(body.len()).expect("small").to_be_bytes().to_vec();
    frame.extend(crc32fast::hash(&body).to_be_bytes());
    frame.extend(body);
    frame
}

/// Opens a raw connection to n1 on the in-memory network.
async fn connect(net: &MemoryNet) -> Box<dyn Stream> {
    net.host("outside").connect("n1:1").await.expect("n1 listens")
}

async fn read_hello(stream: &mut Box<dyn Stream>) -> Hello {
    let length = stream.read_u32().await.expect("a response");
    stream.read_u32().await.expect("its checksum");
    let mut body = vec![0; length as usize];
    stream.read_exact(&mut body).await.expect("its body");
    Hello::decode(&body[..]).expect("a Hello")
}

async fn handshake(net: &MemoryNet, hello: &Hello) -> (Box<dyn Stream>, Hello) {
    let mut stream = connect(net).await;
    stream.write_all(&frame(hello)).await.expect("n1 reads");
    let answer = read_hello(&mut stream).await;
    (stream, answer)
}

async fn is_closed(mut stream: Box<dyn Stream>) -> bool {
    let mut rest = Vec::new();
    tokio::time::timeout(Duration::from_secs(1), stream.read_to_end(&mut rest)).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_refused_with_the_reason() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let mut other = settings(known(2, 1), &[known(1, 1)]);
    other.cluster_id = "d".into();
    let other = Node::start(&net, other).await;
    let mut why = String::new();
    until("n2 receives the reason", || {
        let mut answer = other.ask(1, Lane::Control, "hello", LONG);
        if let std::task::Poll::Ready(Err(error)) = poll(&mut answer) {
            why = error.to_string();
        }
        why.contains("refused")
    })
    .await;
    assert!(why.contains("this is a node of cluster c, not d"), "{why}");
    assert!(here.transport.peers().is_empty() && here.recorder.received().is_empty());

    let (stream, answer) =
        handshake(&net, &Hello { cluster_id: "d".into(), ..hello(known(2, 1), 1) }).await;
    assert!(answer.refused.contains("cluster c, not d") && answer.known.is_empty());
    assert!(is_closed(stream).await);
}

fn poll<T>(future: &mut (impl Future<Output = T> + Unpin)) -> std::task::Poll<T> {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    std::pin::Pin::new(future).poll(&mut context)
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_or_copied_directory_is_refused() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[known(2, 5)])).await;
    for (start_count, incarnation, refused) in
        [(4, 1, "rolled back"), (5, 1, "was copied"), (5, known(2, 5).incarnation, ""), (6, 1, "")]
    {
        let from = KnownNode { start_count, incarnation, ..known(2, 5) };
        let (stream, answer) = handshake(&net, &hello(from, 1)).await;
        assert!(answer.refused.contains(refused), "{}", answer.refused);
        assert_eq!(answer.refused.is_empty(), refused.is_empty());
        drop(stream);
        until("the connection closes", || here.transport.status()[0].accepted.is_empty()).await;
    }
    assert_eq!(here.transport.peers()[0].start_count, 6);

    // The refused node learns which start superseded it.
    let copy = Node::start(&net, settings(known(2, 5), &[known(1, 1)])).await;
    until("the copy is superseded", || !copy.recorder.superseded.lock().is_empty()).await;
    assert_eq!(copy.recorder.superseded.lock()[0].start_count, 6);
}

#[tokio::test(start_paused = true)]
async fn a_later_start_waits_until_the_one_that_is_connected_is_gone() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let (original, _) = handshake(&net, &hello(known(2, 5), 1)).await;
    let copy = hello(known(2, 6), 1);
    // Other nodes may have accepted the later start and gossip about it.
    let gossip = Hello { known: vec![known(2, 7)], ..hello(known(3, 1), 1) };
    for sent in [&copy, &gossip, &copy] {
        let (_stream, answer) = handshake(&net, sent).await;
        if sent == &copy {
            assert!(
                answer.refused.contains("start 5 of node 2 is connected"),
                "{}",
                answer.refused
            );
            let memory = answer.memory.expect("a start history");
            assert!(memory.connected && memory.starts[0].start_count == 5, "{memory:?}");
        }
        assert!(here.transport.peers().contains(&known(2, 5)), "nothing has changed");
    }
    drop(original);
    until("the earlier start disconnects", || {
        let status = here.transport.status();
        status.iter().any(|peer| peer.known.node == 2 && peer.accepted.is_empty())
    })
    .await;
    let (_stream, answer) = handshake(&net, &copy).await;
    assert!(answer.refused.is_empty(), "{}", answer.refused);
}

#[tokio::test(start_paused = true)]
async fn suspect_copy_is_a_guest_until_cleared() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let (mut original, _) = handshake(&net, &hello(known(2, 5), 1)).await;
    original.write_all(&frame(&Envelope::default())).await.expect("open");
    until("the frame arrives", || here.transport.since_contact(NodeId(2)).is_some()).await;
    let copy = Hello { copied: true, ..hello(known(2, 6), 1) };
    let ask = async || {
        let (_stream, answer) = handshake(&net, &copy).await;
        assert_eq!((answer.refused.as_str(), answer.to_node), ("", 0), "as a guest");
        assert!(here.transport.peers().contains(&known(2, 5)), "nothing has changed");
        let memory = answer.memory.expect("a start history");
        (memory.connected, memory.gone)
    };
    // The original may still be reachable from another node, or paused.
    assert_eq!(ask().await, (true, false));
    drop(original);
    until("the connection closes", || here.transport.status()[0].accepted.is_empty()).await;
    assert_eq!(ask().await, (false, false));
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(ask().await, (false, true));
    let (_stream, answer) = handshake(&net, &Hello { copied: false, ..copy.clone() }).await;
    assert_eq!((answer.refused.as_str(), answer.to_node), ("", 2));
    assert!(here.transport.peers().contains(&known(2, 6)));
}

#[tokio::test(start_paused = true)]
async fn idle_connections_block_no_member() {
    let net = MemoryNet::default();
    let _here = Node::start(&net, settings(known(1, 1), &[])).await;
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(connect(&net).await);
        tokio::task::yield_now().await;
    }
    let (_stream, answer) = handshake(&net, &hello(known(2, 5), 1)).await;
    assert_eq!((answer.refused.as_str(), answer.to_node), ("", 2));
    assert!(is_closed(idle.swap_remove(0)).await, "the oldest was evicted");
}

#[tokio::test(start_paused = true)]
async fn a_copy_takes_members_as_guests_too() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    for (is_copy, to_node) in [(true, 0), (false, 2)] {
        here.recorder.copied.store(is_copy, Ordering::SeqCst);
        let (_stream, answer) = handshake(&net, &hello(known(2, 5), 1)).await;
        assert_eq!((answer.refused.as_str(), answer.to_node), ("", to_node));
        assert_eq!(answer.copied, is_copy);
        assert_eq!(here.transport.status()[0].accepted.is_empty(), is_copy);
    }
}

/// A cluster was killed, copied and started elsewhere, so its nodes know only each other's old
/// addresses.
#[tokio::test(start_paused = true)]
async fn copy_at_a_new_address_is_dialled_until_accepted() {
    let net = MemoryNet::default();
    let at = |node: u64, start_count| KnownNode {
        peer_address: format!("moved{node}:1"),
        ..known(node, start_count)
    };
    let all = [known(1, 5), known(2, 5)];
    let nodes = [
        Node::start(&net, settings(at(1, 6), &all)).await,
        Node::start(&net, settings(at(2, 6), &all)).await,
    ];
    for (node, seed) in nodes.iter().zip(["moved2:1", "moved1:1"]) {
        node.recorder.copied.store(true, Ordering::SeqCst);
        node.transport.dial_seed(seed);
    }
    let is_alone =
        |node: &Node| node.recorder.histories.lock().iter().any(|(_, memory)| memory.gone);
    until("each learns that its original is gone", || nodes.iter().all(is_alone)).await;
    for node in &nodes {
        node.recorder.copied.store(false, Ordering::SeqCst);
    }
    nodes[0].reach(2).await;
    nodes[1].reach(1).await;
    // Later decisions must not mistake these nodes for ordinary restarts.
    assert!(nodes[0].transport.was_copy(NodeId(2)) && nodes[1].transport.was_copy(NodeId(1)));
}

/// A clone has its original as a seed. Its handshake does not show which of the two the peers
/// accept.
#[tokio::test(start_paused = true)]
async fn clones_handshake_does_not_stop_the_original() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 5), &[known(2, 1)])).await;
    let memory = Some(Memory { gone: true, ..Default::default() });
    for start_count in [5, 6] {
        let clone = KnownNode { incarnation: 1, ..known(1, start_count) };
        let (_stream, answer) =
            handshake(&net, &Hello { memory: memory.clone(), ..hello(clone, 0) }).await;
        assert!(answer.refused.contains("another process uses its id"), "{}", answer.refused);
    }
    assert_eq!(*here.recorder.superseded.lock(), []);
    assert_eq!(*here.recorder.histories.lock(), [], "a clone's start history is ignored");
    // A peer that has accepted the clone reports it.
    let clone = KnownNode { incarnation: 1, ..known(1, 6) };
    let _stream =
        handshake(&net, &Hello { known: vec![clone.clone()], ..hello(known(2, 2), 1) }).await;
    assert_eq!(*here.recorder.superseded.lock(), [clone]);
}

#[tokio::test(start_paused = true)]
async fn start_history_is_sent_to_a_peer_without_an_address() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let start = Start { start_count: 5, incarnation: 7, log_end: 80 };
    here.transport.restore_starts(vec![(NodeId(2), start)]);
    let (_stream, answer) = handshake(&net, &Hello { copied: true, ..hello(known(2, 6), 1) }).await;
    assert_eq!(answer.memory.expect("a start history").starts, [start]);
}

/// The whole cluster restarts, and n2 runs on a directory from before its last start. A node that
/// hears of a connected start waits for a duplicate and ignores the rollback.
#[tokio::test(start_paused = true)]
async fn restarted_node_reports_a_repeated_start_as_a_rollback() {
    // The second start reached `SEEN`, but not `PEERS`.
    for start_count in [6, 7] {
        let net = MemoryNet::default();
        let here = Node::start(&net, settings(known(1, 2), &[])).await;
        let recorded = Start { start_count, incarnation: 7, log_end: 80 };
        here.transport.restore_starts(vec![(NodeId(2), recorded)]);
        here.transport.learn_node(&KnownNode { incarnation: 0, ..known(2, 6) });
        for _ in 0..2 {
            let (mut stream, answer) = handshake(&net, &hello(known(2, 6), 1)).await;
            let memory = answer.memory.expect("a start history");
            assert!(memory.starts.contains(&recorded) && !memory.connected, "{memory:?}");
            stream.write_all(&frame(&Envelope::default())).await.expect("open");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Addresses get reassigned, so a peer with a stale address sends its handshake to the wrong node.
#[tokio::test(start_paused = true)]
async fn start_history_for_another_node_is_ignored() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let starts = vec![Start { start_count: 9, incarnation: 5, log_end: 1_000 }];
    let memory = Some(Memory { starts, connected: true, gone: false });
    for to_node in [3, 1] {
        let sent = Hello { memory: memory.clone(), ..hello(known(2, 5), to_node) };
        let _stream = handshake(&net, &sent).await;
        let reminded = here.recorder.histories.lock().len();
        assert_eq!(reminded, usize::from(to_node == 1), "addressed as n{to_node}");
    }
}

#[tokio::test(start_paused = true)]
async fn raising_the_start_count_keeps_connections() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    nodes[1].transport.raise_start_count(9);
    let is_known = |at: usize| {
        let peers = nodes[at].transport.peers();
        peers.iter().any(|peer| (peer.node, peer.start_count) == (2, 9))
    };
    until("the peers know the new start count", || is_known(0) && is_known(2)).await;
    for (from, to) in [(0, 2), (1, 1), (1, 3), (2, 2)] {
        nodes[from].reach(to).await;
        // The bulk lane needs a new connection.
        until("a new connection is established", || {
            let mut answer = nodes[from].ask(to, Lane::Bulk, "hello", LONG);
            let _ = poll(&mut answer);
            let status = nodes[from].transport.status();
            let peer = status.iter().find(|peer| peer.known.node == to).expect("known");
            peer.dialled.len() == 3
        })
        .await;
    }
    tokio::time::sleep(Duration::from_secs(30)).await;
    for node in &nodes {
        assert_eq!(*node.recorder.superseded.lock(), []);
        let reminded = node.recorder.histories.lock();
        let own = node.transport.local_node().incarnation;
        let is_another = |memory: &Memory| memory.starts.iter().any(|it| it.incarnation != own);
        assert!(!reminded.iter().any(|(_, memory)| memory.connected && is_another(memory)));
    }
}

#[tokio::test(start_paused = true)]
async fn handshake_reports_the_peers_last_log_position() {
    let net = MemoryNet::default();
    let _here = Node::start(&net, settings(known(1, 1), &[])).await;
    let (mut stream, _) = handshake(&net, &hello(known(2, 5), 1)).await;
    for log_end in [70, 80, 0] {
        let envelope = Envelope { log_end, ..Default::default() };
        stream.write_all(&frame(&envelope)).await.expect("open");
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    let (_stream, answer) = handshake(&net, &hello(known(2, 5), 1)).await;
    let starts = answer.memory.expect("a start history").starts;
    let incarnation = known(2, 5).incarnation;
    assert_eq!(starts, [Start { start_count: 5, incarnation, log_end: 80 }]);
}

#[tokio::test(start_paused = true)]
async fn a_node_is_not_taken_for_another_that_had_its_address() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let (_stream, answer) = handshake(&net, &hello(known(2, 1), 3)).await;
    assert_eq!(answer.refused, "this is node 1, not 3");
    // The peer is refused but belongs to this cluster, so its own details are recorded.
    assert_eq!(here.transport.peers(), [known(2, 1)]);
}

/// The older connection may still hold requests; none may be delivered after one from the newer
/// connection.
#[tokio::test(start_paused = true)]
async fn newer_connection_replaces_the_older() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let (mut older, _) = handshake(&net, &hello(known(2, 1), 1)).await;
    let question = |body: &'static str| {
        let message = GroupMessage { call: 1, body: body.into(), ..Default::default() };
        frame(&Envelope { messages: vec![message], ..Default::default() })
    };
    older.write_all(&question("older")).await.expect("open");
    until("the older request arrives", || here.recorder.received() == ["older"]).await;
    let (mut newer, answer) = handshake(&net, &hello(known(2, 1), 1)).await;
    assert!(answer.refused.is_empty());
    // This write may or may not fail, but it must not be delivered.
    let _ = older.write_all(&question("too late")).await;
    newer.write_all(&question("newer")).await.expect("open");
    until("the newer request arrives", || here.recorder.received().contains(&"newer".into())).await;
    assert!(is_closed(older).await);
    assert_eq!(here.recorder.received(), ["older", "newer"]);
}

#[tokio::test(start_paused = true)]
async fn corrupt_frame_closes_the_connection_undelivered() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    for forth in [true, false] {
        nodes[0].reach(2).await;
        nodes[1].recorder.requests.lock().clear();
        net.link("n1", "n2:1", forth, |way| way.damage = true);
        let why = unreachable(nodes[0].ask(2, Lane::Appends, "entry", LONG).await);
        assert!(why.contains("broke"), "{why}");
        assert_eq!(nodes[1].recorder.received().len(), usize::from(!forth), "forth: {forth}");
    }
    nodes[0].reach(2).await;
}

#[tokio::test(start_paused = true)]
async fn guest_cannot_send_group_requests() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let stranger = KnownNode { node: 0, ..known(2, 1) };
    let fresh = Hello { cluster_id: String::new(), ..hello(stranger, 0) };
    for guest in [fresh, hello(known(2, 1), 0)] {
        let (mut stream, answer) = handshake(&net, &guest).await;
        assert!(answer.refused.is_empty());
        let message = GroupMessage { call: 1, body: "vote".into(), ..Default::default() };
        let envelope = Envelope { messages: vec![message], ..Default::default() };
        stream.write_all(&frame(&envelope)).await.expect("open");
        assert!(is_closed(stream).await);
    }
    assert!(here.recorder.received().is_empty());
}

#[tokio::test(start_paused = true)]
async fn unread_responses_cause_backpressure() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let (mut stream, _) = handshake(&net, &hello(known(2, 1), 1)).await;
    let message = GroupMessage { call: 1, body: vec![b'x'; 1 << 20].into(), ..Default::default() };
    let question = frame(&Envelope { messages: vec![message], ..Default::default() });
    let send = async {
        for _ in 0..100 {
            stream.write_all(&question).await.expect("open");
        }
    };
    let sent = tokio::time::timeout(Duration::from_secs(1), send).await;
    assert!(sent.is_err(), "all requests were read");
    assert!(
        (32..40).contains(&here.recorder.received().len()),
        "{}",
        here.recorder.received().len()
    );
}

#[tokio::test(start_paused = true)]
async fn silent_connection_is_closed() {
    let net = MemoryNet::default();
    let _here = Node::start(&net, settings(known(1, 1), &[])).await;
    let mut silent = connect(&net).await;
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(3), silent.read_to_end(&mut rest)).await;
    assert!(closed.is_ok() && rest.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_frame_over_the_limit_is_refused() {
    let net = MemoryNet::default();
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let mut before = connect(&net).await;
    before.write_all(&[0, 0x10, 0, 1, 0, 0, 0, 0]).await.expect("open");
    assert!(is_closed(before).await, "1 MiB and a byte, before the Hello");
    let (mut after, _) = handshake(&net, &hello(known(2, 1), 1)).await;
    after.write_all(&[1, 0, 0, 1, 0, 0, 0, 0]).await.expect("open");
    assert!(is_closed(after).await, "16 MiB and a byte");
    until("the connection is gone", || here.transport.status()[0].accepted.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn garbage_never_harms() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    let mut rng = StdRng::seed_from_u64(11);
    for round in 0..300 {
        let mut garbage = vec![0; rng.random_range(0..200)];
        rng.fill_bytes(&mut garbage);
        let mut stream = if round % 3 == 0 {
            connect(&net).await
        } else {
            handshake(&net, &hello(known(3, 1), 1)).await.0
        };
        if round % 2 == 0 {
            // Garbage in a valid frame reaches the decoder.
            let mut framed = u32::try_from(garbage.len()).expect("small").to_be_bytes().to_vec();
            framed.extend(crc32fast::hash(&garbage).to_be_bytes());
            framed.extend(garbage);
            garbage = framed;
        }
        // The node may close the connection midway.
        let _ = stream.write_all(&garbage).await;
    }
    assert_eq!(nodes[0].ask(2, Lane::Appends, "well?", LONG).await.expect("well"), "well?");
    assert!(!nodes[0].recorder.lost.lock().contains(&NodeId(2)));
}
