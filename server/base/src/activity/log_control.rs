//! Lets a node change the log level and read the latest log lines. The program that installs the
//! `tracing` subscriber provides both, once per process; the simulation does not.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Longest change of the log level, so that a forgotten one ends before it fills a disk.
pub const LOG_LEVEL_LASTS_MAX: Duration = Duration::from_secs(24 * 3_600);

static INSTALLED: OnceLock<Arc<dyn LogControl>> = OnceLock::new();

/// Control over the log of a process.
pub trait LogControl: Send + Sync {
    /// Logs Coracle's own lines at `level` until `lasts` has passed or the next call. Returns the
    /// configured filter, which applies afterwards, or what is wrong with the arguments.
    fn set_level(&self, level: &str, lasts: Duration) -> Result<String, String>;

    /// Returns the latest lines, oldest first. They contain no key, value or secret.
    fn recent_lines(&self) -> Vec<String>;
}

/// Sets the log control of this process. Only the first call has an effect, as for the subscriber.
pub fn install_log_control(control: Arc<dyn LogControl>) {
    INSTALLED.get_or_init(|| control);
}

/// Returns the log control of this process, if it has one.
pub fn log_control() -> Option<Arc<dyn LogControl>> {
    INSTALLED.get().cloned()
}
