//! Serves the calls of a queue on its shard's leader. `coracle_proto::queue` decides what they write.
//!
//! Each call reads, and then proposes conditional moves with a *note*. If a rival was faster,
//! nothing is stored and the call begins again. Otherwise the note
//! becomes the result of the request id. That of a `take` names its tasks, so a retry finds them again.
//!
//! Only speed and order depend on the leader's memory. `line` keeps a queue's first keys (`head`)
//! and its waiting workers (`waiters`). `entry` runs on the node that a call has entered.

mod head;
mod waiters;
mod line;
mod take;
mod entry;

use coracle_proto::v1::pipeline_request;
use coracle_proto::v1::pipeline_response::Result as Answer;
use std::sync::Arc;

use bytes::Bytes;
use coracle_proto::feed_keys::{self, QUEUES};
use coracle_proto::queue::{Receipt, Settlement, Terms};
use coracle_proto::queue_keys::{self, NAME_MAX, QueueKey};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, ShardMap};
use coracle_proto::v1::queue_request::Kind;
use coracle_proto::{formats, v1};
use coracle_raft::apply::{Outcome, Reply};
use coracle_raft::clock::HybridTime;
use coracle_raft::command::{Change, Entity, Operation, RequestId, Write};
use coracle_raft::group::Group;
use coracle_raft::state_machine::ReadView;
use coracle_raft::types::Position;
use tokio::time::Instant;

use crate::call::context::Origin;
use crate::call::error::{ServeError, mismatched};
use crate::call::fields::queue_keyspace;
pub use crate::call::fields::queue_keyspace_name as keyspace_name;
use crate::call::growth::Growth;
use crate::call::request_ids::required_id;
use crate::call::response;
use crate::call::trace::RequestTrace;
use crate::get::Gets;
use crate::route::Router;
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::Place;
use crate::write::operations::operation_of;
pub use entry::wait_within;
use line::Lines;

/// A node's queues: those that it leads, and the waits of the workers that have called it.
pub struct Queues {
    router: Arc<Router>,
    gets: Arc<Gets>,
    lines: Arc<Lines>,
}

/// A validated call.
pub(crate) struct QueueCall {
    queue: String,
    entity: Entity,
    action: Action,
}

enum Action {
    /// With `may_repeat`, the caller takes again under this id if no task is due.
    Take {
        id: RequestId,
        terms: Terms,
        may_repeat: bool,
    },
    Settle {
        id: RequestId,
        receipt: Receipt,
        how: Settlement,
    },
    Wait {
        wait_ms: u64,
        take_id: Option<RequestId>,
    },
}

/// One attempt at a call, on the leader.
struct Attempt<'a> {
    router: &'a Arc<Router>,
    lines: &'a Arc<Lines>,
    map: &'a ShardMap,
    group: &'a Group,
    queue: &'a str,
    entity: Entity,
    /// The epoch in the caller's route; 0 if none.
    epoch: u64,
    deadline: Instant,
    trace: &'a mut RequestTrace,
}

/// A write that was applied, now or by an earlier attempt.
struct Noted {
    version: u64,
    note: Bytes,
    served: v1::Served,
}

