//! Passes writes to the proposer, and counts them in the load histogram. The retry of an unanswered
//! write waits for that attempt and gets its stored result, without another entry.

use std::slice;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Group, Written};
use crate::command::{RequestId, Write};
use crate::error::GroupError;
use crate::job::blocking;

impl Group {
    /// Proposes a write and waits until it is applied. Exactly once: a duplicate gets the original
    /// reply.
    pub async fn write(&self, request: Write, deadline: Instant) -> Result<Written, GroupError> {
        self.count_writes(slice::from_ref(&request));
        if self.proposer.has_unanswered(slice::from_ref(&request))
            && let Some(written) = Box::pin(self.earlier_result(&request, deadline)).await?
        {
            return Ok(written);
        }
        self.proposer.write(request, deadline).await
    }

    /// Like [`Group::write`] for each of `requests`, which are queued together but not atomic.
    /// Returns their results in order, once all have one.
    pub async fn write_all(
        &self,
        requests: Vec<Write>,
        deadline: Instant,
    ) -> Vec<Result<Written, GroupError>> {
        if self.proposer.has_unanswered(&requests) {
            return join_all(requests.into_iter().map(|it| self.write(it, deadline))).await;
        }
        self.count_writes(&requests);
        self.proposer.write_all(requests, deadline).await
    }

    /// Waits until an attempt with this id has ended, if its caller left this replica without an
    /// outcome. Fails with an unknown outcome if it is still pending at `deadline`.
    pub async fn await_earlier_attempt(
        &self,
        id: RequestId,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        self.proposer.await_unanswered(id, deadline).await
    }

    /// Returns the result of an earlier attempt; `None` if the write must be proposed.
    async fn earlier_result(
        &self,
        request: &Write,
        deadline: Instant,
    ) -> Result<Option<Written>, GroupError> {
        let began = Instant::now();
        self.await_earlier_attempt(request.id, deadline).await?;
        // A write's response tells the client who leads.
        if !self.leads() {
            return Ok(None);
        }
        let (state, request) = (self.state.clone(), request.clone());
        let lookup = blocking(&*self.context.exec, move || state.stored_reply(&request));
        let Ok(Ok(Some(reply))) = tokio::time::timeout_at(deadline, lookup).await else {
            return Ok(None);
        };
        Ok(Some(Written { reply, queued: Duration::ZERO, replicated: began.elapsed() }))
    }

    fn count_writes(&self, requests: &[Write]) {
        if let Some(arc) = self.descriptor().and_then(|descriptor| descriptor.arc) {
            requests.iter().for_each(|request| self.load.record_write(arc, request.position));
        }
    }
}
