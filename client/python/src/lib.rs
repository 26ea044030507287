//! Connects the Python package `coracle_kv` to the bridge, as the module `coracle_kv._native`. It
//! knows no event loop, and waits for no answer, except when it releases the named locks at exit.
//!
//! Three rules keep forks and exits safe:
//! - No function releases the GIL, so no other thread is in the bridge during a fork.
//! - No lock or borrow is held while a Python object is created or dropped. That can run the
//!   garbage collector, whose finalizers may switch threads, call this module or fork. All classes
//!   are frozen.
//! - Python code is not called from here. At exit the interpreter ends a daemon thread by unwinding
//!   it, which aborts the process if it crosses a Rust frame. `collector` holds finalizers back.
//!
//! Not here: the public API, its documentation, and waiting. They are in `coracle_kv/*.py`.

mod collector;
mod failure;
mod arguments;
mod keys;
mod engine;
mod entry;
mod answer;
mod handle;
mod calls;
mod mailbox;
mod memory;

use pyo3::prelude::*;

#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    collector::prepare(module.py())?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<failure::Failure>()?;
    module.add_class::<entry::Entry>()?;
    module.add_class::<entry::Item>()?;
    module.add_class::<handle::Handle>()?;
    module.add_class::<calls::Call>()?;
    module.add_class::<calls::Calls>()?;
    module.add_class::<mailbox::Mailbox>()?;
    module.add_class::<memory::Cluster>()?;
    module.add_function(wrap_pyfunction!(keys::join_key, module)?)?;
    module.add_function(wrap_pyfunction!(keys::split_key, module)?)?;
    module.add_function(wrap_pyfunction!(engine::release_locks, module)?)?;
    module.add_function(wrap_pyfunction!(engine::pause, module)?)?;
    module.add_function(wrap_pyfunction!(engine::resume, module)?)?;
    module.add_function(wrap_pyfunction!(engine::abandon, module)?)?;
    module.add_function(wrap_pyfunction!(engine::stop_if_unused, module)?)?;
    module.add_function(wrap_pyfunction!(engine::run_briefly, module)?)
}
