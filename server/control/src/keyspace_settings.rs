//! Finds and proposes the keyspace settings that the groups led by this node lack.

use std::time::Duration;

use coracle_proto::shard_map::{Keyspace, META_SHARD, RingId, ShardMap};
use coracle_proto::v1;
use coracle_raft::command::{IndexSet, Settings};
use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_server_base::shard_map::MapCache;

/// Timeout for a group to adopt settings, so that one without a quorum does not block the others.
pub(crate) const ADOPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum history of a closed keyspace, which a restore may be filling. A shard refuses an import
/// whose version is older, and the restore then goes back to its position.
const CLOSED_HISTORY_MS_MIN: u64 = 3_600_000;

/// Proposes the missing settings without waiting for the next round, which repeats a failure.
pub(crate) async fn adopt_settings(host: &Host, map: &MapCache) {
    let Some(map) = map.current() else { return };
    let (groups, mut adopting) = (host.groups(), Vec::new());
    for group in &groups {
        let missing = missing_settings(group, &map);
        if group.shard() != META_SHARD && group.leads() && !missing.is_empty() {
            let within = host.timing().stretch(ADOPT_TIMEOUT, 2);
            adopting.push(tokio::time::timeout(within, group.update_settings(missing)));
        }
    }
    futures_util::future::join_all(adopting).await;
}

/// Returns the settings of a group's ring that are newer in the map than in the group.
pub(crate) fn missing_settings(group: &Group, map: &ShardMap) -> Vec<Settings> {
    let ring = RingId(group.descriptor().map_or(0, |descriptor| descriptor.ring));
    let newer = map
        .ring(ring)
        .keyspaces()
        .filter(|keyspace| keyspace.revision > group.settings_revision(keyspace.id.0));
    let settings = newer.map(|keyspace| Settings {
        keyspace: keyspace.id.0,
        history_ms: history_ms(map, keyspace),
        revision: keyspace.revision,
        change_log_off: keyspace.change_log_off,
        // A standby's imports would only unfill them. Its promotion raises the revision.
        indexes: IndexSet::of(map, keyspace).filter(|_| map.role() != v1::ClusterRole::Standby),
    });
    settings.collect()
}

/// Returns the history that the groups keep. Closing and opening raise the keyspace's revision.
fn history_ms(map: &ShardMap, keyspace: &Keyspace) -> u64 {
    let takes_restores = keyspace.fence != 0 && map.role() == v1::ClusterRole::Primary;
    keyspace.history_ms.max(if takes_restores { CLOSED_HISTORY_MS_MIN } else { 0 })
}
