//! Creates a client from the settings that `_base.py` collects.

use std::path::PathBuf;
use std::sync::Arc;

use coracle_bridge::{self as bridge, Secret, Settings, options};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;

use crate::arguments::{Object, duration, flag, integer, optional, text, text_or_bytes};
use crate::engine::ENGINE;
use crate::failure::refused;

/// The connections and the session that a client and its keyspaces share.
#[pyclass(frozen, weakref, module = "coracle_kv._native")]
pub(crate) struct Handle(pub(crate) Arc<bridge::Handle>);

#[pymethods]
impl Handle {
    #[new]
    fn new(given: &Object<'_>) -> PyResult<Handle> {
        let handle = bridge::Handle::new(&ENGINE, settings(given)?);
        Ok(Handle(Arc::new(handle.map_err(|failure| refused(given.py(), failure))?)))
    }

    /// Closes the client without waiting.
    fn close(&self) {
        self.0.close();
    }
}

/// Converts a dictionary with all settings.
pub(crate) fn settings(given: &Object<'_>) -> PyResult<Settings> {
    let when_full = options::when_full(&text("when_full", &given.get_item("when_full")?)?);
    let pairs: Vec<(Object<'_>, Object<'_>)> = given.get_item("address_map")?.extract()?;
    let address = |address| text("an address of address_map", address);
    let address_map = pairs.iter().map(|(from, to)| Ok((address(from)?, address(to)?)));
    Ok(Settings {
        seeds: setting(given, "seeds", text)?.unwrap_or_default(),
        name: setting(given, "name", text)?,
        credentials: secret(given, "credentials", "credentials_pem")?,
        node_name: setting(given, "node_name", text)?,
        token: secret(given, "token_file", "token")?,
        operation_timeout: setting(given, "timeout", duration)?,
        attempt_timeout: setting(given, "attempt_timeout", duration)?,
        connect_timeout: setting(given, "connect_timeout", duration)?,
        idle_timeout: setting(given, "idle_timeout", duration)?,
        max_in_flight_per_node: setting(given, "max_in_flight_per_node", integer)?,
        when_full: Some(when_full.map_err(|failure| refused(given.py(), failure))?),
        zone: setting(given, "zone", text)?,
        region: setting(given, "region", text)?,
        hedge_reads: setting(given, "hedge_reads", flag)?,
        // Each view of the client has its own default.
        consistency: None,
        address_map: address_map.collect::<PyResult<_>>()?,
    })
}

fn setting<T>(
    given: &Object<'_>,
    name: &str,
    convert: impl FnOnce(&str, &Object<'_>) -> PyResult<T>,
) -> PyResult<Option<T>> {
    optional(name, &given.get_item(name)?, convert)
}

fn secret(given: &Object<'_>, path_name: &str, text_name: &str) -> PyResult<Option<Secret>> {
    let path: Option<PathBuf> = given.get_item(path_name)?.extract()?;
    match (path, setting(given, text_name, text_or_bytes)?) {
        (Some(_), Some(_)) => {
            Err(PyTypeError::new_err(format!("pass either {path_name} or {text_name}, not both")))
        }
        (path, text) => Ok(path.map(Secret::Path).or(text.map(Secret::Text))),
    }
}
