//! Defines the builders of single calls. When awaited, a builder encodes one operation, passes it
//! to `driver` and decodes the response.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1::pipeline_request::Operation as WireOperation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use futures_util::future::{BoxFuture, TryFutureExt};

use crate::answer::{Cas, Counter, Entry, Read, Served, Version, Written};
use crate::driver::{Call, DirectGet, Driver};
use crate::error::Error;
use crate::mark::WriteMark;
use crate::session::Consistency;

mod append;
mod batch;
mod multi_get;
mod operation;
mod small;

pub use append::{Append, Appended};
pub use batch::Batch;
pub use multi_get::MultiGet;
pub(crate) use multi_get::batch_get;
pub use operation::Operation;
pub use small::{Counted, Replaced, Touch};

/// The future of an awaited builder.
pub type Pending<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// The client, keyspace and options that a builder uses.
#[derive(Clone)]
pub(crate) struct CallContext {
    pub(crate) driver: Arc<Driver>,
    pub(crate) keyspace: Arc<str>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) consistency: Consistency,
    pub(crate) any_replica: bool,
}

impl CallContext {
    async fn call(self, key: Bytes, operation: WireOperation) -> Result<Answer, Error> {
        let (driver, call) = self.into_call(key, operation);
        driver.call(call).await
    }

    fn into_call(self, key: Bytes, operation: WireOperation) -> (Arc<Driver>, Call) {
        let CallContext { driver, keyspace, timeout, consistency, any_replica } = self;
        let after_write = None;
        (driver, Call { keyspace, key, operation, timeout, consistency, any_replica, after_write })
    }

    fn keyspace_name(&self) -> String {
        self.keyspace.as_ref().to_owned()
    }

    /// Builds the options for a read at `version`. `None` leaves the call's consistency in effect.
    fn read_options_at(
        &mut self,
        version: Option<Version>,
    ) -> Result<Option<v1::ReadOptions>, Error> {
        let Some(Version(at_version)) = version else { return Ok(None) };
        if at_version == 0 {
            return Err(version_zero_error());
        }
        self.consistency = Consistency::Linearizable;
        Ok(Some(v1::ReadOptions { at_version, ..Default::default() }))
    }
}

/// Returns the error for version 0, which means "latest" on the wire.
pub(crate) fn version_zero_error() -> Error {
    Error::invalid("there is no version 0: leave it out to read the newest")
}

/// Builder of a single-key read. Awaiting it yields `Option<Entry>`.
#[must_use = "a call does nothing unless awaited"]
pub struct Get {
    pub(crate) context: CallContext,
    pub(crate) key: Bytes,
    pub(crate) at: Option<Version>,
    /// `Some(None)` for a damaged mark.
    pub(crate) after_write: Option<Option<WriteMark>>,
}

