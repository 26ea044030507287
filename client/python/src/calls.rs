//! Prepares calls from Python arguments. A mailbox then submits them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use coracle_bridge::{
    self as bridge, Acquire, Action, Consistency, DeleteMode, DeleteRange, Kind, Named, Operation,
    ReadOptions, Scan, Step,
};
use pyo3::prelude::*;
use pyo3::types::{PyList, PyString};

use crate::arguments::{
    self, Bounds, Object, Selection, When, condition, data, duration, flag, integer, optional,
    query, range, text, text_or_bytes, version,
};
use crate::failure::refused;
use crate::handle::Handle;

/// The number of the next call. One counter serves all clients, because they share mailboxes.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// The `consistency`, `max_staleness`, `any_replica` and `at` of a read.
type Read<'py> = (Object<'py>, Object<'py>, Object<'py>, Object<'py>);

/// The `consistency`, `max_staleness`, `any_replica` and `after_write` of a list.
type Freshness<'py> = (Object<'py>, Object<'py>, Object<'py>, Object<'py>);

/// The `limit`, `reverse`, `keys_only`, `at` and `page_bytes` of a scan.
type ScanOptions<'py> = (Object<'py>, Object<'py>, Object<'py>, Object<'py>, Object<'py>);

/// An operation's kind, key, value or amount, `ttl`, expiry, `keep_ttl`, condition and keyspace.
type Part<'py> = (
    Bound<'py, PyString>,
    Object<'py>,
    Object<'py>,
    Object<'py>,
    Object<'py>,
    Object<'py>,
    When<'py>,
    Object<'py>,
);

/// A prepared call. It has its number before it is submitted, so that an exception at any point
/// can cancel it.
#[pyclass(frozen, generic, module = "coracle_kv._native")]
pub(crate) struct Call {
    #[pyo3(get)]
    id: u64,
    handle: Arc<bridge::Handle>,
    /// `None` once it is submitted.
    call: Mutex<Option<bridge::Call>>,
}

/// The calls of one client on one keyspace, with its defaults for reads.
#[pyclass(frozen, module = "coracle_kv._native")]
pub(crate) struct Calls {
    handle: Arc<bridge::Handle>,
    /// `None` for the keyspace `default`, unless it comes from `in_keyspace`.
    keyspace: Option<Arc<str>>,
    consistency: Option<Consistency>,
    any_replica: bool,
}

impl Call {
    /// Starts the call. Its answer goes to the mailbox.
    pub(crate) fn submit(&self, mailbox: &Arc<bridge::Mailbox>) -> Result<(), bridge::Failure> {
        let call = self.call.lock().unwrap_or_else(PoisonError::into_inner).take();
        let call = call.ok_or_else(|| bridge::Failure::invalid("a call is submitted only once"))?;
        self.handle.submit(self.id, call, mailbox)
    }
}

#[pymethods]
impl Call {
    /// Stops the call, if it is pending, and gives up its lock or transaction.
    fn cancel(&self) {
        self.handle.cancel(self.id);
    }

    /// Notes that the program has got the task that this call has answered.
    fn accept(&self) {
        self.handle.accept(self.id);
    }

    /// Returns the operation, keyspace and number of items for the call's span. `None` if it gets
    /// no span, or has one.
    fn traced_as(&self) -> Option<(&'static str, String, usize)> {
        let call = self.call.lock().unwrap_or_else(PoisonError::into_inner);
        let call = call.as_ref().filter(|call| call.trace.is_none())?;
        let (operation, items) = call.traced_as()?;
        Some((operation, call.traced_keyspace().to_owned(), items))
    }

    /// Sets the call's span. Returns false if `traceparent` is invalid.
    fn set_trace(&self, traceparent: &str) -> bool {
        let trace = bridge::TraceContext::parse(traceparent);
        if let Some(call) = self.call.lock().unwrap_or_else(PoisonError::into_inner).as_mut() {
            call.trace = trace;
        }
        trace.is_some()
    }

    /// Returns whether the lock that this call acquired is still held.
    fn is_held(&self) -> bool {
        self.handle.is_held(self.id)
    }
}

