//! Gives the initial followers of a new group its membership before the first election.
//!
//! A replica with an empty log never campaigns, and openraft refuses to initialize it once it has
//! voted. If only the planned leader held the membership, its crash would leave the group
//! leaderless for ever.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_storage::log::LogEntry;
use openraft::EntryPayload;

use super::Group;
use crate::entry::encode_payload;
use crate::types::{Entry, MemberNode, Membership, NodeId, Position, id_bytes, log_id};

/// Wait for the planned leader before an initial follower campaigns. Long enough to create the
/// other replicas on slow disks, so that leaders start where placement put them.
const PLANNED_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds log entry 0. It must equal the entry that [`Group::initialize`] writes on the planned
/// leader.
pub(crate) fn bootstrap_entry(members: BTreeMap<u64, NodeId>) -> LogEntry {
    let members: BTreeMap<u64, MemberNode> =
        members.into_iter().map(|(replica, node)| (replica, MemberNode { node })).collect();
    let entry = Entry {
        log_id: log_id(Position { term: 0, index: 0 }),
        payload: EntryPayload::Membership(Membership::from(members)),
    };
    LogEntry { index: 0, id: id_bytes(&entry.log_id), payload: encode_payload(&entry) }
}

impl Group {
    /// Enables elections on an initial follower once it knows a leader, or after the timeout.
    pub(super) async fn await_planned_leader(&self) {
        if !self.defers_election.load(Ordering::Acquire) {
            return;
        }
        let mut raft_status = self.raft_status.clone();
        let elected =
            async { while raft_status.leader().is_none() && raft_status.changed().await {} };
        // After a timeout the followers elect one of themselves.
        let _ =
            tokio::time::timeout(self.timing.stretch(PLANNED_LEADER_TIMEOUT, 12), elected).await;
        self.defers_election.store(false, Ordering::Release);
        self.update_toggles();
    }
}
