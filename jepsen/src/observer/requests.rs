//! Records the clients' writes and their answers. Checks that all answers to one request id agree,
//! and says which requests may be delivered again.
//!
//! Every answer other than an error comes from the id's stored result, and only the attempt that
//! stored it is not marked as decided before. Answers are compared without what a retry may lack:
//! log positions, values, the tasks of a take, and the details of a refused commit.
//!
//! A client may rely on a refusal, so a copy of a refused request must have no effect. That is
//! promised only once the shard has a later watermark of the client.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::feed_keys::QUEUES;
use coracle_proto::queue_keys;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Response;
use coracle_proto::v1::{PipelineRequest, Served};
use tokio::time::Instant;

use super::Checked;
use super::results::{Id, Place, Results};

/// Time after which a request's client has stopped waiting: more than its timeout.
const ABANDONED_AFTER: Duration = Duration::from_secs(4);

/// What became of a write, as the nodes have answered.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fate {
    /// It was applied.
    Applied,
    /// A condition failed.
    Failed,
    /// All answers said that it was not applied.
    Refused,
    /// An answer said that its outcome is unknown, or it reached a log and got no answer.
    Unknown,
}

/// The part of an answer that every retry repeats.
#[derive(Debug, PartialEq)]
struct Decision {
    is_applied: bool,
    version: u64,
    /// For each operation: whether its condition failed, and its counter.
    operations: Vec<(bool, i64)>,
}

struct Request {
    id: Id,
    first_attempt: PipelineRequest,
    sent_at: Instant,
    fate: Option<Fate>,
    decision: Option<Decision>,
    /// Whether an answer has come from the attempt that stored the result.
    has_original: bool,
}

#[derive(Default)]
pub(super) struct Requests {
    /// In the order of their first attempts.
    all: Vec<Request>,
    numbers: BTreeMap<Id, usize>,
    /// The answers that have reported an aborted batch.
    pub(super) aborts: u64,
}

impl Requests {
    /// Notes an attempt, and returns the number of its request if that is a write with an id.
    pub(super) fn send(&mut self, attempt: PipelineRequest) -> Option<usize> {
        let id = match attempt.operation.as_ref()? {
            Operation::Put(it) => it.request_id,
            Operation::Delete(it) => it.request_id,
            Operation::Write(it) => it.request_id,
            Operation::Commit(it) => it.request_id,
            Operation::Queue(it) => *it.clone().request_id_mut()?,
            _ => None,
        }?;
        let id = (id.client, id.sequence, id.birth);
        Some(*self.numbers.entry(id).or_insert_with(|| {
            let (sent_at, fate, decision) = (Instant::now(), None, None);
            let first_attempt = attempt;
            self.all.push(Request {
                id,
                first_attempt,
                sent_at,
                fate,
                decision,
                has_original: false,
            });
            self.all.len() - 1
        }))
    }

    /// Notes and checks the answer to an attempt.
    pub(super) fn answer(&mut self, number: usize, response: Response) -> Checked {
        let request = &mut self.all[number];
        let (is_applied, version, results, served) = match response {
            Response::Put(it) => (it.applied, it.version, Vec::new(), it.served),
            Response::Delete(it) => (it.applied, it.version, Vec::new(), it.served),
            Response::Write(it) => (it.applied, it.version, it.results, it.served),
            Response::Commit(it) if it.applied => (true, it.version, it.results, None),
            Response::Commit(it) => (it.applied, it.version, Vec::new(), None),
            // The refusal of a lost lease is not stored, so each attempt finds it out anew.
            Response::Queue(it) => (it.applied, 0, Vec::new(), it.served.filter(|_| it.applied)),
            Response::Error(error) if request.decision.is_none() => {
                let reason = Fault::from_pipeline(&error).reason;
                self.aborts += u64::from(reason == Reason::TransactionAborted);
                let outcome = error.metadata.get(metadata::OUTCOME);
                if outcome.is_some_and(|it| it == Outcome::Unknown.as_str()) {
                    request.fate = Some(Fate::Unknown);
                }
                request.fate.get_or_insert(Fate::Refused);
                return Ok(());
            }
            _ => return Ok(()),
        };
        let operations = results.iter().map(|it| (it.condition_failed, it.counter)).collect();
        let decision = Decision { is_applied, version, operations };
        request.fate = Some(if is_applied { Fate::Applied } else { Fate::Failed });
        let is_original = served.is_some_and(|it: Served| !it.decided_before);
        let is_repeated = is_original && std::mem::replace(&mut request.has_original, true);
        match &request.decision {
            Some(first) if is_repeated || *first != decision => Err((
                "a retry gets the first attempt's result",
                format!("{:?} got {first:?}, then {decision:?} with {served:?}", request.id),
            )),
            _ => {
                request.decision = Some(decision);
                Ok(())
            }
        }
    }

    /// See [`Observer::pick_request`](super::Observer::pick_request).
    pub(super) fn pick(
        &self,
        fate: Fate,
        results: &Results,
        map: &ShardMap,
        pick: impl FnOnce(usize) -> usize,
    ) -> Option<PipelineRequest> {
        let may_repeat = |request: &&Request| match (request.fate, fate) {
            (Some(Fate::Refused), Fate::Refused) => place(&request.first_attempt, map)
                .is_some_and(|place| results.is_given_up(request.id, place)),
            (None, Fate::Unknown) => {
                request.sent_at.elapsed() > ABANDONED_AFTER && results.is_logged(request.id)
            }
            (actual, _) => actual == Some(fate),
        };
        let found: Vec<&Request> = self.all.iter().filter(may_repeat).collect();
        (!found.is_empty()).then(|| found[pick(found.len())].first_attempt.clone())
    }
}

/// Removes a write's route, so that any node accepts it and forwards it to the leader.
pub fn for_any_node(request: &mut PipelineRequest) {
    match &mut request.operation {
        Some(Operation::Put(it)) => it.route = None,
        Some(Operation::Delete(it)) => it.route = None,
        Some(Operation::Write(it)) => it.route = None,
        Some(Operation::Commit(it)) => it.route = None,
        Some(Operation::Queue(it)) => it.route = None,
        _ => {}
    }
}

/// Returns the place of a write to one entity.
fn place(request: &PipelineRequest, map: &ShardMap) -> Option<Place> {
    let (keyspace, key) = match request.operation.as_ref()? {
        Operation::Put(it) => (it.keyspace.as_str(), &it.key),
        Operation::Delete(it) => (it.keyspace.as_str(), &it.key),
        Operation::Write(it) => (it.keyspace.as_str(), &it.operations.first()?.key),
        Operation::Queue(it) => (QUEUES, &queue_keys::prefix(it.queue())),
        _ => return None,
    };
    let keyspace = map.keyspace(keyspace)?;
    Some((keyspace.ring.0, map.position_of(keyspace, key).0))
}
