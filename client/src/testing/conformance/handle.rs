//! Builds the requests to a subject in the style of the Rust client, and unpacks its answers. An
//! answer of the wrong type panics.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};

use super::subject::{
    Answer, BatchResult, Condition, Detail, Failure, Method, Operation, Request, Subject,
    WriteResult,
};
use crate::answer::{Entry, KeyValue, Served, Version};
use crate::range::{DeleteProgress, DeletedRange};
use crate::scan::{KeyRange, Page};
use crate::session::Consistency;

/// A subject with a keyspace and read options, like a [`Keyspace`](crate::Keyspace).
#[derive(Clone)]
pub struct Handle {
    subject: Arc<dyn Subject>,
    /// The options that every request begins with.
    defaults: Request,
}

/// Builder of a request. Awaiting it yields `T`.
#[must_use = "a call does nothing unless awaited"]
pub struct Call<T> {
    subject: Arc<dyn Subject>,
    request: Request,
    unpack: fn(Answer) -> T,
}

/// Makes a function that unpacks one variant of `Answer`.
macro_rules! unpack {
    ($variant:pat => $value:expr) => {
        |answer: Answer| match answer {
            $variant => $value,
            other => panic!("expected {}, got {other:?}", stringify!($variant)),
        }
    };
}

#[allow(missing_docs, reason = "the Rust client documents the methods of the same names")]
impl Handle {
    pub fn new(subject: Arc<dyn Subject>) -> Handle {
        Handle { subject, defaults: Request::default() }
    }

    pub fn keyspace(&self, name: &str) -> Handle {
        self.with(Request { keyspace: Some(name.to_owned()), ..self.defaults.clone() })
    }

    pub fn name(&self) -> &str {
        self.defaults.keyspace.as_deref().unwrap_or("default")
    }

    pub fn has(&self, detail: Detail) -> bool {
        self.subject.has(detail)
    }

    pub fn with_consistency(&self, consistency: Consistency) -> Handle {
        self.with(Request { consistency: Some(consistency), ..self.defaults.clone() })
    }

    pub fn with_any_replica(&self) -> Handle {
        self.with(Request { any_replica: true, ..self.defaults.clone() })
    }

    pub fn with_timeout(&self, timeout: Option<Duration>) -> Handle {
        self.with(Request { timeout, ..self.defaults.clone() })
    }

    pub fn get(&self, key: impl Into<Bytes>) -> Call<Option<Entry>> {
        self.call(Operation::of(Method::Get, key), unpack!(Answer::Read(entry, _) => entry))
    }

    pub fn multi_get<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Call<Vec<Option<Entry>>> {
        let mut call = self.keyless(Method::MultiGet, unpack!(Answer::Entries(all) => all));
        call.request.keys = keys.into_iter().map(Into::into).collect();
        call
    }

    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Call<WriteResult> {
        self.call(Operation::put(key, value), unpack!(Answer::Write(result) => result))
    }

    pub fn delete(&self, key: impl Into<Bytes>) -> Call<WriteResult> {
        self.call(Operation::delete(key), unpack!(Answer::Write(result) => result))
    }

    pub fn increment(&self, key: impl Into<Bytes>, by: i64) -> Call<i64> {
        self.call(Operation::increment(key, by), unpack!(Answer::Counter(value) => value))
    }

    pub fn batch(&self, operations: impl IntoIterator<Item = Operation>) -> Call<BatchResult> {
        let mut call = self.keyless(Method::Batch, unpack!(Answer::Batch(result) => result));
        call.request.operations = operations.into_iter().collect();
        call
    }

    pub fn scan(&self, range: impl KeyRange) -> Call<Vec<KeyValue>> {
        let mut call = self.keyless(Method::Scan, unpack!(Answer::Pairs(pairs) => pairs));
        (call.request.start, call.request.end) = range.bounds();
        call
    }

