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
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<v1::LoadResponse, Error>> {
        Box::pin(async move {
            let _turn = self.room[address].try_acquire().map_err(|_| self.refusal.clone())?;
            sleep(LOAD_TIME).await;
            Ok(v1::LoadResponse::default())
        })
    }

    fn import(&self, _request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>> {
        unreachable!("no request names a file")
    }
}

/// Runs loads that would fail in the command, on three nodes with this much room.
async fn load_all(room: [usize; 3], refusal: Refusal) {
    let cluster = FakeCluster::shape().start();
    let client = cluster.client().await;
    let (_, map) = client.admin().diagnosis().map_with_wire().await.unwrap();
    cluster.refuse(1, refusal);
    let refusal = client.get("refused").await.unwrap_err();
    let room = ["a", "b", "c"].map(str::to_owned).into_iter().zip(room.map(Semaphore::new));
    let nodes = Arc::new(SlowNodes { map, room: room.collect(), refusal });
    let bucket = MemoryBuckets::default().open(&BucketUrl::parse("/b/main").unwrap()).unwrap();
    let note = |_: &str| {};
    let loader = Loader::new(nodes, bucket, Keys::default(), 2 * LOAD_TIME, &note);
    let load = |number| Ok::<_, LoadError>((number, Load::File(v1::LoadRequest::default())));
    let loaded: Vec<_> = loader.run(stream::iter(0..LOADS).map(load)).try_collect().await.unwrap();
    assert!(loaded.into_iter().map(|(number, _)| number).eq(0..LOADS));
}

#[tokio::test(start_paused = true)]
async fn the_loads_of_a_dead_node_wait_for_the_other_nodes() {
    load_all([LOADS_MAX, 0, LOADS_MAX], Refusal::new("INTERNAL")).await;
}

#[tokio::test(start_paused = true)]
async fn loads_wait_for_overloaded_nodes_while_those_complete_others() {
    // The delay exceeds the timeout, so the client returns the refusal at once.
    load_all([1, 0, 1], Refusal::overloaded(Duration::from_secs(60))).await;
}
