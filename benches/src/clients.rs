//! Measures the Python, Node.js and Go clients beside the Rust client, and beside redis-py and
//! ioredis on Redis. Both servers stay up, and the clients take turns.

mod plan;
mod programs;

use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, EntityRule, Error, Operation, Version};

use crate::answer_check::AnswerChecker;
use crate::binding::{Binding, System};
use crate::cluster::{Cluster, connect};
use crate::failure::Failure;
use crate::load::{self, LoadOptions, preload};
use crate::metrics::ThreadTimes;
use crate::page;
use crate::peer::redis::Redis;
use crate::results::Results;
use crate::rounds::{self, KEYS, RoundsOptions, SHARDS, turns};
use crate::workload::{Mix, Workload};
use plan::{CHANGE_BYTES, CHANGES, FIGURES, Figures, LOADS, Library, Load, Timing};
use programs::Programs;

/// Rounds, with and without `--quick`.
const ROUNDS_QUICK: usize = 2;
const ROUNDS_FULL: usize = 5;

/// Changes that are written in one batch, and so to one entity.
const BATCH_CHANGES: u32 = 1_000;

/// Runs the benchmark. Fails if a call fails or a value is wrong.
pub async fn run(opts: RoundsOptions, progress: &dyn Fn(&str)) -> Result<(), Failure> {
    let nodes = opts.cluster(3, SHARDS)?;
    let mut programs = Programs::install(&opts.dir, progress).await?;
    let workload = rounds::workload(Mix::reads(100))?;

    let redis = Redis::start(&opts.dir).await?;
    let checker = || Arc::new(AnswerChecker::new(KEYS));
    let loader = System::new("Redis", vec![Binding::Redis(redis.connection())], checker());
    preload(&loader, &workload, progress).await?;
    let cluster = Cluster::start(&nodes).await?;
    let clients = connect(&cluster.addresses(), 1)?;
    let rust = System::from_clients(&clients, "default", checker());
    preload(&rust, &workload, progress).await?;
    load::read_all(&rust, &workload).await?;

    let timing = if opts.quick { Timing::QUICK } else { Timing::FULL };
    let (rounds, mut results) = (opts.rounds(ROUNDS_QUICK, ROUNDS_FULL), Results::default());
    let (seeds, redis_address) = (cluster.addresses().join(","), redis.address().to_string());
    for load in LOADS {
        progress(&format!("{}: {rounds} rounds", load.name));
        if load.is_watch() {
            let written = write_changes(&clients[0]).await;
            programs.watch_after = written.map_err(Failure::of("write the watch's changes"))?;
        }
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

    for figure in FIGURES {
        let text = format!("{}\n{}.", table(&results, figure), programs.versions());
        opts.page.publish(&format!("clients-{figure}"), &text)?;
    }
    Ok(())
}

/// Renders one of the [`FIGURES`], with a row for each library and a column for each load.
fn table(results: &Results, figure: &str) -> String {
    let rows = Library::ALL.map(|library| {
        let mut row = vec![library.name().to_owned()];
        row.extend(LOADS.map(|load| results.shown(&format!("{}/{figure}", load.cell(library)))));
        row
    });
    let heading: Vec<&str> = ["client"].into_iter().chain(LOADS.map(|load| load.name)).collect();
    page::table(&heading, 1, &rows)
}

/// Writes the changes that all watches read, and returns the version before them. Each value begins
/// with its number.
async fn write_changes(client: &Client) -> Result<Version, Error> {
    let (name, history) = ("watched".to_owned(), Some(Duration::from_secs(3_600)));
    let kv = client.keyspace(&name);
    let entity_rule = EntityRule::Delimiter(b'/');
    let new = NewKeyspace { name, entity_rule, history, validate_only: false };
    client.admin().create_keyspace(new).await?;
    let before = client.snapshot().await?.version();
    for first in (0..CHANGES).step_by(BATCH_CHANGES as usize) {
        let puts = (first..first + BATCH_CHANGES).map(|number| {
            let mut value = number.to_be_bytes().to_vec();
            value.resize(CHANGE_BYTES, 0);
            Operation::put(format!("{first}/{number}"), value)
        });
        let _applied = kv.batch(puts).timeout(Duration::from_secs(30)).await?;
    }
    Ok(before)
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
        added_mib: None,
    })
}
