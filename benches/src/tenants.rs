//! Measures how much a greedy principal delays a quiet one in the same keyspace of a secured
//! cluster: under a rate limit, with fair queueing alone, and without protection.

mod greedy;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use coracle_client::Client;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect_as, program};
use crate::failure::Failure;
use crate::interference::{self, KINDS, RATIO_MAX};
use crate::load::{self, LoadOptions};
use crate::report::{self, Row};
use crate::results::{Quantile, Results};
use crate::rounds::{self, KEYS, RoundsOptions, announced, change, turns};
use crate::section::Section;
use crate::secured::{self, Certificates, KEYSPACE, NEVER_REACHED};
use crate::testbed::SHARDS;
use crate::workload::{Mix, OpKind};
use greedy::Greedy;
pub use greedy::GreedyOptions;

/// Names of the two principals' certificates and limits.
const QUIET: &str = "quiet";
const GREEDY: &str = "greedy";

/// The quiet principal's open loop. A turn has 1,500 gets and 500 puts.
const QUIET_LOAD: LoadOptions = LoadOptions {
    callers: 64,
    rate: 500,
    // Outlasts the burst that a new limit allows.
    warmup: Duration::from_millis(1_200),
    window: Duration::from_secs(4),
    batch: 1,
};

/// Time by which the greedy load outlasts the quiet one, which starts slightly later.
const OVERLAP: Duration = Duration::from_millis(100);

/// Default rate limit, as a fraction of what the greedy principal reaches without one.
const LIMIT_FRACTION: f64 = 0.1;

/// Fraction of its rate limit that the greedy principal must reach. Below it, the generator was
/// short of CPU time, and a low latency says nothing about the limit.
const REACHED_FRACTION_MIN: f64 = 0.8;

/// Rounds, with and without `--quick`.
const ROUNDS_QUICK: usize = 1;
const ROUNDS_FULL: usize = 5;

/// Options of `tenants`.
#[derive(Debug, Args)]
pub struct TenantsOptions {
    /// The greedy principal's rate limit [default: a tenth of what it reaches without one]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..))]
    ops: Option<u64>,
    /// Percentage of the greedy principal's operations that are reads
    #[arg(long, default_value_t = 50, value_name = "PERCENT")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=100))]
    reads: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N")]
    nodes: usize,
    /// Let the greedy principal's process compete with the nodes for the CPU
    #[arg(long)]
    normal_priority: bool,
    #[command(flatten)]
    run: RoundsOptions,
}

/// What runs beside the quiet principal, and what protects it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Case {
    /// The greedy principal sends nothing.
    Alone,
    /// It has a rate limit.
    RateLimit,
    /// Each principal has a limit that it never reaches, and thus its own queue.
    FairQueueing,
    /// There is no limit, so both share the queue of their keyspace.
    Unprotected,
}

impl Case {
    const ALL: [Case; 4] = [Case::Alone, Case::RateLimit, Case::FairQueueing, Case::Unprotected];

    fn name(self) -> &'static str {
        match self {
            Case::Alone => "alone",
            Case::RateLimit => "rate limit",
            Case::FairQueueing => "fair queueing",
            Case::Unprotected => "no limits",
        }
    }

    fn cell(self, what: &str) -> String {
        format!("{}/{what}", self.name())
    }

    /// Returns the limits of the quiet and the greedy principal, in operations per second.
    fn limits(self, ops: u64) -> [Option<u64>; 2] {
        match self {
            Case::Alone | Case::RateLimit => [Some(NEVER_REACHED), Some(ops)],
            Case::FairQueueing => [Some(NEVER_REACHED); 2],
            Case::Unprotected => [None; 2],
        }
    }
}

/// The preloaded cluster and its callers.
struct Tenants {
    quiet: System,
    greedy: GreedyOptions,
    is_greedy_idle: bool,
    admin: Client,
    cluster: Cluster,
    _certificates: Certificates,
}

