//! Tests closed and restored keyspaces: fences on every path, stale maps, requests that were
//! admitted before the closing, old request ids and versions, and sessions of another cluster.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{ShardId, fenced_name};
use coracle_proto::token::{Seen, SessionToken};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Settings;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::delete_range::DeleteRange;
use coracle_server_request::import::import;
use coracle_server_request::scan::Scan;
use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::service_harness::{Node, Nodes, fenced, get, key_on, put, shard_map};
use crate::service_scan::{fill, keys, pages, scan};

fn install(nodes: &Nodes, map: &v1::ShardMap) {
    for node in [&nodes.one, &nodes.two] {
        node.map.update_from_proto(map).unwrap();
    }
}

fn put_in(keyspace: &str, key: &str) -> v1::PutRequest {
    v1::PutRequest { keyspace: keyspace.to_owned(), ..put(key, "v") }
}

fn assert_closed<T: std::fmt::Debug>(result: Result<T, Fault>) -> String {
    let fault = result.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::KeyspaceClosed, Outcome::NotApplied));
    fault.message
}

/// Returns one operation of each kind on a key.
fn operations(keyspace: &str, key: &str) -> [Operation; 5] {
    let (name, bytes) = (|| keyspace.to_owned(), || bytes::Bytes::from(key.to_owned()));
    let kind = Some(v1::operation::Kind::Put(Default::default()));
    let operations = vec![v1::Operation { key: bytes(), condition: None, kind }];
    [
        Operation::Put(put_in(keyspace, key)),
        Operation::Get(v1::GetRequest { keyspace: name(), ..get(key) }),
        Operation::BatchGet(v1::BatchGetRequest {
            keyspace: name(),
            keys: vec![bytes()],
            read: None,
        }),
        Operation::Delete(v1::DeleteRequest {
            keyspace: name(),
            key: bytes(),
            ..Default::default()
        }),
        Operation::Write(v1::WriteRequest { keyspace: name(), operations, ..Default::default() }),
    ]
}

/// Makes one call of a delete-range over all keys, and returns its last response.
async fn delete_call(
    node: &Node,
    keyspace: &str,
    resume_token: bytes::Bytes,
) -> Result<v1::DeleteRangeResponse, Fault> {
    let keyspace = keyspace.to_owned();
    let request =
        v1::DeleteRangeRequest { keyspace, resume_token, all: true, ..Default::default() };
    let ctx = RequestContext::client(None);
    let mut delete = DeleteRange::begin(node.router.clone(), request, ctx).await?;
    let mut last = None;
    while let Some(progress) = delete.next_round().await? {
        last = Some(progress);
    }
    Ok(last.expect("every call responds"))
}

