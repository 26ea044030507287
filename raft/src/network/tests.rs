//! Tests which responses of an append stream may renew the lease.

use std::path::Path;

use coracle_storage_env::exec::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;

use super::outgoing::tests::{DELAY, VOTER, notice, writes};
use super::transport::ResponseFuture;
use super::*;

const LEASE: Duration = Duration::from_millis(500);
/// The margin between the read lease and the followers' lease.
const OLD: Duration = Duration::from_millis(125);
const RECENT: Duration = Duration::from_millis(90);

/// A follower that accepts every append at once. Its responses take this long.
struct Follower(Duration);

impl Transport for Follower {
    fn ask(&self, _: Address, _: Lane, message: Bytes, _: Duration) -> ResponseFuture {
        let Ok(PeerRequest::Append { request, .. }) = PeerRequest::decode(message) else {
            panic!("a stream sends only appends");
        };
        let response = PeerResponse::Append(Ok(last_sent(&request))).encode();
        let arrival = Instant::now() + self.0;
        Box::pin(async move {
            tokio::time::sleep_until(arrival).await;
            Ok(response)
        })
    }
}

/// Returns whether openraft gets the follower's response to the first of `appends`.
async fn accepts_first_response(
    appends: Vec<AppendEntriesRequest<TypeConfig>>,
    notice_delay: Duration,
    round_trip: Duration,
) -> bool {
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
    let fs = Arc::new(FaultyFs::new(1));
    let factory = NetworkFactory {
        shard: VOTER.shard,
        transport: Arc::new(Follower(round_trip)),
        snapshots: Arc::new(Snapshots::new(fs, exec, Arc::default(), Path::new("/shards/1"), 0)),
        sessions: Arc::default(),
        lease: LEASE,
        notices: Arc::new(CommitNotices::new(notice_delay)),
    };
    factory.notices.set_voters(|_| true);
    let mut network = factory.network(VOTER.replica.0, &MemberNode { node: VOTER.node }, false);
    let input = stream::iter(appends).chain(stream::pending());
    let mut responses = network.stream_append(input, RPCOption::new(LEASE)).await.unwrap();
    let is_accepted = matches!(responses.next().await.unwrap(), Ok(Ok(_)));
    if !is_accepted {
        assert!(responses.next().await.is_none(), "a failure ends the stream");
    }
    is_accepted
}

/// openraft would count the lease from the notice, which the follower may never have received.
#[tokio::test(start_paused = true)]
async fn old_response_before_a_notice_ends_the_stream() {
    for (round_trip, expected) in [(RECENT, true), (OLD, false)] {
        let cases = [
            ("sent at once", Duration::ZERO, vec![writes(5, 4), notice(5, 5)]),
            ("sent late", DELAY, vec![writes(5, 4), notice(5, 5)]),
            ("still waiting", LEASE, vec![writes(5, 4), notice(5, 5)]),
            ("dropped", DELAY, vec![writes(5, 4), notice(5, 5), writes(6, 5)]),
            ("after another notice", DELAY, vec![notice(5, 5), notice(5, 5), writes(6, 5)]),
        ];
        for (case, delay, appends) in cases {
            let is_accepted = accepts_first_response(appends, delay, round_trip).await;
            assert_eq!(is_accepted, expected, "notice {case}, response after {round_trip:?}");
        }
    }
}

/// openraft counts the lease from the append itself, so a slow follower keeps its stream.
#[tokio::test(start_paused = true)]
async fn old_response_before_an_entry_is_accepted() {
    let appends = vec![writes(5, 4), writes(6, 4), notice(6, 5)];
    assert!(accepts_first_response(appends, DELAY, OLD).await);
}
