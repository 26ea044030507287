//! Defines the performance aims and evaluates them against [`Results`].

use std::time::Duration;

use crate::client_cost::{CLIENT, IMPORT};
use crate::overload::{self, OWN};
use crate::put_cost::{self, BASELINE, OURS};
use crate::results::{Quantile, Results, Spread};
use crate::rounds::change;
use crate::suite::CALLERS_SCANNING;
use crate::versus::COSTS;

/// Numbers of watches for which the change feed is compared with etcd's.
pub const WATCHES: [usize; 3] = [1, 100, 1_000];

/// The delay recorded for a change that arrives before the put's answer. With 0 no aim is judged.
pub const DELAY_MIN: Duration = Duration::from_micros(1);

/// Numbers of shards for which the change log's cost is measured. With few shards, many puts share
/// a record of the log; with many, one or two do.
pub const GATE_SHARDS: [u32; 2] = [3, 64];

/// The share that the change log may cost puts that nobody watches.
const LOG_COST_MAX: f64 = 0.02;

/// The highest ratio to the baseline's latency that counts as unchanged; the margin is for noise.
const LATENCY_RATIO_MAX: f64 = 1.1;

/// Title of the first part of `large`, on its page and on that of the aims.
pub const GROWING_SHARD: &str = "A growing shard";
/// Title of the second part of `large`.
pub const BEYOND_MEMORY: &str = "Data ten times the memory budget";

/// One row of the table of aims.
#[derive(Clone, Debug)]
pub struct Aim {
    /// Workload description; also the key in a baseline file.
    pub work: String,
    /// Unit of comparison.
    pub measure: &'static str,
    /// Target value.
    pub aim: f64,
    /// True if the target is a lower bound, false if it is an upper bound.
    pub at_least: bool,
    /// Measured value; `None` if not measured.
    pub reached: Option<f64>,
    /// False if `reached` is a ratio with [`DELAY_MIN`], which only shows who is faster.
    pub is_meaningful: bool,
    /// The raw figures behind the measured value.
    pub figures: String,
}

impl Aim {
    /// Returns whether the aim is met; `None` if not measured.
    pub fn is_met(&self) -> Option<bool> {
        let reached = self.reached?;
        Some(if self.at_least { reached >= self.aim } else { reached <= self.aim })
    }
}

/// Evaluates all aims of the project against `results`.
pub fn all(results: &Results) -> Vec<Aim> {
    let mut aims = vec![
        at_least(results, "pipelined gets", 20.0, "get"),
        gets_against_baseline(results),
        at_least(results, "pipelined puts", 4.0, "put"),
        of_programs(results, "client's processor time per get", 0.5, CLIENT),
        Aim {
            at_least: true,
            ..of_programs(results, "`coracle import` of a million records", 3.0, IMPORT)
        },
        at_least(results, "unary get from a plain gRPC client, 64 connections", 2.0, "unary get"),
        at_least(results, "unary put from a plain gRPC client, 64 connections", 2.0, "unary put"),
        at_most(results, "p50 of one put, one client, idle", 1.0, "one put", Quantile::P50),
        at_most(results, "p99 of get at half of etcd's peak", 0.5, "half get", Quantile::P99),
        at_most(results, "p99 of put at half of etcd's peak", 0.5, "half put", Quantile::P99),
    ];
    for letter in ['a', 'b', 'c', 'd', 'f'] {
        let work = format!("YCSB {}, 256 clients", letter.to_ascii_uppercase());
        aims.push(at_least(results, &work, 10.0, &format!("ycsb {letter}")));
    }
    aims.extend([
        at_least(results, &format!("YCSB E, {CALLERS_SCANNING} clients"), 0.0, "ycsb e"),
        share_of_limit(results, "put, vs. three RocksDBs, same puts per sync", 0.5, "put"),
        share_of_limit(results, "put, 1,024 clients, vs. three RocksDBs", 0.5, "batch put"),
        get_limit(results),
        share_of_limit(results, "scan of overwritten data, MB/s, vs. RocksDB", 0.5, "scan"),
        at_least(results, "put, 1,024 in flight: pipeline vs. etcd's Txn of 128", 2.0, "batch put"),
        at_least(results, "get, 1,024 in flight: pipeline vs. etcd's Txn of 128", 3.0, "batch get"),
    ]);
    aims.extend(of_put_cost(results));
    aims.extend(of_overload(results));
    aims.extend(idle(results));
    aims.extend(of_release(results));
    aims
}