#[pymethods]
impl Calls {
    #[new]
    fn new(
        handle: &Bound<'_, Handle>,
        keyspace: &Object<'_>,
        consistency: &Object<'_>,
        max_staleness: &Object<'_>,
        any_replica: &Object<'_>,
    ) -> PyResult<Calls> {
        Ok(Calls {
            handle: handle.get().0.clone(),
            keyspace: Some(text("keyspace", keyspace)?)
                .filter(|name| name != "default")
                .map(Arc::from),
            consistency: arguments::consistency(consistency, max_staleness)?,
            any_replica: flag("any_replica", any_replica)?,
        })
    }

    #[getter]
    fn name(&self) -> String {
        self.keyspace.as_deref().unwrap_or("default").to_owned()
    }

    /// Returns the same calls on another keyspace.
    fn in_keyspace(&self, name: &Object<'_>) -> PyResult<Calls> {
        Ok(Calls {
            handle: self.handle.clone(),
            keyspace: Some(text("keyspace", name)?.into()),
            consistency: self.consistency,
            any_replica: self.any_replica,
        })
    }

    fn get(
        &self,
        key: &Object<'_>,
        read: Read<'_>,
        after_write: &Object<'_>,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        let after_write = optional("after_write", after_write, text_or_bytes)?;
        self.timed(Kind::Get(data("key", key)?, self.read(&read, after_write)?), timeout)
    }

    fn multi_get(
        &self,
        keys: &Bound<'_, PyList>,
        read: Read<'_>,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        let keys = keys.iter().map(|key| data("a key", &key)).collect::<PyResult<_>>()?;
        self.timed(Kind::MultiGet(keys, self.read(&read, None)?), timeout)
    }

