//! Reads the processor time that the process has used, the cores that it may use, and how long it
//! has waited for them.

use std::path::Path;
use std::time::Duration;

use coracle_storage_env::Fs;
use rustix::time::{ClockId, clock_gettime};

use super::memory::read;

/// Returns the process's time in user and system mode, or `None` unless `fs` has `/proc`: a
/// simulation must not read a real clock.
pub fn cpu_time(fs: &dyn Fs) -> Option<Duration> {
    let is_real = fs.exists(Path::new("/proc/self"));
    is_real.then(|| clock_gettime(ClockId::ProcessCPUTime))?.try_into().ok()
}

/// Returns the thousandths of cores that affinity and cgroup quotas allow, or `None` if that is
/// unavailable. `fs` must be the real file system, because this reads `/proc` and `/sys`.
pub fn cpu_limit_millicores(fs: &dyn Fs) -> Option<u64> {
    limit_millicores(|path| read(fs, Path::new(path)))
}

/// Totals of the process's cgroup that show a lack of processor time. Each is 0 if unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuWaits {
    /// Scheduling periods under a quota in which the cgroup ran.
    pub periods: u64,
    /// Those among them in which it used up its quota.
    pub throttled_periods: u64,
    /// Time in which one of its tasks waited for a processor.
    pub pressure: Duration,
}

/// Reads `cpu.stat` and `cpu.pressure`. `fs` must be the real file system.
pub fn cpu_waits(fs: &dyn Fs) -> CpuWaits {
    waits(|path| read(fs, Path::new(path)))
}

/// Takes the innermost cgroup that has each figure, since the quota may be an ancestor's.
fn waits(read: impl Fn(&str) -> Option<String>) -> CpuWaits {
    let dirs = cgroup_dirs(&read);
    let number = |text: &str, prefix: &str| -> Option<u64> {
        text.lines().find_map(|line| line.strip_prefix(prefix))?.trim().parse().ok()
    };
    let throttling = dirs.iter().find_map(|dir| {
        let text = read(&format!("{dir}/cpu.stat"))?;
        let periods = number(&text, "nr_periods ").filter(|periods| *periods > 0)?;
        Some((periods, number(&text, "nr_throttled ")?))
    });
    // `some avg10=0.00 avg60=0.00 avg300=0.00 total=7`, in microseconds.
    let pressure_us = dirs.iter().find_map(|dir| {
        let text = read(&format!("{dir}/cpu.pressure"))?;
        text.lines().next()?.rsplit_once("total=")?.1.parse::<u64>().ok()
    });
    let (periods, throttled_periods) = throttling.unwrap_or_default();
    let pressure = Duration::from_micros(pressure_us.unwrap_or(0));
    CpuWaits { periods, throttled_periods, pressure }
}

/// Takes the lowest limit, including those of the cgroup's ancestors.
fn limit_millicores(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let allowed = allowed_cores(&read("/proc/self/status")?)? * 1_000;
    let of_v2 = |dir: &str| {
        let text = read(&format!("{dir}/cpu.max"))?;
        let (quota, period) = text.split_once(' ')?;
        quota_millicores(quota, period)
    };
    let of_v1 = |dir: &str| {
        let file = |name: &str| read(&format!("{dir}/cpu.cfs_{name}_us"));
        quota_millicores(&file("quota")?, &file("period")?)
    };
    let dirs = cgroup_dirs(&read);
    dirs.iter().filter_map(|dir| of_v2(dir).or_else(|| of_v1(dir))).chain([allowed]).min()
}

/// Lists the directories of the process's cgroup and its ancestors, innermost first. In a container
/// the cgroup's path is often the host's, so only the topmost exists.
fn cgroup_dirs(read: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let mut found = Vec::new();
    for line in read("/proc/self/cgroup").unwrap_or_default().lines() {
        let fields: Vec<&str> = line.splitn(3, ':').collect();
        let (root, path) = match fields[..] {
            [_, "", path] => ("/sys/fs/cgroup", path),
            [_, controllers, path] if controllers.split(',').any(|name| name == "cpu") => {
                ("/sys/fs/cgroup/cpu", path)
            }
            _ => continue,
        };
        let dirs = Path::new(path).ancestors().filter_map(Path::to_str);
        found.extend(dirs.map(|dir| format!("{root}{}", dir.trim_end_matches('/'))));
    }
    found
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
    fn waits_come_from_the_innermost_cgroup_that_has_them() {
        let files = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/cpu.stat", "usage_usec 9\nnr_periods 0\nnr_throttled 0\n"),
            ("/sys/fs/cgroup/a/cpu.stat", "usage_usec 9\nnr_periods 40\nnr_throttled 30\n"),
            ("/sys/fs/cgroup/a/b/cpu.pressure", "some avg10=1.00 total=7000\nfull total=5\n"),
        ];
        let read = |path: &str| Some(files.iter().find(|(name, _)| *name == path)?.1.to_owned());
        let pressure = Duration::from_millis(7);
        assert_eq!(waits(read), CpuWaits { periods: 40, throttled_periods: 30, pressure });
        assert_eq!(waits(|_| None), CpuWaits::default());
    }

    #[test]
    fn only_the_real_file_system_has_figures() {
        assert!(cpu_time(&RealFs).is_some() && cpu_limit_millicores(&RealFs) > Some(0));
        let simulated = FaultyFs::new(1);
        assert_eq!((cpu_time(&simulated), cpu_limit_millicores(&simulated)), (None, None));
    }
}
