//! Tests where long loads run while some nodes fail or are overloaded.

use coracle_backup::{BucketUrl, Buckets, MemoryBuckets};
use coracle_client::testing::{FakeCluster, Refusal};
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;

use super::*;

/// Longer than all pauses of a failing node for which loads wait.
const LOAD_TIME: Duration = Duration::from_secs(20);

/// Several times as many as run at once.
const LOADS: usize = 60;

/// Nodes with room for a fixed number of loads each, which refuse further ones.
struct SlowNodes {
    map: v1::ShardMap,
    room: BTreeMap<String, Semaphore>,
    /// How long a load takes on each node.
    times: BTreeMap<String, Duration>,
    refusal: Error,
}

impl Cluster for SlowNodes {
    fn map(&self) -> BoxFuture<'_, Result<(Vec<String>, ShardMap), Error>> {
        Box::pin(async move {
            Ok((self.room.keys().cloned().collect(), ShardMap::for_client(&self.map).unwrap()))
        })
    }

    fn load<'a>(
        &'a self,
        address: &'a str,
        _request: v1::LoadRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<v1::LoadResponse, Error>> {
        Box::pin(async move {
            let _turn = self.room[address].try_acquire().map_err(|_| self.refusal.clone())?;
            sleep(self.times[address].min(timeout)).await;
            if self.times[address] > timeout {
                return Err(self.refusal.clone());
            }
            Ok(v1::LoadResponse::default())
        })
    }

    fn import(&self, _request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>> {
        unreachable!("no request names a file")
    }
}

/// Runs loads that would fail in the command, on three nodes with this much room and these times
/// for a load. Returns how long they took.
async fn load_all(room: [usize; 3], times: [Duration; 3], refusal: Refusal) -> Duration {
    let cluster = FakeCluster::shape().start();
    let client = cluster.client().await;
    let (_, map) = client.admin().diagnosis().map_with_wire().await.unwrap();
    cluster.refuse(1, refusal);
    let refusal = client.get("refused").await.unwrap_err();
    let room = ["a", "b", "c"].map(str::to_owned).into_iter().zip(room.map(Semaphore::new));
    let times = ["a", "b", "c"].map(str::to_owned).into_iter().zip(times).collect();
    let nodes = Arc::new(SlowNodes { map, room: room.collect(), times, refusal });
    let bucket = MemoryBuckets::default().open(&BucketUrl::parse("/b/main").unwrap()).unwrap();
    let note = |_: &str| {};
    let loader = Loader::new(nodes, bucket, Keys::default(), 2 * LOAD_TIME, &note);
    let load = |number| Ok::<_, LoadError>((number, Load::File(v1::LoadRequest::default())));
    let began = Instant::now();
    let loaded: Vec<_> = loader.run(stream::iter(0..LOADS).map(load)).try_collect().await.unwrap();
    assert!(loaded.into_iter().map(|(number, _)| number).eq(0..LOADS));
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn the_loads_of_a_dead_node_wait_for_the_other_nodes() {
    load_all([LOADS_MAX, 0, LOADS_MAX], [LOAD_TIME; 3], Refusal::new("INTERNAL")).await;
}

#[tokio::test(start_paused = true)]
async fn a_hung_node_costs_one_timeout() {
    let times = [LOAD_TIME, Duration::MAX, LOAD_TIME];
    let took = load_all([LOADS_MAX; 3], times, Refusal::new("INTERNAL")).await;
    assert!(took < 2 * STALL_MIN, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_are_all_slow_get_their_time() {
    load_all([LOADS_MAX; 3], [2 * STALL_MIN; 3], Refusal::new("INTERNAL")).await;
}

#[tokio::test(start_paused = true)]
async fn loads_wait_for_overloaded_nodes_while_those_complete_others() {
    // The delay exceeds the timeout, so the client returns the refusal at once.
    load_all([1, 0, 1], [LOAD_TIME; 3], Refusal::overloaded(Duration::from_secs(60))).await;
}

#[test]
fn only_a_refusal_is_blamed_on_the_settings() {
    let note = |setback| fallback_note(Some(("it took too long".to_owned(), setback)));
    assert!(note(Setback::Unable).contains("backup.read"));
    for note in [Setback::Busy, Setback::Failed, Setback::Hung].map(note) {
        assert!(note.contains("it took too long") && !note.contains("backup.read"), "{note}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_nodes_of_the_ring_load() {
    let cluster =
        FakeCluster::shape().nodes(6).ring("us", [4, 5, 6].map(coracle_client::NodeId)).start();
    let (addresses, map) = Cluster::map(&cluster.client().await).await.unwrap();
    assert_eq!(inside(addresses.clone(), &map, ""), addresses[..3]);
    assert_eq!(inside(addresses.clone(), &map, "us"), addresses[3..]);
    assert!(inside(addresses, &map, "removed").is_empty());
}
