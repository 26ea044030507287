//! Measures what an ordinary application gets: latency and cores at fixed rates from many small
//! clients, and the cost of lone calls and of an idle cluster.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_client::Client;
use futures_util::future::join_all;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect, program};
use crate::failure::Failure;
use crate::load::{self, LoadOptions, NOT_STARTED};
use crate::metrics::ThreadTimes;
use crate::report::{self, Row};
use crate::results::{Quantile, Results};
use crate::rounds::{self, KEYS, RoundsOptions, announced, order};
use crate::workload::Mix;

/// Offered calls per second. 0 stands for one caller that waits for each answer.
const RATES: [u64; 3] = [1_000, 10_000, 0];
/// The mixes, each with its percentage of gets. A lone caller runs only the first two.
const MIXES: [(&str, u32); 3] = [("gets", 100), ("puts", 0), ("90 % gets", 90)];
/// Client instances, which share no connections.
const CLIENTS: usize = 100;
const CALLERS_PER_CLIENT: usize = 4;
/// Long enough for every client to connect to every node at the lower rate.
const WARMUP: Duration = Duration::from_secs(2);
const WINDOW: Duration = Duration::from_secs(3);
/// Least share of the offered calls that is answered within the window, if a rate is reached. The
/// rest allows for the calls in flight at its end.
const REACHED_MIN: f64 = 0.98;

