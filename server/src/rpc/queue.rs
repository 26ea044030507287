//! Implements the gRPC queue service. A push is a put, and a take that may wait alternates between
//! takes and waits. [`coracle_server_request::queue`] serves those on the queue's leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::queue::KnownQueues;
use coracle_proto::queue_keys::{self, NAME_MAX, QueueKey};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::queue_request::Kind;
use coracle_proto::v1::queue_service_server::QueueService;
use coracle_proto::{queue, v1};
use coracle_server_request::call::Call;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::call::error::mismatched;
use coracle_server_request::entry::Door;
use coracle_server_request::queue::{check_keyspace, keyspace_name, wait_within};
use coracle_server_security::access::Caller;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::close_signal::CloseSignal;
use super::kv_metrics::KvMetrics;
use super::listener::context_of;

/// Longest time after a wait's end for which its answer is awaited.
const SLACK: Duration = Duration::from_secs(2);

/// The queue service of a node.
#[derive(Clone)]
pub struct QueueApi {
    door: Door,
    metrics: Arc<KvMetrics>,
    known: Arc<Mutex<KnownQueues>>,
}

/// What a call needs apart from its message.
struct QueueCall<'a> {
    service: &'a QueueApi,
    caller: Caller,
    ctx: RequestContext,
    closing: CancellationToken,
}

impl QueueApi {
    /// Creates the service. It needs the same wrappers and message sizes as
    /// [`Kv`](crate::rpc::kv::Kv).
    pub fn new(door: Door) -> QueueApi {
        QueueApi {
            metrics: Arc::new(KvMetrics::new(door.router().metrics())),
            door,
            known: Arc::default(),
        }
    }

    fn open<T>(&self, request: Request<T>) -> Result<(QueueCall<'_>, T), Fault> {
        let ctx = context_of(&request)?;
        let closing = CloseSignal::of(&request, self.door.router().admission().shutdown());
        let (caller, ctx) =
            (Caller::of(&request)?.clone(), RequestContext { may_wait: true, ..ctx });
        Ok((QueueCall { service: self, caller, ctx, closing }, request.into_inner()))
    }

    async fn settle<T>(
        &self,
        request: Request<T>,
        kind: fn(T) -> Kind,
    ) -> Result<Response<v1::LeaseResponse>, Status> {
        let (call, request) = self.open(request)?;
        let v1::QueueResponse { applied, served, .. } = call.write(kind(request)).await?;
        Ok(Response::new(v1::LeaseResponse { applied, served }))
    }
}

#[tonic::async_trait]
impl QueueService for QueueApi {
    async fn push(
        &self,
        request: Request<v1::PushRequest>,
    ) -> Result<Response<v1::PushResponse>, Status> {
        let (call, push) = self.open(request)?;
        queue_keys::check_name("queue", &push.queue, NAME_MAX)?;
        queue_keys::check_body(&push.body)?;
        call.check_queues(&push.keyspace).await?;
        let (now_ms, id) = self.door.features().queues.stamp_push(push.request_id)?;
        let put = v1::PutRequest {
            keyspace: keyspace_name(&push.keyspace).to_owned(),
            key: QueueKey::Due(queue::after(now_ms, push.delay_ms), id).encode(&push.queue),
            value: queue::new_record(push.body, now_ms),
            request_id: push.request_id,
            ..Default::default()
        };
        if !self.known.lock().has(&put.keyspace, &push.queue, now_ms) {
            Box::pin(call.require_queue(&put.keyspace, &push.queue, &put.key)).await?;
        }
        let Answer::Put(v1::PutResponse { served, .. }) = call.serve(Operation::Put(put)).await?
        else {
            return Err(mismatched().into());
        };
        Ok(Response::new(v1::PushResponse { id: format!("{id:032x}"), served }))
    }

    async fn take(
        &self,
        request: Request<v1::TakeRequest>,
    ) -> Result<Response<v1::TakeResponse>, Status> {
        let (call, take) = self.open(request)?;
        let mut until = Instant::now() + wait_within(take.wait_ms, &call.ctx);
        let mut refusal: Option<Fault> = None;
        loop {
            let (is_last, take_id) = (Instant::now() >= until, take.request_id);
            let wait_ms = if is_last { 0 } else { take.wait_ms };
            let v1::QueueResponse { tasks, applied, served } =
                call.write(Kind::Take(v1::TakeRequest { wait_ms, ..take.clone() })).await?;
            if let Some(fault) = refusal.filter(|_| tasks.is_empty()) {
                return Err(Status::from(fault));
            } else if is_last || !tasks.is_empty() || applied {
                return Ok(Response::new(v1::TakeResponse { tasks, served }));
            }
            let wait_ms = until.saturating_duration_since(Instant::now()).as_millis() as u64;
            let (keyspace, queue) = (take.keyspace.clone(), take.queue.clone());
            let wait = v1::WaitRequest { keyspace, queue, wait_ms, take_id };
            // Only the last take proves that no earlier attempt has tasks, also after an error.
            let waited = call.wait(wait).await;
            if !waited.as_ref().is_ok_and(|it| it.applied && !is_decided(it)) {
                until = Instant::now();
            }
            refusal = waited.err();
        }
    }

