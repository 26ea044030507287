//! Tests the history that shards hold for subscriptions: how long it stays, and what ends it.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed_keys::{PARTITIONS, SUBSCRIPTIONS, SubscriptionKey, subscription_key};
use coracle_proto::reason::Reason;
use coracle_proto::ring::equal_arcs;
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_server_request::feed::retention::Retention;
use prost::Message;
use tokio::time::Instant;

use crate::feed_changes::{read, request, versions, write};
use crate::service_harness::{Node, Nodes, shard_map};

const MINUTE: Duration = Duration::from_secs(60);
const KEEP: Duration = Duration::from_secs(3_600);

/// Starts the nodes with a keyspace `subscriptions` that has the entity rule of `model`.
async fn with_keyspace_like(model: &str) -> Nodes {
    let (nodes, mut map) = (Nodes::start().await, shard_map(2));
    let model = map.keyspaces.iter().find(|keyspace| keyspace.name == model).unwrap().clone();
    map.keyspaces.push(v1::Keyspace { id: 3, name: SUBSCRIPTIONS.to_owned(), ..model });
    for node in [&nodes.one, &nodes.two] {
        node.map.update_from_proto(&map).unwrap();
    }
    nodes
}

/// Starts the nodes with a subscription of `default`. Returns its cursor, a write to shard 1.
async fn subscribed() -> (Nodes, u64) {
    let nodes = with_keyspace_like("rows").await;
    let cursor = subscribe(&nodes).await;
    (nodes, cursor)
}

async fn subscribe(nodes: &Nodes) -> u64 {
    let settings = v1::SubscriptionRecord {
        keyspace: "default".to_owned(),
        keyspace_id: 1,
        keep_ms: KEEP.as_millis() as u64,
        ..Default::default()
    };
    store(&nodes.one, SubscriptionKey::Settings, settings.encode_to_vec()).await;
    let cursor = write(&nodes.one, 1, "acknowledged").await;
    seek(&nodes.one, cursor).await;
    cursor
}

async fn store(node: &Node, key: SubscriptionKey<'_>, value: Vec<u8>) {
    let (keyspace, key) = (SUBSCRIPTIONS.to_owned(), subscription_key("mailer", key).into());
    let put = v1::PutRequest { keyspace, key, value: value.into(), ..Default::default() };
    node.put(put).await.unwrap();
}

async fn seek(node: &Node, version: u64) {
    for (partition, arc) in (0..PARTITIONS).zip(equal_arcs(PARTITIONS.into())) {
        let cursors = vec![v1::ArcVersion { start: arc.start().0, end: arc.end(), version }];
        let record = v1::PartitionRecord { cursors, ..Default::default() };
        store(node, SubscriptionKey::Partition(partition), record.encode_to_vec()).await;
    }
}

fn retention(node: &Node, is_short_of_space: bool) -> Arc<Retention> {
    Retention::new(node.feed.peers.clone(), Arc::new(move |_| is_short_of_space))
}

#[tokio::test(flavor = "multi_thread")]
async fn history_waits_for_a_subscription_until_its_keep_ends() {
    let (nodes, cursor) = subscribed().await;
    let both = [retention(&nodes.one, false), retention(&nodes.two, false)];
    let round = async || {
        let mut lags = Vec::new();
        for retention in &both {
            retention.round().await.unwrap();
            lags.extend(retention.subscriptions());
        }
        assert_eq!(lags.len(), 1, "only the leader of its keys reports a subscription");
        lags.remove(0)
    };
    let first = write(&nodes.one, 1, "a").await;
    round().await;
    nodes.clock.advance(MINUTE * 30);
    let second = write(&nodes.one, 1, "b").await;
    assert_eq!(versions(&read(&nodes.two, request(1, cursor)).await.unwrap()), [first, second]);
    let late = round().await;
    assert!(late.lag >= MINUTE * 30 && late.keep == KEEP && !late.has_gap, "{late:?}");

    // The hold ends without another round.
    nodes.clock.advance(MINUTE * 31);
    write(&nodes.one, 1, "c").await;
    assert_eq!(read(&nodes.two, request(1, cursor)).await.unwrap_err().reason, Reason::VersionGone);
    assert_eq!(read(&nodes.two, request(1, second)).await.unwrap().changes.len(), 1);
    assert!(round().await.has_gap);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_read_before_a_seek_do_not_undo_it() {
    let (nodes, old) = subscribed().await;
    let (retention, group) =
        (retention(&nodes.one, false), nodes.one.host.group(ShardId(1)).unwrap());
    let new = write(&nodes.one, 1, "a").await;
    seek(&nodes.one, new).await;
    retention.round().await.unwrap();
    let (before, read_at) = (group.holds(), write(&nodes.one, 1, "b").await);
    assert_eq!(before[0].version, new);

    seek(&nodes.one, old).await;
    retention.round().await.unwrap();
    group.set_holds(read_at, before).await.unwrap();
    assert_eq!(group.holds()[0].version, old);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_gives_up_the_oldest_history_and_removal_all_of_it() {
    let (nodes, cursor) = subscribed().await;
    let (roomy, full) = (retention(&nodes.one, false), retention(&nodes.one, true));
    roomy.round().await.unwrap();
    nodes.clock.advance(MINUTE * 15);
    let middle = write(&nodes.one, 1, "a").await;
    nodes.clock.advance(MINUTE * 15);
    let last = write(&nodes.one, 1, "b").await;
    full.round().await.unwrap();
    assert_eq!(read(&nodes.one, request(1, cursor)).await.unwrap_err().reason, Reason::VersionGone);
    assert_eq!(versions(&read(&nodes.one, request(1, middle)).await.unwrap()), [last]);

    // The keyspace `subscriptions` is gone, which one round may still take for an old map.
    nodes.one.map.update_from_proto(&shard_map(3)).unwrap();
    roomy.round().await.unwrap();
    assert!(read(&nodes.one, request(1, middle)).await.is_ok());
    roomy.round().await.unwrap();
    assert_eq!(read(&nodes.one, request(1, middle)).await.unwrap_err().reason, Reason::VersionGone);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rounds_write_nothing_until_there_is_a_subscription() {
    for (model, holds) in [("rows", 1), ("default", 0)] {
        let nodes = with_keyspace_like(model).await;
        let (retention, group) =
            (retention(&nodes.one, false), nodes.one.host.group(ShardId(1)).unwrap());
        let applied = async || {
            let deadline = Instant::now() + MINUTE;
            group.read(deadline, |view| view.position.index).await.unwrap()
        };
        // A snapshot waits for the entries that start the change logs.
        nodes.one.feed.snapshots.fix(Instant::now() + MINUTE).await.unwrap();
        retention.round().await.unwrap();
        let before = applied().await;
        nodes.clock.advance(MINUTE / 2);
        retention.round().await.unwrap();
        assert_eq!(applied().await, before, "with the entity rule of {model}");

        subscribe(&nodes).await;
        retention.round().await.unwrap();
        assert_eq!(group.holds().len(), holds, "with the entity rule of {model}");
        nodes.stop().await;
    }
}
