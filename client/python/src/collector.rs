//! Keeps the garbage collector from running finalizers inside this module.
//!
//! Python 3.11 collects whenever a container is created. A finalizer may release the GIL, and a
//! daemon thread that does so at exit aborts the process. Later versions collect between bytecodes.

use std::sync::OnceLock;

use pyo3::prelude::*;

/// The functions `isenabled`, `disable` and `enable` of `gc`. Set only on Python 3.11.
static SWITCHES: OnceLock<[Py<PyAny>; 3]> = OnceLock::new();

/// Looks the functions up. Doing so later could itself start a collection.
pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    if py.version_info() < (3, 12) {
        let gc = py.import("gc")?;
        let switches = [gc.getattr("isenabled")?, gc.getattr("disable")?, gc.getattr("enable")?];
        SWITCHES.get_or_init(|| switches.map(Bound::unbind));
    }
    Ok(())
}

/// Runs a function that creates containers, and postpones any collection until after it.
pub(crate) fn postponed<T>(py: Python<'_>, create: impl FnOnce() -> PyResult<T>) -> PyResult<T> {
    let Some([is_enabled, disable, enable]) = SWITCHES.get() else { return create() };
    if !is_enabled.call0(py)?.is_truthy(py)? {
        return create();
    }
    disable.call0(py)?;
    let created = create();
    enable.call0(py)?;
    created
}