/// One row of the page.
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
    let (program, dir) = (program(opts.program.clone())?, opts.dir.clone());
    let (settings, credentials) = (Vec::new(), None);
    let nodes = ClusterOptions { program, nodes: 3, shards: 0, dir, settings, credentials };
    let loads: Vec<Load> = RATES.into_iter().flat_map(loads_at).collect();
    let (rounds, mut results) = (opts.rounds(1, 3), Results::default());
    let mut target = Target::start(&nodes).await?;
    for round in announced(rounds, progress) {
        for &load in order(&loads, round) {
            let row = target.turn(load, &mut results).await?;
            progress(&format!("{}: {:.0}/s", row.name, row.per_second));
            if !load.is_reached(&row) {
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
    opts.publish_page("loads.md", &page(&results, rounds))
}

fn loads_at(rate: u64) -> impl Iterator<Item = Load> {
    let mixes = MIXES.into_iter().take(if rate == 0 { 2 } else { MIXES.len() });
    mixes.flat_map(move |mix| [false, true].map(|is_plain| Load { rate, mix, is_plain }))
}

impl Load {
    fn client(self) -> &'static str {
        if self.is_plain { "plain gRPC" } else { "ours" }
    }

    fn cell(self) -> String {
        let rate = if self.rate == 0 { "lone".to_owned() } else { format!("{}/s", self.rate) };
        format!("{}, {rate}, {}", self.mix.0, self.client())
    }

    fn is_reached(self, row: &Row) -> bool {
        row.per_second >= self.rate as f64 * REACHED_MIN
    }
}

impl Target {
    async fn start(opts: &ClusterOptions) -> Result<Target, Failure> {
        let cluster = Cluster::start(opts).await?;
        let clients = connect(&cluster.addresses(), 1)?;
        let checker = Arc::new(AnswerChecker::new(KEYS));
        let mut system = System::from_clients(&clients, "default", checker);
        let workload = rounds::workload(Mix::reads(0))?;
        load::fill(&system, &workload).await?;
        load::read_all(&system, &workload).await?;
        system.bindings.clear();
        join_all(clients.into_iter().map(Client::close)).await;
        Ok(Target { cluster, system })
    }

    /// Runs a load on new clients, records its costs, and returns its row.
    async fn turn(&self, load: Load, results: &mut Results) -> Result<Row, Failure> {
        let (rate, cell) = (load.rate, load.cell());
        let (count, callers) =
            if rate == 0 { (1, 1) } else { (CLIENTS, CLIENTS * CALLERS_PER_CLIENT) };
        let (nodes, checker) = (self.cluster.addresses(), self.system.checker.clone());
        let clients = if load.is_plain { Vec::new() } else { connect(&nodes, count)? };
        let mut system = match load.is_plain {
            true => System::from_unary(&nodes, count, checker)?,
            false => System::from_clients(&clients, "default", checker),
        };
        system.callers = self.system.callers.clone();
        let workload = rounds::workload(Mix::reads(load.mix.1))?;
        let opts = |window| LoadOptions { callers, rate, warmup: Duration::ZERO, window, batch: 1 };
        // A separate run, so that neither its backlog nor its processor time counts.
        let warmup = load::run(&system, &workload, opts(WARMUP)).await?;

        let (pids, own) = (self.cluster.pids(), [std::process::id()]);
        let (servers_before, own_before) = (ThreadTimes::read(&pids)?, ThreadTimes::read(&own)?);
        let began = Instant::now();
        let tallies = load::run(&system, &workload, opts(WINDOW)).await?;
        let took = began.elapsed();
        let own_time = ThreadTimes::read(&own)?.since(&own_before);
        let servers_time = ThreadTimes::read(&pids)?.since(&servers_before);
        join_all(clients.into_iter().map(Client::close)).await;

        let tally = tallies.all();
        for (name, figure) in [
            ("servers", servers_time.div_duration_f64(took)),
            ("clients", own_time.div_duration_f64(took)),
            ("µs", servers_time.as_secs_f64() * 1e6 / tally.ok as f64),
        ] {
            results.record_figure(&format!("{cell}/{name}"), figure);
        }
        let mut row = Row::new(cell, &tally, WINDOW);
        row.per_second = tallies.answered as f64 / WINDOW.as_secs_f64();
        for (error, count) in warmup.all().errors {
            *row.errors.entry(error).or_default() += count;
        }
        // A call that was never sent lowers the rate, but has not failed.
        row.errors.remove(NOT_STARTED);
        Ok(row)
    }
}

fn page(results: &Results, rounds: usize) -> String {
    let (command, cpu, machine) = (report::page_command(), report::cpu_model(), report::machine());
    let mut text = format!(
        "# Performance at everyday loads\n\n`{command}` on {cpu}, {machine}.\n\n\
         Three nodes and all clients share this machine's cores and its disk, without a network or \
         TLS. The servers' figures are sums over the three nodes. They include the {:.3} cores \
         that the cluster uses while it is idle.\n",
        results.rate("idle").unwrap_or_default()
    );
    for rate in RATES {
        let title = match rate {
            0 => "One call at a time".to_owned(),
            _ => format!("{rate} calls a second"),
        };
        let _ = writeln!(
            text,
            "\n## {title}\n\n| calls | client | answered a second | p50 | p99 | servers' cores | \
             clients' cores | servers' µs per call | failed |\n|---|---|{}",
            "--:|".repeat(7)
        );
        text.extend(loads_at(rate).map(|load| table_row(results, load)));
    }
    let _ = writeln!(
        text,
        "{}\n## Method\n\n\
         - The nodes have default settings, except a memory budget of 2 GiB. Calls choose among \
         {KEYS} keys with values of 256 bytes, which fit in memory. Gets are linearizable, puts \
         are synced, and answers are checked.\n\
         - A fixed rate comes from {CLIENTS} separate clients in one process, with \
         {CALLERS_PER_CLIENT} callers each. *Ours* is the Rust client. A *plain gRPC* client sends \
         unary calls to one of the nodes. The clients' cores include the load generator.\n\
         - Calls are due at even intervals, and latency counts from the due time.\n\
         - A rate is *not reached* unless {:.0} % of it is answered in most rounds. Its latencies \
         are then left out, because they would only measure a growing queue. A new cluster follows \
         each such turn.\n\
         - The loads take turns of {WINDOW:?}, after a warm-up of {WARMUP:?}. That is too short to \
         show the compactions of sustained writes.\n\
         - Figures are medians of {rounds} rounds. Failures are totals, and include the warm-ups.",
        results.failures_text(),
        REACHED_MIN * 100.0
    );
    text
}

fn table_row(results: &Results, load: Load) -> String {
    let cell = load.cell();
    let (rate, rounds) = (results.rate(&cell).unwrap_or_default(), results.of(&cell).len());
    let missed = results.of(&cell).iter().filter(|row| !load.is_reached(row)).count();
    let [p50, p99] = [Quantile::P50, Quantile::P99]
        .map(|quantile| report::duration(results.latency(&cell, quantile).unwrap_or_default()));
    let outcome = if missed == 0 {
        format!("{rate:.0} | {p50} | {p99}")
    } else if missed * 2 < rounds {
        format!("{rate:.0} (not reached in {missed} of {rounds} rounds) | {p50} | {p99}")
    } else {
        format!("not reached: {rate:.0} a second | – | –")
    };
    let [servers, clients, micros] = ["servers", "clients", "µs"]
        .map(|name| results.rate(&format!("{cell}/{name}")).map_or("–".to_owned(), report::rate));
    let (mix, client, failed) = (load.mix.0, load.client(), results.failed(&cell));
    format!("| {mix} | {client} | {outcome} | {servers} | {clients} | {micros} | {failed} |\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_that_is_not_reached_has_no_latencies() {
        let load = Load { rate: 1_000, mix: MIXES[0], is_plain: true };
        for (rates, shown) in [
            ([999.0, 998.0, 990.0], "998 | 2.00 s"),
            ([999.0, 998.0, 600.0], "998 (not reached in 1 of 3 rounds) | 2.00 s"),
            ([999.0, 700.0, 600.0], "not reached: 700 a second | – | – |"),
        ] {
            let (mut results, latencies) = (Results::default(), [Duration::from_secs(2); 4]);
            for rate in rates {
                results.record(&load.cell(), Row { latencies, ..Row::figure("gets", rate) });
            }
            let text = page(&results, 3);
            assert!(text.contains(&format!("| gets | plain gRPC | {shown}")), "{text}");
        }
    }
}
