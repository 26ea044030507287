//! Limits the memory of a running process with cgroups v1 or v2, as a container does. The kernel
//! charges only later allocations to the limit, so it kills no process that is close to it.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT_V1: &str = "/sys/fs/cgroup/memory";
const ROOT_V2: &str = "/sys/fs/cgroup";

/// A cgroup with one process. Dropping it returns the process to its own.
pub(super) struct MemoryLimit {
    group: PathBuf,
    original: PathBuf,
    pid: u32,
}

impl MemoryLimit {
    /// Limits a process to its resident memory.
    pub(super) fn at_resident(pid: u32) -> Result<MemoryLimit, String> {
        let bytes = resident_bytes(&read(&format!("/proc/{pid}/status"))?);
        let bytes = bytes.ok_or("the process has no resident size")?;
        let is_v2 = Path::new(ROOT_V2).join("cgroup.controllers").exists();
        let groups = read(&format!("/proc/{pid}/cgroup"))?;
        let own = own_group(&groups, is_v2).ok_or("the process is in no memory cgroup")?;
        let original = Path::new(if is_v2 { ROOT_V2 } else { ROOT_V1 }).join(own);
        // In v2, only the root may have both processes and limited children.
        let parent = if is_v2 { Path::new(ROOT_V2) } else { original.as_path() };
        if is_v2 {
            write(&parent.join("cgroup.subtree_control"), "+memory")?;
        }
        let group = parent.join(format!("coracle-jepsen-{pid}"));
        fs::create_dir(&group).map_err(|error| format!("{}: {error}", group.display()))?;
        let limit = MemoryLimit { group, original, pid };
        let file = if is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        write(&limit.group.join(file), &bytes.to_string())?;
        write(&limit.group.join("cgroup.procs"), &pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = write(&self.original.join("cgroup.procs"), &self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}

fn read(file: &str) -> Result<String, String> {
    fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    fs::write(file, text).map_err(|error| format!("{}: {error}", file.display()))
}

fn resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Returns the relative path of the memory cgroup in a process's list of cgroups.
fn own_group(groups: &str, is_v2: bool) -> Option<&str> {
    let marker = if is_v2 { "0::/" } else { ":memory:/" };
    groups.lines().find_map(|line| Some(line.split_once(marker)?.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_kernels_files() {
        assert_eq!(resident_bytes("Name:\tcoracle\nVmRSS:\t  2048 kB\n"), Some(2 << 20));
        let groups = "5:cpu:/\n4:memory:/a/b\n0::/c\n";
        assert_eq!((own_group(groups, false), own_group(groups, true)), (Some("a/b"), Some("c")));
    }
}
