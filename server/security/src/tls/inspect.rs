//! Validates a node's credentials without starting it, for `coracle doctor --here`.

use std::sync::Arc;

use coracle_server_base::clock::RealClock;
use coracle_server_base::config::Config;
use coracle_storage_env::fs::RealFs;

use super::store::{Tls, TlsStatus};

impl Tls {
    /// Reads and validates `tls.credentials` on this machine as a start does; `None` if it is not
    /// set. Blocks.
    pub fn inspect(config: &Config) -> Result<Option<TlsStatus>, String> {
        let tls = Tls::load(config, Arc::new(RealFs), Arc::new(RealClock))?;
        Ok(tls.map(|tls| tls.status()))
    }
}
