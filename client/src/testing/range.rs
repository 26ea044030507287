//! Implements delete-ranges for the fake cluster: exactly-once steps on one shard, and rounds of
//! steps for a stream. Uses the server's tokens and applies its rules in the same order.

use std::ops::Bound;

use bytes::Bytes;
use coracle_proto::delete_range;
use coracle_proto::limits::{DELETE_RANGE_KEYS_MAX, DELETE_RANGE_STEP_KEYS};
use coracle_proto::reason::{Fault, Outcome, Reason, Retry, metadata};
use coracle_proto::ring::{Arc, Position};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::token::DeleteToken;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;

use super::group::{Deleted, StoredResult, Verdict, reused_id_fault};
use super::model::{KeyLocation, KeyVersion, Model};
use crate::topology::{NodeId, ShardId};

/// Arcs that a delete-range processes concurrently, as on servers.
const ACTIVE_ARCS_MAX: usize = 16;

/// A delete-range in progress.
pub(super) struct DeleteCursor {
    receiver: NodeId,
    /// The request without its token.
    request: v1::DeleteRangeRequest,
    token: DeleteToken,
    deleted: u64,
    version: u64,
    served: Option<v1::Served>,
    may_have_deleted: bool,
    pub(super) done: bool,
}

/// One step on one shard.
struct DeleteStep {
    location: KeyLocation,
    /// Start of the remaining range.
    start: Bytes,
    end: Option<Bytes>,
    limit: usize,
    atomic: bool,
    /// Keys with a newer version than this survive.
    fence: u64,
    /// The shard's arc, which filters the keys of a multi-entity range.
    arc: Option<Arc>,
    /// `None` for an atomic delete.
    open_arc: Option<DeleteToken>,
}

impl Model {
    /// Accepts a delete-range on node `asked` without deleting anything yet.
    pub(super) fn begin_delete_range(
        &mut self,
        receiver: NodeId,
        request: v1::DeleteRangeRequest,
    ) -> Result<DeleteCursor, Fault> {
        self.check_initialized()?;
        if !request.atomic && request.request_id.is_some() {
            let message =
                "a non-atomic delete-range assigns a request id to each step: omit request_id";
            return Err(Fault::invalid("request_id", message));
        }
        let token = self.initial_token(&request)?;
        Ok(DeleteCursor {
            receiver,
            request: v1::DeleteRangeRequest { resume_token: Bytes::new(), ..request },
            token,
            deleted: 0,
            version: 0,
            served: None,
            may_have_deleted: false,
            done: false,
        })
    }

    /// Returns the request's token, or an initial one.
    fn initial_token(&self, request: &v1::DeleteRangeRequest) -> Result<DeleteToken, Fault> {
        let keyspace = self.requested_keyspace(&request.keyspace)?;
        let Some(requested) = delete_range::read(&self.map, keyspace, request)? else {
            return Ok(DeleteToken { rest: None, ..DeleteToken::begin(request, keyspace.id) });
        };
        requested.begun(keyspace, request, |route| self.arc_of_shard(route))
    }

    /// Fixes the delete-range's version on every shard that it may touch, so that later writes get
    /// higher versions.
    fn fix_fence(&mut self, cursor: &DeleteCursor) -> Result<u64, Fault> {
        let (receiver, ring) = (cursor.receiver, self.requested_ring(&cursor.request.keyspace)?);
        let shards: Vec<ShardId> = match cursor.token.open_arcs.first() {
            Some(open_arc) => vec![ring.locate(open_arc.arc.start()).id],
            None => ring.shards().iter().map(|shard| shard.id).collect(),
        };
        let mut version = self.now_version();
        for shard in &shards {
            // A multi-shard request reaches the leaders even if forwarding is off.
            let receiver = self.leader(*shard).filter(|_| shards.len() > 1).unwrap_or(receiver);
            self.reach_leader(receiver, *shard)?;
            version = version.max(self.groups[shard].clock);
        }
        for shard in &shards {
            let group = self.groups.get_mut(shard).expect("the shard is in the map");
            group.clock = group.clock.max(version);
        }
        Ok(version)
    }