    fn delete(&self, key: &Object<'_>, when: When<'_>, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::Write(operation(key, Action::Delete, when)?), timeout)
    }

    fn batch(&self, parts: Vec<Part<'_>>, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::Batch(operations(parts)?), timeout)
    }

    /// Prepares a single write from its description in a batch.
    fn write(&self, part: Part<'_>, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::Write(operations(vec![part])?.remove(0)), timeout)
    }

    fn named(
        &self,
        call: String,
        given: Vec<(String, Object<'_>)>,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        let given = given.iter().map(|(name, object)| arguments::named(name, object));
        self.timed(Kind::Named(Named { call, arguments: given.collect::<PyResult<_>>()? }), timeout)
    }

    #[pyo3(signature = (bounds, options, resume, timeout, to_end = false, query = None))]
    fn scan_page(
        &self,
        bounds: Bounds<'_>,
        options: ScanOptions<'_>,
        resume: &Object<'_>,
        timeout: &Object<'_>,
        to_end: bool,
        query: Option<Selection<'_>>,
    ) -> PyResult<Call> {
        let resume_token = optional("resume", resume, data)?.unwrap_or_default();
        let scan = Scan { resume_token, to_end, ..scan(&bounds, query, &options)? };
        self.timed(Kind::ScanPage(scan), timeout)
    }

    #[pyo3(signature = (bounds, options, cursor, freshness, timeout, query = None))]
    fn listing(
        &self,
        bounds: Bounds<'_>,
        options: ScanOptions<'_>,
        cursor: &Object<'_>,
        freshness: Freshness<'_>,
        timeout: &Object<'_>,
        query: Option<Selection<'_>>,
    ) -> PyResult<Call> {
        let cursor = optional("cursor", cursor, text)?;
        let (consistency, max_staleness, any_replica, after_write) = &freshness;
        let read = ReadOptions {
            consistency: arguments::consistency(consistency, max_staleness)?,
            any_replica: flag("any_replica", any_replica)?,
            at: None,
            after_write: optional("after_write", after_write, text_or_bytes)?,
        };
        self.timed(Kind::List(scan(&bounds, query, &options)?, cursor, read), timeout)
    }

    fn delete_range(
        &self,
        bounds: Bounds<'_>,
        atomic: &Object<'_>,
        step_keys: &Object<'_>,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        let mode = if flag("atomic", atomic)? { DeleteMode::Atomic } else { DeleteMode::Whole };
        self.timed(Kind::DeleteRange(delete_range(&bounds, mode, step_keys)?), timeout)
    }

    fn delete_step(
        &self,
        bounds: Bounds<'_>,
        step_keys: &Object<'_>,
        resume: &Object<'_>,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        let mut delete = delete_range(&bounds, DeleteMode::Step, step_keys)?;
        delete.resume_token = optional("resume", resume, data)?.unwrap_or_default();
        self.timed(Kind::DeleteRange(delete), timeout)
    }

    fn lock(
        &self,
        name: &Object<'_>,
        ttl: &Object<'_>,
        waits: bool,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        self.timed(Kind::Acquire(acquire(name, ttl, waits)?), timeout)
    }

    fn campaign(
        &self,
        name: &Object<'_>,
        value: &Object<'_>,
        ttl: &Object<'_>,
        timeout: &Object<'_>,
    ) -> PyResult<Call> {
        let value = Some(data("value", value)?);
        self.timed(Kind::Acquire(Acquire { value, ..acquire(name, ttl, true)? }), timeout)
    }

    fn wait_lost(&self, number: u64, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::WaitLost(number), timeout)
    }

    fn release(&self, number: u64) -> Call {
        self.untimed(Kind::Release(number))
    }

    fn leader(&self, name: &Object<'_>, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::Leader(data("name", name)?), timeout)
    }

    fn next_leader(&self, name: &Object<'_>, known: &Object<'_>) -> PyResult<Call> {
        Ok(self.untimed(Kind::NextLeader(data("name", name)?, optional("known", known, data)?)))
    }

    fn begin(&self, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::Begin, timeout)
    }

    fn read_in(
        &self,
        number: u64,
        skipped: usize,
        parts: Vec<Part<'_>>,
        keys: &Bound<'_, PyList>,
    ) -> PyResult<Call> {
        let keys = keys.iter().map(|key| data("a key", &key)).collect::<PyResult<_>>()?;
        let step = Step { number, skipped, writes: operations(parts)? };
        Ok(self.untimed(Kind::ReadIn(step, keys)))
    }

    fn scan_in(
        &self,
        number: u64,
        skipped: usize,
        parts: Vec<Part<'_>>,
        bounds: Bounds<'_>,
        options: (Object<'_>, Object<'_>),
    ) -> PyResult<Call> {
        let scan = Scan {
            range: range(&bounds)?,
            limit: optional("limit", &options.0, integer)?,
            reverse: flag("reverse", &options.1)?,
            ..Scan::default()
        };
        let step = Step { number, skipped, writes: operations(parts)? };
        Ok(self.untimed(Kind::ScanIn(step, scan)))
    }

    fn finish(
        &self,
        number: u64,
        skipped: usize,
        parts: Vec<Part<'_>>,
        has_failed: bool,
    ) -> PyResult<Call> {
        let step = Step { number, skipped, writes: operations(parts)? };
        Ok(self.untimed(Kind::Finish { step, has_failed }))
    }

    fn connect(&self, timeout: &Object<'_>) -> PyResult<Call> {
        self.timed(Kind::Connect, timeout)
    }

    fn session_mark(&self) -> Call {
        self.prepare(bridge::Call::new(Kind::SessionMark))
    }

    fn take_in(&self, mark: &Object<'_>) -> PyResult<Call> {
        Ok(self.prepare(bridge::Call::new(Kind::TakeIn(data("mark", mark)?))))
    }

    fn server_time(&self) -> Call {
        self.prepare(bridge::Call::new(Kind::ServerTime))
    }

    fn stats(&self) -> Call {
        self.prepare(bridge::Call::new(Kind::Stats))
    }

    fn close(&self) -> Call {
        self.prepare(bridge::Call::new(Kind::Close))
    }
}

impl Calls {
    /// Prepares a call on the keyspace. It is checked now, so that a pipeline with an invalid
    /// operation sends none.
    fn timed(&self, kind: Kind, timeout: &Object<'_>) -> PyResult<Call> {
        let keyspace = self.keyspace.clone();
        let (py, timeout) = (timeout.py(), optional("timeout", timeout, duration)?);
        let call = bridge::Call { keyspace, timeout, trace: None, kind };
        call.check().map_err(|failure| refused(py, failure))?;
        Ok(self.prepare(call))
    }

    fn untimed(&self, kind: Kind) -> Call {
        self.prepare(bridge::Call { keyspace: self.keyspace.clone(), ..bridge::Call::new(kind) })
    }

    fn prepare(&self, call: bridge::Call) -> Call {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Call { id, handle: self.handle.clone(), call: Mutex::new(Some(call)) }
    }

