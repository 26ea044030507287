//! Tests that batches on busy entities wait and share rounds, on two nodes and in virtual time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_proto::v1::operation::Kind;
use coracle_raft::command::{Action, Change, Claim, Entity, Operation, RequestId, Step, Write};
use coracle_storage_env::failpoint::Failpoint;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::service_commit::{add, batch, commit, item, keys_on, stop_at, transfer, unlocked};
use crate::service_harness::{Nodes, key_on, put};

/// The time of one entry in these tests.
const ENTRY: Duration = Duration::from_millis(10);

async fn start() -> Nodes {
    let nodes = Nodes::start().await;
    for node in [&nodes.one, &nodes.two] {
        node.apply_delay_ms.store(ENTRY.as_millis() as u64, Ordering::SeqCst);
    }
    nodes
}

fn claim(key: &str) -> v1::CommitItem {
    item(key, Kind::Put(v1::PutOperation::default()), Some(v1::condition::Kind::IfAbsent(true)))
}

#[tokio::test(start_paused = true)]
async fn votes_on_three_counters_in_any_order_share_rounds_and_get_exact_sums() {
    let (nodes, counters) = (start().await, [1, 3, 4].map(key_on));
    let began = Instant::now();
    // Every tenth ballot has two voters.
    let vote = async |n: usize| {
        let mut items = Vec::from_iter(counters.iter().map(|key| add(key, 1)));
        items.push(claim(&format!("voter{}", n % 300)));
        items.rotate_left(n % 4);
        let mut answer = commit(&nodes.one, batch(items)).await.unwrap();
        assert!(!answer.applied || !answer.busy_items.is_empty());
        answer.results.rotate_right(n % 4);
        answer.applied.then(|| (answer.version, [0, 1, 2].map(|at| answer.results[at].counter)))
    };
    let mut sums = Vec::from_iter(join_all((0..330).map(vote)).await.into_iter().flatten());
    assert!(began.elapsed() < ENTRY * 80, "one by one takes 660: {:?}", began.elapsed());
    sums.sort_unstable();
    assert!(sums.iter().map(|it| it.1).eq((1..=300).map(|sum| [sum; 3])), "{sums:?}");
    for key in &counters {
        assert_eq!(nodes.two.value(key).await.as_deref(), Some("300"));
    }
    unlocked(&nodes).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn batches_on_many_entities_that_are_each_a_little_busy_share_rounds() {
    let nodes = start().await;
    let send = async |n: usize| {
        let accounts = (0..5).map(|at| format!("a{}", (n + at * (1 + n % 37)) % 101));
        commit(&nodes.one, batch(accounts.map(|key| add(&key, 1)).collect())).await.unwrap();
    };
    join_all((0..300).map(send)).await;
    let rounds = [&nodes.one, &nodes.two].map(|node| node.metrics.transaction_rounds.get());
    assert!(rounds.iter().sum::<u64>() < 40, "{rounds:?}");
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rounds_starve_no_plain_write_and_no_read() {
    let (nodes, counter) = (start().await, key_on(3));
    let vote = async |home: String| loop {
        commit(&nodes.one, batch(vec![add(&home, 1), add(&counter, 1)])).await.unwrap();
    };
    let others = async {
        for _ in 0..10 {
            let began = Instant::now();
            nodes.two.put(put(&counter, "0")).await.unwrap();
            assert!(nodes.two.value(&counter).await.is_some());
            assert!(began.elapsed() < ENTRY * 20, "{:?}", began.elapsed());
        }
    };
    let votes = join_all([keys_on(1, 8), keys_on(2, 8)].concat().into_iter().map(vote));
    tokio::select! { _ = votes => {}, () = others => {} }
    assert!(nodes.one.metrics.transaction_round_members.get() > 16);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn batches_that_all_depend_on_one_key_commit_in_turn() {
    let (nodes, shared) = (start().await, key_on(3));
    nodes.two.put(put(&shared, "0")).await.unwrap();
    let present = Some(v1::condition::Kind::IfPresent(true));
    let update = item(&shared, Kind::Put(v1::PutOperation::default()), present);
    let began = Instant::now();
    let send =
        async |home: String| commit(&nodes.one, batch(vec![add(&home, 1), update.clone()])).await;
    let answers = join_all(keys_on(1, 30).into_iter().map(send)).await;
    assert!(answers.into_iter().all(|answer| answer.unwrap().applied));
    assert!(began.elapsed() < ENTRY * 30 * 4, "{:?}", began.elapsed());
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rounds_that_queued_behind_a_dead_coordinator_regain_their_speed() {
    let nodes = start().await;
    stop_at(&nodes, Failpoint::BatchPrepared, transfer()).await;
    let began = Instant::now();
    // The locked counter is neither the first nor the last that a round reserves.
    let vote = async |home: String| {
        for _ in 0..20 {
            let keys = [home.clone()].into_iter().chain([1, 2, 3, 4].map(key_on));
            commit(&nodes.one, batch(keys.map(|key| add(&key, 1)).collect())).await.unwrap();
        }
    };
    join_all((1..=4).flat_map(|shard| keys_on(shard, 2)).map(vote)).await;
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_shards_fail_no_batch_on_busy_entities() {
    let nodes = Nodes::start().await;
    for node in [&nodes.one, &nodes.two] {
        node.apply_delay_ms.store(200, Ordering::SeqCst);
    }
    let vote = async |(n, home): (usize, String)| {
        for _ in 0..4 {
            let items = [add(&home, 1), add(&key_on(4), 1), add(&key_on(3), 1)];
            commit(&nodes.one, batch(items[..2 + n % 2].to_vec())).await.unwrap();
        }
    };
    join_all([keys_on(1, 8), keys_on(2, 8)].concat().into_iter().enumerate().map(vote)).await;
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_rival_whose_home_is_slow_starves_no_round() {
    let nodes = start().await;
    nodes.two.apply_delay_ms.store(300, Ordering::SeqCst);
    let [first, last] = [key_on(1), key_on(2)];
    let rival = async |home: String| loop {
        commit(&nodes.two, batch(vec![add(&home, 1), add(&last, 1)])).await.unwrap();
    };
    let vote = async |home: String| {
        for _ in 0..5 {
            let items = vec![add(&home, 1), add(&first, 1), add(&last, 1)];
            commit(&nodes.one, batch(items)).await.unwrap();
        }
    };
    let rivals = join_all([keys_on(3, 4), keys_on(4, 4)].concat().into_iter().map(rival));
    tokio::select! { _ = rivals => {}, _ = join_all(keys_on(1, 8).into_iter().map(vote)) => {} }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lanes_pause_while_their_participant_leads_but_cannot_propose() {
    // Lanes that never pause use these up, and so cannot stop the paused clock for good.
    const REFUSALS: usize = 1_000;
    let (nodes, counter) = (Nodes::start().await, key_on(2));
    let (map, group) =
        (nodes.one.map.current().unwrap(), nodes.one.host.group(ShardId(2)).unwrap());
    let position = map.position_of(map.keyspace("").unwrap(), counter.as_bytes()).0;
    let created_ms = nodes.one.router.now_ms();
    let id = RequestId { client: 9, sequence: 1, created_ms, lowest_unanswered: 1 };
    let step = async |action| {
        let step = Step::at(Entity { keyspace: 1, position }, id, action);
        group.step(step, Instant::now() + ENTRY * 100).await.unwrap();
    };
    // Both batches line up behind this reservation. Each is so heavy that it has a lane to itself.
    step(Action::Reserve { claim: Claim { locks: true, writes: true }, is_patient: false }).await;
    let heavy = v1::PutOperation { value: vec![7; 300 << 10].into(), ..Default::default() };
    let send = async |home: String| {
        let items = vec![item(&home, Kind::Put(heavy.clone()), None), add(&counter, 1)];
        assert!(commit(&nodes.one, batch(items)).await.unwrap().applied);
    };
    let refuse = async {
        sleep(ENTRY * 10).await;
        nodes.clock.refusals.store(REFUSALS, Ordering::SeqCst);
        step(Action::Release).await;
        sleep(ENTRY * 10).await;
        REFUSALS - nodes.clock.refusals.swap(0, Ordering::SeqCst)
    };
    let (_, refused) = tokio::join!(join_all(keys_on(1, 2).into_iter().map(send)), refuse);
    assert!((2..REFUSALS / 10).contains(&refused), "{refused}");
    assert_eq!(nodes.one.value(&counter).await.as_deref(), Some("2"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_only_the_members_that_add_data() {
    let (nodes, shared) = (start().await, key_on(3));
    let delete = item(&shared, Kind::Delete(v1::DeleteOperation::default()), None);
    for is_full in [false, true] {
        nodes.two.gate.0.store(is_full, Ordering::SeqCst);
        let send = async |(n, home): (usize, String)| {
            let last = if n % 2 == 0 { delete.clone() } else { add(&shared, 1) };
            let answer = commit(&nodes.one, batch(vec![add(&home, 1), last])).await;
            let expected = (is_full && n % 2 == 1).then_some(Reason::DiskFull);
            assert_eq!(answer.err().map(|fault| fault.reason), expected);
        };
        join_all(keys_on(1, 12).into_iter().enumerate().map(send)).await;
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_lock_of_a_dead_coordinator_fails_no_batch_and_delays_only_its_rivals() {
    let nodes = start().await;
    stop_at(&nodes, Failpoint::BatchPrepared, transfer()).await;
    // All want one counter, and every other caller also the locked one.
    let send = async |(n, home): (usize, String)| {
        for _ in 0..20 {
            let items = [add(&home, 1), add(&key_on(2), 1), add(&key_on(3), 1)];
            let began = Instant::now();
            assert!(commit(&nodes.one, batch(items[..2 + n % 2].to_vec())).await.unwrap().applied);
            assert!(n % 2 == 1 || began.elapsed() < ENTRY * 70, "{:?}", began.elapsed());
        }
    };
    join_all(keys_on(1, 12).into_iter().enumerate().map(send)).await;
    assert_eq!(nodes.two.value(&key_on(3)).await.as_deref(), Some("120"));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_lock_of_a_round_without_a_coordinator_ends_long_before_its_deadline() {
    let nodes = Nodes::start().await;
    let [home, group] = [(&nodes.one, 1), (&nodes.two, 3)]
        .map(|(node, shard)| node.host.group(ShardId(shard)).unwrap());
    let [at, position] = [&home, &group].map(|it| it.descriptor().unwrap().arc.unwrap().0);
    let created_ms = nodes.one.router.now_ms();
    let id = RequestId { client: 9, sequence: 1, created_ms, lowest_unanswered: 1 };
    let operations = vec![Operation { key: "k".into(), condition: None, change: Change::Delete }];
    let write = Write { id, keyspace: 1, position, epoch: 0, operations };
    let home = Entity { keyspace: 1, position: at };
    let action = Action::Prepare { home, span_ms: 3_600_000, members: vec![(0, 1)] };
    group.step(Step { write, action }, Instant::now() + ENTRY * 100).await.unwrap();
    assert_eq!(group.locks().len(), 1);
    nodes.clock.advance(Duration::from_secs(2));
    unlocked(&nodes).await;
    nodes.stop().await;
}
