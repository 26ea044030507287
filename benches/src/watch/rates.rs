//! Compares watches with etcd's: changes per second to many watches of one range, and the time from
//! a put's answer to its change.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::aims::{self, Aim, DELAY_MIN, WATCHES};
use crate::answer_check::AnswerChecker;
use crate::binding::{Binding, System};
use crate::failure::Failure;
use crate::load;
use crate::page::aims_table;
use crate::peer::etcd::Etcd;
use crate::report::{self, Row};
use crate::results::{Quantile, Results};
use crate::rounds::{self, KEYS, turns};
use crate::suite::CALLERS;
use crate::tally::Tally;
use crate::testbed::SHARDS;
use crate::workload::Mix;

use super::harness::{CONNECTIONS, Harness};
use super::readers::{Readers, Source};

/// Connections of etcd's writers, as in a report.
const ETCD_CONNECTIONS: usize = 64;

/// Wait before each timed put, so that it meets an idle system.
const PAUSE: Duration = Duration::from_millis(20);

/// Prefix of the load's keys.
const LOAD_PREFIX: &str = "key/";

/// The key of the timed puts. It lies outside the load, whose last writes may be late.
const TIMED_KEY: &str = "timed";

/// One of the two systems.
struct Side {
    /// Last part of its cells' names.
    name: &'static str,
    writers: System,
    source: Source,
}

/// Measures both systems in turn. Returns the text of the page, and the aims.
pub(super) async fn run(
    harness: &Harness<'_>,
    rounds: usize,
    results: &mut Results,
) -> Result<(String, Vec<Aim>), Failure> {
    (harness.progress)("starting three nodes each of Coracle and etcd");
    let etcd = Etcd::start(harness.dir).await?;
    let bindings = etcd.connect(ETCD_CONNECTIONS)?.into_iter().map(Binding::Etcd).collect();
    let writers = System::new("etcd", bindings, Arc::new(AnswerChecker::new(KEYS)));
    load::fill(&writers, &rounds::workload(Mix::reads(0))?).await?;
    let target = harness.start(3, SHARDS, Vec::new()).await?;
    let sides = [
        Side { name: "coracle", writers: target.writers.clone(), source: target.source()? },
        Side { name: "etcd", writers, source: Source::Etcd(etcd.connect(CONNECTIONS)?) },
    ];
    // All delays come first, because the compactions after a load outlast its turn.
    for watches in WATCHES {
        (harness.progress)(&format!("delay to {watches} watches: {rounds} rounds"));
        for (_, side) in turns(&sides, 0..rounds) {
            side.measure_delays(harness.window / 2, watches, results).await?;
        }
    }
    for watches in WATCHES {
        (harness.progress)(&format!("changes to {watches} watches: {rounds} rounds"));
        for (_, side) in turns(&sides, 0..rounds) {
            side.measure_rate(harness, watches, results).await?;
        }
    }
    target.stop().await;
    let aims = aims::of_watch_rates(results);
    Ok((text(results, rounds, &aims), aims))
}

impl Side {
    fn cell(&self, what: &str, watches: usize) -> String {
        format!("{what} {watches}/{}", self.name)
    }

    async fn measure_rate(
        &self,
        harness: &Harness<'_>,
        watches: usize,
        results: &mut Results,
    ) -> Result<(), Failure> {
        let mut readers = self.source.open(vec![Bytes::from(LOAD_PREFIX); watches]).await?;
        let began = Instant::now();
        let puts = harness.write(&self.writers).await?;
        let (changes, took) = (readers.changes()?, began.elapsed());
        readers.close().await;
        results.record_figure(&self.cell("changes", watches), changes as f64 / took.as_secs_f64());
        results.record(&self.cell("puts", watches), Row::new("put", &puts, took));
        Ok(())
    }

    async fn measure_delays(
        &self,
        window: Duration,
        watches: usize,
        results: &mut Results,
    ) -> Result<(), Failure> {
        let mut readers = self.source.open(vec![Bytes::from(TIMED_KEY); watches]).await?;
        let [answered, sent] = self.time_puts(&mut readers, window, PAUSE).await?;
        let [back_to_back, _] = self.time_puts(&mut readers, window, Duration::ZERO).await?;
        readers.close().await;
        for (what, tally) in [("delay", answered), ("sent", sent), ("back to back", back_to_back)] {
            results.record(&self.cell(what, watches), Row::new(what, &tally, window));
        }
        Ok(())
    }

    /// Puts one key again and again, each time after all watches have its change. Returns the
    /// delays from the puts' answers, and from their sending.
    async fn time_puts(
        &self,
        readers: &mut Readers,
        window: Duration,
        pause: Duration,
    ) -> Result<[Tally; 2], Failure> {
        let value = rounds::workload(Mix::reads(0))?.generator(0).value(b"");
        let (mut tallies, end) = ([Tally::default(), Tally::default()], Instant::now() + window);
        // Some of etcd's connections lead to its leader, and others to a follower.
        for binding in self.writers.bindings.iter().cycle() {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let (mut binding, sent) = (binding.clone(), Instant::now());
            binding
                .put(TIMED_KEY.into(), value.clone())
                .await
                .map_err(Failure::of("put a timed key"))?;
            let answered = Instant::now();
            for arrival in readers.arrivals().await? {
                for (tally, since) in tallies.iter_mut().zip([answered, sent]) {
                    tally.record(arrival.saturating_duration_since(since).max(DELAY_MIN), None);
                }
            }
            if Instant::now() >= end {
                break;
            }
        }
        Ok(tallies)
    }
}

fn text(results: &Results, rounds: usize, aims: &[Aim]) -> String {
    let mut text = format!(
        "Coracle and etcd ({}) have three nodes each. Values have 256 bytes, and each figure is \
         the median of {rounds} rounds. All watches cover one range; each has its own stream, on \
         {CONNECTIONS} clients. *Changes* are summed over the watches while {CALLERS} callers put; \
         a backlog at the end does not count. The *delay* runs from a put's answer to its change, \
         and is {DELAY_MIN:?} if the change comes first; such a delay gives no ratio. The time \
         *from sending* includes the put, so it can always be compared. Each timed put follows \
         {PAUSE:?} after the last change, or *back to back*.\n\n{}\n\
         Coracle / etcd:\n\n\
         | watches | puts per s | failed puts | p99 of delay | p50 back to back | p50 from \
         sending |\n|---|---|---|---|---|---|\n",
        Etcd::version(),
        aims_table(aims)
    );
    let rate = |cell: &str| format!("{:.0}", results.rate(cell).unwrap_or_default());
    let latency = |cell: &str, quantile: Quantile| {
        report::duration(results.latency(cell, quantile).unwrap_or_default())
    };
    for watches in WATCHES {
        let cells = [
            both("puts", watches, rate),
            both("puts", watches, |cell| results.failed(cell).to_string()),
            both("delay", watches, |cell| latency(cell, Quantile::P99)),
            both("back to back", watches, |cell| latency(cell, Quantile::P50)),
            both("sent", watches, |cell| latency(cell, Quantile::P50)),
        ];
        let _ = writeln!(text, "| {watches} | {} |", cells.join(" | "));
    }
    text
}

/// Shows a cell of Coracle beside that of etcd.
fn both(what: &str, watches: usize, show: impl Fn(&str) -> String) -> String {
    ["coracle", "etcd"].map(|side| show(&format!("{what} {watches}/{side}"))).join(" / ")
}
