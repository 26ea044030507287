//! Defines the calls on one key that travel as a batch: a touch, a put that keeps the TTL, a write
//! that returns the replaced entry, and an increment with bounds.

use std::ops::RangeBounds;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_proto::v1::condition::Kind as Condition;

use super::{Batch, CallContext, Delete, Increment, Operation, Pending, Put, When, ttl_ms};
use crate::answer::{BatchOutcome, Cas, Counter, Entry, Version, Written};
use crate::error::Error;
use crate::queue::store::time_ms;

/// Result of [`Put::replaced`] and [`Delete::replaced`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Replaced {
    /// The write; `None` if its condition failed and nothing was changed.
    pub written: Option<Written>,
    /// The key's entry before the call; `None` if it was absent or expired.
    pub previous: Option<Entry>,
}

/// Result of [`Increment::try_within`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Counted {
    /// The sum and its write; `None` if the sum was out of bounds and nothing was changed.
    pub counter: Option<Counter>,
    /// The key's expiry in milliseconds since 1970; `None` if it has none. See
    /// [`Batch::with_expiries`] for when a node does not tell.
    pub expires_at_ms: Option<u64>,
}

/// Builder of a touch. Awaiting it yields `Option<Written>`: `None` if the key is absent.
#[must_use = "a call does nothing unless awaited"]
pub struct Touch {
    context: CallContext,
    operation: Operation,
    ttl: Option<Duration>,
}

impl Touch {
    pub(crate) fn new(context: CallContext, key: Bytes, ttl: Option<Duration>) -> Touch {
        Touch { context, operation: Operation::touch(key, ttl), ttl }
    }

    /// Sets the expiry of a touch whose TTL is `None`. See [`Put::expires_at_ms`].
    pub fn expires_at_ms(self, at: impl Into<Option<u64>>) -> Touch {
        Touch { operation: self.operation.expires_at_ms(at), ..self }
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Touch {
        self.context.timeout = Some(timeout);
        self
    }
}

impl IntoFuture for Touch {
    type Output = Result<Option<Written>, Error>;
    type IntoFuture = Pending<Option<Written>>;

    fn into_future(self) -> Pending<Option<Written>> {
        Box::pin(async move {
            // Reports a zero TTL as such, not as a broken limit.
            ttl_ms(self.ttl)?;
            Ok(written(&Batch::new(self.context, [self.operation]).send().await?))
        })
    }
}

impl<C> Put<C> {
    /// Keeps the expiry of a key that exists, or leaves it without one. [`Put::ttl`] and
    /// [`Put::expires_at_ms`] then apply only to a key that was absent or expired.
    pub fn keep_ttl(mut self) -> Put<C> {
        self.keeps_ttl = true;
        self
    }

    pub(super) async fn send_as_batch(self, condition: Option<Condition>) -> Result<Cas, Error> {
        let (context, put) = self.into_operation(condition)?;
        let outcome = Batch::new(context, [put]).send().await?;
        Ok(match written(&outcome) {
            Some(written) => Cas::Applied(written),
            None => Cas::Mismatch { current: entry(&outcome, 0)?, served: outcome.served },
        })
    }

    fn into_operation(
        self,
        condition: Option<Condition>,
    ) -> Result<(CallContext, Operation), Error> {
        let (ttl_ms, expires_at_ms) = (ttl_ms(self.ttl)?, self.expires_at_ms);
        let put = v1::PutOperation { value: self.value, ttl_ms, expires_at_ms };
        let kind = match self.keeps_ttl {
            true => v1::operation::Kind::PutKeepTtl(put),
            false => v1::operation::Kind::Put(put),
        };
        Ok((self.context, with_condition(Operation::of(self.key, kind), condition)))
    }
}

impl Put {
    /// Writes, and returns the entry that the write replaced. It needs the right to read the key.
    ///
    /// A retry returns the same entry. If it comes after the write has left the keyspace's history,
    /// the call fails with [`ErrorKind::VersionGone`](crate::ErrorKind::VersionGone), and
    /// [`Error::outcome`] tells whether it was applied.
    pub async fn replaced(self) -> Result<Replaced, Error> {
        let (context, put) = self.into_operation(None)?;
        replace(context, put).await
    }
}

impl Put<When> {
    /// Like the unconditional `replaced`. If the condition fails, it returns the current entry.
    pub async fn replaced(self) -> Result<Replaced, Error> {
        let condition = self.condition.0.clone();
        let (context, put) = self.into_operation(Some(condition))?;
        replace(context, put).await
    }
}

impl Delete {
    /// Deletes, and returns the deleted entry. Of several concurrent calls, only one gets it. See
    /// [`Put::replaced`] for retries.
    pub async fn replaced(self) -> Result<Replaced, Error> {
        replace(self.context, Operation::delete(self.key)).await
    }
}

impl Delete<When> {
    /// Like the unconditional `replaced`. If the condition fails, it returns the current entry.
    pub async fn replaced(self) -> Result<Replaced, Error> {
        let delete = with_condition(Operation::delete(self.key), Some(self.condition.0));
        replace(self.context, delete).await
    }
}

impl Increment {
    /// Adds only if the sum is within `bounds`, such as `0..` or `..=100`. Otherwise it changes
    /// nothing and returns `None`. The counter keeps its TTL.
    pub fn within(self, bounds: impl RangeBounds<i64>) -> Pending<Option<Counter>> {
        let counted = self.add_within(bounds);
        Box::pin(async move { Ok(counted.await?.0.counter) })
    }

