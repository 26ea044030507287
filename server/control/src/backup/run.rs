//! Runs the loops of backups for as long as this node is the controller.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::META_SHARD;
use coracle_raft::raft_status::RaftRole;
use coracle_server_planner::operations_record::has_ended;
use futures_util::future::join3;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::health;
use super::record::Backups;
use super::state::BackupControl;

/// Interval between checks of this node's leadership.
const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between updates of the gauges while a job runs.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The same otherwise. Each update reads the record, and so finds a write whose answer was lost.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

impl BackupControl {
    /// Runs backups and exports their gauges while this node is the controller.
    pub(crate) async fn run(&self, stop: &CancellationToken) {
        stop.run_until_cancelled(Box::pin(self.run_as_controller())).await;
    }

    async fn run_as_controller(&self) {
        loop {
            self.host.next_round(LEADERSHIP_INTERVAL).await;
            let Some(term) = self.leading_term() else { continue };
            // The loops must start from a record that includes all writes of earlier controllers.
            if self.load_backups().await.is_err() {
                continue;
            }
            let deposed = async {
                while self.leading_term() == Some(term) {
                    self.host.next_round(LEADERSHIP_INTERVAL).await;
                }
            };
            let (rounds, tasks) = (self.run_upload_rounds(term), self.run_backup_tasks());
            tokio::select! {
                biased;
                () = deposed => {}
                _ = join3(rounds, tasks, self.export_job_gauges()) => {}
            }
            self.record.send_replace(Arc::default());
            self.progress.lock().clear();
            self.unreadable.lock().clear();
            self.delta_errors.lock().clear();
            self.restores.lock().clear();
            // Another controller may reopen the cluster.
            *self.met_successor.lock() = None;
            self.clear_job_gauges();
        }
    }

    /// Keeps the gauges current, and the state of restores and pruning that warnings report.
    async fn export_job_gauges(&self) {
        let mut changes = self.record.subscribe();
        loop {
            let mut pause = IDLE_INTERVAL;
            match (self.load_backups().await, self.records.restore_jobs().await) {
                (Ok(backups), Ok(restores)) => {
                    health::export(&self.metrics, &self.with_progress(&backups), &restores);
                    health::record_pruning(&self.metrics.rounds, &backups);
                    let is_restoring = restores.iter().any(|job| !has_ended(job.state()));
                    if is_restoring || backups.running().next().is_some() {
                        pause = BUSY_INTERVAL;
                    }
                    *self.restores.lock() = restores;
                }
                // Another node may be the controller by now.
                _ => self.clear_job_gauges(),
            }
            let _ = timeout(pause, changes.changed()).await;
        }
    }

    fn clear_job_gauges(&self) {
        health::export(&self.metrics, &Backups::default(), &[]);
    }

    /// Returns the meta group's term if this node leads it.
    fn leading_term(&self) -> Option<u64> {
        let status = self.host.group(META_SHARD)?.brief_status();
        (status.state == RaftRole::Leader).then_some(status.term)
    }

    /// Returns that term only if a quorum has recently acknowledged this node.
    pub(super) fn confirmed_term(&self) -> Option<u64> {
        let group = self.host.group(META_SHARD)?;
        self.leading_term().filter(|_| !group.leads_without_quorum())
    }
}
