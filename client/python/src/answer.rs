//! Converts the bridge's answers. Tuples follow the fields of the classes in `_results.py`.

use coracle_bridge::{self as bridge, Answer, BatchOutcome, Page, Stats, Value, WriteResult};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

use crate::entry::{Entry, Item};
use crate::failure::Failure;

/// Returns the result of a call, which may be a `Failure`.
pub(crate) fn convert(
    py: Python<'_>,
    result: Result<Answer, bridge::Failure>,
) -> PyResult<Py<PyAny>> {
    let entry = |entry: Option<bridge::Entry>| entry.map(|entry| Entry::of(py, entry));
    match result {
        Err(failure) => Failure(failure).into_py_any(py),
        Ok(Answer::Done) => Ok(py.None()),
        Ok(Answer::Read(read)) => entry(read.entry).into_py_any(py),
        Ok(Answer::Entries(entries)) => {
            PyList::new(py, entries.into_iter().map(entry))?.into_py_any(py)
        }
        Ok(Answer::Items(items)) => {
            let items = items.into_iter().map(|pair| Item::of(py, pair));
            items.collect::<PyResult<Vec<_>>>()?.into_py_any(py)
        }
        Ok(Answer::Write(WriteResult { counter: Some(counter), .. })) => counter.into_py_any(py),
        Ok(Answer::Write(WriteResult { version, mark, current, .. })) => {
            let version = version.map(|version| version.0);
            (version.is_some(), version, mark, entry(current)).into_py_any(py)
        }
        Ok(Answer::Batch(outcome, mark, expiries)) => batch(py, outcome, mark, expiries),
        Ok(Answer::Page(answer)) => page(py, answer),
        Ok(Answer::Deleted(step)) => {
            let token = PyBytes::new(py, &step.resume_token);
            (step.deleted, step.version.0, token, step.done).into_py_any(py)
        }
        Ok(Answer::SessionMark(mark)) => PyBytes::new(py, &mark).into_py_any(py),
        Ok(Answer::Stats(stats)) => {
            let Stats { calls, requests, nearest, moved_on, hedges, hedges_won, .. } = stats;
            let queued = stats.queued.as_secs_f64();
            (calls, requests, nearest, moved_on, hedges, hedges_won, queued).into_py_any(py)
        }
        Ok(Answer::ServerTime(ms)) => ms.into_py_any(py),
        Ok(Answer::Acquired(None) | Answer::Leader(None)) => Ok(py.None()),
        Ok(Answer::Acquired(Some(grant))) => {
            let (key, value) = (PyBytes::new(py, &grant.key), PyBytes::new(py, &grant.value));
            (grant.token.0, key, value).into_py_any(py)
        }
        Ok(Answer::Leader(Some(value))) => PyBytes::new(py, &value).into_py_any(py),
        Ok(Answer::Begun(number)) => number.into_py_any(py),
        Ok(Answer::Lost(flag) | Answer::Released(flag)) => flag.into_py_any(py),
        Ok(Answer::Finished(appended)) => appended.into_py_any(py),
        Ok(Answer::Value(answer)) => value(py, answer),
    }
}

fn value(py: Python<'_>, answer: Value) -> PyResult<Py<PyAny>> {
    match answer {
        Value::Null => Ok(py.None()),
        Value::Flag(flag) => flag.into_py_any(py),
        Value::Count(count) => count.into_py_any(py),
        Value::Counter(counter) => counter.into_py_any(py),
        Value::Version(version) => version.0.into_py_any(py),
        Value::Duration(span) => span.as_secs_f64().into_py_any(py),
        Value::Text(text) => text.into_py_any(py),
        Value::Bytes(bytes) => PyBytes::new(py, &bytes).into_py_any(py),
        Value::Entry(entry) => Entry::of(py, entry).into_py_any(py),
        Value::Item(pair) => Item::of(py, pair)?.into_py_any(py),
        Value::List(items) => {
            let items = items.into_iter().map(|item| value(py, item));
            items.collect::<PyResult<Vec<_>>>()?.into_py_any(py)
        }
        Value::Record(fields) => {
            let fields = fields.into_iter().map(|(_, field)| value(py, field));
            PyTuple::new(py, fields.collect::<PyResult<Vec<_>>>()?)?.into_py_any(py)
        }
    }
}

fn batch(
    py: Python<'_>,
    outcome: BatchOutcome,
    mark: Option<String>,
    expiries: Vec<Option<u64>>,
) -> PyResult<Py<PyAny>> {
    let results = outcome.results.into_iter().zip(expiries).map(|(result, expiry)| {
        let current = result.current.map(|entry| Entry::of(py, entry));
        (result.condition_failed, current, result.value_left_out, result.counter, expiry)
    });
    (outcome.applied.map(|version| version.0), mark, PyList::new(py, results)?).into_py_any(py)
}

fn page(py: Python<'_>, page: Page) -> PyResult<Py<PyAny>> {
    let items = page.entries.into_iter().map(|pair| Item::of(py, pair));
    let items = items.collect::<PyResult<Vec<_>>>()?;
    (items, page.version.0, PyBytes::new(py, &page.resume_token), page.is_last).into_py_any(py)
}
