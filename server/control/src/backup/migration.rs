//! Repairs the backups that earlier releases have left. Each repair takes effect once.

use coracle_proto::reason::Fault;
use coracle_server_planner::record_set::RecordsError;

use super::jobs::same_backup;
use super::record::{Backups, Entry};
use super::series;
use super::state::BackupControl;

impl BackupControl {
    /// Begins a new series if the map has a recovery that the chain of deltas began before. Returns
    /// whether it has one. Usually the recovery has done this, but one of release 0.3.0 does not.
    pub(super) async fn leave_series_after_loss(&self, entry: &Entry) -> Result<bool, Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let known = entry.chain.began.max(entry.chain.lost_before);
        let loss = self.cached_loss(entry)?;
        if loss.lost_before <= known {
            return Ok(false);
        }
        let job = (self.records.next_operation_id().await?, self.records.now_ms());
        let begin = |backups: &mut Backups| {
            if same_backup(backups, entry).is_some() {
                series::begin(backups, &entry.settings.name, (map.cluster_id(), loss), job);
            }
        };
        self.change_backups(begin).await.map(|()| true)
    }
}
