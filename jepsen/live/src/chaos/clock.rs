//! Shifts a node's wall clock with libfaketime, which reads the offset from a file. Monotonic time
//! (timeouts, leases) is unaffected.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::{shell, tools};
use crate::cluster::process::http_get;

/// Metric for how far a peer's clock is ahead of the node's own.
const METRIC: &str = "coracle_clock_offset_seconds{";
const POLL: Duration = Duration::from_millis(50);

/// Directory of libfaketime's per-process files, which leak when a process is killed.
const SHM_DIR: &str = "/dev/shm";

/// Mounts a private `/dev/shm`, so that leaked files vanish with the namespace. Skipped if it would
/// hide the working directory `dir`.
pub(super) fn isolate_shm(dir: &Path) -> Result<(), String> {
    if dir.starts_with(SHM_DIR) {
        return Ok(());
    }
    shell::sh(&format!("mount -t tmpfs -o size=64m coracle-jepsen {SHM_DIR}")).map(drop)
}

/// A node's clock.
pub(super) struct FakeClock {
    file: PathBuf,
    library: Option<PathBuf>,
}

impl FakeClock {
    /// Creates a clock with no offset.
    pub(super) fn make(file: PathBuf) -> Result<FakeClock, String> {
        let clock = FakeClock { file, library: tools::faketime() };
        clock.set(0)?;
        Ok(clock)
    }

    /// Returns the command prefix that execs a program under this clock.
    pub(super) fn wrapper(&self) -> Vec<String> {
        let Some(library) = &self.library else { return Vec::new() };
        vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.file.display()),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
            // Apply changes to the file immediately, not after several seconds.
            "FAKETIME_NO_CACHE=1".to_owned(),
        ]
    }

    /// Fails if libfaketime is not available.
    pub(super) fn check_supported(&self) -> Result<(), String> {
        match self.library {
            Some(_) => Ok(()),
            None => Err("libfaketime not found: install it".to_owned()),
        }
    }

    /// Sets the clock's offset.
    pub(super) fn set(&self, seconds: i64) -> Result<(), String> {
        let new = self.file.with_extension("new");
        let written = std::fs::write(&new, format!("{seconds:+}\n"));
        // Replace the file atomically: a partial one would mean a different offset.
        let written = written.and_then(|()| std::fs::rename(&new, &self.file));
        written.map_err(|error| format!("{}: {error}", self.file.display()))
    }
}

/// Waits until the node's metrics show an offset of `seconds` relative to a peer. Fails after
/// `within`.
pub(super) async fn wait_detected(
    http: &str,
    seconds: i64,
    within: Duration,
) -> Result<(), String> {
    let began = Instant::now();
    loop {
        // The node may still be starting.
        let metrics = http_get(http, "/metrics").await.unwrap_or_default();
        if offsets(&metrics).any(|offset| (offset + seconds as f64).abs() < 1.0) {
            return Ok(());
        }
        if began.elapsed() >= within {
            return Err(format!("{http} did not detect its clock offset of {seconds} s"));
        }
        tokio::time::sleep(POLL).await;
    }
}

fn offsets(metrics: &str) -> impl Iterator<Item = f64> {
    let lines = metrics.lines().filter_map(|line| line.strip_prefix(METRIC));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_offsets_of_all_peers() {
        let metrics = "coracle_clock_offset_seconds{peer=\"n1\"} -3600.02\ncoracle_x 7\n\
            coracle_clock_offset_seconds{peer=\"n2\"} 0\n";
        assert_eq!(offsets(metrics).collect::<Vec<_>>(), [-3600.02, 0.0]);
    }
}
