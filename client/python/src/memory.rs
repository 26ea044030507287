//! Exposes the cluster in memory. `testing.py` documents its controls.

use std::sync::Arc;

use coracle_bridge::{self as bridge, MemoryCluster};
use pyo3::prelude::*;

use crate::arguments::{Object, duration, integer, text};
use crate::engine::{ENGINE, notice_fork};
use crate::failure::refused;
use crate::handle::{Handle, settings};

/// A cluster in memory.
#[pyclass(frozen, module = "coracle_kv._native")]
pub(crate) struct Cluster(MemoryCluster);

#[pymethods]
impl Cluster {
    #[new]
    fn new() -> Cluster {
        notice_fork();
        Cluster(MemoryCluster::new(&ENGINE))
    }

    fn client(&self, given: &Object<'_>) -> PyResult<Handle> {
        Ok(Handle(Arc::new(raise(given.py(), self.0.client(settings(given)?))?)))
    }

    fn create_keyspace(&self, name: &Object<'_>, entity: &Object<'_>) -> PyResult<()> {
        raise(name.py(), self.0.create_keyspace(&text("name", name)?, &text("entity", entity)?))
    }

    fn lose_answers(&self, writes: &Object<'_>) -> PyResult<()> {
        raise(writes.py(), self.0.lose_answers(integer("writes", writes)?))
    }

    fn lose_requests(&self, requests: &Object<'_>) -> PyResult<()> {
        raise(requests.py(), self.0.lose_requests(integer("requests", requests)?))
    }

    fn delay(&self, by: &Object<'_>) -> PyResult<()> {
        raise(by.py(), self.0.delay(duration("by", by)?))
    }

    fn advance(&self, by: &Object<'_>) -> PyResult<()> {
        raise(by.py(), self.0.advance(duration("by", by)?))
    }

    fn stop(&self, node: &Object<'_>) -> PyResult<()> {
        raise(node.py(), self.0.stop(integer("node", node)?))
    }

    fn restart(&self, node: &Object<'_>) -> PyResult<()> {
        raise(node.py(), self.0.restart(integer("node", node)?))
    }

    fn fail_over(&self, node: &Object<'_>) -> PyResult<()> {
        raise(node.py(), self.0.fail_over(integer("node", node)?))
    }

    fn nodes(&self, py: Python<'_>) -> PyResult<Vec<u64>> {
        raise(py, self.0.nodes())
    }

    fn connections(&self, py: Python<'_>) -> PyResult<usize> {
        raise(py, self.0.connections())
    }

    /// Returns the fields of `testing.Counts`.
    fn counts(&self, py: Python<'_>) -> PyResult<[u64; 5]> {
        let all = raise(py, self.0.counts())?;
        Ok([all.requests, all.writes, all.duplicates, all.lost_requests, all.lost_answers])
    }
}

fn raise<T>(py: Python<'_>, result: Result<T, bridge::Failure>) -> PyResult<T> {
    result.map_err(|failure| refused(py, failure))
}
