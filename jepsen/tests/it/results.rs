//! Tests a client that releases none of its results, at the real size of a shard's table.

mod long {
    use std::time::Duration;

    use coracle_proto::v1;
    use coracle_proto::v1::kv_service_client::KvServiceClient;
    use coracle_raft::apply::dedup::{AGE_MS_MIN, RESULTS_MAX, SHARED_FACTOR};
    use coracle_server_base::clock::Clock;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use crate::clocks::{new_client, run};

    #[test]
    fn client_that_releases_nothing_is_slowed_alone_and_named() {
        run(1, async |cluster| {
            cluster.bootstrap().await.expect("a cluster");
            let other = new_client(cluster, "other").await;
            other.put("k", "v").await.expect("a put");
            let kv = KvServiceClient::new(cluster.channel(0));
            let put = async |sequence| {
                let birth = cluster.clock(0).now_ms();
                let id = v1::RequestId { client: 7, sequence, birth, lowest_unanswered: 0 };
                let put =
                    v1::PutRequest { key: "k".into(), request_id: Some(id), ..Default::default() };
                kv.clone().put(put).await.is_ok()
            };
            let (mut served, share) = (0, RESULTS_MAX * SHARED_FACTOR / 2);
            for first in (1..share + 1_000).step_by(200) {
                let answers = join_all((first..first + 200).map(put)).await;
                served += answers.into_iter().filter(|is_ok| *is_ok).count() as u64;
            }
            assert_eq!(served, share);
            other.put("k", "v").await.expect("a known client writes");
            new_client(cluster, "new").await.put("k", "v").await.expect("a new client writes");

            let warning = || {
                let warnings = cluster.node(0).expect("a node").status().warnings;
                warnings.into_iter().find(|it| it.name == "results_unreleased").map(|it| it.detail)
            };
            let detail = warning().expect("a warning");
            assert!(detail.contains("client 7 to the keyspace default"), "{detail}");
            assert!(detail.contains("has not released 300000 results"), "{detail}");
            sleep(Duration::from_millis(AGE_MS_MIN + 1_000)).await;
            assert_eq!((warning(), put(2 * share).await), (None, true));
        });
    }
}
