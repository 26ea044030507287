//! Tells the nodes which changes continuous backups still need.
//!
//! A backup's *cursor* is the version up to which its deltas have all changes. The leaders of the
//! shards ask for their ring's lowest cursor at intervals, and keep the changes above it by a hold.

use std::time::Duration;

use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Fault;
use coracle_raft::clock::HybridTime;
use futures_util::future::join_all;
use prost::Message;

use super::record::Entry;
use super::settings::holds_user_data;
use super::state::BackupControl;

/// Time for a node to update its holds. It outlasts an election.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

impl BackupControl {
    /// Returns the lowest cursor of a ring's continuous backups. Works only on the controller.
    pub(crate) async fn lowest_cursor(&self, ring: u64) -> Result<peer::BackupCursor, Fault> {
        let backups = self.load_backups().await?;
        let mut version = 0;
        for entry in backups.entries.values() {
            let Some(needed) = needed_above(entry) else { continue };
            // While the cached map lacks a backup's ring, that may be the one which asks.
            let is_foreign = self.ring_id(entry).is_ok_and(|own| own.0 != ring);
            if !is_foreign && (version == 0 || needed < version) {
                version = needed;
            }
        }
        Ok(peer::BackupCursor { version })
    }

    /// Refuses to switch off a change log that a continuous backup reads.
    pub(crate) async fn check_log_off(&self, name: &str) -> Result<(), Fault> {
        let (map, backups) = (self.records.load().await?.map, self.load_backups().await?);
        let logged = map.keyspaces.iter().find(|it| it.name == name && !it.change_log_off);
        let Some(keyspace) = logged else { return Ok(()) };
        let reads_it = |entry: &&Entry| {
            entry.settings.continuous && self.ring_id(entry).is_ok_and(|id| id.0 == keyspace.ring)
        };
        let Some(entry) = backups.entries.values().find(reads_it) else { return Ok(()) };
        let message = format!(
            "keyspace {name} has a continuous backup, which needs its change log: first run \
             `coracle backup create {} --no-continuous`",
            entry.settings.name
        );
        Err(Fault::invalid("change_log_off", message))
    }

    /// Waits until the ring's reachable nodes have updated their holds. One that fails does so when
    /// it next asks, and a change that is dropped before then shows as a gap.
    pub(super) async fn renew_holds_on_nodes(&self, entry: &Entry) -> Result<(), Fault> {
        let (recorded, ring) = (self.records.load().await?.map, self.ring_id(entry)?.0);
        // Asking for changes starts missing change logs, and makes each leader ask for the cursor
        // from then on.
        let selected =
            recorded.keyspaces.iter().filter(|it| it.ring == ring && holds_user_data(it));
        let logged: Vec<u32> = selected.filter(|it| !it.change_log_off).map(|it| it.id).collect();
        self.changed_arcs(entry, logged, 0).await?;
        let kind = Some(peer::backup_call::Kind::RenewHolds(recorded.encode_to_vec().into()));
        let command = Kind::BackupCall(peer::BackupCall { kind, ring, ..Default::default() });
        let mut renewals = Vec::new();
        for node in self.reachable_in(&entry.settings.ring)? {
            renewals.push(self.nodes.ask::<()>(node, command.clone(), RENEW_TIMEOUT));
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
