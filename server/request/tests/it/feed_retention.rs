//! Tests the history that shards hold for subscriptions: how long it stays, and what ends it. Also
//! tests the figures of queues.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::feed_keys::{
    PARTITIONS, QUEUES, SUBSCRIPTIONS, SubscriptionKey, subscription_key,
};
use coracle_proto::queue_keys::QueueKey;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::equal_arcs;
use coracle_proto::shard_map::{DEFAULT_RING_ID, ShardId};
use coracle_proto::v1;
use coracle_raft::command::Settings;
use coracle_server_request::call::context::{Origin, RequestContext};
use coracle_server_request::feed::queues::TaskCounts;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::feed::subscriptions::check_settings;
use coracle_server_request::import::import;
use futures_util::FutureExt;
use futures_util::future::ready;
use prost::Message;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::feed_changes::{read, request, versions, write};
use crate::service_harness::{Node, Nodes, fenced, key_on, shard_map};

const MINUTE: Duration = Duration::from_secs(60);
const KEEP: Duration = Duration::from_secs(3_600);

/// Starts the nodes with keyspaces `subscriptions` and `queues` of the entity rule of `model`.
async fn with_keyspace_like(model: &str) -> Nodes {
    let nodes = Nodes::start().await;
    install(&nodes, model, shard_map(2));
    nodes
}

/// Gives both nodes `map`, with these two keyspaces added.
fn install(nodes: &Nodes, model: &str, mut map: v1::ShardMap) {
    let model = map.keyspaces.iter().find(|keyspace| keyspace.name == model).unwrap().clone();
    for (id, name) in [(3, SUBSCRIPTIONS), (4, QUEUES)] {
        map.keyspaces.push(v1::Keyspace { id, name: name.to_owned(), ..model.clone() });
    }
    for node in [&nodes.one, &nodes.two] {
        node.map.update_from_proto(&map).unwrap();
    }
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
    put(node, SUBSCRIPTIONS, &subscription_key("mailer", key), value).await;
}

