//! Defines the operations of batches and transactions.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1;

use super::ttl_ms;
use crate::answer::Version;

/// One operation of an atomic batch.
#[derive(Clone, Debug)]
#[must_use = "an operation does nothing by itself"]
pub struct Operation {
    /// For a push, a put of the body under the queue's name.
    pub(crate) wire: v1::Operation,
    /// `None` for the keyspace of the batch.
    pub(crate) keyspace: Option<Arc<str>>,
    /// `Some` for a push.
    pub(crate) push_delay: Option<Duration>,
    /// For a push in a transaction, the keyspace of the handle. Its ring has the queue.
    pub(crate) pushed_from: Option<Arc<str>>,
}

impl Operation {
    /// Writes a value.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
        let put = v1::PutOperation { value: value.into(), ..Default::default() };
        Operation::of(key, v1::operation::Kind::Put(put))
    }

    /// Writes a value. See [`Put::keep_ttl`](super::Put::keep_ttl).
    pub fn put_keep_ttl(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
        let put = v1::PutOperation { value: value.into(), ..Default::default() };
        Operation::of(key, v1::operation::Kind::PutKeepTtl(put))
    }

    /// Sets a key's TTL, or removes it with `None`. Fails like a condition if the key is absent. A
    /// batch holds at most four. See [`Keyspace::touch`](crate::Keyspace::touch).
    pub fn touch(key: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> Operation {
        let ttl_ms = ttl_ms(ttl.into()).unwrap_or(u64::MAX);
        let touch = v1::TouchOperation { ttl_ms, expires_at_ms: 0 };
        Operation::of(key, v1::operation::Kind::Touch(touch))
    }

    /// Returns the key's entry from before the batch, in
    /// [`current`](crate::OperationOutcome::current), if the batch is applied. The batch must stay
    /// within one entity.
    pub fn get(key: impl Into<Bytes>) -> Operation {
        Operation::of(key, v1::operation::Kind::Get(v1::GetOperation {}))
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Bytes>) -> Operation {
        Operation::of(key, v1::operation::Kind::Delete(v1::DeleteOperation {}))
    }

    /// Adds to a decimal counter; an absent key counts as 0. The key keeps its TTL, unless
    /// [`Operation::clear_ttl`] follows.
    pub fn increment(key: impl Into<Bytes>, by: i64) -> Operation {
        let increment = v1::IncrementKeepTtlOperation { by, ..Default::default() };
        Operation::of(key, v1::operation::Kind::IncrementKeepTtl(increment))
    }

    /// Stores a value under the next number of a counter, as
    /// [`Keyspace::append`](crate::Keyspace::append) does, and returns that number in
    /// [`counter`](crate::OperationOutcome::counter). It takes no condition. All appends of a batch
    /// must lie in one entity.
    pub fn append(
        prefix: impl Into<Bytes>,
        value: impl Into<Bytes>,
        counter: impl Into<Bytes>,
    ) -> Operation {
        let (counter, value) = (counter.into(), value.into());
        let append = v1::AppendOperation { counter, value, ..Default::default() };
        Operation::of(prefix, v1::operation::Kind::Append(append))
    }

    /// Checks a condition without writing.
    pub fn check(key: impl Into<Bytes>) -> Operation {
        Operation::of(key, v1::operation::Kind::Check(v1::CheckOperation {}))
    }

    /// Adds a task to a [queue](crate::Queue), due when the batch is sent. It takes no condition,
    /// TTL or keyspace. The queue is in the ring of the batch's or the transaction's handle.
    pub fn push(queue: impl Into<String>, body: impl Into<Bytes>) -> Operation {
        Operation::push_after(queue, body, Duration::ZERO)
    }

    /// Like [`Operation::push`], but the task is due `delay` after the batch is sent.
    pub fn push_after(
        queue: impl Into<String>,
        body: impl Into<Bytes>,
        delay: Duration,
    ) -> Operation {
        let queue: String = queue.into();
        Operation { push_delay: Some(delay), ..Operation::put(queue, body) }
    }

    /// Names the key's keyspace. The default is that of the batch or the transaction's handle.
    pub fn keyspace(self, name: impl Into<String>) -> Operation {
        let name: String = name.into();
        Operation { keyspace: Some(Arc::from(name)), ..self }
    }

    /// Sets the TTL of a put, touch or append. For an increment see
    /// [`Increment::ttl`](super::Increment::ttl). Other operations ignore it.
    pub fn ttl(self, ttl: Duration) -> Operation {
        // Zero would mean no expiry on the wire. Like an overflow, it becomes a value that fails
        // the limit check when the batch is sent.
        let ttl_ms = ttl_ms(Some(ttl)).unwrap_or(u64::MAX);
        let mut operation = self.keep_ttl();
        if let Some((own_ttl_ms, _)) = operation.lifetime() {
            *own_ttl_ms = ttl_ms;
        }
        operation
    }

    /// Like [`Operation::ttl`], with a time as for
    /// [`Put::expires_at_ms`](super::Put::expires_at_ms).
    pub fn expires_at_ms(self, at: impl Into<Option<u64>>) -> Operation {
        let at = at.into().unwrap_or(0);
        let mut operation = if at == 0 { self } else { self.keep_ttl() };
        if let Some((_, expires_at_ms)) = operation.lifetime() {
            *expires_at_ms = at;
        }
        operation
    }

    /// Makes an increment without bounds remove its key's TTL. Other operations ignore it.
    pub fn clear_ttl(mut self) -> Operation {
        if let Some(v1::operation::Kind::IncrementKeepTtl(increment)) = &self.wire.kind {
            let increment = v1::IncrementOperation { by: increment.by };
            self.wire.kind = Some(v1::operation::Kind::IncrementClearTtl(increment));
        }
        self
    }

    /// See [`Increment::keep_ttl`](super::Increment::keep_ttl). Other operations ignore it.
    pub fn keep_ttl(mut self) -> Operation {
        if let Some(v1::operation::Kind::IncrementClearTtl(v1::IncrementOperation { by })) =
            self.wire.kind
        {
            let increment = v1::IncrementKeepTtlOperation { by, ..Default::default() };
            self.wire.kind = Some(v1::operation::Kind::IncrementKeepTtl(increment));
        }
        self
    }

    /// Makes an increment fail like a condition if its sum is out of `bounds`. The counter keeps
    /// its TTL. Other operations ignore it.
    pub fn within(self, bounds: impl RangeBounds<i64>) -> Operation {
        use v1::operation::Kind::{IncrementKeepTtl, IncrementWithin};
        let mut operation = self.keep_ttl();
        let (by, ttl_ms, expires_at_ms) = match &operation.wire.kind {
            Some(IncrementKeepTtl(it)) => (it.by, it.ttl_ms, it.expires_at_ms),
            Some(IncrementWithin(it)) => (it.by, it.ttl_ms, it.expires_at_ms),
            _ => return operation,
        };
        let inclusive = |bound: Bound<&i64>, inward: i64, unbounded: i64| match bound {
            Bound::Included(bound) => Some(*bound),
            Bound::Excluded(bound) => bound.checked_add(inward),
            Bound::Unbounded => Some(unbounded),
        };
        let min = inclusive(bounds.start_bound(), 1, i64::MIN);
        let max = inclusive(bounds.end_bound(), -1, i64::MAX);
        // A range that excludes every number stays empty, so that the node refuses it.
        let (min, max) = min.zip(max).unwrap_or((1, 0));
        let (min, max) = (Some(min), Some(max));
        let increment = v1::IncrementWithinOperation { by, ttl_ms, min, max, expires_at_ms };
        operation.wire.kind = Some(IncrementWithin(increment));
        operation
    }

    /// Requires the key to exist.
    pub fn if_present(self) -> Operation {
        self.when(v1::condition::Kind::IfPresent(true))
    }

    /// Requires the key to be absent or expired.
    pub fn if_absent(self) -> Operation {
        self.when(v1::condition::Kind::IfAbsent(true))
    }

    /// Requires the key to have this version.
    pub fn if_version(self, version: Version) -> Operation {
        self.when(v1::condition::Kind::IfVersion(version.0))
    }

    /// Requires the key to have this value.
    pub fn if_value(self, value: impl Into<Bytes>) -> Operation {
        self.when(v1::condition::Kind::IfValue(value.into()))
    }

    /// Returns the value that [`Operation::if_value`] has set, as in a lock's guard.
    pub fn required_value(&self) -> Option<&Bytes> {
        match self.wire.condition.as_ref()?.kind.as_ref()? {
            v1::condition::Kind::IfValue(value) => Some(value),
            _ => None,
        }
    }

    pub(crate) fn of(key: impl Into<Bytes>, kind: v1::operation::Kind) -> Operation {
        Operation::from_wire(v1::Operation { key: key.into(), condition: None, kind: Some(kind) })
    }

    pub(crate) fn from_wire(wire: v1::Operation) -> Operation {
        Operation { wire, keyspace: None, push_delay: None, pushed_from: None }
    }

    /// Returns the counter of an append.
    pub(crate) fn append_counter(&self) -> Option<&Bytes> {
        match &self.wire.kind {
            Some(v1::operation::Kind::Append(append)) => Some(&append.counter),
            _ => None,
        }
    }

    /// Returns the TTL and the expiry of a write that takes them.
    fn lifetime(&mut self) -> Option<(&mut u64, &mut u64)> {
        use v1::operation::Kind;
        Some(match self.wire.kind.as_mut()? {
            Kind::Put(it) | Kind::PutKeepTtl(it) => (&mut it.ttl_ms, &mut it.expires_at_ms),
            Kind::Touch(it) => (&mut it.ttl_ms, &mut it.expires_at_ms),
            Kind::IncrementWithin(it) => (&mut it.ttl_ms, &mut it.expires_at_ms),
            Kind::IncrementKeepTtl(it) => (&mut it.ttl_ms, &mut it.expires_at_ms),
            Kind::Append(it) => (&mut it.ttl_ms, &mut it.expires_at_ms),
            _ => return None,
        })
    }

    fn when(mut self, condition: v1::condition::Kind) -> Operation {
        self.wire.condition = Some(v1::Condition { kind: Some(condition) });
        self
    }
}
