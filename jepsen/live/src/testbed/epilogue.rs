//! Takes the cluster of a testbed through the [epilogue]. [`Testbed::finish`] and the runners of cases
//! call it, so a scenario does nothing for it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_client::topology::NodeState;
use coracle_client::{Credentials, NodeId};
use coracle_jepsen_check::epilogue::{self, Site};

use super::{CONTROLLER_TIMEOUT, Testbed, until};
use crate::cluster::process::Setup;

/// A testbed whose scenario has ended.
struct Ended<'a, Extras>(&'a mut Testbed<Extras>);

/// Lets the nodes write the epilogue's backup too. `root` is the scenario's directory.
pub(crate) fn allow_epilogue(setup: &mut Setup, root: &Path) {
    if epilogue::is_wanted() {
        let own = setup.settings.iter().rfind(|it| it.starts_with("backup.allow="));
        let others = own.map_or("backup.allow=".to_owned(), |own| format!("{own},"));
        setup.settings.push(format!("{others}{}", bucket(root).display()));
    }
}

impl<Extras> Testbed<Extras> {
    /// Runs the epilogue, unless a violation is known. All loads should have stopped.
    pub(crate) async fn run_epilogue(&mut self) -> Result<(), String> {
        if !self.has_epilogue || self.has_violations() {
            return Ok(());
        }
        // The scenario's client may know a cluster that a restore has replaced.
        self.cluster.set_credentials(self.operator.credentials.clone().map(Credentials::file))?;
        self.cluster.limit_links(Duration::ZERO, None);
        self.settle_members().await?;
        let (client, bucket) = (self.cluster.client().clone(), bucket(&self.operator.root));
        let bucket = bucket.display().to_string();
        Box::pin(epilogue::run(&mut Ended(self), &client, &bucket)).await
    }

    /// Stops the nodes that have left the cluster, and gives up the members that the scenario has
    /// ended, as their operator would.
    async fn settle_members(&mut self) -> Result<(), String> {
        let admin = self.cluster.client().admin();
        let read = async || admin.map().await.map_err(|error| error.to_string());
        let map = until("the epilogue can begin", CONTROLLER_TIMEOUT, read).await?;
        let has_left = |state| matches!(state, NodeState::Decommissioned | NodeState::Gone);
        let members = map.nodes.iter().filter(|node| !has_left(node.state));
        let mut absent: BTreeSet<NodeId> = members.map(|node| node.id).collect();
        for at in self.running() {
            let status = async || self.cluster.status(at).await;
            let id = until("every node answers", CONTROLLER_TIMEOUT, status).await?.node.id;
            if !absent.remove(&id) {
                self.cluster.kill(at)?;
            }
        }
        let running = self.running().into_iter();
        self.operator.endpoints = running.map(|at| self.cluster.address(at).to_owned()).collect();
        for node in absent {
            let line = format!("node gone n{node} --yes-i-mean {}", map.cluster_id);
            let give_up = async || self.operator.run(&line).await;
            until("a lost node is given up", CONTROLLER_TIMEOUT, give_up).await?;
        }
        Ok(())
    }

    fn running(&self) -> Vec<usize> {
        (0..self.cluster.len()).filter(|at| self.cluster.is_running(*at)).collect()
    }
}

impl<Extras> Site for Ended<'_, Extras> {
    fn report(&self, step: &str) {
        self.0.say(&format!("ok: {step}"));
    }

    async fn start_node(&mut self, zone: &str) -> Result<String, String> {
        let at = self.0.cluster.add_twin(zone).await?;
        Ok(self.0.cluster.address(at).to_owned())
    }

    async fn restart_node(&mut self) -> Result<(), String> {
        let oldest = *self.0.running().first().ok_or("no node runs")?;
        self.0.restart(oldest).await
    }

    async fn doctor(&self) -> Result<String, String> {
        let finished = self.0.operator.attempt("doctor --output json").await?;
        if finished.stdout.is_empty() { Err(finished.to_string()) } else { Ok(finished.stdout) }
    }
}

fn bucket(root: &Path) -> PathBuf {
    root.join(epilogue::NAME)
}
