//! Reads pages of changes from the shards that this node leads, and starts their change logs.
//!
//! A read needs no leadership check. Later writes lie above its view's clock and fixed version, so
//! a deposed leader's answer is old, never wrong.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{
    KeyspaceId, META_SHARD, NodeId, RingId, SYSTEM_KEYSPACE, ShardId, ShardMap,
};
use coracle_proto::{peer, ring, v1};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::change_log::{
    ChangePage, ChangeQuery, ChangesError, LoggedChange, read_filtered_changes,
};
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::fixer::Fixer;
use super::intervals::Intervals;
use crate::call::error::{self, LeaderHint, ServeError};
use crate::call::response;
use crate::holds::Holds;
use crate::route::target::leader_in;
use crate::route::{Router, is_serving, rings};

/// The leader's side of the feed.
pub(super) struct Leader {
    pub(super) router: Arc<Router>,
    pub(super) fixer: Fixer,
    pub(super) holds: Arc<Holds>,
    /// For each node and ring, what makes the last poll of its notifier answer.
    pub(super) last_polls: Mutex<BTreeMap<(NodeId, RingId), CancellationToken>>,
    /// The setting `test.change_log`.
    pub(super) starts_logs: bool,
}

impl Leader {
    pub(super) fn new(router: Arc<Router>, holds: Arc<Holds>, starts_logs: bool) -> Leader {
        let fixer = Fixer::new(router.metrics().clone());
        Leader { router, fixer, holds, last_polls: Mutex::default(), starts_logs }
    }

    /// Fails with `UNSUPPORTED` unless this node may start change logs.
    pub(super) fn check_enabled(&self) -> Result<(), Fault> {
        if self.starts_logs {
            return Ok(());
        }
        let node = self.router.node();
        let message = format!("node {node} keeps no change log: remove its test.change_log");
        Err(Fault::new(Reason::Unsupported, message))
    }

    /// Reads a page of changes. With `ranges`, it has only their changes after their cursors.
    pub(super) async fn changes(
        &self,
        request: peer::ChangesRequest,
        ranges: Vec<peer::ChangesRequest>,
    ) -> Result<peer::ChangesResponse, Fault> {
        let _permit = self.router.admission().admit(0)?;
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms).min(DEADLINE_MAX);
        let cursor = cursor_of(&request)?;
        if request.keyspace == SYSTEM_KEYSPACE.0 {
            return Err(Fault::invalid("keyspace", "the system keyspace cannot be watched"));
        }
        let group = self.group(&cursor, deadline).await?;
        let page = self.read_page(&group, cursor, request, ranges, deadline).await;
        page.map(encode_page).map_err(|error| self.to_fault(&group, error))
    }

    async fn read_page(
        &self,
        group: &Arc<Group>,
        cursor: peer::ShardCursor,
        request: peer::ChangesRequest,
        ranges: Vec<peer::ChangesRequest>,
        deadline: Instant,
    ) -> Result<ChangePage, ServeError> {
        let id = KeyspaceId(request.keyspace);
        if self.router.current_map()?.keyspace_by_id(id).is_none() {
            self.router.refresh(deadline).await;
        }
        let map = self.router.current_map()?;
        // The sender retries until this node's map has the keyspace, or its own has lost it.
        let readable_from = map.keyspace_by_id(id).ok_or(GroupError::TooStale)?.readable_from;
        check_ring(&map, group, &[id.0])?;
        if cursor.after < readable_from {
            let logged_from = group.change_log_from().unwrap_or(0);
            let oldest = readable_from.max(logged_from).max(group.threshold(id.0));
            return Err(ServeError::VersionGone { oldest });
        }
        let fixed = self.fixer.subscribe(group);
        let known = group.clock().max(*fixed.borrow());
        if known < request.reach {
            self.fixer.fix(group, Some(request.reach), deadline).await?;
        }
        let query = ChangeQuery {
            keyspace: id.0,
            arc: (cursor.start, cursor.end),
            after: cursor.after,
            after_key: request.after_key,
            start: request.start,
            end: request.end,
            keys_only: request.keys_only,
            with_before: request.with_before,
            fixed: *fixed.borrow(),
            upto: (request.upto != 0).then_some(request.upto),
        };
        let read = move |view: &ReadView| {
            let position_of = |keyspace: u32, key: &[u8]| position(&map, keyspace, key);
            read_filtered_changes(view, &query, &position_of, &filter_of(&ranges))
        };
        let page = group.read_local(0, deadline, read).await?;
        // The cleanup of a deleted keyspace is no change that a watch may see.
        if group.settings_revision(id.0) == REVISION_DELETED {
            return Err(ServeError::StaleRoute(group.descriptor()));
        }
        page.map_err(|error| match serve_error(group, error) {
            ServeError::VersionGone { oldest } => {
                ServeError::VersionGone { oldest: oldest.max(readable_from) }
            }
            error => error,
        })
    }

    /// Returns the cursor's group if this node leads it. Starts its change log if necessary.
    pub(super) async fn group(
        &self,
        cursor: &peer::ShardCursor,
        deadline: Instant,
    ) -> Result<Arc<Group>, Fault> {
        let shard = ShardId(cursor.shard);
        check_cursor(cursor)?;
        let Some(group) = self.router.parts.host.group(shard) else {
            return Err(self.no_replica(shard));
        };
        if !is_serving(&group) {
            return Err(self.to_fault(&group, GroupError::NotLeader { leader: None }.into()));
        }
        if group.change_log_from().is_none() {
            if self.check_enabled().is_err() {
                self.router.refresh(deadline).await;
            }
            let started = self.start_log(&group, deadline).await;
            started.map_err(|error| self.to_fault(&group, error))?;
        }
        Ok(group)
    }

    /// Starts the change log of a data shard.
    pub(super) async fn start_log(
        &self,
        group: &Group,
        deadline: Instant,
    ) -> Result<(), ServeError> {
        self.check_enabled()?;
        match timeout_at(deadline, group.start_change_log()).await {
            // Starting is idempotent, so a retry is safe.
            Ok(Err(GroupError::Unknown(_))) | Err(_) => Err(GroupError::TooStale.into()),
            Ok(started) => Ok(started?),
        }
    }

    /// Converts a local replica's error, adding its leader hint.
    pub(super) fn to_fault(&self, group: &Group, error: ServeError) -> Fault {
        let leader = leader_in(&group.status()).filter(|leader| leader.node != self.router.node());
        let map = self.router.map().current();
        error.into_fault(map.as_deref(), group.shard(), leader)
    }

    fn no_replica(&self, shard: ShardId) -> Fault {
        let map = self.router.map().current();
        let Some(known) = map.as_deref().and_then(|map| map.shard(shard)) else {
            return error::stale_route(map.as_deref(), shard, None);
        };
        let leader = known.leader.filter(|node| *node != self.router.node());
        let leader = leader.map(|node| LeaderHint { node, term: known.leader_term });
        error::not_leader(map.as_deref(), shard, leader).with(metadata::NODE, self.router.node())
    }
}

