//! Provides named locks that renew themselves and have fencing tokens. `claim` writes one holder's
//! key, and `key_watch` wakes those who wait. `docs/transactions.md` has the guarantees.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};

use crate::answer::{BatchOutcome, Version};
use crate::client::{Client, Keyspace};
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::request::{Batch, CallContext, Operation};

mod claim;
mod key_watch;

use claim::Claim;
pub(crate) use claim::payload_of;
#[doc(hidden)]
pub use key_watch::Waiter;
pub(crate) use key_watch::{KeyWatch, is_passing};

/// The TTL of an election, and a good one for most locks: it outlasts several failovers.
pub const TTL_DEFAULT: Duration = Duration::from_secs(30);

/// The shortest TTL. A holder gives up 2 s early to allow for wrong clocks, and the rest must
/// outlast a failover. A shorter one fails with `InvalidArgument`.
pub const TTL_MIN: Duration = Duration::from_secs(5);

/// A named lock, which nobody need hold yet. Cheap to clone.
///
/// A release wakes one waiter. Clients are woken in the order of their arrival, and the waiters of
/// one client take turns. That order is no guarantee: any caller may take a free lock.
/// Dropping the future of an acquisition is safe: if it has taken the lock, the client releases it.
#[derive(Clone)]
#[must_use = "call acquire, try_acquire or acquire_within"]
pub struct NamedLock {
    pub(crate) context: CallContext,
    pub(crate) key: Bytes,
    pub(crate) ttl: Duration,
    /// What an election's observers see.
    pub(crate) payload: Bytes,
}

/// An acquired lock. The client renews it until it is released, dropped or lost.
///
/// Write through it, and end the work with [`Lock::release`], which fails if it was lost. Dropping
/// it releases it in the background. A loss is also logged as a warning, through `tracing`.
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    claim: Arc<Claim>,
    token: Version,
}

impl Client {
    /// See [`Keyspace::lock`].
    pub fn lock(&self, name: impl Into<Bytes>, ttl: Duration) -> NamedLock {
        self.default.lock(name, ttl)
    }
}

impl Keyspace {
    /// Names a lock, which is the key `name` of this keyspace. If its holder dies, it is free after
    /// `ttl`, which must be at least [`TTL_MIN`].
    pub fn lock(&self, name: impl Into<Bytes>, ttl: Duration) -> NamedLock {
        let context = self.linearizable_context();
        NamedLock { context, key: name.into(), ttl, payload: Bytes::new() }
    }
}

impl NamedLock {
    /// Waits for the lock without a limit, also through outages of the cluster.
    pub async fn acquire(&self) -> Result<Lock, Error> {
        loop {
            if let Some(lock) = self.acquire_within(TIMEOUT_MAX).await? {
                return Ok(lock);
            }
        }
    }

    /// Takes the lock if it is free. Returns `None` if it is held.
    pub async fn try_acquire(&self) -> Result<Option<Lock>, Error> {
        self.check_ttl()?;
        Claim::acquire(self).await
    }

    /// Waits for the lock for at most `wait`, but always completes one attempt. Returns `None` if
    /// it is still held then, or the last error if the cluster is failing.
    pub async fn acquire_within(&self, wait: Duration) -> Result<Option<Lock>, Error> {
        let deadline = Instant::now() + wait.min(TIMEOUT_MAX);
        let is_open = |last: &Result<Option<Lock>, Error>| match last {
            Ok(lock) => lock.is_none(),
            Err(error) => is_passing(error),
        };
        // The first attempt is never cut short, so it begins in time even without the turn.
        let spare = wait.saturating_sub(self.context.driver.operation_timeout());
        let mut queued = pin!(self.turn());
        let mut turn = timeout(spare.min(self.ttl), &mut queued).await.ok().transpose()?;
        let mut last = self.try_acquire().await;
        let mut waiter = self.waiter();
        while is_open(&last) && Instant::now() < deadline {
            let attempt = async {
                if turn.is_none() {
                    // A waiter ahead may no longer be polled, so read once per TTL out of turn.
                    turn = timeout(self.ttl, &mut queued).await.ok().transpose()?;
                    waiter = self.waiter();
                }
                if waiter.is_free().await? { self.try_acquire().await } else { Ok(None) }
            };
            match timeout_at(deadline, attempt).await {
                Ok(result) => last = result,
                Err(_) => break,
            }
        }
        last
    }

