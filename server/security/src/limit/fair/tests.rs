//! Tests the queues and the detection of overload, in virtual time.
#![allow(clippy::disallowed_methods, reason = "the tests own their runtime and its tasks")]

use std::sync::atomic::AtomicUsize;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{advance, sleep};

use super::*;

const GREEDY: QueueId = QueueId(1);
const QUIET: QueueId = QueueId(2);
const TIMEOUT: Duration = Duration::from_secs(4);

type Waiter<'a> = BoxFuture<'a, Result<Turn, Fault>>;

fn capped(cap: usize) -> Arc<Scheduler> {
    let scheduler = Scheduler::new();
    scheduler.set_cap(Some(cap));
    scheduler
}

/// Takes turns until the queue must wait, or has more than any cap allows.
fn fill(scheduler: &Arc<Scheduler>, id: QueueId) -> Vec<Turn> {
    std::iter::from_fn(|| scheduler.try_turn(id)).take(CAP_MAX + 1).collect()
}

/// Returns an operation that has started to wait.
fn wait(scheduler: &Arc<Scheduler>, id: QueueId) -> Waiter<'_> {
    let mut waiter = scheduler.turn(id, Instant::now() + TIMEOUT).boxed();
    assert!((&mut waiter).now_or_never().is_none(), "the operation must wait");
    waiter
}

fn assert_empty(scheduler: &Scheduler) {
    let state = scheduler.state.lock();
    assert_eq!((state.queues.len(), state.waiting), (0, 0));
}

/// Starts `watch_load`, and returns its task and the number of times that it was polled.
async fn watch(scheduler: &Arc<Scheduler>) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let polls = Arc::new(AtomicUsize::new(0));
    let (scheduler, counter) = (scheduler.clone(), polls.clone());
    let mut watching = async move { scheduler.watch_load().await }.boxed();
    let task = tokio::spawn(std::future::poll_fn(move |context| {
        counter.fetch_add(1, Ordering::Relaxed);
        watching.poll_unpin(context)
    }));
    sleep(TICK).await;
    (task, polls)
}