/// Runs the benchmark. Fails if the aim is missed under the rate limit, or a response is wrong.
pub async fn run(opts: TenantsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    progress("starting a secured cluster");
    let tenants = Tenants::start(&opts).await?;
    // This run also inserts the greedy principal's keys, so it is useful even with `--ops`.
    let (peak, _) = tenants.start_greedy().await?.finish().await?;
    let ops = opts.ops.unwrap_or(((peak * LIMIT_FRACTION) as u64).max(1));
    progress(&format!("the greedy principal reaches {peak:.0}/s; its limit is {ops}/s"));
    let (rounds, mut results) = (opts.run.rounds(ROUNDS_QUICK, ROUNDS_FULL), Results::default());
    for (_, &case) in turns(&Case::ALL, announced(rounds, progress)) {
        tenants.turn(case, ops, &mut results, progress).await?;
    }
    tenants.cluster.stop().await;
    if let Some(wrong) = results.wrong().first() {
        return Err(Failure::new(format!("wrong responses: {wrong}")));
    }
    let text = format!("{}\n\n{}", method(&opts, rounds, ops, peak), table(&results, ops));
    opts.run.publish(Section::Security, "Tenants", &text)?;
    match KINDS.map(|kind| is_met(&results, Case::RateLimit, kind, ops)) {
        [Some(true), Some(true)] => Ok(()),
        met if met.contains(&Some(false)) => {
            Err(Failure::new("the aim is missed under the rate limit"))
        }
        _ => Err(Failure::new(
            "the greedy principal stayed below its limit: lower --ops, or use an idle machine",
        )),
    }
}

impl Tenants {
    async fn start(opts: &TenantsOptions) -> Result<Tenants, Failure> {
        let (program, dir) = (program(opts.run.program.clone())?, opts.run.dir.clone());
        let certificates = Certificates::create(&program, &dir, &[QUIET, GREEDY]).await?;
        let (nodes, settings, credentials) = (opts.nodes, Vec::new(), Some(certificates.node()));
        let cluster = ClusterOptions { program, nodes, shards: SHARDS, dir, settings, credentials };
        let cluster = Cluster::start(&cluster).await?;
        let endpoints = cluster.addresses();
        let admin = connect_as(&endpoints, Some(&certificates.node()))?;
        secured::enforce(&admin, "cert:*").await?;
        let connect = || connect_as(&endpoints, Some(&certificates.client(QUIET)));
        secured::check_enforced(connect()?).await?;
        let checker = Arc::new(AnswerChecker::new(KEYS));
        let quiet = System::from_clients(&[connect()?], KEYSPACE, checker);
        let workload = rounds::workload(Mix::reads(0))?;
        load::fill(&quiet, &workload).await?;
        load::read_all(&quiet, &workload).await?;
        let greedy = GreedyOptions {
            endpoints,
            credentials: certificates.client(GREEDY),
            reads: opts.reads,
            warmup_ms: QUIET_LOAD.warmup.as_millis() as u64,
            window_ms: (QUIET_LOAD.window + OVERLAP).as_millis() as u64,
        };
        let is_greedy_idle = !opts.normal_priority;
        Ok(Tenants { quiet, greedy, is_greedy_idle, admin, cluster, _certificates: certificates })
    }

    async fn start_greedy(&self) -> Result<Greedy, Failure> {
        Greedy::start(&self.greedy, self.is_greedy_idle).await
    }

    /// Sets the limits of a case, and measures it once.
    async fn turn(
        &self,
        case: Case,
        ops: u64,
        results: &mut Results,
        progress: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        for (name, limit) in [QUIET, GREEDY].into_iter().zip(case.limits(ops)) {
            secured::set_limit(&self.admin, name, &format!("cert:{name}"), limit).await?;
        }
        let greedy = if case == Case::Alone { None } else { Some(self.start_greedy().await?) };
        let (mut line, cores) =
            interference::measure(&self.cluster, &self.quiet, QUIET_LOAD, case.name(), results)
                .await?;
        results.record_figure(&case.cell("cores"), cores);
        if let Some(greedy) = greedy {
            let (per_second, failed) = greedy.finish().await?;
            let _ = write!(line, " greedy {per_second:.0}/s");
            let mut row = Row::figure(GREEDY, per_second);
            row.errors.insert("failed".to_owned(), failed);
            results.record(&case.cell(GREEDY), row);
        }
        progress(line.trim_end_matches(','));
        Ok(())
    }
}

