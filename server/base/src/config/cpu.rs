//! Reads the processor time that the process has used, and the cores that it may use.

use std::path::Path;
use std::time::Duration;

use coracle_storage_env::Fs;

use super::memory::read;

/// Unit of the times in `/proc`. Linux fixes it at 100 Hz on x86-64 and Arm.
const TICK_MS: u64 = 10;

/// Returns the process's time in user and system mode, or `None` if it is unavailable. `fs` must be
/// the real file system, because this reads `/proc`.
pub fn cpu_time(fs: &dyn Fs) -> Option<Duration> {
    used_time(&read(fs, Path::new("/proc/self/stat"))?)
}

/// Returns the thousandths of cores that affinity and cgroup quotas allow, or `None` if that is
/// unavailable. `fs` must be the real file system, because this reads `/proc` and `/sys`.
pub fn cpu_limit_millicores(fs: &dyn Fs) -> Option<u64> {
    limit_millicores(|path| read(fs, Path::new(path)))
}

/// `7 (name) S 1 …`. The name may contain anything; the times are fields 14 and 15.
fn used_time(stat: &str) -> Option<Duration> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some(Duration::from_millis((ticks()? + ticks()?) * TICK_MS))
}

/// Takes the lowest limit, including those of the cgroup's ancestors. In a container the cgroup's
/// path is often the host's, so only the topmost files exist.
fn limit_millicores(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let mut limits = vec![allowed_cores(&read("/proc/self/status")?)? * 1_000];
    let of_v2 = |dir: &str| {
        let text = read(&format!("/sys/fs/cgroup{dir}/cpu.max"))?;
        let (quota, period) = text.split_once(' ')?;
        quota_millicores(quota, period)
    };
    let of_v1 = |dir: &str| {
        let file = |name: &str| read(&format!("/sys/fs/cgroup/cpu{dir}/cpu.cfs_{name}_us"));
        quota_millicores(&file("quota")?, &file("period")?)
    };
    for line in read("/proc/self/cgroup").unwrap_or_default().lines() {
        let fields: Vec<&str> = line.splitn(3, ':').collect();
        let [_, controllers, path] = fields[..] else { continue };
        let dirs = Path::new(path).ancestors().filter_map(Path::to_str);
        let dirs = dirs.map(|dir| dir.trim_end_matches('/'));
        if controllers.is_empty() {
            limits.extend(dirs.filter_map(&of_v2));
        } else if controllers.split(',').any(|name| name == "cpu") {
            limits.extend(dirs.filter_map(&of_v1));
        }
    }
    limits.into_iter().min()
}

/// `Cpus_allowed: ff,ffffffff`, a mask.
fn allowed_cores(status: &str) -> Option<u64> {
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:"))?;
    let digits = mask.chars().filter_map(|digit| digit.to_digit(16));
    Some(digits.map(|digit| u64::from(digit.count_ones())).sum())
}

/// A quota of `max` or `-1` means unlimited.
fn quota_millicores(quota: &str, period: &str) -> Option<u64> {
    let quota: u64 = quota.trim().parse().ok()?;
    quota.checked_mul(1_000)?.checked_div(period.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use coracle_storage_env::RealFs;
    use coracle_storage_env::fs::faulty::FaultyFs;

    use super::*;

    #[test]
    fn times_follow_a_name_with_parentheses() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 0 0 120 35 8 9 20 0 4 0 555";
        assert_eq!(used_time(stat), Some(Duration::from_millis(1_550)));
        assert_eq!(used_time("7 (a) S 1"), None);
    }

    #[test]
    fn the_lowest_limit_applies() {
        let limit = |files: &[(&str, &str)]| {
            let status = [("/proc/self/status", "Cpus_allowed:\t3,0000000f\n")];
            limit_millicores(|path| {
                let found = status.iter().chain(files).find(|(name, _)| *name == path);
                found.map(|(_, text)| (*text).to_owned())
            })
        };
        assert_eq!(limit(&[]), Some(6_000));
        let v2 = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/cpu.max", "max 100000\n"),
            ("/sys/fs/cgroup/a/cpu.max", "50000 100000\n"),
        ];
        assert_eq!(limit(&v2), Some(500));
        let v1 = [
            ("/proc/self/cgroup", "4:cpu,cpuacct:/of/the/host\n"),
            ("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "250000\n"),
            ("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
        ];
        assert_eq!(limit(&v1), Some(2_500));
    }

    #[test]
    fn only_the_real_file_system_has_figures() {
        assert!(cpu_time(&RealFs).is_some() && cpu_limit_millicores(&RealFs) > Some(0));
        let simulated = FaultyFs::new(1);
        assert_eq!((cpu_time(&simulated), cpu_limit_millicores(&simulated)), (None, None));
    }
}
