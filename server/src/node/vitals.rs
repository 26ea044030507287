//! Measures a node's recent behaviour for the diagnosis.
//!
//! All figures come from totals that only rise. They are sampled every few seconds, and a recent
//! figure is the difference to the oldest sample of its window. Requests do no extra work for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_proto::v1;
use coracle_raft::network::transport::SlowLink;
use coracle_raft::types::NodeId;
use coracle_server_base::config::{self, CpuWaits};
use coracle_server_base::lateness::Lateness;
use coracle_server_base::metrics::Metrics;
use coracle_server_security::audit::Audit;
use coracle_storage_env::fs::Fs;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Window of syncs, requests and processor time.
const RECENT: Duration = Duration::from_secs(30);
/// Window of lost leaderships, which are rare.
const LEADERSHIPS_WINDOW: Duration = Duration::from_secs(5 * 60);
/// Time for which lost audit events are reported, so that an operator can still see the warning.
const AUDIT_WINDOW: Duration = Duration::from_secs(10 * 60);
/// Shortest time over which processor use is reported; the kernel counts it in steps of 10 ms.
const CPU_TIME_MIN: Duration = Duration::from_secs(1);
/// Shortest time over which waits for a processor are reported. A start alone can fill less.
const WAITS_TIME_MIN: Duration = Duration::from_secs(15);
/// Divisor of a sync's duration from which pauses of the process make it useless as a sample. The
/// timer misses the start of each pause.
const SYNC_PAUSED_DIVISOR: u32 = 4;
/// Time for which a link must stay slow to be reported. A burst of writes takes less.
const SLOW_LINK_TIME: Duration = Duration::from_secs(10);
/// Fewest syncs that give a percentile. An idle log syncs four times a second, and one whose syncs
/// take two seconds still reaches this number.
const SYNCS_MIN: u64 = 10;
/// Buckets between one duration and its double, which bounds a percentile's error to a fifth.
const STEPS: u64 = 4;
/// Buckets of sync durations. They reach 2²⁶ µs; the process stops after a sync of 20 s.
const BUCKETS: usize = 96;

/// Numbers of syncs by duration.
#[derive(Clone, Copy)]
struct SyncCounts([u64; BUCKETS]);

impl SyncCounts {
    fn add(&mut self, elapsed: Duration) {
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX).max(STEPS);
        let doublings = (micros / STEPS).ilog2();
        let bucket = u64::from(doublings) * STEPS + (micros >> doublings) - STEPS;
        self.0[(bucket as usize).min(BUCKETS - 1)] += 1;
    }

    /// Returns the 99th percentile of the syncs since `earlier` in microseconds, rounded down; 0 if
    /// there were too few. It is never the slowest sync, which may be a single outlier.
    fn p99_us_since(&self, earlier: &SyncCounts) -> u64 {
        let count = |bucket: usize| self.0[bucket] - earlier.0[bucket];
        let all: u64 = (0..BUCKETS).map(count).sum();
        if all < SYNCS_MIN {
            return 0;
        }
        let (outliers, mut seen) = ((all / 100).max(1), 0);
        let bucket = (0..BUCKETS).rev().find(|bucket| {
            seen += count(*bucket);
            seen > outliers
        });
        let bucket = bucket.unwrap_or(0) as u64;
        (STEPS + bucket % STEPS) << (bucket / STEPS)
    }
}

/// The samples of a span of time, oldest first. Never empty.
struct Window<T> {
    span: Duration,
    samples: VecDeque<(Instant, T)>,
}

impl<T: Copy> Window<T> {
    fn new(span: Duration, first: T) -> Window<T> {
        Window { span, samples: VecDeque::from([(Instant::now(), first)]) }
    }

    fn record(&mut self, sample: T) {
        self.samples.retain(|(at, _)| at.elapsed() < self.span);
        self.samples.push_back((Instant::now(), sample));
    }

