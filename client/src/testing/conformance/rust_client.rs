//! Makes the Rust client a subject of the checks.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};

use super::subject::{
    Answer, BatchResult, Condition, Failure, Method, Operation, Request, Subject, WriteResult,
};
use crate::answer::{Cas, Written};
use crate::client::{Client, Keyspace};
use crate::error::Error;
use crate::range::DeleteRange;
use crate::request;
use crate::scan::Scan;
use crate::session::SessionMark;

/// Calls a builder's method for each option that is set.
macro_rules! with {
    ($builder:expr, $($method:ident: $option:expr),+) => {{
        let builder = $builder;
        $(let builder = match $option {
            Some(value) => builder.$method(value),
            None => builder,
        };)+
        builder
    }};
}

impl Subject for Client {
    fn call(&self, request: Request) -> BoxFuture<'static, Result<Answer, Failure>> {
        let client = self.clone();
        Box::pin(async move { Ok(call(&client, request).await?) })
    }

    fn stream(&self, request: Request) -> BoxStream<'static, Result<Answer, Failure>> {
        let kv = keyspace(self, &request);
        let answers = match request.operation.method {
            Method::Scan => scan(&kv, request).pages().map_ok(Answer::Page).boxed(),
            Method::DeleteRange => {
                delete_range(&kv, request).stream().map_ok(Answer::Progress).boxed()
            }
            method => panic!("{method:?} is not a stream"),
        };
        answers.map_err(Failure::from).boxed()
    }
}

async fn call(client: &Client, request: Request) -> Result<Answer, Error> {
    let (kv, timeout) = (keyspace(client, &request), request.timeout);
    Ok(match request.operation.method {
        Method::Get => {
            let (get, mark) = (kv.get(request.operation.key), request.after_write.as_deref());
            let get = with!(get, timeout: timeout, at: request.at, after_write: mark);
            let read = get.read().await?;
            Answer::Read(read.entry, Some(read.served))
        }
        Method::MultiGet => {
            let get = with!(kv.multi_get(request.keys), timeout: timeout, at: request.at);
            Answer::Entries(get.await?)
        }
        Method::Put => Answer::Write(write_result(put(&kv, request).await?)),
        Method::Delete => Answer::Write(write_result(delete(&kv, request).await?)),
        Method::Increment => {
            let Operation { key, by, ttl, keep_ttl, .. } = request.operation;
            let increment = with!(kv.increment(key, by), timeout: timeout, ttl: ttl);
            let increment =
                if keep_ttl || ttl.is_some() { increment } else { increment.clear_ttl() };
            Answer::Counter(increment.await?.value)
        }
        Method::Check => return Err(Error::invalid("a check must be part of a batch")),
        Method::Batch => {
            let batch = kv.batch(request.operations.into_iter().map(batch_operation));
            let done = with!(batch, timeout: timeout).await?;
            let mark = done.mark();
            Answer::Batch(BatchResult { applied: done.applied, mark, results: done.results })
        }
        Method::Scan => Answer::Pairs(scan(&kv, request).stream().try_collect().await?),
        Method::DeleteRange => Answer::Deleted(delete_range(&kv, request).await?),
        Method::SessionMark => Answer::SessionMark(client.session_mark().as_bytes().clone()),
        Method::TakeIn => {
            client.take_in(&SessionMark::from_bytes(request.operation.value))?;
            Answer::Done
        }
    })
}

fn keyspace(client: &Client, request: &Request) -> Keyspace {
    let client = match request.consistency {
        Some(consistency) => client.with_consistency(consistency),
        None => client.clone(),
    };
    let kv = client.keyspace(request.keyspace.as_deref().unwrap_or("default"));
    if request.any_replica { kv.from_any_replica() } else { kv }
}

async fn put(kv: &Keyspace, request: Request) -> Result<Cas, Error> {
    let Operation { key, value, ttl, condition, .. } = request.operation;
    let put = with!(kv.put(key, value), timeout: request.timeout, ttl: ttl);
    match condition {
        None => put.await.map(Cas::Applied),
        Some(Condition::Absent) => put.if_absent().await,
        Some(Condition::Version(version)) => put.if_version(version).await,
        Some(Condition::Value(value)) => put.if_value(value).await,
    }
}

async fn delete(kv: &Keyspace, request: Request) -> Result<Cas, Error> {
    let delete = with!(kv.delete(request.operation.key), timeout: request.timeout);
    match request.operation.condition {
        None => delete.await.map(Cas::Applied),
        Some(Condition::Absent) => Err(Error::invalid("a delete cannot require an absent key")),
        Some(Condition::Version(version)) => delete.if_version(version).await,
        Some(Condition::Value(value)) => delete.if_value(value).await,
    }
}

fn write_result(cas: Cas) -> WriteResult {
    match cas {
        Cas::Applied(written @ Written { version, served }) => WriteResult {
            applied: true,
            version,
            mark: Some(written.mark()),
            current: None,
            served: Some(served),
        },
        Cas::Mismatch { current, served } => {
            WriteResult { current, served: Some(served), ..WriteResult::default() }
        }
    }
}

fn batch_operation(operation: Operation) -> request::Operation {
    let Operation { method, key, value, by, condition, ttl, keep_ttl } = operation;
    let operation = match method {
        Method::Put => request::Operation::put(key, value),
        Method::Delete => request::Operation::delete(key),
        Method::Increment if keep_ttl => request::Operation::increment(key, by),
        Method::Increment => request::Operation::increment(key, by).clear_ttl(),
        Method::Check => request::Operation::check(key),
        method => panic!("{method:?} cannot be part of a batch"),
    };
    let operation = with!(operation, ttl: ttl);
    match condition {
        None => operation,
        Some(Condition::Absent) => operation.if_absent(),
        Some(Condition::Version(version)) => operation.if_version(version),
        Some(Condition::Value(value)) => operation.if_value(value),
    }
}

fn scan(kv: &Keyspace, request: Request) -> Scan {
    let Request { start, end, prefix, resume, limit, at, timeout, .. } = request;
    let scan = match end {
        Some(end) => kv.scan(start..end),
        None => kv.scan(start..),
    };
    let scan = with!(scan, prefix: prefix, resume: resume, limit: limit, at: at, timeout: timeout);
    let scan = if request.reverse { scan.reverse() } else { scan };
    if request.keys_only { scan.keys_only() } else { scan }
}

fn delete_range(kv: &Keyspace, request: Request) -> DeleteRange {
    let Request { start, end, prefix, resume, step_keys, timeout, .. } = request;
    let range = match end {
        Some(end) => kv.delete_range(start..end),
        None => kv.delete_range(start..),
    };
    let range =
        with!(range, prefix: prefix, resume: resume, step_keys: step_keys, timeout: timeout);
    if request.atomic { range.atomic() } else { range }
}
