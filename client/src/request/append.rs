//! Defines the append, which travels as a batch.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::append;

use super::{Batch, CallContext, Operation, Pending, ttl_ms};
use crate::answer::Written;
use crate::error::Error;

/// Builder of an append. Awaiting it yields [`Appended`].
#[must_use = "a call does nothing unless awaited"]
pub struct Append {
    context: CallContext,
    operation: Operation,
    ttl: Option<Duration>,
}

/// Result of an append.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Appended {
    /// The counter's new value, which is 1 for the first append.
    pub number: u64,
    /// The key of the value: the prefix, and the number in 20 digits.
    pub key: Bytes,
    /// The write.
    pub written: Written,
}

impl Append {
    pub(crate) fn new(context: CallContext, operation: Operation) -> Append {
        Append { context, operation, ttl: None }
    }

    /// Sets the TTL of the numbered key. The counter keeps its own.
    pub fn ttl(self, ttl: Duration) -> Append {
        Append { operation: self.operation.ttl(ttl), ttl: Some(ttl), ..self }
    }

    /// Sets the expiry of the numbered key. See [`Put::expires_at_ms`](super::Put::expires_at_ms).
    pub fn expires_at_ms(self, at: impl Into<Option<u64>>) -> Append {
        Append { operation: self.operation.expires_at_ms(at), ..self }
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Append {
        self.context.timeout = Some(timeout);
        self
    }
}

impl IntoFuture for Append {
    type Output = Result<Appended, Error>;
    type IntoFuture = Pending<Appended>;

    fn into_future(self) -> Pending<Appended> {
        Box::pin(async move {
            // Reports a zero TTL as such, not as a broken limit.
            ttl_ms(self.ttl)?;
            let prefix = self.operation.wire.key.clone();
            let outcome = Batch::new(self.context, [self.operation]).send().await?;
            let number = outcome.results.first().and_then(|it| u64::try_from(it.counter).ok());
            let (version, number) =
                outcome.applied.zip(number).ok_or_else(|| Error::wrong_response(true))?;
            let written = Written { version, served: outcome.served };
            Ok(Appended { number, key: append::key(&prefix, number).into(), written })
        })
    }
}
