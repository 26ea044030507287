//! Implements the calls of queues for the fake cluster, by the rules of [`coracle_proto::queue`].
//! Each call scans the queue from its start.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::queue::{
    Fate, Receipt, Settlement, Stagger, StoredTask, TAKE_BYTES_MAX, Terms, after, decode,
};
use coracle_proto::queue_keys::{self, NAME_MAX, QueueKey, parse_due};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::queue_request::Kind;

use super::group::{Verdict, reused_id_fault};
use super::model::{KeyLocation, Model, ms_of};
use crate::topology::NodeId;

/// Time that a woken caller has for its take. Then the task wakes another.
const WAKE_AGAIN_MS: u64 = 250;

/// What a queue's leader remembers.
#[derive(Default)]
pub(super) struct QueueMemory {
    stagger: Stagger,
    /// The keys of tasks that have ended a wait, and the time until which they end no other.
    announced: BTreeMap<Bytes, u64>,
}

/// Returns the keyspace of a queue's call.
pub(super) fn keyspace_of(request: &v1::QueueRequest) -> &str {
    let named = match &request.kind {
        Some(Kind::Take(v1::TakeRequest { keyspace, .. }))
        | Some(Kind::Extend(v1::ExtendRequest { keyspace, .. }))
        | Some(Kind::Finish(v1::FinishRequest { keyspace, .. }))
        | Some(Kind::Fail(v1::FailRequest { keyspace, .. }))
        | Some(Kind::Wait(v1::WaitRequest { keyspace, .. })) => keyspace.as_str(),
        None => "",
    };
    if named.is_empty() { QUEUES } else { named }
}

impl Model {
    /// Executes a take, extension, finish or failure received by `receiver`.
    pub(super) fn queue_call(
        &mut self,
        receiver: NodeId,
        mut request: v1::QueueRequest,
    ) -> Result<Answer, Fault> {
        let id = request.request_id_mut().and_then(|id| *id);
        let (queue, id) = (request.queue(), id.as_ref());
        let location = self.locate_queue(keyspace_of(&request), queue, request.route.as_ref())?;
        let (keyspace, node) = (location.keyspace, self.reach_leader(receiver, location.shard)?);
        let stored = match (&request.kind, request.settlement()) {
            (Some(Kind::Take(take)), _) if take.wait_ms == 0 => {
                let terms = Terms::of(take)?;
                self.apply_once(location, id, |model, at| model.take(keyspace, queue, terms, at))?
            }
            (_, Some((receipt, how))) => {
                let receipt = Receipt::decode(receipt)?;
                self.apply_once(location, id, |model, version| {
                    model.settle(keyspace, queue, (receipt, how), version)
                })?
            }
            _ => return Err(Fault::invalid("wait_ms", "a pipeline cannot wait: call Wait")),
        };
        let (applied, receipts) = match stored.verdict {
            Verdict::Taken(receipts) => (true, receipts),
            Verdict::Applied(_) => (true, Vec::new()),
            Verdict::ConditionFailed(_) => (false, Vec::new()),
            _ => return Err(reused_id_fault()),
        };
        let held = receipts.iter().filter_map(|receipt| {
            let task = self.held_task(keyspace, queue, receipt)?;
            Some(receipt.to_task(decode(task.value).ok()?, task.due_ms))
        });
        let (tasks, decided_before) = (held.collect(), stored.is_duplicate);
        let served = v1::Served { decided_before, ..self.served(location, stored.position, node) };
        Ok(Answer::Queue(v1::QueueResponse { tasks, applied, served: Some(served) }))
    }

    /// Locates a queue, if the cluster serves its calls.
    pub(super) fn locate_queue(
        &self,
        keyspace: &str,
        queue: &str,
        route: Option<&v1::Route>,
    ) -> Result<KeyLocation, Fault> {
        self.check_initialized()?;
        queue_keys::check_name("queue", queue, NAME_MAX)?;
        self.locate(
            if keyspace.is_empty() { QUEUES } else { keyspace },
            &queue_keys::prefix(queue),
            route,
        )
    }

    /// Looks for a task that ends a wait, or returns the time until the next look. A caller that
    /// `has_waited` passes over the tasks that have just woken others.
    pub(super) fn announce_task(
        &mut self,
        keyspace: KeyspaceId,
        queue: &str,
        has_waited: bool,
    ) -> Result<(), Duration> {
        let (now_ms, id) = (self.now_ms(), (keyspace, queue.to_owned()));
        let announced = &mut self.queues.entry(id.clone()).or_default().announced;
        announced.retain(|_, until_ms| *until_ms > now_ms);
        let announced = &self.queues[&id].announced;
        let is_news = |task: &StoredTask| !has_waited || !announced.contains_key(&task.key);
        let first = self.tasks(keyspace, queue).find(is_news);
        match first {
            Some(task) if task.due_ms <= now_ms => {
                let memory = self.queues.get_mut(&id).expect("inserted above");
                memory.announced.insert(task.key, now_ms + WAKE_AGAIN_MS);
                Ok(())
            }
            _ => {
                let times = announced.values().copied().chain(first.map(|task| task.due_ms));
                Err(times.min().map_or(Duration::MAX, |ms| Duration::from_millis(ms - now_ms)))
            }
        }
    }

