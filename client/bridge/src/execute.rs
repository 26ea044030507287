//! Translates a call to the Rust client's builders, and its result to an answer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::request::{Delete, Get, MultiGet, Put};
use coracle_client::{
    Cas, Client, Consistency, DeleteProgress, ErrorKind, Keyspace, Outcome, Page, SessionMark,
    Version, range, scan,
};
use futures_util::TryStreamExt;

use crate::answer::{Answer, WriteResult};
use crate::batch::batch_operation;
use crate::call::{Action, Condition, DeleteMode, DeleteRange, Kind, Operation, ReadOptions, Scan};
use crate::deadline::Deadline;
use crate::failure::Failure;
use crate::named::Value;
use crate::pending::Caller;
use crate::resume::{NextStep, OpenDelete, Resumption};
use crate::settings::set;
use crate::{locks, operations, transaction};

/// Runs a call. Boxes all but gets, so that their tasks stay small.
pub(crate) async fn execute(
    client: &Client,
    resumption: &Arc<Resumption>,
    caller: Caller<'_>,
    keyspace: Keyspace,
    kind: Kind,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let timeout = deadline.remaining();
    match kind {
        Kind::Get(key, options) => {
            Ok(Answer::Read(get(&keyspace, key, options).timeout(timeout).read().await?))
        }
        Kind::MultiGet(keys, options) => {
            let reading = multi_get(&keyspace, keys, options).timeout(timeout);
            deadline.enforce(false, async { Ok(Answer::Entries(reading.await?)) }).await
        }
        Kind::Write(operation) => write(&keyspace, operation, timeout).await.map(Answer::Write),
        Kind::Batch(operations) => {
            let operations = operations.into_iter().map(batch_operation);
            let (outcome, expiries) =
                keyspace.batch(operations).timeout(timeout).with_expiries().await?;
            let mark = outcome.mark();
            Ok(Answer::Batch(outcome, mark, expiries))
        }
        Kind::ScanPage(scan) => {
            let page = || scan_page(&keyspace, scan.clone(), deadline);
            Box::pin(resumption.guard(client, &scan.resume_token, false, page)).await
        }
        Kind::List(scan, cursor, options) => {
            Box::pin(list(&keyspace, scan, cursor, options, deadline)).await
        }
        Kind::DeleteRange(delete) => {
            let run = || delete_range(resumption, &keyspace, delete.clone(), deadline);
            if delete.mode != DeleteMode::Step && delete.resume_token.is_empty() {
                // One stream does it all, and checks its cluster itself.
                return Box::pin(run()).await;
            }
            Box::pin(resumption.guard(client, &delete.resume_token, true, run)).await
        }
        Kind::Acquire(lock) => Box::pin(locks::acquire(caller, keyspace, lock, deadline)).await,
        Kind::WaitLost(number) => Box::pin(locks::wait_lost(caller, number, deadline)).await,
        Kind::Release(number) => Box::pin(locks::release(caller, number)).await,
        Kind::Leader(name) => Box::pin(locks::leader(keyspace, name, deadline)).await,
        Kind::NextLeader(name, known) => Box::pin(locks::next_leader(keyspace, name, known)).await,
        Kind::Begin => transaction::begin(caller, &keyspace, deadline),
        Kind::ReadIn(step, keys) => Box::pin(transaction::read(caller, keyspace, step, keys)).await,
        Kind::ScanIn(step, scan) => Box::pin(transaction::scan(caller, keyspace, step, scan)).await,
        Kind::Finish { step, has_failed } => {
            Box::pin(transaction::finish(caller, step, has_failed)).await
        }
        Kind::Named(named) => {
            Box::pin(operations::run(client, caller, keyspace, named, deadline)).await
        }
        Kind::Connect => {
            Box::pin(client.ready(timeout)).await?;
            Ok(Answer::Done)
        }
        Kind::ServerTime => {
            Ok(Answer::ServerTime(Box::pin(client.checked_server_time_ms(timeout)).await?))
        }
        Kind::SessionMark => Ok(Answer::SessionMark(client.session_mark().as_bytes().clone())),
        Kind::TakeIn(mark) => {
            client.take_in(&SessionMark::from_bytes(mark))?;
            Ok(Answer::Done)
        }
        Kind::Stats | Kind::Close => unreachable!("the worker and the handle answer these calls"),
    }
}

