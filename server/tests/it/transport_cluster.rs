//! Tests peer discovery: seeds, gossip, address changes, commands and injected partitions.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::formats::FLOOR;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{Adopt, Join, KnownNode};
use coracle_raft::network::transport::{Lane, TransportError};
use coracle_raft::types::NodeId;
use coracle_server::transport::Target;
use tokio::time::Instant;

use crate::transport_harness::{LONG, Node, cluster, known, settings, unreachable, until};
use crate::transport_net::MemoryNet;

fn ids(known: &[KnownNode]) -> Vec<u64> {
    known.iter().map(|node| node.node).collect()
}

fn moved(node: u64, start_count: u64) -> KnownNode {
    KnownNode { peer_address: format!("m{node}:1"), ..known(node, start_count) }
}

#[tokio::test(start_paused = true)]
async fn one_seed_connects_all_nodes() {
    let net = MemoryNet::default();
    let mut nodes = Vec::new();
    for id in 1..=4 {
        let node = Node::start(&net, settings(known(id, 1), &[])).await;
        node.transport.dial_seed("n1:1");
        nodes.push(node);
    }
    until("all nodes know each other", || {
        nodes.iter().all(|node| node.transport.peers().len() == 3)
    })
    .await;
    for (node, own) in nodes.iter().zip(1..) {
        let others: Vec<_> = (1..=4).filter(|id| *id != own).collect();
        assert_eq!(ids(&node.transport.peers()), others);
        let mut reported = ids(&node.recorder.known.lock());
        reported.sort();
        assert_eq!(reported, others, "each peer is reported once");
        for other in others {
            node.reach(other).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn seed_is_dialled_until_it_is_up() {
    let net = MemoryNet::default();
    let early = Node::start(&net, settings(known(2, 1), &[])).await;
    early.transport.dial_seed("n1:1");
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(early.transport.peers().is_empty());
    let _late = Node::start(&net, settings(known(1, 1), &[])).await;
    until("the seed is found", || ids(&early.transport.peers()) == [1]).await;
}

#[tokio::test(start_paused = true)]
async fn peers_learn_a_restarted_nodes_address() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    nodes[2].stop().await;
    // The node reaches only node 1; node 2 learns its address by gossip.
    net.links("m3", "n2:1", |way| way.silent = true);
    let _back = Node::start(&net, settings(moved(3, 2), &[known(1, 1)])).await;
    let begun = Instant::now();
    for node in &nodes[..2] {
        until("the new address is known", || node.transport.peers().contains(&moved(3, 2))).await;
        node.reach(3).await;
    }
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn wrong_advertised_address_shows_although_the_old_one_works() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    nodes[1].stop().await;
    // The node knows no peer, so node 1 reaches it first.
    let host = net.host("n2");
    let listener = host.listen("n2:1").await.unwrap();
    let _back = Node::start_on(host, listener, settings(moved(2, 2), &[]));
    until("the new address is known", || nodes[0].transport.peers().contains(&moved(2, 2))).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let status = nodes[0].transport.status().remove(0);
    assert!(status.dialled.is_empty() && !status.accepted.is_empty(), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn cluster_reconnects_after_all_addresses_change() {
    let net = MemoryNet::default();
    for node in cluster(&net, 3).await {
        node.stop().await;
    }
    let remembered: Vec<_> = (1..=3).map(|id| known(id, 1)).collect();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::start(&net, settings(moved(id, 2), &remembered)).await;
        // All nodes have one correct seed address.
        node.transport.dial_seed("m2:1");
        nodes.push(node);
    }
    for (node, own) in nodes.iter().zip(1..) {
        for other in (1..=3).filter(|other| *other != own) {
            node.reach(other).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn fresh_nodes_discover_each_other_and_join() {
    let net = MemoryNet::default();
    let fresh = |id: u64| KnownNode { node: 0, ..known(id, 1) };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::start(&net, settings(fresh(id), &[])).await;
        // Node 1 is the only seed, but node 3 still learns of node 2.
        node.transport.dial_seed("n1:1");
        nodes.push(node);
    }
    for (node, own) in nodes.iter().zip(1..) {
        let others: Vec<_> = (1..=3).filter(|id| *id != own).map(fresh).collect();
        until("the others are discovered", || node.transport.unjoined() == others).await;
        assert!(node.transport.peers().is_empty());
    }

    // Init runs on the third node, which takes an identity and assigns the others theirs.
    for (node, id) in [(&nodes[2], 1), (&nodes[0], 2), (&nodes[1], 3)] {
        if id > 1 {
            let address = node.transport.local_node().peer_address;
            let adopt = Adopt {
                cluster_id: "c".into(),
                node: id,
                active_version: FLOOR,
                ..Default::default()
            };
            let to = Target::Address(address);
            let answer = nodes[2].transport.command(to, Kind::Adopt(adopt), LONG).await;
            assert!(matches!(answer, Ok(Kind::Done(_))), "{answer:?}");
        }
        node.transport.set_identity("c", NodeId(id));
    }
    let begun = Instant::now();
    for (node, own) in [(&nodes[2], 1), (&nodes[0], 2), (&nodes[1], 3)] {
        for other in (1..=3).filter(|other| *other != own) {
            until("the other is known", || ids(&node.transport.peers()).contains(&other)).await;
            node.reach(other).await;
        }
    }
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    until("all nodes are members", || {
        nodes.iter().all(|node| node.transport.unjoined().is_empty())
    })
    .await;
}

/// Models a headless service: one name for all pods, each of which resolves itself first.
#[tokio::test(start_paused = true)]
async fn a_seed_that_is_the_name_of_all_nodes_isolates_none() {
    let net = MemoryNet::default();
    net.set_name("all:1", &["n1:1"]);
    let fresh = |id: u64| KnownNode { node: 0, ..known(id, 1) };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::start(&net, settings(fresh(id), &[])).await;
        node.transport.dial_seed("all:1");
        nodes.push(node);
    }
    // The name resolves only to node 1 for a long time, then to another node too.
    tokio::time::sleep(Duration::from_secs(30)).await;
    nodes[1].stop().await;
    nodes[2].stop().await;
    until("the others have gone", || nodes[0].transport.unjoined().is_empty()).await;
    net.set_name("all:1", &["n1:1", "n4:1"]);
    let fourth = Node::start(&net, settings(fresh(4), &[])).await;
    until("the first finds the fourth", || nodes[0].transport.unjoined() == [fresh(4)]).await;

    // Members are discovered too, and commands accept a name.
    fourth.transport.set_identity("c", NodeId(4));
    let adopt =
        Adopt { cluster_id: "c".into(), node: 1, active_version: FLOOR, ..Default::default() };
    let to = Target::Address("all:1".into());
    let answer = nodes[0].transport.command(to, Kind::Adopt(adopt), LONG).await;
    assert!(matches!(answer, Ok(Kind::Done(done)) if done.error == "from 0"));
    nodes[0].transport.set_identity("c", NodeId(1));
    until("they know each other", || ids(&nodes[0].transport.peers()) == [4]).await;
    nodes[0].reach(4).await;
}

/// A killed cluster was copied to new addresses. n1 is verified before the others resolve the name.
#[tokio::test(start_paused = true)]
async fn copies_behind_one_name_meet_although_a_member_answers_first() {
    let net = MemoryNet::default();
    net.set_name("all:1", &["m1:1", "m2:1", "m3:1"]);
    let remembered: Vec<_> = (1..=3).map(|id| known(id, 1)).collect();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::start(&net, settings(moved(id, 2), &remembered)).await;
        node.recorder.copied.store(id > 1, Ordering::SeqCst);
        nodes.push(node);
    }
    for node in &nodes[1..] {
        node.transport.dial_seed("all:1");
    }
    let is_confirmed = |node: &Node, by: u64| {
        let histories = node.recorder.histories.lock();
        histories.iter().any(|(peer, memory)| *peer == NodeId(by) && memory.gone)
    };
    until("each copy has the other's report", || {
        is_confirmed(&nodes[1], 3) && is_confirmed(&nodes[2], 2)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn removed_peer_stays_removed_and_frees_its_entry() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    let forget = |at: usize| nodes[at].transport.forget(NodeId(3));
    forget(0);
    forget(0);
    nodes[0].transport.forget(NodeId(1));
    assert_eq!(*nodes[0].recorder.forgotten.lock(), [NodeId(3)], "once, and never itself");
    let ids_of = |at: usize| ids(&nodes[at].transport.peers());
    // Node 2 still gossips about the removed node, which also keeps dialling.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((ids_of(0), ids_of(1)), (vec![2], vec![1, 3]));
    unreachable(nodes[2].ask(1, Lane::Appends, "hello", LONG).await);
    unreachable(nodes[0].ask(3, Lane::Appends, "hello", LONG).await);
    assert!(nodes[0].transport.since_contact(NodeId(3)).is_none());

    // Add and remove more nodes than the peer directory holds.
    for id in 10..2_000 {
        nodes[0].transport.learn_node(&known(id, 1));
        assert!(ids_of(0).contains(&id), "{id}");
        nodes[0].transport.forget(NodeId(id));
    }
    assert_eq!(ids_of(0), [2]);
}

#[tokio::test(start_paused = true)]
async fn dead_non_member_expires_despite_gossip() {
    let net = MemoryNet::default();
    let fresh = |id: u64| KnownNode { node: 0, ..known(id, 1) };
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::start(&net, settings(fresh(id), &[])).await;
        for seed in ["n1:1", "n2:1", "n3:1"] {
            node.transport.dial_seed(seed);
        }
        nodes.push(node);
    }
    until("all are discovered", || nodes.iter().all(|node| node.transport.unjoined().len() == 2))
        .await;
    nodes[2].stop().await;
    for node in &nodes[..2] {
        until("the dead node expires", || node.transport.unjoined().len() == 1).await;
    }
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(nodes[0].transport.unjoined(), [fresh(2)]);
    assert_eq!(nodes[1].transport.unjoined(), [fresh(1)]);
}

#[tokio::test(start_paused = true)]
async fn commands_reach_nodes_and_addresses() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    let joiner = KnownNode { node: 0, ..known(7, 1) };
    let joiner = Node::start(&net, settings(joiner, &[])).await;
    let join = || Kind::Join(Join::default());
    for (from, to) in [
        (&nodes[0], Target::Node(NodeId(2))),
        (&nodes[0], Target::Address("n2:1".into())),
        (&joiner, Target::Address("n2:1".into())),
    ] {
        let answer = from.transport.command(to, join(), LONG).await;
        assert!(matches!(answer, Ok(Kind::Done(done)) if done.error == "from 2"));
        let (asker, _) = nodes[1].recorder.commands.lock().pop().expect("heard");
        assert_eq!(asker, from.transport.local_node());
    }
    let unknown = Target::Address("n9:1".into());
    let answer = nodes[0].transport.command(unknown, join(), LONG).await;
    assert!(matches!(answer, Err(TransportError::Unreachable(_))), "{answer:?}");
    let itself = Target::Address("n1:1".into());
    let answer = nodes[0].transport.command(itself, join(), LONG).await;
    assert!(answer.expect_err("no answer").to_string().contains("the node itself"));
    assert!(
        nodes.iter().all(|node| node.recorder.lost.lock().is_empty()),
        "guests are not reported lost"
    );
}

#[tokio::test(start_paused = true)]
async fn partition_lasts_until_healed() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    let waits = nodes[1].ask(1, Lane::Appends, "never", LONG);
    until("the request arrives", || nodes[0].recorder.received().contains(&"never".into())).await;
    assert!(nodes[0].transport.partition_from(BTreeSet::from([NodeId(2)])));
    unreachable(waits.await);
    tokio::time::sleep(Duration::from_secs(5)).await;
    for (from, to) in [(0, 2), (1, 1)] {
        unreachable(nodes[from].ask(to, Lane::Control, "hello", LONG).await);
    }
    assert!(nodes[0].recorder.lost.lock().contains(&NodeId(2)));
    assert!(nodes[1].recorder.lost.lock().contains(&NodeId(1)));
    nodes[0].reach(3).await;
    nodes[1].reach(3).await;
    let healed = Instant::now();
    nodes[0].transport.partition_from(BTreeSet::new());
    nodes[0].reach(2).await;
    nodes[1].reach(1).await;
    assert!(healed.elapsed() < Duration::from_secs(1), "{:?}", healed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn without_fault_injection_nothing_is_cut() {
    let net = MemoryNet::default();
    let mut safe = settings(known(1, 1), &[known(2, 1)]);
    safe.fault_injection = false;
    let safe = Node::start(&net, safe).await;
    let _other = Node::start(&net, settings(known(2, 1), &[])).await;
    safe.reach(2).await;
    assert!(!safe.transport.partition_from(BTreeSet::from([NodeId(2)])));
    safe.ask(2, Lane::Appends, "still there?", LONG).await.expect("answered");
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_stays_out() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 3).await;
    nodes[0].transport.forget(NodeId(3));
    assert!(unreachable(nodes[0].ask(3, Lane::Control, "hello", LONG).await).contains("not known"));
    let received = nodes[0].recorder.received().len();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let why = unreachable(nodes[2].ask(1, Lane::Control, "let me in", LONG).await);
    assert!(why.contains("removed"), "{why}");
    assert_eq!(nodes[0].recorder.received().len(), received);
    assert_eq!(ids(&nodes[0].transport.peers()), [2], "gossip does not bring it back");
}

#[tokio::test(start_paused = true)]
async fn distant_version_is_refused_and_reported() {
    let net = MemoryNet::default();
    let nodes = cluster(&net, 2).await;
    let distant = KnownNode { version: "0.4.0".to_owned(), ..known(3, 1) };
    let third = Node::start(&net, settings(distant.clone(), &[known(1, 1)])).await;
    until("its version is known", || nodes[0].transport.peers().contains(&distant)).await;
    let why = unreachable(third.ask(1, Lane::Appends, "refused", LONG).await);
    assert!(why.contains("0.2.0 and 0.4.0") && why.contains("install 0.3 first"), "{why}");
    assert!(nodes[0].recorder.superseded.lock().is_empty(), "no node is asked to exit");
    nodes[0].reach(2).await;
}

#[tokio::test(start_paused = true)]
async fn inquiry_describes_any_node_and_leaves_no_trace() {
    let net = MemoryNet::default();
    let members = cluster(&net, 2).await;
    let fresh = |id: u64| KnownNode { node: 0, ..known(id, 1) };
    let inquirer = Node::start(&net, settings(fresh(3), &[])).await;
    net.set_name("all:1", &["n1:1", "n3:1", "n9:1"]);
    let answers = inquirer.transport.inquire("all:1", Instant::now() + LONG).await;
    let answers: Vec<_> =
        answers.into_iter().map(|it| (it.node, it.cluster_id, ids(&it.known))).collect();
    assert_eq!(
        answers,
        [(fresh(3), String::new(), vec![]), (known(1, 1), "c".to_owned(), vec![2])]
    );
    assert!(members[0].transport.unjoined().is_empty() && inquirer.transport.unjoined().is_empty());
    assert!(inquirer.transport.join_targets().is_empty());
}
