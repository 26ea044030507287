//! Records and counts the requests that a fake cluster receives.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::queue_request::Kind;
use coracle_proto::{queue_keys, v1};

use super::queue::keyspace_of;
use crate::session::{Consistency, RequestId};
use crate::topology::NodeId;

/// Maximum recorded requests. The oldest are dropped.
const REQUESTS_MAX: usize = 100_000;

/// One attempt of a call, as a node received it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Request {
    /// The receiving node.
    pub node: NodeId,
    /// `get`, `batch_get`, `put`, `delete`, `write`, `commit`, `scan` or `delete_range`, or a
    /// queue's `take`, `extend`, `finish` or `fail`.
    pub method: &'static str,
    /// The keyspace's name.
    pub keyspace: String,
    /// The first key, or the start or prefix of a range.
    pub key: Bytes,
    /// A write's id, the same on every attempt. A stepwise delete-range has none.
    pub request_id: Option<RequestId>,
    /// A write's client watermark: the lowest unanswered sequence number.
    pub lowest_unanswered: u64,
    /// The shard epoch in the client's route; 0 if unset.
    pub shard_epoch: u64,
    /// The version of a historical read or scan; otherwise 0.
    pub at_version: u64,
    /// A read's consistency level, if set.
    pub consistency: Option<Consistency>,
}

/// Request counters since the cluster was created.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Counts {
    /// Requests received by all nodes, retries included.
    pub requests: u64,
    /// Writes among those requests.
    pub writes: u64,
    /// Retried writes answered with their stored result.
    pub duplicates: u64,
    /// Requests forwarded to another node.
    pub forwards: u64,
    /// Requests rejected by fault injection.
    pub refused: u64,
    /// Requests dropped by fault injection.
    pub lost_requests: u64,
    /// Responses dropped by fault injection.
    pub lost_answers: u64,
}

/// Recorded requests and counters.
#[derive(Default)]
pub(super) struct RequestLog {
    requests: VecDeque<Request>,
    pub(super) counts: Counts,
    /// Current and peak requests in flight per node.
    in_flight: BTreeMap<NodeId, (usize, usize)>,
}

impl RequestLog {
    pub(super) fn begin(&mut self, node: NodeId, operation: &Operation) {
        let request = describe(node, operation);
        self.counts.requests += 1;
        self.counts.writes += u64::from(request.request_id.is_some());
        if self.requests.len() == REQUESTS_MAX {
            self.requests.pop_front();
        }
        self.requests.push_back(request);
        let (current, peak) = self.in_flight.entry(node).or_default();
        *current += 1;
        *peak = (*peak).max(*current);
    }

    pub(super) fn end(&mut self, node: NodeId) {
        self.in_flight.entry(node).or_default().0 -= 1;
    }

    pub(super) fn peak_in_flight(&self, node: NodeId) -> usize {
        self.in_flight.get(&node).map_or(0, |(_, peak)| *peak)
    }

    pub(super) fn take(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.requests).into()
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }
}

pub(super) fn describe(node: NodeId, operation: &Operation) -> Request {
    let none = (None, None);
    let queues;
    let (method, keyspace, key, (id, route)) = match operation {
        Operation::Get(get) => ("get", &get.keyspace, get.key.clone(), (None, get.route)),
        Operation::BatchGet(batch) => {
            let first = batch.keys.first().cloned().unwrap_or_default();
            ("batch_get", &batch.keyspace, first, none)
        }
        Operation::Put(put) => ("put", &put.keyspace, put.key.clone(), (put.request_id, put.route)),
        Operation::Delete(delete) => {
            let id = (delete.request_id, delete.route);
            ("delete", &delete.keyspace, delete.key.clone(), id)
        }
        Operation::Write(write) => {
            let first = write.operations.first().map(|first| first.key.clone());
            let id = (write.request_id, write.route);
            ("write", &write.keyspace, first.unwrap_or_default(), id)
        }
        Operation::Commit(commit) if !commit.items.is_empty() => {
            let (home, id) = (&commit.items[0], (commit.request_id, commit.route));
            ("commit", &home.keyspace, first_key(home), id)
        }
        Operation::Scan(scan) => {
            let first = scan.start.clone().max(scan.prefix.clone());
            ("scan", &scan.keyspace, first, none)
        }
        Operation::DeleteRange(range) => {
            let first = range.start.clone().max(range.prefix.clone());
            ("delete_range", &range.keyspace, first, (range.request_id, range.only_shard))
        }
        Operation::Queue(call) => {
            let (method, id) = describe_queue_call(call);
            queues = keyspace_of(call).to_owned();
            (method, &queues, queue_keys::prefix(call.queue()), (id, call.route))
        }
        _ => return Request { node, method: "other", ..Request::of(String::new(), Bytes::new()) },
    };
    let read = match operation {
        Operation::Get(get) => get.read.as_ref(),
        Operation::BatchGet(batch) => batch.read.as_ref(),
        Operation::Scan(scan) => scan.read.as_ref(),
        _ => None,
    };
    Request {
        node,
        method,
        at_version: read.map_or(0, |read| read.at_version),
        consistency: read.and_then(consistency),
        request_id: id.as_ref().map(request_id),
        lowest_unanswered: id.map_or(0, |id| id.lowest_unanswered),
        shard_epoch: route.map_or(0, |route| route.shard_epoch),
        ..Request::of(keyspace.clone(), key)
    }
}

fn describe_queue_call(call: &v1::QueueRequest) -> (&'static str, Option<v1::RequestId>) {
    match &call.kind {
        Some(Kind::Take(take)) => ("take", take.request_id),
        Some(Kind::Extend(extend)) => ("extend", extend.request_id),
        Some(Kind::Finish(finish)) => ("finish", finish.request_id),
        Some(Kind::Fail(fail)) => ("fail", fail.request_id),
        Some(Kind::Wait(_)) | None => ("other", None),
    }
}

/// Returns an item's key, or the first key of its range.
pub(super) fn first_key(item: &v1::CommitItem) -> Bytes {
    match &item.kind {
        Some(v1::commit_item::Kind::Operation(operation)) => operation.key.clone(),
        Some(v1::commit_item::Kind::RangeCheck(range)) => {
            range.start.clone().max(range.prefix.clone())
        }
        None => Bytes::new(),
    }
}

fn request_id(id: &v1::RequestId) -> RequestId {
    RequestId { client: id.client, sequence: id.sequence, birth: id.birth }
}

fn consistency(read: &v1::ReadOptions) -> Option<Consistency> {
    Some(match read.consistency() {
        v1::Consistency::Unspecified => return None,
        v1::Consistency::Linearizable => Consistency::Linearizable,
        v1::Consistency::Session => Consistency::Session,
        v1::Consistency::Bounded => {
            Consistency::Bounded(Duration::from_millis(read.max_staleness_ms))
        }
        v1::Consistency::Any => Consistency::Any,
    })
}

impl Request {
    fn of(keyspace: String, key: Bytes) -> Request {
        Request {
            node: NodeId(0),
            method: "",
            keyspace,
            key,
            request_id: None,
            lowest_unanswered: 0,
            shard_epoch: 0,
            at_version: 0,
            consistency: None,
        }
    }
}
