//! Tests work queues: leases, attempts, dead tasks, order, waits and workers.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_client::queue::{Retries, TakenTask};
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, EntityRule, ErrorKind, Operation, Queue, Task};
use coracle_proto::formats::{FLOOR, TASK_RELEASE};
use coracle_proto::v1;
use futures_util::future::{join, join_all, select_all};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{self, N1, N2};

const SECOND: Duration = Duration::from_secs(1);

async fn start() -> (FakeCluster, Queue) {
    start_at(FLOOR).await
}

async fn start_at(version: u32) -> (FakeCluster, Queue) {
    let fake = harness::start(3, 1);
    fake.set_active_version(version);
    let queue = fake.client().await.queue("jobs");
    queue.create().await.expect("a new queue");
    (fake, queue)
}

async fn take(queue: &Queue) -> Task {
    timeout(100 * SECOND, queue.take()).await.expect("a task in time").expect("a task")
}

async fn counts(queue: &Queue) -> (u64, u64, u64) {
    let info = queue.info().await.expect("the counts");
    (info.due, info.later, info.dead)
}

#[tokio::test(start_paused = true)]
async fn rival_workers_finish_each_task_once() {
    let (fake, queue) = start().await;
    let mut pushed = BTreeSet::new();
    for number in 0..40 {
        pushed.insert(queue.push(number.to_string()).await.unwrap());
    }
    let work = async |_: u32| {
        let (queue, mut done) = (fake.client().await.queue("jobs"), Vec::new());
        loop {
            let tasks = queue.try_take(3).await.unwrap();
            assert!(tasks.len() <= 3);
            if tasks.is_empty() {
                return done;
            }
            for task in tasks {
                sleep(SECOND).await;
                done.push(task.id());
                assert!(task.done().await.unwrap());
            }
        }
    };
    let mut done = join_all((0..5).map(work)).await.concat();
    done.sort();
    assert_eq!(done, Vec::from_iter(pushed));
    assert_eq!(counts(&queue).await, (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn done_succeeds_only_for_the_holder_of_the_current_lease() {
    let (fake, queue) = start().await;
    let id = queue.push("a").await.unwrap();
    let (first, started) = (take(&queue).await, Instant::now());
    assert_eq!(counts(&queue).await, (0, 1, 0));
    let second = take(&queue).await;
    assert!((29..=30).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    let third = take(&queue).await;
    assert_eq!((third.id(), &third.body()[..], third.attempt()), (id, &b"a"[..], 3));
    assert!(!first.done().await.unwrap());
    assert!(!second.retry_after(SECOND).await.unwrap());
    fake.lose_answers(1);
    assert!(third.done().await.unwrap());
    assert_eq!(counts(&queue).await, (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_task_is_dead_after_ten_failures_or_deaths() {
    for is_death in [false, true] {
        let queue = start().await.1.visibility_timeout(SECOND);
        let id = queue.push("a").await.unwrap();
        let queue = queue.retries(Retries { attempts: 10, ..Retries::default() });
        for attempt in 1..=10 {
            let task = take(&queue).await;
            assert_eq!(task.attempt(), attempt);
            assert!(is_death || task.retry_after(SECOND).await.unwrap());
        }
        assert!(timeout(5 * SECOND, queue.take()).await.is_err());
        let dead = queue.dead(5).await.unwrap();
        assert_eq!(Vec::from_iter(dead.iter().map(|it| (it.id, it.attempts))), [(id, 10)]);
        assert_eq!(counts(&queue).await, (0, 0, 1));
        assert!(queue.retry_dead(id).await.unwrap());
        assert!(!queue.retry_dead(id).await.unwrap());
        assert_eq!(take(&queue).await.attempt(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_worker_takes_a_task_when_it_is_due() {
    let (fake, queue) = start().await;
    let producer = fake.client().await.queue("jobs");
    for delay in [Duration::ZERO, 2 * SECOND, 13 * SECOND] {
        let push = async {
            assert!(timeout(SECOND, producer.take()).await.is_err());
            producer.push_after("a", delay).await.unwrap();
            Instant::now()
        };
        let (task, pushed) = join(take(&queue), push).await;
        assert!(pushed.elapsed().abs_diff(delay) < SECOND / 4, "{:?}", pushed.elapsed());
        assert!(task.done().await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_is_written_late_is_found() {
    let (fake, queue) = start().await;
    assert!(queue.try_take(1).await.unwrap().is_empty());
    let record = v1::TaskRecord { body: "late".into(), ..Default::default() };
    let keys = fake.client().await.keyspace("queues");
    keys.put(format!("jobs/due/{:016}/{:032x}", 5, 1), record.encode_to_vec()).await.unwrap();
    assert_eq!(queue.try_take(1).await.unwrap()[0].body(), "late");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_is_no_task_goes_to_the_dead_tasks() {
    let (fake, queue) = start().await;
    let keys = fake.client().await.keyspace("queues");
    keys.put(format!("jobs/due/{:016}/{:032x}", 5, 1), vec![0xff]).await.unwrap();
    assert!(queue.try_take(1).await.unwrap().is_empty());
    assert_eq!(queue.dead(1).await.unwrap()[0].body, vec![0xff]);
}

#[tokio::test(start_paused = true)]
async fn queues_are_listed_and_mistakes_are_explained() {
    let fake = FakeCluster::start();
    let client = fake.client().await;
    let queue = client.queue("a");
    let missing = queue.push("x").await.unwrap_err();
    assert!(missing.to_string().contains("coracle queue create"), "{missing}");
    queue.create().await.unwrap();
    client.queue("a-b").create().await.unwrap();
    client.queue("a-b").push("x").await.unwrap();
    let listed = client.queues().await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|it| (&*it.name, it.due))), [("a", 0), ("a-b", 1)]);

    assert_eq!(client.queue("a/b").push("x").await.unwrap_err().kind(), ErrorKind::InvalidArgument);
    queue.push(vec![0; 64 << 10]).await.unwrap();
    assert_eq!(queue.push(vec![0; (64 << 10) + 1]).await.unwrap_err().kind(), ErrorKind::TooLarge);

    let other = FakeCluster::start();
    other.create_keyspace("queues", EntityRule::Whole);
    let refused = other.client().await.queue("a").create().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict);
}

#[tokio::test(start_paused = true)]
async fn an_extended_task_stays_hidden_until_its_lease_is_lost() {
    let (_fake, queue) = start().await;
    queue.push("a").await.unwrap();
    let mut first = take(&queue).await;
    for _ in 0..3 {
        assert!(timeout(20 * SECOND, queue.take()).await.is_err());
        assert!(first.extend(30 * SECOND).await.unwrap());
    }
    let mut second = take(&queue).await;
    assert_eq!(second.attempt(), 2);
    assert!(!first.extend(30 * SECOND).await.unwrap());
    assert!(second.extend(30 * SECOND).await.unwrap());
    assert!(second.done().await.unwrap());
    assert_eq!(counts(&queue).await, (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn attempts_and_backoff_are_settings_of_the_worker() {
    for (attempts, failures, dead) in [(2, 2, 1), (Retries::FOREVER, 12, 0)] {
        let retries = Retries { attempts, backoff_min: 3 * SECOND, backoff_max: 3 * SECOND };
        let (_fake, queue) = start().await;
        let queue = queue.retries(retries);
        queue.push("a").await.unwrap();
        for _ in 0..failures {
            assert!(take(&queue).await.fail().await.unwrap());
            assert!(timeout(2 * SECOND, queue.take()).await.is_err());
        }
        assert_eq!(counts(&queue).await.2, dead);
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_are_shown_and_deleted_without_touching_another_queue() {
    let (fake, queue) = start().await;
    let other = fake.client().await.queue("jobs-2");
    other.create().await.unwrap();
    other.push("other").await.unwrap();
    let queue = queue.retries(Retries { attempts: 1, ..Retries::default() });
    let mut dead = Vec::new();
    for _ in 0..3 {
        dead.push(queue.push("dead").await.unwrap());
        assert!(take(&queue).await.fail().await.unwrap());
    }
    let later = queue.push_after("later", 60 * SECOND).await.unwrap();
    let due = queue.push("due").await.unwrap();
    let seen = queue.peek(5).await.unwrap();
    assert_eq!(Vec::from_iter(seen.iter().map(|it| (it.id, it.attempts))), [(due, 0), (later, 0)]);

    assert!(queue.discard_dead(dead[0]).await.unwrap());
    assert!(!queue.discard_dead(due).await.unwrap());
    assert_eq!(queue.purge().await.unwrap(), 2);
    assert_eq!(counts(&queue).await, (0, 0, 2));
    assert_eq!(queue.purge_dead().await.unwrap(), 2);
    assert!(queue.remove().await.unwrap());
    assert!(!queue.remove().await.unwrap());
    assert_eq!(other.peek(5).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn due_times_are_right_after_a_suspension() {
    let (fake, observer) = start().await;
    // A client without a seed reads the wall clock.
    let builder = Client::builder().seeds(["n1:7400"]).net(Arc::new(fake.clone()));
    let kv = builder.connect().await.unwrap();
    // The cluster's time moves unnoticed, and a paused clock's sleep parts it from the wall clock.
    let suspend = async || {
        sleep(600 * SECOND).await;
        fake.advance(3_600 * SECOND);
        fake.now_ms()
    };
    suspend().await;
    kv.queue("jobs").push_after("later", 1_800 * SECOND).await.unwrap();
    assert_eq!(counts(&observer).await, (0, 1, 0));

    let woke_ms = suspend().await;
    assert!(kv.batch([Operation::push("jobs", "now")]).await.unwrap().applied.is_some());
    assert!(observer.peek(2).await.unwrap()[1].due_ms + 1_000 > woke_ms);

    let woke_ms = suspend().await;
    fake.nodes().into_iter().for_each(|node| fake.stop(node));
    let error = kv.checked_server_time_ms(SECOND).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    fake.nodes().into_iter().for_each(|node| fake.restart(node));
    assert!(kv.checked_server_time_ms(60 * SECOND).await.unwrap() > woke_ms);
}

#[tokio::test(start_paused = true)]
async fn a_lone_worker_gets_the_pushes_of_a_client_in_their_order() {
    let (fake, queue) = start().await;
    let kv = fake.client().await;
    let push = |number: u32| Operation::push("jobs", number.to_string());
    for number in 0..20 {
        kv.queue("jobs").push(number.to_string()).await.unwrap();
    }
    assert!(kv.batch((20..40).map(push)).await.unwrap().applied.is_some());
    let transaction = kv.keyspace("default");
    let run = |tx: coracle_client::Transaction| async move {
        (40..60).try_for_each(|number| tx.apply(push(number)))
    };
    transaction.transact(run).await.unwrap();
    assert!(queue.try_take(0).await.unwrap().is_empty());
    for number in 0..60 {
        assert_eq!(take(&queue).await.body(), &number.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn lost_answers_cost_no_attempt() {
    let (fake, queue) = start().await;
    queue.push("a").await.unwrap();
    fake.lose_answers(1);
    let mut task = take(&queue).await;
    fake.lose_answers(1);
    assert!(task.extend(60 * SECOND).await.unwrap());
    // The worker never learns where this extension has moved the task.
    fake.lose_answers(u64::MAX);
    assert!(task.extend(90 * SECOND).await.is_err());
    fake.lose_answers(0);
    assert_eq!(queue.peek(1).await.unwrap()[0].attempts, 1);
    assert!(task.done().await.unwrap());
    assert_eq!(counts(&queue).await, (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn idle_workers_write_nothing_and_leave_room_for_other_calls() {
    let (fake, queue) = start().await;
    let before = fake.counts();
    assert!(queue.take_within(1, SECOND).await.unwrap().is_empty());
    let waits = (0..1_100).map(|_| queue.clone());
    let waits = Vec::from_iter(waits.map(|it| tokio::spawn(async move { it.take().await })));
    sleep(30 * SECOND).await;
    let (idle, began) = (fake.counts(), Instant::now());
    assert_eq!(idle.writes, before.writes);
    assert!(idle.requests - before.requests < 2_300, "{idle:?}");
    queue.push("a").await.unwrap();
    assert_eq!(select_all(waits).await.0.unwrap().unwrap().attempt(), 1);
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_new_handle_takes_from_a_backlog_without_a_wait() {
    let (fake, queue) = start().await;
    for _ in 0..10 {
        queue.push("a").await.unwrap();
    }
    sleep(SECOND).await;
    let kv = fake.client().await;
    let next = async || assert_eq!(take(&kv.queue("jobs")).await.attempt(), 1);
    next().await;
    let before = kv.stats().requests;
    for _ in 0..9 {
        next().await;
    }
    assert_eq!(kv.stats().requests - before, 9);
}

#[tokio::test(start_paused = true)]
async fn a_wait_follows_the_leader() {
    let mishaps: [fn(&FakeCluster); 4] = [
        |_| {},
        |fake| fake.stop(N1),
        |fake| fake.freeze(N1),
        |fake| {
            fake.hold_map();
            fake.freeze(N1);
        },
    ];
    for (number, mishap) in mishaps.into_iter().enumerate() {
        let (fake, queue) = start().await;
        let producer = fake.client().await.queue("jobs");
        let push = async {
            sleep(5 * SECOND).await;
            mishap(&fake);
            fake.shards().into_iter().for_each(|shard| fake.move_leader(shard, N2));
            producer.push("a").await.unwrap();
            Instant::now()
        };
        let (task, pushed) = join(take(&queue), push).await;
        assert!(pushed.elapsed() < 4 * SECOND, "mishap {number}: {:?}", pushed.elapsed());
        assert_eq!(task.attempt(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_ends_a_wait() {
    let (fake, _) = start().await;
    let (kv, began) = (fake.client().await, Instant::now());
    let queue = kv.queue("jobs");
    let close = async {
        sleep(SECOND).await;
        kv.close().await;
    };
    let ended = join(queue.wait(Duration::MAX), close).await.0;
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Closed);
    assert!(began.elapsed() < 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_worker_lets_its_handlers_end_and_keeps_their_leases() {
    let (_fake, queue) = start().await;
    for _ in 0..4 {
        queue.push("a").await.unwrap();
    }
    let worker = queue.worker().concurrency(3).stop_on(sleep(SECOND)).run(|_| async {
        sleep(100 * SECOND).await;
        Ok::<_, String>(())
    });
    let look = async {
        sleep(90 * SECOND).await;
        counts(&queue).await
    };
    let (ended, during) = join(worker, look).await;
    ended.unwrap();
    assert_eq!((during, counts(&queue).await), ((1, 3, 0), (1, 0, 0)));
    assert_eq!(take(&queue).await.attempt(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stop_during_a_take_leaves_no_task_behind() {
    let (fake, queue) = start().await;
    queue.push("a").await.unwrap();
    fake.lose_answers(1);
    let worker = queue.worker().stop_on(sleep(SECOND / 10));
    worker.run(|_| async { Ok::<_, String>(()) }).await.unwrap();
    assert_eq!(counts(&queue).await, (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_bad_task_harms_only_itself_while_a_worker_drains() {
    let (_fake, queue) = start().await;
    let queue = queue.retries(Retries { attempts: 1, ..Retries::default() });
    for body in ["fails", "panics", "hangs", "works", "pushes"] {
        queue.push(body).await.unwrap();
    }
    queue.push_after("later", 3_600 * SECOND).await.unwrap();
    let pusher = Arc::new(queue.clone());
    let held = pusher.clone();
    let handler = move |task: TakenTask| {
        assert_ne!(task.body, "panics");
        let pusher = held.clone();
        async move {
            match &task.body[..] {
                b"fails" => return Err("no"),
                b"hangs" => pending::<()>().await,
                b"pushes" => {
                    sleep(39 * SECOND).await;
                    pusher.push("works").await.unwrap();
                }
                _ => {}
            }
            Ok(())
        }
    };
    let worker = queue.worker().concurrency(2).time_limit(40 * SECOND).drain().run(handler);
    timeout(60 * SECOND, worker).await.unwrap().unwrap();
    assert_eq!(counts(&queue).await, (0, 1, 3));
    assert_eq!(Arc::strong_count(&pusher), 1, "the hanging handler is cancelled");
}

#[tokio::test(start_paused = true)]
async fn a_worker_outlasts_an_outage_unless_it_drains() {
    let (fake, queue) = start().await;
    let handler = |_| async { Ok::<_, String>(()) };
    let worker = tokio::spawn(queue.worker().stop_on(sleep(200 * SECOND)).run(handler));
    fake.nodes().into_iter().for_each(|node| fake.stop(node));
    assert!(queue.worker().drain().run(handler).await.is_err());
    sleep(100 * SECOND).await;
    fake.nodes().into_iter().for_each(|node| fake.restart(node));
    queue.push("a").await.unwrap();
    worker.await.unwrap().unwrap();
    assert_eq!(counts(&queue).await, (0, 0, 0));
    let refused = queue.visibility_timeout(Duration::ZERO).worker().run(handler).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn a_worker_keeps_asking_for_the_results_of_its_take_and_its_answer() {
    let (fake, queue) = start().await;
    let queue = queue.retries(Retries { attempts: 1, ..Retries::default() });
    queue.push("a").await.unwrap();
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = runs.clone();
    let worker = queue.worker().stop_on(sleep(100 * SECOND)).run(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        async {
            sleep(8 * SECOND).await;
            Ok::<_, String>(())
        }
    });
    fake.lose_answers(u64::MAX);
    let outages = async {
        sleep(8 * SECOND).await;
        fake.lose_answers(0);
        sleep(5 * SECOND).await;
        fake.lose_requests(u64::MAX);
        sleep(15 * SECOND).await;
        fake.lose_requests(0);
    };
    join(worker, outages).await.0.unwrap();
    assert_eq!((runs.load(Ordering::Relaxed), counts(&queue).await), (1, (0, 0, 0)));
}

#[tokio::test(start_paused = true)]
async fn a_release_costs_no_attempt_and_a_dead_task_keeps_its_reason() {
    for version in [FLOOR, TASK_RELEASE] {
        let (_fake, queue) = start_at(version).await;
        let queue = queue.retries(Retries { attempts: 1, ..Retries::default() });
        queue.push("a").await.unwrap();
        let mut task = take(&queue).await;
        assert!(task.extend(60 * SECOND).await.unwrap() && task.release(SECOND).await.unwrap());
        let runs = AtomicUsize::new(0);
        let worker = queue.worker().stop_on(sleep(20 * SECOND)).run(move |task| {
            let run = runs.fetch_add(1, Ordering::Relaxed);
            if run == 0 {
                task.release(SECOND);
            }
            async move { Err(format!("run {run}")) }
        });
        worker.await.unwrap();
        let dead = queue.dead(1).await.unwrap().remove(0);
        assert_eq!((dead.attempts, &*dead.reason), (1, "run 1"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_cancels_the_handler() {
    let (_fake, queue) = start().await;
    queue.push("a").await.unwrap();
    let worker = queue.worker().drain().run(|_| pending::<Result<(), String>>());
    let purge = async {
        sleep(SECOND).await;
        queue.purge().await.unwrap();
    };
    timeout(20 * SECOND, join(worker, purge)).await.unwrap().0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn all_dead_tasks_are_retried_once_while_they_die_again() {
    let fake = FakeCluster::start();
    let kv = fake.client().await;
    let queue = kv.queue("jobs").retries(Retries { attempts: 1, ..Retries::default() });
    queue.create().await.unwrap();
    let bury = |id: usize| {
        let record = v1::TaskRecord { body: id.to_string().into(), ..Default::default() };
        Operation::put(format!("jobs/dead/{id:032x}"), record.encode_to_vec())
    };
    let keys = kv.keyspace("queues");
    assert!(keys.batch((0..600).map(bury)).await.unwrap().applied.is_some());
    let runs = Arc::new([const { AtomicUsize::new(0) }; 601]);
    let counted = runs.clone();
    let worker = queue.worker().concurrency(200).stop_on(sleep(20 * SECOND)).run(move |task| {
        counted[harness::number(&task.body) as usize].fetch_add(1, Ordering::Relaxed);
        async { Err("no") }
    });
    fake.delay(SECOND / 10);
    let meanwhile = async {
        sleep(SECOND / 2).await;
        assert!(keys.batch([bury(600)]).await.unwrap().applied.is_some());
    };
    let (retried, ended) = join(queue.retry_all_dead(), join(worker, meanwhile)).await;
    ended.0.unwrap();
    assert_eq!((retried.unwrap(), counts(&queue).await), (600, (0, 0, 601)));
    assert!(runs[..600].iter().all(|it| it.load(Ordering::Relaxed) == 1));
}

#[tokio::test(start_paused = true)]
async fn only_a_queue_that_was_created_or_has_tasks_takes_a_push() {
    let (fake, _queue) = start().await;
    let kv = fake.client().await;
    let order = [Operation::put("order", ""), Operation::push("jbos", "")];
    for error in [
        kv.queue("jbos").push("").await.unwrap_err(),
        kv.queue("jbos").info().await.unwrap_err(),
        kv.queue("jbos").worker().drain().run(async |_| Ok::<(), String>(())).await.unwrap_err(),
        kv.batch(order).await.unwrap_err(),
        kv.transact(|tx| async move { tx.push("jbos", "") }).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::NotFound);
        assert!(error.to_string().contains("coracle queue create jbos"), "{error}");
    }
    assert!(kv.get("order").await.unwrap().is_none() && kv.queues().await.unwrap().len() == 1);

    let old = kv.queue("old");
    kv.keyspace("queues").put(format!("old/due/{:016}/{:032}", 1, 1), "").await.unwrap();
    old.push("").await.unwrap();
    fake.take_requests();
    kv.queue("old").push("").await.unwrap();
    assert_eq!(fake.take_requests().len(), 1);
    assert_eq!(old.purge().await.unwrap(), 3);
    fake.client().await.queue("old").push("").await.unwrap();
    assert!(old.remove().await.unwrap());
    assert_eq!(old.push("").await.unwrap_err().kind(), ErrorKind::NotFound);
}
