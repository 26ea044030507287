//! Reads and writes the record `standby` of the system keyspace, a `coracle.v1.StandbyRecord`. It
//! is apart from the map, so that a standby follower's reports raise no epoch. The record
//! `standby/stored` is a `coracle.v1.StoredState`. It is apart too, because it holds a policy.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::SYSTEM_KEYSPACE;
use coracle_proto::{cluster, v1};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::command::{Change, Condition, Operation};
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use prost::Message;
use v1::StandbyRecord;

use crate::records::{CONFLICTS_MAX, MAP, Records, put, puts, read, unreadable};

const STANDBY: &[u8] = b"standby";
const STORED: &[u8] = b"standby/stored";
/// Ended fences and attempts that are remembered, to refuse their late requests. The sender of an
/// older one has long stopped retrying.
const SPENT_MAX: usize = 64;

pub(super) fn conflict(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Conflict, message.into())
}

/// Returns whether a keyspace holds clients' keys and is not deleted.
pub(super) fn is_live(keyspace: &v1::Keyspace) -> bool {
    keyspace.id != SYSTEM_KEYSPACE.0 && keyspace.revision != REVISION_DELETED
}

/// Remembers that a fence or an attempt has ended.
pub(super) fn spend(record: &mut StandbyRecord, id: u64) {
    if id != 0 && !record.spent.contains(&id) {
        record.spent.push(id);
        let excess = record.spent.len().saturating_sub(SPENT_MAX);
        record.spent.drain(..excess);
    }
}

/// Refuses any other change of the keyspaces of a cluster that is no primary. A standby's follow
/// the primary's, and a retired cluster's change would miss its last delta.
pub(crate) fn check_keyspaces_kept(
    before: &[v1::Keyspace],
    map: &v1::ShardMap,
) -> Result<(), Fault> {
    let is_kept =
        before.iter().filter(|it| is_live(it)).eq(map.keyspaces.iter().filter(|it| is_live(it)));
    if is_kept { Ok(()) } else { cluster::check_primary(map.role(), &map.cluster_id) }
}

impl Records {
    /// Reads the latest map and standby record. Works only on the meta group's leader.
    pub(crate) async fn load_standby(&self) -> Result<(v1::ShardMap, StandbyRecord), RecordsError> {
        let (records, record, _) = self.read_as_leader(read_with_standby).await?;
        Ok((records.map, record))
    }

    /// Reads the state that a follower has stored. Works only on the meta group's leader.
    pub(super) async fn load_stored(&self) -> Result<Option<v1::StoredState>, RecordsError> {
        Ok(self.read_as_leader(|state| read_record(state, STORED)).await?.0)
    }

    /// Stores a state unless a later one is stored: a request that timed out may arrive late.
    pub(super) async fn store(&self, new: &v1::StoredState) -> Result<(), RecordsError> {
        for _ in 0..CONFLICTS_MAX {
            let reading =
                self.read_as_leader(|state| read_record::<v1::StoredState>(state, STORED));
            let (old, condition) = reading.await?;
            if old.is_some_and(|old| old.version > new.version || old == *new)
                || self.commit(vec![put(Bytes::from_static(STORED), new, Some(condition))]).await?
            {
                return Ok(());
            }
        }
        Err(RecordsError::Unavailable("too many concurrent updates of the standby".to_owned()))
    }

    /// Refuses a retired cluster. Otherwise returns an operation that keeps a write from landing
    /// after a retirement, where it could miss the last delta.
    pub(crate) async fn unless_retired(&self) -> Result<Operation, RecordsError> {
        let records = self.load().await?;
        if records.map.role() == v1::ClusterRole::Retired {
            return Err(RecordsError::Refused(format!(
                "cluster {} is retired, so its successor would miss this change: make it on the \
                 primary, or see coracle standby status",
                records.map.cluster_id
            )));
        }
        Ok(map_is_at(records.version))
    }

    /// Edits the records and the standby record, and writes what differs. `edit` runs again after a
    /// conflict. Returns the resulting map and record.
    pub(super) async fn change_standby(
        &self,
        mut edit: impl FnMut(&mut RecordSet, &mut StandbyRecord) -> Result<(), Fault> + Send,
    ) -> Result<(v1::ShardMap, StandbyRecord), Fault> {
        for _ in 0..CONFLICTS_MAX {
            let (before, stored, condition) = self.read_as_leader(read_with_standby).await?;
            let (mut records, mut record) = (before.clone(), stored.clone());
            edit(&mut records, &mut record)?;
            let mut writes = if records.map != before.map {
                records.begin_epoch()?;
                puts(&records, Condition::IfVersion(before.version))
            } else if record != stored {
                vec![map_is_at(before.version)]
            } else {
                return Ok((records.map, record));
            };
            writes.push(put(Bytes::from_static(STANDBY), &record, Some(condition)));
            if self.commit(writes).await? {
                return Ok((records.map, record));
            }
        }
        let why = "too many concurrent updates of the standby".to_owned();
        Err(RecordsError::Unavailable(why).into())
    }
}

fn map_is_at(version: u64) -> Operation {
    let condition = Some(Condition::IfVersion(version));
    Operation { key: Bytes::from_static(MAP), condition, change: Change::Check }
}

/// Reads the records, the standby record, and the condition that this is still the latest.
fn read_with_standby(
    state: &ReadView,
) -> Result<(RecordSet, StandbyRecord, Condition), RecordsError> {
    let (record, condition) = read_record(state, STANDBY)?;
    Ok((read(state)?, record.unwrap_or_default(), condition))
}

/// Reads a record, and the condition that it is still the latest.
fn read_record<M: Message + Default>(
    state: &ReadView,
    key: &[u8],
) -> Result<(Option<M>, Condition), RecordsError> {
    let found = state.reader.get_at(SYSTEM_KEYSPACE.0, key, u64::MAX);
    let Some(found) = found.map_err(|error| unreadable(&error))? else {
        return Ok((None, Condition::IfAbsent));
    };
    let record = M::decode(found.value).map_err(|error| unreadable(&error))?;
    Ok((Some(record), Condition::IfVersion(found.version)))
}
