//! Measures the part of a report in which whole programs take turns with those of a baseline: the
//! Rust client's CPU time per get, and `coracle import`.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Cluster, ClusterOptions, connect_as};
use crate::failure::Failure;
use crate::metrics::children_cpu_time;
use crate::process::Process;
use crate::put_cost::{BASELINE, OURS};
use crate::results::Results;
use crate::rounds::order;
use crate::suite::{CALLERS, Timing};
use crate::testbed::{TestbedOptions, cluster_options, scan};
use crate::workload::key;

/// The cell of the client's microseconds per get, including the load generator's.
pub const CLIENT: &str = "client µs per get";
/// The cell of imported records per second.
pub const IMPORT: &str = "import";
/// Size of an imported value.
pub const IMPORT_VALUE_BYTES: usize = 100;
/// Rounds of the client's gets.
pub const GET_ROUNDS: usize = 3;
/// Measurement time of a turn of gets.
pub const GET_SECONDS: u64 = 2;

/// Longest run of a program.
const RUN_MAX: Duration = Duration::from_secs(1_800);

/// Measures the gets of this program and of the baseline's `coracle-bench`, on the same cluster.
pub async fn gets(
    opts: &TestbedOptions,
    baseline_bench: Option<&Path>,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let this = std::env::current_exe().map_err(Failure::of("locate the current executable"))?;
    let dir = tempfile::tempdir_in(&opts.dir).map_err(Failure::of("make a directory"))?;
    let json = dir.path().join("gets.json");
    let cluster = Cluster::start(&cluster_options(opts, 3, 0)).await?;
    // So few keys that writing them first adds no measurable time.
    let line = format!("get --clients={CALLERS} --seconds={GET_SECONDS} --warmup=0 --keys=500");
    let mut args: Vec<String> = line.split(' ').map(str::to_owned).collect();
    args.push("--value=256".to_owned());
    args.push(format!("--endpoints={}", cluster.addresses().join(",")));
    args.push(format!("--json={}", json.display()));
    let programs = with_baseline(&this, baseline_bench);
    for (name, program) in (0..GET_ROUNDS).flat_map(|round| order(&programs, round)) {
        let before = children_cpu_time();
        run(program, &args, dir.path()).await?;
        let used = children_cpu_time().saturating_sub(before);
        let text = fs::read(&json).map_err(Failure::of("read the results of the gets"))?;
        let found: Value = serde_json::from_slice(&text).unwrap_or_default();
        let rate = found["rows"][0]["per_second"].as_f64();
        let rate = rate.ok_or_else(|| Failure::new(format!("{name} reported no gets")))?;
        let micros = used.as_secs_f64() * 1e6 / (rate * GET_SECONDS as f64);
        progress(&format!("{CLIENT}/{name}: {micros:.1}"));
        results.record_figure(&format!("{CLIENT}/{name}"), micros);
    }
    cluster.stop().await;
    Ok(())
}

/// Imports one file with each program, into a new cluster of that program, and counts the keys.
pub async fn imports(
    opts: &TestbedOptions,
    baseline: Option<&Path>,
    timing: Timing,
    results: &mut Results,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    let dir = tempfile::tempdir_in(&opts.dir).map_err(Failure::of("make a directory"))?;
    let (file, records) = (dir.path().join("records.tsv"), timing.import_records);
    write_records(&file, records).map_err(Failure::of("write the records to import"))?;
    for (name, program) in with_baseline(&opts.program, baseline) {
        let nodes = ClusterOptions { program: program.to_owned(), ..cluster_options(opts, 3, 0) };
        let cluster = Cluster::start(&nodes).await?;
        let endpoints = format!("--endpoints={}", cluster.addresses().join(","));
        let args = ["import".to_owned(), file.display().to_string(), endpoints];
        let client = connect_as(&cluster.addresses(), None)?;
        // Ends after the elections.
        scan(&client).await?;
        let began = Instant::now();
        run(program, &args, dir.path()).await?;
        let rate = records as f64 / began.elapsed().as_secs_f64();
        let (keys, _) = scan(&client).await?;
        client.close().await;
        cluster.stop().await;
        if keys != records {
            return Err(Failure::new(format!("{name} imported {keys} of {records} records")));
        }
        progress(&format!("{IMPORT}/{name}: {rate:.0}/s"));
        results.record_figure(&format!("{IMPORT}/{name}"), rate);
    }
    Ok(())
}

/// Names our program, and the baseline's if there is one.
pub fn with_baseline<'a>(
    ours: &'a Path,
    baseline: Option<&'a Path>,
) -> Vec<(&'static str, &'a Path)> {
    [(OURS, ours)].into_iter().chain(baseline.map(|path| (BASELINE, path))).collect()
}

async fn run(program: &Path, args: &[String], dir: &Path) -> Result<(), Failure> {
    Process::start(program, args, dir.join("log"))?.wait(Instant::now() + RUN_MAX).await
}

fn write_records(path: &Path, records: u64) -> std::io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for number in 0..records {
        file.write_all(&key(number))?;
        writeln!(file, "\t{number:x>IMPORT_VALUE_BYTES$}")?;
    }
    file.flush()
}