impl Get {
    pub(crate) fn new(context: CallContext, key: Bytes) -> Get {
        Get { context, key, at: None, after_write: None }
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Get {
        self.context.timeout = Some(timeout);
        self
    }

    /// Overrides the handle's read consistency.
    pub fn consistency(mut self, consistency: Consistency) -> Get {
        self.context.consistency = consistency;
        self
    }

    /// Sends even a linearizable read to the nearest replica. A follower gets a read index from the
    /// leader and reads locally. This offloads the leader at the cost of a round trip between
    /// nodes.
    pub fn from_any_replica(mut self) -> Get {
        self.context.any_replica = true;
        self
    }

    /// Reads the state as of `version`, always from the leader. Fails with
    /// [`VersionGone`](crate::ErrorKind::VersionGone) if the version is older than the keyspace's history.
    pub fn at(mut self, version: Version) -> Get {
        self.at = Some(version);
        self
    }

    /// Includes the write that returned this [mark](Written::mark), and all that were acknowledged
    /// before it began; later writes may be missing. The nearest replica that has the write serves
    /// the read. With an empty or damaged mark, or one of another shard, the leader does.
    ///
    /// The mark replaces [`Consistency::Linearizable`]; other levels keep their guarantees. A
    /// forged mark cannot fail the read, but like an old one it may allow any staleness. The call
    /// fails if it also has [`Get::at`].
    pub fn after_write(mut self, mark: &str) -> Get {
        self.after_write = Some(WriteMark::decode(mark));
        self
    }

    /// Reads the key and reports where it was read, even if it is absent.
    pub async fn read(self) -> Result<Read, Error> {
        limits::check_key(&self.key)?;
        let CallContext { driver, keyspace, timeout, consistency, any_replica } = &self.context;
        let is_plain = *consistency == Consistency::Linearizable
            && !any_replica
            && self.at.is_none()
            && self.after_write.is_none();
        let mut sent =
            is_plain.then(|| driver.send_direct(keyspace, &self.key, *timeout)).flatten();
        if let Some(get) = &mut sent
            && let Some(response) = driver.await_direct(get).await
        {
            return Ok(read_of(response));
        }
        // Boxed, so that a direct get allocates and copies only a small future.
        self.read_with_retries(sent).await
    }

    fn read_with_retries(self, sent: Option<DirectGet>) -> BoxFuture<'static, Result<Read, Error>> {
        Box::pin(self.read_with_retries_unboxed(sent))
    }

    async fn read_with_retries_unboxed(mut self, sent: Option<DirectGet>) -> Result<Read, Error> {
        if self.at.is_some() && self.after_write.is_some() {
            return Err(Error::invalid("a read takes `at` or `after_write`, not both"));
        }
        let request = v1::GetRequest {
            keyspace: self.context.keyspace_name(),
            key: self.key.clone(),
            read: self.context.read_options_at(self.at)?,
            ..Default::default()
        };
        let (driver, mut call) = self.context.into_call(self.key, WireOperation::Get(request));
        if let Some(mark) = self.after_write {
            call.read_after(mark);
        }
        let answer = match sent {
            Some(get) => Box::pin(driver.resume(call, get)).await?,
            None => driver.call(call).await?,
        };
        match answer {
            Answer::Get(response) => Ok(read_of(response)),
            _ => Err(Error::wrong_response(false)),
        }
    }
}

fn read_of(response: v1::GetResponse) -> Read {
    let served = Served::from_wire(response.served.as_ref());
    Read { entry: response.entry.map(Entry::from_wire), served }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>, Error>;
    type IntoFuture = Pending<Option<Entry>>;

    fn into_future(self) -> Pending<Option<Entry>> {
        Box::pin(self.read().map_ok(|read| read.entry))
    }
}

/// Marks a write without a condition.
#[derive(Clone, Debug)]
pub struct Always(());

/// Marks a write with a condition on the key's current state.
#[derive(Clone, Debug)]
pub struct When(v1::condition::Kind);

/// Builder of a put. Awaiting it yields [`Written`], or [`Cas`] if conditional.
#[must_use = "a call does nothing unless awaited"]
pub struct Put<C = Always> {
    context: CallContext,
    key: Bytes,
    value: Bytes,
    ttl: Option<Duration>,
    expires_at_ms: u64,
    keeps_ttl: bool,
    condition: C,
}

impl Put {
    pub(crate) fn new(context: CallContext, key: Bytes, value: Bytes) -> Put {
        let condition = Always(());
        Put { context, key, value, ttl: None, expires_at_ms: 0, keeps_ttl: false, condition }
    }

    /// Writes only if the key is absent or expired.
    pub fn if_absent(self) -> Put<When> {
        self.when(v1::condition::Kind::IfAbsent(true))
    }

    /// Writes only if the key exists.
    pub fn if_present(self) -> Put<When> {
        self.when(v1::condition::Kind::IfPresent(true))
    }

    /// Writes only if the key has this version. No key has version 0: use `if_absent`.
    pub fn if_version(self, version: Version) -> Put<When> {
        self.when(v1::condition::Kind::IfVersion(version.0))
    }