    /// Returns the oldest sample and its age.
    fn oldest(&self) -> (T, Duration) {
        let (at, sample) = self.samples[0];
        (sample, at.elapsed())
    }
}

/// The totals behind the figures of the [`RECENT`] window.
#[derive(Clone, Copy)]
struct Totals {
    syncs: SyncCounts,
    requests: u64,
    overloaded: u64,
    cpu: Option<Duration>,
    late: Duration,
    waits: CpuWaits,
}

impl Totals {
    fn read(syncs: SyncCounts, late: Duration, metrics: &Metrics, fs: &dyn Fs) -> Totals {
        let (requests, overloaded) = metrics.requests_completed(Reason::Overloaded);
        let (cpu, waits) = (config::cpu_time(fs), config::cpu_waits(fs));
        Totals { syncs, requests, overloaded, cpu, late, waits }
    }

    /// Returns the figures that show a lack of processor time in the `elapsed` time since `before`.
    fn waits_since(&self, before: &Totals, elapsed: Duration) -> v1::NodeVitals {
        if elapsed < WAITS_TIME_MIN {
            return v1::NodeVitals::default();
        }
        let permille = |time: Duration| (time.div_duration_f64(elapsed).min(1.0) * 1_000.0) as u64;
        let (now, then) = (self.waits, before.waits);
        let periods = now.periods.saturating_sub(then.periods);
        let throttled = now.throttled_periods.saturating_sub(then.throttled_periods);
        v1::NodeVitals {
            late_permille: permille(self.late - before.late),
            cpu_throttled_permille: (throttled * 1_000).checked_div(periods).unwrap_or(0),
            cpu_pressure_permille: permille(now.pressure.saturating_sub(then.pressure)),
            ..Default::default()
        }
    }
}

/// The recent measurements of one node.
pub(crate) struct Vitals {
    /// Only the real file system has the figures of process and container.
    fs: Arc<dyn Fs>,
    metrics: Arc<Metrics>,
    audit: Arc<Audit>,
    lateness: Arc<Lateness>,
    syncs: Mutex<SyncCounts>,
    recent: Mutex<Window<Totals>>,
    lost_leaderships: Mutex<Window<u64>>,
    lost_audit_events: Mutex<Window<u64>>,
    /// Since when every sample has found the link to a peer slow, and its latest rate.
    slow_links: Mutex<BTreeMap<NodeId, (Instant, u64)>>,
}