    /// Waits until this client's earlier waiters have the lock or have left. Later ones then wait
    /// until the result is dropped. For callers with their own loop of attempts. Not a stable API.
    #[doc(hidden)]
    pub async fn turn(&self) -> Result<impl Send + use<>, Error> {
        self.check_ttl()?;
        let place = (self.context.keyspace.clone(), self.key.clone());
        Ok(self.context.driver.lock_turns.take(vec![place]).await)
    }

    /// Returns a waiter, which joins those of other clients once it has to wait. For callers with
    /// their own loop of attempts. Not a stable API.
    #[doc(hidden)]
    pub fn waiter(&self) -> Waiter {
        Waiter::new(self.context.clone(), self.key.clone())
    }

    fn check_ttl(&self) -> Result<(), Error> {
        if self.ttl < TTL_MIN {
            return Err(Error::invalid(format!(
                "the ttl of a lock is {:?}, must be at least {TTL_MIN:?}",
                self.ttl
            )));
        }
        Ok(())
    }
}

impl Lock {
    /// Returns the lock's name, which is its key.
    pub fn name(&self) -> &Bytes {
        &self.claim.key
    }

    /// Returns the fencing token: the version of the write that acquired the lock. Renewals keep
    /// it, and every later holder gets a higher one. A resource outside Coracle must refuse tokens
    /// below the highest that it has seen.
    pub fn token(&self) -> Version {
        self.token
    }

    /// Returns a check for a batch or transaction in any keyspace. It fails once the lock has
    /// expired, been released or changed hands, whatever the clocks show.
    pub fn guard(&self) -> Operation {
        let check = Operation::check(self.claim.key.clone()).if_value(self.claim.value.clone());
        check.keyspace(&*self.claim.context.keyspace)
    }

    /// Writes a key of the lock's keyspace, without a TTL. See [`Lock::batch`] for the guard.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.batch([Operation::put(key, value)]).await.map(drop)
    }

    /// Deletes a key of the lock's keyspace. See [`Lock::batch`] for the guard.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<(), Error> {
        self.batch([Operation::delete(key)]).await.map(drop)
    }

    /// Applies a batch together with [`Lock::guard`]. Once the lock has passed on, it writes nothing
    /// and fails with [`ErrorKind::ConditionFailed`]. The caller's own conditions cause no error.
    pub async fn batch(
        &self,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Result<BatchOutcome, Error> {
        let operations = operations.into_iter().chain([self.guard()]);
        let batch = Batch::new(self.claim.context.clone(), operations);
        let mut outcome = batch.await?;
        if outcome.results.pop().is_some_and(|guard| guard.condition_failed) {
            return Err(self.loss("is no longer held, so nothing was written: acquire it again"));
        }
        Ok(outcome)
    }

    /// Returns whether the lock is still held, without asking the cluster. It turns false for good
    /// on release, when a renewal is refused, when the client is closed, and 99 % of the TTL less
    /// 2 s after the last successful renewal was first sent.
    pub fn is_held(&self) -> bool {
        !self.claim.remaining().is_zero()
    }

    /// Completes when [`Lock::is_held`] turns false. The future may outlive the lock.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.claim.ended.clone().cancelled_owned()
    }

    /// Releases the lock. Fails with [`ErrorKind::ConditionFailed`] if it was lost, and returns
    /// false if it had been released. After an error the lock is no longer renewed, and is free
    /// after its TTL at the latest.
    pub async fn release(&self) -> Result<bool, Error> {
        let is_first = !self.claim.is_releasing.swap(true, Ordering::Relaxed);
        let was_held = self.is_held();
        let released = self.claim.release().await;
        if is_first && (!was_held || matches!(released, Ok(false))) {
            return Err(self.loss(
                "was lost before its release, so another holder may have had it: check what the \
                 work did meanwhile, and write through the lock, as with Lock::put",
            ));
        }
        released
    }

    fn loss(&self, text: &str) -> Error {
        let message = format!("the lock \"{}\" {text}", self.name().escape_ascii());
        Error::unsent(ErrorKind::ConditionFailed, message)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.claim.end();
        self.claim.dropped.cancel();
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Lock")
            .field("name", self.name())
            .field("token", &self.token)
            .field("is_held", &self.is_held())
            .finish()
    }
}