    /// Runs one step on each active arc and returns the progress.
    pub(super) fn next_progress(
        &mut self,
        cursor: &mut DeleteCursor,
    ) -> Result<v1::DeleteRangeResponse, Fault> {
        if cursor.request.atomic && !cursor.token.is_done() {
            cursor.done = true;
            return self.delete_step(cursor.receiver, &cursor.request);
        }
        if cursor.token.version == 0 && !cursor.token.is_done() {
            cursor.token.version = self.fix_fence(cursor)?;
            let first = cursor.progress(Vec::new());
            // The caller must receive the token before anything is deleted.
            cursor.done = true;
            return Ok(first);
        }
        while cursor.token.open_arcs.len() < ACTIVE_ARCS_MAX
            && let Some(rest) = cursor.token.rest
        {
            let arc = self.requested_ring(&cursor.request.keyspace)?.locate(Position(rest)).arc;
            cursor.token.open_next_arc(arc.expect("a shard of the ring has an arc"));
        }
        let (mut steps, mut failed) = (Vec::new(), None);
        for open_arc in cursor.token.open_arcs.clone() {
            let at = open_arc.arc.start();
            let shard = self.requested_ring(&cursor.request.keyspace)?.locate(at).id;
            // A multi-shard request reaches the leaders even if forwarding is off.
            let is_one_entity = delete_range::arc_of(at) == open_arc.arc;
            let receiver = self.leader(shard).filter(|_| !is_one_entity).unwrap_or(cursor.receiver);
            let token =
                DeleteToken { open_arcs: vec![open_arc], rest: None, ..cursor.token.clone() };
            let request = v1::DeleteRangeRequest {
                resume_token: token.encode(),
                only_shard: None,
                ..cursor.request.clone()
            };
            match self.delete_step(receiver, &request) {
                Ok(step) => steps.extend(cursor.advance_open_arc(at, step)?),
                Err(fault) if fault.retry() == Retry::Never => {
                    return Err(cursor.with_outcome(fault));
                }
                Err(fault) => failed = Some(fault),
            }
        }
        match failed.filter(|_| steps.is_empty()) {
            Some(fault) => Err(cursor.with_outcome(fault)),
            None => Ok(cursor.progress(steps)),
        }
    }

    /// Executes an atomic delete-range or a single step received by `asked`.
    pub(super) fn delete_range(
        &mut self,
        receiver: NodeId,
        request: &v1::DeleteRangeRequest,
    ) -> Result<Answer, Fault> {
        self.delete_step(receiver, request).map(Answer::DeleteRange)
    }

    fn delete_step(
        &mut self,
        receiver: NodeId,
        request: &v1::DeleteRangeRequest,
    ) -> Result<v1::DeleteRangeResponse, Fault> {
        let step = self.resolve_step(request)?;
        let node = self.reach_leader(receiver, step.location.shard)?;
        let id = request.request_id.as_ref();
        let stored =
            self.apply_once(step.location, id, |model, version| model.delete(&step, version))?;
        self.step_response(&step, node, &stored)
    }

    /// Resolves a request into a step on one shard.
    fn resolve_step(&self, request: &v1::DeleteRangeRequest) -> Result<DeleteStep, Fault> {
        let keyspace = self.requested_keyspace(&request.keyspace)?;
        let Some(requested) = delete_range::read(&self.map, keyspace, request)? else {
            return Err(Fault::invalid("end", "the range is empty"));
        };
        let open_arc = requested.open_arc(request)?;
        let position =
            open_arc.as_ref().map(|token| token.open_arcs[0].arc.start()).or(requested.position);
        let shard =
            self.map.ring(keyspace.ring).locate(position.expect("an atomic delete has an entity"));
        let route = request.only_shard.filter(|route| route.shard != 0);
        self.check_route(shard, route.as_ref())?;
        let from =
            open_arc.as_ref().map_or_else(Bytes::new, |token| token.open_arcs[0].from.clone());
        let limit = match request.step_keys as usize {
            _ if request.atomic => DELETE_RANGE_KEYS_MAX,
            0 => DELETE_RANGE_STEP_KEYS.min(self.shape.page_entries),
            requested => requested.min(DELETE_RANGE_KEYS_MAX).min(self.shape.page_entries),
        };
        Ok(DeleteStep {
            location: KeyLocation { keyspace: keyspace.id, shard: shard.id },
            start: from.max(requested.start),
            end: requested.end,
            limit,
            atomic: request.atomic,
            arc: shard.arc.filter(|_| requested.position.is_none()),
            fence: open_arc.as_ref().map_or(u64::MAX, |token| token.version),
            open_arc,
        })
    }

    /// Deletes a step's keys and returns its result.
    fn delete(&mut self, step: &DeleteStep, version: u64) -> Verdict {
        let keyspace = step.location.keyspace;
        // An atomic delete looks for one extra key to detect that it exceeds the limit.
        let keys_max = step.limit + usize::from(step.atomic);
        let keys = self.live_keys(step, version, keys_max);
        if step.atomic && keys.len() > step.limit {
            return Verdict::RangeTooLarge;
        }
        let resume_key = match keys.last() {
            Some(last) if !step.atomic && keys.len() == step.limit => next_key(last),
            _ => step.end.clone().unwrap_or_default(),
        };
        let count = keys.len() as u64;
        let tombstone = KeyVersion { version, value: None, expires_at: 0 };
        self.put_all(keyspace, keys.into_iter().map(|key| (key, tombstone.clone())));
        let arc = self.map.shard(step.location.shard).and_then(|shard| shard.arc);
        let arc = arc.expect("a shard of the ring has an arc");
        Verdict::RangeDeleted(Deleted { keys: count, resume_key, arc })
    }