    fn read(&self, read: &Read<'_>, after_write: Option<String>) -> PyResult<ReadOptions> {
        let (consistency, max_staleness, any_replica, at) = read;
        let at = optional("at", at, version)?;
        // A version or a mark decides by itself what the read sees and which replica answers.
        let (default, is_anywhere) = match at.is_some() || after_write.is_some() {
            true => (None, false),
            false => (self.consistency, self.any_replica),
        };
        Ok(ReadOptions {
            consistency: arguments::consistency(consistency, max_staleness)?.or(default),
            any_replica: optional("any_replica", any_replica, flag)?.unwrap_or(is_anywhere),
            at,
            after_write,
        })
    }
}

fn operations(parts: Vec<Part<'_>>) -> PyResult<Vec<Operation>> {
    let operations =
        parts.into_iter().map(|(kind, key, argument, ttl, expiry, keep_ttl, when, keyspace)| {
            let action = match kind.to_str()? {
                "put" if flag("keep_ttl", &keep_ttl)? => Action::PutKeepTtl {
                    value: data("value", &argument)?,
                    ttl: optional("ttl", &ttl, duration)?,
                },
                "touch" => Action::Touch(optional("ttl", &ttl, duration)?),
                "put" => put(&argument, &ttl)?,
                "increment" => {
                    let (by, min, max): (Object<'_>, Object<'_>, Object<'_>) =
                        argument.extract()?;
                    let bounds = [optional("min", &min, integer)?, optional("max", &max, integer)?];
                    increment(&by, &ttl, &keep_ttl, bounds)?
                }
                "append" => {
                    let (value, counter): (Object<'_>, Object<'_>) = argument.extract()?;
                    let (value, counter) = (data("value", &value)?, data("counter", &counter)?);
                    Action::Append { counter, value, ttl: optional("ttl", &ttl, duration)? }
                }
                "delete" => Action::Delete,
                "push" => {
                    let delay = optional("delay", &ttl, duration)?;
                    Action::Push(data("body", &argument)?, delay.unwrap_or_default())
                }
                _ => Action::Check,
            };
            let keyspace = optional("keyspace", &keyspace, text)?;
            let expires_at_ms = optional("expires_at", &expiry, integer)?;
            Ok(Operation { keyspace, expires_at_ms, ..operation(&key, action, when)? })
        });
    operations.collect()
}

fn acquire(name: &Object<'_>, ttl: &Object<'_>, waits: bool) -> PyResult<Acquire> {
    let ttl = optional("ttl", ttl, duration)?;
    Ok(Acquire { name: data("name", name)?, ttl, value: None, waits })
}

fn operation(key: &Object<'_>, action: Action, when: When<'_>) -> PyResult<Operation> {
    let (key, condition) = (data("key", key)?, condition(when)?);
    Ok(Operation { keyspace: None, key, action, condition, expires_at_ms: None })
}

fn put(value: &Object<'_>, ttl: &Object<'_>) -> PyResult<Action> {
    Ok(Action::Put { value: data("value", value)?, ttl: optional("ttl", ttl, duration)? })
}

fn increment(
    by: &Object<'_>,
    ttl: &Object<'_>,
    keep_ttl: &Object<'_>,
    bounds: [Option<i64>; 2],
) -> PyResult<Action> {
    Ok(Action::Increment {
        by: integer("by", by)?,
        ttl: optional("ttl", ttl, duration)?,
        keep_ttl: flag("keep_ttl", keep_ttl)?,
        bounds,
    })
}

fn scan(
    bounds: &Bounds<'_>,
    selection: Option<Selection<'_>>,
    (limit, reverse, keys_only, at, page_bytes): &ScanOptions<'_>,
) -> PyResult<Scan> {
    Ok(Scan {
        range: range(bounds)?,
        query: selection.map(query).transpose()?,
        limit: optional("limit", limit, integer)?,
        reverse: flag("reverse", reverse)?,
        keys_only: flag("keys_only", keys_only)?,
        at: optional("at", at, version)?,
        page_bytes: optional("page_bytes", page_bytes, integer)?,
        ..Scan::default()
    })
}

fn delete_range(
    bounds: &Bounds<'_>,
    mode: DeleteMode,
    step_keys: &Object<'_>,
) -> PyResult<DeleteRange> {
    let step_keys = optional("step_keys", step_keys, integer)?;
    Ok(DeleteRange { range: range(bounds)?, mode, step_keys, ..DeleteRange::default() })
}
