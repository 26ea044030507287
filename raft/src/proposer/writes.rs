//! Queues callers' writes, and waits for their results until their deadline.

use coracle_storage_env::Mutant;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Proposer;
use super::queue::{PendingWrite, QueueItem, Written};
use crate::command::Write;
use crate::error::GroupError;

type WriteReceiver = oneshot::Receiver<Result<Written, GroupError>>;

impl Proposer {
    /// Queues a write and waits for its result. When `deadline` passes before it was proposed, it
    /// is not applied; afterwards the outcome is unknown.
    pub(crate) async fn write(
        &self,
        request: Write,
        deadline: Instant,
    ) -> Result<Written, GroupError> {
        let (write, receiver) = pending(request, Instant::now(), deadline);
        self.push(write.bytes, |queue| queue.add(QueueItem::Write(write)))?;
        self.wait_written(receiver, deadline).await
    }

    /// Like [`Proposer::write`] for each of `requests`. Queues all of them or none, and returns
    /// their results in order.
    pub(crate) async fn write_all(
        &self,
        requests: Vec<Write>,
        deadline: Instant,
    ) -> Vec<Result<Written, GroupError>> {
        let now = Instant::now();
        let (writes, receivers): (Vec<PendingWrite>, Vec<WriteReceiver>) =
            requests.into_iter().map(|request| pending(request, now, deadline)).unzip();
        let bytes = writes.iter().map(|write| write.bytes).sum();
        // Under one lock, or the task could propose the first writes alone, and their results
        // would wait for a second entry.
        let queued = self.push(bytes, |queue| {
            let mut wakes = false;
            for write in writes {
                wakes |= queue.add(QueueItem::Write(write));
            }
            wakes
        });
        if let Err(error) = queued {
            return vec![Err(error); receivers.len()];
        }
        let mut results = Vec::with_capacity(receivers.len());
        // The writes of an entry get their replies together, so only its first starts a timer.
        for receiver in receivers {
            results.push(self.wait_written(receiver, deadline).await);
        }
        results
    }

    async fn wait_written(
        &self,
        mut receiver: WriteReceiver,
        deadline: Instant,
    ) -> Result<Written, GroupError> {
        // The task replies to every write that it takes, unless it is dropped with entries in
        // flight.
        let stopped = || Err(GroupError::Unknown("the group stopped".to_owned()));
        match receiver.try_recv() {
            Ok(result) => return result,
            Err(oneshot::error::TryRecvError::Closed) => return stopped(),
            Err(oneshot::error::TryRecvError::Empty) => {}
        }
        match tokio::time::timeout_at(deadline, &mut receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => stopped(),
            Err(_) if Mutant::UnknownIsNotApplied.enabled() => Err(GroupError::Expired),
            Err(_) => {
                // If no entry can be proposed, as on a full disk, only this reports the write as
                // not applied.
                self.queue.lock().expire(Instant::now());
                let unknown = || Err(GroupError::Unknown("the deadline passed".to_owned()));
                receiver.try_recv().unwrap_or_else(|_| unknown())
            }
        }
    }
}

/// Prepares a write for the queue, and returns it with the receiver of its result.
fn pending(request: Write, queued: Instant, deadline: Instant) -> (PendingWrite, WriteReceiver) {
    let (bytes, (sender, receiver)) = (request.weight(), oneshot::channel());
    (PendingWrite { request, bytes, deadline, queued, sender }, receiver)
}
