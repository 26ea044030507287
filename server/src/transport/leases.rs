//! Holds the lease that this node names in its Hellos, and those that its peers have named.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use coracle_proto::peer::Hello;
use coracle_raft::lease::Timing;
use coracle_raft::types::NodeId;
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Leases {
    pub(crate) own: OnceLock<Duration>,
    /// Each peer's latest start count, and its lease in milliseconds.
    named: Mutex<BTreeMap<NodeId, (u64, u64)>>,
}

impl Leases {
    /// Returns this node's lease as a Hello names it.
    pub(crate) fn own_ms(&self) -> u64 {
        self.own.get().map_or(0, |lease| lease.as_millis() as u64)
    }

    /// Records a member's Hello, before its connection carries any request.
    pub(crate) fn record(&self, node: NodeId, hello: &Hello) {
        let start_count = hello.from.as_ref().map_or(0, |from| from.start_count);
        let mut named = self.named.lock();
        if named.get(&node).is_none_or(|(latest, _)| *latest <= start_count) {
            named.insert(node, (start_count, hello.lease_ms));
        }
    }

    /// Returns a peer's lease.
    pub(crate) fn of(&self, node: NodeId) -> Duration {
        match self.named.lock().get(&node) {
            None | Some((_, 0)) => Timing::default().lease(),
            Some((_, ms)) => Duration::from_millis(*ms),
        }
    }
}