    fn take(&mut self, keyspace: KeyspaceId, queue: &str, terms: Terms, version: u64) -> Verdict {
        let (now_ms, mut bytes) = (ms_of(version), 0);
        let id = (keyspace, queue.to_owned());
        let mut stagger = self.queues.get(&id).map(|it| it.stagger).unwrap_or_default();
        let (mut operations, mut receipts) = (Vec::new(), Vec::new());
        for task in self.tasks(keyspace, queue).take_while(|task| task.due_ms <= now_ms) {
            match terms.judge(&task, now_ms, receipts.is_empty(), &mut stagger) {
                Fate::Moved(moves) => operations.extend(moves),
                Fate::Taken(record) => {
                    let due_ms = after(now_ms, terms.lease_ms);
                    operations.extend(task.relocate(QueueKey::Due(due_ms, task.id), &record));
                    receipts.push(terms.receipt((due_ms, task.id), version, record.attempts));
                    bytes += record.body.len();
                }
            }
            if receipts.len() == terms.tasks_max || bytes >= TAKE_BYTES_MAX {
                break;
            }
        }
        self.queues.entry(id).or_default().stagger = stagger;
        let verdict = self.apply_all(keyspace, &operations, version);
        assert!(matches!(verdict, Verdict::Applied(_)), "no write comes between scan and move");
        Verdict::Taken(receipts)
    }

    fn settle(
        &mut self,
        keyspace: KeyspaceId,
        queue: &str,
        (receipt, how): (Receipt, Settlement),
        version: u64,
    ) -> Verdict {
        let operations = match self.held_task(keyspace, queue, &receipt) {
            Some(task) => receipt.settle(&task, &how, ms_of(version)),
            None => vec![receipt.check(queue)],
        };
        self.apply_all(keyspace, &operations, version)
    }

    fn apply_all(&mut self, keyspace: KeyspaceId, all: &[v1::Operation], version: u64) -> Verdict {
        let parts = Vec::from_iter(all.iter().map(|operation| (keyspace, operation)));
        self.evaluate(&parts, vec![v1::OperationResult::default(); all.len()], version)
    }

    fn held_task(&self, keyspace: KeyspaceId, queue: &str, by: &Receipt) -> Option<StoredTask> {
        let Ok(task) = by.find(queue, |key| {
            let stored = self.lookup(keyspace, key, u64::MAX);
            let live = stored.filter(|stored| !stored.is_absent_at(self.now_version()));
            Ok::<_, !>(live.map(|stored| stored.entry()))
        });
        task
    }

    /// Returns the tasks that are not dead, by due time.
    fn tasks(&self, keyspace: KeyspaceId, queue: &str) -> impl Iterator<Item = StoredTask> {
        let bound = |rest: &str| (keyspace, Bytes::from(format!("{queue}/due{rest}")));
        self.keys.range(bound("/")..bound("0")).filter_map(|((_, key), versions)| {
            let stored = versions.last().filter(|it| !it.is_absent_at(self.now_version()))?;
            let ((due_ms, id), value) = (parse_due(key)?, stored.value.clone()?);
            Some(StoredTask { key: key.clone(), due_ms, id, version: stored.version, value })
        })
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::FakeCluster;

    async fn cluster_with_queue() -> (FakeCluster, crate::Queue) {
        let fake = FakeCluster::start();
        let queue = fake.client().await.queue("q");
        queue.create().await.unwrap();
        (fake, queue)
    }

    fn take(fake: &FakeCluster, sequence: u64, birth: u64) -> Result<Vec<v1::TakenTask>, Fault> {
        let request_id = Some(v1::RequestId { client: 7, sequence, birth, ..Default::default() });
        let take = v1::TakeRequest { queue: "q".to_owned(), request_id, ..Default::default() };
        let request = v1::QueueRequest { route: None, kind: Some(Kind::Take(take)) };
        match fake.state.lock().model.queue_call(NodeId(1), request)? {
            Answer::Queue(response) => Ok(response.tasks),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_take_gets_its_first_result() {
        let (fake, queue) = cluster_with_queue().await;
        let birth = fake.now_ms();
        assert_eq!(take(&fake, 1, birth), Ok(Vec::new()));
        for body in ["a", "b"] {
            queue.push(body).await.unwrap();
        }
        assert_eq!(take(&fake, 1, birth), Ok(Vec::new()));
        let tasks = take(&fake, 2, birth).unwrap();
        assert_eq!((tasks.len(), take(&fake, 2, birth)), (1, Ok(tasks)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_ends_one_wait_at_a_time() {
        let (fake, queue) = cluster_with_queue().await;
        let hour = Duration::from_secs(3600);
        queue.push_after("a", hour).await.unwrap();
        let advancing = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            fake.advance(hour);
        };
        let wait = || queue.wait(Duration::from_millis(WAKE_AGAIN_MS));
        let (first, second, ()) = tokio::join!(wait(), wait(), advancing);
        assert_ne!(first.unwrap(), second.unwrap());
    }
}
