//! Injects faults while a majority is lost and recovered: cut, slow and reset links between all
//! nodes, and power cuts of those that remain.
//!
//! The nemesis cannot do this, because it restarts every node that is down.

use std::cell::Cell;
use std::time::Duration;

use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::{Instant, sleep};

use crate::cluster::SimCluster;
use crate::cluster::net::Down;

/// Time after which no fault begins, so that each step of a recovery can meet its deadline.
const DURATION_MAX: Duration = Duration::from_secs(40);

/// Longest fault, and longest pause between two. Some outlast an election timeout.
const FAULT_MS_MAX: u64 = 2_000;

/// Injects one fault at a time until `is_over`, and leaves none behind. Only the machines in
/// `remaining` crash. Fails if one does not start again.
pub(super) async fn inject(
    cluster: &SimCluster,
    remaining: &[usize],
    seed: u64,
    trace: &Trace,
    is_over: &Cell<bool>,
) -> Result<(), String> {
    let (mut rng, end) = (rng::of(seed, "faults of a recovery"), Instant::now() + DURATION_MAX);
    while !is_over.get() && Instant::now() < end {
        let at = remaining[rng.below(remaining.len() as u64) as usize];
        let peer = (at + 1 + rng.below(cluster.len() as u64 - 1) as usize) % cluster.len();
        let (one, other) = (cluster.name(at), cluster.name(peer));
        match rng.below(4) {
            0 => cluster.crash(at, Down::Power, Loss::All),
            1 => {
                trace.event(format_args!("{one} is cut off from all nodes"));
                for name in (0..cluster.len()).filter(|it| *it != at).map(|it| cluster.name(it)) {
                    cluster.net.block(&one, &name);
                    cluster.net.block(&name, &one);
                }
            }
            2 => {
                trace.event(format_args!("the link from {other} to {one} is slow"));
                cluster.net.slow(&other, &one, 40);
            }
            _ => {
                trace.event(format_args!("connections of {one} and {other} are reset"));
                cluster.net.reset(&one, &other);
            }
        }
        sleep(Duration::from_millis(rng.below(FAULT_MS_MAX))).await;
        cluster.net.slow(&other, &one, 1);
        cluster.net.heal();
        if cluster.node(at).is_none() {
            cluster.boot(at).await.map_err(|why| format!("a remaining node restarts: {why}"))?;
        }
        sleep(Duration::from_millis(rng.below(FAULT_MS_MAX))).await;
    }
    Ok(())
}
