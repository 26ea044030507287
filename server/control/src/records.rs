//! Reads and conditionally updates the cluster's records: versioned keys of the system keyspace in
//! the meta group.
//!
//! Updates use the local replica, which must be the leader. Other nodes send their requests to the
//! controller.
//!
//! | key | value |
//! |---|---|
//! | `map` | `coracle.v1.ShardMap`: shards, nodes, keyspaces, and the map's epoch |
//! | `ids` | `coracle.peer.v1.IdCounters`: the next id of each kind |
//! | `leaving` | `coracle.peer.v1.LeavingReplicas`: replicas out of the map but not yet destroyed |
//! | `operations` | `coracle.peer.v1.Operations`: operations and balancer settings |
//!
//! All four change in one batch, conditional on the version of `map` that was read. So controllers
//! never overwrite each other, and an epoch identifies exactly one map.

mod decoded;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{Keyspace, KeyspaceId, META_SHARD, SYSTEM_KEYSPACE};
use coracle_proto::{peer, v1};
use coracle_raft::apply::Outcome;
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::clock::Clock;
use coracle_raft::command::{Change, Condition, Lifetime, Operation, RequestId, Write};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_raft::raft_status::RaftRole;
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::operations_record::Operations;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use decoded::Decoded;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

/// Timeout of an update: one Raft round, plus possibly an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Conflicts with concurrent updates before an update fails.
pub(super) const CONFLICTS_MAX: usize = 16;

pub(super) const MAP: &[u8] = b"map";
const IDS: &[u8] = b"ids";
const LEAVING: &[u8] = b"leaving";
const OPERATIONS: &[u8] = b"operations";
/// See `access_records`.
pub(super) const ACCESS: &[u8] = b"access";
/// See `restore`.
pub(super) const RESTORES: &[u8] = b"restores";

/// Access to the records through the local meta replica.
pub struct Records {
    host: Arc<Host>,
    clock: Arc<dyn Clock>,
    client: u64,
    sequence: AtomicU64,
    /// See [`Records::set_withheld`].
    withheld: AtomicBool,
    decoded: Arc<Decoded>,
}

impl Records {
    /// Creates the accessor. `client` is the random client id for writes until the node restarts.
    pub fn new(host: Arc<Host>, clock: Arc<dyn Clock>, client: u64) -> Self {
        let (sequence, withheld) = (AtomicU64::new(1), AtomicBool::new(false));
        Self { host, clock, client, sequence, withheld, decoded: Arc::default() }
    }

    /// Hides the records from all but a recovery, or shows them again. A rebuilt meta group's
    /// records may be stale, and a controller that acted on them would undo later changes.
    pub fn set_withheld(&self, withheld: bool) {
        self.withheld.store(withheld, Ordering::Release);
    }

    /// Returns a nonzero id for an operator's request, unique across nodes and restarts.
    pub(crate) fn new_request_id(&self) -> u64 {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        self.client.wrapping_add(sequence).max(1)
    }

    /// Returns the wall clock in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Returns the wall clock in milliseconds, or 0 while it is out of bounds.
    pub(super) fn checked_now_ms(&self) -> u64 {
        self.clock.check().map_or(0, |()| self.clock.now_ms())
    }

    fn group(&self) -> Result<Arc<Group>, RecordsError> {
        match self.withheld.load(Ordering::Acquire) {
            true => Err(RecordsError::NotLeader),
            false => self.meta_group(),
        }
    }

    /// Returns the local meta replica, even while the records are withheld.
    pub(super) fn meta_group(&self) -> Result<Arc<Group>, RecordsError> {
        self.host.group(META_SHARD).ok_or(RecordsError::NotLeader)
    }