    async fn extend(
        &self,
        request: Request<v1::ExtendRequest>,
    ) -> Result<Response<v1::LeaseResponse>, Status> {
        self.settle(request, Kind::Extend).await
    }

    async fn finish(
        &self,
        request: Request<v1::FinishRequest>,
    ) -> Result<Response<v1::LeaseResponse>, Status> {
        self.settle(request, Kind::Finish).await
    }

    async fn fail(
        &self,
        request: Request<v1::FailRequest>,
    ) -> Result<Response<v1::LeaseResponse>, Status> {
        self.settle(request, Kind::Fail).await
    }

    async fn wait(
        &self,
        request: Request<v1::WaitRequest>,
    ) -> Result<Response<v1::WaitResponse>, Status> {
        let (call, wait) = self.open(request)?;
        let wait_ms = wait_within(wait.wait_ms, &call.ctx).as_millis() as u64;
        let waited = call.wait(v1::WaitRequest { wait_ms, ..wait }).await?;
        Ok(Response::new(v1::WaitResponse { is_due: waited.applied }))
    }
}

impl QueueCall<'_> {
    /// Checks that the keyspace which a push names, if any, holds queues. The put would not.
    async fn check_queues(&self, name: &str) -> Result<(), Fault> {
        if name.is_empty() {
            return Ok(());
        }
        let router = self.service.door.router();
        let id = KeyspaceId(router.keyspace_id(name, &self.ctx).await?);
        let map = router.current_map()?;
        map.keyspace_by_id(id).map_or(Ok(()), |keyspace| check_keyspace(&map, keyspace))
    }

    /// Fails unless the caller may write the `task`, and its queue exists. A queue that only its
    /// tasks show is marked as created, so that it outlasts them.
    async fn require_queue(&self, keyspace: &str, queue: &str, task: &Bytes) -> Result<(), Fault> {
        let QueueApi { door, known, .. } = self.service;
        let put = |key| {
            Operation::Put(v1::PutRequest {
                keyspace: keyspace.to_owned(),
                key,
                ..Default::default()
            })
        };
        let rights = self.caller.rights()?;
        door.check(&rights, Call::lone(put(task.clone()), self.ctx)).await?;
        let created = QueueKey::Created.encode(queue);
        if door.features().queues.find_queue(keyspace, queue, self.ctx).await? != created {
            // The push reports what refuses writes.
            drop(self.serve(put(created)).await);
        }
        known.lock().add(keyspace, queue);
        Ok(())
    }

    /// Serves an operation as a pipeline would.
    async fn serve(&self, operation: Operation) -> Result<Answer, Fault> {
        let QueueApi { door, metrics, .. } = self.service;
        let rights = self.caller.rights()?;
        let timer = metrics.start_timer(&operation, Instant::now());
        timer.end(door.serve(&rights, Call::lone(operation, self.ctx)).await)
    }

    async fn write(&self, kind: Kind) -> Result<v1::QueueResponse, Fault> {
        response_of(self.serve(operation_of(kind)).await?)
    }

    /// Waits for a task. If the connection is closing, the time is up.
    async fn wait(&self, mut wait: v1::WaitRequest) -> Result<v1::QueueResponse, Fault> {
        let (door, rights) = (&self.service.door, self.caller.rights()?);
        wait.take_id.iter_mut().for_each(|id| rights.separate_id(id, self.ctx.id_secret));
        // A wait that begins again after a failover must leave time for the take.
        let until = Instant::now() + Duration::from_millis(wait.wait_ms);
        let deadline =
            until + self.ctx.deadline.saturating_duration_since(until).min(SLACK * 2) / 2;
        let wait = operation_of(Kind::Wait(wait));
        let (caller, ctx) = (self.caller.clone(), RequestContext { deadline, ..self.ctx });
        let guard = door.open_stream(caller, Call::lone(wait.clone(), ctx)).await?;
        tokio::select! {
            biased;
            () = self.closing.cancelled() => Ok(v1::QueueResponse::default()),
            answer = door.features().queues.await_task(&wait, &guard.ctx) => response_of(answer?),
        }
    }
}

fn is_decided(response: &v1::QueueResponse) -> bool {
    response.served.is_some_and(|served| served.decided_before)
}

fn operation_of(kind: Kind) -> Operation {
    Operation::Queue(v1::QueueRequest { route: None, kind: Some(kind) })
}

fn response_of(answer: Answer) -> Result<v1::QueueResponse, Fault> {
    match answer {
        Answer::Queue(response) => Ok(response),
        _ => Err(mismatched()),
    }
}
