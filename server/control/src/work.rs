//! Measures the share of time for which each local replica applies entries.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::{peer, v1};
use tokio::time::Instant;

/// Time over which a share is measured: several flushes of a busy store.
const PERIOD: Duration = Duration::from_secs(10);
/// Share in thousandths below which a replica is left out of reports.
const BUSY_MIN: u64 = 100;

/// A node's work in the last complete period.
#[derive(Default)]
pub(crate) struct WorkMeter {
    /// The start of the current period, and each shard's total time of applying until then.
    start: Option<(Instant, BTreeMap<u64, Duration>)>,
    work: Option<peer::NodeWork>,
}

impl WorkMeter {
    /// Returns the work, or `None` if no replica is busy. Reads `totals` only at the end of a
    /// period, and `vitals` only if a replica was busy in it.
    pub(crate) fn read(
        &mut self,
        totals: impl FnOnce() -> BTreeMap<u64, Duration>,
        vitals: impl FnOnce() -> Option<v1::NodeVitals>,
        now: Instant,
    ) -> Option<peer::NodeWork> {
        let (began, before) = match &self.start {
            Some((began, _)) if now.duration_since(*began) < PERIOD => return self.work.clone(),
            _ => self.start.take().unwrap_or((now, BTreeMap::new())),
        };
        let totals = totals();
        let busy = totals.iter().filter_map(|(shard, total)| {
            // The total of a replica that has started anew may have fallen.
            let applying = total.checked_sub(*before.get(shard)?)?;
            let applying_permille = (applying * 1_000).div_duration_f64(now - began) as u64;
            (applying_permille >= BUSY_MIN)
                .then_some(peer::BusyReplica { shard: *shard, applying_permille })
        });
        let replicas: Vec<_> = busy.collect();
        let vitals = if replicas.is_empty() { None } else { vitals() };
        self.work = vitals.map(|it| peer::NodeWork {
            replicas,
            used_millicores: it.cpu_millicores,
            waiting_permille: it
                .late_permille
                .max(it.cpu_throttled_permille)
                .max(it.cpu_pressure_permille),
        });
        self.start = Some((now, totals));
        self.work.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_replicas_of_the_last_period_are_reported() {
        let (mut meter, start) = (WorkMeter::default(), Instant::now());
        let mut read = |second, totals_ms: &[u64]| {
            let totals =
                || (1..).zip(totals_ms.iter().copied().map(Duration::from_millis)).collect();
            let vitals = v1::NodeVitals {
                cpu_millicores: 1_500,
                cpu_pressure_permille: 30,
                ..Default::default()
            };
            meter.read(totals, || Some(vitals), start + Duration::from_secs(second))
        };
        assert_eq!(read(0, &[9_000, 0, 9_000]), None);
        assert_eq!(read(9, &[15_000, 0, 9_000]), None);
        let replicas = vec![peer::BusyReplica { shard: 1, applying_permille: 700 }];
        let work = Some(peer::NodeWork { replicas, used_millicores: 1_500, waiting_permille: 30 });
        // The third replica has restarted, and the fourth is new.
        assert_eq!(read(10, &[16_000, 900, 2_000, 5_000]), work);
        assert_eq!(read(19, &[16_000, 900, 2_000, 5_000]), work);
        assert_eq!(read(20, &[16_000, 900, 2_000, 5_000]), None);
    }
}
