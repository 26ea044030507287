//! Defines the record `restores` of the system keyspace, and changes it together with the map.
//!
//! A write is conditional on both. A progress report leaves the map alone, whose every epoch goes
//! to all clients.

use bytes::Bytes;
use coracle_proto::limits::KEYSPACES_MAX;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::SYSTEM_KEYSPACE;
use coracle_proto::{peer, v1};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::command::{Change, Condition, Operation};
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::operations_record::has_ended;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use prost::Message;
use v1::{JobKind, OperationState};

use crate::records::{CONFLICTS_MAX, MAP, RESTORES, Records, put, puts, read, unreadable};

/// Restores in the record, which every report rewrites. Beyond it, the oldest ended ones leave.
pub(super) const RESTORES_MAX: usize = 32;
/// Keyspaces of all restores in the record: at most 500 KiB. Enforced like [`RESTORES_MAX`].
pub(super) const KEYSPACE_ENTRIES_MAX: usize = 4 * KEYSPACES_MAX;
/// Time without a report after which a restore shows as paused. Clients report every few seconds.
pub(super) const PAUSED_AFTER_MS: u64 = 30_000;
/// Fences of earlier runs that a restore remembers, to refuse their requests. A run that is older
/// has long stopped retrying.
const EARLIER_FENCES_MAX: usize = 16;

/// One restore. See `peer::RestoreRecord` for the fields.
///
/// Invariant: `job.keyspaces` has the names of `keyspaces`, in the same order.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Restore {
    pub(super) job: v1::Job,
    pub(super) fingerprint: Bytes,
    pub(super) fence: u64,
    pub(super) earlier_fences: Vec<u64>,
    pub(super) position: Bytes,
    pub(super) received_ms: u64,
    pub(super) reported_ms: u64,
    pub(super) keyspaces: Vec<peer::RestoredKeyspace>,
}

impl Restore {
    pub(super) fn is_in_place(&self) -> bool {
        self.job.kind() == JobKind::RestoreInPlace
    }

    pub(super) fn has_ended(&self) -> bool {
        has_ended(self.job.state())
    }

    /// Returns whether a fence is that of its latest run, or one that it remembers.
    pub(super) fn has_used(&self, fence: u64) -> bool {
        self.fence == fence || self.earlier_fences.contains(&fence)
    }

    /// Remembers a fence that has closed one of its keyspaces, and that no run may use any more.
    pub(super) fn remember_fence(&mut self, fence: u64) {
        self.earlier_fences.push(fence);
        self.earlier_fences.drain(..self.earlier_fences.len().saturating_sub(EARLIER_FENCES_MAX));
    }

    /// Returns whether the restore is unfinished and keeps this keyspace closed.
    pub(super) fn holds(&self, keyspace: u32) -> bool {
        !self.has_ended()
            && !self.is_in_place()
            && self.keyspaces.iter().any(|entry| entry.id == keyspace)
    }

    /// Returns whether another run can continue from the position. After a cancellation, only the
    /// fence shows that no other client has changed the keyspaces since.
    pub(super) fn can_continue(&self, map: &v1::ShardMap) -> bool {
        match self.job.state() {
            OperationState::Cancelled => !self.is_in_place() && self.lost_keyspace(map).is_none(),
            _ => !self.has_ended(),
        }
    }

    /// Returns the ids and names of its keyspaces.
    pub(super) fn named_keyspaces(&self) -> impl Iterator<Item = (u32, &str)> {
        let ids = self.keyspaces.iter().map(|entry| entry.id);
        ids.zip(self.job.keyspaces.iter().map(String::as_str))
    }

    /// Describes the first keyspace that is no longer as the restore needs it.
    fn lost_keyspace(&self, map: &v1::ShardMap) -> Option<String> {
        let needed = if self.is_in_place() { 0 } else { self.fence };
        self.named_keyspaces().find_map(|(id, name)| {
            let event = match live(map, id).map(|keyspace| keyspace.fence) {
                Some(fence) if fence == needed => return None,
                Some(_) if self.is_in_place() => "closed",
                Some(_) => "opened",
                None => "deleted",
            };
            Some(format!("keyspace {name} was {event}"))
        })
    }

    pub(super) fn end(&mut self, state: OperationState, message: String, now_ms: u64) {
        self.job.set_state(state);
        (self.job.message, self.job.ended_ms) = (message, now_ms);
        if state != OperationState::Cancelled {
            self.position.clear();
        }
    }