async fn put(node: &Node, keyspace: &str, key: &[u8], value: Vec<u8>) {
    let (keyspace, key) = (keyspace.to_owned(), key.to_vec().into());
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

fn retention(node: &Node, is_full: bool) -> Arc<Retention> {
    Retention::new(node.feed.peers.clone(), Arc::new(move |_| is_full.then(String::new)))
}

#[tokio::test(start_paused = true)]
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

#[tokio::test(start_paused = true)]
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

#[tokio::test(start_paused = true)]
async fn one_node_reads_the_cursors_for_all() {
    let ((nodes, old), stop) = (subscribed().await, CancellationToken::new());
    let new = write(&nodes.one, 1, "a").await;
    seek(&nodes.one, new).await;
    let [_, two] = [&nodes.one, &nodes.two].map(|node| {
        let retention = retention(node, false);
        tokio::spawn(retention.clone().run(stop.clone()));
        retention
    });
    let group = nodes.two.host.group(ShardId(3)).unwrap();
    sleep(Duration::from_secs(11)).await;
    assert_eq!(group.holds()[0].version, new);

    // Without a free slot, node 2 cannot scan.
    let take_slot = || nodes.two.router.admission().open_scan(Origin::Node).ok();
    let _slots: Vec<_> = std::iter::from_fn(take_slot).collect();
    seek(&nodes.one, old).await;
    sleep(Duration::from_secs(12)).await;
    assert_eq!((group.holds()[0].version, group.holds()[0].keep_ms), (old, 3_600_000));
    assert!(two.has_subscription("", "mailer"));
    stop.cancel();
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_gives_up_the_oldest_history_and_removal_all_of_it() {
    let (nodes, cursor) = subscribed().await;
    let (roomy, full) = (retention(&nodes.one, false), retention(&nodes.one, true));
    roomy.round().await.unwrap();
    nodes.clock.advance(MINUTE * 15);
    let middle = write(&nodes.one, 1, "a").await;
    full.holds.make_room().await;
    assert!(read(&nodes.one, request(1, cursor)).await.is_ok(), "the history has all changes");
    nodes.clock.advance(MINUTE * 15);
    let last = write(&nodes.one, 1, "b").await;
    roomy.holds.make_room().await;
    assert!(read(&nodes.one, request(1, cursor)).await.is_ok(), "nobody needs the room");
    full.holds.make_room().await;
    roomy.round().await.unwrap();
    assert_eq!(read(&nodes.one, request(1, cursor)).await.unwrap_err().reason, Reason::VersionGone);
    let middle = nodes.one.host.group(ShardId(1)).unwrap().threshold(1).max(middle);
    assert_eq!(versions(&read(&nodes.one, request(1, middle)).await.unwrap()), [last]);

    // The keyspace `subscriptions` is gone, which one round may still take for an old map.
    nodes.one.map.update_from_proto(&shard_map(3)).unwrap();
    roomy.round().await.unwrap();
    assert!(read(&nodes.one, request(1, middle)).await.is_ok());
    roomy.round().await.unwrap();
    assert_eq!(read(&nodes.one, request(1, middle)).await.unwrap_err().reason, Reason::VersionGone);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_names_only_the_holders_of_its_keyspace() {
    let (nodes, _) = subscribed().await;
    for node in [&nodes.one, &nodes.two] {
        retention(node, false).round().await.unwrap();
        node.gate.0.store(true, Ordering::SeqCst);
    }
    let refusal = async |keyspace: &str| {
        let (keyspace, key) = (keyspace.to_owned(), key_on(1).into());
        let put = v1::PutRequest { keyspace, key, ..Default::default() };
        let fault = nodes.one.put(put).await.unwrap_err();
        assert_eq!(fault.reason, Reason::DiskFull);
        fault.message
    };
    assert!(!refusal("default").await.contains("mailer"), "it is within the history");
    nodes.clock.advance(MINUTE * 2);
    assert!(refusal("default").await.ends_with("subscription mailer"));
    assert!(!refusal("rows").await.contains("mailer"));
    nodes.stop().await;
}

/// Runs a round on both nodes, and returns whether they report a gap of the only subscription.
async fn has_gap(nodes: &Nodes) -> bool {
    let mut lags = Vec::new();
    for retention in [retention(&nodes.one, false), retention(&nodes.two, false)] {
        retention.round().await.unwrap();
        lags.extend(retention.subscriptions());
    }
    assert_eq!(lags.len(), 1, "{lags:?}");
    lags[0].has_gap
}

#[tokio::test(start_paused = true)]
async fn a_change_log_that_is_or_was_off_is_a_gap() {
    let (nodes, _) = subscribed().await;
    let switch_in_map = |revision: u64, is_off: bool| {
        let mut map = shard_map(2 + revision);
        (map.keyspaces[1].revision, map.keyspaces[1].change_log_off) = (revision, is_off);
        install(&nodes, "rows", map);
    };
    assert!(!has_gap(&nodes).await);
    switch_in_map(1, true);
    assert!(has_gap(&nodes).await, "only the map shows it");

    switch_in_map(2, false);
    nodes.clock.advance(Duration::from_secs(1));
    for (node, shard) in [(&nodes.one, 1), (&nodes.one, 2), (&nodes.two, 3), (&nodes.two, 4)] {
        let group = node.host.group(ShardId(shard)).unwrap();
        for (revision, change_log_off) in [(1, true), (2, false)] {
            let settings = Settings {
                keyspace: 1,
                history_ms: 60_000,
                revision,
                change_log_off,
                indexes: None,
            };
            group.update_settings(vec![settings]).await.unwrap();
        }
    }
    assert!(has_gap(&nodes).await, "only the shards show it");
    let now = nodes.one.feed.snapshots.fix(&[], Instant::now() + MINUTE).await.unwrap();
    seek(&nodes.one, now).await;
    assert!(!has_gap(&nodes).await);
    nodes.stop().await;
}

/// Runs a round on both nodes, and returns the holds that they report as not kept.
async fn unheld(nodes: &Nodes) -> Vec<String> {
    let mut unheld = Vec::new();
    for retention in [retention(&nodes.one, false), retention(&nodes.two, false)] {
        retention.round().await.unwrap();
        unheld.extend(retention.unheld());
    }
    unheld
}

#[tokio::test(start_paused = true)]
async fn what_lies_below_one_name_costs_no_other_its_hold() {
    let (nodes, cursor) = subscribed().await;
    let mut keys: Vec<String> = (0..34).map(|number| format!("a/notes/{number}")).collect();
    let own = ["b/partitions/00", "b/partitions/01", "mailer/notes/0", "mailer/notes/1"];
    keys.extend(own.map(str::to_owned));
    for key in keys {
        put(&nodes.one, SUBSCRIPTIONS, key.as_bytes(), vec![0; 1_000_000]).await;
    }
    let unheld = unheld(&nodes).await;
    assert!(unheld.len() == 1 && unheld[0].starts_with("subscription b keeps no"), "{unheld:?}");
    assert_eq!(nodes.one.host.group(ShardId(1)).unwrap().holds()[0].version, cursor);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_subscription_needs_both_the_name_and_the_id_of_its_keyspace() {
    let (nodes, _) = subscribed().await;
    assert!(unheld(&nodes).await.is_empty());
    let keyspace = "default".to_owned();
    let settings = v1::SubscriptionRecord { keyspace, keyspace_id: 2, ..Default::default() };
    store(&nodes.one, SubscriptionKey::Settings, settings.encode_to_vec()).await;
    let unheld = unheld(&nodes).await;
    assert!(unheld.len() == 1 && unheld[0].contains("mailer keeps no changes"), "{unheld:?}");
    assert!(nodes.one.host.group(ShardId(1)).unwrap().holds().is_empty());
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn settings_are_guarded_before_the_first_hold() {
    let (nodes, _) = subscribed().await;
    let check = async |name: &str, history_ms: u64, change_log_off: Option<bool>| {
        let request = v1::UpdateKeyspaceRequest {
            name: name.to_owned(),
            history_ms,
            change_log_off,
            ..Default::default()
        };
        check_settings(&nodes.two.router, &request).await.err().map(|fault| fault.reason)
    };
    assert_eq!(check("default", 0, Some(true)).await, Some(Reason::InvalidArgument));
    assert_eq!(check("default", 59_999, None).await, Some(Reason::InvalidArgument));
    assert_eq!(check("default", 60_000, Some(false)).await, None);
    assert_eq!(check("rows", 1, Some(true)).await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failing_rounds_are_reported_and_keep_the_changes_of_an_unseen_subscription() {
    let (nodes, cursor) = subscribed().await;
    let (retention, admission) = (retention(&nodes.one, false), nodes.one.router.admission());
    // Without a free slot, no round can scan.
    let slots: Vec<_> = std::iter::from_fn(|| admission.open_scan(Origin::Node).ok()).collect();
    for reports in [0, 1] {
        retention.round().await.unwrap_err();
        assert_eq!(retention.unheld().len(), reports);
    }
    nodes.clock.advance(MINUTE * 5);
    let change = write(&nodes.one, 1, "a").await;
    assert_eq!(versions(&read(&nodes.two, request(1, cursor)).await.unwrap()), [change]);

    drop(slots);
    retention.round().await.unwrap();
    let holds = nodes.one.host.group(ShardId(1)).unwrap().holds();
    assert!(retention.unheld().is_empty() && holds.len() == 1, "{holds:?}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn imported_changes_stay_until_a_promoted_standby_has_read_its_cursors() {
    let nodes = Nodes::start().await;
    let now = nodes.one.feed.snapshots.fix(&[], Instant::now() + MINUTE).await.unwrap();
    let (base, change) = (now - (600_000 << 16), now - (500_000 << 16));
    let send = async |fence: u64, is_base: bool, version: u64| {
        let record =
            |shard| v1::ImportRecord { key: key_on(shard).into(), version, ..Default::default() };
        let records = vec![record(1), record(3)];
        let (keyspace_id, position, is_restore) = (1, base, false);
        let request =
            v1::ImportRequest { keyspace_id, fence, position, is_base, records, is_restore };
        import(&nodes.one.router, &request, &RequestContext::internal(MINUTE / 6)).await
    };
    let standby = v1::ShardMap { role: v1::ClusterRole::Standby.into(), ..fenced(2, 7) };
    install(&nodes, "rows", standby);
    send(7, true, base).await.unwrap();
    send(7, false, change).await.unwrap();
    assert_eq!(send(8, false, change).await.unwrap_err().reason, Reason::KeyspaceClosed);
    install(&nodes, "rows", shard_map(3));
    assert_eq!(send(7, false, change).await.unwrap_err().reason, Reason::NotAllowed);
    assert_eq!(versions(&read(&nodes.one, request(3, base)).await.unwrap()), [change]);

    let written = write(&nodes.one, 1, "a").await;
    let (retention, admission) = (retention(&nodes.one, false), nodes.one.router.admission());
    let slots: Vec<_> = std::iter::from_fn(|| admission.open_scan(Origin::Node).ok()).collect();
    retention.round().await.unwrap_err();
    assert_eq!(versions(&read(&nodes.one, request(1, base)).await.unwrap()), [change, written]);
    drop(slots);
    retention.round().await.unwrap();
    assert_eq!(read(&nodes.one, request(1, base)).await.unwrap_err().reason, Reason::VersionGone);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_of_a_queue_counts_its_tasks() {
    let nodes = with_keyspace_like("rows").await;
    let both = [&nodes.one, &nodes.two].map(|node| TaskCounts::new(node.feed.peers.clone()));
    let count = async || {
        let mut stats = Vec::new();
        for queues in &both {
            queues.round().await;
            stats.extend(queues.stats());
        }
        assert_eq!(stats.len(), 1, "{stats:?}");
        stats.remove(0)
    };
    let due_ms = nodes.one.router.now_ms();
    for key in [QueueKey::Due(due_ms, 1), QueueKey::Due(2 * due_ms, 2), QueueKey::Lease(1)] {
        put(&nodes.one, QUEUES, &key.encode("jobs"), Vec::new()).await;
    }
    let first = count().await;
    assert_eq!((first.name.as_str(), first.tasks, first.dead), ("jobs", 2, 0));
    nodes.clock.advance(MINUTE / 2);
    assert!(count().await.oldest_age >= MINUTE / 2);
    let add = async |key: QueueKey| put(&nodes.one, QUEUES, &key.encode("jobs"), Vec::new()).await;
    add(QueueKey::Dead(3)).await;
    assert_eq!(count().await.dead, 1);

    // The keys before a backlog's first task are skipped only while that task changes.
    for id in 0..1_000 {
        add(QueueKey::Due(due_ms - 1, id)).await;
    }
    assert_eq!(count().await.tasks, 1_002);
    add(QueueKey::Due(due_ms - 2, 0)).await;
    let skipping = count().await;
    assert_eq!((skipping.tasks, skipping.dead), (1_002, 1));
    add(QueueKey::Due(2 * due_ms, 4)).await;
    assert_eq!(count().await.tasks, 1_004);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_subscription_is_stalled_only_while_an_old_change_waits_and_no_cursor_moves() {
    let (nodes, _) = subscribed().await;
    let both = [retention(&nodes.one, false), retention(&nodes.two, false)];
    let stalled_minutes_after = async |minutes: u32| {
        nodes.clock.advance(minutes * MINUTE);
        for retention in both.iter().chain(&both) {
            retention.round().await.unwrap();
            retention.find_stalls().await;
        }
        let all = both.iter().flat_map(|retention| retention.subscriptions());
        all.map(|it| it.stalled_for.as_secs() / 60).sum::<u64>()
    };
    assert_eq!(stalled_minutes_after(0).await, 0);
    assert_eq!(stalled_minutes_after(10).await, 0, "nothing waits");
    let first = write(&nodes.one, 2, "a").await;
    assert_eq!(stalled_minutes_after(1).await, 0);
    write(&nodes.one, 1, "b").await;
    assert_eq!(stalled_minutes_after(3).await, 0, "the changes are young");
    assert_eq!(stalled_minutes_after(3).await, 7);
    seek(&nodes.one, first).await;
    assert_eq!(stalled_minutes_after(0).await, 0, "it advances");
    assert_eq!(stalled_minutes_after(6).await, 12);

    let settings = v1::SubscriptionRecord {
        keyspace: "default".to_owned(),
        prefix: "other/".into(),
        keep_ms: KEEP.as_millis() as u64,
        ..Default::default()
    };
    store(&nodes.one, SubscriptionKey::Settings, settings.encode_to_vec()).await;
    seek(&nodes.one, first + 1).await;
    assert_eq!(stalled_minutes_after(0).await, 0);
    assert_eq!(stalled_minutes_after(6).await, 0, "no key of its prefix has changed");
    // Without a member it thus holds nothing, and outlasts its keep.
    for _ in 0..3 {
        assert_eq!(stalled_minutes_after(25).await, 0);
    }
    assert!(!has_gap(&nodes).await);
    let lag = both.iter().flat_map(|retention| retention.subscriptions()).next().unwrap().lag;
    assert!(lag < MINUTE, "{lag:?}");
    store(&nodes.one, SubscriptionKey::Member("m"), Vec::new()).await;
    stalled_minutes_after(25).await;
    let lag = both.iter().flat_map(|retention| retention.subscriptions()).next().unwrap().lag;
    assert!(lag >= MINUTE * 25, "only its member moves it: {lag:?}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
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
        nodes.one.feed.snapshots.fix(&[], Instant::now() + MINUTE).await.unwrap();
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

#[tokio::test(start_paused = true)]
async fn history_waits_for_a_backup_although_a_previous_leader_scanned_later() {
    let nodes = with_keyspace_like("rows").await;
    let (retention, group) =
        (retention(&nodes.one, false), nodes.one.host.group(ShardId(1)).unwrap());
    nodes.one.feed.snapshots.fix(&[], Instant::now() + MINUTE).await.unwrap();
    retention.round().await.unwrap();
    let cursor = write(&nodes.one, 1, "in a delta").await;
    group.set_holds(cursor, Vec::new()).await.unwrap();

    retention
        .holds
        .set_backup_cursor(Arc::new(move |_| ready(Ok::<_, Fault>(Some(cursor))).boxed()));
    retention.round_for_backup(DEFAULT_RING_ID).await.unwrap();
    let first = write(&nodes.one, 1, "a").await;
    nodes.clock.advance(MINUTE * 30);
    let second = write(&nodes.one, 1, "b").await;
    assert_eq!(versions(&read(&nodes.two, request(1, cursor)).await.unwrap()), [first, second]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn history_waits_for_a_backup_in_a_keyspace_that_is_newer_than_the_controllers_last_answer() {
    for has_rounds in [true, false] {
        let nodes = Nodes::start().await;
        let group = nodes.one.host.group(ShardId(1)).unwrap();
        let before = retention(&nodes.one, false);
        let cursor = write(&nodes.one, 1, "in a delta").await;
        before
            .holds
            .set_backup_cursor(Arc::new(move |_| ready(Ok::<_, Fault>(Some(cursor))).boxed()));
        before.round_for_backup(DEFAULT_RING_ID).await.unwrap();
        assert!(group.holds().iter().all(|hold| hold.keyspace != 4));

        install(&nodes, "rows", shard_map(2));
        // As after a restart, this one has never had an answer.
        let after = retention(&nodes.one, false);
        let cut = |_| ready(Err(Fault::new(Reason::NoQuorum, "the link is cut"))).boxed();
        after.holds.set_backup_cursor(Arc::new(cut));
        for _ in 0..3 {
            match has_rounds {
                true => after.round().await.unwrap(),
                false => after.holds.hold_for_watches().await,
            }
            nodes.clock.advance(MINUTE * 30);
            write(&nodes.one, 1, "moves the shard's clock").await;
        }
        assert_eq!([group.threshold(1), group.threshold(4)], [cursor; 2], "rounds: {has_rounds}");
        nodes.stop().await;
    }
}
