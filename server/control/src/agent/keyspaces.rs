//! Propagates keyspace settings from the shard map to the groups.
//!
//! Each node proposes the settings to the groups that it leads, because apply reads only the
//! group's own log, never the map.

use std::collections::BTreeMap;

use coracle_proto::shard_map::{META_SHARD, ShardId};
use coracle_raft::raft_status::RaftRole;

use crate::agent::{Agent, RECONCILE_INTERVAL};
use crate::keyspace_settings::{ADOPT_TIMEOUT, missing_settings};

impl Agent {
    /// Proposes missing keyspace settings to every group that this node leads.
    pub(crate) async fn propagate_keyspaces(&self) {
        // Term and map epoch at which each group was last found up to date.
        let mut up_to_date: BTreeMap<ShardId, (u64, u64)> = BTreeMap::new();
        loop {
            self.host.next_round(RECONCILE_INTERVAL).await;
            let Some(map) = self.map.current() else { continue };
            let groups = self.host.groups();
            let mut adopting = Vec::new();
            for group in groups.iter().filter(|group| group.shard() != META_SHARD) {
                let status = group.brief_status();
                let checked = (status.term, map.epoch().0);
                if status.state != RaftRole::Leader
                    || up_to_date.get(&group.shard()) == Some(&checked)
                {
                    continue;
                }
                let missing_settings = missing_settings(group, &map);
                if missing_settings.is_empty() {
                    up_to_date.insert(group.shard(), checked);
                } else {
                    // The next round checks again, whatever the outcome.
                    adopting.push(tokio::time::timeout(
                        group.timing().stretch(ADOPT_TIMEOUT, 2),
                        group.update_settings(missing_settings),
                    ));
                }
            }
            let results = futures_util::future::join_all(adopting).await;
            let failed = results.iter().filter(|it| !matches!(it, Ok(Ok(())))).count();
            let result = match failed {
                0 => Ok(()),
                _ => Err(format!("{failed} of the shards that it leads did not commit them")),
            };
            self.rounds.record("apply the keyspaces' settings", &result);
        }
    }
}
