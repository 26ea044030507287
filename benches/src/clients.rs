//! Measures the Python, Node.js and Go clients beside the Rust client, and beside redis-py and
//! ioredis on Redis. Both servers stay up, the clients take turns, and ratios are formed within a
//! round.

mod plan;
mod programs;
mod page;

use std::sync::Arc;
use std::time::Duration;

use crate::answer_check::AnswerChecker;
use crate::binding::{Binding, System};
use crate::cluster::{Cluster, ClusterOptions, connect, program};
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::metrics::ThreadTimes;
use crate::peer::redis::Redis;
use crate::results::Results;
use crate::rounds::{self, KEYS, RoundsOptions, turns};
use crate::testbed::{SHARDS, preload};
use crate::workload::{Mix, Workload};
use plan::{AIMS, Figures, LOADS, Library, Load, Timing};
use programs::Programs;

/// Rounds, with and without `--quick`.
const ROUNDS_QUICK: usize = 2;
const ROUNDS_FULL: usize = 5;

/// Runs the benchmark. Fails if a call fails, a value is wrong, or an aim is missed.
pub async fn run(opts: RoundsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let (program, dir) = (program(opts.program.clone())?, opts.dir.clone());
    let programs = Programs::install(&dir, progress).await?;
    let workload = rounds::workload(Mix::reads(100))?;

    let redis = Redis::start(&dir).await?;
    let checker = || Arc::new(AnswerChecker::new(KEYS));
    let loader = System::new("Redis", vec![Binding::Redis(redis.connection())], checker());
    preload(&loader, &workload, progress).await?;
    let (settings, credentials) = (Vec::new(), None);
    let nodes = ClusterOptions { program, nodes: 3, shards: SHARDS, dir, settings, credentials };
    let cluster = Cluster::start(&nodes).await?;
    let rust = System::from_clients(&connect(&cluster.addresses(), 1)?, "default", checker());
    preload(&rust, &workload, progress).await?;
    load::read_all(&rust, &workload).await?;

    let timing = if opts.quick { Timing::QUICK } else { Timing::FULL };
    let (rounds, mut results) = (opts.rounds(ROUNDS_QUICK, ROUNDS_FULL), Results::default());
    let (seeds, redis_address) = (cluster.addresses().join(","), redis.address().to_string());
    for load in LOADS {
        progress(&format!("{}: {rounds} rounds", load.name));
        for (_, &library) in turns(load.libraries, 0..rounds) {
            let address = if library.is_redis() { &redis_address } else { &seeds };
            let figures = match library {
                Library::Rust => rust_turn(&rust, &workload, load, timing).await,
                _ => programs.turn(library, address, &workload, load, timing).await,
            };
            let figures = figures.map_err(Failure::of(load.cell(library)))?;
            figures.record(load, library, &mut results);
        }
    }
    cluster.stop().await;

    let setup = page::Setup { is_quick: opts.quick, rounds, timing, versions: programs.versions() };
    opts.publish_page("clients.md", &page::text(&results, &workload, &setup))?;
    match AIMS.iter().filter(|aim| !aim.is_met(&results)).count() {
        0 => Ok(()),
        missed => Err(Failure::new(format!("{missed} of {} aims are missed", AIMS.len()))),
    }
}

/// Runs a load with the Rust client, in this process.
async fn rust_turn(
    system: &System,
    workload: &Workload,
    load: &Load,
    timing: Timing,
) -> Result<Figures, Failure> {
    // The warm-up is a run of its own, so that the CPU time is that of the calls that count.
    let (callers, batch, warmup) = (load.callers, load.batch, Duration::ZERO);
    let opts = |window| LoadOptions { callers, rate: 0, warmup, window, batch };
    load::run(system, workload, opts(timing.warmup)).await?;
    let this = [std::process::id()];
    let before = ThreadTimes::read(&this)?;
    let tally = load::run(system, workload, opts(timing.window)).await?.all();
    let cpu = ThreadTimes::read(&this)?.since(&before);
    if !tally.errors.is_empty() {
        return Err(Failure::new(format!("calls failed: {:?}", tally.errors)));
    }
    // The tally counts keys.
    let calls = tally.ok as f64 / batch as f64;
    Ok(Figures {
        per_second: calls / timing.window.as_secs_f64(),
        median_us: tally.quantile(0.5).as_secs_f64() * 1e6,
        cpu_us: cpu.as_secs_f64() * 1e6 / calls,
    })
}
