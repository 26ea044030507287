//! Tells the nodes which changes continuous backups still need.
//!
//! A backup's *cursor* is the version up to which its deltas have all changes. The leaders of the
//! shards ask for the lowest cursor at intervals, and keep the changes above it by a hold.

use std::time::Duration;

use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::NodeId;
use coracle_raft::clock::HybridTime;
use coracle_server_planner::record_set::RecordsError;
use futures_util::future::join_all;
use prost::Message;

use super::record::Entry;
use super::settings::holds_user_data;
use super::state::BackupControl;

/// Time for a node to update its holds. It outlasts an election.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

impl BackupControl {
    /// Returns the lowest cursor of all continuous backups. Works only on the controller.
    pub(crate) async fn lowest_cursor(&self) -> Result<peer::BackupCursor, Fault> {
        let backups = self.load_backups().await?;
        let version = backups.entries.values().filter_map(needed_above).min().unwrap_or(0);
        Ok(peer::BackupCursor { version })
    }

    /// Waits until the reachable nodes have updated their holds. One that fails does so when it
    /// next asks, and a change that is dropped before then shows as a gap.
    pub(super) async fn renew_holds_on_nodes(&self) -> Result<(), Fault> {
        let recorded = self.records.load().await?.map;
        // Asking for changes starts missing change logs, and makes each leader ask for the cursor
        // from then on.
        let selected = recorded.keyspaces.iter().filter(|it| holds_user_data(it));
        let logged: Vec<u32> = selected.filter(|it| !it.change_log_off).map(|it| it.id).collect();
        self.started_feed()?.changed(logged, 0).await?;
        let kind = Some(peer::backup_call::Kind::RenewHolds(recorded.encode_to_vec().into()));
        let command = Kind::BackupCall(peer::BackupCall { kind, ..Default::default() });
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let mut renewals = Vec::new();
        for node in self.reachable_members(&map) {
            renewals.push(self.nodes.ask::<()>(NodeId(node), command.clone(), RENEW_TIMEOUT));
        }
        for why in join_all(renewals).await.into_iter().filter_map(Result::err) {
            tracing::info!(why, "a node has not yet set the holds of a continuous backup");
        }
        Ok(())
    }
}

/// Returns the version above which a backup needs the changes.
fn needed_above(entry: &Entry) -> Option<u64> {
    match entry.chain.cursor {
        _ if !entry.settings.continuous => None,
        0 => Some(HybridTime::at_ms(entry.job.began_ms).0),
        cursor => Some(cursor),
    }
}
