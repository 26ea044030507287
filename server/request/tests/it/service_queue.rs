//! Tests the calls of a queue on its leader, on two nodes and in virtual time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::formats::{NEWEST, TASK_RELEASE};
use coracle_proto::queue::new_record;
use coracle_proto::queue_keys::{BODY_BYTES_MAX, QueueKey};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::queue_request::Kind;
use coracle_server_request::call::context::RequestContext;
use coracle_storage_env::failpoint::Failpoint;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::service_commit::{add, batch, item, stop_at};
use crate::service_harness::{Node, Nodes, key_on, shard_map};

const SECOND: Duration = Duration::from_secs(1);

/// A queue on shard 3, which node 2 leads. Its calls enter at node 1.
struct Jobs {
    nodes: Nodes,
    name: String,
}

impl Jobs {
    async fn start() -> Jobs {
        Jobs::start_at(NEWEST).await
    }

    async fn start_at(active_version: u32) -> Jobs {
        let nodes = Nodes::start_at(active_version).await;
        let mut map = v1::ShardMap { active_version, ..shard_map(2) };
        let like_rows = map.keyspaces[2].clone();
        map.keyspaces.push(v1::Keyspace { id: 3, name: QUEUES.to_owned(), ..like_rows });
        for node in [&nodes.one, &nodes.two] {
            node.map.update_from_proto(&map).unwrap();
        }
        let map = ShardMap::from_proto(&map).unwrap();
        let shard = |name: &str| map.locate_key(map.keyspace(QUEUES).unwrap(), name.as_bytes()).id;
        let name = (0..).map(|n| format!("jobs{n}")).find(|it| shard(&format!("{it}/")).0 == 3);
        Jobs { nodes, name: name.unwrap() }
    }

    fn now_ms(&self) -> u64 {
        self.nodes.two.router.now_ms()
    }

    fn push_of(&self, due_ms: u64, id: u128, body: impl Into<Bytes>) -> v1::Operation {
        let put = v1::PutOperation { value: new_record(body.into(), 1), ..Default::default() };
        let key = QueueKey::Due(due_ms, id).encode(&self.name);
        v1::Operation { key, condition: None, kind: Some(v1::operation::Kind::Put(put)) }
    }

    async fn write(&self, operations: Vec<v1::Operation>) {
        let write = v1::WriteRequest { keyspace: QUEUES.into(), operations, ..Default::default() };
        self.nodes.two.execute(Operation::Write(write)).await.unwrap();
    }

    /// Pushes a task whose body is its id, as a released producer does.
    async fn push(&self, due_ms: u64, id: u128) {
        self.write(vec![self.push_of(due_ms, id, id.to_string())]).await;
    }

    fn request(&self, tasks_max: u32) -> v1::TakeRequest {
        v1::TakeRequest { queue: self.name.clone(), tasks_max, ..Default::default() }
    }

    fn with_id(&self, request: v1::TakeRequest) -> v1::TakeRequest {
        let id =
            v1::RequestId { client: 7, sequence: 1, birth: self.now_ms(), lowest_unanswered: 1 };
        v1::TakeRequest { request_id: Some(id), ..request }
    }

    async fn call(&self, kind: Kind) -> Result<v1::QueueResponse, Fault> {
        let request = v1::QueueRequest { route: None, kind: Some(kind) };
        self.nodes.one.execute(Operation::Queue(request)).await.map(response_of)
    }

    async fn take(&self, request: v1::TakeRequest) -> Vec<v1::TakenTask> {
        self.call(Kind::Take(request)).await.unwrap().tasks
    }

    async fn finish(&self, task: &v1::TakenTask) -> bool {
        let (queue, receipt) = (self.name.clone(), task.receipt.clone());
        let finish = v1::FinishRequest { queue, receipt, ..Default::default() };
        self.call(Kind::Finish(finish)).await.unwrap().applied
    }

    async fn extend(&self, task: &v1::TakenTask, lease_ms: u64) -> bool {
        let (queue, receipt) = (self.name.clone(), task.receipt.clone());
        let extend = v1::ExtendRequest { queue, receipt, lease_ms, ..Default::default() };
        self.call(Kind::Extend(extend)).await.unwrap().applied
    }

