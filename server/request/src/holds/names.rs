//! Names the readers that hold old versions, in the errors that those versions may cause.

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, RingId};
use coracle_raft::clock::HybridTime;
use parking_lot::Mutex;

use super::Holds;
use crate::route::Router;

/// Readers that an error names. It counts the others.
const NAMED_MAX: usize = 3;

/// A reader with a hold.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    /// `None` if it holds all keyspaces of its ring.
    pub(crate) keyspace: Option<u32>,
    pub(crate) version: u64,
    /// Its kind and name.
    pub(crate) name: String,
}

/// The subscriptions and backups that this node's last round in each ring has found.
#[derive(Default)]
pub(crate) struct Holders(pub(crate) Mutex<BTreeMap<RingId, Vec<Holder>>>);

impl Holds {
    /// Adds the readers that are behind a keyspace's history to an error about space or size. It
    /// names none of another keyspace, which may be another tenant's.
    pub(crate) fn name_holders(&self, router: &Router, mut fault: Fault, id: KeyspaceId) -> Fault {
        if !matches!(fault.reason, Reason::DiskFull | Reason::TooLarge) {
            return fault;
        }
        let Some(map) = router.map().current() else { return fault };
        let Some(keyspace) = map.keyspace_by_id(id) else { return fault };
        let horizon_ms = router.now_ms().saturating_sub(keyspace.history_ms);
        let is_behind = |holder: &&Holder| {
            holder.keyspace.is_none_or(|held| held == id.0)
                && HybridTime(holder.version).ms() < horizon_ms
        };
        let (scan, by_ring) = (self.scans.holder(id.0), self.holders.0.lock());
        let others = by_ring.get(&keyspace.ring).into_iter().flatten();
        let mut behind: Vec<&Holder> = others.chain(&scan).filter(is_behind).collect();
        behind.sort_by_key(|holder| holder.version);
        let mut names: Vec<&str> = behind.iter().map(|holder| holder.name.as_str()).collect();
        let rest = format!("{} more", names.len().saturating_sub(NAMED_MAX));
        if names.len() > NAMED_MAX {
            names.truncate(NAMED_MAX);
            names.push(&rest);
        }
        if !names.is_empty() {
            fault.message = format!(
                "{}. Old versions stay beyond the history until these readers catch up or end: {}",
                fault.message,
                names.join(", ")
            );
        }
        fault
    }
}
