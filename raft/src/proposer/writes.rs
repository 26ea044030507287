//! Queues callers' writes and steps, and waits for their results until their deadline.

use std::iter::once;

use coracle_storage_env::Mutant;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::Proposer;
use super::loads::Load;
use super::queue::{PendingWrite, Queue, QueueItem, WriteReceiver, Written};
use crate::apply::Indexes;
use crate::command::{Action, Change, Command, Operation, RequestId, Step, Write};
use crate::error::GroupError;

/// A caller's wait for an attempt. If it ends without an outcome, also by being dropped, the write
/// is recorded as unanswered.
struct Waiter<'a> {
    proposer: &'a Proposer,
    id: RequestId,
    /// `None` once the attempt has ended.
    receiver: Option<WriteReceiver>,
}

impl Proposer {
    /// Queues a write and waits for its result. When `deadline` passes before it was proposed, it
    /// is not applied; afterwards the outcome is unknown.
    pub(crate) async fn write(
        &self,
        request: Write,
        deadline: Instant,
    ) -> Result<Written, GroupError> {
        let (id, now) = (request.id, Instant::now());
        let load = self.loader.start(&request, &Action::Write);
        let (write, receiver) = pending(request, load, &self.state.indexes(), now, deadline);
        let admits = |queue: &Queue| self.admits(queue, now);
        self.push_if(write.bytes, admits, |queue| queue.add(QueueItem::Write(write)))?;
        self.waiter(id, receiver).result(deadline).await
    }

    /// Like [`Proposer::write`], for a step whose version the clock allows. It expires in the queue
    /// at `propose_by`.
    pub(crate) async fn step(
        &self,
        step: Step,
        propose_by: Instant,
        deadline: Instant,
    ) -> Result<Written, GroupError> {
        let (id, now, is_cleanup) = (step.write.id, Instant::now(), step.action.is_cleanup());
        let indexes = self.state.indexes();
        let old_values = self.old_values_of_step(&step, &indexes);
        let load = self.loader.start(&step.write, &step.action);
        let (mut write, receiver) = pending(step.write, load, &indexes, now, propose_by);
        write.old_values = old_values;
        write.bytes += step.action.weight();
        write.action = step.action;
        // A refused cleanup would keep others waiting, and add to the load.
        let admits = |queue: &Queue| is_cleanup || self.admits(queue, now);
        self.push_if(write.bytes, admits, |queue| queue.add(QueueItem::Write(write)))?;
        self.waiter(id, receiver).result(deadline).await
    }

    /// Like [`Proposer::write`] for each of `requests`. Queues all of them or none, and returns
    /// their results in order.
    pub(crate) async fn write_all(
        &self,
        requests: Vec<Write>,
        deadline: Instant,
    ) -> Vec<Result<Written, GroupError>> {
        let (now, indexes) = (Instant::now(), self.state.indexes());
        let prepare = |request: Write| {
            let (id, load) = (request.id, self.loader.start(&request, &Action::Write));
            let (write, receiver) = pending(request, load, &indexes, now, deadline);
            (write, (id, receiver))
        };
        let (writes, receivers): (Vec<PendingWrite>, Vec<(RequestId, WriteReceiver)>) =
            requests.into_iter().map(prepare).unzip();
        let bytes = writes.iter().map(|write| write.bytes).sum();
        // Under one lock, or the task could propose the first writes alone, and their results
        // would wait for a second entry.
        let add = |queue: &mut Queue| {
            let mut wakes = false;
            for write in writes {
                wakes |= queue.add(QueueItem::Write(write));
            }
            wakes
        };
        if let Err(error) = self.push_if(bytes, |queue| self.admits(queue, now), add) {
            return vec![Err(error); receivers.len()];
        }
        let waiters: Vec<Waiter<'_>> =
            receivers.into_iter().map(|(id, receiver)| self.waiter(id, receiver)).collect();
        let mut results = Vec::with_capacity(waiters.len());
        // The writes of an entry get their replies together, so only its first starts a timer.
        for mut waiter in waiters {
            results.push(waiter.result(deadline).await);
        }
        results
    }

    /// Returns whether an earlier attempt of any of these writes was left without an outcome.
    pub(crate) fn has_unanswered(&self, requests: &[Write]) -> bool {
        let unanswered = self.unanswered.lock();
        requests.iter().any(|request| unanswered.contains(&request.id))
            && !Mutant::ProposesRetriesAgain.enabled()
    }

    /// Waits until an unanswered attempt with this id has ended, if there is one. Fails with an
    /// unknown outcome if it is still pending at `deadline`.
    pub(crate) async fn await_unanswered(
        &self,
        id: RequestId,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        let Some(receiver) = self.unanswered.lock().take(&id) else { return Ok(()) };
        let mut waiter = self.waiter(id, receiver);
        // Its reply is not passed on: a write that reuses the id may have other rights.
        let _ = waiter.result(deadline).await;
        match waiter.receiver {
            Some(_) => Err(GroupError::Unknown("an earlier attempt is still pending".to_owned())),
            None => Ok(()),
        }
    }

