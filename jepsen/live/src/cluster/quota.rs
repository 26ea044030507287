//! Limits the CPU use of processes with cgroups v1 or v2. Requires root.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT_V1: &str = "/sys/fs/cgroup/cpu";
const ROOT_V2: &str = "/sys/fs/cgroup";

/// Quota period. Short, so that a throttled process waits for milliseconds, well below the
/// heartbeat timeout.
const PERIOD_US: u64 = 10_000;

/// CPU quotas, with one cgroup per process. Dropping this lifts the limits.
pub struct Quota {
    groups: Vec<PathBuf>,
    root: &'static Path,
}

impl Quota {
    /// Limits each process to `share` of a core.
    pub fn limit(pids: &[u32], share: f64) -> Result<Quota, String> {
        let is_v2 = Path::new(ROOT_V2).join("cgroup.controllers").exists();
        let root = Path::new(if is_v2 { ROOT_V2 } else { ROOT_V1 });
        let mut quota = Quota { groups: Vec::new(), root };
        let quota_us = (PERIOD_US as f64 * share) as u64;
        if is_v2 {
            write(&root.join("cgroup.subtree_control"), "+cpu")?;
        }
        for pid in pids {
            let group = root.join(format!("coracle-jepsen-{pid}"));
            fs::create_dir(&group).map_err(|error| format!("{}: {error}", group.display()))?;
            quota.groups.push(group.clone());
            if is_v2 {
                write(&group.join("cpu.max"), &format!("{quota_us} {PERIOD_US}"))?;
            } else {
                write(&group.join("cpu.cfs_period_us"), &PERIOD_US.to_string())?;
                write(&group.join("cpu.cfs_quota_us"), &quota_us.to_string())?;
            }
            write(&group.join("cgroup.procs"), &pid.to_string())?;
        }
        Ok(quota)
    }
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    fs::write(file, text)
        .map_err(|error| format!("{}: {error} (writing cgroups requires root)", file.display()))
}

impl Drop for Quota {
    fn drop(&mut self) {
        for group in &self.groups {
            let pids = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
            for pid in pids.lines() {
                // The process may have exited.
                let _ = fs::write(self.root.join("cgroup.procs"), pid);
            }
            let _ = fs::remove_dir(group);
        }
    }
}