/// Uses the queues, and makes the next tick late, `times` times.
async fn overload(scheduler: &Arc<Scheduler>, ids: &[QueueId], times: usize) {
    for _ in 0..times {
        for id in ids {
            drop(scheduler.try_turn(*id));
        }
        sleep(Duration::from_millis(1)).await;
        advance(2 * TICK).await;
        yield_now().await;
    }
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_queue_waits_in_order_and_only_for_itself() {
    let scheduler = capped(2);
    let mut running = fill(&scheduler, GREEDY);
    assert_eq!(running.len(), 2);
    let (first, mut second) = (wait(&scheduler, GREEDY), wait(&scheduler, GREEDY));
    assert_eq!(fill(&scheduler, QUIET).len(), 2, "stuck operations hold up no other queue");
    drop(running.pop());
    assert!(scheduler.try_turn(GREEDY).is_none(), "a new operation overtakes none");
    assert!((&mut second).now_or_never().is_none());
    drop(first.await.unwrap());
    drop((second.await.unwrap(), running));
    assert_empty(&scheduler);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_operation_passes_its_turn_on() {
    let scheduler = capped(1);
    let running = fill(&scheduler, GREEDY);
    let [waiting, started, last] = [(); 3].map(|()| wait(&scheduler, GREEDY));
    drop(waiting);
    drop(running);
    drop(started);
    drop(last.await.unwrap());
    assert_empty(&scheduler);
}

#[tokio::test(start_paused = true)]
async fn a_batch_counts_all_its_operations() {
    let scheduler = capped(10);
    let mut batch = scheduler.try_turn(GREEDY).unwrap();
    batch.set_operations(7);
    assert_eq!(fill(&scheduler, GREEDY).len(), 3);
    drop(batch);
    assert_empty(&scheduler);
}

#[tokio::test(start_paused = true)]
async fn waiting_ends_after_half_of_the_timeout() {
    let (scheduler, start) = (capped(1), Instant::now());
    let running = fill(&scheduler, GREEDY);
    let fault = wait(&scheduler, GREEDY).await.err().unwrap();
    assert_eq!((fault.reason, fault.retry_after_ms), (Reason::Overloaded, 100));
    assert!(start.elapsed().abs_diff(TIMEOUT / 2) <= Duration::from_millis(1));
    drop(running);
    assert_empty(&scheduler);
}

#[tokio::test(start_paused = true)]
async fn full_queues_refuse_immediately() {
    let scheduler = capped(1);
    let refuses = |id| {
        let result = scheduler.turn(id, Instant::now() + TIMEOUT).now_or_never();
        matches!(result, Some(Err(fault)) if fault.reason == Reason::Overloaded)
    };
    let (mut running, mut waiters) = (Vec::new(), Vec::new());
    for id in (10..).map(QueueId).take(WAITING_MAX / QUEUE_WAITING_MAX) {
        running.extend(fill(&scheduler, id));
        waiters.extend((0..QUEUE_WAITING_MAX).map(|_| wait(&scheduler, id)));
        assert!(refuses(id));
    }
    running.push(scheduler.try_turn(QUIET).expect("it is below the cap"));
    assert!(refuses(QUIET));
    drop((waiters, running));
    assert_empty(&scheduler);
}

#[test]
fn the_cap_follows_the_delay_of_the_timer() {
    let next = |cap, delay_ms| next_cap(cap, Duration::from_millis(delay_ms));
    assert_eq!([next(None, 5), next(None, 6)], [None, Some(CAP_MIN)]);
    assert_eq!(next(Some(4_000), 6), Some(CAP_MIN));
    assert_eq!(next(Some(CAP_MIN), 6), Some(CAP_MIN));
    assert_eq!([next(Some(160), 2), next(Some(160), 4)], [Some(170), Some(161)]);
    assert_eq!(next(Some(CAP_MAX), 0), None);
}

#[tokio::test(start_paused = true)]
async fn one_busy_queue_never_waits_and_needs_no_timer() {
    let scheduler = Scheduler::new();
    let (_task, polls) = watch(&scheduler).await;
    overload(&scheduler, &[GREEDY], 100).await;
    assert!(fill(&scheduler, GREEDY).len() > CAP_MAX);
    assert_eq!(polls.load(Ordering::Relaxed), 1);
    assert_empty(&scheduler);
}

#[tokio::test(start_paused = true)]
async fn overload_caps_busy_queues_until_it_ends() {
    let scheduler = Scheduler::new();
    let (_task, polls) = watch(&scheduler).await;
    overload(&scheduler, &[GREEDY], 100).await;
    overload(&scheduler, &[GREEDY, QUIET], 20).await;
    let stuck = fill(&scheduler, GREEDY);
    assert_eq!(stuck.len(), CAP_MIN);
    assert!(scheduler.try_turn(QUIET).is_some());
    let start = Instant::now();
    drop(wait(&scheduler, GREEDY).await.unwrap());
    assert!(start.elapsed() <= 2 * TICK, "a punctual tick makes room beside stuck operations");
    sleep(2 * BUSY_FOR).await;
    assert!(fill(&scheduler, GREEDY).len() > CAP_MAX);
    let before = polls.load(Ordering::Relaxed);
    sleep(2 * BUSY_FOR).await;
    assert_eq!(polls.load(Ordering::Relaxed), before, "the timer has stopped");
}

#[tokio::test(start_paused = true)]
async fn the_cap_is_lifted_when_one_busy_queue_remains_or_the_watch_ends() {
    let scheduler = Scheduler::new();
    let (task, _) = watch(&scheduler).await;
    overload(&scheduler, &[GREEDY, QUIET], 20).await;
    overload(&scheduler, &[GREEDY], 100).await;
    assert!(fill(&scheduler, GREEDY).len() > CAP_MAX);
    overload(&scheduler, &[GREEDY, QUIET], 20).await;
    let _running = fill(&scheduler, GREEDY);
    let waiter = wait(&scheduler, GREEDY);
    task.abort();
    assert!(waiter.await.is_ok());
}
