//! Tests a lack of memory, file handles or quota, too many requests, and a hot or contended key.

use std::fs;

use coracle_server_diagnosis::Problem;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tonic::transport::Endpoint;

use crate::case::{Case, Needs};
use crate::chaos::doctor::drill::{Drill, Expected};
use crate::chaos::doctor::steps::{Steps, case};
use crate::chaos::doctor::testbed::{Equipment, Layout, N3};
use crate::chaos::doctor::writes::{Burst, Flood};
use crate::cluster::quota::Quota;
use crate::testbed::memory::resident;

/// Number of idle connections. A fifth of the resulting limit suffices for the node's own files.
const CONNECTIONS: usize = 300;
/// Several times the requests that a node admits at once.
const OVERLOAD: Burst = Burst { puts: 80, keys: 80, value_bytes: 16 };
/// Twice the 2,000 writes a second from which a key is too hot for a split.
const HOT_KEY: Burst = Burst { puts: 400, keys: 1, value_bytes: 16 };
/// Callers on one key, enough to keep it busy although they pause after a conflict.
const RIVALS: usize = 64;

const LAYOUT: Layout = Layout::of(3, Equipment::Plain);

pub(super) const CASES: &[Case<Steps>] = &[
    case(
        "memory",
        "a node's container is no larger than its process",
        LAYOUT,
        Expected::of(Problem::MemoryLow, "n3"),
        |drill| Box::pin(memory(drill)),
    ),
    case(
        "file-handles",
        "idle connections take most of a node's file handles",
        LAYOUT,
        // The node refuses the harness's connections too, so it could not transfer a leadership.
        Expected { moves_leaders: false, ..Expected::of(Problem::FileHandlesLow, "n3") },
        |drill| Box::pin(file_handles(drill)),
    ),
    case(
        "overload",
        "bursts exceed the requests that a leader admits",
        Layout { settings: &["limits.requests_in_flight=16"], ..LAYOUT },
        Expected { related: &["results_unreleased"], ..Expected::of(Problem::Overloaded, "n3") },
        |drill| Box::pin(flooded(drill, OVERLOAD, "fewer requests")),
    ),
    case(
        "hot-key",
        "one key gets 4,000 writes a second",
        LAYOUT,
        Expected::of(Problem::HotKey, "n3"),
        |drill| Box::pin(flooded(drill, HOT_KEY, "spread its load")),
    )
    .needing(Needs::WholeMachine),
    case(
        "contended-key",
        "many transactions read one key and write it",
        LAYOUT,
        Expected::of(Problem::KeysContended, ""),
        |drill| Box::pin(contended(drill)),
    ),
    case(
        "quota",
        "a keyspace stores more than its quota",
        LAYOUT,
        Expected::of(Problem::QuotaExceeded, ""),
        |drill| Box::pin(quota(drill)),
    ),
];

async fn quota(drill: &mut Drill) -> Result<(), String> {
    const SET: &str = "coracle limit set size --keyspace default --stored";
    for number in 0..8 {
        let put = format!("coracle put order/{number} {}", "x".repeat(4_000));
        drill.testbed.operator.run_line(&put).await?;
    }
    drill.begin().await?;
    drill.testbed.operator.run_line(&format!("{SET} 1KiB")).await?;
    drill.observe().await?;
    drill.follow_advice("raise --stored");
    drill.run_confirmed(&format!("{SET} 1GiB")).await
}

async fn memory(drill: &mut Drill) -> Result<(), String> {
    let pid = drill.testbed.cluster.pid(N3).ok_or("n3 is not running")?;
    drill.begin().await?;
    let limit = Quota::memory(&[pid], resident(pid).ok_or("n3 has no resident size")?)?;
    drill.observe().await?;
    drill.follow_advice("more memory");
    drop(limit);
    Ok(())
}

async fn file_handles(drill: &mut Drill) -> Result<(), String> {
    let url = format!("http://{}", drill.testbed.cluster.address(N3));
    let endpoint = Endpoint::from_shared(url).map_err(|error| error.to_string())?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(endpoint.connect().await.map_err(|error| format!("connect: {error}"))?);
    }
    drill.begin().await?;
    limit_file_handles(drill.testbed.cluster.pid(N3).ok_or("n3 is not running")?)?;
    drill.observe().await?;
    drill.follow_advice("raise the limit");
    // The new process has the harness's limit.
    drill.testbed.restart(N3).await
}

/// Lowers a process's limit, so that four fifths of it are in use.
fn limit_file_handles(pid: u32) -> Result<(), String> {
    let open = fs::read_dir(format!("/proc/{pid}/fd")).map_err(|error| error.to_string())?.count();
    let limit = Some(open as u64 * 5 / 4);
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or("invalid process id")?;
    let set = prlimit(Some(pid), Resource::Nofile, Rlimit { current: limit, maximum: limit });
    set.map(drop).map_err(|error| format!("limit the file handles: {error}"))
}

async fn flooded(drill: &mut Drill, burst: Burst, advice: &str) -> Result<(), String> {
    drill.testbed.cluster.lead_all(N3).await?;
    drill.begin().await?;
    let flood = Flood::start(drill.testbed.cluster.client(), burst);
    drill.observe().await?;
    drill.follow_advice(advice);
    drop(flood);
    Ok(())
}

async fn contended(drill: &mut Drill) -> Result<(), String> {
    drill.begin().await?;
    let flood = Flood::of_transactions(drill.testbed.cluster.client(), "votes", RIVALS);
    drill.observe().await?;
    drill.check_evidence("votes in keyspace default").await?;
    drill.follow_advice("increment without reading");
    drop(flood);
    Ok(())
}
