//! Names the readers that hold old versions, in the errors that those versions may cause.

use std::collections::BTreeMap;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, RingId};
use coracle_raft::apply::history::RETENTION_MS;
use coracle_raft::clock::HybridTime;
use parking_lot::Mutex;

use crate::router::Router;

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
        let (scans, by_ring) = (self.scans.holders(&map), self.holders.0.lock());
        let own = keyspace.and_then(|id| map.keyspace_by_id(KeyspaceId(id))).map(|it| it.ring);
        let rings = map.rings().filter(|ring| own.is_none_or(|own| own == ring.id()));
        let others = rings.filter_map(|ring| by_ring.get(&ring.id())).flatten();
        let mut behind: Vec<&Holder> = others.chain(&scans).filter(is_behind).collect();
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
