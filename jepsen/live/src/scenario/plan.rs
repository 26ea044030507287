//! Checks a rebalance plan against its execution: the bytes sent match the estimate, a plan for an
//! older shard map is refused, and undo restores the placement.
//!
//! The bytes sent come from the servers' `coracle_snapshot_sent_bytes_total`.

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::admin::{Control, NewKeyspace, OperationState, Plan as Moves};
use coracle_client::{Client, ErrorKind};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use crate::cluster::process::{Cluster, Setup};
use crate::testbed::moves::{self, SNAPSHOT_BYTES, TIMEOUT};
use crate::testbed::noise::noise;
use crate::testbed::{block_on, conclude};

/// Keeps the log short, so that a new replica needs a snapshot.
const SETTINGS: &[&str] = &["storage.log_segment_bytes=1MiB", "storage.log_bytes_target=4MiB"];
/// Size of each value.
const VALUE_BYTES: usize = 2_048;
/// Concurrent writes.
const IN_FLIGHT: usize = 32;
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);
/// Wait for current shard sizes, which are collected from the leaders every ten seconds.
const SIZE_REFRESH: Duration = Duration::from_secs(12);

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Data to write, in MiB (default: 64; with --quick 16)
    #[arg(long, value_name = "MIB")]
    pub mib: Option<u64>,
    /// Number of shards
    #[arg(long, value_name = "N", default_value_t = 6)]
    pub shards: u32,
    /// Maximum deviation of the bytes sent from the bytes planned
    #[arg(long, value_name = "PERCENT", default_value_t = 10.0)]
    pub off_max: f64,
    /// Run a small smoke test
    #[arg(long)]
    pub quick: bool,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(plan: &Options) -> Result<bool, String> {
    block_on(measure(plan))
}

async fn measure(plan: &Options) -> Result<bool, String> {
    let cluster = Cluster::start_with(Setup {
        program: plan.program.clone(),
        nodes: 3,
        shards: plan.shards,
        settings: SETTINGS.iter().map(ToString::to_string).collect(),
        ..Setup::default()
    });
    let mut cluster = cluster.await?;
    let client = cluster.client().clone();
    moves::disable_balancer(&client).await?;
    fill(&client, plan).await?;
    purge_logs(&cluster, &client, plan.seed).await?;
    println!("writes are paused from here on");
    cluster.add().await?;
    tokio::time::sleep(SIZE_REFRESH).await;
    let mut passed = check_stale(&client).await?;
    let before = moves::placement(&moves::settle(&client).await?);
    let estimate = moves::wait_for_plan(&client).await?;
    print_plan(&estimate);
    let sent = execute(&cluster, &estimate).await?;
    passed &= compare("the plan", estimate.bytes, sent, plan.off_max);
    passed &= check_refused(&client, &estimate, "an already executed plan").await?;
    let map = moves::settle(&client).await?;
    let has_changed = moves::placement(&map) != before;
    passed &= report(has_changed, "the placement changed");
    let sent_before = moves::metric_sum(&cluster, SNAPSHOT_BYTES).await?;
    let undone = client.admin().control(None, Control::Undo).await;
    let undone = undone.map_err(|error| format!("undo: {error}"))?;
    let ended = moves::follow(&client, undone.id).await?;
    let (_, back) = ended.bytes();
    let sent = moves::metric_sum(&cluster, SNAPSHOT_BYTES).await?.saturating_sub(sent_before);
    passed &= report(ended.state == OperationState::Done, "undo completes");
    let map = moves::settle(&client).await?;
    passed &= report(moves::placement(&map) == before, "undo restores the placement");
    passed &= compare("the undo", back, sent, plan.off_max);
    let left = moves::wait_no_orphans(&cluster, TIMEOUT / 5).await?;
    left.iter().for_each(|line| println!("  {line}"));
    passed &= report(left.is_empty(), "nothing is left over on any node");
    Ok(conclude(passed))
}