    /// Returns the job as operators see it.
    pub(super) fn shown(&self, now_ms: u64) -> v1::Job {
        let mut job = self.job.clone();
        let silent_ms = now_ms.saturating_sub(self.reported_ms);
        if job.state() == OperationState::Running && silent_ms >= PAUSED_AFTER_MS {
            job.set_state(OperationState::Paused);
            job.message = format!(
                "no client has reported for {} s: run the same coracle restore again to continue",
                silent_ms / 1_000
            );
        }
        job
    }

    fn to_proto(&self) -> peer::RestoreRecord {
        peer::RestoreRecord {
            job: self.job.encode_to_vec().into(),
            fingerprint: self.fingerprint.clone(),
            fence: self.fence,
            earlier_fences: self.earlier_fences.clone(),
            position: self.position.clone(),
            received_ms: self.received_ms,
            reported_ms: self.reported_ms,
            keyspaces: self.keyspaces.clone(),
        }
    }

    fn from_proto(record: peer::RestoreRecord) -> Result<Restore, prost::DecodeError> {
        Ok(Restore {
            job: v1::Job::decode(record.job)?,
            fingerprint: record.fingerprint,
            fence: record.fence,
            earlier_fences: record.earlier_fences,
            position: record.position,
            received_ms: record.received_ms,
            reported_ms: record.reported_ms,
            keyspaces: record.keyspaces,
        })
    }
}

/// The record of restores.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Restores {
    /// Unfinished and recently ended restores, oldest first.
    pub(super) list: Vec<Restore>,
    /// Unconfirmed fences, at most one for each closed keyspace.
    pub(super) pending: Vec<peer::PendingFence>,
}

impl Restores {
    pub(super) fn find_mut(&mut self, id: u64) -> Option<&mut Restore> {
        self.list.iter_mut().find(|restore| restore.job.id == id)
    }

    /// Returns whether a node may regard the keyspace as open.
    pub(super) fn may_seem_open(&self, keyspace: &v1::Keyspace) -> bool {
        keyspace.fence == 0
            || self
                .pending
                .iter()
                .any(|pending| pending.keyspace == keyspace.id && pending.was_open)
    }

    /// Gives a keyspace a new fence, which is pending from the map's next epoch on.
    pub(super) fn set_fence(&mut self, keyspace: &mut v1::Keyspace, fence: u64, map_epoch: u64) {
        let was_open = self.may_seem_open(keyspace);
        self.pending.retain(|pending| pending.keyspace != keyspace.id);
        let epoch = map_epoch + 1;
        self.pending.push(peer::PendingFence { keyspace: keyspace.id, epoch, was_open });
        keyspace.fence = fence;
        keyspace.revision += 1;
    }

    /// Returns the pending fences of these keyspaces.
    pub(super) fn pending_of(&self, keyspaces: &[v1::Keyspace]) -> Vec<peer::PendingFence> {
        let is_listed = |id: u32| keyspaces.iter().any(|keyspace| keyspace.id == id);
        self.pending.iter().filter(|pending| is_listed(pending.keyspace)).copied().collect()
    }

    /// Brings the record in line with the map and within its limits: ends the restores whose
    /// keyspaces were deleted or opened, and drops the oldest ended ones.
    pub(super) fn settle(&mut self, map: &v1::ShardMap, now_ms: u64) {
        let is_closed = |id: u32| live(map, id).is_some_and(|keyspace| keyspace.fence != 0);
        self.pending.retain(|pending| is_closed(pending.keyspace));
        for restore in self.list.iter_mut().filter(|restore| !restore.has_ended()) {
            let Some(mut message) = restore.lost_keyspace(map) else { continue };
            let is_left_closed = restore.keyspaces.iter().any(|entry| is_closed(entry.id));
            if is_left_closed && !restore.is_in_place() {
                message.push_str(
                    "; the other keyspaces stay closed and incomplete: coracle keyspace delete \
                     NAME, or coracle keyspace open NAME",
                );
            }
            restore.end(OperationState::Cancelled, message, now_ms);
        }
        while self.list.len() > RESTORES_MAX || keyspace_entries(&self.list) > KEYSPACE_ENTRIES_MAX
        {
            let useless = self.list.iter().position(|restore| !restore.can_continue(map));
            let Some(oldest) = useless.or_else(|| self.list.iter().position(Restore::has_ended))
            else {
                break;
            };
            self.list.remove(oldest);
        }
    }

