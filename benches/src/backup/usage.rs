//! Measures what the servers, a command and the machine use while that command runs, and derives
//! what bounds it.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use super::status::mib;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::metrics::{memory_bytes, written_bytes};
use crate::process::Process;

/// Interval between samples. A shorter peak of memory may be missed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Share of a resource from which it counts as the bound. A run also has a start and an end.
const SATURATED: f64 = 0.8;

/// What the servers together, or the command, used.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Consumption {
    pub(crate) cpu_seconds: f64,
    /// Peak of resident memory without file mappings.
    pub(super) memory_bytes: u64,
    /// Counted only for the servers.
    pub(super) written_bytes: u64,
}

/// What was used from a command's start to its end.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    pub(crate) servers: Consumption,
    pub(crate) command: Consumption,
    /// Cores that any process kept busy, and the number of cores.
    pub(super) busy_cores: f64,
    pub(super) cores: f64,
    /// Share of the time in which the disk had a request; `None` if it is not a block device.
    pub(super) disk_share: Option<f64>,
}

/// The limits that only a backup has.
#[derive(Clone, Copy, Debug)]
pub(super) struct UploadLimits {
    /// Time that `backup.rate` demands.
    pub(super) paced_seconds: f64,
    /// Number of nodes, each of which reads and compresses on one core.
    pub(super) nodes: usize,
}

impl Usage {
    /// Samples the processes until the command ends, and fails if it does. `dir` is on the disk.
    pub(super) async fn measure(
        mut process: Process,
        cluster: &Cluster,
        dir: &Path,
    ) -> Result<Usage, Failure> {
        let (began, machine, disk) = (Instant::now(), MachineTicks::read(), disk_busy_ms(dir));
        let (cpu, written) = (cluster.cpu_time(), cluster.total(written_bytes));
        let (mut servers, mut command) = (Consumption::default(), Consumption::default());
        loop {
            // An ended process keeps its CPU time until `has_succeeded` collects it.
            command.cpu_seconds = command.cpu_seconds.max(process.cpu_time().as_secs_f64());
            command.memory_bytes = command.memory_bytes.max(process.id().map_or(0, memory_bytes));
            servers.memory_bytes = servers.memory_bytes.max(cluster.memory_bytes());
            if process.has_succeeded()? {
                break;
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let (seconds, now) = (began.elapsed().as_secs_f64(), MachineTicks::read());
        servers.cpu_seconds = cluster.cpu_time().saturating_sub(cpu).as_secs_f64();
        servers.written_bytes = cluster.total(written_bytes).saturating_sub(written);
        let busy_share = (now.busy - machine.busy) / (now.all - machine.all).max(1.0);
        let disk_ms = disk_busy_ms(dir).zip(disk).map(|(now, before)| now - before);
        let disk_share = disk_ms.map(|ms| ms / 1e3 / seconds);
        let (busy_cores, cores) = (busy_share * now.cores, now.cores);
        Ok(Usage { seconds, servers, command, busy_cores, cores, disk_share })
    }

    /// Names the first saturated resource, followed by the shares that show it.
    pub(super) fn bound(&self, upload: Option<UploadLimits>) -> String {
        let [servers, command] =
            [self.servers, self.command].map(|used| used.cpu_seconds / self.seconds);
        let (others, cpu) = (self.busy_cores - servers - command, self.busy_cores / self.cores);
        let rate = upload.map(|upload| upload.paced_seconds / self.seconds);
        let is_saturated = |share: Option<f64>| share.is_some_and(|share| share >= SATURATED);
        let name = if is_saturated(rate) {
            "`backup.rate`"
        } else if cpu >= SATURATED && others > servers.max(command) {
            "other processes' CPU use"
        } else if cpu >= SATURATED && servers >= command {
            "CPU, mostly the servers'"
        } else if cpu >= SATURATED {
            "CPU, mostly the command's"
        } else if is_saturated(self.disk_share) {
            "the disk"
        } else if is_saturated(upload.map(|upload| servers / upload.nodes as f64)) {
            "one core per node"
        } else {
            "waits, as nothing is saturated"
        };
        let shares = [("rate", rate), ("CPU", Some(cpu)), ("disk", self.disk_share)];
        let show =
            |(name, share): (&str, Option<f64>)| Some(format!("{name} {:.0}%", share? * 1e2));
        format!("{name} ({})", shares.into_iter().filter_map(show).collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} s", self.seconds)?;
        for (name, used) in [("servers", self.servers), ("command", self.command)] {
            let (cpu, memory) = (used.cpu_seconds, mib(used.memory_bytes));
            write!(f, "; {name}: {cpu:.1} s of CPU, {memory:.0} MiB")?;
        }
        Ok(())
    }
}

/// The times of all cores together.
#[derive(Debug, PartialEq)]
struct MachineTicks {
    busy: f64,
    all: f64,
    cores: f64,
}

impl MachineTicks {
    fn read() -> MachineTicks {
        MachineTicks::parse(&fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// Parses `/proc/stat`: a line of sums, then one per core. Of a line's first eight times, the
    /// fourth and fifth are idle. Later ones repeat parts of the first two.
    fn parse(stat: &str) -> MachineTicks {
        let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(8);
        let ticks: Vec<f64> = fields.filter_map(|field| field.parse().ok()).collect();
        let (all, idle) = (ticks.iter().sum::<f64>(), ticks.iter().skip(3).take(2).sum::<f64>());
        let cores = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count().max(1);
        MachineTicks { busy: all - idle, all, cores: cores as f64 }
    }
}

/// Returns the time for which the disk of `dir` has had requests.
fn disk_busy_ms(dir: &Path) -> Option<f64> {
    let device = fs::metadata(dir).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    stat.split_whitespace().nth(9)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bound of 10 s on two cores. `cpu` has the servers', command's and other seconds.
    fn bound(cpu: [f64; 3], disk_share: f64, paced_seconds: Option<f64>) -> String {
        let [servers, command, _] =
            cpu.map(|cpu_seconds| Consumption { cpu_seconds, ..Consumption::default() });
        let (busy_cores, disk_share) = (cpu.iter().sum::<f64>() / 10.0, Some(disk_share));
        let usage = Usage { seconds: 10.0, servers, command, busy_cores, cores: 2.0, disk_share };
        usage.bound(paced_seconds.map(|paced_seconds| UploadLimits { paced_seconds, nodes: 1 }))
    }

    #[test]
    fn the_bound_is_the_saturated_resource() {
        let paced = bound([4.0, 0.0, 0.0], 0.1, Some(9.5));
        assert_eq!(paced, "`backup.rate` (rate 95%, CPU 20%, disk 10%)");
        for (found, expected) in [
            (bound([9.0, 0.0, 0.0], 0.1, Some(1.0)), "one core"),
            (bound([12.0, 6.0, 0.0], 0.1, None), "servers'"),
            (bound([6.0, 12.0, 0.0], 0.1, None), "command's"),
            (bound([3.0, 2.0, 14.0], 0.1, None), "other processes"),
            (bound([3.0, 2.0, 0.0], 0.9, None), "the disk"),
            (bound([9.0, 2.0, 0.0], 0.1, None), "waits"),
        ] {
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn waiting_for_the_disk_counts_as_idle() {
        let stat = "cpu  10 1 2 50 30 3 4 0 9 9\ncpu0 1\ncpu1 1\nintr 5\n";
        assert_eq!(MachineTicks::parse(stat), MachineTicks { busy: 20.0, all: 100.0, cores: 2.0 });
    }
}
