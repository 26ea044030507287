//! Finds the nodes whose decommission must wait for a base. A node's checkpoint outlives its
//! replica, and the whole base would start again without it.

use std::collections::BTreeSet;

use coracle_proto::v1;
use coracle_server_planner::record_set::RecordsError;

use super::record::Entry;
use super::state::BackupControl;

impl BackupControl {
    /// Returns the decommissioning nodes that may still have to upload a part of a base. It reads
    /// the records, so the answer is right immediately after a change of controller.
    pub(crate) async fn departing_uploaders(&self, map: &v1::ShardMap) -> BTreeSet<u64> {
        let departing = departing_nodes(map);
        // No decommission can end yet, so the read is not worth its cost.
        if departing.iter().all(|node| has_replicas(map, *node)) {
            return departing;
        }
        match self.uploading_nodes().await {
            Ok(uploading) => &departing & &uploading,
            Err(_) => departing,
        }
    }

    /// Returns the nodes with an arc of a running base that is not recorded as complete.
    async fn uploading_nodes(&self) -> Result<BTreeSet<u64>, RecordsError> {
        let backups = self.load_backups().await?;
        let attempts: Vec<_> =
            backups.running().filter(|it| it.job.version != 0).map(Entry::attempt).collect();
        let mut nodes = BTreeSet::new();
        for id in attempts {
            let stored = self.records.load_attempt(id).await?;
            let done: BTreeSet<u64> = stored.arcs.iter().map(|arc| arc.shard).collect();
            let open = stored.plan.arcs.iter().filter(|arc| !done.contains(&arc.shard));
            nodes.extend(open.map(|arc| arc.node));
        }
        Ok(nodes)
    }
}

fn departing_nodes(map: &v1::ShardMap) -> BTreeSet<u64> {
    let nodes = map.nodes.iter().filter(|node| node.state() == v1::NodeState::Decommissioning);
    nodes.map(|node| node.id).collect()
}

fn has_replicas(map: &v1::ShardMap, node: u64) -> bool {
    map.shards.iter().flat_map(|shard| &shard.replicas).any(|replica| replica.node == node)
}