    pub fn delete_range(&self, range: impl KeyRange) -> Call<DeletedRange> {
        let mut call = self.keyless(Method::DeleteRange, unpack!(Answer::Deleted(done) => done));
        (call.request.start, call.request.end) = range.bounds();
        call
    }

    pub fn session_mark(&self) -> Call<Bytes> {
        self.keyless(Method::SessionMark, unpack!(Answer::SessionMark(mark) => mark))
    }

    pub fn take_in(&self, mark: impl Into<Bytes>) -> Call<()> {
        let mut call = self.keyless(Method::TakeIn, unpack!(Answer::Done => ()));
        call.request.operation.value = mark.into();
        call
    }

    fn with(&self, defaults: Request) -> Handle {
        Handle { subject: self.subject.clone(), defaults }
    }

    fn keyless<T>(&self, method: Method, unpack: fn(Answer) -> T) -> Call<T> {
        self.call(Operation::of(method, ""), unpack)
    }

    fn call<T>(&self, operation: Operation, unpack: fn(Answer) -> T) -> Call<T> {
        let request = Request { operation, ..self.defaults.clone() };
        Call { subject: self.subject.clone(), request, unpack }
    }
}

#[allow(missing_docs, reason = "the Rust client documents the options of the same names")]
impl<T> Call<T> {
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.request.timeout = Some(timeout);
        self
    }

    pub fn if_absent(mut self) -> Self {
        self.request.operation.condition = Some(Condition::Absent);
        self
    }

    pub fn if_version(mut self, version: Version) -> Self {
        self.request.operation.condition = Some(Condition::Version(version));
        self
    }

    pub fn if_value(mut self, value: impl Into<Bytes>) -> Self {
        self.request.operation.condition = Some(Condition::Value(value.into()));
        self
    }

    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.operation.ttl = Some(ttl);
        self
    }

    pub fn keep_ttl(mut self) -> Self {
        self.request.operation.keep_ttl = true;
        self
    }

    pub fn at(mut self, version: Version) -> Self {
        self.request.at = Some(version);
        self
    }

    pub fn after_write(mut self, mark: &str) -> Self {
        self.request.after_write = Some(mark.to_owned());
        self
    }

    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.request.prefix = Some(prefix.into());
        self
    }

    pub fn resume(mut self, token: impl Into<Bytes>) -> Self {
        self.request.resume = Some(token.into());
        self
    }

    pub fn limit(mut self, limit: u64) -> Self {
        self.request.limit = Some(limit);
        self
    }

    pub fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    pub fn atomic(mut self) -> Self {
        self.request.atomic = true;
        self
    }

    pub fn step_keys(mut self, keys: u32) -> Self {
        self.request.step_keys = Some(keys);
        self
    }
}

impl Call<Option<Entry>> {
    /// Also yields where the key was read, if the subject reports that.
    pub fn read(self) -> Call<(Option<Entry>, Option<Served>)> {
        let unpack = unpack!(Answer::Read(entry, served) => (entry, served));
        Call { subject: self.subject, request: self.request, unpack }
    }
}

impl Call<Vec<KeyValue>> {
    /// Returns the scan's pages.
    pub fn pages(self) -> BoxStream<'static, Result<Page, Failure>> {
        self.subject.stream(self.request).map_ok(unpack!(Answer::Page(page) => page)).boxed()
    }
}

impl Call<DeletedRange> {
    /// Returns the delete-range's progress reports.
    pub fn stream(self) -> BoxStream<'static, Result<DeleteProgress, Failure>> {
        let unpack = unpack!(Answer::Progress(progress) => progress);
        self.subject.stream(self.request).map_ok(unpack).boxed()
    }
}

impl<T: 'static> IntoFuture for Call<T> {
    type Output = Result<T, Failure>;
    type IntoFuture = BoxFuture<'static, Result<T, Failure>>;

    fn into_future(self) -> Self::IntoFuture {
        let (answer, unpack) = (self.subject.call(self.request), self.unpack);
        Box::pin(async move { answer.await.map(unpack) })
    }
}