    pub(super) fn to_proto(&self) -> peer::RestoreRecords {
        let restores = self.list.iter().map(Restore::to_proto).collect();
        peer::RestoreRecords { restores, pending: self.pending.clone() }
    }

    pub(super) fn from_proto(record: peer::RestoreRecords) -> Result<Restores, prost::DecodeError> {
        let list = record.restores.into_iter().map(Restore::from_proto);
        Ok(Restores { list: list.collect::<Result<_, _>>()?, pending: record.pending })
    }
}

/// Counts the keyspaces of some restores.
pub(super) fn keyspace_entries<'a>(restores: impl IntoIterator<Item = &'a Restore>) -> usize {
    restores.into_iter().map(|restore| restore.keyspaces.len()).sum()
}

/// Looks up a keyspace that is not deleted.
fn live(map: &v1::ShardMap, id: u32) -> Option<&v1::Keyspace> {
    map.keyspaces.iter().find(|keyspace| keyspace.id == id && keyspace.revision != REVISION_DELETED)
}

impl Records {
    /// Reads the latest records and restores. Works only on the meta group's leader.
    pub(super) async fn load_restores(&self) -> Result<(RecordSet, Restores), RecordsError> {
        let (records, mut restores, _) = self.read_as_leader(read_with_restores).await?;
        restores.settle(&records.map, self.now_ms());
        Ok((records, restores))
    }

    /// Lists the unfinished and recently ended restores.
    pub(crate) async fn restore_jobs(&self) -> Result<Vec<v1::Job>, Fault> {
        let (_, Restores { list, .. }) = self.load_restores().await?;
        let now_ms = self.now_ms();
        Ok(list.iter().map(|restore| restore.shown(now_ms)).collect())
    }

    /// Lists the versions whose bases pruning must keep: those of restores that can continue,
    /// or that ended at or after `since_ms`. A base that began by then may lack their keyspaces.
    pub(crate) async fn bases_in_use(&self, since_ms: u64) -> Result<Vec<u64>, RecordsError> {
        let (records, Restores { list, .. }) = self.load_restores().await?;
        let needs_base =
            |it: &&Restore| it.can_continue(&records.map) || it.job.ended_ms >= since_ms;
        Ok(list.iter().filter(needs_base).map(|restore| restore.job.version).collect())
    }

    /// Edits the records and the restores, and writes what differs. `edit` runs again after a
    /// conflict. Returns the resulting map and the output of `edit`.
    pub(super) async fn change_restores<T: Send>(
        &self,
        mut edit: impl FnMut(&mut RecordSet, &mut Restores) -> Result<T, Fault> + Send,
    ) -> Result<(v1::ShardMap, T), Fault> {
        for _ in 0..CONFLICTS_MAX {
            let (before, stored, condition) = self.read_as_leader(read_with_restores).await?;
            let (mut records, mut restores) = (before.clone(), stored.clone());
            restores.settle(&records.map, self.now_ms());
            let output = edit(&mut records, &mut restores)?;
            crate::standby::check_keyspaces_kept(&before.map.keyspaces, &records.map)?;
            restores.settle(&records.map, self.now_ms());
            let has_new_map = records.map != before.map;
            if has_new_map {
                records.begin_epoch()?;
            } else if restores == stored {
                return Ok((records.map, output));
            }
            let is_current = Condition::IfVersion(before.version);
            let mut writes = if has_new_map || records.operations != before.operations {
                puts(&records, is_current)
            } else {
                let key = Bytes::from_static(MAP);
                vec![Operation { key, condition: Some(is_current), change: Change::Check }]
            };
            writes.push(put(Bytes::from_static(RESTORES), &restores.to_proto(), Some(condition)));
            if self.commit(writes).await? {
                return Ok((records.map, output));
            }
        }
        Err(RecordsError::Unavailable("too many concurrent updates of restores".to_owned()).into())
    }
}

/// Reads the records, the restores, and the condition that the restores are still the latest.
fn read_with_restores(state: &ReadView) -> Result<(RecordSet, Restores, Condition), RecordsError> {
    let records = read(state)?;
    let found = state.reader.get_at(SYSTEM_KEYSPACE.0, RESTORES, u64::MAX);
    let Some(found) = found.map_err(|error| unreadable(&error))? else {
        return Ok((records, Restores::default(), Condition::IfAbsent));
    };
    let restores = peer::RestoreRecords::decode(found.value).and_then(Restores::from_proto);
    let restores = restores.map_err(|error| unreadable(&error))?;
    Ok((records, restores, Condition::IfVersion(found.version)))
}
