//! Samples the resident memory of processes from `/proc`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// Sampling interval.
const INTERVAL: Duration = Duration::from_millis(50);

/// Returns a process's resident memory in bytes; `None` if it has exited.
pub(crate) fn resident(pid: u32) -> Option<u64> {
    field(pid, "VmRSS:")
}

/// Returns a process's peak resident memory in bytes.
pub(crate) fn resident_max(pid: u32) -> Option<u64> {
    field(pid, "VmHWM:")
}

fn field(pid: u32, name: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    kib(&status, name).map(|kib| kib * 1024)
}

fn kib(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Periodic memory sampler. Processes are keyed by a name that survives restarts. Dropping it stops
/// the sampling.
pub struct MemorySampler {
    samples: Arc<Mutex<Samples>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Samples {
    pids: BTreeMap<usize, u32>,
    peak: BTreeMap<usize, u64>,
}

impl MemorySampler {
    /// Starts sampling the processes registered with [`MemorySampler::set`].
    pub fn start() -> MemorySampler {
        let samples = Arc::new(Mutex::new(Samples::default()));
        let of_task = samples.clone();
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                of_task.lock().sample();
            }
        });
        MemorySampler { samples, task }
    }

    /// Sets the process to sample for `name`; `None` while it is down.
    pub fn set(&self, name: usize, pid: Option<u32>) {
        let mut samples = self.samples.lock();
        match pid {
            Some(pid) => samples.pids.insert(name, pid),
            None => samples.pids.remove(&name),
        };
    }

    /// Returns each process's peak since the last call.
    pub fn take(&self) -> BTreeMap<usize, u64> {
        let mut samples = self.samples.lock();
        samples.sample();
        std::mem::take(&mut samples.peak)
    }
}

impl Samples {
    fn sample(&mut self) {
        for (name, pid) in &self.pids {
            let peak = self.peak.entry(*name).or_default();
            *peak = resident(*pid).unwrap_or(0).max(*peak);
        }
    }
}

impl Drop for MemorySampler {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_status() {
        let status = "Name:\tcoracle\nVmHWM:\t   20480 kB\nVmRSS:\t    1024 kB\n";
        assert_eq!((kib(status, "VmRSS:"), kib(status, "VmHWM:")), (Some(1_024), Some(20_480)));
        assert_eq!(kib(status, "VmSwap:"), None);
        assert!(resident(std::process::id()).is_some_and(|bytes| bytes > 0));
    }
}
