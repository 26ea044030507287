//! Tests work queues: leases, attempts, dead tasks, delays and tasks that are written late.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::queue::Retries;
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, EntityRule, ErrorKind, Operation, Queue, Task};
use coracle_proto::v1;
use futures_util::future::{join, join_all};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

async fn start() -> (FakeCluster, Queue) {
    let fake = FakeCluster::start();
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
async fn competing_workers_finish_each_task_once() {
    let (fake, queue) = start().await;
    let mut pushed = BTreeSet::new();
    for number in 0..40 {
        pushed.insert(queue.push(number.to_string()).await.unwrap());
    }
    let work = |_| async {
        let (queue, mut done) = (fake.client().await.queue("jobs"), Vec::new());
        loop {
            let tasks = queue.try_take(3).await.unwrap();
            assert!(tasks.len() <= 3);
            if tasks.is_empty() {
                return done;
            }
            for task in tasks {
                done.push(task.id());
                assert!(task.done().await.unwrap());
            }
        }
    };
    let mut done = join_all((0..4).map(work)).await.concat();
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
async fn a_task_that_is_written_late_is_found_by_the_sweep_or_the_watch() {
    let (fake, queue) = start().await;
    let keys = fake.client().await.keyspace("queues");
    let write_late = || {
        let record = v1::TaskRecord { body: "late".into(), ..Default::default() };
        keys.put(format!("jobs/due/{:016}/{:032x}", 5, 1), record.encode_to_vec())
    };
    assert!(queue.try_take(1).await.unwrap().is_empty());
    write_late().await.unwrap();
    assert!(queue.try_take(1).await.unwrap().is_empty());
    assert!(take(&queue).await.done().await.unwrap());

    let write = async {
        assert!(timeout(SECOND, queue.take()).await.is_err());
        write_late().await.unwrap();
        Instant::now()
    };
    let (task, written) = join(take(&queue), write).await;
    assert_eq!(task.body(), "late");
    assert!(written.elapsed() < SECOND);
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
