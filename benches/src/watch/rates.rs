//! Compares watches with etcd's: changes per second to many watches of one range, and the time from
//! sending a put to its change.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::answer_check::AnswerChecker;
use crate::binding::{Binding, System};
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::page;
use crate::peer::etcd::Etcd;
use crate::report::Row;
use crate::results::{Quantile, Results};
use crate::rounds::{self, CALLERS, CONNECTIONS, KEYS, RoundsOptions, SHARDS, turns};
use crate::tally::Tally;
use crate::workload::Mix;

use super::readers::Source;

/// Numbers of watches.
const WATCHES: [usize; 3] = [1, 100, 1_000];

/// Wait before each timed put, so that it meets an idle system.
const PAUSE: Duration = Duration::from_millis(20);

/// Prefix of the load's keys.
const LOAD_PREFIX: &str = "key/";

/// The key of the timed puts. It lies outside the load, whose last writes may be late.
const TIMED_KEY: &str = "timed";

/// One of the two systems.
struct Side {
    writers: System,
    source: Source,
}

/// Measures both systems in turn, and returns their table.
pub(super) async fn run(
    opts: &RoundsOptions,
    window: Duration,
    progress: &dyn Fn(&str),
) -> Result<String, Failure> {
    progress("starting three nodes each of Coracle and etcd");
    let etcd = Etcd::start(&opts.dir).await?;
    let bindings = etcd.connect(CONNECTIONS)?.into_iter().map(Binding::Etcd).collect();
    let writers = System::new("etcd", bindings, Arc::new(AnswerChecker::new(KEYS)));
    load::fill(&writers, &rounds::workload(Mix::reads(0))?).await?;
    let cluster = Cluster::start(&opts.cluster(3, SHARDS)?).await?;
    let ours = rounds::preloaded(cluster.client()).await?;
    let sides = [
        Side { writers: ours, source: Source::of_cluster(&cluster)? },
        Side { writers, source: Source::of_etcd(&etcd)? },
    ];
    let (rounds, mut results) = (opts.rounds(1, 3), Results::default());
    // All delays come first, because the compactions after a load outlast its turn.
    for watches in WATCHES {
        progress(&format!("delay to {watches} watches: {rounds} rounds"));
        for (_, side) in turns(&sides, 0..rounds) {
            results.record(&side.cell("delay", watches), side.delay(window / 2, watches).await?);
        }
    }
    for watches in WATCHES {
        progress(&format!("changes to {watches} watches: {rounds} rounds"));
        for (_, side) in turns(&sides, 0..rounds) {
            results.record(&side.cell("changes", watches), side.rate(window, watches).await?);
        }
    }
    cluster.stop().await;
    let rows = WATCHES.map(|watches| {
        let mut row = vec![watches.to_string()];
        for side in &sides {
            row.push(results.shown(&side.cell("changes", watches)));
            row.push(results.shown_latency(&side.cell("delay", watches), Quantile::P50));
        }
        row
    });
    let heading = ["watches", "Coracle, changes/s", "delay, ms", "etcd, changes/s", "delay, ms"];
    Ok(page::table(&heading, 0, &rows) + &results.failures_text())
}

impl Side {
    fn cell(&self, what: &str, watches: usize) -> String {
        format!("{what} {watches}/{}", self.writers.name)
    }

    /// Returns the changes per second of all watches under a closed loop of puts, with the errors
    /// of those puts. A backlog at the end does not count.
    async fn rate(&self, window: Duration, watches: usize) -> Result<Row, Failure> {
        let mut readers = self.source.open(vec![Bytes::from(LOAD_PREFIX); watches]).await?;
        let (workload, began) = (rounds::workload(Mix::reads(0))?, Instant::now());
        let warmup = Duration::ZERO;
        let opts = LoadOptions { callers: CALLERS, rate: 0, warmup, window, batch: 1 };
        let puts = load::run(&self.writers, &workload, opts).await?.all();
        let per_second = readers.changes()? as f64 / began.elapsed().as_secs_f64();
        readers.close().await;
        Ok(Row { errors: puts.errors, ..Row::figure("changes", per_second) })
    }

    /// Puts one key again and again, each time after all watches have its change. A delay counts
    /// from the sending, because etcd's change can arrive before the put's answer.
    async fn delay(&self, window: Duration, watches: usize) -> Result<Row, Failure> {
        let mut readers = self.source.open(vec![Bytes::from(TIMED_KEY); watches]).await?;
        let value = rounds::workload(Mix::reads(0))?.generator(0).value(b"");
        let (mut tally, end) = (Tally::default(), Instant::now() + window);
        // Some of etcd's connections lead to its leader, and others to a follower.
        for binding in self.writers.bindings.iter().cycle() {
            sleep(PAUSE).await;
            let (mut binding, sent) = (binding.clone(), Instant::now());
            let put = binding.put(TIMED_KEY.into(), value.clone()).await;
            put.map_err(Failure::of("put a timed key"))?;
            for arrival in readers.arrivals().await? {
                tally.record(arrival.saturating_duration_since(sent), None);
            }
            if Instant::now() >= end {
                break;
            }
        }
        readers.close().await;
        Ok(Row::new("delay", &tally, window))
    }
}
