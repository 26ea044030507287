//! Reads and writes the records of access control, in the system keyspace.
//!
//! | key | value |
//! |---|---|
//! | `access` | `coracle.v1.Policy` |
//! | `erasure/`, keyspace id, prefix hash | `coracle.v1.Erasure` |
//!
//! They change independently of the shard map, whose every epoch goes to all clients.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::SYSTEM_KEYSPACE;
use coracle_proto::v1;
use coracle_raft::command::{Condition, Operation};
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::record_set::RecordsError;
use coracle_storage::state::KeyRange;
use prost::Message;

use super::records::{ACCESS, CONFLICTS_MAX, MAP, Records, put, unreadable};

const ERASURE_PREFIX: &[u8] = b"erasure/";
/// Erasures per response: about 100 KiB.
const ERASURES_PER_PAGE: usize = 1_000;

/// The result of [`Records::change_policy`].
pub(super) struct PolicyChange<T> {
    pub(super) policy: v1::Policy,
    pub(super) changed: bool,
    pub(super) output: T,
}

impl Records {
    /// Reads the latest policy, and the condition that it is still the latest. Works only on the
    /// meta group's leader.
    pub(super) async fn load_policy(&self) -> Result<(v1::Policy, Condition), RecordsError> {
        let read = |state: &ReadView| {
            let find = |key| state.reader.get_at(SYSTEM_KEYSPACE.0, key, u64::MAX);
            // The first policy is written with the first map. Before that, a missing one does not
            // mean that the cluster is open.
            find(MAP).map_err(|error| unreadable(&error))?.ok_or(RecordsError::NoMap)?;
            match find(ACCESS).map_err(|error| unreadable(&error))? {
                Some(found) => v1::Policy::decode(found.value)
                    .map(|policy| (policy, Condition::IfVersion(found.version)))
                    .map_err(|error| unreadable(&error)),
                None => Ok((v1::Policy::default(), Condition::IfAbsent)),
            }
        };
        self.read_as_leader(read).await
    }

    /// Edits the policy, and writes it under a new revision if it differs. `edit` runs again after
    /// a conflict; its refusal is the inner error.
    pub(super) async fn change_policy<T>(
        &self,
        edit: impl FnMut(&mut v1::Policy) -> Result<T, Fault> + Send,
    ) -> Result<Result<PolicyChange<T>, Fault>, RecordsError> {
        self.edit_policy(false, edit).await
    }

    /// Like [`Records::change_policy`], for an operator's change, which a standby must get too.
    pub(super) async fn change_policy_unless_retired<T>(
        &self,
        edit: impl FnMut(&mut v1::Policy) -> Result<T, Fault> + Send,
    ) -> Result<Result<PolicyChange<T>, Fault>, RecordsError> {
        self.edit_policy(true, edit).await
    }

    async fn edit_policy<T>(
        &self,
        checks_role: bool,
        mut edit: impl FnMut(&mut v1::Policy) -> Result<T, Fault> + Send,
    ) -> Result<Result<PolicyChange<T>, Fault>, RecordsError> {
        for _ in 0..CONFLICTS_MAX {
            let guard = if checks_role { Some(self.unless_retired().await?) } else { None };
            let (before, condition) = self.load_policy().await?;
            let mut policy = before.clone();
            let output = match edit(&mut policy) {
                Ok(output) => output,
                Err(refusal) => return Ok(Err(refusal)),
            };
            let changed = policy != before;
            policy.revision += u64::from(changed);
            let write = || put(Bytes::from_static(ACCESS), &policy, Some(condition));
            if !changed || self.commit(guard.into_iter().chain([write()]).collect()).await? {
                return Ok(Ok(PolicyChange { policy, changed, output }));
            }
        }
        Err(RecordsError::Unavailable("too many concurrent changes of the policy".to_owned()))
    }

    /// Records an erasure, replacing an earlier one of the same prefix. A retired cluster refuses.
    pub(super) async fn put_erasure(&self, erasure: &v1::Erasure) -> Result<(), RecordsError> {
        for _ in 0..CONFLICTS_MAX {
            let guard = self.unless_retired().await?;
            if self.commit(vec![guard, put(erasure_key(erasure), erasure, None)]).await? {
                return Ok(());
            }
        }
        Err(RecordsError::Unavailable("too many concurrent updates of the records".to_owned()))
    }

    /// Records the erasures of a backup, except where a later one of the same prefix is recorded.
    pub(super) async fn merge_erasures(
        &self,
        erasures: Vec<v1::Erasure>,
    ) -> Result<(), RecordsError> {
        for _ in 0..CONFLICTS_MAX {
            let erasures = erasures.clone();
            let writes = self.read_as_leader(move |state| newer_erasures(state, erasures)).await?;
            if writes.is_empty() || self.commit(writes).await? {
                return Ok(());
            }
        }
        Err(RecordsError::Unavailable("too many concurrent erasures".to_owned()))
    }

    /// Lists the erasures from a page's token on.
    pub(super) async fn list_erasures(
        &self,
        token: Bytes,
    ) -> Result<v1::ListErasuresResponse, RecordsError> {
        let read = move |state: &ReadView| {
            let start = [ERASURE_PREFIX, &token].concat();
            let range = KeyRange { start, ..KeyRange::prefix(ERASURE_PREFIX) };
            let scan = state.reader.scan(SYSTEM_KEYSPACE.0, range, false, u64::MAX);
            let mut page = v1::ListErasuresResponse::default();
            for item in scan.map_err(|error| unreadable(&error))? {
                let item = item.map_err(|error| unreadable(&error))?;
                if page.erasures.len() == ERASURES_PER_PAGE {
                    page.resume_token = item.key.slice(ERASURE_PREFIX.len()..);
                    break;
                }
                let erasure = v1::Erasure::decode(item.value).map_err(|error| unreadable(&error));
                page.erasures.push(erasure?);
            }
            Ok(page)
        };
        self.read_as_leader(read).await
    }
}

fn erasure_key(erasure: &v1::Erasure) -> Bytes {
    let keyspace = erasure.keyspace.as_ref().map_or(0, |keyspace| keyspace.id);
    [ERASURE_PREFIX, &keyspace.to_be_bytes(), &erasure.prefix_hash].concat().into()
}

/// Builds a conditional write for each prefix whose latest erasure is not recorded.
fn newer_erasures(
    state: &ReadView,
    mut erasures: Vec<v1::Erasure>,
) -> Result<Vec<Operation>, RecordsError> {
    erasures.sort_by_key(|erasure| erasure.erased_at_ms);
    let mut writes = BTreeMap::new();
    for erasure in erasures {
        let key = erasure_key(&erasure);
        let found = state.reader.get_at(SYSTEM_KEYSPACE.0, &key, u64::MAX);
        let mut condition = Condition::IfAbsent;
        if let Some(found) = found.map_err(|error| unreadable(&error))? {
            let recorded = v1::Erasure::decode(found.value).map_err(|error| unreadable(&error))?;
            if recorded.erased_at_ms >= erasure.erased_at_ms {
                continue;
            }
            condition = Condition::IfVersion(found.version);
        }
        writes.insert(key.clone(), put(key, &erasure, Some(condition)));
    }
    Ok(writes.into_values().collect())
}