impl Vitals {
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        metrics: Arc<Metrics>,
        audit: Arc<Audit>,
        lateness: Arc<Lateness>,
    ) -> Arc<Vitals> {
        let syncs = SyncCounts([0; BUCKETS]);
        let totals = Totals::read(syncs, lateness.total(), &metrics, &*fs);
        Arc::new(Vitals {
            fs,
            metrics,
            audit,
            lateness,
            syncs: Mutex::new(syncs),
            recent: Mutex::new(Window::new(RECENT, totals)),
            lost_leaderships: Mutex::new(Window::new(LEADERSHIPS_WINDOW, 0)),
            lost_audit_events: Mutex::new(Window::new(AUDIT_WINDOW, 0)),
            slow_links: Mutex::default(),
        })
    }

    /// Records one sync of the log that has just ended, unless pauses explain its duration.
    pub(super) fn observe_sync(&self, elapsed: Duration) {
        if self.lateness.recent_pauses(elapsed) <= elapsed / SYNC_PAUSED_DIVISOR {
            self.syncs.lock().add(elapsed);
        }
    }

    /// Advances the windows. Call it every few seconds.
    pub(super) fn sample(&self) {
        let totals = self.totals();
        self.recent.lock().record(totals);
        self.lost_leaderships.lock().record(self.metrics.raft_lost_leaderships.get());
        self.lost_audit_events.lock().record(self.audit.lost());
    }

    /// Records the links that are slow now. Call it every few seconds.
    pub(super) fn sample_links(&self, slow: &[SlowLink]) {
        let mut links = self.slow_links.lock();
        let entry = |link: &SlowLink| {
            let since = links.get(&link.node).map_or_else(Instant::now, |(since, _)| *since);
            (link.node, (since, link.bytes_per_second))
        };
        *links = slow.iter().map(entry).collect();
    }

    fn lasting_slow_links(&self) -> Vec<v1::SlowLink> {
        let links = self.slow_links.lock();
        let lasting = links.iter().filter(|(_, (since, _))| since.elapsed() >= SLOW_LINK_TIME);
        lasting
            .map(|(node, (_, rate))| v1::SlowLink { node: node.0, bytes_per_second: *rate })
            .collect()
    }

    /// Returns the measured fields.
    pub(super) fn report(&self) -> v1::NodeVitals {
        // The samples are read before the totals, so that no difference is negative.
        let (before, elapsed) = self.recent.lock().oldest();
        let (lost_before, _) = self.lost_leaderships.lock().oldest();
        let now = self.totals();
        let cpu = now.cpu.zip(before.cpu).filter(|_| elapsed >= CPU_TIME_MIN);
        let cores = cpu.map(|(now, before)| now.saturating_sub(before).div_duration_f64(elapsed));
        v1::NodeVitals {
            sync_p99_us: now.syncs.p99_us_since(&before.syncs),
            memory_bytes: config::resident_bytes(&*self.fs).unwrap_or(0),
            memory_limit_bytes: config::memory_bytes(&*self.fs).unwrap_or(0),
            cpu_millicores: cores.map_or(0, |cores| (cores * 1_000.0) as u64),
            requests: now.requests - before.requests,
            requests_overloaded: now.overloaded - before.overloaded,
            leaderships_lost: self.metrics.raft_lost_leaderships.get() - lost_before,
            slow_links: self.lasting_slow_links(),
            ..now.waits_since(&before, elapsed)
        }
    }

    /// Returns a warning if audit events were lost recently.
    pub(super) fn audit_warning(&self) -> Option<v1::NodeProblem> {
        let (before, _) = self.lost_audit_events.lock().oldest();
        let (lost, minutes) = (self.audit.lost() - before, AUDIT_WINDOW.as_secs() / 60);
        let why = self.audit.failure().map(|why| format!("; {why}")).unwrap_or_default();
        (lost > 0).then(|| v1::NodeProblem {
            name: "audit_lost".to_owned(),
            detail: format!("lost {lost} audit events in the last {minutes} minutes{why}"),
            next: "check the node's log and the destination in observability.audit".to_owned(),
            ..Default::default()
        })
    }

    fn totals(&self) -> Totals {
        let syncs = *self.syncs.lock();
        Totals::read(syncs, self.lateness.total(), &self.metrics, &*self.fs)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_server_base::clock::RealClock;
    use coracle_server_base::metrics::{Build, Consistency};
    use coracle_server_security::audit::{Destination, Event, Kind};
    use coracle_storage_env::RealExec;
    use coracle_storage_env::fs::faulty::FaultyFs;
    use futures_util::FutureExt;
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn p99_us(syncs: &[(usize, u64)]) -> u64 {
        let none = SyncCounts([0; BUCKETS]);
        let mut counts = none;
        for (count, micros) in syncs {
            (0..*count).for_each(|_| counts.add(Duration::from_micros(*micros)));
        }
        counts.p99_us_since(&none)
    }

    #[test]
    fn a_percentile_is_at_most_a_fifth_too_low() {
        for micros in [4, 7, 8, 999, 1_024, 180_000, 20_000_000] {
            let p99 = p99_us(&[(100, micros)]);
            assert!((micros * 4 / 5..=micros).contains(&p99), "{micros}: {p99}");
        }
        assert_eq!(p99_us(&[(100, 0)]), STEPS);
        assert!(p99_us(&[(100, u64::MAX)]) > 20_000_000);
    }

    #[test]
    fn outliers_and_too_few_syncs_do_not_count() {
        assert_eq!(p99_us(&[(9, 1 << 20)]), 0);
        assert_eq!(p99_us(&[(20, 1 << 10), (1, 1 << 20)]), 1 << 10);
        assert_eq!(p99_us(&[(990, 1 << 10), (10, 1 << 20)]), 1 << 10);
        assert_eq!(p99_us(&[(989, 1 << 10), (11, 1 << 20)]), 1 << 20);
    }

    fn vitals() -> Arc<Vitals> {
        let fs: Arc<dyn Fs> = Arc::new(FaultyFs::new(1));
        let exec = Arc::new(RealExec::new(Handle::current(), 1));
        let audit = Audit::new(Destination::Log, fs.clone(), exec, Arc::new(RealClock)).unwrap();
        Vitals::new(fs, Metrics::new(&Build::default()), audit, Arc::default())
    }

    async fn sample_for(vitals: &Vitals, seconds: u64) {
        for _ in 0..seconds / 5 {
            tokio::time::advance(Duration::from_secs(5)).await;
            vitals.sample();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn figures_leave_with_their_window() {
        let vitals = vitals();
        let metrics = &vitals.metrics;
        let put = metrics.method("Put");
        put.succeed(Consistency::None, Duration::ZERO);
        put.fail(Reason::Overloaded, Consistency::None, Duration::ZERO);
        (0..SYNCS_MIN).for_each(|_| vitals.observe_sync(Duration::from_micros(2_048)));
        metrics.raft_lost_leaderships.inc_by(3);

        sample_for(&vitals, 25).await;
        let lost = v1::NodeVitals { leaderships_lost: 3, ..Default::default() };
        let all = v1::NodeVitals {
            sync_p99_us: 2_048,
            requests: 2,
            requests_overloaded: 1,
            ..lost.clone()
        };
        assert_eq!(vitals.report(), all, "a simulated node has no figures of the process");
        sample_for(&vitals, 5).await;
        assert_eq!(vitals.report(), lost);
        sample_for(&vitals, 270).await;
        assert_eq!(vitals.report(), v1::NodeVitals::default());
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_count_against_the_processor_and_not_the_disk() {
        let (vitals, pause) = (vitals(), Duration::from_millis(400));
        for _ in 0..40 {
            let mut tick = std::pin::pin!(vitals.lateness.tick());
            assert_eq!((&mut tick).now_or_never(), None);
            tokio::time::advance(Duration::from_millis(500)).await;
            vitals.observe_sync(pause);
            assert_eq!(tick.await, pause);
        }
        let report = vitals.report();
        assert!(report.sync_p99_us == 0 && report.late_permille.abs_diff(800) <= 1, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_link_that_stays_slow_is_reported() {
        let vitals = vitals();
        let link = |node| SlowLink { node: NodeId(node), bytes_per_second: 9 };
        for slow in [vec![link(2), link(3)], vec![link(2)], vec![link(2), link(3)]] {
            tokio::time::advance(Duration::from_secs(5)).await;
            vitals.sample_links(&slow);
        }
        assert_eq!(vitals.report().slow_links, [v1::SlowLink { node: 2, bytes_per_second: 9 }]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_audit_event_is_reported_for_ten_minutes() {
        let (vitals, stop) = (vitals(), CancellationToken::new());
        assert_eq!(vitals.audit_warning(), None);
        // A closed audit log loses every event.
        stop.cancel();
        vitals.audit.clone().run(stop).await;
        vitals.audit.record(Event {
            kind: Kind::Admin,
            action: "Init",
            principal: "cert:root".to_owned(),
            source: None,
            keyspace: None,
            keys: Vec::new(),
            detail: String::new(),
            error: None,
            is_uncertain: false,
        });
        sample_for(&vitals, 595).await;
        assert_eq!(vitals.audit_warning().unwrap().name, "audit_lost");
        sample_for(&vitals, 5).await;
        assert_eq!(vitals.audit_warning(), None);
    }
}
