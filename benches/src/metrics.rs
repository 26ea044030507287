//! Scrapes a node's `/metrics`, sums series, and reads what a process has used.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_jepsen_cluster::process::http_get;

use crate::failure::Failure;

/// Unit of CPU time in `/proc`, independent of the architecture and the kernel's tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

/// Places in `/proc/PID/stat`, counted after the process name: the parent's id, the user and system
/// ticks, and those of the children that have ended.
const PARENT: usize = 1;
const OWN_TICKS: usize = 11;
const CHILDREN_TICKS: usize = 13;

/// Scraped values, keyed by series: `name{label="value"}`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    /// Scrapes a node.
    pub async fn read(http: &str) -> Result<Scrape, Failure> {
        let page = http_get(http, "/metrics").await.map_err(Failure::of("read the metrics"))?;
        Ok(Scrape::parse(&page))
    }

    fn parse(text: &str) -> Scrape {
        let line = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        };
        Scrape(text.lines().filter(|line| !line.starts_with('#')).filter_map(line).collect())
    }

    /// Sums all series of a metric. If `name` includes labels, selects that one series.
    pub fn sum(&self, name: &str) -> f64 {
        let is_match = |series: &str| {
            let rest = series.strip_prefix(name);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('{'))
        };
        self.0.iter().filter(|(series, _)| is_match(series)).map(|(_, value)| value).sum()
    }

    /// Adds another node's values to these.
    pub fn add(&mut self, other: &Scrape) {
        for (series, value) in &other.0 {
            *self.0.entry(series.clone()).or_default() += value;
        }
    }
}

/// Returns the CPU time of a process (`None` for this one), or 0 if it has exited.
pub fn cpu_time(process: Option<u32>) -> Duration {
    let pid = process.map_or("self".to_owned(), |id| id.to_string());
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    Duration::from_secs_f64(ticks(&stat, OWN_TICKS) / TICKS_PER_SECOND)
}

/// Returns some processes, followed by their children.
pub fn family(parents: &[u32]) -> Vec<u32> {
    let child = |process: fs::DirEntry| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(process.path().join("stat")).ok()?;
        let parent: u32 = fields(&stat).nth(PARENT)?.parse().ok()?;
        parents.contains(&parent).then_some(pid)
    };
    let children = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(child);
    parents.iter().copied().chain(children).collect()
}

/// Returns the CPU time of some processes and their children, also of those that have ended. Each
/// must have one thread. It counts nanoseconds, because many children may each use under a tick.
pub fn family_cpu_time(parents: &[u32]) -> Duration {
    let time = |pid: u32| {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let stat = fs::read_to_string(process.join("stat")).ok()?;
        let own = run_nanos(&process).map_or_else(|| cpu_time(Some(pid)), Duration::from_nanos);
        Some(own + Duration::from_secs_f64(ticks(&stat, CHILDREN_TICKS) / TICKS_PER_SECOND))
    };
    family(parents).into_iter().filter_map(time).sum()
}

/// Returns a process's resident memory, excluding file mappings.
pub fn memory_bytes(pid: u32) -> u64 {
    counter(pid, "status", "RssAnon:") << 10
}

/// Returns the bytes written to disk so far, including those still in the page cache.
pub fn written_bytes(pid: u32) -> u64 {
    counter(pid, "io", "write_bytes:")
}

/// Returns the number that follows `label` in a process's file in `/proc`, or 0 if it has exited.
fn counter(pid: u32, file: &str, label: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// The CPU time of each thread of some processes. It counts nanoseconds, where [`cpu_time`] counts
/// ticks of 10 ms, so it suits short measurements.
#[derive(Debug)]
pub struct ThreadTimes(BTreeMap<PathBuf, u64>);

impl ThreadTimes {
    /// Reads the scheduler's statistics of the processes.
    pub fn read(pids: &[u32]) -> Result<ThreadTimes, Failure> {
        let nanos = |thread: PathBuf| run_nanos(&thread).map(|nanos| (thread, nanos));
        let mut times = BTreeMap::new();
        for pid in pids {
            let threads = fs::read_dir(format!("/proc/{pid}/task"));
            let threads = threads.map_err(Failure::of(format!("list the threads of {pid}")))?;
            times.extend(threads.flatten().map(|thread| thread.path()).filter_map(nanos));
        }
        match times.is_empty() {
            true => Err(Failure::new("/proc has no schedstat: the kernel needs CONFIG_SCHED_INFO")),
            false => Ok(ThreadTimes(times)),
        }
    }

    /// Returns the time used since an earlier reading, except by threads that have exited.
    pub fn since(&self, earlier: &ThreadTimes) -> Duration {
        let added = |(thread, nanos): (&PathBuf, &u64)| {
            nanos.saturating_sub(earlier.0.get(thread).copied().unwrap_or(0))
        };
        Duration::from_nanos(self.0.iter().map(added).sum())
    }
}

/// Returns the CPU time of the thread with this folder in `/proc`; `None` if it has exited.
fn run_nanos(thread: &Path) -> Option<u64> {
    fs::read_to_string(thread.join("schedstat")).ok()?.split_whitespace().next()?.parse().ok()
}

/// Returns the fields after the process name, which may contain spaces and parentheses.
fn fields(stat: &str) -> impl Iterator<Item = &str> {
    stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace()
}

/// Sums the user and system ticks at a place.
fn ticks(stat: &str, place: usize) -> f64 {
    fields(stat).skip(place).take(2).filter_map(|field| field.parse::<f64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrapes_are_summed() {
        let earlier = Scrape::parse(
            "# HELP x X\nx_count{stage=\"a b\"} 1\nx_count{stage=\"b\"} 2\ny 0.5\n# EOF\n",
        );
        let mut later = Scrape::parse(
            "x_count{stage=\"a b\"} 5\nx_count{stage=\"b\"} 2\ny 0.75\nx_counter 9\n",
        );
        assert_eq!((earlier.sum("x_count"), later.sum("x_count")), (3.0, 7.0));
        assert_eq!(later.sum("x_count{stage=\"a b\"}"), 5.0);
        assert_eq!(later.sum("nothing"), 0.0);
        later.add(&earlier);
        assert_eq!((later.sum("x_count"), later.sum("y")), (10.0, 1.25));
    }

    #[test]
    fn an_exited_thread_takes_nothing_from_the_others() {
        let times = |all: [(&str, u64); 2]| ThreadTimes(all.map(|(id, ns)| (id.into(), ns)).into());
        let (earlier, later) = (times([("1", 10), ("2", 500)]), times([("1", 15), ("3", 2)]));
        assert_eq!(later.since(&earlier), Duration::from_nanos(7));
        assert!(ThreadTimes::read(&[u32::MAX]).is_err());
    }

    #[test]
    fn cpu_time_is_parsed_after_any_process_name() {
        let stat = "7 (a ) b (c) S 1 2 3 4 5 6 7 8 9 10 250 50 1 1";
        assert_eq!([ticks(stat, OWN_TICKS), ticks(stat, CHILDREN_TICKS)], [300.0, 2.0]);
        assert_eq!(ticks("", OWN_TICKS), 0.0);
        let before = cpu_time(None);
        let mut number = 1_u64;
        while cpu_time(None) == before {
            number = std::hint::black_box(number.wrapping_mul(3));
        }
        assert_eq!(cpu_time(Some(u32::MAX)), Duration::ZERO);
    }
}
