//! Serves a take on the queue's leader, and the retry of one.
//!
//! A take does not wait for a task, because it could give one to a worker that has left, and would
//! hold back its client's watermark. An empty take stores its result, or a late copy would take a
//! task for nobody.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use coracle_proto::queue::{Fate, Settlement, StoredTask, TAKE_BYTES_MAX, TAKE_TASKS_MAX, Terms};
use coracle_proto::queue_keys::{self, QueueKey};
use coracle_proto::{queue, v1};
use coracle_raft::command::RequestId;
use coracle_storage_env::Mutant;
use prost::Message;

use super::line::Claim;
use super::{Attempt, Get, Noted};
use crate::call::error::{ServeError, locked};
use crate::call::response;

/// Time after a take for which its retry is awaited after an outage: that for which a shard keeps
/// the take's result.
const RETRY_AWAITED_MS: u64 = 600_000;

/// The oldest due tasks.
struct Gathered {
    /// Those that the worker may have, with their new records.
    tasks: Vec<(StoredTask, v1::TaskRecord)>,
    claim: Claim,
    /// The operations that move the others out of the way.
    moves: Vec<v1::Operation>,
    moved: Claim,
}

impl Attempt<'_> {
    pub(super) async fn take(
        &mut self,
        id: RequestId,
        terms: Terms,
        may_repeat: bool,
    ) -> Result<v1::QueueResponse, ServeError> {
        loop {
            // The batch behind a lock may be acknowledged, and may push.
            let was_locked = self.group.locks().on(self.entity).any(|lock| lock.is_write());
            let Gathered { tasks, mut claim, moves, mut moved } = self.gather(&terms).await?;
            // A late retry must not bury its own tasks. Otherwise its entry finds the result.
            if (!moves.is_empty() || (tasks.is_empty() && may_repeat))
                && let Some(noted) = self.earlier_result(id).await?
            {
                return self.take_again(noted, terms).await;
            }
            if !moves.is_empty() && self.write_aside(&moves).await? {
                moved.keys.clear();
            }
            drop(moved);
            match tasks.is_empty() {
                true if !moves.is_empty() => continue,
                true if was_locked => return Err(locked(self.group.shard(), self.entity).into()),
                true if may_repeat => return Ok(self.response(false)),
                _ => {}
            }
            let due_ms = queue::after(self.now_ms()?, terms.lease_ms);
            let (mut operations, mut note) = (Vec::new(), due_ms.to_be_bytes().to_vec());
            for (task, record) in &tasks {
                operations.extend(task.relocate(QueueKey::Due(due_ms, task.id), record));
                note.put_u128(task.id);
            }
            claim.take = Some(id);
            let Some(noted) = self.write(id, &operations, note.into()).await? else { continue };
            if noted.served.decided_before {
                return self.take_again(noted, terms).await;
            }
            claim.keys.clear();
            let taken = |(task, record): (StoredTask, v1::TaskRecord)| {
                let receipt = terms.receipt((due_ms, task.id), noted.version, record.attempts);
                receipt.to_task(record, due_ms)
            };
            let tasks = tasks.into_iter().map(taken).collect();
            return Ok(v1::QueueResponse { tasks, applied: true, served: Some(noted.served) });
        }
    }

    /// Claims due tasks until the take has enough, or one entry is full.
    async fn gather(&self, terms: &Terms) -> Result<Gathered, ServeError> {
        let line = self.line()?;
        let [mut claim, mut moved] = [(); 2].map(|()| Claim::new(line.clone()));
        let (mut tasks, mut moves, mut bytes) = (Vec::new(), Vec::new(), 0);
        // A scan can put a claimed key into the head again.
        let mut seen = BTreeSet::new();
        while tasks.len() < terms.tasks_max
            && moved.keys.len() < TAKE_TASKS_MAX
            && bytes < TAKE_BYTES_MAX
        {
            let now_ms = self.now_ms()?;
            let count = (terms.tasks_max - tasks.len()).min(TAKE_TASKS_MAX - moved.keys.len());
            let mut found = line.claim(count, now_ms, self.deadline).await?;
            if found.keys.is_empty() {
                break;
            }
            let (keys, room) = (found.keys.clone(), TAKE_BYTES_MAX - bytes);
            let stored = self.read(move |get| read_tasks(&keys, room, get)).await?;
            found.keys.drain(..stored.len());
            for task in stored.into_iter().flatten().filter(|it| seen.insert(it.key.clone())) {
                bytes += task.value.len();
                let since_ms = line.serves_since_ms(self.now_ms()?);
                let fate = match reprieve_ms(terms, &task, now_ms, since_ms) {
                    Some(lease_ms) => Fate::Moved(self.prolong(terms, &task, lease_ms).await?),
                    None => line.judge(terms, &task, now_ms, tasks.is_empty()),
                };
                match fate {
                    Fate::Taken(record) => {
                        claim.keys.push(task.key.clone());
                        tasks.push((task, record));
                    }
                    Fate::Moved(operations) => {
                        moved.keys.push(task.key);
                        moves.extend(operations);
                    }
                }
            }
        }
        Ok(Gathered { tasks, claim, moves, moved })
    }

    /// Returns the operations that extend a task's lease for its holder, whose receipt stays valid.
    async fn prolong(
        &self,
        terms: &Terms,
        task: &StoredTask,
        lease_ms: u64,
    ) -> Result<Vec<v1::Operation>, ServeError> {
        let key = QueueKey::Lease(task.id).encode(self.queue);
        let lease = self.read(move |get| get(&key)).await?.filter(|it| it.version == task.version);
        let lease = lease.and_then(|it| v1::LeaseRecord::decode(it.value).ok());
        let version = lease.map_or(task.version, |it| it.taken_version);
        let receipt = terms.receipt((task.due_ms, task.id), version, 1);
        Ok(receipt.settle(task, &Settlement::Extend(lease_ms), self.now_ms()?))
    }

    /// Returns the tasks that an earlier attempt of a take has got, and that it still holds. Renews
    /// the leases of which half has passed meanwhile.
    async fn take_again(
        &mut self,
        Noted { version, mut note, served }: Noted,
        terms: Terms,
    ) -> Result<v1::QueueResponse, ServeError> {
        let due_ms = note.try_get_u64().map_err(|_| response::reused_id())?;
        let ids = Vec::from_iter(std::iter::from_fn(|| note.try_get_u128().ok()));
        let receipt = move |id, attempt| terms.receipt((due_ms, id), version, attempt);
        loop {
            let (ids, queue) = (ids.clone(), self.queue.to_owned());
            let find = move |get: Get<'_>| -> Result<Vec<_>, ServeError> {
                ids.iter().filter_map(|id| receipt(*id, 1).find(&queue, get).transpose()).collect()
            };
            let (held, now_ms) = (self.read(find).await?, self.now_ms()?);
            let (mut tasks, mut renewals) = (Vec::new(), Vec::new());
            for task in held.iter().filter(|_| !Mutant::ForgetsTakenTasks.enabled()) {
                let Ok(record) = queue::decode(task.value.clone()) else { continue };
                let (receipt, mut end_ms) = (receipt(task.id, record.attempts), task.due_ms);
                if end_ms.saturating_sub(now_ms) <= terms.lease_ms / 2 {
                    renewals.extend(receipt.settle(
                        task,
                        &Settlement::Extend(terms.lease_ms),
                        now_ms,
                    ));
                    end_ms = queue::after(now_ms, terms.lease_ms);
                }
                tasks.push(receipt.to_task(record, end_ms));
            }
            if renewals.is_empty() || self.write_aside(&renewals).await? {
                return Ok(v1::QueueResponse { tasks, applied: true, served: Some(served) });
            }
        }
    }
}

