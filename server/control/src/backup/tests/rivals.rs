//! Tests a backup whose series another cluster writes, or whose bucket is emptied.

use bytes::Bytes;
use coracle_backup::delta::{Change, DeltaName, DeltaWriter, NewDelta, Series, encode};
use coracle_backup::{Keys, layout};
use coracle_raft::clock::HybridTime;

use super::cluster::{Nodes, next_controller, start};
use super::continuous::{backed_up, chain, check_chain, continuous, soon};
use super::series::{bucket, contents, scheduled, series_of};
use super::{backup, bases, complete, create, latest, run_until};

const RIVAL: &str = "another cluster with this id has written";

/// Puts a delta with one change, as a busy cluster does.
async fn put_delta(nodes: &Nodes, series: &str, from: u64, to: u64) {
    let series = Series::new(bucket(nodes, "main"), series, Keys::default());
    let change =
        Change { keyspace: 2, key: "k".into(), value: None, version: to, expires_at_ms: 0 };
    let mut inline = Vec::new();
    encode(&change, &mut inline);
    let delta =
        NewDelta { name: DeltaName { to, from }, inline: inline.into(), ..NewDelta::default() };
    DeltaWriter::new(series).put(&delta, [7; 32]).await.unwrap();
}

#[tokio::test]
async fn a_copy_writes_neither_deltas_nor_bases_even_after_an_outage() {
    let (controller, nodes, feed) = backed_up().await;
    let (series, cursor) = (series_of(&controller, "main").await, chain(&controller).await.cursor);
    let later = soon();
    put_delta(&nodes, &series, cursor, later).await;
    put_delta(&nodes, &series, later, later + 1).await;
    let before = contents(&nodes, &series);
    feed.write(later, Some("staging".into()));

    nodes.buckets.set_unavailable(true);
    let is_refused = async || {
        let error = backup(&controller).await.deltas.unwrap().error;
        if !error.is_empty() {
            nodes.buckets.set_unavailable(false);
        }
        error.contains(RIVAL)
    };
    run_until(&controller, is_refused).await;
    create(&controller, continuous("main")).await.unwrap();
    run_until(&controller, async || latest(&controller).await.message.contains(RIVAL)).await;
    assert_eq!(contents(&nodes, &series), before);
}

#[tokio::test]
async fn deltas_of_a_copy_stop_the_original_although_they_are_not_the_newest() {
    let (controller, nodes, _feed) = backed_up().await;
    let (series, cursor) = (series_of(&controller, "main").await, chain(&controller).await.cursor);
    let later = soon();
    put_delta(&nodes, &series, cursor, later).await;
    put_delta(&nodes, &series, later, later + 1).await;
    // The newest lies in the next folder, and begins at no unknown cursor.
    put_delta(&nodes, &series, cursor - 1, later + HybridTime::at_ms(60_000).0).await;
    let before = contents(&nodes, &series);

    let is_refused = async || backup(&controller).await.deltas.unwrap().error.contains(RIVAL);
    run_until(&controller, is_refused).await;
    create(&controller, continuous("main")).await.unwrap();
    run_until(&controller, async || latest(&controller).await.message.contains(RIVAL)).await;
    assert_eq!(contents(&nodes, &series), before);
}

#[tokio::test]
async fn a_copy_with_a_schedule_writes_no_base_after_the_original_has() {
    let (controller, nodes) = start().await;
    create(&controller, scheduled()).await.unwrap();
    let (version, series) = (complete(&controller).await.version, series_of(&controller, "main"));
    let manifest = layout::manifest(&layout::base(&series.await, version + 1));
    bucket(&nodes, "main").put(&manifest, Bytes::new()).await.unwrap();
    create(&controller, scheduled()).await.unwrap();
    run_until(&controller, async || latest(&controller).await.message.contains(RIVAL)).await;
    assert_eq!(backup(&controller).await.complete.unwrap().version, version);
}

#[tokio::test]
async fn a_delta_whose_end_was_never_recorded_stops_no_controller() {
    let (controller, nodes, feed) = backed_up().await;
    let (series, cursor) = (series_of(&controller, "main").await, chain(&controller).await.cursor);
    let later = soon();
    put_delta(&nodes, &series, cursor, later).await;
    let controller = next_controller(&controller, &nodes);
    controller.plane.set_change_feed(feed.clone());
    feed.write(later + 1, Some("kept".into()));
    run_until(&controller, async || chain(&controller).await.cursor > later).await;
    check_chain(&controller, &nodes, &feed).await;
}

#[tokio::test]
async fn a_bucket_that_may_not_be_listed_gets_deltas_and_no_needless_base() {
    let (controller, nodes, feed) = backed_up().await;
    let (first, later) = (latest(&controller).await.id, soon());
    nodes.buckets.deny_reads(true);
    feed.write(later, None);
    run_until(&controller, async || chain(&controller).await.cursor >= later).await;
    assert_eq!(latest(&controller).await.id, first);
}

#[tokio::test]
async fn an_emptied_bucket_gets_a_new_base() {
    let (with_deltas, its_nodes, _feed) = backed_up().await;
    let (with_schedule, nodes) = start().await;
    create(&with_schedule, scheduled()).await.unwrap();
    for (controller, nodes) in [(with_deltas, its_nodes), (with_schedule, nodes)] {
        let first = complete(&controller).await.id;
        for name in nodes.buckets.objects().keys() {
            nodes.buckets.remove(name);
        }
        let is_replaced =
            async || backup(&controller).await.complete.is_some_and(|base| base.id > first);
        run_until(&controller, is_replaced).await;
        assert_eq!(bases(&nodes).await.len(), 1);
    }
}
