//! Creates and updates keyspaces in the records.
//!
//! Each node's agent propagates their settings to the groups.
//!
//! Cursors, snapshots and requests name a keyspace without its id. So one that may have the name of
//! a deleted one refuses the versions and request ids from before its creation.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::HISTORY_DEFAULT;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{
    DEFAULT_KEYSPACE, DELETED_KEYSPACE_PREFIX, RingId, SYSTEM_KEYSPACE_NAME, ShardMap,
};
use coracle_proto::{rings, v1};
use coracle_raft::clock::HybridTime;
use coracle_server_planner::decide::ring::of_new_keyspace;
use coracle_server_planner::record_set::RecordSet;
use tokio::time::timeout;

use crate::api::Api;
use crate::reply::{decode, encode, invalid};

/// Wait for its ring to fix a new keyspace's first version. Beyond it the controller's clock
/// gives the version, so that a shard without a quorum does not prevent the creation.
const FIX_TIMEOUT: Duration = Duration::from_secs(1);

impl Api<'_> {
    pub(crate) async fn handle_create_keyspace(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::CreateKeyspaceRequest = decode(body)?;
        // A client's keys in a new keyspace would block the restore. The cached map may lag.
        let records = self.records.load().await?;
        if ShardMap::from_proto(&records.map).is_ok_and(|map| map.awaits_restore()) {
            let why = "the cluster is closed until its restore: run `coracle restore`, or `coracle \
                       keyspace open default` to use it empty";
            return Err(Fault::new(Reason::KeyspaceClosed, why));
        }
        let validate_only = request.validate_only;
        if !validate_only {
            self.publisher.publish_deletions().await?;
        }
        let fixed = if validate_only { None } else { self.fix_first_version(&request).await };
        let mut created = v1::Keyspace::default();
        let changed = self.records.change_or_refuse(|RecordSet { map, ids, .. }| {
            let mut keyspace = new_keyspace(map, ids.next_keyspace, &request)?;
            if let Some(existing) = find_same(map, &keyspace)? {
                created = existing.clone();
                return Ok(false);
            }
            ShardMap::check_room_for_keyspaces(map, 1)?;
            // Check the map that this change replaces: a deletion may have been recorded just now.
            if !validate_only {
                self.publisher.check_name_is_free(map, &request.name, self.observed)?;
            }
            let now_ms = self.records.checked_now_ms();
            (keyspace.readable_from, keyspace.retries_from_ms) =
                floors(map, ids.next_keyspace, fixed, now_ms);
            keyspace.readable_from = fixed.unwrap_or(keyspace.readable_from);
            // A shard may give writes lower versions than this clock, and no feed has those. Deltas
            // take a later revision with `readable_from` for a gap, and start a base.
            if fixed.is_none()
                && keyspace.readable_from != 0
                && self.controller.backup.writes_deltas()
            {
                keyspace.revision += 1;
            }
            ids.next_keyspace += 1;
            map.keyspaces.push(keyspace.clone());
            created = keyspace;
            Ok(!validate_only)
        });
        let map = changed.await?.map;
        let reply = self.keyspace_reply(&map, &created, validate_only).await;
        if !validate_only && rings::has_several(&map) {
            // A ring that restarts while it is cut off knows only the keyspaces on its own disks.
            self.nodes.store_on_ring(&map, created.ring).await;
        }
        reply
    }

    /// Fixes a version in a keyspace's ring, if it may be about to get a deleted one's name.
    /// No version of that one is higher, and no later write or scan gets a lower one.
    /// A continuous backup needs it too: its cursor may lie below the new keyspace's history.
    async fn fix_first_version(&self, request: &v1::CreateKeyspaceRequest) -> Option<u64> {
        let records = self.records.load().await.ok()?;
        let exists = records.map.keyspaces.iter().any(|keyspace| keyspace.name == request.name);
        let may_reuse_name = has_deleted_any(&records.map, records.ids.next_keyspace);
        if exists || !(may_reuse_name || self.controller.backup.writes_deltas()) {
            return None;
        }
        let ring = RingId(of_new_keyspace(&records.map, request).ok()?);
        let fixing = self.nodes.local.data_plane().ok()?.fix_version(ring, Vec::new(), 0);
        Some(
            timeout(self.controller.host.timing().stretch(FIX_TIMEOUT, 6), fixing)
                .await
                .ok()?
                .ok()?
                .version,
        )
    }

    pub(crate) async fn handle_update_keyspace(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::UpdateKeyspaceRequest = decode(body)?;
        if request.change_log_off == Some(true) {
            self.controller.backup.check_log_off(&request.name).await?;
        }
        let mut updated = v1::Keyspace::default();
        let changed = self.records.change_or_refuse(|RecordSet { map, .. }| {
            let named = |existing: &&mut v1::Keyspace| existing.name == request.name;
            let named = map.keyspaces.iter_mut().find(named);
            let Some(existing) = named.filter(|existing| may_change(existing)) else {
                return Err(unknown_keyspace(&request.name));
            };
            let requested = requested_history(request.has_history, request.history_ms);
            let history_ms = requested.unwrap_or(existing.history_ms);
            let is_off = request.change_log_off.unwrap_or(existing.change_log_off);
            let is_change = (history_ms, is_off) != (existing.history_ms, existing.change_log_off);
            if is_change {
                (existing.history_ms, existing.change_log_off) = (history_ms, is_off);
                existing.revision += 1;
            }
            updated = existing.clone();
            Ok(is_change && !request.validate_only)
        });
        let map = changed.await?.map;
        let reply = self.keyspace_reply(&map, &updated, request.validate_only).await;
        let switches_on = request.change_log_off == Some(false) && !request.validate_only;
        if switches_on {
            // A watch that follows the reply would fail on a shard whose log is still off.
            self.nodes.store_on_ring(&map, updated.ring).await;
        }
        reply
    }

    /// Publishes the map after a keyspace change, and builds the reply.
    pub(super) async fn keyspace_reply(
        &self,
        map: &v1::ShardMap,
        keyspace: &v1::Keyspace,
        validate_only: bool,
    ) -> Result<Bytes, Fault> {
        // A validate-only change is not recorded and must not reach any cached map.
        if !validate_only {
            self.publisher.publish(map).await;
        }
        encode(keyspace)
    }
}