/// Evaluates the aims that were set for 0.4.0, where they differ from the others. Their baseline
/// is 0.3.0.
fn of_release(results: &Results) -> [Aim; 6] {
    let [ours, theirs] =
        [OURS, BASELINE].map(|program| format!("{}/{program}/{}", put_cost::LONE, COSTS[0]));
    let gets = of_programs(results, "for 0.4.0: pipelined gets", 1.45, put_cost::GETS);
    let lone = "for 0.4.0: CPU time of a lone put";
    [
        at_least(results, "for 0.4.0: puts of 256 callers", 5.0, "put"),
        at_least(results, "for 0.4.0: unary puts", 1.5, "unary put"),
        quotient(results, lone, "× baseline", 0.67, [&ours, &theirs]),
        at_least(results, "for 0.4.0: unary gets", 2.2, "unary get"),
        Aim { at_least: true, ..gets },
        share_of_limit(results, "for 0.4.0: long scan, MB/s, vs. RocksDB", 0.4, "scan"),
    ]
}

/// Evaluates an upper bound on the ratio of two cells.
fn quotient(
    results: &Results,
    work: &str,
    measure: &'static str,
    aim: f64,
    cells: [&str; 2],
) -> Aim {
    Aim {
        work: work.to_owned(),
        measure,
        aim,
        at_least: false,
        reached: results.ratio(cells[0], cells[1]),
        is_meaningful: true,
        figures: cells.map(|cell| rate(results, cell)).join(" / "),
    }
}

fn of_programs(results: &Results, work: &str, aim: f64, cell: &str) -> Aim {
    let [ours, theirs] = [OURS, BASELINE].map(|program| format!("{cell}/{program}"));
    quotient(results, work, "× baseline", aim, [&ours, &theirs])
}

/// Evaluates the aims of the first part of `large`.
pub fn of_large_shard(results: &Results) -> [Aim; 2] {
    let costs = ["large get, µs/coracle", "small get, µs/coracle"];
    let (work, cell) = ("bytes written per byte put, 4 KiB values, 10 GiB", "written/coracle");
    let written = quotient(results, work, "×", 4.0, [cell, cell]);
    [
        quotient(results, "a get in a shard ten times as large", "× the cost", 1.3, costs),
        Aim { reached: results.rate(cell), figures: String::new(), ..written },
    ]
}

/// Evaluates the aims of the second part of `large`.
pub fn of_overwrites(results: &Results) -> [Aim; 2] {
    let (work, cells) =
        ("sustained overwrites: the worst second", ["worst second/coracle", "mean second/coracle"]);
    let memory = ["peak MiB/coracle", "budget MiB/coracle"];
    [
        Aim { at_least: true, ..quotient(results, work, "of the mean", 0.5, cells) },
        quotient(results, "sustained overwrites: memory", "of the budget", 1.0, memory),
    ]
}

/// Evaluates the aims measured by [`put_cost`].
fn of_put_cost(results: &Results) -> [Aim; 4] {
    let [ours, theirs] =
        [OURS, BASELINE].map(|program| format!("{}/{program}/{}", put_cost::MANY_SHARDS, COSTS[0]));
    let cpu_time = results.ratio_spread(&ours, &theirs);
    let micros = format!("{} / {} µs", rate(results, &ours), rate(results, &theirs));
    let latency = |name: &str, load: &str, quantile: Quantile| {
        let [ours, theirs] = [OURS, BASELINE].map(|program| format!("{load}/{program}"));
        let ratio = results.latency_ratio_spread(&ours, &theirs, quantile);
        let medians = latencies(results, &ours, &theirs, quantile);
        against_baseline(&format!("{name} of put, {load}"), LATENCY_RATIO_MAX, ratio, &medians)
    };
    [
        against_baseline("CPU time of a put, 64 shards", 0.65, cpu_time, &micros),
        latency("p50", put_cost::LONE, Quantile::P50),
        latency("p99", put_cost::FEW_SHARDS_HALF, Quantile::P99),
        latency("p99", put_cost::MANY_SHARDS_HALF, Quantile::P99),
    ]
}

