//! Measures what access control and TLS cost, as CPU time per operation. Each variant is a cluster
//! of one node. All stay up and take short turns, and ratios are formed within a round.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;

use crate::answer_check::AnswerChecker;
use crate::binding::System;
use crate::cluster::{Cluster, ClusterOptions, connect_as, program};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::metrics::ThreadTimes;
use crate::micro;
use crate::results::Results;
use crate::rounds::{self, KEYS, RoundsOptions, change, turns};
use crate::section::Section;
use crate::secured::{self, Certificates, KEYSPACE, NEVER_REACHED};
use crate::suite::CALLERS;
use crate::testbed::SHARDS;
use crate::workload::Mix;

/// Aim: the highest ratio of the server's CPU time with a policy to that without.
const RATIO_MAX: f64 = 1.05;

/// Aim: the longest time for authorizing and charging one get.
const MICRO_NANOS_MAX: f64 = 200.0;

/// Length of a turn. Short, so that the turns of a round meet the same background load.
const TURN: Duration = Duration::from_millis(500);

/// Rounds per load, with and without `--quick`.
const ROUNDS_QUICK: usize = 4;
const ROUNDS_FULL: usize = 16;

/// Name of the client's certificate.
const CLIENT: &str = "bench";

/// Options of `security`.
#[derive(Debug, Args)]
pub struct SecurityOptions {
    /// Also compare with this earlier `coracle` binary, which needs no access control
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    run: RoundsOptions,
}

/// A closed loop of one operation type.
struct Load {
    name: &'static str,
    reads_percent: u32,
    callers: usize,
}

/// Gets come first, because the compactions that puts cause outlast their turns.
const LOADS: [Load; 4] = [
    Load { name: "get", reads_percent: 100, callers: CALLERS },
    Load { name: "one get", reads_percent: 100, callers: 1 },
    Load { name: "one put", reads_percent: 0, callers: 1 },
    Load { name: "put", reads_percent: 0, callers: CALLERS },
];

/// How a node is set up.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Variant {
    /// An earlier binary, in plain text.
    Baseline,
    /// No policy, in plain text.
    Plain,
    /// Enforced grants and a rate limit, in plain text.
    Policy,
    /// The same policy, over TLS with a client certificate.
    Tls,
}

impl Variant {
    fn name(self) -> &'static str {
        match self {
            Variant::Baseline => "baseline",
            Variant::Plain => "plain",
            Variant::Policy => "policy",
            Variant::Tls => "TLS",
        }
    }

    /// Returns the cell with the microseconds per operation of the `server` or the `client`.
    fn cell(self, load: &Load, side: &str) -> String {
        format!("{}/{}/{side}", load.name, self.name())
    }
}

/// A variant's running node, preloaded and warm.
struct Target {
    variant: Variant,
    system: System,
    cluster: Cluster,
}

/// Runs the benchmark. Fails if the policy costs more than the aim.
pub async fn run(opts: SecurityOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let (program, dir) = (program(opts.run.program.clone())?, &opts.run.dir);
    let micro_nanos = micro::access_nanos(dir)?;
    let certificates = Certificates::create(&program, dir, &[CLIENT]).await?;
    let current = [Variant::Plain, Variant::Policy, Variant::Tls].map(|it| (it, &program));
    let baseline = opts.baseline.as_ref().map(|program| (Variant::Baseline, program));
    let mut targets = Vec::new();
    for (variant, program) in current.into_iter().chain(baseline) {
        progress(&format!("starting the variant {}", variant.name()));
        targets.push(Target::start(variant, program, dir, &certificates).await?);
    }
    let (rounds, mut results) = (opts.run.rounds(ROUNDS_QUICK, ROUNDS_FULL), Results::default());
    for load in &LOADS {
        progress(&format!("{}: {rounds} rounds", load.name));
        for target in &targets {
            // The first turn warms up the connection and the allocator.
            target.turn(load, &mut Results::default()).await?;
        }
        for (_, target) in turns(&targets, 0..rounds) {
            target.turn(load, &mut results).await?;
        }
    }
    for target in targets {
        target.cluster.stop().await;
    }
    opts.run.publish(Section::Security, "Cost", &text(&results, rounds, micro_nanos))?;
    match missed(&results) {
        missed if missed.is_empty() => Ok(()),
        missed => Err(Failure::new(format!("the aim is missed:\n{}", missed.join("\n")))),
    }
}

impl Target {
    async fn start(
        variant: Variant,
        program: &Path,
        dir: &Path,
        certificates: &Certificates,
    ) -> Result<Target, Failure> {
        let is_encrypted = variant == Variant::Tls;
        let opts = ClusterOptions {
            program: program.to_owned(),
            nodes: 1,
            shards: SHARDS,
            dir: dir.to_owned(),
            settings: Vec::new(),
            credentials: is_encrypted.then(|| certificates.node()),
        };
        let cluster = Cluster::start(&opts).await?;
        let credentials = is_encrypted.then(|| certificates.client(CLIENT));
        let connect = || connect_as(&cluster.addresses(), credentials.as_deref());
        if matches!(variant, Variant::Policy | Variant::Tls) {
            let admin = connect_as(&cluster.addresses(), opts.credentials.as_deref())?;
            secured::set_limit(&admin, CLIENT, "anyone", Some(NEVER_REACHED)).await?;
            secured::enforce(&admin, "anyone").await?;
            admin.close().await;
            secured::check_enforced(connect()?).await?;
        }
        let checker = Arc::new(AnswerChecker::new(KEYS));
        let system = System::from_clients(&[connect()?], KEYSPACE, checker);
        let workload = rounds::workload(Mix::reads(0))?;
        load::fill(&system, &workload).await?;
        load::read_all(&system, &workload).await?;
        Ok(Target { variant, system, cluster })
    }

