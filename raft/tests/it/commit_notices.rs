//! Tests the messages of a busy group of three, and that no read on a follower waits for a delayed
//! commit notice. Runs in virtual time.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_raft::network::transport::{Address, Lane, ResponseFuture, Transport};
use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::NodeId;
use coracle_storage_env::testing::VirtualExec;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::learners::{soon, until};
use crate::virtual_host::{put_request, start_replica};

const ROUND_TRIP: Duration = Duration::from_millis(1);
/// A few round trips, and a sixth of the time for which a notice waits.
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Default)]
struct Net {
    hosts: Mutex<BTreeMap<NodeId, Arc<Host>>>,
    /// The lane of every request sent.
    sent: Mutex<Vec<Lane>>,
    /// A replica that hears nothing once its log has grown beyond this index.
    deaf_beyond: Mutex<Option<(Arc<Group>, Option<u64>)>>,
}

impl Net {
    fn count(&self, lane: Lane) -> usize {
        self.sent.lock().iter().filter(|sent| **sent == lane).count()
    }
}

struct CountingTransport {
    from: NodeId,
    net: Arc<Net>,
}

impl Transport for CountingTransport {
    fn ask(&self, to: Address, lane: Lane, message: Bytes, _: Duration) -> ResponseFuture {
        self.net.sent.lock().push(lane);
        if let Some((deaf, index)) = self.net.deaf_beyond.lock().clone()
            && deaf.replica() == to.replica
            && deaf.status().last_index > index
        {
            return Box::pin(std::future::pending());
        }
        let host = self.net.hosts.lock()[&to.node].clone();
        let response = host.handle_request(self.from, to.shard, to.replica, message);
        let arrival = Instant::now() + ROUND_TRIP;
        Box::pin(async move {
            let response = response.await;
            sleep_until(arrival).await;
            response
        })
    }
}

async fn applied(group: &Group) -> u64 {
    group.read_local(0, soon(), |view| view.position.index).await.expect("the replica runs")
}

pub(crate) struct Harness {
    net: Arc<Net>,
    pub(crate) leader: Arc<Group>,
    pub(crate) follower: Arc<Group>,
    sequence: u64,
}

impl Harness {
    /// Starts a group whose followers have just acknowledged a write.
    pub(crate) async fn start() -> Harness {
        let (net, mut groups) = (Arc::<Net>::default(), Vec::new());
        for node in (1..=3).map(NodeId) {
            let transport = Arc::new(CountingTransport { from: node, net: net.clone() });
            let (host, group) = start_replica(node, VirtualExec::default(), transport).await;
            net.hosts.lock().insert(node, host);
            groups.push(group);
        }
        let members: BTreeMap<u64, NodeId> = (1..=3).map(|node| (node, NodeId(node))).collect();
        groups[0].initialize(members).await.expect("a new group");
        let is_ready =
            |group: &Arc<Group>| group.descriptor().is_some() && group.status().leader.is_some();
        until("the group starts", || groups.iter().all(is_ready)).await;
        let find = |role: RaftRole| {
            groups.iter().find(|group| group.status().state == role).expect("elected").clone()
        };
        let (leader, follower) = (find(RaftRole::Leader), find(RaftRole::Follower));
        let mut harness = Harness { net, leader, follower, sequence: 0 };
        harness.put().await;
        harness.net.sent.lock().clear();
        harness
    }

    pub(crate) fn follower_host(&self) -> Arc<Host> {
        self.net.hosts.lock()[&NodeId(self.follower.replica().0)].clone()
    }

    /// Lets the follower log one more entry, and never learn that it is committed.
    pub(crate) async fn cut_follower_off_after_an_entry(&self) {
        sleep(PAUSE).await;
        let last_index = self.follower.status().last_index;
        *self.net.deaf_beyond.lock() = Some((self.follower.clone(), last_index));
    }

    /// Writes, and pauses so that openraft issues the commit notice. Returns the entry's index.
    async fn put(&mut self) -> u64 {
        self.sequence += 1;
        self.leader.write(put_request(self.sequence), soon()).await.expect("a healthy group");
        sleep(PAUSE).await;
        applied(&self.leader).await
    }

    /// Like `put`, and checks that the follower has yet to learn of the commit.
    async fn put_with_waiting_notice(&mut self) -> u64 {
        let index = self.put().await;
        assert!(applied(&self.follower).await < index, "the notice waits");
        index
    }
}

#[tokio::test(start_paused = true)]
async fn sequential_writes_take_one_message_per_follower() {
    let (mut harness, mut index) = (Harness::start().await, 0);
    for _ in 0..100 {
        index = harness.put().await;
    }
    // A notice after each entry would make it 400.
    let appends = harness.net.count(Lane::Appends);
    assert!((200..=210).contains(&appends), "{appends} appends");
    assert_eq!(harness.net.count(Lane::Heartbeat), 0);

    // The last notice leaves before any heartbeat does.
    sleep(PAUSE * 7).await;
    assert_eq!(applied(&harness.follower).await, index);
    until("heartbeats resume", || harness.net.count(Lane::Heartbeat) > 0).await;
}

#[tokio::test(start_paused = true)]
async fn linearizable_read_on_a_follower_waits_for_no_notice() {
    let mut harness = Harness::start().await;
    let index = harness.put_with_waiting_notice().await;
    let read = harness.follower.read(Instant::now() + PAUSE, |view| view.position.index).await;
    assert_eq!(read, Ok(index));
    let index = harness.put().await;
    assert_eq!(applied(&harness.follower).await, index, "later notices leave at once");
}

#[tokio::test(start_paused = true)]
async fn session_read_on_a_follower_waits_for_no_notice() {
    let mut harness = Harness::start().await;
    let index = harness.put_with_waiting_notice().await;
    assert_eq!(harness.follower.read_local(index, Instant::now() + PAUSE, |_| ()).await, Ok(()));
    let index = harness.put().await;
    assert_eq!(applied(&harness.follower).await, index, "later notices leave at once");
}

#[tokio::test(start_paused = true)]
async fn only_a_session_read_that_waits_asks_the_leader() {
    let Harness { net, follower, .. } = Harness::start().await;
    let index = applied(&follower).await;
    follower.read_local(index, soon(), |_| ()).await.expect("the index is applied");
    sleep(PAUSE).await;
    assert_eq!(net.count(Lane::Control), 0);
    for _ in 0..20 {
        let read = follower.read_local(index + 1_000, Instant::now() + PAUSE, |_| ());
        read.await.expect_err("no such entry");
    }
    assert_eq!(net.count(Lane::Control), 1);
}