/// Compares the rate of gets with the baseline's. Their ratio to etcd's depends on the machine, so
/// it cannot show a regression.
fn gets_against_baseline(results: &Results) -> Aim {
    let [ours, theirs] = [OURS, BASELINE].map(|program| format!("{}/{program}", put_cost::GETS));
    let ratio = results.ratio_spread(&ours, &theirs);
    let medians = format!("{} / {} per s", rate(results, &ours), rate(results, &theirs));
    let work = "get, 256 callers, in turn with the baseline";
    Aim { at_least: true, ..against_baseline(work, 1.0, ratio, &medians) }
}

/// Evaluates an upper bound on a ratio to the baseline.
fn against_baseline(work: &str, aim: f64, ratio: Option<Spread>, medians: &str) -> Aim {
    let figures = |it: Spread| format!("{medians}, quartiles {:.2}, {:.2}", it.low, it.high);
    Aim {
        work: work.to_owned(),
        measure: "× baseline",
        aim,
        at_least: false,
        reached: ratio.map(|ratio| ratio.median),
        is_meaningful: true,
        figures: ratio.map_or("needs `--baseline`".to_owned(), figures),
    }
}

/// Evaluates the aims measured by [`crate::overload`].
pub fn of_overload(results: &Results) -> [Aim; 2] {
    [
        goodput(results, "goodput of 100 clients at twice their peak", 0.75, "during"),
        goodput(results, "goodput 10 s after it", 0.95, "after"),
    ]
}

/// Evaluates the aims of watches beside etcd's.
pub fn of_watch_rates(results: &Results) -> Vec<Aim> {
    let rates = WATCHES.map(|watches| {
        let work = format!("changes, watches: {watches}");
        at_least(results, &work, 2.0, &format!("changes {watches}"))
    });
    let delays = WATCHES.map(|watches| {
        let work = format!("p50 of delay, watches: {watches}");
        let cell = format!("delay {watches}");
        let is_meaningful = ["coracle", "etcd"].iter().all(|system| {
            let rounds = results.of(&format!("{cell}/{system}"));
            rounds.iter().all(|row| row.latencies[Quantile::P50 as usize] > DELAY_MIN)
        });
        Aim { is_meaningful, ..at_most(results, &work, 1.0, &cell, Quantile::P50) }
    });
    rates.into_iter().chain(delays).collect()
}

/// Evaluates the aims for the cost of the change log.
pub fn of_change_log(results: &Results) -> Vec<Aim> {
    let aim = |shards: u32, figure: &str, work: &str, at_least: bool| {
        let [with, without] = ["with", "without"].map(|it| format!("log {figure} {shards}/{it}"));
        let ratio = results.ratio_spread(&with, &without);
        let spread = ratio.map_or(String::new(), |ratio| format!(", {} %", ratio.format(change)));
        Aim {
            work: format!("{work}, {shards} shards"),
            measure: "of no log",
            aim: if at_least { 1.0 - LOG_COST_MAX } else { 1.0 + LOG_COST_MAX },
            at_least,
            reached: ratio.map(|ratio| ratio.median),
            is_meaningful: true,
            figures: format!("{} / {}{spread}", rate(results, &with), rate(results, &without)),
        }
    };
    let both =
        |shards| [aim(shards, "puts", "puts per s", true), aim(shards, "cpu", "µs per put", false)];
    GATE_SHARDS.into_iter().flat_map(both).collect()
}

fn rate(results: &Results, cell: &str) -> String {
    let of = |rate: f64| if rate < 100.0 { format!("{rate:.1}") } else { format!("{rate:.0}") };
    results.rate(cell).map_or("not measured".to_owned(), of)
}

fn latencies(results: &Results, ours: &str, theirs: &str, quantile: Quantile) -> String {
    let latency = |cell: &str| match results.latency(cell, quantile) {
        Some(latency) => crate::report::duration(latency),
        None => "not measured".to_owned(),
    };
    format!("{} / {}", latency(ours), latency(theirs))
}