    /// Writes only if the key has this value.
    pub fn if_value(self, value: impl Into<Bytes>) -> Put<When> {
        self.when(v1::condition::Kind::IfValue(value.into()))
    }

    fn when(self, condition: v1::condition::Kind) -> Put<When> {
        let Put { context, key, value, ttl, expires_at_ms, keeps_ttl, .. } = self;
        Put { context, key, value, ttl, expires_at_ms, keeps_ttl, condition: When(condition) }
    }
}

impl<C> Put<C> {
    /// Sets the TTL, counted from the write's version and rounded up to a millisecond.
    pub fn ttl(mut self, ttl: Duration) -> Put<C> {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the expiry in milliseconds since 1970, instead of a TTL. It takes another entry's
    /// [`expires_at_ms`](Entry::expires_at_ms) as it is, so `None` and 0 set none. With a time that
    /// has passed, the key is absent. One that looks like seconds is refused.
    pub fn expires_at_ms(mut self, at: impl Into<Option<u64>>) -> Put<C> {
        self.expires_at_ms = at.into().unwrap_or(0);
        self
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Put<C> {
        self.context.timeout = Some(timeout);
        self
    }

    async fn send(self, condition: Option<v1::condition::Kind>) -> Result<Cas, Error> {
        if self.keeps_ttl {
            return Box::pin(self.send_as_batch(condition)).await;
        }
        let request = v1::PutRequest {
            keyspace: self.context.keyspace_name(),
            key: self.key.clone(),
            value: self.value,
            ttl_ms: ttl_ms(self.ttl)?,
            expires_at_ms: self.expires_at_ms,
            condition: condition.map(|kind| v1::Condition { kind: Some(kind) }),
            ..Default::default()
        };
        limits::check_put(&request)?;
        match self.context.call(self.key, WireOperation::Put(request)).await? {
            Answer::Put(v1::PutResponse { applied, version, current, served }) => {
                Ok(Cas::from_wire(applied, version, current, served))
            }
            _ => Err(Error::wrong_response(true)),
        }
    }
}

impl IntoFuture for Put {
    type Output = Result<Written, Error>;
    type IntoFuture = Pending<Written>;

    fn into_future(self) -> Pending<Written> {
        Box::pin(async move { unconditional(self.send(None).await?) })
    }
}

impl IntoFuture for Put<When> {
    type Output = Result<Cas, Error>;
    type IntoFuture = Pending<Cas>;

    fn into_future(self) -> Pending<Cas> {
        let condition = self.condition.0.clone();
        Box::pin(self.send(Some(condition)))
    }
}

/// Builder of a delete; deleting an absent key succeeds. Awaiting it yields [`Written`], or [`Cas`]
/// if conditional.
#[must_use = "a call does nothing unless awaited"]
pub struct Delete<C = Always> {
    context: CallContext,
    key: Bytes,
    condition: C,
}

impl Delete {
    pub(crate) fn new(context: CallContext, key: Bytes) -> Delete {
        Delete { context, key, condition: Always(()) }
    }

    /// Deletes only if the key exists, and so tells whether it did.
    pub fn if_present(self) -> Delete<When> {
        self.when(v1::condition::Kind::IfPresent(true))
    }

    /// Deletes only if the key has this version.
    pub fn if_version(self, version: Version) -> Delete<When> {
        self.when(v1::condition::Kind::IfVersion(version.0))
    }

    /// Deletes only if the key has this value.
    pub fn if_value(self, value: impl Into<Bytes>) -> Delete<When> {
        self.when(v1::condition::Kind::IfValue(value.into()))
    }

    fn when(self, condition: v1::condition::Kind) -> Delete<When> {
        let Delete { context, key, .. } = self;
        Delete { context, key, condition: When(condition) }
    }
}

impl<C> Delete<C> {
    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Delete<C> {
        self.context.timeout = Some(timeout);
        self
    }

    async fn send(self, condition: Option<v1::condition::Kind>) -> Result<Cas, Error> {
        let request = v1::DeleteRequest {
            keyspace: self.context.keyspace_name(),
            key: self.key.clone(),
            condition: condition.map(|kind| v1::Condition { kind: Some(kind) }),
            ..Default::default()
        };
        limits::check_delete(&request)?;
        match self.context.call(self.key, WireOperation::Delete(request)).await? {
            Answer::Delete(v1::DeleteResponse { applied, version, current, served }) => {
                Ok(Cas::from_wire(applied, version, current, served))
            }
            _ => Err(Error::wrong_response(true)),
        }
    }
}

impl IntoFuture for Delete {
    type Output = Result<Written, Error>;
    type IntoFuture = Pending<Written>;

    fn into_future(self) -> Pending<Written> {
        Box::pin(async move { unconditional(self.send(None).await?) })
    }
}

impl IntoFuture for Delete<When> {
    type Output = Result<Cas, Error>;
    type IntoFuture = Pending<Cas>;

    fn into_future(self) -> Pending<Cas> {
        let condition = self.condition.0.clone();
        Box::pin(self.send(Some(condition)))
    }
}

/// Builder of a counter increment. Awaiting it yields [`Counter`].
#[must_use = "a call does nothing unless awaited"]
pub struct Increment {
    context: CallContext,
    operation: Operation,
    ttl: Option<Duration>,
    expires_at_ms: Option<u64>,
}

impl Increment {
    pub(crate) fn new(context: CallContext, key: Bytes, by: i64) -> Increment {
        let operation = Operation::increment(key, by);
        Increment { context, operation, ttl: None, expires_at_ms: None }
    }

    /// Removes the counter's expiry.
    pub fn clear_ttl(self) -> Increment {
        Increment { operation: self.operation.clear_ttl(), ..self }
    }

    /// Keeps the counter's expiry, which is the default.
    pub fn keep_ttl(self) -> Increment {
        Increment { operation: self.operation.keep_ttl(), ..self }
    }

    /// Gives this TTL to a counter that was absent or expired. One that exists keeps its expiry, or
    /// stays without one.
    pub fn ttl(self, ttl: Duration) -> Increment {
        Increment { operation: self.operation.ttl(ttl), ttl: Some(ttl), ..self }
    }

    /// Like [`Increment::ttl`], with a time as for [`Put::expires_at_ms`].
    pub fn expires_at_ms(self, at: impl Into<Option<u64>>) -> Increment {
        let expires_at_ms = at.into().filter(|at| *at != 0);
        Increment { operation: self.operation.expires_at_ms(expires_at_ms), expires_at_ms, ..self }
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> Increment {
        self.context.timeout = Some(timeout);
        self
    }
}

impl IntoFuture for Increment {
    type Output = Result<Counter, Error>;
    type IntoFuture = Pending<Counter>;

    fn into_future(self) -> Pending<Counter> {
        Box::pin(async move {
            // Reports a zero TTL as such, not as a broken limit.
            ttl_ms(self.ttl)?;
            let outcome = Batch::new(self.context, [self.operation]).send().await?;
            match (outcome.applied, outcome.results.first()) {
                (Some(version), Some(result)) => Ok(Counter {
                    value: result.counter,
                    written: Written { version, served: outcome.served },
                }),
                _ => Err(Error::wrong_response(true)),
            }
        })
    }
}

fn unconditional(outcome: Cas) -> Result<Written, Error> {
    match outcome {
        Cas::Applied(written) => Ok(written),
        // An unconditional write cannot mismatch.
        Cas::Mismatch { .. } => Err(Error::wrong_response(true)),
    }
}

/// Converts a TTL to milliseconds. Rejects zero, which means no expiry on the wire.
fn ttl_ms(ttl: Option<Duration>) -> Result<u64, Error> {
    match ttl {
        None => Ok(0),
        Some(Duration::ZERO) => Err(Error::invalid("ttl is zero: omit it for no expiry")),
        Some(ttl) => {
            let ms = ttl.as_nanos().div_ceil(1_000_000);
            Ok(u64::try_from(ms).unwrap_or(u64::MAX))
        }
    }
}
