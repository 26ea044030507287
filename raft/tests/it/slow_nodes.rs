//! Tests slow logs, stuck applies and pauses in virtual time: who leads, and what writes and their
//! retries get.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::apply::Outcome;
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport};
use coracle_raft::types::NodeId;
use coracle_storage_env::Mutant;
use coracle_storage_env::failpoint::{FailAction, Failpoint};
use coracle_storage_env::testing::{HookedExec, VirtualExec};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::learners::{soon, until};
use crate::transaction_world::{assert_mutants_fail, enable_mutant};
use crate::virtual_host::{put_request, start_replica};

const SECOND: Duration = Duration::from_secs(1);

/// The time that a node needs for a sync, and for applying a batch.
#[derive(Default)]
struct Delays {
    sync: Arc<Mutex<Duration>>,
    apply_ms: AtomicU64,
}

fn slow_exec(delays: Arc<Delays>) -> HookedExec {
    let sync_time = delays.sync.clone();
    let exec = HookedExec::new(VirtualExec { sync_time, ..VirtualExec::default() });
    exec.set_hook(move |point| match (point, delays.apply_ms.load(Ordering::SeqCst)) {
        (Failpoint::Apply, ms @ 1..) => FailAction::Wait(Duration::from_millis(ms)),
        _ => FailAction::GoOn,
    });
    exec
}

pub(crate) type Hosts = Arc<Mutex<BTreeMap<NodeId, Arc<Host>>>>;

/// A transport that calls the other hosts.
pub(crate) struct Direct {
    pub(crate) from: NodeId,
    pub(crate) hosts: Hosts,
}

impl Transport for Direct {
    fn ask(&self, to: Address, _: Lane, message: Bytes, _: Duration) -> ResponseFuture {
        let host = self.hosts.lock()[&to.node].clone();
        host.handle_request(self.from, to.shard, to.replica, message)
    }
}

struct Node {
    id: NodeId,
    host: Arc<Host>,
    group: Arc<Group>,
    delays: Arc<Delays>,
}

/// Starts a group, and returns its nodes with the leader first.
async fn start(count: u64) -> Vec<Node> {
    let (hosts, mut nodes) = (Hosts::default(), Vec::new());
    for id in (1..=count).map(NodeId) {
        let delays = Arc::<Delays>::default();
        let transport = Arc::new(Direct { from: id, hosts: hosts.clone() });
        let (host, group) = start_replica(id, slow_exec(delays.clone()), transport).await;
        hosts.lock().insert(id, host.clone());
        nodes.push(Node { id, host, group, delays });
    }
    let members = (1..=count).map(|node| (node, NodeId(node))).collect();
    nodes[0].group.initialize(members).await.expect("a new group");
    until("the group starts", || nodes.iter().all(|it| it.group.descriptor().is_some())).await;
    nodes.sort_by_key(|node| !node.group.leads());
    nodes
}

