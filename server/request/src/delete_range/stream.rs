//! Runs a [`DeleteRange`] as a task behind a client stream. The task runs a round on demand,
//! releases resources when the reader stalls, and ends after a long stall. A stream that is not
//! polled could not run these timers.

use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_storage_env::Exec;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::DeleteRange;

/// Idle time after which the request ids of open steps are released: longer than any client round
/// trip, far shorter than results are retained.
pub const RELEASE_AFTER: Duration = Duration::from_secs(1);
/// Idle time after which the delete-range ends on this node; its token stays valid. By then it
/// holds only a task and a token, and no working client pauses for a minute.
pub const IDLE_MAX: Duration = Duration::from_secs(60);

type Round = Result<Option<v1::DeleteRangeResponse>, Fault>;

/// The reader's handle to a delete-range. Dropping it stops further steps.
pub struct DeleteStream {
    requests: mpsc::Sender<oneshot::Sender<Round>>,
    may_have_deleted: bool,
    finished: bool,
}

/// Starts the task of a delete-range.
pub fn open(delete: DeleteRange, exec: &dyn Exec) -> DeleteStream {
    let (requests, receiver) = mpsc::channel(1);
    exec.spawn("delete-range", Box::pin(run(delete, receiver)));
    DeleteStream { requests, may_have_deleted: false, finished: false }
}

impl DeleteStream {
    /// Returns the next round's progress; `None` after the last round or an error.
    pub async fn next(&mut self) -> Round {
        if self.finished {
            return Ok(None);
        }
        let (reply, response) = oneshot::channel();
        let round = match self.requests.send(reply).await {
            Ok(()) => response.await.unwrap_or_else(|_| {
                let fault = Fault::new(Reason::Draining, "this node is shutting down");
                Err(fault.with_outcome(Outcome::Unknown))
            }),
            // The task ended between rounds, so the caller has the last round's result.
            Err(_) => {
                let message =
                    "the delete-range stream was idle for too long: resume with its token";
                let fault = Fault::new(Reason::Overloaded, message);
                let outcome = if self.may_have_deleted { Outcome::Unknown } else { fault.outcome };
                Err(fault.with_outcome(outcome))
            }
        };
        self.may_have_deleted |= matches!(&round, Ok(Some(round)) if round.version > 0);
        self.finished = !matches!(&round, Ok(Some(_)));
        round
    }
}

/// Runs rounds on demand until the range is done or the reader is gone.
async fn run(mut delete: DeleteRange, mut receiver: mpsc::Receiver<oneshot::Sender<Round>>) {
    loop {
        let reply = match timeout(RELEASE_AFTER, receiver.recv()).await {
            Ok(reply) => reply,
            Err(_) => {
                delete.release_ids();
                match timeout(IDLE_MAX - RELEASE_AFTER, receiver.recv()).await {
                    Ok(reply) => reply,
                    Err(_) => return,
                }
            }
        };
        let Some(mut reply) = reply else { return };
        let round = tokio::select! {
            round = delete.next_round() => round,
            () = reply.closed() => return,
        };
        let is_last = !matches!(round, Ok(Some(_)));
        // Stop if the result cannot be delivered: the caller never gets this round's token.
        if reply.send(round).is_err() || is_last {
            return;
        }
    }
}
