//! Remembers the writes whose callers left without an outcome, so that a retry can wait for the
//! first attempt. Proposed again, it would need a whole commit, and be just as late.
//!
//! Only such writes are recorded, so the others cost nothing. Forgetting one is safe: apply
//! recognizes its retry.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::queue::WriteReceiver;
use crate::command::RequestId;

/// Recorded writes per group: what four clients have in flight. Beyond it retries are proposed.
const WRITES_MAX: usize = 4_096;
/// Time for which a write is remembered after its attempt ended. Retries come much sooner.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// A group's unanswered writes, by client, sequence and creation time.
#[derive(Default)]
pub(super) struct Unanswered(BTreeMap<(u64, u64, u64), Attempt>);

enum Attempt {
    /// Queued or in flight.
    Pending(WriteReceiver),
    /// Since this time it has ended, or a retry waits for it.
    Left(Instant),
}

impl Unanswered {
    pub(super) fn contains(&self, id: &RequestId) -> bool {
        self.0.contains_key(&key(id))
    }

    /// Records an attempt, with the receiver of its result if it is pending. An earlier attempt
    /// that is pending stays, because it ends first.
    pub(super) fn insert(&mut self, id: &RequestId, pending: Option<WriteReceiver>) {
        let has_room = match self.0.get(&key(id)) {
            Some(attempt) => matches!(attempt, Attempt::Left(_)),
            None => self.0.len() < WRITES_MAX,
        };
        if has_room {
            self.0.insert(key(id), pending.map_or(Attempt::Left(Instant::now()), Attempt::Pending));
        }
    }

    /// Takes the receiver of a pending attempt.
    pub(super) fn take(&mut self, id: &RequestId) -> Option<WriteReceiver> {
        match std::mem::replace(self.0.get_mut(&key(id))?, Attempt::Left(Instant::now())) {
            Attempt::Pending(receiver) => Some(receiver),
            Attempt::Left(_) => None,
        }
    }

    /// Frees the replies that have arrived, and forgets old attempts.
    pub(super) fn prune(&mut self, now: Instant) {
        self.0.retain(|_, attempt| match attempt {
            Attempt::Pending(receiver) => {
                if !matches!(receiver.try_recv(), Err(TryRecvError::Empty)) {
                    *attempt = Attempt::Left(now);
                }
                true
            }
            Attempt::Left(since) => now < *since + KEPT_FOR,
        });
    }
}

fn key(id: &RequestId) -> (u64, u64, u64) {
    (id.client, id.sequence, id.created_ms)
}
