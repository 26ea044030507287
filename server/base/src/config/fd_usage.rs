//! Reads the process's file descriptor count and limit. `run` raises the limit.

use std::path::Path;

use coracle_storage_env::Fs;

use super::memory::read;

/// File descriptor usage of this process: files, connections and listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FdUsage {
    /// In use.
    pub open: u64,
    /// The soft limit: beyond it nothing can be opened or accepted.
    pub max: u64,
}

/// Returns the current usage, or `None` if it is unavailable. `fs` must be the real file system,
/// because this reads `/proc`.
pub fn read_fd_usage(fs: &dyn Fs) -> Option<FdUsage> {
    let max = soft_limit(&read(fs, Path::new("/proc/self/limits"))?)?;
    // Exclude the descriptor used to list the directory.
    let open = fs.read_dir(Path::new("/proc/self/fd")).ok()?.len().saturating_sub(1);
    Some(FdUsage { open: open as u64, max })
}

/// `Max open files            1024                 524288               files`.
fn soft_limit(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_soft_limit() {
        let limits = "Limit                     Soft Limit           Hard Limit           Units     \n\
                      Max open files            1024                 524288               files     \n";
        assert_eq!(soft_limit(limits), Some(1024));
        assert_eq!(soft_limit("Max open files  unlimited  unlimited  files"), Some(u64::MAX));
        assert_eq!(soft_limit("nothing"), None);
    }

    #[test]
    fn open_files_are_counted() {
        let fs = coracle_storage_env::RealFs;
        let before = read_fd_usage(&fs).expect("available on Linux");
        assert!(before.open >= 3 && before.open < before.max, "{before:?}");
        // Far more than other tests of this process close meanwhile.
        let opened: Vec<_> = (0..200).map(|_| tempfile::tempfile().unwrap()).collect();
        let after = read_fd_usage(&fs).expect("available on Linux");
        assert!(after.open >= before.open + 100, "{before:?}, {after:?}, {}", opened.len());
    }
}
