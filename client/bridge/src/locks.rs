//! Acquires named locks, keeps each until its holder gives it up, and observes elections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::lock::{TTL_DEFAULT, Waiter};
use coracle_client::{Error, ErrorKind, Keyspace, NamedLock, Outcome};
use futures_util::TryStreamExt;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout, timeout_at};

use crate::answer::{Answer, Grant};
use crate::call::Acquire;
use crate::deadline::Deadline;
use crate::failure::Failure;
use crate::kept_lock::KeptLock;
use crate::pending::{Caller, Holding, PendingCalls};

/// Pause of a waiter after a failed attempt, which the client has already retried.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// What keeps a waiter from a lock until its turn comes.
const QUEUED: &str = "earlier callers of this client still wait for it";

/// The result of one attempt: `None` if the lock is held.
type Attempt = Result<Option<(Holding, Grant)>, Error>;

/// Runs [`Kind::Acquire`](crate::Kind::Acquire).
///
/// It does not wait with `NamedLock::acquire`, which hides whether an attempt is in flight. Closing
/// must wait for such an attempt, or its lock would stay until it expires.
pub(crate) async fn acquire(
    caller: Caller<'_>,
    keyspace: Keyspace,
    Acquire { name, ttl, value, waits }: Acquire,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let election = keyspace.election(name.clone()).ttl(ttl.unwrap_or(TTL_DEFAULT));
    let named = election.candidate(value.unwrap_or_default());
    let mut obstacle = "the cluster has not answered".to_owned();
    let acquiring = async {
        let _turn = match waits {
            true => {
                let before = std::mem::replace(&mut obstacle, QUEUED.to_owned());
                let turn = named.turn().await?;
                obstacle = before;
                Some(turn)
            }
            false => None,
        };
        let mut waiter = named.waiter();
        loop {
            let (answer, answered) = oneshot::channel();
            let keeper = caller.calls.keepers.subscribe();
            tokio::spawn(keep(named.clone(), caller.calls.clone(), caller.id, answer, keeper));
            match answered.await.map_err(|_| Failure::closed(Outcome::NotApplied))? {
                Ok(Some((holding, grant))) => {
                    caller.calls.hold(caller.id, holding)?;
                    return Ok(Answer::Acquired(Some(grant)));
                }
                Ok(None) if !waits => return Ok(Answer::Acquired(None)),
                Ok(None) => {
                    obstacle = "it is still held".to_owned();
                    until_free(&mut waiter).await?;
                }
                Err(error) if waits && is_passing(&error) => {
                    obstacle = error.to_string();
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(Failure::from(error)),
            }
        }
    };
    if !deadline.is_explicit {
        return acquiring.await;
    }
    let result = timeout_at(deadline.at, acquiring).await;
    result.unwrap_or_else(|_| {
        let message = format!(
            "the lock \"{}\" was not acquired in time ({obstacle}): allow a longer timeout",
            name.escape_ascii()
        );
        Err(Failure::new(ErrorKind::TimedOut, Outcome::NotApplied, message))
    })
}

/// Runs [`Kind::WaitLost`](crate::Kind::WaitLost).
pub(crate) async fn wait_lost(
    caller: Caller<'_>,
    number: u64,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let Some(kept) = caller.calls.kept_lock(number) else { return Ok(Answer::Lost(true)) };
    match deadline.explicit() {
        Some(limit) => Ok(Answer::Lost(timeout(limit, kept.lock.lost()).await.is_ok())),
        None => {
            kept.lock.lost().await;
            Ok(Answer::Lost(true))
        }
    }
}

/// Runs [`Kind::Release`](crate::Kind::Release).
pub(crate) async fn release(caller: Caller<'_>, number: u64) -> Result<Answer, Failure> {
    let Some(kept) = caller.calls.kept_lock(number) else { return Ok(Answer::Done) };
    let result = kept.release().await;
    caller.calls.give_up(number);
    Ok(Answer::Released(result?))
}

/// Runs [`Kind::Leader`](crate::Kind::Leader).
pub(crate) async fn leader(
    keyspace: Keyspace,
    name: Bytes,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let election = keyspace.election(name);
    deadline.enforce(false, async { Ok(Answer::Leader(election.leader().await?)) }).await
}

/// Runs [`Kind::NextLeader`](crate::Kind::NextLeader).
pub(crate) async fn next_leader(
    keyspace: Keyspace,
    name: Bytes,
    known: Option<Bytes>,
) -> Result<Answer, Failure> {
    let mut values = keyspace.election(name).observe();
    while let Some(value) = values.try_next().await? {
        if value != known {
            return Ok(Answer::Leader(value));
        }
    }
    Err(Failure::closed(Outcome::NotApplied))
}

/// Makes one attempt, and releases its lock once that is given up. Dropping the answer gives it up
/// too. `_keeper` makes a closing client wait for this task.
async fn keep(
    named: NamedLock,
    calls: Arc<PendingCalls>,
    number: u64,
    answer: oneshot::Sender<Attempt>,
    _keeper: watch::Receiver<()>,
) {
    let lock = match named.try_acquire().await {
        Ok(Some(lock)) => lock,
        other => {
            drop(answer.send(other.map(|_| None)));
            return;
        }
    };
    let value = lock.guard().required_value().cloned().unwrap_or_default();
    let grant = Grant { number, token: lock.token(), key: lock.name().clone(), value };
    let kept = Arc::new(KeptLock::new(lock));
    drop(answer.send(Ok(Some((Holding::Lock(kept.clone()), grant)))));
    tokio::select! {
        biased;
        () = kept.given_up() => {}
        () = kept.lock.lost() => {
            // The worker of a dropped handle may have waited only for this lock.
            calls.changed.notify_one();
            kept.given_up().await;
        }
    }
    if let Err(error) = kept.release().await {
        tracing::debug!(%error, "a lock was not released, and is left to expire");
    }
}

/// Waits until the lock is worth another attempt, also through outages.
async fn until_free(waiter: &mut Waiter) -> Result<(), Error> {
    loop {
        match waiter.is_free().await {
            Ok(true) => return Ok(()),
            Err(error) if !is_passing(&error) => return Err(error),
            Ok(false) | Err(_) => {}
        }
    }
}

/// Returns whether a waiter outlasts this error. Unlike a caller's write, an attempt with an
/// unknown outcome may be repeated: the client removes what it may have written.
fn is_passing(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unavailable
            | ErrorKind::Overloaded
            | ErrorKind::TimedOut
            | ErrorKind::RateLimited
            | ErrorKind::RetryWindowPassed
    )
}
