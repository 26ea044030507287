//! Hands the bridge's failures to Python.

use coracle_bridge as bridge;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::collector;

/// A failed call. The caller's thread creates the exception from it.
#[pyclass(frozen, module = "coracle_kv._native")]
pub(crate) struct Failure(pub(crate) bridge::Failure);

#[pymethods]
impl Failure {
    #[getter]
    fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns the attributes of the exception.
    fn fields<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let (failure, fields) = (&self.0, collector::postponed(py, || Ok(PyDict::new(py)))?);
        fields.set_item("kind", &failure.kind)?;
        fields.set_item("outcome", failure.outcome)?;
        fields.set_item("reason", &failure.reason)?;
        fields.set_item("retryable", failure.retryable)?;
        fields.set_item("retry_after", failure.retry_after.map(|wait| wait.as_secs_f64()))?;
        fields.set_item("limit", &failure.limit)?;
        fields.set_item("key", &failure.key)?;
        fields.set_item("shard", failure.shard)?;
        fields.set_item("node", failure.node)?;
        fields.set_item("attempts", failure.attempts)?;
        fields.set_item("request_id", &failure.request_id)?;
        Ok(fields)
    }
}

/// Returns the exception for a refused argument or setting.
pub(crate) fn refused(py: Python<'_>, failure: bridge::Failure) -> PyErr {
    let class = match failure.kind.as_str() {
        "InvalidArgument" | "Conflict" => "InvalidArgumentError",
        _ => "CoracleError",
    };
    let create = || {
        let class = py.import("coracle_kv._errors")?.getattr(class)?;
        let error = class.call1((&failure.message,))?;
        error.setattr("kind", &failure.kind)?;
        Ok(PyErr::from_value(error))
    };
    collector::postponed(py, create).unwrap_or_else(|error: PyErr| error)
}

/// Returns an `InvalidArgumentError`.
pub(crate) fn invalid(py: Python<'_>, message: impl Into<String>) -> PyErr {
    refused(py, bridge::Failure::invalid(message))
}