fn get(keyspace: &Keyspace, key: Bytes, options: ReadOptions) -> Get {
    let mut get = set(keyspace.get(key), options.consistency, Get::consistency);
    get = set(get, options.at, Get::at);
    get = set(get, options.after_write.as_deref(), Get::after_write);
    if options.any_replica { get.from_any_replica() } else { get }
}

fn multi_get(keyspace: &Keyspace, keys: Vec<Bytes>, options: ReadOptions) -> MultiGet {
    // A mark names one shard. A linearizable read includes the write on any of them.
    let level = options.after_write.map(|_| Consistency::Linearizable).or(options.consistency);
    let mut get = set(keyspace.multi_get(keys), level, MultiGet::consistency);
    get = set(get, options.at, MultiGet::at);
    if options.any_replica { get.from_any_replica() } else { get }
}

/// Sends puts and deletes as such, and all else as a batch of one.
async fn write(
    keyspace: &Keyspace,
    Operation { keyspace: other, key, action, condition, expires_at_ms }: Operation,
    timeout: Duration,
) -> Result<WriteResult, Failure> {
    let delete = |key: Bytes| -> Delete { keyspace.delete(key).timeout(timeout) };
    let result = match (action, condition, other) {
        (Action::Put { value, ttl }, condition, None) => {
            let put = set(keyspace.put(key, value), ttl, Put::ttl).timeout(timeout);
            let put = set(put, expires_at_ms, Put::expires_at_ms);
            match condition {
                None => Cas::Applied(put.await?),
                Some(Condition::Absent) => put.if_absent().await?,
                Some(Condition::Present) => put.if_present().await?,
                Some(Condition::Version(version)) => put.if_version(version).await?,
                Some(Condition::Value(value)) => put.if_value(value).await?,
            }
        }
        (Action::Delete, None, None) => Cas::Applied(delete(key).await?),
        (Action::Delete, Some(Condition::Version(version)), None) => {
            delete(key).if_version(version).await?
        }
        (Action::Delete, Some(Condition::Value(value)), None) => {
            delete(key).if_value(value).await?
        }
        (action, condition, other) => {
            let counts = matches!(action, Action::Increment { .. } | Action::Append { .. });
            let operation = Operation { keyspace: other, key, action, condition, expires_at_ms };
            let mut outcome = keyspace.batch([batch_operation(operation)]).timeout(timeout).await?;
            let (version, mark, served) = (outcome.applied, outcome.mark(), outcome.served);
            let result = outcome.results.pop().ok_or_else(no_result)?;
            let counter = (counts && version.is_some()).then_some(result.counter);
            return Ok(WriteResult { version, mark, current: result.current, counter, served });
        }
    };
    let (written, current, served) = match result {
        Cas::Applied(written) => (Some(written), None, written.served),
        Cas::Mismatch { current, served } => (None, current, served),
    };
    let (version, mark) = written.map(|written| (written.version, written.mark())).unzip();
    Ok(WriteResult { version, mark, current, counter: None, served })
}

fn scan_of(keyspace: &Keyspace, call: Scan) -> scan::Scan {
    let mut scan = match call.query {
        Some(query) => query.scan(keyspace),
        None => keyspace.scan(&call.range).prefix(call.range.prefix),
    };
    scan = set(scan.resume(call.resume_token), call.limit, scan::Scan::limit);
    scan = set(scan, call.at, scan::Scan::at);
    scan = set(scan, call.page_bytes, scan::Scan::page_bytes);
    scan = if call.reverse { scan.reverse() } else { scan };
    if call.keys_only { scan.keys_only() } else { scan }
}

