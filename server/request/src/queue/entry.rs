//! Serves a push and a wait on the node that they have entered.
//!
//! A wait is no load, so it holds no permit of admission, and is not logged as slow. It writes
//! nothing, so a worker that leaves meanwhile costs no task an attempt.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::queue::{WAIT_MAX, pushed_id};
use coracle_proto::queue_keys::{self, QueueKey};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::META_SHARD;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;

use super::Queues;
use crate::admission::admit_wait;
use crate::call::context::RequestContext;
use crate::call::request_ids::missing_request_id;
use crate::route::attempts::Routed;
use crate::scan::Scan;

/// Time that a wait leaves of its call's deadline, for its answer and a take. It is at most half.
const RESERVE: Duration = Duration::from_secs(2);

/// Returns how long a call may wait that asks for `wait_ms`.
pub fn wait_within(wait_ms: u64, ctx: &RequestContext) -> Duration {
    let remaining = ctx.remaining();
    Duration::from_millis(wait_ms).min(WAIT_MAX).min(remaining - RESERVE.min(remaining / 2))
}

impl Queues {
    /// Returns the time of a push with this request id, and the id of its task.
    pub fn stamp_push(&self, id: Option<v1::RequestId>) -> Result<(u64, u128), Fault> {
        // With a wrong clock, the task might never come due.
        let checked = self.router.parts.clock.check();
        checked.map_err(|error| crate::call::error::from_group(None, META_SHARD, None, error))?;
        Ok((self.router.now_ms(), pushed_id(&id.ok_or_else(missing_request_id)?)))
    }

    /// Returns the first key of a queue, which shows that it was created or has tasks.
    pub async fn find_queue(
        &self,
        keyspace: &str,
        queue: &str,
        ctx: RequestContext,
    ) -> Result<Bytes, Fault> {
        let created = QueueKey::Created.encode(queue);
        let (keyspace, key) = (keyspace.to_owned(), created.clone());
        let get = v1::GetRequest { keyspace: keyspace.clone(), key, ..Default::default() };
        if let Answer::Get(v1::GetResponse { entry: Some(_), .. }) =
            self.gets.execute(&mut Operation::Get(get), &ctx).await?
        {
            return Ok(created);
        }
        let request = v1::ScanRequest {
            keyspace: keyspace.clone(),
            prefix: queue_keys::prefix(queue),
            keys_only: true,
            limit: 1,
            ..Default::default()
        };
        // A node that has just started refuses the scans of clients, but serves pushes.
        let ctx = RequestContext::internal(ctx.remaining());
        let mut scan = Scan::begin(self.router.clone(), request, ctx).await?;
        while let Some(page) = scan.next_page().await? {
            if let Some(it) = page.entries.into_iter().find(|it| queue_keys::shows_queue(&it.key)) {
                return Ok(it.key);
            }
        }
        let flag = if self.router.current_map()?.has_rings() { " -k KEYSPACE" } else { "" };
        let message = format!(
            "keyspace {keyspace:?} has no queue {queue:?}: check the name, or run `coracle queue \
             create {queue}{flag}` first"
        );
        Err(Fault::new(Reason::UnknownKeyspace, message))
    }

    /// Serves a wait that is authorized, locally or by forwarding.
    pub async fn await_task(
        &self,
        wait: &Operation,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        let _permit = admit_wait(&self.lines.waits)?;
        let routed = Routed { feature: self, operation: wait, ctx };
        self.router
            .execute_with_retries(routed, false, None, &mut self.router.new_trace(None))
            .await
    }
}
