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
const LANES_AT_A_TIME: usize = 16;

/// A delete-range in progress.
pub(super) struct DeleteCursor {
    asked: NodeId,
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
    place: KeyLocation,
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
    lane: Option<DeleteToken>,
}

impl Model {
    /// Accepts a delete-range on node `asked` without deleting anything yet.
    pub(super) fn begin_delete_range(
        &mut self,
        asked: NodeId,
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
            asked,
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
        let keyspace = self.keyspace(&request.keyspace)?;
        let Some(asked) = delete_range::read(&self.map, keyspace, request)? else {
            return Ok(DeleteToken { rest: None, ..DeleteToken::begin(request, keyspace.id) });
        };
        asked.begun(keyspace, request, |route| self.arc_of_shard(route))
    }

    /// Fixes the delete-range's version on every shard that it may touch, so that later writes get
    /// higher versions.
    fn fix_fence(&mut self, asked: NodeId, token: &DeleteToken) -> Result<u64, Fault> {
        let shards: Vec<ShardId> = match token.lanes.first() {
            Some(lane) => vec![self.map.locate(lane.arc.start()).id],
            None => self.map.shards().iter().map(|shard| shard.id).collect(),
        };
        let mut version = self.now_version();
        for shard in &shards {
            // A multi-shard request reaches the leaders even if forwarding is off.
            let asked = self.leader(*shard).filter(|_| shards.len() > 1).unwrap_or(asked);
            self.leader_from(asked, *shard)?;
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
        deleting: &mut DeleteCursor,
    ) -> Result<v1::DeleteRangeResponse, Fault> {
        if deleting.request.atomic && !deleting.token.is_done() {
            deleting.done = true;
            return self.delete_step(deleting.asked, &deleting.request);
        }
        if deleting.token.version == 0 && !deleting.token.is_done() {
            deleting.token.version = self.fix_fence(deleting.asked, &deleting.token)?;
            let first = deleting.progress(Vec::new());
            // The caller must receive the token before anything is deleted.
            deleting.done = true;
            return Ok(first);
        }
        while deleting.token.lanes.len() < LANES_AT_A_TIME
            && let Some(rest) = deleting.token.rest
        {
            let arc = self.map.locate(Position(rest)).arc;
            deleting.token.open_lane(arc.expect("a shard of the ring has an arc"));
        }
        let (mut steps, mut failed) = (Vec::new(), None);
        for lane in deleting.token.lanes.clone() {
            let at = lane.arc.start();
            let shard = self.map.locate(at).id;
            // A multi-shard request reaches the leaders even if forwarding is off.
            let only = delete_range::arc_of(at) == lane.arc;
            let asked = self.leader(shard).filter(|_| !only).unwrap_or(deleting.asked);
            let token = DeleteToken { lanes: vec![lane], rest: None, ..deleting.token.clone() };
            let request = v1::DeleteRangeRequest {
                resume_token: token.encode(),
                only_shard: None,
                ..deleting.request.clone()
            };
            match self.delete_step(asked, &request) {
                Ok(step) => steps.extend(deleting.take(at, step)?),
                Err(fault) if fault.retry() == Retry::Never => return Err(deleting.failed(fault)),
                Err(fault) => failed = Some(fault),
            }
        }
        match failed.filter(|_| steps.is_empty()) {
            Some(fault) => Err(deleting.failed(fault)),
            None => Ok(deleting.progress(steps)),
        }
    }

    /// Executes an atomic delete-range or a single step received by `asked`.
    pub(super) fn delete_range(
        &mut self,
        asked: NodeId,
        request: &v1::DeleteRangeRequest,
    ) -> Result<Answer, Fault> {
        self.delete_step(asked, request).map(Answer::DeleteRange)
    }

    fn delete_step(
        &mut self,
        asked: NodeId,
        request: &v1::DeleteRangeRequest,
    ) -> Result<v1::DeleteRangeResponse, Fault> {
        let step = self.step_of(request)?;
        let node = self.leader_from(asked, step.place.shard)?;
        let id = request.request_id.as_ref();
        let stored = self.decide(step.place, id, |model, version| model.delete(&step, version))?;
        self.step_answer(&step, node, &stored)
    }

    /// Resolves a request into a step on one shard.
    fn step_of(&self, request: &v1::DeleteRangeRequest) -> Result<DeleteStep, Fault> {
        let keyspace = self.keyspace(&request.keyspace)?;
        let Some(asked) = delete_range::read(&self.map, keyspace, request)? else {
            return Err(Fault::invalid("end", "the range is empty"));
        };
        let lane = asked.lane(request)?;
        let begins = lane.as_ref().map(|token| token.lanes[0].arc.start()).or(asked.position);
        let shard = self.map.locate(begins.expect("an atomic delete has an entity"));
        let route = request.only_shard.filter(|route| route.shard != 0);
        self.check_route(shard, route.as_ref())?;
        let from = lane.as_ref().map_or_else(Bytes::new, |token| token.lanes[0].from.clone());
        let limit = match request.step_keys as usize {
            _ if request.atomic => DELETE_RANGE_KEYS_MAX,
            0 => DELETE_RANGE_STEP_KEYS.min(self.shape.page_entries),
            asked => asked.min(DELETE_RANGE_KEYS_MAX).min(self.shape.page_entries),
        };
        Ok(DeleteStep {
            place: KeyLocation { keyspace: keyspace.id, shard: shard.id },
            start: from.max(asked.start),
            end: asked.end,
            limit,
            atomic: request.atomic,
            arc: shard.arc.filter(|_| asked.position.is_none()),
            fence: lane.as_ref().map_or(u64::MAX, |token| token.version),
            lane,
        })
    }

    /// Deletes a step's keys and returns its result.
    fn delete(&mut self, step: &DeleteStep, version: u64) -> Verdict {
        let keyspace = step.place.keyspace;
        // An atomic delete looks for one extra key to detect that it exceeds the limit.
        let wanted = step.limit + usize::from(step.atomic);
        let keys = self.live(step, version, wanted);
        if step.atomic && keys.len() > step.limit {
            return Verdict::RangeTooLarge;
        }
        let next = match keys.last() {
            Some(last) if !step.atomic && keys.len() == step.limit => next_key(last),
            _ => step.end.clone().unwrap_or_default(),
        };
        let count = keys.len() as u64;
        let marker = KeyVersion { version, value: None, expires_at: 0 };
        self.put_all(keyspace, keys.into_iter().map(|key| (key, marker.clone())));
        let arc = self.map.shard(step.place.shard).and_then(|shard| shard.arc);
        let arc = arc.expect("a shard of the ring has an arc");
        Verdict::RangeDeleted(Deleted { keys: count, next, arc })
    }

    /// Returns up to `wanted` of the step's keys that are live at `version`.
    fn live(&self, step: &DeleteStep, version: u64, wanted: usize) -> Vec<Bytes> {
        if step.end.as_ref().is_some_and(|end| *end <= step.start) {
            return Vec::new();
        }
        let id = step.place.keyspace;
        let keyspace = self.map.keyspace_by_id(id).expect("the keyspace exists");
        let end = match &step.end {
            Some(end) => (id, end.clone()),
            None => (KeyspaceId(id.0 + 1), Bytes::new()),
        };
        let start = Bound::Included((id, step.start.clone()));
        let keys = self.keys.range((start, Bound::Excluded(end))).map(|((_, key), _)| key);
        let is_there = |key: &&Bytes| {
            let held = self.lookup(id, key, version);
            held.is_some_and(|held| held.version <= step.fence && !held.is_absent_at(version))
        };
        let is_owned = |key: &&Bytes| {
            step.arc.is_none_or(|arc| arc.contains(self.map.position_of(keyspace, key)))
        };
        keys.filter(is_there).filter(is_owned).take(wanted).cloned().collect()
    }

    fn step_answer(
        &self,
        step: &DeleteStep,
        node: NodeId,
        stored: &StoredResult,
    ) -> Result<v1::DeleteRangeResponse, Fault> {
        let deleted = match &stored.verdict {
            Verdict::RangeDeleted(deleted) => deleted,
            Verdict::RangeTooLarge => return Err(too_large(step.place.shard)),
            _ => return Err(reused_id_fault()),
        };
        let mut left = step.lane.clone();
        if let Some(token) = &mut left {
            let next = &deleted.next;
            let is_over = next.is_empty() || step.end.as_ref().is_some_and(|end| next >= end);
            let begun = token.lanes[0].arc.start().0;
            if !token.settle(begun, deleted.arc, (!is_over).then(|| next.clone())) {
                let message = "a step covered a different arc than requested";
                return Err(Fault::new(Reason::Internal, message));
            }
        }
        let served = Some(self.served(step.place, stored.step, node));
        Ok(v1::DeleteRangeResponse {
            deleted: deleted.keys,
            done: left.as_ref().is_none_or(DeleteToken::is_done),
            resume_token: left.map_or_else(Bytes::new, |left| left.encode()),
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
    /// Advances a lane past a completed step.
    fn take(
        &mut self,
        at: Position,
        step: v1::DeleteRangeResponse,
    ) -> Result<Option<v1::Served>, Fault> {
        let left = DeleteToken::decode(&step.resume_token)?;
        self.deleted += step.deleted;
        (self.version, self.served) = (step.version, step.served);
        self.may_have_deleted = true;
        self.token.replace(at.0, left.lanes);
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
    pub(super) fn failed(&self, fault: Fault) -> Fault {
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
