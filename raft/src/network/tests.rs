//! Tests what late responses count for, and when a leader keeps quiet.

use std::path::Path;

use coracle_storage_env::exec::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;
use tokio::time::{Instant, advance, sleep_until};

use super::outgoing::tests::{DELAY, VOTER, notice, writes};
use super::transport::ResponseFuture;
use super::*;
use crate::types::NodeId;

/// The term of the requests.
const TERM: u64 = 1;
/// The time between two heartbeats by default.
const TICK: Duration = Duration::from_millis(120);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A follower that accepts every request at once.
struct Follower {
    round_trip: Duration,
    lease: Duration,
    requests: AtomicUsize,
}

impl Transport for Follower {
    fn ask(&self, _: Address, _: Lane, message: Bytes, _: Duration) -> ResponseFuture {
        let Ok(PeerRequest::Append { request, .. } | PeerRequest::Heartbeat(request)) =
            PeerRequest::decode(message)
        else {
            panic!("a leader sends only appends and heartbeats");
        };
        self.requests.fetch_add(1, Ordering::Relaxed);
        let response = PeerResponse::Append(Ok(last_sent(&request))).encode();
        let arrival = Instant::now() + self.round_trip;
        Box::pin(async move {
            sleep_until(arrival).await;
            Ok(response)
        })
    }

    fn lease_of(&self, _: NodeId) -> Duration {
        self.lease
    }
}

/// Returns a leader's client for its only follower.
fn client(round_trip: Duration, lease: Duration, heartbeat: bool) -> (Network, Arc<Follower>) {
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let (fs, timing) = (Arc::new(FaultyFs::new(1)), Timing::default());
    let follower = Arc::new(Follower { round_trip, lease, requests: AtomicUsize::new(0) });
    let factory = NetworkFactory {
        shard: VOTER.shard,
        transport: follower.clone(),
        snapshots: Arc::new(Snapshots::new(
            fs,
            exec,
            Arc::default(),
            VOTER.shard,
            Path::new("/shards/1"),
            0,
        )),
        sessions: Arc::default(),
        timing,
        notices: Arc::new(CommitNotices::new(DELAY)),
        acks: Arc::new(Acks::new(timing, follower.clone())),
        lease_reads: Arc::default(),
        campaigns: Arc::new(Campaigns::new(timing.lease())),
    };
    factory.notices.set_voters(|_| true);
    factory.acks.set_quorum(|counts| counts(VOTER.replica));
    (factory.network(VOTER.replica.0, &MemberNode { node: VOTER.node }, heartbeat), follower)
}

/// Sends a heartbeat on every tick, and returns which of them openraft counts as acknowledged.
async fn beat(network: &mut Network, ticks: u32) -> Vec<bool> {
    let (start, mut acked) = (Instant::now(), Vec::new());
    for tick in 0..ticks {
        sleep_until(start + TICK * tick).await;
        acked.push(network.append_entries(notice(5, 5), RPCOption::new(TICK)).await.is_ok());
    }
    acked
}

/// The lease must not count from the notice, which the follower may never have received.
#[tokio::test(start_paused = true)]
async fn late_response_keeps_its_stream_and_counts_from_its_request() {
    let (mut network, _) = client(ms(450), ms(500), false);
    let acks = network.acks.clone();
    let before = acks.mark();
    let input = stream::iter([writes(5, 4), notice(5, 5)]).chain(stream::pending());
    let mut responses = network.stream_append(input, RPCOption::new(TICK)).await.unwrap();
    assert!(tokio::time::timeout(ms(1), responses.next()).await.is_err());
    let between = acks.mark();
    assert!(matches!(responses.next().await, Some(Ok(Ok(_)))));
    assert!(acks.confirms(TERM, before) && !acks.confirms(TERM, between));
    assert!(!acks.holds_lease(TERM));
    assert!(matches!(responses.next().await, Some(Ok(Ok(_)))));
    assert!(acks.confirms(TERM, between) && !acks.confirms(TERM + 1, before));
}

#[tokio::test(start_paused = true)]
async fn waiting_notice_leaves_the_last_place_to_a_pending_read() {
    let (mut network, follower) = client(ms(2_000), ms(500), false);
    let entries = (5..).take(APPENDS_IN_FLIGHT_MAX - 1).map(|index| writes(index, 4));
    let input = stream::iter(entries.chain([notice(11, 5)])).chain(stream::pending());
    let mut responses = network.stream_append(input, RPCOption::new(TICK)).await.unwrap();
    assert!(tokio::time::timeout(ms(1_000), responses.next()).await.is_err());
    assert_eq!(follower.requests.load(Ordering::Relaxed), APPENDS_IN_FLIGHT_MAX - 1);
    let all = responses.take(APPENDS_IN_FLIGHT_MAX).count();
    assert_eq!(tokio::time::timeout(ms(5_000), all).await, Ok(APPENDS_IN_FLIGHT_MAX));
}

#[tokio::test(start_paused = true)]
async fn reads_use_the_shorter_lease() {
    for (lease, usable) in [(ms(200), ms(150)), (ms(500), ms(375)), (ms(5_000), ms(375))] {
        let (mut network, _) = client(ms(50), lease, true);
        assert_eq!(beat(&mut network, 1).await, [true]);
        advance(usable - ms(52)).await;
        assert!(network.acks.holds_lease(TERM), "{lease:?}");
        advance(ms(2)).await;
        assert!(!network.acks.holds_lease(TERM), "{lease:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_heartbeats_keep_the_quorum() {
    for (round_trip, holds_lease) in [(ms(150), true), (ms(200), true), (ms(450), false)] {
        let (mut network, follower) = client(round_trip, ms(500), true);
        let acked = beat(&mut network, 40).await;
        assert!(acked[4..].iter().all(|acked| *acked), "{round_trip:?}: {acked:?}");
        assert_eq!(follower.requests.load(Ordering::Relaxed), 40);
        assert_eq!(network.acks.holds_lease(TERM), holds_lease, "{round_trip:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_without_responses_keeps_quiet_for_an_election_and_tries_again() {
    let (mut network, follower) = client(Duration::from_secs(60), ms(500), true);
    let sent = || follower.requests.load(Ordering::Relaxed);
    beat(&mut network, 13).await;
    assert_eq!(sent(), 4, "a lease of heartbeats, then none for two leases");
    advance(TICK).await;
    beat(&mut network, 3).await;
    assert_eq!(sent(), 7);
}
