//! Connects continuous backups with a standby: finds the marker that names a successor, and asks
//! for the last delta of a retired cluster.

use coracle_backup::layout;
use coracle_backup::successor::Successor;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::ClusterRole;

use super::record::Entry;
use super::state::BackupControl;

impl BackupControl {
    /// Returns the cluster that a marker in any continuous backup names. Without such a backup it
    /// reads nothing.
    pub(crate) async fn find_successor(&self) -> Result<Option<String>, Fault> {
        let (backups, Some(map)) = (self.cached(), self.map.current()) else { return Ok(None) };
        let mut result = Ok(None);
        for entry in backups.entries.values() {
            if !entry.settings.continuous {
                continue;
            }
            match self.read_successor(entry, map.cluster_id()).await {
                Ok(Some(successor)) => return Ok(Some(successor.cluster_id)),
                Ok(None) => {}
                Err(why) => result = Err(Fault::new(Reason::BucketUnusable, why)),
            }
        }
        result
    }

    async fn read_successor(
        &self,
        entry: &Entry,
        cluster_id: &str,
    ) -> Result<Option<Successor>, String> {
        let (bucket, keys) = (self.open_bucket(entry)?, self.uploader.keys());
        let series = layout::series(entry.created_ms, cluster_id);
        Successor::read(&*bucket, &series, &keys).await.map_err(|error| error.to_string())
    }

    /// Returns whether the cluster is retired, and the deltas have not reached its final version.
    pub(super) async fn owes_last_delta(&self, entry: &Entry) -> Result<bool, Fault> {
        if self.map.current().is_none_or(|map| map.role() != ClusterRole::Retired) {
            return Ok(false);
        }
        let (_, record) = self.records.load_standby().await?;
        Ok(record.retirement.is_some_and(|it| it.final_version > entry.chain.cursor))
    }
}