/// Without a timeout, each request has the client's.
async fn list(
    keyspace: &Keyspace,
    mut call: Scan,
    cursor: Option<String>,
    options: ReadOptions,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let limit = usize::try_from(call.limit.take().unwrap_or_default()).unwrap_or(usize::MAX);
    let mut scan = set(scan_of(keyspace, call), deadline.explicit(), scan::Scan::timeout);
    scan = set(scan, options.consistency, scan::Scan::consistency);
    scan = set(scan, options.after_write.as_deref(), scan::Scan::after_write);
    scan = if options.any_replica { scan.from_any_replica() } else { scan };
    let listing = async {
        let page = scan.list(limit, cursor.as_deref()).await?;
        Ok(Answer::Value(Value::Record(vec![
            ("items", Value::List(page.entries.into_iter().map(Value::Item).collect())),
            ("cursor", page.cursor.map_or(Value::Null, Value::Text)),
        ])))
    };
    if deadline.is_explicit { deadline.enforce(false, listing).await } else { listing.await }
}

async fn scan_page(keyspace: &Keyspace, call: Scan, deadline: Deadline) -> Result<Answer, Failure> {
    let Scan { at, to_end, .. } = call;
    let scan = scan_of(keyspace, call).timeout(deadline.remaining());
    let mut pages = if to_end { scan.page_to_end() } else { scan.first_page() };
    // An empty range has no page.
    let empty = || Page {
        entries: Vec::new(),
        version: at.unwrap_or(Version(0)),
        resume_token: Bytes::new(),
        is_last: true,
    };
    let page = async { Ok(Answer::Page(pages.try_next().await?.unwrap_or_else(empty))) };
    deadline.enforce(false, page).await
}

async fn delete_range(
    resumption: &Arc<Resumption>,
    keyspace: &Keyspace,
    request: DeleteRange,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let mode = request.mode;
    // The first report of a stepwise delete only fixes the version.
    let may_delete = mode != DeleteMode::Step || !request.resume_token.is_empty();
    let is_limited = mode != DeleteMode::Whole || deadline.is_explicit;
    let mut step =
        NextStep { keyspace: keyspace.name().to_owned(), request, timeout: deadline.timeout };
    let mut delete = resumption.unpark(&step).unwrap_or_else(|| {
        // Later steps inherit this timeout, so a long wait in the queue must not shorten it.
        let timeout = is_limited.then(|| deadline.remaining().max(deadline.timeout / 10 * 9));
        open_delete(keyspace, step.request.clone(), timeout)
    });
    let deleting = async move {
        let report = last_report(&mut delete.reports, mode).await?;
        let deleted = report.deleted - std::mem::replace(&mut delete.reported, report.deleted);
        if may_delete && !report.done {
            step.request.resume_token = report.resume_token.clone();
            resumption.park(step, delete);
        }
        Ok(Answer::Deleted(DeleteProgress { deleted, ..report }))
    };
    if is_limited { deadline.enforce(may_delete, deleting).await } else { deleting.await }
}

fn open_delete(
    keyspace: &Keyspace,
    DeleteRange { range, mode, step_keys, resume_token }: DeleteRange,
    timeout: Option<Duration>,
) -> OpenDelete {
    // Each package has refused an open range that its caller did not ask for, in its own words.
    let mut delete = keyspace.delete_range(&range).all().prefix(range.prefix).resume(resume_token);
    delete = set(delete, step_keys, range::DeleteRange::step_keys);
    delete = set(delete, timeout, range::DeleteRange::timeout);
    delete = if mode == DeleteMode::Atomic { delete.atomic() } else { delete };
    OpenDelete { reports: delete.stream(), reported: 0 }
}

async fn last_report(
    reports: &mut range::DeleteStream,
    mode: DeleteMode,
) -> Result<DeleteProgress, Failure> {
    loop {
        let report = reports.try_next().await?.ok_or_else(no_result)?;
        if report.done || mode != DeleteMode::Whole {
            return Ok(report);
        }
    }
}

fn no_result() -> Failure {
    Failure::new(ErrorKind::Internal, Outcome::Unknown, "the response has no result")
}