fn at_least(results: &Results, work: &str, aim: f64, cell: &str) -> Aim {
    let (ours, theirs) = (format!("{cell}/coracle"), format!("{cell}/etcd"));
    Aim {
        work: work.to_owned(),
        measure: "× etcd",
        aim,
        at_least: true,
        reached: results.ratio(&ours, &theirs),
        is_meaningful: true,
        figures: format!("{} / {} per s", rate(results, &ours), rate(results, &theirs)),
    }
}

fn at_most(results: &Results, work: &str, aim: f64, cell: &str, quantile: Quantile) -> Aim {
    let (ours, theirs) = (format!("{cell}/coracle"), format!("{cell}/etcd"));
    Aim {
        work: work.to_owned(),
        measure: "× etcd",
        aim,
        at_least: false,
        reached: results.latency_ratio(&ours, &theirs, quantile),
        is_meaningful: true,
        figures: latencies(results, &ours, &theirs, quantile),
    }
}

fn share_of_limit(results: &Results, work: &str, aim: f64, cell: &str) -> Aim {
    let (ours, limit) = (format!("{cell}/coracle"), format!("{cell}/rocksdb"));
    let batch = results.rate(&format!("{cell}/puts per sync"));
    let batch = batch.map_or(String::new(), |batch| format!(", {batch:.0} puts per sync"));
    Aim {
        work: work.to_owned(),
        measure: "of the limit",
        aim,
        at_least: true,
        reached: results.ratio(&ours, &limit),
        is_meaningful: true,
        figures: format!("{} / {} per s{batch}", rate(results, &ours), rate(results, &limit)),
    }
}

/// Compares gets with the limit of two serial stages: a gRPC echo, then a RocksDB read.
fn get_limit(results: &Results) -> Aim {
    let [ours, echo, rocksdb] = ["get/coracle", "get/echo", "get/rocksdb"].map(|c| results.rate(c));
    let limit = echo.zip(rocksdb).map(|(echo, rocksdb)| 1.0 / (1.0 / echo + 1.0 / rocksdb));
    Aim {
        work: "get, vs. 1 / (1 / echo + 1 / RocksDB)".to_owned(),
        measure: "of the limit",
        aim: 0.6,
        at_least: true,
        reached: ours.zip(limit).map(|(ours, limit)| ours / limit),
        is_meaningful: true,
        figures: format!(
            "{} / {:.0} per s (echo {}, RocksDB {})",
            rate(results, "get/coracle"),
            limit.unwrap_or(0.0),
            rate(results, "get/echo"),
            rate(results, "get/rocksdb")
        ),
    }
}

fn goodput(results: &Results, work: &str, aim: f64, phase: &str) -> Aim {
    let [before, now] = ["before", phase].map(|phase| rate(results, &format!("{OWN}/{phase}")));
    let memory = ["before", phase].map(|phase| rate(results, &format!("{OWN}/{phase}, MiB")));
    Aim {
        work: work.to_owned(),
        measure: "of the peak",
        aim,
        at_least: true,
        reached: overload::share(results, OWN, phase),
        is_meaningful: true,
        figures: format!("{now} / {before} per s, memory {} → {} MiB", memory[0], memory[1]),
    }
}

