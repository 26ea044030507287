//! Builds hosts for the tests of this crate and of those above it.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use coracle_storage::LogOptions;
use coracle_storage::log::{Log, Recovery};
use coracle_storage::state::MapEngines;
use coracle_storage_env::exec::Exec;
use coracle_storage_env::fs::Fs;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::error::GroupError;
use crate::host::{HostOptions, LogBudget};
use crate::lease::Timing;
use crate::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use crate::observer::{Observer, Stage};

/// Opens the log in `dir`, and returns the options of a host without peers whose stores are maps. A
/// test replaces the fields that it cares about.
pub fn host_options(fs: Arc<dyn Fs>, exec: Arc<dyn Exec>, dir: &Path) -> (HostOptions, Recovery) {
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let opened = Log::open(fs.clone(), exec.clone(), &dir.join("log"), options);
    let (log, recovery) = opened.expect("the log opens");
    (host_options_with(log, fs, exec, dir), recovery)
}

/// Like [`host_options`], for a log that the test has opened.
pub fn host_options_with(
    log: Log,
    fs: Arc<dyn Fs>,
    exec: Arc<dyn Exec>,
    dir: &Path,
) -> HostOptions {
    HostOptions {
        shards: dir.join("shards"),
        timing: Timing::default(),
        log,
        log_budget: LogBudget { disk_bytes: 8 << 20, index_bytes: 8 << 20 },
        engines: Arc::new(MapEngines::new(fs)),
        exec,
        clock: Arc::new(WallClock),
        transport: Arc::new(NoPeers),
        observer: Arc::new(NoopObserver),
        incarnation: 1,
        stop: CancellationToken::new(),
        on_hang: Arc::new(|| panic!("the disk hangs")),
    }
}

/// The system's clock, which ignores virtual time.
pub struct WallClock;

impl Clock for WallClock {
    #[allow(clippy::disallowed_methods, reason = "this implements the env")]
    fn now_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
    }

    fn check(&self) -> Result<(), GroupError> {
        Ok(())
    }
}

/// The transport of a node without peers.
pub struct NoPeers;

impl Transport for NoPeers {
    fn ask(&self, _: Address, _: Lane, _: Bytes, _: Duration) -> ResponseFuture {
        let error = TransportError::Unreachable("there are no peers".to_owned());
        Box::pin(std::future::ready(Err(error)))
    }
}

/// An observer that ignores all events.
pub struct NoopObserver;

impl Observer for NoopObserver {
    fn stage(&self, _: Stage, _: Duration) {}

    fn elected(&self) {}
}