/// Returns whether the quiet principal met the aim without a failed operation; `None` if the greedy
/// one was too slow to show that.
fn is_met(results: &Results, case: Case, kind: OpKind, ops: u64) -> Option<bool> {
    if !interference::is_met(results, case.name(), Case::Alone.name(), kind)? {
        return Some(false);
    }
    (results.rate(&case.cell(GREEDY))? >= ops as f64 * REACHED_FRACTION_MIN).then_some(true)
}

/// Describes the loads.
fn method(opts: &TenantsOptions, rounds: usize, ops: u64, peak: f64) -> String {
    let (rate, callers, reads, nodes) = (QUIET_LOAD.rate, greedy::CALLERS, opts.reads, opts.nodes);
    let priority = if opts.normal_priority { "normal" } else { "idle" };
    format!(
        "Latency of a quiet principal ({rate} operations/s) beside a greedy one ({callers} \
         callers, {reads} % gets, {priority} CPU priority), whose rate limit is {ops}/s of a \
         possible {peak:.0}/s. Nodes: {nodes}. Medians of {rounds} rounds, and quartiles in \
         brackets; failures are totals."
    )
}

/// Renders the results as Markdown.
fn table(results: &Results, ops: u64) -> String {
    let mut text = format!(
        "| case | p50 | p99 | change, % | aim: {} | failed | greedy/s (failed) | servers' cores |\n\
         |---|---|---|---|---|---|---|---|\n",
        change(RATIO_MAX)
    );
    for (kind, case) in KINDS.into_iter().flat_map(|kind| Case::ALL.map(|it| (kind, it))) {
        let [cell, alone] = [case, Case::Alone].map(|case| case.cell(kind.name()));
        let [p50, p99] = [Quantile::P50, Quantile::P99]
            .map(|quantile| report::duration(results.latency(&cell, quantile).unwrap_or_default()));
        let ratio = results.latency_ratio_spread(&cell, &alone, Quantile::P99);
        let ratio = ratio.filter(|_| case != Case::Alone).map(|ratio| ratio.format(change));
        let aim = match (case, is_met(results, case, kind, ops)) {
            (Case::Alone | Case::Unprotected, _) => "",
            (_, Some(true)) => "✓",
            (_, Some(false)) => "falls short",
            (_, None) => "?",
        };
        let greedy = case.cell(GREEDY);
        let greedy =
            results.rate(&greedy).map(|it| format!("{it:.0} ({})", results.failed(&greedy)));
        let [ratio, greedy] = [ratio, greedy].map(|it| it.unwrap_or_else(|| "–".to_owned()));
        let cores = results.rate(&case.cell("cores")).unwrap_or_default();
        let (kind, case, failed) = (kind.name(), case.name(), results.failed(&cell));
        let _ = writeln!(
            text,
            "| {kind}, {case} | {p50} | {p99} | {ratio} | {aim} | {failed} | {greedy} | \
             {cores:.2} |"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns results in which a get's p99 is 1 ms alone, and the rate limit is 100.
    fn under_limit(p99_us: u64, failed: u64, greedy: f64) -> Results {
        let mut results = Results::default();
        for (case, us, failed) in [(Case::Alone, 1_000, 0), (Case::RateLimit, p99_us, failed)] {
            let mut row = Row::figure("get", 1.0);
            row.latencies[1] = Duration::from_micros(us);
            row.errors.insert("TimedOut".to_owned(), failed);
            results.record(&case.cell("get"), row);
        }
        results.record_figure(&Case::RateLimit.cell(GREEDY), greedy);
        results
    }

    #[test]
    fn the_aim_needs_a_low_p99_no_failure_and_a_greedy_neighbour() {
        let met = |results: Results| is_met(&results, Case::RateLimit, OpKind::Get, 100);
        assert_eq!(met(under_limit(1_190, 0, 95.0)), Some(true));
        assert_eq!(met(under_limit(1_210, 0, 95.0)), Some(false));
        assert_eq!(met(under_limit(1_000, 1, 95.0)), Some(false));
        assert_eq!(met(under_limit(1_000, 0, 50.0)), None);
    }

    #[test]
    fn the_table_shows_a_missed_aim() {
        let table = table(&under_limit(1_500, 2, 95.0), 100);
        let row = "| 1.50 ms | +50.0 [+50.0, +50.0] | falls short | 2 | 95 (0) |";
        assert!(table.contains(row), "{table}");
    }
}
