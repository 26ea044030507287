//! Tests which replica serves the gets of a caller that does not route them.

use std::time::Duration;

use coracle_jepsen::cluster::SimCluster;
use coracle_jepsen::cluster::net::Down;
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_storage_env::fs::faulty::Loss;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::clocks::{host, new_client, run};

/// Time for the leaders to settle, and for a follower to forward again.
const SETTLE: Duration = Duration::from_secs(3);

fn plain(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Sends gets to a node at once, and returns each one's value and replica.
async fn get_all(
    cluster: &SimCluster,
    at: usize,
    requests: impl IntoIterator<Item = v1::GetRequest>,
) -> Vec<(Vec<u8>, v1::Served)> {
    let kv = KvServiceClient::new(cluster.channel(at));
    let get = async |request| {
        let found = kv.clone().get(request).await.expect("a get").into_inner();
        (found.entry.expect("a value").value.to_vec(), found.served.expect("a replica"))
    };
    join_all(requests.into_iter().map(get)).await
}

#[test]
fn leaders_serve_plain_gets_unless_values_are_large_or_they_fail() {
    run(3, async |cluster| {
        cluster.bootstrap().await.expect("a cluster");
        let client = new_client(cluster, "writer").await;
        let keys: Vec<String> = (0..40).map(|n| format!("k{n}")).collect();
        for key in &keys {
            client.put(key.clone(), key.clone()).await.expect("a put");
        }
        sleep(SETTLE).await;
        for at in 0..3 {
            let found = get_all(cluster, at, keys.iter().map(|key| plain(key))).await;
            for (key, (value, served)) in keys.iter().zip(found) {
                assert_eq!((&value[..], served.leader), (key.as_bytes(), true));
            }
        }

        let shard = get_all(cluster, 0, [plain("k0")]).await[0].1.shard;
        let leads = |at: &usize| {
            host(cluster, *at).groups().iter().any(|it| it.shard().0 == shard && it.leads())
        };
        let leader = (0..3).find(leads).expect("a leader");
        let get = async |request| get_all(cluster, (leader + 1) % 3, [request]).await.remove(0);
        let route = Some(v1::Route { shard, shard_epoch: 0 });
        assert!(!get(v1::GetRequest { route, ..plain("k0") }).await.1.leader);
        let read = Some(v1::ReadOptions::default());
        assert!(!get(v1::GetRequest { read, ..plain("k0") }).await.1.leader);

        client.put("k0", "v".repeat(5_000)).await.expect("a put");
        assert!(get(plain("k0")).await.1.leader);
        assert!(!get(plain("k0")).await.1.leader, "the value was large");
        client.put("k0", "small").await.expect("a put");
        sleep(SETTLE).await;
        assert!(get(plain("k0")).await.1.leader);

        cluster.crash(leader, Down::Process, Loss::All);
        let found = get_all(cluster, (leader + 1) % 3, vec![plain("k0"); 3]).await;
        assert!(found.iter().all(|(value, _)| value == b"small"));
    });
}
