//! Implements a fake node's `QueueService`. Only `Wait` is served: our clients make the other calls
//! in a pipeline.

use std::time::Duration;

use coracle_proto::queue::WAIT_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::queue_service_server::QueueService;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status, async_trait};

use super::FakeState;
use super::services::FakeNode;

type Reply<T> = Result<Response<T>, Status>;

#[async_trait]
impl QueueService for FakeNode {
    async fn wait(&self, request: Request<v1::WaitRequest>) -> Reply<v1::WaitResponse> {
        let v1::WaitRequest { queue, wait_ms, keyspace, .. } = request.into_inner();
        let end = Instant::now() + Duration::from_millis(wait_ms).min(WAIT_MAX);
        let mut leader = None;
        loop {
            let (found, mut woken) = {
                let FakeState { model, faults, .. } = &mut *self.cluster.state.lock();
                let (location, has_waited) =
                    (model.locate_queue(&keyspace, &queue, None)?, leader.is_some());
                if !has_waited || leader != model.leader(location.shard) {
                    leader = Some(model.reach_leader(self.id, location.shard)?);
                }
                let found = match faults.silent_shards.contains(&location.shard) {
                    true => Err(WAIT_MAX),
                    false => model.announce_task(location.keyspace, &queue, has_waited),
                };
                (found, model.changes.subscribe())
            };
            let left = end.saturating_duration_since(Instant::now());
            match found {
                Err(pause) if !left.is_zero() => {
                    let _ = timeout(pause.min(left), woken.changed()).await;
                }
                _ => return Ok(Response::new(v1::WaitResponse { is_due: found.is_ok() })),
            }
        }
    }

    async fn push(&self, _: Request<v1::PushRequest>) -> Reply<v1::PushResponse> {
        Err(unsupported())
    }

    async fn take(&self, _: Request<v1::TakeRequest>) -> Reply<v1::TakeResponse> {
        Err(unsupported())
    }

    async fn extend(&self, _: Request<v1::ExtendRequest>) -> Reply<v1::LeaseResponse> {
        Err(unsupported())
    }

    async fn finish(&self, _: Request<v1::FinishRequest>) -> Reply<v1::LeaseResponse> {
        Err(unsupported())
    }

    async fn fail(&self, _: Request<v1::FailRequest>) -> Reply<v1::LeaseResponse> {
        Err(unsupported())
    }
}

fn unsupported() -> Status {
    Fault::new(Reason::Unsupported, "the fake cluster changes queues only in a pipeline").into()
}
