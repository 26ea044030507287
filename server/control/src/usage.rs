//! Measures how close a node is to the limit of its processors, and which replicas occupy them.
//!
//! The figures cover only seconds, so that the controller notices a spike. No single one shows every
//! shortage: gets can fill a node's only async thread while its other core is idle, and a quota
//! can stop the log's thread while the async thread has nothing to do.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::peer;
use coracle_server_base::config::CpuTotals;
use coracle_server_base::load::Counts;
use tokio::time::Instant;

/// Least time over which the figures are measured. Every second report then has new ones.
const PERIOD: Duration = Duration::from_millis(1_500);
/// Keys per second, and thousandths of the time spent applying, below both of which a replica is
/// left out of reports.
const REPORTED_MIN: u64 = 100;

/// The totals of a node at one time.
pub(crate) struct Totals {
    pub(crate) cpu: CpuTotals,
    /// Each shard's keys, and its time of applying.
    pub(crate) replicas: BTreeMap<u64, (Counts, Duration)>,
}

/// A node's usage in the last complete period.
#[derive(Default)]
pub(crate) struct UsageMeter {
    /// The start of the current period, and the totals until then.
    start: Option<(Instant, Totals)>,
    usage: Option<peer::ProcessorUsage>,
}

impl UsageMeter {
    /// Returns the usage, if it is known. Reads `totals` only at the end of a period.
    pub(crate) fn read(
        &mut self,
        totals: impl FnOnce() -> Option<Totals>,
        now: Instant,
    ) -> Option<peer::ProcessorUsage> {
        if self.start.as_ref().is_none_or(|(began, _)| now.duration_since(*began) >= PERIOD) {
            let before = std::mem::replace(&mut self.start, totals().map(|it| (now, it)));
            let ends = before.as_ref().zip(self.start.as_ref());
            self.usage =
                ends.map(|((began, before), (_, after))| usage(before, after, now - *began));
        }
        self.usage.clone()
    }
}

fn usage(before: &Totals, after: &Totals, elapsed: Duration) -> peer::ProcessorUsage {
    // The totals of a replica that has started anew may have fallen.
    let permille = |after: Duration, before: Duration| {
        (after.saturating_sub(before) * 1_000).div_duration_f64(elapsed) as u64
    };
    let rate = |after: u64, before: u64| {
        (after.saturating_sub(before) as f64 / elapsed.as_secs_f64()) as u64
    };
    let replicas = after.replicas.iter().filter_map(|(shard, (keys, applying))| {
        let (earlier, applied) = before.replicas.get(shard)?;
        let replica = peer::ReplicaUsage {
            shard: *shard,
            reads: rate(keys.reads, earlier.reads),
            writes: rate(keys.writes, earlier.writes),
            batched: rate(keys.batched, earlier.batched),
            applying_permille: permille(*applying, *applied),
        };
        let most = (replica.reads + replica.writes).max(replica.applying_permille);
        (most >= REPORTED_MIN).then_some(replica)
    });
    let (then, now) = (before.cpu, after.cpu);
    let used_millicores = permille(now.used, then.used);
    let periods = now.waits.periods.saturating_sub(then.waits.periods);
    let throttled = now.waits.throttled_periods.saturating_sub(then.waits.throttled_periods);
    let shares = [
        (used_millicores * 1_000).checked_div(now.limit_millicores).unwrap_or(0),
        // Nodes that share a quota are all throttled, although none uses it up.
        (throttled * 1_000).checked_div(periods).unwrap_or(0),
        permille(now.occupied, then.occupied),
        permille(now.paused, then.paused),
    ];
    let idle = now.idle_ticks.saturating_sub(then.idle_ticks) * now.cores * 1_000;
    let idle = idle.checked_div(now.all_ticks.saturating_sub(then.all_ticks));
    peer::ProcessorUsage {
        busy_permille: shares.into_iter().fold(0, u64::max).min(1_000),
        used_millicores,
        idle_millicores: idle.unwrap_or((now.cores * 1_000).saturating_sub(used_millicores)),
        replicas: replicas.collect(),
    }
}

#[cfg(test)]
mod tests {
    use coracle_server_base::config::CpuWaits;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn whatever_limits_a_node_makes_it_busy() {
        let of = |cpu: CpuTotals| {
            let totals = |cpu| Totals { cpu, replicas: BTreeMap::new() };
            let usage = usage(&totals(CpuTotals::default()), &totals(cpu), SECOND);
            (usage.busy_permille, usage.idle_millicores)
        };
        let (used, cores, limit_millicores) = (SECOND / 4, 2, 2_000);
        let calm = CpuTotals { used, cores, limit_millicores, ..CpuTotals::default() };
        assert_eq!(of(calm), (125, 1_750));
        assert_eq!(of(CpuTotals { idle_ticks: 10, all_ticks: 200, ..calm }), (125, 100));
        let waits = CpuWaits { periods: 100, throttled_periods: 100, ..CpuWaits::default() };
        for busy in [
            CpuTotals { limit_millicores: 250, ..calm },
            CpuTotals { waits, ..calm },
            CpuTotals { occupied: SECOND, ..calm },
            CpuTotals { paused: 2 * SECOND, ..calm },
        ] {
            assert_eq!(of(busy).0, 1_000, "{busy:?}");
        }
    }

    #[test]
    fn replicas_with_much_work_in_the_last_period_are_reported() {
        let (mut meter, start) = (UsageMeter::default(), Instant::now());
        let mut read = |second: u32, keys: u64| {
            let counts = Counts { reads: 4 * keys, writes: 2 * keys, batched: keys };
            let replicas = [(1, (counts, SECOND)), (2, (Counts::default(), SECOND))].into();
            let totals = || Some(Totals { cpu: CpuTotals::default(), replicas });
            meter.read(totals, start + second * SECOND).map(|usage| usage.replicas)
        };
        assert_eq!((read(0, 0), read(1, 100)), (None, None));
        let (reads, writes, batched) = (400, 200, 100);
        let busy = peer::ReplicaUsage { shard: 1, reads, writes, batched, applying_permille: 0 };
        assert_eq!((read(2, 200), read(3, 200)), (Some(vec![busy]), Some(vec![busy])));
        assert_eq!(read(4, 200), Some(Vec::new()));
    }
}