/// Builds the keyspace that a request asks for.
fn new_keyspace(
    map: &v1::ShardMap,
    id: u32,
    request: &v1::CreateKeyspaceRequest,
) -> Result<v1::Keyspace, Fault> {
    let requested = requested_history(request.has_history, request.history_ms);
    let whole = v1::EntityRule { kind: Some(v1::entity_rule::Kind::Whole(v1::WholeKey {})) };
    Ok(v1::Keyspace {
        id,
        name: request.name.clone(),
        ring: of_new_keyspace(map, request).map_err(invalid)?,
        entity_rule: request.entity_rule.or(Some(whole)),
        history_ms: requested.unwrap_or(HISTORY_DEFAULT.as_millis() as u64),
        revision: 1,
        change_log_off: request.change_log_off,
        ..Default::default()
    })
}

/// Returns the keyspace with the name of a `new` one, whose creation may be a retry after a lost
/// reply. Fails if the two differ.
fn find_same<'a>(
    map: &'a v1::ShardMap,
    new: &v1::Keyspace,
) -> Result<Option<&'a v1::Keyspace>, Fault> {
    let settings = |it: &v1::Keyspace| (it.entity_rule, it.history_ms, it.change_log_off);
    let how = match map.keyspaces.iter().find(|existing| existing.name == new.name) {
        Some(it) if it.ring != new.ring => format!(
            "in ring {}: a keyspace never changes its ring, so choose another name",
            rings::name(map, it.ring)
        ),
        Some(it) if settings(it) != settings(new) => "with other settings".to_owned(),
        same => return Ok(same),
    };
    Err(Fault::new(Reason::KeyspaceExists, format!("a keyspace named {} exists, {how}", new.name)))
}

