//! Defines the input of the diagnosis.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::v1;

/// What is known about a cluster at one moment. Whatever it lacks is unknown, never a problem.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The node that took the snapshot, which is 0 before `init`; `None` if a client took it.
    pub observer: Option<u64>,
    /// The shard map, including the meta group.
    pub map: Option<v1::ShardMap>,
    /// The status of each node that reported, including the observer. Their `peers` say which
    /// node was heard when, and which announced its stop.
    pub nodes: BTreeMap<u64, v1::NodeStatusResponse>,
    /// Nodes that were asked for their status and did not answer. A node that refused the caller,
    /// or whose version lacks the request, has answered.
    pub unanswered: BTreeSet<u64>,
    /// Running and recently ended operations, newest first.
    pub operations: Vec<v1::ClusterOperation>,
    /// Settings and state of the balancer.
    pub balancing: Option<v1::Balancing>,
    /// What the controller would do with the voters of unreachable nodes.
    pub repairs: Vec<v1::NodeRepair>,
    /// Wall-clock time in milliseconds since 1970, for the age of operations; 0 if unknown.
    pub now_ms: u64,
}

impl Snapshot {
    /// Builds the snapshot of a client that asked every node of the map, and got `nodes`.
    pub fn from_client(
        map: Option<v1::ShardMap>,
        nodes: BTreeMap<u64, v1::NodeStatusResponse>,
    ) -> Snapshot {
        let asked = map.iter().flat_map(|map| &map.nodes).map(|node| node.id);
        let unanswered = asked.filter(|node| !nodes.contains_key(node)).collect();
        Snapshot { map, nodes, unanswered, ..Snapshot::default() }
    }

    /// Adds what the controller says in its list of operations.
    pub fn add_operations(&mut self, list: v1::ListOperationsResponse) {
        (self.operations, self.balancing, self.repairs) =
            (list.operations, list.balancing, list.repairs);
    }
}
