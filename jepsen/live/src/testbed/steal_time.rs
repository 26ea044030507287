//! Reads CPU steal time: the time during which the hypervisor ran other guests although this one
//! had work. It is printed next to latencies and does not affect any verdict.

use std::fs;

/// CPU ticks of all cores since boot.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct CpuTicks {
    all: u64,
    stolen: u64,
}

impl CpuTicks {
    /// Reads the current counters; zero if they are unavailable.
    pub(super) fn now() -> CpuTicks {
        fs::read_to_string("/proc/stat").ok().and_then(|text| read(&text)).unwrap_or_default()
    }

    /// Returns the fraction of CPU time stolen since `before`, from 0 to 1.
    pub(super) fn stolen_since(self, before: CpuTicks) -> f64 {
        let all = self.all.saturating_sub(before.all);
        self.stolen.saturating_sub(before.stolen) as f64 / all.max(1) as f64
    }
}

/// Parses the first line of `/proc/stat`: user, nice, system, idle, iowait, irq, softirq, steal.
/// The first two include guest time.
fn read(text: &str) -> Option<CpuTicks> {
    let ticks = text.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let ticks: Vec<u64> = ticks.map(|ticks| ticks.parse().ok()).collect::<Option<_>>()?;
    Some(CpuTicks { all: ticks.iter().sum(), stolen: *ticks.get(7)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_time_is_a_fraction_of_elapsed_ticks() {
        let at = |text| read(text).expect("valid /proc/stat text");
        let before = at("cpu  10 0 10 70 5 0 1 4 9 9\ncpu0 1 2 3");
        assert_eq!(before, CpuTicks { all: 100, stolen: 4 });
        let after = at("cpu  40 0 20 120 5 0 1 14 9 9\n");
        assert!((after.stolen_since(before) - 0.1).abs() < 1e-9);
        assert_eq!(before.stolen_since(before), 0.0);
        assert_eq!(read("intr 1 2 3"), None);
        assert_eq!(read("cpu  1 2 3"), None);
    }
}
