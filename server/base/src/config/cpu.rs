//! Reads the processor time that the process has used, the cores that it may use, how long it has
//! waited for them, and how long they were idle.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use coracle_storage_env::Fs;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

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

/// What the process and its cores have done so far. Only the difference of two readings has a
/// meaning, except in the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTotals {
    /// See [`cpu_time`].
    pub used: Duration,
    /// Mean time for which each async thread has had tasks, even if it was not running.
    pub occupied: Duration,
    /// Time in which the node was paused.
    pub paused: Duration,
    /// The waits of its cgroup.
    pub waits: CpuWaits,
    /// Ticks in which the cores that it may run on were idle, or ran only niced work.
    pub idle_ticks: u64,
    /// All ticks of those cores; 0 in a sandbox that counts none.
    pub all_ticks: u64,
    /// The number of those cores.
    pub cores: u64,
    /// See [`cpu_limit_millicores`].
    pub limit_millicores: u64,
}

/// Reads the totals, of which the caller knows `paused`. Returns `None` unless `fs` is the real
/// file system, and the caller runs on the node's runtime.
pub fn cpu_totals(fs: &dyn Fs, paused: Duration) -> Option<CpuTotals> {
    let (used, runtime) = (cpu_time(fs)?, Handle::try_current().ok()?.metrics());
    let read = |path: &str| read(fs, Path::new(path));
    let threads = runtime.num_workers();
    let occupied: Duration = (0..threads).map(|at| runtime.worker_total_busy_duration(at)).sum();
    let cores = allowed_cores(&read("/proc/self/status")?)?;
    let (idle_ticks, all_ticks) = ticks(&read("/proc/stat").unwrap_or_default(), &cores);
    Some(CpuTotals {
        used,
        occupied: occupied / threads as u32,
        paused,
        waits: waits(read),
        idle_ticks,
        all_ticks,
        cores: cores.len() as u64,
        limit_millicores: limit_millicores(read)?,
    })
}

/// Sums the idle ticks and all ticks of `cores`, from lines such as `cpu3 9 0 4 70 1 0 0 0 0 0`.
fn ticks(stat: &str, cores: &BTreeSet<usize>) -> (u64, u64) {
    let of_line = |line: &str| {
        let (core, counts) = line.strip_prefix("cpu")?.split_once(' ')?;
        let counts: Vec<u64> = counts.split(' ').map_while(|count| count.parse().ok()).collect();
        // The second count is niced work, which gives way to requests. The fifth is idle time in
        // which a task waited for a disk. Those after the eighth repeat earlier ones.
        let counts =
            counts.get(..8).filter(|_| core.parse().is_ok_and(|it| cores.contains(&it)))?;
        Some((counts[1] + counts[3] + counts[4], counts.iter().sum::<u64>()))
    };
    stat.lines().filter_map(of_line).fold((0, 0), |sum, core| (sum.0 + core.0, sum.1 + core.1))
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
    let allowed = allowed_cores(&read("/proc/self/status")?)?.len() as u64 * 1_000;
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
fn allowed_cores(status: &str) -> Option<BTreeSet<usize>> {
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:"))?;
    let digits = mask.chars().rev().filter_map(|digit| digit.to_digit(16));
    let bits = digits.flat_map(|digit| (0..4).map(move |bit| (digit >> bit) & 1 == 1));
    Some(bits.enumerate().filter(|(_, is_set)| *is_set).map(|(core, _)| core).collect())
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
    fn only_the_allowed_cores_count_as_idle() {
        let cores = allowed_cores("Cpus_allowed:\t1,00000002\n").unwrap();
        assert_eq!(cores, BTreeSet::from([1, 32]));
        let stat = "cpu  99 0 0 999 0 0 0 0 0 0\ncpu0 0 0 0 900 0 0 0 0 0 0\n\
                    cpu1 50 1 9 30 5 0 2 3 40 0\ncpu32 7 0";
        assert_eq!(ticks(stat, &cores), (36, 100), "the last line is cut off");
    }

    #[test]
    fn only_the_real_file_system_has_figures() {
        assert!(cpu_time(&RealFs).is_some() && cpu_limit_millicores(&RealFs) > Some(0));
        let simulated = FaultyFs::new(1);
        assert_eq!((cpu_time(&simulated), cpu_limit_millicores(&simulated)), (None, None));
    }
}
