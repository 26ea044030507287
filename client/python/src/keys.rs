//! Builds keys from parts and splits them. `_keys.py` has the public functions.

use coracle_bridge::key_parts::{self, Part};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyInt, PyString};

use crate::arguments::{Object, data, integer, wrong_type};
use crate::collector;

const PART: &str = "a part of a key";

#[pyfunction]
pub(crate) fn join_key<'py>(
    py: Python<'py>,
    parts: Vec<Object<'py>>,
) -> PyResult<Bound<'py, PyBytes>> {
    let parts = parts.iter().map(part).collect::<PyResult<Vec<_>>>()?;
    Ok(PyBytes::new(py, &key_parts::join(parts)))
}

/// Returns each part as an `int` or as `bytes`.
#[pyfunction]
pub(crate) fn split_key(key: &Object<'_>) -> PyResult<Py<PyAny>> {
    let (py, key) = (key.py(), data("key", key)?);
    let parts = key_parts::split(&key).into_iter().map(|part| match part {
        Part::Text(text) => PyBytes::new(py, &text).into_py_any(py),
        Part::Number(number) => number.into_py_any(py),
    });
    let parts = parts.collect::<PyResult<Vec<_>>>()?;
    collector::postponed(py, || parts.into_py_any(py))
}

fn part(object: &Object<'_>) -> PyResult<Part<'static>> {
    if object.is_instance_of::<PyString>() || object.is_instance_of::<PyBytes>() {
        Ok(Part::from(Vec::from(data(PART, object)?)))
    } else if object.is_instance_of::<PyInt>() || object.hasattr("__index__")? {
        integer(PART, object).map(Part::Number)
    } else {
        Err(wrong_type(PART, "str, bytes or an int", object))
    }
}
