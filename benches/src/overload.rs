//! Measures goodput under overload: many clients offer a CPU-limited cluster twice their peak load.

mod streams;

use std::sync::Arc;
use std::time::Duration;

use coracle_jepsen_cluster::quota::Quota;
use tokio::time::{Instant, sleep_until};

use crate::answer_check::AnswerChecker;
use crate::binding::{Binding, System};
use crate::cluster::{Cluster, ClusterOptions, connect};
use crate::failure::Failure;
use crate::load::{self, LoadOptions, overwrite, preload, read_all};
use crate::page;
use crate::peer::etcd::Etcd;
use crate::report::{self, Row};
use crate::results::Results;
use crate::workload::{Distribution, Mix, Workload};
use streams::Streams;

/// The start of the cells of Coracle's own clients.
const OWN: &str = "overload";
/// The same for plain gRPC callers of Coracle.
const PLAIN: &str = "unary overload";
/// The same for callers of etcd.
const ETCD: &str = "etcd overload";

/// CPU quota of all nodes together, so low that the rest of two cores lets the load generator
/// outrun them. With half of it, the heartbeats alone can take half the quota of a slow machine.
const CORES: f64 = 0.5;

/// Clients, which share no connection and no limit. One alone would keep the excess to itself.
const CLIENTS: usize = 100;

/// Callers with which the search for the peak begins: so few that at 500 operations a second each
/// waits only a fifth of [`TIMEOUT`].
const CALLERS_MIN: usize = 500;

/// The gain for which the search doubles the callers again. A smaller one is noise.
const GAIN_MIN: f64 = 1.1;

/// The offered load, in multiples of the peak.
const EXCESS: f64 = 2.0;

/// Timeout of every call: the default of Coracle's client. Each operation can occupy its own caller
/// for so long, so the excess reaches clients and servers instead of queueing in the generator.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Time from the last operation of the overload to the next measurement of the peak.
const PAUSE: Duration = Duration::from_secs(10);

/// Options of the overload benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Overload {
    /// Rounds of peak, overload and peak for each kind of caller. Compactions come in bursts and
    /// hit the phases unevenly.
    pub rounds: usize,
    /// Measurement time per phase.
    pub window: Duration,
    /// Number of preloaded keys.
    pub keys: u64,
    /// Whether Coracle's own clients also scan and watch. The other callers are then left out.
    pub has_streams: bool,
}

/// The clients of one row of the table, and their servers.
struct Subject<'a> {
    cells: &'static str,
    system: System,
    pids: Vec<u32>,
    /// The cluster whose memory is recorded.
    cluster: Option<&'a Cluster>,
    /// The scans and watches of the same clients.
    streams: Option<Streams>,
}

impl Overload {
    /// Measures a new cluster of Coracle, and then one of etcd on the same disk. Measures nothing
    /// without permission to set a CPU quota.
    pub async fn run(
        self,
        nodes: &ClusterOptions,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        if let Err(failure) = check_permission() {
            progress(&format!("skipping the overload: {failure}"));
            return Ok(());
        }
        let workload = Workload::new(Mix::reads(50), Distribution::Uniform, self.keys, 256, 1)?;
        let cluster = Cluster::start(nodes).await?;
        self.measure_coracle(&cluster, &workload, results, progress).await?;
        cluster.stop().await;
        if self.has_streams {
            return Ok(());
        }
        let etcd = Etcd::start(&nodes.dir).await?;
        let bindings = etcd.connect(CLIENTS)?.into_iter().map(Binding::Etcd).collect();
        let loaded = System::new("etcd", bindings, Arc::new(AnswerChecker::new(self.keys)));
        preload(&loaded, &workload, progress).await?;
        read_all(&loaded, &workload).await?;
        let system = with_timeouts(&loaded, loaded.bindings.clone());
        let subject =
            Subject { cells: ETCD, system, pids: etcd.pids(), cluster: None, streams: None };
        self.measure(subject, &workload, results, progress).await
    }

    async fn measure_coracle(
        self,
        cluster: &Cluster,
        workload: &Workload,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let (loader, checker) = (connect(&cluster.addresses(), 1)?, AnswerChecker::new(self.keys));
        let loaded = &System::from_clients(&loader, "default", Arc::new(checker));
        preload(loaded, workload, progress).await?;
        overwrite(loaded, workload).await?;
        // Warm the caches first, so that cache misses do not distort the result.
        read_all(loaded, workload).await?;
        let subject = |cells, callers: System, streams| {
            let system = with_timeouts(loaded, callers.bindings);
            Subject { cells, system, pids: cluster.pids(), cluster: Some(cluster), streams }
        };
        let clients = connect(&cluster.addresses(), CLIENTS)?;
        let own = System::from_clients(&clients, "default", loaded.checker.clone());
        let streams = self.has_streams.then(|| Streams::start(&clients));
        if self.has_streams {
            // The watches open before the servers are limited and loaded.
            sleep_until(Instant::now() + TIMEOUT).await;
        }
        self.measure(subject(OWN, own, streams), workload, results, progress).await?;
        drop(clients);
        if self.has_streams {
            return Ok(());
        }
        let plain = System::from_unary(&cluster.addresses(), CLIENTS, loaded.checker.clone())?;
        self.measure(subject(PLAIN, plain, None), workload, results, progress).await
    }

