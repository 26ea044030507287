//! Repairs the shard maps and the forming shards that earlier releases have left. Each repair takes
//! effect once.

use std::collections::BTreeSet;

use coracle_proto::{formats, v1};

use crate::controller::Controller;
use crate::forming::Forming;
use crate::nodes::create_command;

impl Controller {
    /// Writes the floor into a map of an earlier release, for the nodes and clients of the previous
    /// one. It asks for no marks, because each node marks its directory before it stores the map.
    pub(crate) async fn record_floor(&self, map: &v1::ShardMap) {
        if map.active_version >= formats::FLOOR {
            return;
        }
        let raised = self.records.change(|map, _| {
            let before = map.active_version;
            map.active_version = formats::from_wire(before);
            Ok(map.active_version != before)
        });
        self.note_round("record the active version", &raised.await);
    }
}

impl Forming<'_> {
    /// Initializes a group that forms with just a majority, through a `replica` that exists. An
    /// interrupted init of release 0.1.0 may have left replicas with empty logs: without the first
    /// one, none would campaign.
    pub(crate) async fn initialize_empty_log(
        &self,
        shard: &v1::Shard,
        replica: &v1::Replica,
        stalled: &mut BTreeSet<u64>,
    ) -> Result<(), String> {
        self.try_create(replica.node, create_command(shard, replica, true), stalled).await
    }
}