    /// Runs a load for one turn. Fails if any operation does, because refusals cost less than work.
    async fn turn(&self, load: &Load, results: &mut Results) -> Result<(), Failure> {
        let workload = rounds::workload(Mix::reads(load.reads_percent))?;
        // Without a warm-up, the operations that count are those whose CPU time is measured.
        let (callers, warmup) = (load.callers, Duration::ZERO);
        let opts = LoadOptions { callers, rate: 0, warmup, window: TURN, batch: 1 };
        let (servers, this) = (self.cluster.pids(), [std::process::id()]);
        let (server, client) = (ThreadTimes::read(&servers)?, ThreadTimes::read(&this)?);
        let tallies = load::run(&self.system, &workload, opts).await?;
        let client = ThreadTimes::read(&this)?.since(&client);
        let server = ThreadTimes::read(&servers)?.since(&server);
        let tally = tallies.all();
        if !tally.errors.is_empty() {
            let (load, variant, errors) = (load.name, self.variant.name(), tally.errors);
            return Err(Failure::new(format!("{load}, {variant}: operations failed: {errors:?}")));
        }
        for (side, time) in [("server", server), ("client", client)] {
            let micros = time.as_secs_f64() * 1e6 / tally.ok as f64;
            results.record_figure(&self.variant.cell(load, side), micros);
        }
        Ok(())
    }
}

/// Lists the loads on which the policy costs more than the aim allows.
fn missed(results: &Results) -> Vec<String> {
    let mut missed = Vec::new();
    for load in &LOADS {
        let cell = |variant: Variant| variant.cell(load, "server");
        for by in [Variant::Plain, Variant::Baseline] {
            let ratio = results.ratio(&cell(Variant::Policy), &cell(by));
            if let Some(ratio) = ratio.filter(|ratio| *ratio > RATIO_MAX) {
                let (load, change, by) = (load.name, change(ratio), by.name());
                missed.push(format!("{load}: the policy costs {change} % against {by}"));
            }
        }
    }
    missed
}

/// Renders the results as Markdown.
fn text(results: &Results, rounds: usize, micro_nanos: f64) -> String {
    let verdict = |is_met: bool| if is_met { "✓" } else { "falls short" };
    let mut text = format!(
        "CPU time per operation on one node, with {CALLERS} callers or with one: the median of \
         {rounds} rounds, and quartiles in brackets. *Policy* enforces grants and a rate limit in \
         plain text; *TLS* adds encryption and a client certificate.\n\n"
    );
    let comparisons = [
        ("server", Variant::Policy, Variant::Plain),
        ("server", Variant::Policy, Variant::Baseline),
        ("server", Variant::Tls, Variant::Plain),
        ("client", Variant::Tls, Variant::Plain),
    ];
    let _ = writeln!(
        text,
        "| load | compared | µs | change, % | aim: {} |\n|---|---|---|---|---|",
        change(RATIO_MAX)
    );
    for (side, variant, by) in comparisons {
        for load in &LOADS {
            let cells = [variant, by].map(|variant| variant.cell(load, side));
            let Some(ratio) = results.ratio_spread(&cells[0], &cells[1]) else { continue };
            let [with, without] = cells.map(|cell| results.rate(&cell).unwrap_or_default());
            let aim =
                if variant == Variant::Policy { verdict(ratio.median <= RATIO_MAX) } else { "" };
            let (load, variant, by, ratio) =
                (load.name, variant.name(), by.name(), ratio.format(change));
            let _ = writeln!(
                text,
                "| {load} | {side}: {variant}/{by} | {with:.2}/{without:.2} | {ratio} | {aim} |"
            );
        }
    }
    let _ = writeln!(
        text,
        "\n| step | ns | aim: {MICRO_NANOS_MAX} |\n|---|---|---|\n\
         | authorizing and charging one get | {micro_nanos:.0} | {} |",
        verdict(micro_nanos <= MICRO_NANOS_MAX)
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(results: &mut Results, variant: Variant, rounds: [f64; 3]) {
        for micros in rounds {
            results.record_figure(&variant.cell(&LOADS[0], "server"), micros);
        }
    }

    #[test]
    fn the_aim_concerns_the_median_cost_of_the_policy() {
        let mut results = Results::default();
        record(&mut results, Variant::Plain, [10.0, 20.0, 10.0]);
        record(&mut results, Variant::Policy, [10.2, 20.8, 15.0]);
        record(&mut results, Variant::Tls, [20.0, 40.0, 20.0]);
        assert!(missed(&results).is_empty());
        let shown = text(&results, 3, 201.0);
        assert!(shown.contains("plain | 15.00/10.00 | +4.0 [+3.0, +27.0] | ✓ |"), "{shown}");
        assert!(shown.contains("one get | 201 | falls short |"), "{shown}");
        assert!(!shown.contains("baseline"), "{shown}");

        record(&mut results, Variant::Baseline, [10.0, 16.0, 10.0]);
        assert_eq!(missed(&results), ["get: the policy costs +30.0 % against baseline"]);
        assert!(text(&results, 3, 1.0).contains("| falls short |"));
    }
}