/// Validates a call and finds its shard.
fn resolve(
    map: &ShardMap,
    request: &v1::QueueRequest,
    origin: Origin,
) -> Result<(Place, QueueCall), Fault> {
    let keyspace = open_keyspace(map, queue_keyspace(request), origin)?;
    check_keyspace(map, keyspace)?;
    let checked_id = |id: &Option<v1::RequestId>| {
        let id = required_id(id.as_ref())?;
        keyspace.check_request_id(id.created_ms).map(|()| id)
    };
    let action = match &request.kind {
        Some(Kind::Take(take)) => {
            let (id, may_repeat) = (checked_id(&take.request_id)?, take.wait_ms > 0);
            Action::Take { id, terms: Terms::of(take)?, may_repeat }
        }
        Some(
            Kind::Extend(v1::ExtendRequest { request_id, .. })
            | Kind::Finish(v1::FinishRequest { request_id, .. })
            | Kind::Fail(v1::FailRequest { request_id, .. }),
        ) => {
            let (receipt, how) = request.settlement().expect("these kinds settle a task");
            if let Settlement::Release(_) = how {
                formats::require(map.active_version(), formats::TASK_RELEASE, "a task's release")?;
            }
            Action::Settle { id: checked_id(request_id)?, receipt: Receipt::decode(receipt)?, how }
        }
        Some(Kind::Wait(wait)) => {
            let take_id = wait.take_id.map(|id| required_id(Some(&id))).transpose()?;
            Action::Wait { wait_ms: wait.wait_ms, take_id }
        }
        None => {
            let message = "the queue call is missing or unknown to this version";
            return Err(Fault::new(Reason::Unsupported, message));
        }
    };
    let queue = request.queue().to_owned();
    queue_keys::check_name("queue", &queue, NAME_MAX)?;
    let (prefix, some_key) = (queue_keys::prefix(&queue), QueueKey::Dead(0).encode(&queue));
    if keyspace.rule.entity(&some_key) != prefix {
        let message = format!(
            "keyspace {:?} has another entity rule than the delimiter \"/\": move its keys \
             elsewhere, delete it, and run `coracle queue create`",
            keyspace.name
        );
        return Err(Fault::new(Reason::CrossEntity, message));
    }
    let entity = Entity { keyspace: keyspace.id.0, position: map.position_of(keyspace, &prefix).0 };
    let place = Place::of_entity(map.ring(keyspace.ring), entity, request.route);
    Ok((place, QueueCall { queue, entity, action }))
}

/// Checks that a keyspace holds the queues of its ring.
pub fn check_keyspace(map: &ShardMap, keyspace: &Keyspace) -> Result<(), Fault> {
    if map.is_queues(keyspace) {
        return Ok(());
    }
    let queues = feed_keys::name_in(QUEUES, map.ring(keyspace.ring).name());
    let message = format!("keyspace {} holds no queues: name the keyspace {queues}", keyspace.name);
    Err(Fault::invalid("keyspace", message))
}

impl Queues {
    pub(crate) fn new(router: Arc<Router>, gets: Arc<Gets>) -> Queues {
        Queues { router, gets, lines: Arc::default() }
    }
}

impl Feature for Queues {
    type Work = QueueCall;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &pipeline_request::Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let pipeline_request::Operation::Queue(call) = operation else { return Err(mismatched()) };
        resolve(map, call, origin)
    }

    async fn serve(&self, at: Replica<'_>, call: QueueCall) -> Result<Answer, Fault> {
        let mut attempt = Attempt {
            router: &self.router,
            lines: &self.lines,
            map: &at.map,
            group: &at.group,
            queue: &call.queue,
            entity: call.entity,
            epoch: at.place.epoch,
            deadline: at.ctx.deadline,
            trace: at.trace,
        };
        let served = match call.action {
            Action::Take { id, terms, may_repeat } => attempt.take(id, terms, may_repeat).await,
            Action::Settle { id, receipt, how } => attempt.settle(id, receipt, how).await,
            Action::Wait { wait_ms, take_id } => attempt.wait(wait_ms, take_id).await,
        };
        served.map(Answer::Queue).map_err(|error| at.fault(error))
    }
}

/// Returns the time by which a group's tasks are due.
fn queue_time_ms(router: &Router, group: &Group) -> u64 {
    router.now_ms().max(HybridTime(group.clock()).ms())
}

