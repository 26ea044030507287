//! Starts and stops the probes and the checked workloads of a cluster, and collects the checkers'
//! findings.

use std::path::Path;
use std::time::Duration;

use coracle_client::{Builder, Client};
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::probes::{self, Probes};
use super::workloads::{self, DynWorkload, Finding, StartContext};
use crate::cluster::process::Cluster;

/// Timeout for clients to stop; covers their longest call.
const STOP_MAX: Duration = Duration::from_secs(40);
/// Deadline for the final reads of all workloads. The subscription's comes last, and may take 35 s.
const FINAL_READ_MAX: Duration = Duration::from_secs(120);
/// Minimum time for each final read, even past the deadline. A healthy cluster needs much less.
const FINAL_READ_MIN: Duration = Duration::from_secs(5);

/// A running load.
pub(super) struct Load {
    pub(super) probes: Probes,
    workloads: Vec<Box<dyn DynWorkload>>,
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
}

/// Result of checking a load.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadReport {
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
        workloads: Vec<Box<dyn DynWorkload>>,
        seed: u64,
    ) -> Result<Load, String> {
        let client = cluster.client();
        workloads::create_keyspaces(client, &workloads, probes::NAME).await?;
        let probes = Probes::start(client).await?;
        let (stop, stopped) = watch::channel(false);
        let (mut tasks, mut rng) = (JoinSet::new(), SeededRng::new(seed));
        for workload in &workloads {
            workload.start(StartContext {
                builder: &|name, number| builder(cluster, name, number),
                pause_times: 1,
                rng: &mut rng,
                stop: &stopped,
                tasks: &mut tasks,
            })?;
        }
        Ok(Load { probes, workloads, tasks, stop })
    }

    /// Stops the load, reads the final state, writes the histories into `dir`, and checks them.
    pub(super) async fn finish(
        mut self,
        cluster: &Cluster,
        dir: &Path,
    ) -> Result<LoadReport, String> {
        let mut report = LoadReport::default();
        self.stop.send_replace(true);
        let stopped = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_MAX, stopped).await.is_err() {
            report.missing.push(format!("calls still in flight after {STOP_MAX:?}"));
        }
        self.probes.stop().await;
        report.missing.extend(final_reads(cluster, &self.workloads).await);
        workloads::write(&self.workloads, dir)?;
        report.found = self.workloads.iter().flat_map(|workload| workload.check()).collect();
        report.operations = self.workloads.iter().map(|workload| workload.count() as u64).sum();
        Ok(report)
    }
}

/// Returns the builder of a client in one of the nodes' zones.
fn builder(cluster: &Cluster, name: &str, number: u32) -> Builder {
    let builder = Client::builder().seeds(cluster.addresses()).name(name);
    // Longer than any failover: a timed-out write has an unknown outcome, which weakens the
    // checkers.
    let builder = builder.operation_timeout(Duration::from_secs(20));
    builder.zone(format!("z{}", number % 3))
}

/// Reads each workload's final state, with retries, and returns the failures.
async fn final_reads(cluster: &Cluster, workloads: &[Box<dyn DynWorkload>]) -> Vec<String> {
    let (mut findings, began) = (Vec::new(), Instant::now());
    for workload in workloads {
        loop {
            let left = FINAL_READ_MAX.saturating_sub(began.elapsed()).max(FINAL_READ_MIN);
            let read = match builder(cluster, workload.name(), 0).connect_lazy() {
                Ok(client) => tokio::time::timeout(left, workload.final_read(client)).await,
                Err(error) => Ok(Err(error.to_string())),
            };
            let read = read.unwrap_or_else(|_| Err(format!("no response within {left:.0?}")));
            match read {
                Ok(()) => break,
                Err(why) if began.elapsed() >= FINAL_READ_MAX => {
                    findings.push(format!("final read of {} failed: {why}", workload.name()));
                    break;
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    }
    findings
}