    /// Returns whether a new write may join the queue. Writes wait out a split or merge, which
    /// their refusal would not shorten.
    fn admits(&self, queue: &Queue, now: Instant) -> bool {
        queue.admits(now) || self.state.is_busy()
    }

    /// Like [`old_values`], for a step. Those of a prepare are read by its resolve.
    fn old_values_of_step(&self, Step { write, action }: &Step, indexes: &Indexes) -> usize {
        match *action {
            Action::Prepare { .. } => 0,
            Action::Resolve { prepared, .. } if indexes.hashing(write.keyspace).is_some() => {
                let locks = self.state.locks();
                locks.get(write.entity(), prepared).map_or(0, |lock| {
                    lock.keys().filter(|key| indexes.covers(write.keyspace, key)).count()
                })
            }
            _ => once(write).chain(action.carried()).map(|it| old_values(it, indexes)).sum(),
        }
    }

    fn waiter(&self, id: RequestId, receiver: WriteReceiver) -> Waiter<'_> {
        Waiter { proposer: self, id, receiver: Some(receiver) }
    }
}

impl Waiter<'_> {
    async fn result(&mut self, deadline: Instant) -> Result<Written, GroupError> {
        let receiver = self.receiver.as_mut().expect("a result is awaited once");
        let mut received = receiver.try_recv();
        if matches!(received, Err(TryRecvError::Empty)) {
            received = match tokio::time::timeout_at(deadline, &mut *receiver).await {
                Ok(received) => received.map_err(|_| TryRecvError::Closed),
                Err(_) if Mutant::UnknownIsNotApplied.enabled() => return Err(GroupError::Expired),
                Err(_) => {
                    // If no entry can be proposed, as on a full disk, only this reports the write
                    // as not applied.
                    self.proposer.queue.lock().expire(Instant::now());
                    receiver.try_recv()
                }
            };
        }
        let result = match received {
            Ok(result) => result,
            // The task replies to every write that it takes, unless it is dropped with entries in
            // flight.
            Err(TryRecvError::Closed) => Err(GroupError::Unknown("the group stopped".to_owned())),
            Err(TryRecvError::Empty) => {
                return Err(GroupError::Unknown("the deadline passed".to_owned()));
            }
        };
        self.receiver = None;
        if matches!(result, Err(GroupError::Unknown(_))) {
            self.proposer.unanswered.lock().insert(&self.id, None);
        }
        result
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            self.proposer.unanswered.lock().insert(&self.id, Some(receiver));
        }
    }
}

/// Prepares a write for the queue, and returns it with the receiver of its result.
fn pending(
    request: Write,
    load: Load,
    indexes: &Indexes,
    queued: Instant,
    deadline: Instant,
) -> (PendingWrite, WriteReceiver) {
    let (bytes, (sender, receiver)) = (request.weight(), oneshot::channel());
    let (action, old_values) = (Action::Write, old_values(&request, indexes));
    (PendingWrite { request, action, bytes, old_values, load, deadline, queued, sender }, receiver)
}

/// Returns the old values that a write may read for indexes. Those of counters are short, and a
/// touch pays for its own in bytes.
fn old_values(request: &Write, indexes: &Indexes) -> usize {
    if indexes.of_keyspace(request.keyspace).next().is_none() {
        return 0;
    }
    let count = |operation: &Operation| match &operation.change {
        Change::Put { .. } | Change::PutKeepTtl { .. } | Change::Delete => {
            usize::from(indexes.covers(request.keyspace, &operation.key))
        }
        Change::DeleteRange(range) => range.limit as usize,
        _ => 0,
    };
    request.operations.iter().map(count).sum()
}

/// Returns the command for an entry's requests, and the version that its timestamp must exceed.
/// `actions` has the index and action of each step. Without steps, any release can read the entry.
pub(super) fn entry_command(requests: Vec<Write>, actions: Vec<(usize, Action)>) -> (Command, u64) {
    let Some(above) = actions.iter().map(|(_, action)| action.above()).max() else {
        return (Command::Writes(requests), 0);
    };
    let mut steps: Vec<Step> =
        requests.into_iter().map(|write| Step { write, action: Action::Write }).collect();
    for (index, action) in actions {
        steps[index].action = action;
    }
    (Command::Steps(steps), above)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_entry_with_a_step_has_the_format_of_steps() {
        let id = RequestId { client: 1, sequence: 1, created_ms: 1, lowest_unanswered: 1 };
        let write = Write { id, keyspace: 1, position: 5, epoch: 0, operations: Vec::new() };
        let writes = vec![write; 2];
        assert_eq!(entry_command(writes.clone(), Vec::new()), (Command::Writes(writes.clone()), 0));
        let mixed = entry_command(writes, vec![(1, Action::Inquire { deadline: 9 })]);
        assert!(matches!(mixed, (Command::Steps(steps), 9) if steps[0].action == Action::Write));
    }
}
