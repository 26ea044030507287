//! Starts and stops the probes and the checked workloads of a cluster, and collects the checkers'
//! findings.

use std::path::Path;
use std::time::Duration;

use coracle_storage::fs::faulty::Dice;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::desk::{self, Desk, Finding, Opening};
use super::probes::{self, Probes};
use super::site;
use crate::cluster::process::Cluster;

/// Timeout for clients to stop; covers their longest call.
const STOP_MAX: Duration = Duration::from_secs(40);
/// Deadline for the final reads of all workloads.
const LOOK_MAX: Duration = Duration::from_secs(60);
/// Minimum time for each final read, even past the deadline. A healthy cluster needs much less.
const LOOK_MIN: Duration = Duration::from_secs(5);

/// A running load.
pub(super) struct Load {
    pub(super) probes: Probes,
    desks: Vec<Box<dyn Desk>>,
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
}

/// Result of checking a load.
#[derive(Clone, Debug, Default)]
pub(super) struct Judged {
    /// Number of completed operations.
    pub(super) operations: u64,
    /// Calls that hung and final reads that failed.
    pub(super) missing: Vec<String>,
    /// Violations found by the checkers.
    pub(super) found: Vec<Finding>,
}

impl Load {
    /// Creates the keyspaces and starts the probes and clients.
    pub(super) async fn start(
        cluster: &Cluster,
        desks: Vec<Box<dyn Desk>>,
        seed: u64,
    ) -> Result<Load, String> {
        let client = cluster.client();
        desk::keyspaces(client, probes::NAME).await?;
        let probes = Probes::start(client).await?;
        let (stop, stopped) = watch::channel(false);
        let (mut tasks, mut dice) = (JoinSet::new(), Dice::new(seed));
        for desk in &desks {
            desk.open(Opening { cluster, dice: &mut dice, stop: &stopped, tasks: &mut tasks })?;
        }
        Ok(Load { probes, desks, tasks, stop })
    }

    /// Stops the load, reads the final state, writes the histories into `dir`, and checks them.
    pub(super) async fn end(mut self, cluster: &Cluster, dir: &Path) -> Result<Judged, String> {
        let mut judged = Judged::default();
        self.stop.send_replace(true);
        let stopped = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_MAX, stopped).await.is_err() {
            judged.missing.push(format!("calls still in flight after {STOP_MAX:?}"));
        }
        self.probes.stop().await;
        judged.missing.extend(look(cluster, &self.desks).await);
        desk::write(&self.desks, dir)?;
        judged.found = self.desks.iter().flat_map(|desk| desk.judge()).collect();
        judged.operations = self.desks.iter().map(|desk| desk.count() as u64).sum();
        Ok(judged)
    }
}

/// Reads each workload's final state, with retries, and returns the failures.
async fn look(cluster: &Cluster, desks: &[Box<dyn Desk>]) -> Vec<String> {
    let (mut findings, began) = (Vec::new(), Instant::now());
    for desk in desks {
        loop {
            let left = LOOK_MAX.saturating_sub(began.elapsed()).max(LOOK_MIN);
            let looked = match site::client(cluster, desk.name(), 0) {
                Ok(client) => tokio::time::timeout(left, desk.look(client)).await,
                Err(why) => Ok(Err(why)),
            };
            let looked = looked.unwrap_or_else(|_| Err(format!("no response within {left:.0?}")));
            match looked {
                Ok(()) => break,
                Err(why) if began.elapsed() >= LOOK_MAX => {
                    findings.push(format!("final read of {} failed: {why}", desk.name()));
                    break;
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    }
    findings
}