    async fn wait(&self, node: &Node, take_id: Option<v1::RequestId>) -> v1::QueueResponse {
        let wait = v1::WaitRequest {
            queue: self.name.clone(),
            wait_ms: 10_000,
            take_id,
            ..Default::default()
        };
        let wait = Operation::Queue(v1::QueueRequest { route: None, kind: Some(Kind::Wait(wait)) });
        response_of(
            node.door
                .features()
                .queues
                .await_task(&wait, &RequestContext::client(None))
                .await
                .unwrap(),
        )
    }

    async fn keys(&self) -> Vec<String> {
        let prefix = format!("{}/", self.name).into();
        let scan = v1::ScanRequest { keyspace: QUEUES.into(), prefix, ..Default::default() };
        let Ok(Answer::Scan(page)) = self.nodes.two.execute(Operation::Scan(scan)).await else {
            panic!("no page");
        };
        let section = |key: &[u8]| String::from_utf8_lossy(key).split('/').nth(1).unwrap().into();
        page.entries.iter().map(|entry| section(&entry.key)).collect()
    }
}

fn response_of(answer: Answer) -> v1::QueueResponse {
    let Answer::Queue(response) = answer else { panic!("{answer:?}") };
    response
}

fn ids(tasks: &[v1::TakenTask]) -> Vec<u128> {
    tasks.iter().map(|task| u128::from_str_radix(&task.id, 16).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_backlog_comes_in_order_and_a_late_write_goes_first() {
    let jobs = Jobs::start().await;
    for first in [2_000, 0, 1_000] {
        jobs.write((first..first + 1_000).map(|n| jobs.push_of(10 + n, n.into(), "")).collect())
            .await;
    }
    jobs.push(jobs.now_ms() + 60_000, 9_999).await;
    let mut taken = Vec::new();
    while let tasks @ [_, ..] = &jobs.take(jobs.request(300)).await[..] {
        taken.extend(ids(tasks));
        assert!(join_all(tasks.iter().map(|it| jobs.finish(it))).await.into_iter().all(|it| it));
        if taken.len() == 512 {
            jobs.push(1, 5_000).await;
        }
    }
    assert!(taken.iter().copied().eq((0..512).chain([5_000]).chain(512..3_000)), "{taken:?}");
    assert_eq!(jobs.keys().await, ["due"]);
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_retried_take_gets_the_same_tasks_and_costs_no_attempt() {
    let jobs = Jobs::start().await;
    join_all((1..=3).map(|id| jobs.push(1, id))).await;
    let take = jobs.with_id(jobs.request(2));
    jobs.nodes.net.lose.store(1, Ordering::SeqCst);
    let first = jobs.take(take.clone()).await;
    assert_eq!((ids(&first), first[1].attempt, &first[1].body[..]), (vec![1, 2], 1, &b"2"[..]));
    // A new epoch makes the leader forget the queue, as an election does.
    jobs.nodes.two.add_learner(3).await;
    assert_eq!(jobs.take(take.clone()).await, first);
    assert_eq!(ids(&jobs.take(jobs.request(9)).await), [3]);
    assert!(jobs.finish(&first[0]).await);
    assert_eq!(jobs.take(take).await, first[1..]);
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_outlasts_the_lease_renews_it_even_at_the_last_attempt() {
    for attempts_max in [1, 10] {
        let jobs = Jobs::start().await;
        jobs.push(1, 1).await;
        let request = v1::TakeRequest { lease_ms: 1_000, attempts_max, ..jobs.request(1) };
        let take = jobs.with_id(request.clone());
        let first = jobs.take(take.clone()).await.remove(0);
        sleep(2 * SECOND).await;
        let again = jobs.take(take).await.remove(0);
        assert_eq!((&again.receipt, again.attempt), (&first.receipt, 1));
        assert!(again.lease_end_ms > jobs.now_ms() && jobs.take(request).await.is_empty());
        assert!(jobs.finish(&again).await);
        jobs.nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn many_dead_tasks_share_an_entry() {
    let jobs = Jobs::start().await;
    jobs.write((0..600).map(|id| jobs.push_of(1, id, "")).collect()).await;
    let request = v1::TakeRequest { lease_ms: 1_000, attempts_max: 1, ..jobs.request(256) };
    while !jobs.take(request.clone()).await.is_empty() {}
    sleep(2 * SECOND).await;
    jobs.push(jobs.now_ms(), 600).await;
    jobs.nodes.two.apply_delay_ms.store(10, Ordering::SeqCst);
    let began = Instant::now();
    assert_eq!(ids(&jobs.take(v1::TakeRequest { tasks_max: 1, ..request }).await), [600]);
    assert!(began.elapsed() < SECOND / 2, "{:?}", began.elapsed());
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_of_an_empty_take_gets_no_task() {
    let jobs = Jobs::start().await;
    let take = jobs.with_id(jobs.request(1));
    let open = jobs.call(Kind::Take(v1::TakeRequest { wait_ms: 1, ..take.clone() })).await.unwrap();
    assert!(!open.applied && jobs.take(take.clone()).await.is_empty());
    jobs.push(1, 1).await;
    assert_eq!(jobs.take(take).await, []);
    assert_eq!(jobs.take(jobs.request(1)).await[0].attempt, 1);
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_receipt_outlasts_its_extensions_but_not_another_take() {
    let jobs = Jobs::start().await;
    jobs.push(1, 1).await;
    let take = v1::TakeRequest { lease_ms: 1_000, ..jobs.request(1) };
    let old = jobs.take(take.clone()).await.remove(0);
    jobs.nodes.net.lose.store(1, Ordering::SeqCst);
    assert!(jobs.extend(&old, 2_000).await && jobs.extend(&old, 5_000).await);
    sleep(4 * SECOND).await;
    assert_eq!(jobs.take(take.clone()).await, []);
    sleep(2 * SECOND).await;
    let new = jobs.take(take).await.remove(0);
    assert_eq!(new.attempt, 2);
    assert!(jobs.extend(&new, 5_000).await);
    assert!(!jobs.finish(&old).await && !jobs.extend(&old, 1).await);
    jobs.nodes.net.lose.store(1, Ordering::SeqCst);
    assert!(jobs.finish(&new).await && !jobs.finish(&new).await);
    assert!(jobs.keys().await.is_empty());
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_task_is_dead_after_its_last_attempt_and_so_is_a_value_that_is_no_task() {
    let jobs = Jobs::start().await;
    let mut other = jobs.push_of(1, 1, "");
    let put = v1::PutOperation { value: Bytes::from_static(&[0xff]), ..Default::default() };
    other.kind = Some(v1::operation::Kind::Put(put));
    jobs.write(vec![other, jobs.push_of(2, 2, "")]).await;
    for attempt in [1, 2] {
        let task =
            jobs.take(v1::TakeRequest { attempts_max: 2, ..jobs.request(1) }).await.remove(0);
        assert_eq!((task.attempt, ids(std::slice::from_ref(&task))), (attempt, vec![2]));
        let (queue, receipt) = (jobs.name.clone(), task.receipt);
        let fail = v1::FailRequest { queue, receipt, ..Default::default() };
        assert!(jobs.call(Kind::Fail(fail)).await.unwrap().applied);
        assert_eq!(jobs.take(jobs.request(1)).await, [], "the backoff");
        sleep(SECOND).await;
    }
    assert_eq!(jobs.keys().await, ["dead", "dead"]);
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_buries_no_task_for_a_lease() {
    let jobs = Jobs::start().await;
    let taken_ms = jobs.now_ms() - 9_000;
    let record = v1::TaskRecord { attempts: 1, taken_ms, ..Default::default() };
    let put = v1::PutOperation { value: record.encode_to_vec().into(), ..Default::default() };
    let kind = Some(v1::operation::Kind::Put(put));
    jobs.write(vec![v1::Operation { kind, ..jobs.push_of(taken_ms + 5_000, 1, "") }]).await;
    let take = v1::TakeRequest { attempts_max: 1, lease_ms: 5_000, ..jobs.request(1) };
    for section in ["due", "due", "dead"] {
        assert_eq!(jobs.take(take.clone()).await, []);
        assert_eq!(jobs.keys().await[0], section);
        sleep(3 * SECOND).await;
    }
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_release_restores_the_attempt_once_its_version_is_active() {
    for version in [TASK_RELEASE - 1, TASK_RELEASE] {
        let jobs = Jobs::start_at(version).await;
        jobs.push(1, 1).await;
        let take = v1::TakeRequest { attempts_max: 1, ..jobs.request(1) };
        let (queue, receipt) = (jobs.name.clone(), jobs.take(take.clone()).await.remove(0).receipt);
        let release = v1::FailRequest { queue, receipt, release: true, ..Default::default() };
        let released = jobs.call(Kind::Fail(release)).await;
        match version {
            TASK_RELEASE => assert_eq!(jobs.take(take).await[0].attempt, 1),
            _ => assert_eq!(released.unwrap_err().reason, Reason::Unsupported),
        }
        jobs.nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_push_wakes_one_worker_and_a_delayed_task_wakes_one_on_time() {
    let (jobs, began) = (Jobs::start().await, Instant::now());
    let work = async |node| {
        let is_due = jobs.wait(node, None).await.applied;
        assert!(!is_due || jobs.take(jobs.request(1)).await.len() == 1);
        is_due.then(|| began.elapsed().as_millis() / 100)
    };
    let push = async {
        sleep(3 * SECOND).await;
        jobs.push(jobs.now_ms(), 1).await;
        jobs.push(jobs.now_ms() + 2_500, 2).await;
    };
    let workers = join_all([&jobs.nodes.one, &jobs.nodes.two].repeat(100).into_iter().map(work));
    let mut woken = Vec::from_iter(tokio::join!(workers, push).0.into_iter().flatten());
    woken.sort_unstable();
    assert_eq!(woken, [30, 55]);
    assert!(jobs.nodes.net.forwards.load(Ordering::SeqCst) <= 102, "a wait is forwarded once");
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_wait_of_a_retry_ends_when_the_first_attempt_takes() {
    let jobs = Jobs::start().await;
    let (take, node) = (jobs.with_id(jobs.request(1)), &jobs.nodes.two);
    let first = async {
        assert!(jobs.wait(node, take.request_id).await.applied);
        jobs.take(take.clone()).await
    };
    let retry = async {
        sleep(SECOND).await;
        tokio::join!(jobs.wait(node, take.request_id), jobs.push(1, 1)).0
    };
    let (tasks, retry) = tokio::join!(first, retry);
    assert!(tasks.len() == 1 && retry.served.unwrap().decided_before);
    assert!(jobs.wait(node, take.request_id).await.served.unwrap().decided_before);
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_take_waits_for_the_push_of_a_batch_that_has_committed() {
    let jobs = Jobs::start().await;
    assert_eq!(jobs.take(jobs.request(1)).await, []);
    let push = jobs.push_of(1, 1, "");
    let push = item(std::str::from_utf8(&push.key).unwrap(), push.kind.unwrap(), None);
    let items = vec![add(&key_on(1), 1), v1::CommitItem { keyspace: QUEUES.into(), ..push }];
    stop_at(&jobs.nodes, Failpoint::BatchDecided, batch(items)).await;
    let recover = async {
        sleep(SECOND / 10).await;
        jobs.nodes.clock.advance(4 * SECOND);
    };
    assert_eq!(ids(&tokio::join!(jobs.take(jobs.request(1)), recover).0), [1]);
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn workers_empty_a_full_disk_in_takes_of_bounded_size() {
    let jobs = Jobs::start().await;
    jobs.write((0..40).map(|id| jobs.push_of(1, id, vec![0; BODY_BYTES_MAX])).collect()).await;
    jobs.nodes.two.gate.0.store(true, Ordering::SeqCst);
    for expected in [0..16, 16..32, 32..40] {
        let tasks = jobs.take(jobs.request(256)).await;
        assert_eq!(ids(&tasks), Vec::from_iter(expected));
        assert!(jobs.extend(&tasks[0], 0).await && jobs.finish(&tasks[0]).await);
    }
    jobs.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn mistaken_calls_and_those_before_the_upgrade_are_refused() {
    let jobs = Jobs::start().await;
    let (queue, receipt) = (jobs.name.clone(), "nonsense".into());
    for kind in [
        Kind::Take(v1::TakeRequest { queue: "a/b".into(), ..jobs.request(1) }),
        Kind::Take(v1::TakeRequest { backoff_min_ms: 9, backoff_max_ms: 8, ..jobs.request(1) }),
        Kind::Finish(v1::FinishRequest { queue, receipt, ..Default::default() }),
    ] {
        assert_eq!(jobs.call(kind).await.unwrap_err().reason, Reason::InvalidArgument);
    }
    jobs.nodes.stop().await;
}