fn idle(results: &Results) -> Vec<Aim> {
    let cores = |shards: u32, aim: f64| Aim {
        work: format!("idle: five nodes, {shards} shards, CPU per node"),
        measure: "share",
        aim,
        at_least: false,
        reached: results.rate(&format!("idle {shards}/cores")),
        is_meaningful: true,
        figures: format!("{} MiB total", rate(results, &format!("idle {shards}/memory"))),
    };
    let [few, many] = [16, 64].map(|shards| results.rate(&format!("idle {shards}/memory")));
    // Three replicas of each shard.
    let replica = few.zip(many).map(|(few, many)| (many - few) / (48.0 * 3.0));
    let memory = Aim {
        work: "idle: memory per replica, including RocksDB".to_owned(),
        measure: "MiB",
        aim: 1.0,
        at_least: false,
        reached: replica,
        is_meaningful: true,
        figures: "(64 shards − 16 shards) / 144 replicas".to_owned(),
    };
    vec![cores(16, 0.03), cores(64, 0.08), memory]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_data_is_judged_by_its_worst_second_and_its_peak() {
        let mut results = Results::default();
        for (cell, figure) in [
            ("small get, µs", 40.0),
            ("large get, µs", 50.0),
            ("written", 4.1),
            ("worst second", 49.0),
            ("mean second", 100.0),
            ("peak MiB", 256.0),
            ("budget MiB", 256.0),
        ] {
            results.record_figure(&format!("{cell}/{OURS}"), figure);
        }
        let aims = [of_large_shard(&results), of_overwrites(&results)].concat();
        assert_eq!(
            aims.iter().map(Aim::is_met).collect::<Vec<_>>(),
            [true, false, false, true].map(Some)
        );
    }

    #[test]
    fn overload_is_not_judged_against_a_peak_with_failures() {
        for (failed, verdict) in [(0, Some(true)), (1, None)] {
            let (mut results, mut peak) =
                (Results::default(), crate::report::Row::figure("peak", 100.0));
            peak.errors.insert("TimedOut".to_owned(), failed);
            results.record("overload/before", peak);
            results.record_figure("overload/during", 95.0);
            assert_eq!(of_overload(&results)[0].is_met(), verdict);
        }
    }

    #[test]
    fn the_change_log_may_cost_two_percent() {
        let mut results = Results::default();
        for (cell, with) in
            [("puts 3", 98.5), ("cpu 3", 101.5), ("puts 64", 97.5), ("cpu 64", 102.5)]
        {
            results.record_figure(&format!("log {cell}/with"), with);
            results.record_figure(&format!("log {cell}/without"), 100.0);
        }
        let verdicts: Vec<_> = of_change_log(&results).iter().map(Aim::is_met).collect();
        assert_eq!(verdicts, [true, true, false, false].map(Some));
    }

    #[test]
    fn aims_against_a_baseline_say_when_it_is_missing() {
        let mut results = Results::default();
        results.record_figure("256 callers, 64 shards/coracle/µs/put", 180.0);
        let [cpu_time, ..] = of_put_cost(&results);
        assert_eq!(cpu_time.is_met(), None);
        assert!(cpu_time.figures.contains("--baseline"));
        results.record_figure("256 callers, 64 shards/baseline/µs/put", 300.0);
        assert_eq!(of_put_cost(&results)[0].is_met(), Some(true));
    }

    #[test]
    fn gets_must_not_fall_below_the_baseline() {
        let aim = |ours: f64| {
            let mut results = Results::default();
            results.record_figure(&format!("{}/{OURS}", put_cost::GETS), ours);
            results.record_figure(&format!("{}/{BASELINE}", put_cost::GETS), 1_000.0);
            all(&results).swap_remove(1)
        };
        let verdicts = [990.0, 1_000.0, 1_010.0].map(|ours| aim(ours).is_met());
        assert_eq!(verdicts, [false, true, true].map(Some));
        assert_eq!(aim(990.0).figures, "990 / 1000 per s, quartiles 0.99, 0.99");
    }

    #[test]
    fn each_aim_reports_whether_it_is_met() {
        let mut results = Results::default();
        let unmeasured = all(&results);
        assert!(unmeasured.iter().all(|aim| aim.is_met().is_none()));
        for (cell, rate) in [
            ("get/coracle", 300_000.0),
            ("get/etcd", 4_000.0),
            ("get/echo", 1_000_000.0),
            ("get/rocksdb", 1_000_000.0),
            ("put/coracle", 7_000.0),
            ("put/etcd", 7_000.0),
            ("idle 16/cores", 0.02),
        ] {
            results.record_figure(cell, rate);
        }
        let aims = all(&results);
        let found = |work: &str| aims.iter().find(|aim| aim.work.starts_with(work)).unwrap();
        assert_eq!(found("pipelined gets").is_met(), Some(true));
        assert_eq!(found("pipelined puts").is_met(), Some(false));
        let limit = found("get, vs. 1 /");
        assert!((limit.reached.unwrap() - 0.6).abs() < 1e-9, "{limit:?}");
        assert_eq!(found("idle: five nodes, 16").is_met(), Some(true));
        assert_eq!(found("idle: five nodes, 64").is_met(), None);
    }
}
