//! Takes the cluster that a disaster has left through the [epilogue].

use std::time::Duration;

use coracle_jepsen_check::epilogue::{self, Site};
use coracle_jepsen_check::trace::Trace;

use super::text;
use crate::cluster::SimCluster;
use crate::cluster::operator::Operator;

/// Time for a node to transfer its leaderships and to finish its requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster whose disaster has ended. The machines that run are its members.
struct Ended<'a> {
    cluster: &'a mut SimCluster,
    seed: u64,
    trace: &'a Trace,
    /// The machine that new ones resemble, if the nodes differ.
    model: Option<usize>,
}

/// Runs the epilogue on the machines that run, which must all belong to one cluster.
pub(crate) async fn run(cluster: &mut SimCluster, seed: u64, trace: &Trace) -> Result<(), String> {
    run_beside(cluster, seed, trace, None, "s3://simulated").await
}

/// Like [`run`], where new machines resemble `model`, and the backup goes to `bucket`.
pub(crate) async fn run_beside(
    cluster: &mut SimCluster,
    seed: u64,
    trace: &Trace,
    model: Option<usize>,
    bucket: &str,
) -> Result<(), String> {
    if !epilogue::is_wanted() {
        return Ok(());
    }
    let mut site = Ended { cluster, seed, trace, model };
    let seeds = site.addresses(SimCluster::client_address);
    let builder = site.cluster.client_of(epilogue::NAME, seeds);
    let client = builder.connect_lazy().map_err(text)?;
    let bucket = format!("{bucket}/{}", epilogue::NAME);
    Box::pin(epilogue::run(&mut site, &client, &bucket)).await
}

impl Ended<'_> {
    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.cluster.len()).filter(|at| self.cluster.node(*at).is_some())
    }

    fn addresses(&self, of: fn(&SimCluster, usize) -> String) -> Vec<String> {
        self.running().map(|at| of(self.cluster, at)).collect()
    }
}

impl Site for Ended<'_> {
    fn report(&self, step: &str) {
        self.trace.event(format_args!("ok: {step}"));
    }

    async fn start_node(&mut self, zone: &str) -> Result<String, String> {
        let at = self.cluster.add_machine();
        if let Some(model) = self.model {
            self.cluster.configure_like(at, model);
        }
        self.cluster.set(at, "cluster.join", self.addresses(SimCluster::peer_address).join(","));
        self.cluster.set(at, "node.zone", zone.to_owned());
        self.cluster.boot(at).await.map(|()| self.cluster.client_address(at))
    }

    async fn restart_node(&mut self) -> Result<(), String> {
        let oldest = self.running().next().ok_or("no node runs")?;
        self.cluster.stop(oldest, STOP_TIMEOUT).await;
        self.cluster.boot(oldest).await
    }

    async fn doctor(&self) -> Result<String, String> {
        // As NTP would. The clocks' offsets and drifts are the run's own.
        self.running().for_each(|at| self.cluster.clock(at).correct());
        let endpoints = self.addresses(SimCluster::client_address).join(",");
        let line = format!("doctor --output json --endpoints {endpoints}");
        let printed = Operator::new(self.cluster, self.seed, self.trace).output_of(&line).await;
        if printed.data.is_empty() { Err(printed.messages) } else { Ok(printed.data) }
    }
}