    /// Like [`Increment::within`], and returns the key's expiry whether it adds or not, so that a
    /// rate limiter takes one call. The bounds `..` allow any sum.
    ///
    /// A counter that exists without an expiry gets the [`Increment::ttl`] or
    /// [`Increment::expires_at_ms`] too, by a second write. So a limit ends even if something else
    /// has created its key.
    pub fn try_within(self, bounds: impl RangeBounds<i64>) -> Pending<Counted> {
        let (context, key, ttl) = (self.context.clone(), self.operation.wire.key.clone(), self.ttl);
        let at = self.expires_at_ms;
        let adding = self.add_within(bounds);
        Box::pin(async move {
            let (mut counted, version) = adding.await?;
            let lacks_expiry = counted.expires_at_ms.is_none() && (ttl.is_some() || at.is_some());
            if let Some(version) = version.filter(|_| lacks_expiry) {
                counted.expires_at_ms = expire(context, key, version, (ttl, at)).await;
            }
            Ok(counted)
        })
    }

    /// Also returns the version that the key has afterwards, unless it is absent.
    fn add_within(self, bounds: impl RangeBounds<i64>) -> Pending<(Counted, Option<Version>)> {
        let Increment { context, operation, ttl, .. } = self;
        let operation = operation.within(bounds);
        Box::pin(async move {
            ttl_ms(ttl)?;
            let (outcome, expiries) = Batch::new(context, [operation]).with_expiries().await?;
            let result = outcome.results.first().ok_or_else(|| Error::wrong_response(true))?;
            let counter =
                written(&outcome).map(|written| Counter { value: result.counter, written });
            let refused = result.current.as_ref();
            let expires_at_ms = expiries[0].or(refused.and_then(|entry| entry.expires_at_ms));
            let version = outcome.applied.or(refused.map(|entry| entry.version));
            Ok((Counted { counter, expires_at_ms }, version))
        })
    }
}

/// Gives a TTL or an expiry to a key that still has this version, and returns its expiry. A failure
/// is no error, because the increment has been decided, and the next one tries again.
async fn expire(
    context: CallContext,
    key: Bytes,
    version: Version,
    (ttl, at): (Option<Duration>, Option<u64>),
) -> Option<u64> {
    let touch = Operation::touch(key, ttl).expires_at_ms(at).if_version(version);
    let outcome = Batch::new(context, [touch]).send().await.ok()?;
    match outcome.applied {
        Some(version) => Some(at.unwrap_or(time_ms(version) + ttl_ms(ttl).ok()?)),
        None => outcome.results.first()?.current.as_ref()?.expires_at_ms,
    }
}

fn with_condition(mut operation: Operation, condition: Option<Condition>) -> Operation {
    operation.wire.condition = condition.map(|kind| v1::Condition { kind: Some(kind) });
    operation
}

async fn replace(context: CallContext, write: Operation) -> Result<Replaced, Error> {
    let get = Operation::get(write.wire.key.clone());
    let outcome = Batch::new(context, [get, write]).send().await?;
    let written = written(&outcome);
    Ok(Replaced { written, previous: entry(&outcome, usize::from(written.is_none()))? })
}

fn written(outcome: &BatchOutcome) -> Option<Written> {
    outcome.applied.map(|version| Written { version, served: outcome.served })
}

/// Returns the entry in an operation's result. Fails if its value is gone, because an empty value
/// would be mistaken for the real one.
fn entry(outcome: &BatchOutcome, index: usize) -> Result<Option<Entry>, Error> {
    let result = outcome.results.get(index).ok_or_else(|| Error::wrong_response(true))?;
    if !result.value_left_out {
        return Ok(result.current.clone());
    }
    let message = "the key's earlier value is older than the keyspace's history: use a timeout \
                   below the history";
    let applied = if outcome.applied.is_some() { Outcome::Applied } else { Outcome::NotApplied };
    let fault = Fault::new(Reason::VersionGone, message).with_outcome(applied);
    Err(Error::from_fault(fault, 1, true))
}
