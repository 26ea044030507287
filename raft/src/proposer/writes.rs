//! Queues callers' writes, and waits for their results until their deadline.

use coracle_storage::Mutant;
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
        let receiver = self.queue_write(request, Instant::now(), deadline)?;
        self.wait_written(receiver, deadline).await
    }

    /// Like [`Proposer::write`] for each of `requests`. Returns their results in order.
    pub(crate) async fn write_all(
        &self,
        requests: Vec<Write>,
        deadline: Instant,
    ) -> Vec<Result<Written, GroupError>> {
        let now = Instant::now();
        let queued: Vec<_> =
            requests.into_iter().map(|request| self.queue_write(request, now, deadline)).collect();
        let mut results = Vec::with_capacity(queued.len());
        // The writes of an entry get their replies together, so only its first starts a timer.
        for receiver in queued {
            results.push(match receiver {
                Ok(receiver) => self.wait_written(receiver, deadline).await,
                Err(error) => Err(error),
            });
        }
        results
    }

    fn queue_write(
        &self,
        request: Write,
        queued: Instant,
        deadline: Instant,
    ) -> Result<WriteReceiver, GroupError> {
        let bytes = request.weight();
        let (sender, receiver) = oneshot::channel();
        let pending = PendingWrite { request, bytes, deadline, queued, sender };
        self.push(bytes, |queue| queue.add(QueueItem::Write(pending)))?;
        Ok(receiver)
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