fn report(holds: bool, what: &str) -> bool {
    println!("{:>5}: {what}", if holds { "ok" } else { "WRONG" });
    holds
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

async fn fill(client: &Client, plan: &Options) -> Result<(), String> {
    let bytes = plan.mib.unwrap_or(if plan.quick { 16 } else { 64 }) << 20;
    let (began, count) = (Instant::now(), bytes / VALUE_BYTES as u64);
    let puts = (0..count).map(|number| {
        let value = noise(plan.seed ^ number << 16, VALUE_BYTES);
        client.put(format!("p{number:09}"), value).timeout(WRITE_TIMEOUT).into_future()
    });
    let done = stream::iter(puts).buffer_unordered(IN_FLIGHT).try_for_each(|_| async { Ok(()) });
    done.await.map_err(|error| format!("fill: {error}"))?;
    println!("{count} keys, {:.1} MiB in {:.1} s", mib(bytes), began.elapsed().as_secs_f64());
    Ok(())
}

/// Writes until every shard's first log entry is purged, so that a new replica needs a snapshot.
async fn purge_logs(cluster: &Cluster, client: &Client, seed: u64) -> Result<(), String> {
    let began = Instant::now();
    let mut round = 0;
    loop {
        let mut whole = 0;
        for at in 0..cluster.len() {
            let groups = cluster.status(at).await?.groups;
            let holds = groups.iter().filter(|group| group.shard.0 != 0 && group.first_index <= 1);
            whole += holds.count();
        }
        if whole == 0 {
            return Ok(());
        }
        if began.elapsed() >= TIMEOUT {
            return Err(format!("the logs of {whole} replicas were not purged"));
        }
        let puts = (0..64).map(|number| {
            let value = noise(seed ^ round << 8 ^ number, 8 << 10);
            client.put(format!("f{number}"), value).timeout(WRITE_TIMEOUT).into_future()
        });
        let done = stream::iter(puts).buffer_unordered(IN_FLIGHT).try_collect::<Vec<_>>().await;
        done.map_err(|error| format!("fill the log: {error}"))?;
        round += 1;
        tokio::time::sleep(POLL).await;
    }
}

fn print_plan(plan: &Moves) {
    for node in &plan.nodes {
        println!(
            "    n{}: {} replicas, {:.1} MiB; then {} replicas, {:.1} MiB",
            node.node,
            node.replicas_before,
            mib(node.bytes_before),
            node.replicas_after,
            mib(node.bytes_after)
        );
    }
}

/// Executes a plan and returns the snapshot bytes sent for it.
async fn execute(cluster: &Cluster, plan: &Moves) -> Result<u64, String> {
    let client = cluster.client();
    let before = moves::metric_sum(cluster, SNAPSHOT_BYTES).await?;
    let begun = client.admin().start_rebalance(plan).await;
    let begun = begun.map_err(|error| format!("apply: {error}"))?;
    moves::done(client, begun.id).await?;
    Ok(moves::metric_sum(cluster, SNAPSHOT_BYTES).await?.saturating_sub(before))
}

fn compare(what: &str, estimate: u64, sent: u64, off_max: f64) -> bool {
    let off = (sent as f64 / estimate.max(1) as f64 - 1.0) * 100.0;
    let line = format!(
        "{what} estimated {:.2} MiB and sent {:.2} MiB: {off:+.1} %, limit {off_max} %",
        mib(estimate),
        mib(sent)
    );
    report(off.abs() <= off_max, &line)
}

/// Checks that a plan is refused if the shard map changed after planning.
async fn check_stale(client: &Client) -> Result<bool, String> {
    let plan = moves::wait_for_plan(client).await?;
    let made = client.admin().create_keyspace(NewKeyspace::new("later")).await;
    made.map_err(|error| format!("a keyspace: {error}"))?;
    check_refused(client, &plan, "a plan for an older map").await
}

async fn check_refused(client: &Client, plan: &Moves, what: &str) -> Result<bool, String> {
    let before = client.admin().operations().await.map_err(|error| error.to_string())?;
    let applied = client.admin().start_rebalance(plan).await;
    let after = client.admin().operations().await.map_err(|error| error.to_string())?;
    let nothing = before.operations.len() == after.operations.len();
    Ok(match applied {
        Err(error) if error.kind() == ErrorKind::Conflict && nothing => {
            report(true, &format!("{what} is refused: {error}"))
        }
        Err(error) => report(false, &format!("{what} is refused incorrectly: {error}")),
        Ok(begun) => report(false, &format!("{what} is accepted: operation {}", begun.id)),
    })
}
