//! Tests networks that are neither perfect nor dead: a late name server, a link that drops large
//! packets, and addresses whose nodes have left.

use std::time::Duration;

use coracle_raft::network::transport::Lane;
use coracle_raft::types::NodeId;
use coracle_server::transport::Reach;
use tokio::time::{Instant, sleep};

use crate::transport_harness::{LONG, Node, cluster, known, settings, until};
use crate::transport_net::MemoryNet;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns why a node cannot dial its first peer.
fn dial_error(node: &Node) -> String {
    node.transport.status().remove(0).dial_error.unwrap_or_default()
}

/// Drops the large packets on their way to a node of a cluster of `nodes`, or ends that.
fn drop_large_packets(net: &MemoryNet, to: u64, nodes: u64, drops: bool) {
    for other in (1..=nodes).filter(|other| *other != to) {
        for (from, dialled, outbound) in [(other, to, true), (to, other, false)] {
            let (from, dialled) = (format!("n{from}"), format!("n{dialled}:1"));
            net.link(&from, &dialled, outbound, |link| link.drops_large = drops);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_connect_although_each_lookup_takes_five_seconds() {
    let net = MemoryNet::default();
    net.delay_lookups(secs(5));
    let nodes = cluster(&net, 2).await;
    sleep(secs(60)).await;
    net.break_connections("n2:1");
    until("the break", || !nodes[0].recorder.lost.lock().is_empty()).await;
    let broke = Instant::now();
    nodes[0].reach(2).await;
    assert!(broke.elapsed() < secs(1), "the known address serves: {:?}", broke.elapsed());

    // The name follows the node to another address.
    nodes[1].stop().await;
    let host = net.host("m2");
    let listener = host.listen("m2:1").await.unwrap();
    let _moved = Node::start_on(host, listener, settings(known(2, 2), &[]));
    net.set_name("n2:1", &["m2:1"]);
    nodes[0].reach(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_moved_node_is_dialled_where_it_dials_from_only_if_its_name_has_worked() {
    let net = MemoryNet::default();
    net.set_name("n2:1", &["old:1"]);
    let here = Node::start(&net, settings(known(1, 1), &[])).await;
    let start = async |host: &str, own| {
        let (net, address) = (net.host(host), format!("{host}:1"));
        let listener = net.listen(&address).await.unwrap();
        Node::start_on(net, listener, settings(own, &[known(1, 1)]))
    };
    let old = start("old", known(2, 1)).await;
    here.reach(2).await;
    old.stop().await;
    net.links("n1", "old:1", |link| link.silent = true);
    let (moved, began) = (start("new", known(2, 2)).await, Instant::now());
    here.reach(2).await;
    assert!(began.elapsed() < secs(2), "{:?}", began.elapsed());

    moved.stop().await;
    let mut misnamed = known(2, 3);
    misnamed.peer_address = "typo:1".to_owned();
    let _misnamed = start("new", misnamed).await;
    sleep(secs(5)).await;
    assert!(dial_error(&here).ends_with("at typo:1"), "{}", dial_error(&here));
}

#[tokio::test(start_paused = true)]
async fn a_failed_dial_names_the_name_server_or_the_address() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    net.delay_lookups(secs(3_600));
    nodes[1].stop().await;
    let late = Node::start(&net, settings(known(3, 1), &[known(1, 1)])).await;
    sleep(secs(5)).await;
    let expected = "at n2:1 (its last known address, since the name server is late)";
    assert!(dial_error(&nodes[0]).ends_with(expected), "{}", dial_error(&nodes[0]));
    assert_eq!(dial_error(&late), "the name lookup failed: the name server does not answer");
}

#[tokio::test(start_paused = true)]
async fn a_link_that_drops_large_packets_stays_broken_until_it_is_repaired() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    drop_large_packets(&net, 3, 3, true);
    sleep(secs(20)).await;
    for _ in 0..20 {
        for (from, to) in [(0, 3), (1, 3), (2, 1), (2, 2)] {
            for lane in [Lane::Heartbeat, Lane::Appends] {
                assert!(nodes[from].ask(to, lane, "small", LONG).await.is_err(), "{from} {to}");
            }
            assert_eq!(nodes[from].transport.reach(NodeId(to)), Reach::Lost);
        }
        sleep(secs(1)).await;
    }
    assert!(dial_error(&nodes[2]).ends_with("check the MTU"), "{}", dial_error(&nodes[2]));
    assert!(nodes[0].transport.since_contact(NodeId(3)).unwrap() > secs(20));
    assert!(!nodes[0].recorder.lost.lock().contains(&NodeId(2)));
    drop_large_packets(&net, 3, 3, false);
    nodes[0].reach(3).await;
    until("the error ends", || dial_error(&nodes[2]).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn many_peers_cost_no_more_padding_and_all_find_a_broken_link_soon() {
    const NODES: u64 = 6;
    let net = MemoryNet::default();
    let nodes = cluster(&net, NODES).await;
    let padded = || -> usize {
        let frames = (2..=NODES).flat_map(|to| {
            net.link("n1", &format!("n{to}:1"), true, |link| std::mem::take(&mut link.frames))
        });
        frames.filter(|frame| frame.len() > 1_460).count()
    };
    padded();
    sleep(secs(12)).await;
    assert!((5..=6).contains(&padded()), "one in 2 s");
    drop_large_packets(&net, 1, NODES, true);
    sleep(secs(10)).await;
    for node in &nodes[1..] {
        assert!(node.ask(1, Lane::Heartbeat, "beat", secs(1)).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_lost_and_one_that_has_ended_is_down() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    net.links("n1", "n4:1", |link| link.silent = true);
    nodes[0].transport.learn_node(&known(4, 1));
    nodes[2].stop().await;
    sleep(secs(1)).await;
    for address in ["n2:1", "n3:1"] {
        net.links("n1", address, |link| link.silent = true);
    }
    let reach = || [2, 3, 4].map(|node| nodes[0].transport.reach(NodeId(node)));
    assert_eq!(reach(), [Reach::Reached; 3], "a moment is not enough");
    sleep(secs(8)).await;
    assert_eq!(reach(), [Reach::Lost, Reach::Down, Reach::Down]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_left_is_seldom_dialled_and_can_return() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    nodes[1].stop().await;
    nodes[0].recorder.left.lock().push(NodeId(2));
    nodes[0].transport.dial_seed("n2:1");
    sleep(secs(70)).await;
    let before = net.lookups();
    sleep(secs(60)).await;
    assert!(net.lookups() - before <= 3, "two lanes and the seed: {}", net.lookups() - before);
    let (_back, returned) =
        (Node::start(&net, settings(known(2, 2), &[known(1, 1)])).await, Instant::now());
    nodes[0].reach(2).await;
    assert!(returned.elapsed() < secs(1));
}

/// An automatic init begins unless a member dials within 2 s.
#[tokio::test(start_paused = true)]
async fn a_guarded_seed_is_dialled_often_although_its_node_has_left() {
    for is_forgotten in [false, true] {
        let net = MemoryNet::default();
        let nodes = cluster(&net, 3).await;
        nodes[1].stop().await;
        nodes[0].transport.guard_seed("n2:1");
        for node in [&nodes[0], &nodes[2]] {
            node.recorder.left.lock().push(NodeId(2));
        }
        if is_forgotten {
            nodes[0].transport.forget(NodeId(2));
            nodes[0].transport.dial_seed("n2:1");
        }
        sleep(secs(80)).await;
        let before = net.lookups();
        sleep(secs(20)).await;
        assert!(net.lookups() - before >= 10, "{is_forgotten}: {}", net.lookups() - before);
    }
}
