//! Shifts a node's wall clock with libfaketime, which reads the offset from a file. Monotonic time
//! (timeouts, leases) is unaffected.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::{shell, tools};
use crate::cluster::process::http_get;

/// Metric for how far a peer's clock is ahead of the node's own.
const METRIC: &str = "coracle_clock_offset_seconds{";
/// Time after which a program that has not printed its version counts as hung.
const VERSION_TIMEOUT: &str = "20s";
const POLL: Duration = Duration::from_millis(50);

/// Directory of libfaketime's per-process files, which leak when a process is killed.
const SHM_DIR: &str = "/dev/shm";

/// Mounts a private `/dev/shm`, so that leaked files vanish with the namespace. Skipped if it would
/// hide the working directory `dir`.
pub(crate) fn isolate_shm(dir: &Path) -> Result<(), String> {
    if dir.starts_with(SHM_DIR) {
        return Ok(());
    }
    shell::sh(&format!("mount -t tmpfs -o size=64m coracle-jepsen {SHM_DIR}")).map(drop)
}

/// A node's clock.
pub(crate) struct FakeClock {
    file: PathBuf,
    library: PathBuf,
}

impl FakeClock {
    /// Creates a clock with an offset. Fails if libfaketime is not installed.
    pub(crate) fn make(file: PathBuf, seconds: i64) -> Result<FakeClock, String> {
        let library = tools::faketime().ok_or("libfaketime not found: install it")?;
        let clock = FakeClock { file, library };
        clock.set(seconds)?;
        Ok(clock)
    }

    /// Returns the command prefix that execs a program under this clock.
    pub(crate) fn wrapper(&self) -> Vec<String> {
        vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", self.library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.file.display()),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
            // Apply changes to the file immediately, not after several seconds.
            "FAKETIME_NO_CACHE=1".to_owned(),
        ]
    }

    /// Fails if the program does not start under this clock. Its nodes would only time out.
    pub(crate) fn check_runs(&self, program: &Path) -> Result<(), String> {
        let version = [program.display().to_string(), "--version".to_owned()];
        // A program that fails without the library must report its own error.
        shell::run(&version)?;
        let mut words = ["timeout", "--signal=KILL", VERSION_TIMEOUT].map(str::to_owned).to_vec();
        words.extend(self.wrapper().into_iter().chain(version));
        shell::run(&words).map(drop).map_err(|_| {
            format!(
                "{} does not start under libfaketime, which shifts the nodes' clocks. This is \
                 expected of packages and release builds, whose allocator jemalloc hangs there. To \
                 test wrong clocks, run ./x jepsen without --program",
                program.display()
            )
        })
    }

    /// Sets the clock's offset.
    pub(crate) fn set(&self, seconds: i64) -> Result<(), String> {
        let new = self.file.with_extension("new");
        let written = std::fs::write(&new, format!("{seconds:+}\n"));
        // Replace the file atomically: a partial one would mean a different offset.
        let written = written.and_then(|()| std::fs::rename(&new, &self.file));
        written.map_err(|error| format!("{}: {error}", self.file.display()))
    }
}

/// Waits until the node's metrics show an offset of `seconds` relative to a peer. Fails after
/// `within`.
pub(crate) async fn wait_detected(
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