    /// Reads the latest records on any meta replica. Returns `None` unless a leader with a quorum
    /// confirms them by `deadline`.
    pub fn load_confirmed(&self, deadline: Instant) -> BoxFuture<'_, Option<RecordSet>> {
        Box::pin(async move { self.group().ok()?.read(deadline, read).await.ok()?.ok() })
    }

    /// Reads the possibly stale local records. Returns `None` without a meta replica or a map.
    pub fn load_local(&self) -> BoxFuture<'_, Option<Arc<RecordSet>>> {
        Box::pin(async move {
            let (group, decoded) = (self.group().ok()?, self.decoded.clone());
            let deadline = Instant::now() + CHANGE_TIMEOUT;
            let read = move |state: &ReadView| decoded.read(state);
            group.read_local(0, deadline, read).await.ok()?.ok()
        })
    }

    /// Reads the latest records. Works only on the meta group's leader.
    pub async fn load(&self) -> Result<RecordSet, RecordsError> {
        self.load_shared().await.map(Arc::unwrap_or_clone)
    }

    /// Like [`Records::load`], but without a copy.
    pub(super) fn load_shared(&self) -> BoxFuture<'_, Result<Arc<RecordSet>, RecordsError>> {
        Box::pin(async move {
            let decoded = self.decoded.clone();
            self.read_as_leader(move |state: &ReadView| decoded.read(state)).await
        })
    }

    /// Runs `read` on the latest state. Works only on the meta group's leader.
    pub(super) async fn read_as_leader<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadView) -> Result<T, RecordsError> + Send + 'static,
    ) -> Result<T, RecordsError> {
        let group = self.group()?;
        // Only the leader may act on the latest records; other nodes redirect to it.
        if group.status().state != RaftRole::Leader {
            return Err(RecordsError::NotLeader);
        }
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        group.read(deadline, read).await.map_err(unavailable)?
    }

    /// Updates the records and raises the map epoch. `change` edits the current records and returns
    /// whether to write them. It runs again after a conflict.
    pub async fn change(
        &self,
        mut change: impl FnMut(&mut v1::ShardMap, &mut peer::IdCounters) -> Result<bool, String> + Send,
    ) -> Result<RecordSet, RecordsError> {
        self.change_all(|records| change(&mut records.map, &mut records.ids)).await
    }

    /// Like [`Records::change`], with access to all records.
    pub async fn change_all(
        &self,
        mut change: impl FnMut(&mut RecordSet) -> Result<bool, String> + Send,
    ) -> Result<RecordSet, RecordsError> {
        for _ in 0..CONFLICTS_MAX {
            let mut records = self.load().await?;
            let condition = Condition::IfVersion(records.version);
            let is_primary = records.map.role() == v1::ClusterRole::Primary;
            let kept = (!is_primary).then(|| records.map.keyspaces.clone());
            let changed = change(&mut records);
            if !changed.map_err(RecordsError::Refused)? {
                return Ok(records);
            }
            if let Some(kept) = kept {
                let checked = crate::standby::check_keyspaces_kept(&kept, &records.map);
                checked.map_err(|fault| RecordsError::Unavailable(fault.message))?;
            }
            records.begin_epoch()?;
            if self.commit(puts(&records, condition)).await? {
                return Ok(records);
            }
        }
        Err(RecordsError::Unavailable("too many concurrent updates of the records".to_owned()))
    }

    /// Like [`Records::change_all`], for a request that `change` may refuse.
    pub(crate) async fn change_or_refuse(
        &self,
        mut change: impl FnMut(&mut RecordSet) -> Result<bool, Fault> + Send,
    ) -> Result<RecordSet, Fault> {
        let mut refusal: Option<Fault> = None;
        let changed = self.change_all(|records| {
            change(records).map_err(|fault| refusal.insert(fault).message.clone())
        });
        let changed = changed.await;
        changed.map_err(|error| refusal.unwrap_or_else(|| error.into()))
    }

    /// Takes an id for a job from the operations' counter. The map keeps its epoch, so that a
    /// scheduled backup invalidates no plan.
    pub(super) async fn next_operation_id(&self) -> Result<u64, RecordsError> {
        for _ in 0..CONFLICTS_MAX {
            let mut records = self.load().await?;
            records.operations.last_id += 1;
            if self.commit(puts(&records, Condition::IfVersion(records.version))).await? {
                return Ok(records.operations.last_id);
            }
        }
        Err(RecordsError::Unavailable("too many concurrent updates of the records".to_owned()))
    }

    /// Writes the first map and access policy of a new cluster, unless a map exists.
    pub async fn write_first(
        &self,
        mut map: v1::ShardMap,
        ids: peer::IdCounters,
        policy: Option<v1::Policy>,
    ) -> Result<(), RecordsError> {
        let shards = map.shards.iter().filter(|shard| shard.id != META_SHARD.0).count();
        let operations = Operations {
            shards_requested: shards as u64,
            has_default_shards: std::mem::take(&mut map.has_default_shards),
            ..Operations::default()
        };
        let records = RecordSet { map, ids, leaving: Vec::new(), operations, version: 0 };
        let mut operations = puts(&records, Condition::IfAbsent);
        operations.extend(policy.map(|policy| put(Bytes::from_static(ACCESS), &policy, None)));
        self.commit(operations).await.map(drop)
    }

    /// Writes records atomically; returns false if a condition failed. Retries reuse the request
    /// id, so they are deduplicated.
    pub(super) fn commit(
        &self,
        operations: Vec<Operation>,
    ) -> BoxFuture<'_, Result<bool, RecordsError>> {
        Box::pin(self.commit_unboxed(operations))
    }

    async fn commit_unboxed(&self, operations: Vec<Operation>) -> Result<bool, RecordsError> {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let request = Write {
            id: RequestId {
                client: self.client,
                sequence,
                created_ms: self.clock.now_ms(),
                lowest_unanswered: 0,
            },
            keyspace: SYSTEM_KEYSPACE.0,
            position: 0,
            epoch: 0,
            operations,
        };
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let mut unknown = None;
        loop {
            let group = match self.meta_group() {
                Ok(group) => group,
                Err(error) => return Err(unknown.map_or(error, RecordsError::Unknown)),
            };
            let reply = match group.write(request.clone(), deadline).await {
                Ok(written) => written.reply,
                Err(GroupError::Unknown(why)) if Instant::now() < deadline => {
                    tracing::debug!(why, "retrying an update of the records");
                    unknown = Some(why);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                }
                Err(GroupError::Unknown(why)) => return Err(RecordsError::Unknown(why)),
                // This error says nothing about earlier attempts.
                Err(error) => return Err(unknown.map_or(unavailable(error), RecordsError::Unknown)),
            };
            return match reply.outcome {
                Outcome::Applied { .. } => Ok(true),
                Outcome::ConditionFailed { .. } => Ok(false),
                Outcome::StaleRoute { .. } => Err(RecordsError::NoMap),
                other => Err(RecordsError::Unavailable(format!("{other:?}"))),
            };
        }
    }
}

