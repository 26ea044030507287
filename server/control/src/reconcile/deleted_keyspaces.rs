//! Deletes the keys of a deleted keyspace in its ring, then removes the keyspace from the shard
//! map. That lists the pending keyspaces, so the next controller resumes the work.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use tokio::time::Instant;

use crate::controller::Controller;

/// Interval for polling the shard map and for retries.
const INTERVAL: Duration = Duration::from_secs(1);
/// Delay between seeing a keyspace deleted and deleting its keys. Until then, a write admitted
/// under an older shard map may still arrive.
const WRITE_GRACE: Duration = DEADLINE_MAX.saturating_mul(2);

/// A deleted keyspace.
struct KeyspaceCleanup {
    since: Instant,
    /// Resume token of its delete-range; empty before the first round.
    token: Bytes,
}

impl Controller {
    /// Empties and removes the deleted keyspaces.
    pub(crate) async fn remove_deleted_keyspaces(&self) {
        let mut cleanups: BTreeMap<KeyspaceId, KeyspaceCleanup> = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Ok(data_plane) = self.nodes.local.data_plane() else { continue };
            let deleted: Vec<Keyspace> = self.map.current().map_or_else(Vec::new, |map| {
                map.keyspaces().filter(|keyspace| keyspace.is_deleted()).cloned().collect()
            });
            cleanups.retain(|id, _| deleted.iter().any(|keyspace| keyspace.id == *id));
            // Only the reason is kept, because an error's message can contain keys.
            let mut outcome: Result<(), &str> = Ok(());
            for keyspace in deleted {
                let new = || KeyspaceCleanup { since: Instant::now(), token: Bytes::new() };
                let cleanup = cleanups.entry(keyspace.id).or_insert_with(new);
                // A ring that is cut off still admits writes, and would delay the others.
                if self.observed.lock().stopped_rings.contains(&keyspace.ring.0) {
                    cleanup.since = Instant::now();
                }
                if cleanup.since.elapsed() < WRITE_GRACE {
                    continue;
                }
                let before = cleanup.token.clone();
                match data_plane.delete_keys(keyspace.name, &mut cleanup.token).await {
                    Ok(()) => self.remove_from_map(keyspace.id).await,
                    Err(fault) => {
                        // A large keyspace outlasts the deadline of one attempt.
                        if cleanup.token == before {
                            outcome = Err(fault.reason.as_str());
                        }
                        let (keyspace, reason) = (keyspace.id.0, fault.reason.as_str());
                        tracing::debug!(keyspace, reason, "a deleted keyspace still has keys");
                    }
                }
            }
            self.rounds.record("delete the keys of a deleted keyspace", &outcome);
        }
    }

    async fn remove_from_map(&self, id: KeyspaceId) {
        let name = Keyspace::deleted_name(id);
        let changed = self.records.change(|map, _| {
            let before = map.keyspaces.len();
            map.keyspaces.retain(|keyspace| (keyspace.id, &keyspace.name) != (id.0, &name));
            Ok(map.keyspaces.len() < before)
        });
        let changed = changed.await;
        self.note_round("remove a deleted keyspace from the shard map", &changed);
        match changed {
            Ok(records) => {
                self.publisher.publish(&records.map).await;
                tracing::info!(keyspace = id.0, "all keys of a deleted keyspace are gone");
            }
            Err(error) => {
                tracing::debug!(keyspace = id.0, %error, "a deleted keyspace is still in the map");
            }
        }
    }
}
