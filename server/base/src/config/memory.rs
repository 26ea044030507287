//! Reads the process's memory limit (the lowest of the machine's memory and the cgroup limits) and
//! its resident size.

use std::path::Path;

use coracle_storage_env::{Fs, OpenMode, RealFs};

/// Maximum bytes read from a kernel file; the relevant lines come first.
const FILE_BYTES_MAX: usize = 16 << 10;

/// Returns the memory of the machine or container, or `None` if it is unavailable.
pub fn machine_memory_bytes() -> Option<u64> {
    memory_bytes(&RealFs)
}

/// Returns the process's memory limit in bytes, or `None` if it is unavailable. `fs` must be the
/// real file system, because this reads `/proc` and `/sys`.
pub fn memory_bytes(fs: &dyn Fs) -> Option<u64> {
    let read = |path: &str| read(fs, Path::new(path));
    let machine = read("/proc/meminfo").and_then(|text| kilobytes(&text, "MemTotal:"));
    let limit_files =
        read("/proc/self/cgroup").map(|text| cgroup_limit_files(&text)).unwrap_or_default();
    let limits =
        limit_files.iter().filter_map(|path| read(path)).filter_map(|text| limit_bytes(&text));
    machine.into_iter().chain(limits).min()
}

/// Returns the process's resident size in bytes, or `None` if it is unavailable. `fs` must be the
/// real file system, because this reads `/proc`.
pub fn resident_bytes(fs: &dyn Fs) -> Option<u64> {
    kilobytes(&read(fs, Path::new("/proc/self/status"))?, "VmRSS:")
}

/// Reads a kernel file to its end; such files report a size of zero.
pub(super) fn read(fs: &dyn Fs, path: &Path) -> Option<String> {
    let file = fs.open(path, OpenMode::Read).ok()?;
    let mut content = vec![0; FILE_BYTES_MAX];
    let read = coracle_storage_env::fs::read_full_at(&*file, &mut content, 0).ok()?;
    content.truncate(read);
    String::from_utf8(content).ok()
}

/// `MemTotal:       16384256 kB`.
fn kilobytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Lists the limit files of the process's cgroup and its ancestors, for v2 (`0::/a/b`) and v1
/// (`4:memory:/a/b`). In a container the path is often the host's, so only the topmost files exist.
///
/// `memory.high` counts, because the kernel throttles a process above it. The soft limit of v1 does
/// not: it applies only when the machine is short of memory.
fn cgroup_limit_files(cgroup: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in cgroup.lines() {
        let mut fields = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };
        let (root, names): (&str, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            names if names.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        let mut path = path.trim_end_matches('/');
        loop {
            files.extend(names.iter().map(|name| format!("{root}{path}/{name}")));
            match path.rfind('/') {
                Some(at) => path = &path[..at],
                None => break,
            }
        }
    }
    files
}

/// Parses a limit. `max` means unlimited, as does v1's huge number, which exceeds the machine's
/// memory.
fn limit_bytes(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_meminfo() {
        let meminfo = "MemTotal:       16384256 kB\nMemFree:         1024 kB\n";
        assert_eq!(kilobytes(meminfo, "MemTotal:"), Some(16_384_256 * 1024));
        assert_eq!(kilobytes("nothing", "MemTotal:"), None);
    }

    #[test]
    fn ancestor_cgroups_can_set_the_limit() {
        assert_eq!(
            cgroup_limit_files("0::/a/b\n"),
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/b/memory.high",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/a/memory.high",
                "/sys/fs/cgroup/memory.max",
                "/sys/fs/cgroup/memory.high",
            ]
        );
        assert_eq!(
            cgroup_limit_files("5:cpu:/x\n4:pids,memory:/\n"),
            ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]
        );
        assert_eq!(limit_bytes("536870912\n"), Some(536_870_912));
        assert_eq!(limit_bytes("max\n"), None);
    }

    #[test]
    fn this_machine_has_memory() {
        let bytes = memory_bytes(&coracle_storage_env::RealFs).expect("available on Linux");
        assert!(bytes > 16 << 20, "{bytes}");
        let resident = resident_bytes(&coracle_storage_env::RealFs).expect("available on Linux");
        assert!((1 << 20..bytes).contains(&resident), "{resident}");
    }
}
