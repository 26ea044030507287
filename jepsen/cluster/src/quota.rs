//! Limits the processor time or the memory of processes with cgroups v1 or v2. Requires root.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";

/// Quota period. Short, so that a throttled process waits for milliseconds, well below the
/// heartbeat timeout.
const PERIOD_US: u64 = 10_000;
/// The shortest quota that the kernel accepts. A smaller share gets a longer period.
const QUOTA_US_MIN: u64 = 1_000;

/// Limits on running processes. Dropping this lifts them.
pub struct Quota {
    _groups: Vec<Group>,
}

/// A cgroup. Dropping it returns its processes to `original`.
struct Group {
    path: PathBuf,
    original: PathBuf,
}

impl Quota {
    /// Limits each process to `share` of a core.
    pub fn limit(pids: &[u32], share: f64) -> Result<Quota, String> {
        let groups = pids.iter().map(|pid| Group::for_cpu(&[*pid], share));
        Ok(Quota { _groups: groups.collect::<Result<_, _>>()? })
    }

    /// Limits the processes to `cores` cores in total.
    pub fn together(pids: &[u32], cores: f64) -> Result<Quota, String> {
        Ok(Quota { _groups: vec![Group::for_cpu(pids, cores)?] })
    }

    /// Limits the memory and the page cache of the processes in total, as a container does. The
    /// kernel charges only later allocations, so it kills no process that is close to the limit.
    pub fn memory(pids: &[u32], bytes: u64) -> Result<Quota, String> {
        let file = if is_v2() { "memory.max" } else { "memory.limit_in_bytes" };
        Ok(Quota { _groups: vec![Group::create("memory", pids, &[(file, bytes.to_string())])?] })
    }
}

impl Group {
    fn for_cpu(pids: &[u32], cores: f64) -> Result<Group, String> {
        let period_us = PERIOD_US.max((QUOTA_US_MIN as f64 / cores).ceil() as u64);
        let quota_us = QUOTA_US_MIN.max((period_us as f64 * cores) as u64);
        if is_v2() {
            return Group::create("cpu", pids, &[("cpu.max", format!("{quota_us} {period_us}"))]);
        }
        let limits = [("cpu.cfs_period_us", period_us), ("cpu.cfs_quota_us", quota_us)];
        Group::create("cpu", pids, &limits.map(|(file, us)| (file, us.to_string())))
    }

    /// Creates a cgroup with these files of a controller, and moves the processes into it.
    fn create(controller: &str, pids: &[u32], limits: &[(&str, String)]) -> Result<Group, String> {
        let (root, groups) = (Path::new(ROOT), fs::read_to_string("/proc/self/cgroup"));
        let groups = groups.unwrap_or_default();
        let (parent, original) = if is_v2() {
            write(&root.join("cgroup.subtree_control"), &format!("+{controller}"))?;
            // Only the root may have both processes and limited children.
            (root.to_owned(), root.join(own_group(&groups, "")))
        } else {
            // A limit on the memory of this process's own group must still hold.
            let own = if controller == "memory" { own_group(&groups, controller) } else { "" };
            let parent = root.join(controller).join(own);
            (parent.clone(), parent)
        };
        let pid = pids.first().copied().unwrap_or_else(std::process::id);
        let path = parent.join(format!("coracle-{controller}-{pid}"));
        fs::create_dir(&path).map_err(|error| failure(&path, &error))?;
        let group = Group { path, original };
        for (file, limit) in limits {
            write(&group.path.join(file), limit)?;
        }
        for pid in pids {
            let moved = write(&group.path.join("cgroup.procs"), &pid.to_string());
            // The short-lived child of a server may have exited.
            if Path::new(&format!("/proc/{pid}")).exists() {
                moved?;
            }
        }
        Ok(group)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.path.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            // The process may have exited.
            let _ = fs::write(self.original.join("cgroup.procs"), pid);
        }
        let _ = fs::remove_dir(&self.path);
    }
}

fn is_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Returns the relative path of a controller's cgroup in a process's list of cgroups. In v2, the
/// controller has no name.
fn own_group<'a>(groups: &'a str, controller: &str) -> &'a str {
    let marker = format!(":{controller}:/");
    groups.lines().find_map(|line| line.split_once(marker.as_str())).map_or("", |(_, path)| path)
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    fs::write(file, text).map_err(|error| failure(file, &error))
}

fn failure(path: &Path, error: &std::io::Error) -> String {
    format!("{}: {error} (writing cgroups requires root)", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_own_group_of_both_versions() {
        let groups = "5:cpu:/\n4:memory:/a/b\n0::/c\n";
        assert_eq!((own_group(groups, "memory"), own_group(groups, "")), ("a/b", "c"));
    }
}
