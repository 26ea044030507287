//! Checks a rebalance plan against its execution: the bytes sent match the estimate, a plan for an
//! older shard map is refused, and undo restores the placement.
//!
//! The bytes sent come from the servers' `coracle_snapshot_sent_bytes_total`.

use std::time::Duration;

use coracle_client::ErrorKind;
use coracle_client::admin::{Control, NewKeyspace, OperationState, Plan};

use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::moves::{self, MapWatch, SNAPSHOT_BYTES};
use crate::testbed::noise::noise;
use crate::testbed::servers::{SHORT_LOG, Servers, mib, put_all};

/// Size of each value.
const VALUE_BYTES: usize = 2_048;
/// Size of the values that push old entries out of the log. Small, because the plan counts them.
const FILLER_BYTES: usize = 8 << 10;
const FILLER_KEYS: u64 = 64;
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
    /// The servers under test.
    #[command(flatten)]
    pub servers: Servers,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    let settings = SHORT_LOG.map(str::to_owned).to_vec();
    let setup = Setup { nodes: 3, shards: opts.shards, settings, ..Setup::default() };
    opts.servers.run("plan", setup, async |testbed| steps(opts, testbed).await)
}

async fn steps(opts: &Options, testbed: &mut Testbed) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    let admin = client.admin();
    moves::disable_balancer(&client).await?;
    let bytes = opts.mib.unwrap_or(if opts.quick { 16 } else { 64 }) << 20;
    let put = |it: u64| client.put(format!("p{it:09}"), noise(opts.seed ^ it << 16, VALUE_BYTES));
    put_all((0..bytes / VALUE_BYTES as u64).map(put)).await?;
    // A new replica then needs a snapshot.
    testbed.outgrow_logs(FILLER_KEYS, FILLER_BYTES, |_| 1).await?;
    testbed.say(&format!("{:.1} MiB are written, and writes are paused from here on", mib(bytes)));
    testbed.cluster.add().await?;
    let watch = MapWatch::start(&testbed.cluster)?;
    tokio::time::sleep(SIZE_REFRESH).await;

    let stale = moves::wait_for_plan(&client).await?;
    let made = admin.create_keyspace(NewKeyspace::new("later")).await;
    made.map_err(|error| format!("a keyspace: {error}"))?;
    require_refusal(testbed, &stale, "a plan for an older map").await?;

    let before = moves::placement(&moves::settle(&client).await?);
    let plan = moves::wait_for_plan(&client).await?;
    print_plan(&plan);
    let sent_before = moves::metric_sum(&testbed.cluster, SNAPSHOT_BYTES).await?;
    let begun = admin.start_rebalance(&plan).await.map_err(|error| format!("apply: {error}"))?;
    moves::done(&client, begun.id).await?;
    let sent = moves::metric_sum(&testbed.cluster, SNAPSHOT_BYTES).await?;
    compare(opts, testbed, "the plan", plan.bytes, sent.saturating_sub(sent_before));
    require_refusal(testbed, &plan, "an already executed plan").await?;
    let moved = moves::placement(&moves::settle(&client).await?);
    testbed.require("the placement changed", moved != before);

    let sent_before = moves::metric_sum(&testbed.cluster, SNAPSHOT_BYTES).await?;
    let undo =
        admin.control(None, Control::Undo).await.map_err(|error| format!("undo: {error}"))?;
    let ended = moves::follow(&client, undo.id).await?;
    let sent = moves::metric_sum(&testbed.cluster, SNAPSHOT_BYTES).await?;
    testbed.require("undo completes", ended.state == OperationState::Done);
    let restored = moves::placement(&moves::settle(&client).await?);
    testbed.require("undo restores the placement", restored == before);
    compare(opts, testbed, "the undo", ended.bytes().1, sent.saturating_sub(sent_before));
    testbed.stop_map_watch(watch).await
}

fn print_plan(plan: &Plan) {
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

fn compare(opts: &Options, testbed: &mut Testbed, what: &str, estimate: u64, sent: u64) {
    let off = (sent as f64 / estimate.max(1) as f64 - 1.0) * 100.0;
    let (estimate, sent, max) = (mib(estimate), mib(sent), opts.off_max);
    let claim = format!(
        "{what} estimated {estimate:.2} MiB and sent {sent:.2}: {off:+.1} %, limit {max} %"
    );
    testbed.require(&claim, off.abs() <= max);
}

/// Requires that a plan is refused as a conflict, and starts no operation.
async fn require_refusal(testbed: &mut Testbed, plan: &Plan, what: &str) -> Result<(), String> {
    let client = testbed.cluster.client().clone();
    let admin = client.admin();
    let before = admin.operations().await.map_err(|error| error.to_string())?.operations.len();
    let error = admin.start_rebalance(plan).await.err();
    let after = admin.operations().await.map_err(|error| error.to_string())?.operations.len();
    let is_conflict = error.as_ref().is_some_and(|error| error.kind() == ErrorKind::Conflict);
    let answer = error.map_or("it is accepted".to_owned(), |error| error.to_string());
    testbed.require(&format!("{what} is refused: {answer}"), is_conflict && before == after);
    Ok(())
}