/// Returns whether a change lies in one of the ranges and after its cursor, or there are none.
fn filter_of(ranges: &[peer::ChangesRequest]) -> impl Fn(u64, &[u8]) -> bool {
    let mut intervals = Intervals::default();
    for (index, range) in ranges.iter().enumerate() {
        intervals.insert(index as u64, range.start.clone(), range.end.clone());
    }
    move |version, key| {
        let mut is_wanted = ranges.is_empty();
        intervals.containing(key, |index| {
            is_wanted |= ranges[index as usize].cursor.is_none_or(|it| it.after < version);
        });
        is_wanted
    }
}

/// Refuses the keyspaces of another ring, of which a replica would report no change.
pub(super) fn check_ring(map: &ShardMap, group: &Group, ids: &[u32]) -> Result<(), ServeError> {
    let Some(ring) = rings::of_group(group) else { return Ok(()) };
    let mut keyspaces = ids.iter().filter_map(|id| map.keyspace_by_id(KeyspaceId(*id)));
    match keyspaces.all(|keyspace| rings::may_serve(ring, keyspace.ring)) {
        true => Ok(()),
        false => Err(ServeError::StaleRoute(group.descriptor())),
    }
}

/// Returns a request's cursor, if it is valid.
pub(super) fn cursor_of(request: &peer::ChangesRequest) -> Result<peer::ShardCursor, Fault> {
    let cursor = request.cursor.unwrap_or_default();
    check_cursor(&cursor).map(|()| cursor)
}

fn check_cursor(cursor: &peer::ShardCursor) -> Result<(), Fault> {
    if ShardId(cursor.shard) == META_SHARD || ring::Arc::new(cursor.start, cursor.end).is_none() {
        return Err(Fault::invalid("cursor", "a cursor needs a data shard and an arc"));
    }
    Ok(())
}

/// Returns the ring position of a key's entity; `None` if the map lacks the keyspace.
pub(super) fn position(map: &ShardMap, keyspace: u32, key: &[u8]) -> Option<u64> {
    Some(map.position_of(map.keyspace_by_id(KeyspaceId(keyspace))?, key).0)
}

/// Converts an error of the change log.
pub(super) fn serve_error(group: &Group, error: ChangesError) -> ServeError {
    match error {
        // A merge with a shard without a log has just ended this one. The retry starts it again.
        ChangesError::NotStarted => GroupError::TooStale.into(),
        ChangesError::Gone { oldest } => ServeError::VersionGone { oldest },
        ChangesError::Moved => ServeError::StaleRoute(group.descriptor()),
        ChangesError::Storage(why) => GroupError::Storage(why).into(),
    }
}

/// Encodes an error for a `FeedResponse` or a `PolledShard`.
pub(super) fn encode_error(fault: &Fault) -> Bytes {
    fault.to_pipeline().encode_to_vec().into()
}

/// Converts a page for the wire.
pub(super) fn encode_page(page: ChangePage) -> peer::ChangesResponse {
    peer::ChangesResponse {
        end: page.end,
        changes: page.changes.into_iter().map(encode_change).collect(),
        upto: page.upto,
        last_key: page.last_key,
        more: page.more,
    }
}

fn encode_change(change: LoggedChange) -> Bytes {
    let change = v1::Change {
        key: change.key,
        version: change.version,
        entry: change.entry.map(response::entry),
        before: change.before.map(response::entry),
        before_left_out: change.before_left_out,
        position: change.position,
    };
    change.encode_to_vec().into()
}