/// Builds the write of one record.
pub(super) fn put(key: Bytes, record: &impl Message, condition: Option<Condition>) -> Operation {
    let change = Change::Put { value: record.encode_to_vec().into(), lifetime: Lifetime::FOREVER };
    Operation { key, condition, change }
}

/// Builds the writes of all four records, with a condition on the map.
pub(super) fn puts(records: &RecordSet, condition: Condition) -> Vec<Operation> {
    let leaving = peer::LeavingReplicas { replicas: records.leaving.clone() };
    vec![
        put(Bytes::from_static(MAP), &records.map, Some(condition)),
        put(Bytes::from_static(IDS), &records.ids, None),
        put(Bytes::from_static(LEAVING), &leaving, None),
        put(Bytes::from_static(OPERATIONS), &records.operations.to_proto(), None),
    ]
}

pub(super) fn unreadable(error: &dyn std::fmt::Display) -> RecordsError {
    RecordsError::Unavailable(error.to_string())
}

pub(super) fn unavailable(error: GroupError) -> RecordsError {
    match error {
        GroupError::NotLeader { .. } | GroupError::Stopped => RecordsError::NotLeader,
        other => RecordsError::Unavailable(other.to_string()),
    }
}

/// Reads all four records from one view.
pub(super) fn read(state: &ReadView) -> Result<RecordSet, RecordsError> {
    let find = |key: &[u8]| {
        let found = state.reader.get_at(SYSTEM_KEYSPACE.0, key, u64::MAX);
        found.map_err(|error| unreadable(&error))
    };
    let get = |key: &[u8]| find(key)?.ok_or(RecordsError::NoMap);
    let (map, ids) = (get(MAP)?, get(IDS)?);
    let leaving = find(LEAVING)?.map(|found| peer::LeavingReplicas::decode(found.value));
    let leaving = leaving.transpose().map_err(|error| unreadable(&error))?;
    let operations = find(OPERATIONS)?.map(|found| peer::Operations::decode(found.value));
    let operations = operations.transpose().map_err(|error| unreadable(&error))?;
    Ok(RecordSet {
        map: v1::ShardMap::decode(map.value).map_err(|error| unreadable(&error))?,
        ids: peer::IdCounters::decode(ids.value).map_err(|error| unreadable(&error))?,
        leaving: leaving.unwrap_or_default().replicas,
        operations: Operations::from_proto(operations.unwrap_or_default())
            .map_err(|error| unreadable(&error))?,
        version: map.version,
    })
}

/// Marks a keyspace as deleted, which frees its name and hides it from clients.
pub(super) fn mark_deleted(keyspace: &mut v1::Keyspace) {
    keyspace.name = Keyspace::deleted_name(KeyspaceId(keyspace.id));
    // Groups soon drop its old versions, and evict its settings if a new keyspace needs the slot.
    (keyspace.history_ms, keyspace.revision) = (0, REVISION_DELETED);
    // The requests that delete its keys name no fence.
    (keyspace.fence, keyspace.retries_from_ms) = (0, 0);
    keyspace.indexes.clear();
}
