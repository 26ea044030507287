//! Holds the state of one term in which this node leads the meta group.
//!
//! The supervisor makes a controller for each term, so nothing here is ever reset. Its loops are in
//! `reconcile`, and beside the features that they serve.
//!
//! The next controller does not wait for this one's last steps, which a hung node can prolong.
//! Records are not fenced by term, so each step must have a precondition or be safe to repeat.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_raft::host::Host;
use coracle_server_base::rounds::Rounds;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::observed::{BalancerSettings, ObservedState};
use coracle_server_planner::record_set::RecordsError;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::access::AccessControl;
use crate::backup::BackupControl;
use crate::compare::Comparisons;
use crate::failpoints::Failpoints;
use crate::leadership::{Term, round_result};
use crate::nodes::Nodes;
use crate::parts::ControlParts;
use crate::publisher::Publisher;
use crate::records::Records;
use crate::restore::RestoreControl;
use crate::standby::StandbyWatch;

/// The control of the cluster during one term of the meta group's leadership.
pub struct Controller {
    pub(crate) term: Term,
    /// Cancelled when the term has ended.
    pub(crate) ended: CancellationToken,
    pub(crate) host: Arc<Host>,
    pub(crate) records: Arc<Records>,
    pub(crate) map: Arc<MapCache>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) exec: Arc<dyn Exec>,
    pub(crate) rounds: Arc<Rounds>,
    /// Failpoints between control plane steps.
    pub(crate) failpoints: Failpoints,
    /// Observed state of nodes and shards.
    pub(crate) observed: Arc<Mutex<ObservedState>>,
    /// Distribution of the access policy.
    pub access: AccessControl,
    /// Scheduling and progress of backups.
    pub backup: BackupControl,
    pub(crate) restore: RestoreControl,
    pub(crate) standby: StandbyWatch,
    pub(crate) comparisons: Comparisons,
}

impl Controller {
    /// Creates the controller of a term. It runs no loop yet.
    pub(crate) fn new(parts: &ControlParts, nodes: &Arc<Nodes>, term: Term) -> Controller {
        let observed = nodes.local.observed();
        Controller {
            term,
            ended: CancellationToken::new(),
            host: parts.host.clone(),
            records: parts.records.clone(),
            map: parts.map.clone(),
            nodes: nodes.clone(),
            publisher: nodes.local.publisher.clone(),
            exec: parts.exec.clone(),
            rounds: parts.metrics.rounds.clone(),
            failpoints: Failpoints::new(parts.hold_steps, parts.exec.clone()),
            access: AccessControl::new(parts, nodes.clone()),
            backup: BackupControl::new(parts, nodes.clone(), term),
            restore: RestoreControl::new(parts, nodes.clone(), observed.clone()),
            standby: StandbyWatch::new(parts.metrics.clone()),
            comparisons: Comparisons::default(),
            observed,
        }
    }

    /// Returns the balancer settings.
    pub fn balancer_settings(&self) -> BalancerSettings {
        self.observed.lock().settings
    }

    /// Notes the name of a problem for which automatic shrinking waits, or that there is none.
    pub fn note_problem(&self, problem: Option<&'static str>) {
        self.observed.lock().scale.problem = problem;
    }

    /// Returns the results of the last decision about the number of nodes.
    pub fn scales(&self) -> Vec<v1::Scale> {
        self.observed.lock().scale.watches.values().map(|it| it.status.clone()).collect()
    }

    /// Lists the job with this id, or for 0 all jobs, newest first.
    pub(crate) async fn jobs(&self, id: u64) -> Result<Vec<v1::Job>, Fault> {
        let mut jobs = self.records.restore_jobs().await?;
        jobs.extend(self.backup.backup_jobs().await?);
        jobs.retain(|job| id == 0 || job.id == id);
        jobs.sort_by_key(|job| std::cmp::Reverse(job.id));
        Ok(jobs)
    }

    /// Waits for a loop's next round. Returns false as soon as the term has ended.
    pub(crate) async fn next_round(&self, interval: Duration) -> bool {
        self.ended.run_until_cancelled(self.host.next_round(interval)).await.is_some()
    }

    /// Records the result of a round's access to the records.
    pub(crate) fn note_round<T>(&self, task: &'static str, result: &Result<T, RecordsError>) {
        self.rounds.record(task, &round_result(result));
    }
}

#[cfg(test)]
mod tests;
