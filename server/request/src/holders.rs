//! Names the readers that hold old versions, in the errors that those versions may cause.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_raft::apply::history::RETENTION_MS;
use coracle_raft::clock::HybridTime;
use parking_lot::Mutex;

use crate::router::Router;

/// Readers that an error names. It counts the others.
const NAMED_MAX: usize = 3;

/// A reader with a hold.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    /// `None` if it holds all keyspaces.
    pub(crate) keyspace: Option<u32>,
    pub(crate) version: u64,
    /// Its kind and name.
    pub(crate) name: String,
}

/// The subscriptions and backups that this node's last round has found.
#[derive(Default)]
pub(crate) struct Holders(pub(crate) Mutex<Vec<Holder>>);

impl Router {
    /// Adds the readers that are behind a keyspace's history to an error about space or size.
    pub(crate) fn name_holders(&self, mut fault: Fault, keyspace: KeyspaceId) -> Fault {
        let keyspace = match fault.reason {
            Reason::QuotaExceeded | Reason::TooLarge => Some(keyspace.0),
            // All keyspaces share a disk.
            Reason::DiskFull => None,
            _ => return fault,
        };
        let (Some(map), now_ms) = (self.map().current(), self.now_ms()) else { return fault };
        let is_behind = |holder: &&Holder| {
            let id = holder.keyspace.or(keyspace);
            let found = id.and_then(|id| map.keyspace_by_id(KeyspaceId(id)));
            let history_ms = found.map_or(RETENTION_MS, |it| it.history_ms);
            (keyspace.is_none() || id == keyspace)
                && HybridTime(holder.version).ms().saturating_add(history_ms) < now_ms
        };
        let (scans, others) = (self.scans.holders(), self.holders.0.lock());
        let mut behind: Vec<&Holder> = others.iter().chain(&scans).filter(is_behind).collect();
        behind.sort_by_key(|holder| holder.version);
        behind.dedup_by(|one, other| one.name == other.name);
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