    /// Returns up to `keys_max` of the step's keys that are live at `version`.
    fn live_keys(&self, step: &DeleteStep, version: u64, keys_max: usize) -> Vec<Bytes> {
        if step.end.as_ref().is_some_and(|end| *end <= step.start) {
            return Vec::new();
        }
        let id = step.location.keyspace;
        let keyspace = self.map.keyspace_by_id(id).expect("the keyspace exists");
        let end = match &step.end {
            Some(end) => (id, end.clone()),
            None => (KeyspaceId(id.0 + 1), Bytes::new()),
        };
        let start = Bound::Included((id, step.start.clone()));
        let keys = self.keys.range((start, Bound::Excluded(end))).map(|((_, key), _)| key);
        let is_live = |key: &&Bytes| {
            let stored = self.lookup(id, key, version);
            stored
                .is_some_and(|stored| stored.version <= step.fence && !stored.is_absent_at(version))
        };
        let is_owned = |key: &&Bytes| {
            step.arc.is_none_or(|arc| arc.contains(self.map.position_of(keyspace, key)))
        };
        keys.filter(is_live).filter(is_owned).take(keys_max).cloned().collect()
    }

    fn step_response(
        &self,
        step: &DeleteStep,
        node: NodeId,
        stored: &StoredResult,
    ) -> Result<v1::DeleteRangeResponse, Fault> {
        let deleted = match &stored.verdict {
            Verdict::RangeDeleted(deleted) => deleted,
            Verdict::RangeTooLarge => return Err(too_large(step.location.shard)),
            _ => return Err(reused_id_fault()),
        };
        let mut remaining = step.open_arc.clone();
        if let Some(token) = &mut remaining {
            let resume_key = &deleted.resume_key;
            let is_done =
                resume_key.is_empty() || step.end.as_ref().is_some_and(|end| resume_key >= end);
            let open_arc_start = token.open_arcs[0].arc.start().0;
            if !token.settle(open_arc_start, deleted.arc, (!is_done).then(|| resume_key.clone())) {
                let message = "a step covered a different arc than requested";
                return Err(Fault::new(Reason::Internal, message));
            }
        }
        let served = Some(self.served(step.location, stored.position, node));
        Ok(v1::DeleteRangeResponse {
            deleted: deleted.keys,
            done: remaining.as_ref().is_none_or(DeleteToken::is_done),
            resume_token: remaining.map_or_else(Bytes::new, |remaining| remaining.encode()),
            version: stored.version,
            served,
            steps: served.into_iter().collect(),
        })
    }

    /// Validates a route and returns its shard's arc.
    fn arc_of_shard(&self, route: v1::Route) -> Result<Arc, Fault> {
        let shard = self.map.shard(ShardId(route.shard));
        let shard = shard.and_then(|shard| Some((shard, shard.arc?)));
        let Some((shard, arc)) = shard else {
            let message = "the route names a shard that holds no keys";
            return Err(Fault::new(Reason::StaleRoute, message));
        };
        self.check_route(shard, Some(&route))?;
        Ok(arc)
    }
}

impl DeleteCursor {
    /// Advances an open arc past a completed step.
    fn advance_open_arc(
        &mut self,
        at: Position,
        step: v1::DeleteRangeResponse,
    ) -> Result<Option<v1::Served>, Fault> {
        let remaining = DeleteToken::decode(&step.resume_token)?;
        self.deleted += step.deleted;
        (self.version, self.served) = (step.version, step.served);
        self.may_have_deleted = true;
        self.token.replace(at.0, remaining.open_arcs);
        Ok(step.served)
    }

    fn progress(&mut self, steps: Vec<v1::Served>) -> v1::DeleteRangeResponse {
        self.done = self.token.is_done();
        // An empty range has no fixed version.
        let has_token = self.token.version > 0;
        v1::DeleteRangeResponse {
            deleted: self.deleted,
            resume_token: if has_token { self.token.encode() } else { Bytes::new() },
            done: self.done,
            version: self.version,
            served: self.served,
            steps,
        }
    }

    /// Marks the error's outcome as unknown if a step has already run.
    pub(super) fn with_outcome(&self, fault: Fault) -> Fault {
        match self.may_have_deleted {
            true => fault.with_outcome(Outcome::Unknown),
            false => fault,
        }
    }
}

fn too_large(shard: ShardId) -> Fault {
    let limit = DELETE_RANGE_KEYS_MAX;
    let message = format!(
        "the range has more than {limit} keys (DELETE_RANGE_KEYS_MAX): delete it in steps, \
         without atomic"
    );
    Fault::new(Reason::TooLarge, message)
        .with(metadata::LIMIT, "DELETE_RANGE_KEYS_MAX")
        .with(metadata::MAX, limit)
        .with(metadata::SHARD, shard)
}

/// Returns the smallest key greater than `key`.
fn next_key(key: &Bytes) -> Bytes {
    [key, &b"\0"[..]].concat().into()
}