    /// Measures the cells `before`, `during` and `after`, and the nodes' memory.
    async fn measure(
        self,
        subject: Subject<'_>,
        workload: &Workload,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let Subject { cells, system, pids, cluster, streams } = subject;
        let _quota = limit(&pids)?;
        let (window, warmup) = (self.window, self.window / 10);
        let mut at_peak = LoadOptions { callers: CALLERS_MIN, rate: 0, warmup, window, batch: 1 };
        let measure = async |phase: &str, load: LoadOptions| {
            let (cell, tallies) =
                (format!("{cells}/{phase}"), load::run(&system, workload, load).await?);
            let mut row = Row::new(&cell, &tallies.all(), window);
            row.per_second = tallies.answered as f64 / window.as_secs_f64();
            let memory = cluster.map(|cluster| cluster.memory_bytes() as f64 / f64::from(1 << 20));
            progress(&describe(&row, load.callers, memory));
            if let Some(streams) = &streams {
                progress(&format!("{cell}: streams {:?}", streams.take_counts()));
            }
            Ok::<(Row, Option<f64>), Failure>((row, memory))
        };
        let mut record = |phase: &str, (row, memory): (Row, Option<f64>)| {
            results.record(&format!("{cells}/{phase}"), row);
            if let Some(memory) = memory {
                results.record_figure(&format!("{cells}/{phase}, MiB"), memory);
            }
        };
        // A new cluster is unrepresentatively fast until its first compactions.
        let first = measure("search", LoadOptions { warmup: window * 2, ..at_peak }).await?;
        let mut best = first.0.per_second;
        record("search", first);
        // More callers fill more of each message, and so raise the rate.
        loop {
            let more = LoadOptions { callers: at_peak.callers * 2, ..at_peak };
            let found = measure("search", more).await?;
            let (rate, has_failed) = (found.0.per_second, !found.0.errors.is_empty());
            record("search", found);
            if has_failed || rate <= best * GAIN_MIN {
                break;
            }
            (best, at_peak) = (rate, more);
        }
        for _ in 0..self.rounds {
            // Not the previous round's `after`: a cluster that stays slow would lower its own bar.
            let peak = measure("before", at_peak).await?;
            let rate = ((peak.0.per_second * EXCESS) as u64).max(1);
            record("before", peak);
            let callers = at_peak.callers.max((rate * TIMEOUT.as_secs()) as usize);
            // After this warm-up, the queueing delay has reached its maximum.
            let excess = LoadOptions { callers, rate, warmup: TIMEOUT, ..at_peak };
            let ends_at = Instant::now() + TIMEOUT + window;
            record("during", measure("during", excess).await?);
            sleep_until(ends_at + PAUSE.saturating_sub(warmup)).await;
            record("after", measure("after", at_peak).await?);
        }
        Ok(())
    }
}

/// Fails unless this process may limit the servers.
pub fn check_permission() -> Result<(), Failure> {
    limit(&[]).map(drop)
}

fn limit(pids: &[u32]) -> Result<Quota, Failure> {
    Quota::together(pids, CORES).map_err(Failure::of("limit the servers' CPU time"))
}

/// Returns the line of progress of a phase. `memory` is that of all nodes, in MiB.
fn describe(row: &Row, callers: usize, memory: Option<f64>) -> String {
    let (cell, rate, latency) = (&row.name, row.per_second, report::duration(row.latencies[0]));
    let memory = memory.map_or(String::new(), |mib| format!(", {mib:.0} MiB"));
    format!(
        "{cell}: {callers} callers, {rate:.0}/s, p50 {latency}{memory}, errors {:?}",
        row.errors
    )
}

/// Returns other callers of a system, all with the same timeout.
fn with_timeouts(system: &System, bindings: impl IntoIterator<Item = Binding>) -> System {
    let bindings = bindings.into_iter().map(|binding| binding.with_timeout(TIMEOUT)).collect();
    System { bindings, ..system.clone() }
}

/// Renders the median rates of the successful calls; `None` if no callers were measured.
pub fn text(results: &Results) -> Option<String> {
    let mut rows = Vec::new();
    for (label, cells) in
        [("Coracle's client", OWN), ("Coracle, plain gRPC", PLAIN), ("etcd", ETCD)]
    {
        if !results.of(&format!("{cells}/before")).is_empty() {
            let rates =
                ["before", "during", "after"].map(|it| results.shown(&format!("{cells}/{it}")));
            rows.push([label.to_owned()].into_iter().chain(rates).collect());
        }
    }
    let heading = ["calls per s", "before", "during", "after"];
    (!rows.is_empty()).then(|| page::table(&heading, 1, &rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_measured_kind_of_caller_has_its_median_rates() {
        let mut results = Results::default();
        assert_eq!(text(&results), None);
        for (cells, rates) in [(OWN, [1_000.0, 800.0, 990.0]), (ETCD, [500.0, 50.0, 450.0])] {
            for (phase, rate) in ["before", "during", "after"].into_iter().zip(rates) {
                for factor in [3.0, 1.0, 0.5] {
                    results.record_figure(&format!("{cells}/{phase}"), rate * factor);
                }
            }
        }
        let rows = "|Coracle'sclient|1000|800|990|\n|etcd|500|50.0|450|\n";
        let text = text(&results).unwrap().replace(' ', "");
        assert!(text.ends_with(rows), "{text}");
    }
}
