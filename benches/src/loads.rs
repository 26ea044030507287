//! Measures what an ordinary application gets: latency and cores at fixed rates from many small
//! clients, and the cost of an idle cluster.

use std::time::{Duration, Instant};

use coracle_client::Client;
use futures_util::future::join_all;

use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect, connect_one};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::metrics::ThreadTimes;
use crate::page::{self, NONE};
use crate::report::Row;
use crate::results::{Quantile, Results};
use crate::rounds::{self, KEYSPACE, RoundsOptions, announced, order};
use crate::workload::Mix;

/// Offered calls per second.
const RATES: [u64; 2] = [1_000, 10_000];
/// The mixes, each with its percentage of gets.
const MIXES: [(&str, u32); 3] = [("gets", 100), ("puts", 0), ("mixed", 90)];
/// Client instances, which share no connections.
const CLIENTS: usize = 100;
const CALLERS_PER_CLIENT: usize = 4;
/// Long enough for every client to connect to every node at the lower rate.
const WARMUP: Duration = Duration::from_secs(2);
const WINDOW: Duration = Duration::from_secs(3);
/// Least share of the offered calls that is answered within the window, if a rate is reached. The
/// rest allows for the calls in flight at its end.
const REACHED_MIN: f64 = 0.98;

/// One row of the table.
#[derive(Clone, Copy)]
struct Load {
    rate: u64,
    mix: (&'static str, u32),
    is_plain: bool,
}

/// A preloaded cluster, to which clients are connected only during a turn.
struct Target {
    cluster: Cluster,
    /// What the turns share. It has no bindings.
    system: System,
}

/// Runs the benchmark. Fails if a response is wrong.
pub async fn run(opts: RoundsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let nodes = opts.cluster(3, 0)?;
    let loads: Vec<Load> = RATES.into_iter().flat_map(loads_at).collect();
    let (rounds, mut results) = (opts.rounds(1, 3), Results::default());
    let mut target = Target::start(&nodes).await?;
    for round in announced(rounds, progress) {
        for &load in order(&loads, round) {
            let row = target.turn(load, &mut results).await?;
            progress(&format!("{}: {:.0}/s", row.name, row.per_second));
            if !load.is_reached(row.per_second) {
                // Overload may leave compactions, moved leaders and split shards behind.
                target.cluster.stop().await;
                target = Target::start(&nodes).await?;
            }
            results.record(&load.cell(), row);
        }
        tokio::time::sleep(WARMUP).await;
        let (began, before) = (Instant::now(), ThreadTimes::read(&target.cluster.pids())?);
        tokio::time::sleep(WINDOW).await;
        let used = ThreadTimes::read(&target.cluster.pids())?.since(&before);
        results.record_figure("idle", used.div_duration_f64(began.elapsed()));
    }
    target.cluster.stop().await;
    results.check_responses()?;
    opts.page.publish("loads", &table(&results, &loads))
}

fn loads_at(rate: u64) -> impl Iterator<Item = Load> {
    MIXES
        .into_iter()
        .flat_map(move |mix| [false, true].map(|is_plain| Load { rate, mix, is_plain }))
}

impl Load {
    fn client(self) -> &'static str {
        if self.is_plain { "plain" } else { "ours" }
    }

    fn calls(self) -> String {
        format!("{} {}", self.rate, self.mix.0)
    }

    fn cell(self) -> String {
        format!("{}, {}", self.calls(), self.client())
    }

    fn is_reached(self, per_second: f64) -> bool {
        per_second >= self.rate as f64 * REACHED_MIN
    }
}

impl Target {
    async fn start(opts: &ClusterOptions) -> Result<Target, Failure> {
        let cluster = Cluster::start(opts).await?;
        let client = connect_one(&cluster.addresses())?;
        let mut system = rounds::preloaded(&client).await?;
        system.bindings.clear();
        client.close().await;
        Ok(Target { cluster, system })
    }

    /// Runs a load on new clients, records its costs, and returns its row.
    async fn turn(&self, load: Load, results: &mut Results) -> Result<Row, Failure> {
        let (rate, cell) = (load.rate, load.cell());
        let callers = CLIENTS * CALLERS_PER_CLIENT;
        let (nodes, checker) = (self.cluster.addresses(), self.system.checker.clone());
        let clients = if load.is_plain { Vec::new() } else { connect(&nodes, CLIENTS)? };
        let mut system = match load.is_plain {
            true => System::from_unary(&nodes, CLIENTS, checker)?,
            false => System::from_clients(&clients, KEYSPACE, checker),
        };
        system.callers = self.system.callers.clone();
        let workload = rounds::workload(Mix::reads(load.mix.1))?;
        let opts = |window| LoadOptions { callers, rate, warmup: Duration::ZERO, window, batch: 1 };
        // A separate run, so that neither its backlog nor its processor time counts.
        let warmup = load::run(&system, &workload, opts(WARMUP)).await?;

        let pids = self.cluster.pids();
        let servers_before = ThreadTimes::read(&pids)?;
        let began = Instant::now();
        let tallies = load::run(&system, &workload, opts(WINDOW)).await?;
        let took = began.elapsed();
        let servers_time = ThreadTimes::read(&pids)?.since(&servers_before);
        join_all(clients.into_iter().map(Client::close)).await;

        let tally = tallies.all();
        for (name, figure) in [
            ("servers", servers_time.div_duration_f64(took)),
            ("µs", servers_time.as_secs_f64() * 1e6 / tally.ok as f64),
        ] {
            results.record_figure(&format!("{cell}/{name}"), figure);
        }
        let mut row = Row::new(cell, &tally, WINDOW);
        row.per_second = tallies.answered as f64 / WINDOW.as_secs_f64();
        for (error, count) in warmup.all().errors {
            *row.errors.entry(error).or_default() += count;
        }
        Ok(row)
    }
}

fn table(results: &Results, loads: &[Load]) -> String {
    let heading = ["calls", "client", "p50, ms", "p99, ms", "servers' cores", "µs"];
    let rows: Vec<Vec<String>> = loads.iter().map(|load| table_row(results, *load)).collect();
    let (table, idle) = (page::table(&heading, 2, &rows), results.rate("idle").unwrap_or_default());
    format!("{table}\nThe idle servers use {idle:.3} cores.\n{}", results.failures_text())
}

fn table_row(results: &Results, load: Load) -> Vec<String> {
    let cell = load.cell();
    let outcome = match results.rate(&cell).is_some_and(|rate| load.is_reached(rate)) {
        true => [Quantile::P50, Quantile::P99].map(|it| results.shown_latency(&cell, it)),
        false => [format!("only {}/s", results.shown(&cell)), NONE.to_owned()],
    };
    let mut row = vec![load.calls(), load.client().to_owned()];
    row.extend(outcome);
    row.extend(["servers", "µs"].map(|name| results.shown(&format!("{cell}/{name}"))));
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_that_is_not_reached_has_no_latencies() {
        let load = Load { rate: 1_000, mix: MIXES[0], is_plain: true };
        for (rates, shown) in [
            ([999.0, 998.0, 990.0], "2000 | 2000"),
            ([999.0, 998.0, 600.0], "2000 | 2000"),
            ([999.0, 700.0, 600.0], "only 700/s | – |"),
        ] {
            let (mut results, latencies) = (Results::default(), [Duration::from_secs(2); 4]);
            for rate in rates {
                results.record(&load.cell(), Row { latencies, ..Row::figure("gets", rate) });
            }
            let text = table_row(&results, load).join(" | ");
            assert!(text.contains(&format!("1000 gets | plain | {shown}")), "{text}");
        }
    }
}
