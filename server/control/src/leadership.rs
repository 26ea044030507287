//! Tells who leads the meta group, and in which term, as far as this node knows.

use coracle_proto::shard_map::{META_SHARD, NodeId};
use coracle_raft::host::Host;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::record_set::RecordsError;
use coracle_storage::ReplicaId;

/// One term in which this node leads the meta group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Term {
    /// The local replica. A recovery replaces it, and the new group counts its terms anew.
    pub(crate) replica: ReplicaId,
    /// The Raft term.
    pub(crate) number: u64,
}

impl Term {
    /// Returns the term in which this node leads, if it does.
    pub(crate) fn led_by(host: &Host) -> Option<Term> {
        let group = host.group(META_SHARD)?;
        Some(Term { replica: group.replica(), number: group.leader_term().ok()? })
    }

    /// Returns whether the term lasts, and a quorum has recently acknowledged this node. A leader
    /// keeps its role without one.
    pub(crate) fn is_confirmed(self, host: &Host) -> bool {
        host.group(META_SHARD).is_some_and(|group| !group.leads_without_quorum())
            && Term::led_by(host) == Some(self)
    }
}

/// Returns the meta group's leader according to the local replica or the cached map.
pub(crate) fn meta_leader(host: &Host, map: &MapCache) -> Option<NodeId> {
    let local = host.group(META_SHARD).and_then(|group| group.status().leader);
    local.or_else(|| map.current()?.shard(META_SHARD)?.leader)
}

/// Judges a round's access to the records. A node that is no longer the controller has not failed.
pub(crate) fn round_result<T>(result: &Result<T, RecordsError>) -> Result<(), &RecordsError> {
    match result {
        Ok(_) | Err(RecordsError::NotLeader) => Ok(()),
        Err(error) => Err(error),
    }
}