/// Returns whether the cluster has ever deleted a keyspace. It does not keep their names.
fn has_deleted_any(map: &v1::ShardMap, next_id: u32) -> bool {
    let is_created = |keyspace: &&v1::Keyspace| keyspace.id > DEFAULT_KEYSPACE.0;
    let live = map.keyspaces.iter().filter(is_created).filter(|keyspace| may_change(keyspace));
    live.count() < next_id.saturating_sub(DEFAULT_KEYSPACE.0 + 1) as usize
}

/// Returns `readable_from` and `retries_from_ms` for a new keyspace. `fixed` is a version that all
/// shards have just fixed, and `now_ms` is 0 while the clock is out of bounds.
fn floors(map: &v1::ShardMap, next_id: u32, fixed: Option<u64>, now_ms: u64) -> (u64, u64) {
    if !has_deleted_any(map, next_id) {
        return (0, 0);
    }
    // A deleted keyspace stays in the map for longer than any request's deadline.
    let is_recent = map.keyspaces.iter().any(|it| it.name.starts_with(DELETED_KEYSPACE_PREFIX));
    (fixed.unwrap_or(HybridTime::at_ms(now_ms).0), if is_recent { now_ms } else { 0 })
}

/// Returns false for the system keyspace and for deleted ones.
pub(super) fn may_change(keyspace: &v1::Keyspace) -> bool {
    keyspace.name != SYSTEM_KEYSPACE_NAME && !keyspace.name.starts_with(DELETED_KEYSPACE_PREFIX)
}

pub(super) fn unknown_keyspace(name: &str) -> Fault {
    Fault::new(Reason::UnknownKeyspace, format!("there is no keyspace named {name}"))
}

/// Returns the requested history retention, if any.
fn requested_history(has_history: bool, history_ms: u64) -> Option<u64> {
    (has_history || history_ms > 0).then_some(history_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_refuses_what_may_be_meant_for_a_deleted_one() {
        let floors_after = |name: &str, next_id, fixed| {
            let keyspace = |(id, name): (u32, &str)| v1::Keyspace {
                id,
                name: name.to_owned(),
                ..Default::default()
            };
            let keyspaces = [(0, "system"), (1, "default"), (2, name)].map(keyspace).to_vec();
            floors(&v1::ShardMap { keyspaces, ..Default::default() }, next_id, fixed, 50)
        };
        assert_eq!(floors_after("orders", 3, None), (0, 0), "no name was ever freed");
        assert_eq!(floors_after("_deleted-2", 3, Some(7)), (7, 50));
        assert_eq!(floors_after("_deleted-2", 3, None), (HybridTime::at_ms(50).0, 50));
        assert_eq!(floors_after("orders", 4, Some(7)), (7, 0), "keyspace 3 is long gone");
    }

    #[test]
    fn a_keyspace_is_created_again_only_in_its_ring() {
        let (mut records, us) = coracle_server_planner::testing::two_rings();
        let new = |map: &v1::ShardMap, ring: &str| {
            let (name, ring) = ("users".to_owned(), ring.to_owned());
            new_keyspace(map, 9, &v1::CreateKeyspaceRequest { name, ring, ..Default::default() })
        };
        let map = &mut records.map;
        assert!(new(map, "uk").unwrap_err().message.contains("only default, us"));
        let (abroad, at_home) = (new(map, "us").unwrap(), new(map, "").unwrap());
        assert_eq!((abroad.ring, at_home.ring), (us, rings::DEFAULT));
        map.keyspaces.push(abroad.clone());
        assert_eq!(find_same(map, &abroad).unwrap(), Some(&abroad));
        assert!(find_same(map, &at_home).unwrap_err().message.contains("in ring us"));
    }
}