impl Attempt<'_> {
    /// Extends, finishes or fails a task.
    async fn settle(
        &mut self,
        id: RequestId,
        receipt: Receipt,
        how: Settlement,
    ) -> Result<v1::QueueResponse, ServeError> {
        loop {
            let queue = self.queue.to_owned();
            let task = self.read(move |get| receipt.find(&queue, get)).await?;
            let operations = match &task {
                Some(task) => receipt.settle(task, &how, self.now_ms()?),
                None => vec![receipt.check(self.queue)],
            };
            match self.write(id, &operations, Bytes::new()).await? {
                Some(Noted { note, .. }) if !note.is_empty() => {
                    return Err(response::reused_id().into());
                }
                Some(Noted { served, .. }) => {
                    return Ok(v1::QueueResponse { served: Some(served), ..self.response(true) });
                }
                None if task.is_none() => return Ok(self.response(false)),
                // A late extension may have moved it.
                None => {}
            }
        }
    }

    /// Reads live keys of the queue from one state, which includes every acknowledged move.
    async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(Get<'_>) -> Result<T, ServeError> + Send + 'static,
    ) -> Result<T, ServeError> {
        let Entity { keyspace, position } = self.entity;
        let read_fn = move |view: &ReadView| {
            if !view.descriptor.as_ref().is_some_and(|it| it.owns(keyspace, position)) {
                return Err(ServeError::StaleRoute(view.descriptor.clone()));
            }
            let found = read(&|key| {
                let stored = view.reader.get_recent(keyspace, key, view.clock)?;
                Ok(stored.filter(|it| !it.is_absent_at(view.clock)).map(response::entry))
            })?;
            view.is_complete(keyspace).then_some(found).ok_or(ServeError::CompactionRace)
        };
        self.group.read_cached_first(self.deadline, read_fn).await?
    }

    /// Applies operations with a note. Returns `None` if a condition has failed.
    async fn write(
        &mut self,
        id: RequestId,
        operations: &[v1::Operation],
        note: Bytes,
    ) -> Result<Option<Noted>, ServeError> {
        let (router, map, group) = (self.router, self.map, self.group);
        let converted = operations.iter().map(operation_of);
        let write = self.noted_write(id, converted.collect::<Result<_, _>>()?, note);
        // No call adds a lasting key, so workers can empty a full disk.
        let puts = write.operations.iter().any(|it| matches!(it.change, Change::Put { .. }));
        let (shard, keyspace) = (group.shard(), KeyspaceId(write.keyspace));
        let growth = if puts { Growth::Rewrites } else { Growth::Deletes };
        router.check_writable(map, group, keyspace, growth)?;
        router.sample_writes(shard, keyspace, std::slice::from_ref(&write), Instant::now());
        let reply = router.write(group, shard, write, self.deadline, self.trace).await?;
        self.noted(reply)
    }

    /// Like [`Attempt::write`], under an id of this node. Returns whether it was applied.
    async fn write_aside(&mut self, operations: &[v1::Operation]) -> Result<bool, ServeError> {
        let issued = self.router.parts.ids.issue(self.group.shard());
        Ok(self.write(required_id(Some(&issued.id))?, operations, Bytes::new()).await?.is_some())
    }

    /// Returns the result of an earlier attempt with this id. `None` proves nothing.
    async fn earlier_result(&self, id: RequestId) -> Result<Option<Noted>, ServeError> {
        let probe = self.noted_write(id, Vec::new(), Bytes::new());
        let written = self.group.earlier_result(&probe, self.deadline).await?;
        written.map_or(Ok(None), |written| self.noted(written.reply))
    }

    fn noted(&self, reply: Reply) -> Result<Option<Noted>, ServeError> {
        let served = self.router.served(self.group, Position::default(), true);
        let served = response::served_at(&reply, served);
        match reply.outcome {
            Outcome::Noted { version, note } => Ok(Some(Noted { version, note, served })),
            Outcome::ConditionFailed { .. } if !reply.duplicate => Ok(None),
            rejected => Err(response::rejection(rejected, self.map, served).into()),
        }
    }

    fn noted_write(&self, id: RequestId, mut operations: Vec<Operation>, note: Bytes) -> Write {
        let (key, change) = (queue_keys::prefix(self.queue), Change::Note(note));
        operations.push(Operation { key, condition: None, change });
        let Entity { keyspace, position } = self.entity;
        Write { id, keyspace, position, epoch: self.epoch, operations }
    }

    /// Returns the time, unless this node's clock is wrong or the deadline has passed.
    fn now_ms(&self) -> Result<u64, ServeError> {
        self.router.parts.clock.check()?;
        if Instant::now() >= self.deadline {
            return Err(crate::call::error::expired().into());
        }
        Ok(queue_time_ms(self.router, self.group))
    }

    /// Returns a response without tasks, at the applied position.
    fn response(&self, applied: bool) -> v1::QueueResponse {
        let at = self.group.brief_status().applied.unwrap_or_default();
        let served = Some(self.router.served(self.group, at, self.group.leads()));
        v1::QueueResponse { tasks: Vec::new(), applied, served }
    }
}

/// A read of a live key.
type Get<'a> = &'a dyn Fn(&Bytes) -> Result<Option<v1::Entry>, ServeError>;