/// Returns the time for which a task whose last lease has run out is not yet buried. Its take may
/// have committed only at `since_ms`, when an outage ended, so its worker gets a lease to fetch it.
fn reprieve_ms(terms: &Terms, task: &StoredTask, now_ms: u64, since_ms: u64) -> Option<u64> {
    let left_ms = queue::after(since_ms, terms.lease_ms).saturating_sub(now_ms);
    if left_ms == 0 {
        return None;
    }
    let v1::TaskRecord { attempts, taken_ms, .. } = queue::decode(task.value.clone()).ok()?;
    let is_awaited = (now_ms.saturating_sub(RETRY_AWAITED_MS).max(1)..since_ms).contains(&taken_ms);
    (is_awaited && terms.is_used_up(attempts)).then_some(left_ms)
}

/// Reads the first of `keys`, until their values have filled `room`.
fn read_tasks(
    keys: &[Bytes],
    mut room: usize,
    get: Get<'_>,
) -> Result<Vec<Option<StoredTask>>, ServeError> {
    let mut tasks = Vec::with_capacity(keys.len());
    for key in keys {
        let task = get(key)?.zip(queue_keys::parse_due(key)).map(|(entry, (due_ms, id))| {
            StoredTask { key: key.clone(), due_ms, id, version: entry.version, value: entry.value }
        });
        room = room.saturating_sub(task.as_ref().map_or(0, |task| task.value.len()));
        tasks.push(task);
        if room == 0 {
            break;
        }
    }
    Ok(tasks)
}
