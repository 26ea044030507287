//! Defines the results of reads. They are native because one call may return thousands.
//!
//! Values are copied at once, so that a kept entry does not hold the buffer of a whole response.

use coracle_bridge::{self as bridge, KeyValue};
use pyo3::exceptions::PyUnicodeDecodeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyInt, PyString, PyTuple};

use crate::collector;

/// Maximum bytes of a value in a `repr`, which may go to a log. The rest is left out.
const REPR_BYTES_MAX: usize = 64;

/// A stored value with its version and expiry.
#[pyclass(frozen, subclass, module = "coracle_kv")]
pub(crate) struct Entry {
    /// The value, as stored.
    #[pyo3(get)]
    value: Py<PyBytes>,
    /// Version of the write that stored the value.
    #[pyo3(get)]
    version: u64,
    /// Expiry in milliseconds since 1970; `None` for never.
    #[pyo3(get)]
    expires_at_ms: Option<u64>,
}

/// An entry with its key, from a scan.
#[pyclass(frozen, extends = Entry, module = "coracle_kv")]
pub(crate) struct Item {
    /// The key, as stored.
    #[pyo3(get)]
    key_bytes: Py<PyBytes>,
}

impl Entry {
    pub(crate) fn of(py: Python<'_>, entry: bridge::Entry) -> Entry {
        Entry::new(PyBytes::new(py, &entry.value).unbind(), entry.version.0, entry.expires_at_ms)
    }

    fn describe(&self, py: Python<'_>) -> PyResult<String> {
        let value = self.value.as_bytes(py);
        let shown = PyBytes::new(py, &value[..value.len().min(REPR_BYTES_MAX)]).repr()?;
        let more = if value.len() > REPR_BYTES_MAX { "..." } else { "" };
        let expiry = self.expires_at_ms.map(|ms| format!(", expires_at_ms={ms}"));
        Ok(format!("value={shown}{more}, version={}{}", self.version, expiry.unwrap_or_default()))
    }
}

#[pymethods]
impl Entry {
    #[new]
    #[pyo3(signature = (value, version, expires_at_ms = None))]
    fn new(value: Py<PyBytes>, version: u64, expires_at_ms: Option<u64>) -> Entry {
        Entry { value, version, expires_at_ms }
    }

    /// The value, decoded as UTF-8.
    #[getter]
    fn text<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyString>> {
        decode(py, &self.value, "the value is not text, use .value")
    }

    fn __int__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        py.get_type::<PyInt>().call1((&self.value,))
    }

    fn __eq__(this: &Bound<'_, Entry>, other: &Bound<'_, Entry>) -> PyResult<bool> {
        arguments(this)?.eq(arguments(other)?)
    }

    fn __hash__(this: &Bound<'_, Entry>) -> PyResult<isize> {
        arguments(this)?.hash()
    }

    fn __reduce__<'py>(this: &Bound<'py, Entry>) -> PyResult<Bound<'py, PyTuple>> {
        let parts = (this.get_type(), arguments(this)?);
        collector::postponed(this.py(), || parts.into_pyobject(this.py()))
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        Ok(format!("Entry({})", self.describe(py)?))
    }
}

impl Item {
    pub(crate) fn of(py: Python<'_>, pair: KeyValue) -> PyResult<Py<Item>> {
        let [key, value] = [pair.key, pair.value].map(|bytes| PyBytes::new(py, &bytes).unbind());
        Py::new(py, Item::new(key, value, pair.version.0, pair.expires_at_ms))
    }
}

#[pymethods]
impl Item {
    #[new]
    #[pyo3(signature = (key_bytes, value, version, expires_at_ms = None))]
    fn new(
        key_bytes: Py<PyBytes>,
        value: Py<PyBytes>,
        version: u64,
        expires_at_ms: Option<u64>,
    ) -> PyClassInitializer<Item> {
        let entry = Entry::new(value, version, expires_at_ms);
        PyClassInitializer::from(entry).add_subclass(Item { key_bytes })
    }

    /// The key, decoded as UTF-8.
    #[getter]
    fn key<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyString>> {
        decode(py, &self.key_bytes, "the key is not text, use .key_bytes")
    }

    fn __repr__(this: &Bound<'_, Item>) -> PyResult<String> {
        let key = this.get().key_bytes.bind(this.py()).repr()?;
        Ok(format!("Item(key_bytes={key}, {})", this.as_super().get().describe(this.py())?))
    }
}

/// Returns the arguments that create an equal entry or item.
fn arguments<'py>(object: &Bound<'py, Entry>) -> PyResult<Bound<'py, PyTuple>> {
    let Entry { value, version, expires_at_ms } = object.get();
    collector::postponed(object.py(), || match object.cast::<Item>() {
        Ok(item) => {
            (&item.get().key_bytes, value, *version, *expires_at_ms).into_pyobject(object.py())
        }
        Err(_) => (value, *version, *expires_at_ms).into_pyobject(object.py()),
    })
}

fn decode<'py>(
    py: Python<'py>,
    bytes: &Py<PyBytes>,
    advice: &'static str,
) -> PyResult<Bound<'py, PyString>> {
    str::from_utf8(bytes.as_bytes(py)).map(|text| PyString::new(py, text)).map_err(|error| {
        let start = error.valid_up_to();
        PyUnicodeDecodeError::new_err(("utf-8", bytes.clone_ref(py), start, start + 1, advice))
    })
}
