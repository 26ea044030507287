//! Runs the loops of backups, and exports their gauges.

use std::time::Duration;

use coracle_server_planner::operations_record::has_ended;
use futures_util::future::join3;
use tokio::time::timeout;

use super::health;
use super::record::Backups;
use super::state::BackupControl;

/// Interval between attempts at the first read of the record.
const FIRST_READ_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between updates of the gauges while a job runs.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The same otherwise. Each update reads the record, and so finds a write whose answer was lost.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

impl BackupControl {
    /// Runs backups and exports their gauges.
    pub(crate) async fn run(&self) {
        // The loops must start from a record that includes all writes of earlier controllers.
        while self.load_backups().await.is_err() {
            self.host.next_round(FIRST_READ_INTERVAL).await;
        }
        join3(self.run_upload_rounds(), self.run_backup_tasks(), self.export_job_gauges()).await;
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

    /// Removes the gauges, which only the controller reports.
    pub(crate) fn clear_job_gauges(&self) {
        health::export(&self.metrics, &Backups::default(), &[]);
    }
}