#[tokio::test(start_paused = true)]
async fn only_the_current_fence_is_served() {
    let nodes = Nodes::start().await;
    install(&nodes, &fenced(2, 7));
    let scan_of = |name: &str| v1::ScanRequest { keyspace: name.to_owned(), ..scan() };
    for (name, advice) in [("", "`coracle keyspace open default`"), ("default@8", "another fence")]
    {
        for operation in operations(name, &key_on(1)) {
            let message = assert_closed(nodes.one.execute(operation).await);
            assert!(message.contains(advice), "{message}");
        }
        assert_closed(pages(&nodes.one, scan_of(name)).await);
        assert_closed(delete_call(&nodes.one, name, Default::default()).await);
    }
    // One shard is local, and the other's requests are forwarded.
    for operation in [1, 3].into_iter().flat_map(|shard| operations("default@7", &key_on(shard))) {
        nodes.one.execute(operation).await.unwrap();
    }
    assert_eq!(keys(&pages(&nodes.one, scan_of("default@7")).await.unwrap()).len(), 2);
    let first = delete_call(&nodes.one, "default@7", Default::default()).await.unwrap();
    assert_eq!(delete_call(&nodes.one, "default@7", first.resume_token).await.unwrap().deleted, 2);
    nodes.one.put(put_in("rows", "other/keyspace")).await.unwrap();

    install(&nodes, &fenced(3, 0));
    let message = assert_closed(nodes.one.put(put_in("default@7", "late")).await);
    assert!(message.contains("is open"), "{message}");
    assert_eq!(nodes.one.value("late").await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_is_no_primary_sends_its_clients_on() {
    let nodes = Nodes::start().await;
    let assert_sent_on = |fault: Fault| {
        assert_eq!((fault.reason, fault.outcome), (Reason::NoQuorum, Outcome::NotApplied));
        assert!(fault.message.contains("serves no clients"), "{fault}");
    };
    install(&nodes, &v1::ShardMap { role: v1::ClusterRole::Standby.into(), ..fenced(2, 7) });
    for name in ["", "missing"] {
        for operation in operations(name, &key_on(1)) {
            assert_sent_on(nodes.one.execute(operation).await.unwrap_err());
        }
    }
    nodes.one.put(put_in("default@7", &key_on(3))).await.unwrap();

    install(&nodes, &v1::ShardMap { role: v1::ClusterRole::Retired.into(), ..fenced(3, 0) });
    for operation in operations("", &key_on(3)) {
        assert_sent_on(nodes.one.execute(operation).await.unwrap_err());
    }
    install(&nodes, &fenced(4, 0));
    nodes.one.put(put("reopened", "v")).await.unwrap();
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_serving_node_checks_a_forwarded_request() {
    let nodes = Nodes::start().await;
    nodes.two.map.update_from_proto(&fenced(2, 7)).unwrap();
    for operation in operations("", &key_on(3)) {
        assert_closed(nodes.one.execute(operation).await);
    }
    assert_closed(pages(&nodes.one, scan()).await);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_group_that_knows_a_newer_fence_refuses_the_old_one() {
    let nodes = Nodes::start().await;
    install(&nodes, &fenced(2, 7));
    let request = put_in("default@7", &key_on(1));
    nodes.one.put(request.clone()).await.unwrap();
    let settings = Settings {
        keyspace: 1,
        history_ms: 60_000,
        revision: 1,
        change_log_off: false,
        indexes: None,
    };
    nodes.one.host.group(ShardId(1)).unwrap().update_settings(vec![settings]).await.unwrap();
    let route = Some(v1::Route { shard: 1, shard_epoch: 0 });
    let refused = nodes.one.put(v1::PutRequest { route, ..request }).await.unwrap_err();
    assert_eq!((refused.reason, refused.outcome), (Reason::StaleRoute, Outcome::NotApplied));
    nodes.stop().await;
}

/// Installs a map in which `fence` closes `default`, and gives the shards its revision.
async fn close_for_imports(nodes: &Nodes, revision: u64, fence: u64) {
    let mut map = fenced(1 + revision, fence);
    map.keyspaces[1].revision = revision;
    install(nodes, &map);
    let settings = Settings {
        keyspace: 1,
        history_ms: 60_000,
        revision,
        change_log_off: false,
        indexes: None,
    };
    for group in [&nodes.one, &nodes.two].into_iter().flat_map(|node| node.host.groups()) {
        group.update_settings(vec![settings.clone()]).await.unwrap();
    }
}

async fn restore(nodes: &Nodes, fence: u64, position: u64, keys: &[&str]) -> Result<u64, Fault> {
    let record = |key: &&str| v1::ImportRecord {
        key: key.to_string().into(),
        value: "restored".into(),
        ..Default::default()
    };
    let (records, is_base, is_restore) = (keys.iter().map(record).collect(), false, true);
    let request =
        v1::ImportRequest { keyspace_id: 1, fence, position, is_base, records, is_restore };
    let ctx = RequestContext::internal(Duration::from_secs(10));
    Ok(import(&nodes.one.router, &request, &ctx).await?.version)
}

#[tokio::test(start_paused = true)]
async fn a_restore_imports_under_its_fence_and_only_into_shards_with_records() {
    let (nodes, near, far) = (Nodes::start().await, key_on(1), key_on(3));
    let written = nodes.one.put(put(&far, "old")).await.unwrap().version;
    close_for_imports(&nodes, 1, 7).await;
    let first = restore(&nodes, 7, 0, &[]).await.unwrap() + 1;
    assert!(first > written);
    let quiet = nodes.one.host.group(ShardId(2)).unwrap();
    let clock = quiet.clock();
    restore(&nodes, 7, first, &[&near, &far]).await.unwrap();
    assert_eq!(quiet.clock(), clock);
    for (fence, version, keys, reason) in [
        (8, first, &["a"][..], Reason::KeyspaceClosed),
        (0, first, &["a"][..], Reason::InvalidArgument),
        (7, 0, &["a"][..], Reason::InvalidArgument),
        (7, u64::MAX, &["a"][..], Reason::InvalidArgument),
        (7, first, &["a", "b", "a"][..], Reason::InvalidArgument),
        (7, 1, &["a"][..], Reason::VersionGone),
    ] {
        assert_eq!(restore(&nodes, fence, version, keys).await.unwrap_err().reason, reason);
    }
    close_for_imports(&nodes, 2, 8).await;
    assert!(restore(&nodes, 8, 0, &[]).await.unwrap() > first, "the next run lies above");
    install(&nodes, &shard_map(4));
    assert_closed(restore(&nodes, 8, first + 1, &["a"]).await);
    assert_eq!(nodes.one.value(&far).await.as_deref(), Some("restored"));
    assert_eq!(nodes.one.value("a").await, None);
    drop(quiet);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_refuses_an_import_from_the_future() {
    let nodes = Nodes::start().await;
    close_for_imports(&nodes, 1, 7).await;
    let present = restore(&nodes, 7, 0, &[]).await.unwrap();
    let ahead = present + HybridTime::at_ms(3_600_000).0;
    for position in [ahead, u64::MAX] {
        let part = v1::ImportArcRequest {
            shard: 1,
            end: 1 << 62,
            keyspace: fenced_name("default", 7),
            position,
            records: vec![v1::ImportRecord { key: key_on(1).into(), ..Default::default() }],
            is_restore: true,
            ..Default::default()
        };
        let ctx = RequestContext::internal(Duration::from_secs(2));
        let fault = nodes.one.execute_in(Operation::ImportArc(part), &ctx).await.unwrap_err();
        assert_eq!((fault.reason, fault.outcome), (Reason::ClockOutOfBound, Outcome::NotApplied));
    }
    assert!(restore(&nodes, 7, 0, &[]).await.unwrap() < ahead, "the shard's clock has stayed");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_base_visits_all_shards_only_without_records() {
    let nodes = Nodes::start().await;
    close_for_imports(&nodes, 1, 7).await;
    let mut standby = v1::ShardMap { role: v1::ClusterRole::Standby.into(), ..fenced(3, 7) };
    standby.keyspaces[1].revision = 1;
    install(&nodes, &standby);
    let record = v1::ImportRecord { key: key_on(1).into(), version: 5, ..Default::default() };
    let ctx = RequestContext::internal(Duration::from_secs(10));
    for (records, shards) in [(vec![record], 1), (Vec::new(), 4)] {
        let base = v1::ImportRequest { position: 9, is_base: true, ..Default::default() };
        let request = v1::ImportRequest { keyspace_id: 1, fence: 7, records, ..base };
        import(&nodes.one.router, &request, &ctx).await.unwrap();
        let groups = [&nodes.one, &nodes.two].into_iter().flat_map(|node| node.host.groups());
        assert_eq!(groups.filter(|group| group.threshold(1) == 9).count(), shards);
    }
    assert_eq!(restore(&nodes, 7, 0, &[]).await.unwrap_err().reason, Reason::NotAllowed);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_follows_a_refresh_which_many_requests_share() {
    let nodes = Nodes::start().await;
    install(&nodes, &fenced(2, 7));
    let refusals = join_all((0..1_000).map(|_| nodes.one.get(get("k")))).await;
    refusals.into_iter().for_each(|refusal| drop(assert_closed(refusal)));
    let refreshes = nodes.one.source.asked.load(Ordering::SeqCst);
    assert!((1..100).contains(&refreshes), "{refreshes} refreshes");

    let announce = |map: v1::ShardMap| {
        *nodes.one.source.newer.lock() = Some(map.clone());
        *nodes.two.source.newer.lock() = Some(map);
    };
    announce(fenced(3, 8));
    nodes.one.put(put_in("default@8", &key_on(3))).await.unwrap();
    announce(fenced(4, 0));
    assert_eq!(keys(&pages(&nodes.one, scan()).await.unwrap()).len(), 1);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn closing_ends_scans_and_delete_ranges_and_refuses_their_tokens() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 12).await;
    let (router, ctx) = (&nodes.one.router, RequestContext::client(None));
    let request = v1::ScanRequest { page_entries: 2, ..scan() };
    let mut reading = Scan::begin(router.clone(), request.clone(), ctx).await.unwrap();
    let resume_token = reading.next_page().await.unwrap().unwrap().resume_token;
    assert!(reading.prefetch().await);
    let token = delete_call(&nodes.one, "", Default::default()).await.unwrap().resume_token;
    let steps =
        v1::DeleteRangeRequest { resume_token: token.clone(), all: true, ..Default::default() };
    let mut deleting = DeleteRange::begin(router.clone(), steps, ctx).await.unwrap();

    install(&nodes, &fenced(2, 7));
    assert_closed(reading.next_page().await);
    assert_closed(pages(&nodes.two, v1::ScanRequest { resume_token, ..request }).await);
    assert_closed(deleting.next_round().await);
    assert_closed(delete_call(&nodes.two, "", token).await);
    install(&nodes, &fenced(3, 0));
    assert_eq!(keys(&pages(&nodes.one, scan()).await.unwrap()).len(), 12);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pins_and_the_cleanup_need_no_fence() {
    let nodes = Nodes::start().await;
    let version = nodes.one.put(put(&key_on(3), "v")).await.unwrap().version;
    let mut map = fenced(2, 7);
    (map.keyspaces[2].name, map.keyspaces[2].fence) = ("_deleted-2".to_owned(), 7);
    install(&nodes, &map);
    let (router, ctx) = (&nodes.one.router, RequestContext::internal(Duration::from_secs(20)));
    let (route, until_ms) = (Some(v1::Route { shard: 3, shard_epoch: 0 }), router.now_ms() + 9_000);
    let pin = v1::PinVersionRequest { route, version, until_ms, ..Default::default() };
    nodes.one.execute_in(Operation::PinVersion(pin), &ctx).await.unwrap();
    let mut request = v1::DeleteRangeRequest {
        keyspace: "_deleted-2".to_owned(),
        all: true,
        ..Default::default()
    };
    for is_last in [false, true] {
        let mut cleanup = DeleteRange::begin(router.clone(), request.clone(), ctx).await.unwrap();
        let progress = cleanup.next_round().await.unwrap().unwrap();
        assert_eq!(progress.done, is_last);
        request.resume_token = progress.resume_token;
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_retry_leaves_the_outcome_unknown() {
    let nodes = Nodes::start().await;
    nodes.net.lose.store(1, Ordering::SeqCst);
    let mut write = Box::pin(nodes.one.put(put(&key_on(3), "v")));
    let response_lost = poll_fn(|context| {
        assert!(write.poll_unpin(context).is_pending());
        if nodes.net.lose.load(Ordering::SeqCst) == 0 { Poll::Ready(()) } else { Poll::Pending }
    });
    response_lost.await;
    install(&nodes, &fenced(2, 7));
    let fault = write.await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::OutcomeUnknown, Outcome::Unknown));
    assert!(fault.message.contains("KEYSPACE_CLOSED"), "{fault}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn awaiting_older_requests_covers_a_write_whose_caller_has_gone() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    let before = nodes.one.put(put(&key, "first")).await.unwrap().version;
    assert!(nodes.one.put(put(&key, "abandoned")).now_or_never().is_none());
    nodes.one.router.await_older_requests().await;
    assert!(nodes.one.host.group(ShardId(1)).unwrap().clock() > before, "the queue has drained");
    assert_eq!(nodes.one.value(&key).await.as_deref(), Some("abandoned"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn awaiting_older_requests_waits_for_writes_but_not_for_streams() {
    let nodes = Nodes::start().await;
    {
        let (router, ctx) = (&nodes.one.router, RequestContext::client(None));
        let _scan = Scan::begin(router.clone(), scan(), ctx).await.unwrap();
        let all = v1::DeleteRangeRequest { all: true, ..Default::default() };
        let _delete = DeleteRange::begin(router.clone(), all, ctx).await.unwrap();
        nodes.net.ignore.store(1, Ordering::SeqCst);
        let mut write = Box::pin(nodes.one.put(put(&key_on(3), "v")));
        assert!(write.as_mut().now_or_never().is_none());
        let mut waiting = pin!(router.await_older_requests());
        timeout(Duration::from_millis(200), waiting.as_mut()).await.unwrap_err();
        drop(write);
        timeout(Duration::from_secs(20), waiting).await.unwrap();
    }
    nodes.stop().await;
}

fn restored(from_ms: u64) -> v1::ShardMap {
    let mut map = shard_map(2);
    map.keyspaces.iter_mut().skip(1).for_each(|keyspace| keyspace.retries_from_ms = from_ms);
    map
}

#[tokio::test(start_paused = true)]
async fn a_restored_keyspace_refuses_ids_that_its_backup_may_hold() {
    let nodes = Nodes::start().await;
    let from_ms = nodes.one.router.now_ms();
    install(&nodes, &restored(from_ms));
    let id = |birth| Some(v1::RequestId { client: 7, sequence: 1, birth, lowest_unanswered: 1 });
    let write = |birth| v1::PutRequest { request_id: id(birth), ..put(&key_on(3), "v") };
    let range = v1::DeleteRangeRequest {
        keyspace: "rows".to_owned(),
        prefix: "row/".into(),
        atomic: true,
        request_id: id(from_ms - 1),
        all: true,
        ..Default::default()
    };
    for late in [Operation::Put(write(from_ms - 1)), Operation::DeleteRange(range)] {
        let fault = nodes.one.execute(late).await.unwrap_err();
        assert_eq!((fault.reason, fault.outcome), (Reason::RetryWindowPassed, Outcome::Unknown));
        assert!(fault.number(metadata::SERVER_TIME_MS) >= Some(from_ms), "{fault:?}");
    }
    assert_eq!(nodes.one.value(&key_on(3)).await, None);
    nodes.one.put(write(from_ms)).await.unwrap();
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_id_waits_until_new_ids_are_accepted() {
    let nodes = Nodes::start().await;
    let (began, from_ms) = (Instant::now(), nodes.one.router.now_ms() + 300);
    // Only the serving node knows of the restore.
    nodes.two.map.update_from_proto(&restored(from_ms)).unwrap();
    nodes.one.put(put(&key_on(3), "v")).await.unwrap();
    assert!(began.elapsed() >= Duration::from_millis(290));
    nodes.stop().await;
}

/// Opens `default` as a restore does, at a version from a clock that is 300 ms ahead.
async fn open_restored(nodes: &Nodes) -> u64 {
    let (router, ctx) = (&nodes.one.router, RequestContext::internal(Duration::from_secs(20)));
    let version = HybridTime::at_ms(router.now_ms() + 300).0;
    for shard in 1..=4 {
        let route = Some(v1::Route { shard, shard_epoch: 0 });
        let fix = v1::FixVersionRequest { route, version, ..Default::default() };
        nodes.one.execute_in(Operation::FixVersion(fix), &ctx).await.unwrap();
    }
    let mut map = shard_map(2);
    map.keyspaces[1].readable_from = version;
    install(nodes, &map);
    version
}

#[track_caller]
fn assert_gone<T: std::fmt::Debug>(result: Result<T, Fault>, oldest: u64) {
    let fault = result.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::VersionGone, Outcome::NotApplied));
    assert_eq!(fault.number(metadata::OLDEST_VERSION), Some(oldest));
}

#[tokio::test(start_paused = true)]
async fn a_restored_keyspace_refuses_versions_and_tokens_from_before_its_opening() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 12).await;
    let paged = v1::ScanRequest { page_entries: 2, ..scan() };
    let resume_token = pages(&nodes.one, paged.clone()).await.unwrap().remove(0).resume_token;
    let token = delete_call(&nodes.one, "", Default::default()).await.unwrap().resume_token;
    let oldest = open_restored(&nodes).await;

    let at = |at_version: u64| Some(v1::ReadOptions { at_version, ..Default::default() });
    let (node, read) = (&nodes.one, at(oldest - 1));
    assert_gone(node.get(v1::GetRequest { read: read.clone(), ..get("k0000") }).await, oldest);
    let (keys, keyspace) = (vec!["k0000".into()], String::new());
    let batch = v1::BatchGetRequest { keyspace, keys, read: read.clone() };
    assert_gone(node.execute(Operation::BatchGet(batch)).await, oldest);
    assert_gone(pages(node, v1::ScanRequest { read: read.clone(), ..scan() }).await, oldest);
    assert_gone(pages(node, v1::ScanRequest { resume_token, ..paged }).await, oldest);
    assert_gone(delete_call(node, "", token).await, oldest);

    let found = node.get(v1::GetRequest { read: at(oldest), ..get("k0000") }).await.unwrap();
    assert!(found.entry.is_some());
    node.get(v1::GetRequest { keyspace: "rows".to_owned(), read, ..get("k") }).await.unwrap();
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_scans_and_delete_ranges_pass_while_the_opening_is_ahead_of_the_clocks() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 12).await;
    let oldest = open_restored(&nodes).await;
    let found = pages(&nodes.two, v1::ScanRequest { page_entries: 2, ..scan() }).await.unwrap();
    assert_eq!(keys(&found).len(), 12);
    assert!(found[0].version >= oldest);
    let token = delete_call(&nodes.one, "", Default::default()).await.unwrap().resume_token;
    assert_eq!(delete_call(&nodes.one, "", token).await.unwrap().deleted, 12);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_serves_no_stale_read_until_it_has_passed_the_opening() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    nodes.one.put(put(&key, "v")).await.unwrap();
    open_restored(&nodes).await;
    let consistency = v1::Consistency::Any.into();
    let read = Some(v1::ReadOptions { consistency, ..Default::default() });
    let request = v1::GetRequest { read, ..get(&key) };
    let served = nodes.one.get(request.clone()).await.unwrap().served.unwrap();
    assert_eq!(served.staleness_ms, 0, "the read was linearizable");
    let settings = Settings {
        keyspace: 1,
        history_ms: 60_000,
        revision: 1,
        change_log_off: false,
        indexes: None,
    };
    nodes.one.host.group(ShardId(1)).unwrap().update_settings(vec![settings]).await.unwrap();
    assert!(nodes.one.get(request).await.unwrap().served.unwrap().staleness_ms > 0);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_session_of_another_cluster_is_refused_even_if_its_index_is_reached() {
    let (nodes, key) = (Nodes::start().await, key_on(1));
    nodes.one.put(put(&key, "v")).await.unwrap();
    let read_in = |cluster_id| {
        let mut token = SessionToken::default();
        token.observe(ShardId(1), Seen { epoch: 1, index: 1 }, 0);
        token.tag(cluster_id);
        let (consistency, session) = (v1::Consistency::Session.into(), token.encode());
        let read = Some(v1::ReadOptions { consistency, session, ..Default::default() });
        v1::GetRequest { read, ..get(&key) }
    };
    assert!(nodes.one.get(read_in("test")).await.unwrap().entry.is_some());
    let fault = nodes.one.get(read_in("lost")).await.unwrap_err();
    assert_eq!(fault.reason, Reason::InvalidArgument);
    assert!(fault.message.contains("begin a new session"), "{fault}");
    nodes.stop().await;
}
