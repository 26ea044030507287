//! Tests batches over several entities on two nodes: their results, their refusals, and the end of
//! their locks when a coordinator stops.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::{
    COMMIT_ENTITIES_MAX, DELETE_RANGE_EXAMINED_BYTES_MAX, DELETE_RANGE_KEYS_MAX,
};
use coracle_proto::reason::{AbortCause, Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_proto::v1::commit_item::Kind as ItemKind;
use coracle_proto::v1::operation::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::command::Settings;
use coracle_raft::command::entity_rules::EntityRules;
use coracle_raft::group::{MergePlan, PrepareMerge};
use coracle_server_request::call::Call;
use coracle_server_request::call::context::RequestContext;
use coracle_server_security::access::{Access, AccessParts, Caller};
use coracle_server_security::tls::Channel;
use coracle_storage::ReplicaId;
use coracle_storage_env::failpoint::Failpoint;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::testing::VirtualExec;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::service_harness::{Node, Nodes, fenced, key_on, put, shard_map, shard_of, until};
use crate::service_split::{publish_map, split};

/// More than the time from a prepare to its deadline.
const PAST_DEADLINE: Duration = Duration::from_secs(4);

pub(crate) fn item(
    key: &str,
    kind: Kind,
    condition: Option<v1::condition::Kind>,
) -> v1::CommitItem {
    let condition = condition.map(|kind| v1::Condition { kind: Some(kind) });
    let operation = v1::Operation { key: key.to_owned().into(), condition, kind: Some(kind) };
    v1::CommitItem { keyspace: String::new(), kind: Some(ItemKind::Operation(operation)) }
}

pub(crate) fn add(key: &str, by: i64) -> v1::CommitItem {
    item(key, Kind::Increment(v1::IncrementOperation { by }), None)
}

fn count_row(key: &str) -> v1::CommitItem {
    v1::CommitItem { keyspace: "rows".to_owned(), ..add(key, 1) }
}

fn put_large(key: &str) -> v1::CommitItem {
    let put = v1::PutOperation { value: vec![7; 1 << 19].into(), ..Default::default() };
    item(key, Kind::Put(put), None)
}

fn check_absent(key: &str) -> v1::CommitItem {
    let absent = v1::condition::Kind::IfAbsent(true);
    item(key, Kind::Check(v1::CheckOperation {}), Some(absent))
}

fn check_present(key: &str) -> v1::CommitItem {
    let present = v1::condition::Kind::IfPresent(true);
    item(key, Kind::Check(v1::CheckOperation {}), Some(present))
}

fn range(prefix: &'static str, keys: u32, version: u64) -> v1::CommitItem {
    let check = v1::RangeCheck { prefix: prefix.into(), keys, version, ..Default::default() };
    v1::CommitItem { keyspace: "rows".to_owned(), kind: Some(ItemKind::RangeCheck(check)) }
}

pub(crate) fn batch(items: Vec<v1::CommitItem>) -> v1::CommitRequest {
    v1::CommitRequest { items, ..Default::default() }
}

/// Moves 5 from a key on node 1, the home, to one on node 2.
pub(crate) fn transfer() -> v1::CommitRequest {
    batch(vec![add(&key_on(1), -5), add(&key_on(3), 5)])
}

pub(crate) fn keys_on(shard: u64, count: usize) -> Vec<String> {
    (0..).map(|n| format!("k{n}")).filter(|key| shard_of("", key) == shard).take(count).collect()
}

pub(crate) fn count_all(keys: &[String]) -> v1::CommitRequest {
    batch(keys.iter().map(|key| add(key, 1)).collect())
}

/// Counts a key of `default`, the home, and one of `rows` on the same shard.
fn count_key_and_row(shard: u64) -> v1::CommitRequest {
    let row = (0..).map(|n| format!("{n}/a")).find(|row| shard_of("rows", row) == shard).unwrap();
    batch(vec![add(&key_on(shard), 1), count_row(&row)])
}

/// Checks that a batch takes one entry, and that no earlier attempt has counted either of its keys.
async fn assert_first_count(node: &Node, request: v1::CommitRequest) {
    let answer = commit(node, request).await.unwrap();
    let counters: Vec<i64> = answer.results.iter().map(|result| result.counter).collect();
    assert_eq!((counters, answer.served.len()), (vec![1, 1], 1));
}

fn for_one_shard(request: v1::CommitRequest) -> v1::CommitRequest {
    v1::CommitRequest { one_shard: true, ..request }
}

fn with_id(nodes: &Nodes, request: v1::CommitRequest) -> v1::CommitRequest {
    let birth = nodes.one.router.now_ms();
    let request_id = Some(v1::RequestId { client: 7, sequence: 1, birth, lowest_unanswered: 1 });
    v1::CommitRequest { request_id, ..request }
}

pub(crate) async fn commit(
    node: &Node,
    request: v1::CommitRequest,
) -> Result<v1::CommitResponse, Fault> {
    match node.execute(Operation::Commit(request)).await? {
        Answer::Commit(answer) => Ok(answer),
        other => panic!("{other:?}"),
    }
}

/// Sends a batch, and leaves it once one of its tasks has stopped at `point`.
pub(crate) async fn stop_at(nodes: &Nodes, point: Failpoint, request: v1::CommitRequest) {
    *nodes.net.stop_at.lock() = Some(point);
    let sent = async {
        let _ = commit(&nodes.one, request).await;
        std::future::pending::<()>().await;
    };
    tokio::select! { () = sent => {}, () = until(|| nodes.net.stop_at.lock().is_none()) => {} }
}

pub(crate) async fn unlocked(nodes: &Nodes) {
    until(|| {
        nodes.one.door.features().commits.locked_entities()
            + nodes.two.door.features().commits.locked_entities()
            == 0
    })
    .await;
}

async fn balances(nodes: &Nodes) -> [Option<i64>; 2] {
    let values = [nodes.two.value(&key_on(1)).await, nodes.one.value(&key_on(3)).await];
    values.map(|value| value.map(|text| text.parse().unwrap()))
}

#[tokio::test(start_paused = true)]
async fn a_transfer_is_applied_once_although_a_response_is_lost() {
    let nodes = Nodes::start().await;
    let request = with_id(&nodes, transfer());
    nodes.net.lose.store(1, Ordering::SeqCst);
    let first = commit(&nodes.two, request.clone()).await.unwrap();
    let counters: Vec<i64> = first.results.iter().map(|result| result.counter).collect();
    let shards: Vec<u64> = first.served.iter().map(|served| served.shard).collect();
    assert_eq!((first.applied, counters, shards), (true, vec![-5, 5], vec![1, 3]));
    let again = commit(&nodes.one, request).await.unwrap();
    assert_eq!((again.version, &again.results), (first.version, &first.results));
    assert!(again.served[0].decided_before);
    assert_eq!(nodes.one.metrics.transactions.with(["committed"]).get(), 1);
    assert_eq!(balances(&nodes).await, [Some(-5), Some(5)]);
    unlocked(&nodes).await;
    until(|| nodes.one.host.groups().iter().all(|it| it.locks().records().next().is_none())).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_of_an_answered_batch_locks_nothing() {
    let nodes = Nodes::start().await;
    let late = with_id(&nodes, transfer());
    let next = late.request_id.map(|id| v1::RequestId { sequence: 2, lowest_unanswered: 2, ..id });
    for request_id in [late.request_id, next] {
        commit(&nodes.one, v1::CommitRequest { request_id, ..transfer() }).await.unwrap();
        unlocked(&nodes).await;
    }
    assert_eq!(commit(&nodes.one, late).await.unwrap_err().reason, Reason::RetryWindowPassed);
    assert_eq!(nodes.two.door.features().commits.locked_entities(), 0);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn steps_share_lists_and_survive_their_loss() {
    for lost in [0, 1] {
        let nodes = Nodes::start().await;
        nodes.net.lose.store(lost, Ordering::SeqCst);
        let pairs: Vec<(String, String)> = keys_on(1, 8).into_iter().zip(keys_on(3, 8)).collect();
        let transfers = (1..)
            .zip(&pairs)
            .map(|(by, (from, to))| commit(&nodes.one, batch(vec![add(from, -by), add(to, by)])));
        for (by, answer) in (1..).zip(join_all(transfers).await) {
            assert_eq!(answer.unwrap().results[1].counter, by);
        }
        let home = nodes.one.host.group(ShardId(1)).unwrap();
        until(|| home.locks().records().next().is_none()).await;
        for (by, (_, to)) in (1..).zip(&pairs) {
            assert_eq!(nodes.two.value(to).await, Some(format!("{by}")));
        }
        let lists = nodes.net.step_lists.lock().clone();
        assert_eq!(lists.iter().sum::<usize>(), 16, "{lists:?}");
        assert!(lists.len() <= 8, "{lists:?}");
        nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_not_answered_delays_no_other() {
    let nodes = Nodes::start().await;
    nodes.net.ignore.store(1, Ordering::SeqCst);
    let others = async {
        until(|| nodes.net.ignore.load(Ordering::SeqCst) == 0).await;
        for (home, shard) in keys_on(2, 2).into_iter().zip([3, 4]) {
            let to = keys_on(shard, 1).remove(0);
            let request = batch(vec![add(&home, -1), add(&to, 1)]);
            assert!(commit(&nodes.one, request).await.unwrap().applied);
        }
    };
    tokio::select! {
        answer = commit(&nodes.one, transfer()) => panic!("it ended first: {answer:?}"),
        () = others => {}
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_false_condition_or_range_check_changes_nothing() {
    let nodes = Nodes::start().await;
    let row = v1::PutRequest { keyspace: "rows".to_owned(), ..put("a/1", "x") };
    let version = nodes.one.put(row).await.unwrap().version;
    let absent = Some(v1::condition::Kind::IfVersion(1));
    let check = item(&key_on(4), Kind::Check(v1::CheckOperation {}), absent);
    for (last, applies) in [
        (check, false),
        (range("a/", 0, version), false),
        (range("a/", 1, version - 1), false),
        (range("a/", 1, version), true),
    ] {
        let mut request = transfer();
        request.items.push(last);
        let answer = commit(&nodes.one, request).await.unwrap();
        let failed: Vec<bool> = answer.results.iter().map(|it| it.condition_failed).collect();
        assert_eq!((answer.applied, failed), (applies, vec![false, false, !applies]));
        assert_eq!(answer.failed_at == 0, applies);
        unlocked(&nodes).await;
        assert_eq!(balances(&nodes).await, [applies.then_some(-5), applies.then_some(5)]);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_live_values_count_against_the_bytes_of_a_range_check() {
    let nodes = Nodes::start().await;
    let value = Bytes::from(vec![b'v'; 900_000]);
    let keys = DELETE_RANGE_EXAMINED_BYTES_MAX / value.len() + 1;
    let mut version = 0;
    for number in 0..keys {
        let row = v1::PutRequest { keyspace: "rows".to_owned(), ..put(&format!("a/{number}"), "") };
        version =
            nodes.one.put(v1::PutRequest { value: value.clone(), ..row }).await.unwrap().version;
    }
    let check = |keys| batch(vec![range("a/", keys, version), add(&key_on(1), 1)]);
    let fault = commit(&nodes.one, check(keys as u32)).await.unwrap_err();
    assert_eq!(fault.reason, Reason::TooLarge, "{fault}");
    assert!(fault.to_string().contains("64 MiB of keys and values"), "{fault}");

    for number in 0..keys {
        let (keyspace, key) = ("rows".to_owned(), format!("a/{number}").into());
        let delete = v1::DeleteRequest { keyspace, key, ..Default::default() };
        nodes.one.execute(Operation::Delete(delete)).await.unwrap();
    }
    assert!(commit(&nodes.one, check(0)).await.unwrap().applied);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_only_a_participant_knows_leaves_the_outcome_unknown() {
    let nodes = Nodes::start().await;
    let mut request = with_id(&nodes, transfer());
    let is_false = Some(v1::condition::Kind::IfVersion(1));
    request.items.insert(1, item(&key_on(2), Kind::Check(v1::CheckOperation {}), is_false));
    let (mut map, from_ms) = (shard_map(2), nodes.one.router.now_ms() + 1);
    map.keyspaces.iter_mut().skip(1).for_each(|keyspace| keyspace.retries_from_ms = from_ms);
    nodes.two.map.update_from_proto(&map).unwrap();
    // The second answer is the stored result.
    for _ in 0..2 {
        let fault = commit(&nodes.one, request.clone()).await.unwrap_err();
        assert_eq!((fault.reason, fault.outcome), (Reason::RetryWindowPassed, Outcome::Unknown));
        assert_eq!(fault.number(metadata::INDEX), None, "it would settle earlier attempts");
    }
    assert_eq!(nodes.one.value(&key_on(1)).await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_home_that_has_missed_a_restore_decides_nothing_until_it_has_the_map() {
    let nodes = Nodes::start().await;
    let route = Some(v1::Route { shard: 1, shard_epoch: 0 });
    let request = v1::CommitRequest { route, ..with_id(&nodes, transfer()) };
    // The home's log has the closing and the opening, and neither node's map has.
    let settings = Settings {
        keyspace: 1,
        history_ms: 60_000,
        revision: 2,
        change_log_off: false,
        indexes: None,
    };
    nodes.one.host.group(ShardId(1)).unwrap().update_settings(vec![settings]).await.unwrap();
    let fault = commit(&nodes.one, request.clone()).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::StaleRoute, Outcome::NotApplied));
    assert_eq!(fault.number(metadata::INDEX), None, "it would settle earlier attempts");
    assert_eq!(nodes.two.door.features().commits.locked_entities(), 0);

    let (mut map, from_ms) = (shard_map(2), nodes.one.router.now_ms() + 1);
    (map.keyspaces[1].revision, map.keyspaces[1].retries_from_ms) = (2, from_ms);
    nodes.one.map.update_from_proto(&map).unwrap();
    let fault = commit(&nodes.one, request).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::RetryWindowPassed, Outcome::Unknown));
    assert_eq!(balances(&nodes).await, [None, None]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn locks_end_wherever_the_coordinator_stops() {
    for (point, applies) in [
        (Failpoint::BatchBegun, false),
        (Failpoint::BatchPrepared, false),
        (Failpoint::BatchDecided, true),
        (Failpoint::ResolveBegun, true),
        (Failpoint::LockEnded, true),
        (Failpoint::BatchResolved, true),
    ] {
        let nodes = Nodes::start().await;
        stop_at(&nodes, point, transfer()).await;
        nodes.clock.advance(PAST_DEADLINE);
        unlocked(&nodes).await;
        let expected = [applies.then_some(-5), applies.then_some(5)];
        assert_eq!(balances(&nodes).await, expected, "{point:?}");
        nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_lasts_refuses_batches_and_writes_and_is_reported_when_old() {
    let nodes = Nodes::start().await;
    stop_at(&nodes, Failpoint::BatchPrepared, transfer()).await;
    let other = with_id(&nodes, batch(vec![add(&key_on(4), 1), add(&key_on(3), 1)]));
    nodes.net.cut.store(true, Ordering::SeqCst);
    let fault = commit(&nodes.two, other.clone()).await.unwrap_err();
    assert_eq!(fault.abort_cause(), Some(AbortCause::Locked), "{fault}");
    assert_eq!((fault.number(metadata::SHARD), fault.number(metadata::ITEM)), (Some(3), Some(1)));
    assert!(fault.message.contains(&key_on(3)), "{fault}");
    let fault = nodes.two.put(put(&key_on(3), "1")).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::KeyLocked, Outcome::NotApplied));
    assert_eq!(nodes.two.door.features().commits.locks_warning(), None);
    nodes.clock.advance(Duration::from_secs(11));
    let warning = nodes.two.door.features().commits.locks_warning().unwrap();
    assert!(warning.shards == [3] && warning.detail.ends_with("s1"), "{warning:?}");
    nodes.net.cut.store(false, Ordering::SeqCst);
    unlocked(&nodes).await;
    let stored = commit(&nodes.one, other).await.unwrap_err();
    assert_eq!(stored.reason, Reason::TransactionAborted, "{stored}");
    nodes.two.put(put(&key_on(3), "1")).await.unwrap();
    assert_eq!(balances(&nodes).await, [None, Some(1)]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_participant_aborts_at_most_the_first_batch() {
    for (delay_ms, aborts) in [(2_000, 0), (4_000, 1)] {
        let nodes = Nodes::start().await;
        nodes.two.apply_delay_ms.store(delay_ms, Ordering::SeqCst);
        for _ in 0..aborts {
            let fault = commit(&nodes.one, transfer()).await.unwrap_err();
            assert_eq!(fault.abort_cause(), Some(AbortCause::Unavailable), "{fault}");
            until(|| nodes.two.door.features().commits.locked_entities() == 1).await;
            unlocked(&nodes).await;
            // The step that recovery has sent too.
            sleep(Duration::from_millis(2 * delay_ms)).await;
        }
        assert!(commit(&nodes.one, transfer()).await.unwrap().applied, "{delay_ms}");
        nodes.two.apply_delay_ms.store(0, Ordering::SeqCst);
        unlocked(&nodes).await;
        assert_eq!(balances(&nodes).await, [Some(-5), Some(5)]);
        nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_waits_for_no_slow_vote_whose_lock_is_then_discarded() {
    let nodes = Nodes::start().await;
    nodes.two.apply_delay_ms.store(1_000, Ordering::SeqCst);
    let (mut request, began) = (transfer(), Instant::now());
    request.items.push(check_present(&key_on(2)));
    let answer = commit(&nodes.one, request).await.unwrap();
    assert!(answer.results[2].condition_failed && began.elapsed() < Duration::from_secs(1));
    nodes.two.apply_delay_ms.store(0, Ordering::SeqCst);
    sleep(Duration::from_secs(1)).await;
    let group = nodes.two.host.group(ShardId(3)).unwrap();
    assert!(group.locks().is_empty(), "the lock lasts until its deadline");
    assert_eq!(balances(&nodes).await, [None, None]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_waits_for_a_large_prepare_behind_which_a_repeat_would_queue() {
    let nodes = Nodes::start().await;
    nodes.net.step_delay_ms.store(2_000, Ordering::SeqCst);
    let items = vec![add(&key_on(1), 1), check_present(&key_on(2)), put_large(&key_on(3))];
    let began = Instant::now();
    assert!(!commit(&nodes.one, batch(items)).await.unwrap().applied);
    assert!(began.elapsed() >= Duration::from_secs(2));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_participant_is_unavailable_and_holds_up_other_entities_only_once() {
    for is_paused in [false, true] {
        let nodes = Nodes::start().await;
        nodes.net.cut.store(!is_paused, Ordering::SeqCst);
        nodes.net.ignore.store(if is_paused { usize::MAX } else { 0 }, Ordering::SeqCst);
        let mut request = transfer();
        request.items.push(add(&key_on(2), 1));
        for is_first in [true, false, false] {
            let began = Instant::now();
            let never_locked = async {
                until(|| !is_first && nodes.one.door.features().commits.locked_entities() > 0)
                    .await;
                panic!("the healthy entity is locked again");
            };
            let fault = tokio::select! {
                answer = commit(&nodes.one, request.clone()) => answer.unwrap_err(),
                () = never_locked => unreachable!(),
            };
            assert_eq!(fault.abort_cause(), Some(AbortCause::Unavailable), "{fault}");
            assert_eq!(fault.number(metadata::SHARD), Some(3), "{fault}");
            assert!(fault.message.contains("shard 3 is unavailable"), "{fault}");
            unlocked(&nodes).await;
            assert!(began.elapsed() < Duration::from_millis(if is_paused { 3_500 } else { 2_000 }));
        }
        nodes.net.cut.store(false, Ordering::SeqCst);
        nodes.net.ignore.store(0, Ordering::SeqCst);
        assert!(commit(&nodes.one, request).await.unwrap().applied);
        assert_eq!(balances(&nodes).await, [Some(-5), Some(5)]);
        nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn overlapping_checks_do_not_starve_a_batch_that_writes() {
    let nodes = Nodes::start().await;
    let prices = [key_on(3), key_on(4)];
    for price in &prices {
        nodes.two.put(put(price, "0")).await.unwrap();
    }
    // A check lock lasts for a commit on node 1.
    nodes.one.apply_delay_ms.store(100, Ordering::SeqCst);
    let keys = (0..).map(|n| format!("k{n}")).filter(|key| shard_of("", key) <= 2);
    let order = async |(at, key): (u64, String)| {
        sleep(Duration::from_millis(at * 13)).await;
        loop {
            let items = [add(&key, 1)].into_iter().chain(prices.iter().map(|it| check_present(it)));
            let _ = commit(&nodes.one, batch(items.collect())).await;
            sleep(Duration::from_millis(at * 7)).await;
        }
    };
    let change_prices = async {
        // The first price is the home, and then a participant like the second.
        let large = Some(put_large(&key_on(2)));
        for (home, last) in [(None, None), (Some(add(&key_on(1), 1)), None), (None, large)] {
            let items =
                home.into_iter().chain(prices.iter().map(|price| add(price, 1))).chain(last);
            let request = batch(items.collect());
            sleep(Duration::from_secs(1)).await;
            until(|| nodes.two.door.features().commits.locked_entities() == 2).await;
            commit(&nodes.one, request).await.unwrap();
        }
    };
    let orders = join_all((0..).zip(keys.take(16)).map(order));
    tokio::select! { _ = orders => {}, () = change_prices => {} }
    for price in &prices {
        assert_eq!(nodes.two.value(price).await.as_deref(), Some("3"));
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn batches_that_write_what_the_other_checks_wait_only_briefly() {
    let applied = write_skew().await;
    assert!(applied.contains(&Ok(true)) && applied.contains(&Ok(false)), "{applied:?}");
}

async fn write_skew() -> [Result<bool, Option<AbortCause>>; 2] {
    let nodes = Nodes::start().await;
    // Each batch locks the entity on its home's node at once, and meets the other's lock later.
    nodes.net.step_delay_ms.store(20, Ordering::SeqCst);
    let skew = |[home, checked, written]: [u64; 3]| {
        batch(vec![add(&key_on(home), 1), check_absent(&key_on(checked)), add(&key_on(written), 1)])
    };
    let began = Instant::now();
    let (one, two) =
        tokio::join!(commit(&nodes.one, skew([1, 2, 4])), commit(&nodes.two, skew([3, 4, 2])));
    assert!(began.elapsed() < Duration::from_millis(250), "{:?}", began.elapsed());
    unlocked(&nodes).await;
    nodes.stop().await;
    [one, two].map(|answer| answer.map(|it| it.applied).map_err(|fault| fault.abort_cause()))
}

#[tokio::test(start_paused = true)]
async fn locks_and_records_are_found_after_a_split() {
    let nodes = Nodes::start().await;
    // So many that both halves of shard 2 have some. The last key makes it take two phases.
    let keys = [keys_on(2, 12), vec![key_on(3)]].concat();
    let items = keys.iter().map(|key| add(key, 1)).collect();
    stop_at(&nodes, Failpoint::ResolveBegun, batch(items)).await;
    publish_map(&nodes, &split(&nodes).await);
    nodes.clock.advance(PAST_DEADLINE);
    unlocked(&nodes).await;
    for key in &keys {
        assert_eq!(nodes.two.value(key).await.as_deref(), Some("1"), "{key}");
    }
    nodes.stop().await;
}

/// Merges shard 2 into shard 1 without updating any map.
async fn merge(node: &Node) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let rules = EntityRules::of(&node.map.current().unwrap());
    let [left, right] = [1, 2].map(|shard| node.host.group(ShardId(shard)).unwrap());
    for (group, other, absorbs) in [(&left, 2, true), (&right, 1, false)] {
        let (other, replicas, rules) = (ShardId(other), [group.replica()].into(), rules.clone());
        let plan = PrepareMerge { merge: 1, epoch: 1, other, absorbs, replicas, rules };
        group.prepare_merge(plan, deadline).await.unwrap();
    }
    // A freeze is refused until the replica has looked for keys outside its arc.
    let frozen_at = loop {
        match right.freeze(1, 1, deadline).await {
            Ok(frozen) => break frozen.index,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        sleep(Duration::from_millis(10)).await;
    };
    let (other, replicas) =
        (right.descriptor().unwrap(), [(ReplicaId(101), ReplicaId(102))].into());
    let plan = MergePlan { merge: 1, epoch: 1, other, frozen_at, replicas, rules };
    left.absorb(plan, deadline).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn locks_and_records_are_found_after_a_merge() {
    let nodes = Nodes::start().await;
    let keys = (0..).map(|n| format!("k{n}")).filter(|key| shard_of("", key) == 2);
    let keys: Vec<String> = keys.take(2).chain([key_on(3)]).collect();
    let items = keys.iter().map(|key| add(key, 1)).collect();
    stop_at(&nodes, Failpoint::ResolveBegun, batch(items)).await;
    merge(&nodes.one).await;
    nodes.clock.advance(PAST_DEADLINE);
    unlocked(&nodes).await;
    for key in &keys {
        assert_eq!(nodes.one.value(key).await.as_deref(), Some("1"), "{key}");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_within_a_shard_needs_no_coordinator_and_keeps_its_result_after_a_split() {
    let nodes = Nodes::start().await;
    let keys = keys_on(2, 12);
    let mut request = with_id(&nodes, count_all(&keys));
    request.items.push(add(&keys[1], 6));
    *nodes.net.stop_at.lock() = Some(Failpoint::BatchBegun);
    nodes.net.lose.store(1, Ordering::SeqCst);
    let first = commit(&nodes.two, request.clone()).await.unwrap();
    assert!(nodes.net.stop_at.lock().take().is_some(), "a coordinator has begun");
    let counters: Vec<i64> = first.results.iter().map(|result| result.counter).collect();
    assert_eq!((counters, first.served.len()), ([vec![1; 12], vec![7]].concat(), 1));
    assert_eq!(nodes.one.metrics.transactions.with(["committed"]).get(), 1);

    publish_map(&nodes, &split(&nodes).await);
    let again = commit(&nodes.one, request).await.unwrap();
    assert_eq!((again.version, &again.results), (first.version, &first.results));
    let place = |served: &v1::Served| (served.shard, served.shard_epoch, served.index);
    assert_eq!(place(&again.served[1]), place(&first.served[0]), "a session needs the first log");
    let parted = commit(&nodes.one, count_all(&keys)).await.unwrap();
    assert_eq!(parted.served.len(), keys.len(), "it takes two phases now");
    for (key, value) in [(&keys[0], "2"), (&keys[1], "8"), (&keys[11], "2")] {
        assert_eq!(nodes.two.value(key).await.as_deref(), Some(value), "{key}");
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_within_a_shard_is_refused_like_a_write_and_keeps_its_id() {
    let nodes = Nodes::start().await;
    stop_at(&nodes, Failpoint::BatchPrepared, transfer()).await;
    let request = with_id(&nodes, count_all(&[keys_on(3, 1).remove(0), key_on(3)]));
    nodes.net.cut.store(true, Ordering::SeqCst);
    let fault = commit(&nodes.two, request.clone()).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::KeyLocked, Outcome::NotApplied));
    nodes.net.cut.store(false, Ordering::SeqCst);
    nodes.clock.advance(PAST_DEADLINE);
    unlocked(&nodes).await;
    nodes.two.gate.0.store(true, Ordering::SeqCst);
    assert_eq!(commit(&nodes.two, request.clone()).await.unwrap_err().reason, Reason::DiskFull);
    nodes.two.gate.0.store(false, Ordering::SeqCst);
    assert!(commit(&nodes.two, request).await.unwrap().applied);
    assert_eq!(balances(&nodes).await, [None, Some(1)]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_within_a_shard_needs_the_fence_of_each_closed_keyspace() {
    let nodes = Nodes::start().await;
    let (mut request, mut map) = (count_key_and_row(3), shard_map(2));
    map.keyspaces[2].fence = 7;
    // Only the serving node knows that `rows` is closed.
    nodes.two.map.update_from_proto(&map).unwrap();
    let fault = commit(&nodes.one, request.clone()).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::KeyspaceClosed, Outcome::NotApplied));
    request.items[1].keyspace = "rows@7".to_owned();
    assert_first_count(&nodes.two, request).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_within_a_shard_is_refused_if_only_the_log_knows_of_a_closing() {
    let nodes = Nodes::start().await;
    let settings = Settings {
        keyspace: 2,
        history_ms: 60_000,
        revision: 1,
        change_log_off: false,
        indexes: None,
    };
    nodes.one.host.group(ShardId(1)).unwrap().update_settings(vec![settings]).await.unwrap();
    let route = Some(v1::Route { shard: 1, shard_epoch: 0 });
    let request = v1::CommitRequest { route, ..with_id(&nodes, count_key_and_row(1)) };
    let fault = commit(&nodes.one, request).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::StaleRoute, Outcome::NotApplied));
    assert_eq!(nodes.one.value(&key_on(1)).await, None);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_within_a_shard_changes_nothing_if_any_keyspace_is_over_its_quota() {
    let nodes = Nodes::start().await;
    let (fs, exec) = (Arc::new(FaultyFs::new(1)), Arc::new(VirtualExec::with_fast_disk()));
    let access = Access::open(AccessParts::plain(fs, exec, "/".into()));
    let keyspace = Some(v1::KeyspaceRef { id: 2, name: "rows".to_owned() });
    let limits = vec![v1::Limit { keyspace, stored_bytes: 1, ..Default::default() }];
    let mode = v1::AccessMode::Open.into();
    access.install(Some(v1::Policy { mode, limits, ..Default::default() }), 1);
    access.limits().set_over_quota(&[2]);
    let caller = Caller::new(&access, "Test", Channel::plain(), None).unwrap();
    let rights = caller.rights().unwrap();

    let (request, ctx) = (with_id(&nodes, count_key_and_row(1)), RequestContext::client(None));
    let call = Call::lone(Operation::Commit(request.clone()), ctx);
    let fault = nodes.one.door.serve(&rights, call).await.unwrap_err();
    assert_eq!((fault.reason, fault.outcome), (Reason::QuotaExceeded, Outcome::NotApplied));
    // Only a restore may go on, here as far as the check of its empty key.
    let records = vec![v1::ImportRecord::default()];
    let import =
        v1::ImportRequest { keyspace_id: 2, records, is_restore: true, ..Default::default() };
    let fault = nodes.one.door.import(&caller, &import, &ctx).await.unwrap_err();
    assert_eq!(fault.reason, Reason::InvalidArgument);
    // Without a caller, no quota applies.
    assert_first_count(&nodes.one, request).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_within_a_shard_takes_two_phases_if_its_ranges_have_too_many_keys() {
    const ROWS: usize = 500;
    let nodes = Nodes::start().await;
    let home = add(&key_on(shard_of("rows", "a/000")), 1);
    let mut fill = batch(vec![home.clone()]);
    fill.items.extend((0..ROWS).map(|n| count_row(&format!("a/{n:03}"))));
    let version = commit(&nodes.one, fill).await.unwrap().version;

    let mut request = batch(vec![home]);
    request.items.extend(vec![range("a/", ROWS as u32, version); DELETE_RANGE_KEYS_MAX / ROWS]);
    let at_limit = commit(&nodes.one, request.clone()).await.unwrap();
    assert_eq!((at_limit.results[0].counter, at_limit.served.len()), (2, 1));
    request.items.push(range("a/000", 1, version));
    let above = commit(&nodes.one, request).await.unwrap();
    assert_eq!((above.results[0].counter, above.served.len()), (3, 2));
    unlocked(&nodes).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_for_one_shard_has_many_entities_and_names_a_false_condition() {
    let nodes = Nodes::start().await;
    let keys = keys_on(2, 500);
    let mut request = for_one_shard(count_all(&keys));
    assert!(commit(&nodes.two, request.clone()).await.unwrap().applied);
    request.items[321] = check_absent(&keys[321]);
    let answer = commit(&nodes.two, request.clone()).await.unwrap();
    let failed = answer.results.iter().position(|result| result.condition_failed);
    assert_eq!((answer.applied, failed), (false, Some(321)));
    for key in [&keys[0], &keys[499]] {
        assert_eq!(nodes.two.value(key).await.as_deref(), Some("1"), "{key}");
    }
    request.items[321] = range("a/", 0, 1);
    assert_eq!(commit(&nodes.two, request).await.unwrap_err().reason, Reason::InvalidArgument);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_for_one_shard_that_spans_two_stays_refused_after_their_merge() {
    let nodes = Nodes::start().await;
    let fresh = for_one_shard(count_all(&[key_on(1), key_on(2)]));
    let request = with_id(&nodes, fresh.clone());
    let fault = commit(&nodes.one, request.clone()).await.unwrap_err();
    assert_eq!((fault.reason, fault.number(metadata::ITEM)), (Reason::CrossEntity, Some(1)));
    assert!(fault.number(metadata::INDEX).is_some(), "it settles earlier attempts");
    merge(&nodes.one).await;
    assert_eq!(commit(&nodes.one, request).await.unwrap_err().reason, Reason::CrossEntity);
    assert!(commit(&nodes.one, fresh).await.unwrap().applied);
    assert_eq!(nodes.one.value(&key_on(2)).await.as_deref(), Some("1"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_or_a_closed_keyspace_at_any_entity_refuses_the_batch() {
    let nodes = Nodes::start().await;
    for node in [&nodes.one, &nodes.two] {
        node.gate.0.store(true, Ordering::SeqCst);
        let fault = commit(&nodes.one, transfer()).await.unwrap_err();
        assert_eq!((fault.reason, fault.outcome), (Reason::DiskFull, Outcome::NotApplied));
        node.gate.0.store(false, Ordering::SeqCst);
    }
    nodes.two.map.update_from_proto(&fenced(2, 9)).unwrap();
    let fault = commit(&nodes.one, transfer()).await.unwrap_err();
    assert_eq!(fault.reason, Reason::KeyspaceClosed, "only the participant knows: {fault}");
    nodes.two.map.update_from_proto(&shard_map(3)).unwrap();
    assert_eq!(balances(&nodes).await, [None, None]);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_that_must_not_reach_a_log_are_refused() {
    let nodes = Nodes::start().await;
    let many = (0..=COMMIT_ENTITIES_MAX).map(|n| add(&format!("k{n}"), 1)).collect();
    let system = v1::CommitItem { keyspace: "system".to_owned(), ..add("k", 1) };
    for (request, reason) in [
        (batch(Vec::new()), Reason::InvalidArgument),
        (batch(many), Reason::TooLarge),
        (batch(vec![range("a", 0, 1)]), Reason::CrossEntity),
        (batch(vec![add("k", 1), system]), Reason::NotAllowed),
    ] {
        assert_eq!(commit(&nodes.one, request).await.unwrap_err().reason, reason);
    }
    let step = nodes.one.execute(Operation::Step(v1::StepRequest::default())).await;
    assert_eq!(step.unwrap_err().reason, Reason::NotAllowed);
    nodes.stop().await;
}