/// Checks that another node takes over within 5 s of `since`, and does not hand the group back.
async fn expect_takeover(nodes: &[Node], since: Instant) {
    let successor = || nodes[1..].iter().find(|node| node.group.leads());
    until("another node leads", || successor().is_some()).await;
    assert!(since.elapsed() < 5 * SECOND, "{:?}", since.elapsed());
    sleep(30 * SECOND).await;
    let leader = &successor().expect("it still leads").group;
    leader.write(put_request(100), soon()).await.expect("a healthy majority");
    leader.transfer_leadership(Some(nodes[0].id), soon()).await.expect_err("it declines");
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_apply_hands_over() {
    let nodes = start(3).await;
    let since = Instant::now();
    nodes[0].delays.apply_ms.store(600_000, Ordering::SeqCst);
    nodes[0].group.write(put_request(1), since + SECOND).await.expect_err("it is not applied");
    expect_takeover(&nodes, since).await;
    let stalled: Vec<usize> = nodes.iter().map(|it| it.host.stalled_applies().len()).collect();
    assert_eq!(stalled, [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_slow_log_hands_over() {
    for sync_ms in [300, 900] {
        let nodes = start(3).await;
        *nodes[0].delays.sync.lock() = Duration::from_millis(sync_ms);
        expect_takeover(&nodes, Instant::now()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_leader_hands_over_within_the_home_region() {
    for (home, sync_ms) in [(1, 300), (2, 300), (1, 10_000), (2, 10_000)] {
        let nodes = start(3).await;
        let rank = |at: usize| (nodes[at].id, usize::from(at != 0 && at != home));
        nodes.iter().for_each(|node| node.host.rank_leaders((0..3).map(rank).collect()));
        *nodes[0].delays.sync.lock() = Duration::from_millis(sync_ms);
        until("another node leads", || nodes[1..].iter().any(|node| node.group.leads())).await;
        assert!(nodes[home].group.leads(), "node {home} is in the home, syncs take {sync_ms} ms");
        *nodes[0].delays.sync.lock() = Duration::ZERO;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_among_equally_slow_nodes_stays() {
    let nodes = start(3).await;
    let term = nodes[0].group.status().term;
    nodes.iter().for_each(|node| *node.delays.sync.lock() = Duration::from_millis(300));
    sleep(20 * SECOND).await;
    assert!(nodes[0].group.leads());
    assert_eq!(nodes[0].group.status().term, term);
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_campaign_against_a_slow_target() {
    let nodes = start(3).await;
    let term = nodes[0].group.status().term;
    // Saving its vote takes the target longer than an election timeout. The third voter's disk has
    // stalled, so it does not campaign either.
    *nodes[2].delays.sync.lock() = 10 * SECOND;
    until("the stall is noticed", || !nodes[2].host.healthy()).await;
    *nodes[1].delays.sync.lock() = Duration::from_millis(600);
    let transferred = nodes[0].group.transfer_leadership(Some(nodes[1].id), soon()).await;
    assert_eq!((transferred, nodes[0].group.status().term), (Ok(nodes[1].id), term + 1));
    *nodes[2].delays.sync.lock() = Duration::ZERO;
}

#[tokio::test(start_paused = true)]
async fn leader_hears_from_a_slow_follower_but_not_from_a_stalled_one() {
    for (sync, is_heard) in [(SECOND * 4 / 5, true), (10 * SECOND, false)] {
        let nodes = start(3).await;
        *nodes[1].delays.sync.lock() = sync;
        for sequence in 1..=30 {
            nodes[0].group.write(put_request(sequence), soon()).await.expect("a healthy majority");
            sleep(SECOND / 10).await;
        }
        let silence = nodes[0].group.status().members[&nodes[1].id.0].last_contact;
        assert_eq!(silence.is_some_and(|it| it < SECOND / 4), is_heard, "{sync:?}: {silence:?}");
        *nodes[1].delays.sync.lock() = Duration::ZERO;
    }
}

#[test]
fn each_mutant_fails_its_test() {
    assert_mutants_fail(&[(Mutant::ProposesRetriesAgain, "late_write_is_acknowledged")]);
}

#[tokio::test(start_paused = true)]
async fn late_write_is_acknowledged_to_its_retry() {
    enable_mutant();
    let Node { host, group, delays, .. } = start(1).await.remove(0);
    *delays.sync.lock() = Duration::from_millis(900);
    for sequence in 1..=5 {
        let (request, end) = (put_request(sequence), soon());
        let last_index = group.status().last_index;
        let written = loop {
            assert!(host.healthy() && Instant::now() < end, "no retry learns the result");
            match group.write(request.clone(), Instant::now() + SECOND / 4).await {
                Ok(written) => break written,
                Err(error) => assert!(matches!(error, GroupError::Unknown(_)), "{error}"),
            }
        };
        assert!(written.reply.duplicate);
        assert_eq!(group.status().last_index, last_index.map(|index| index + 1), "one entry");
    }
}

#[tokio::test(start_paused = true)]
async fn late_write_below_the_client_watermark_is_refused_as_by_apply() {
    let Node { group, delays, .. } = start(1).await.remove(0);
    *delays.sync.lock() = Duration::from_millis(500);
    let (first, mut second) = (put_request(1), put_request(2));
    group.write(first.clone(), Instant::now() + SECOND / 4).await.expect_err("it is late");
    second.id.lowest_unanswered = 2;
    group.write(second, soon()).await.expect("a slow log still commits");
    let retried = group.write(first, soon()).await.expect("a reply");
    assert_eq!(retried.reply.outcome, Outcome::RetryWindowPassed);
}

#[tokio::test(start_paused = true)]
async fn writes_behind_an_overdue_entry_are_refused_at_once() {
    let Node { group, delays, .. } = start(1).await.remove(0);
    let first = put_request(1);
    delays.apply_ms.store(6_000, Ordering::SeqCst);
    group.write(first.clone(), Instant::now() + 4 * SECOND).await.expect_err("it is late");
    delays.apply_ms.store(0, Ordering::SeqCst);
    let now = Instant::now();
    let refused = group.write(put_request(2), soon()).await;
    assert!(matches!(refused, Err(GroupError::Overloaded { .. })), "{refused:?}");
    assert_eq!(now.elapsed(), Duration::ZERO);
    // A retry is no new work, also in a batch.
    let retried = group.write_all(vec![first], soon()).await.remove(0);
    assert!(retried.expect("the first attempt's result").reply.duplicate);
    group.write(put_request(2), soon()).await.expect("nothing is overdue");
}

#[tokio::test(start_paused = true)]
async fn pause_is_no_hung_disk() {
    let Node { host, delays, .. } = start(1).await.remove(0);
    *delays.sync.lock() = Duration::from_millis(600);
    for _ in 0..6 {
        sleep(Duration::from_millis(370)).await;
        tokio::time::advance(60 * SECOND).await;
        sleep(Duration::from_millis(1)).await;
        assert!(host.healthy());
    }
    // The watch would have ended if it had found the disk hung.
    *delays.sync.lock() = Duration::from_millis(5_000);
    until("a real stall is noticed", || !host.healthy()).await;
}
