//! Passes writes to the proposer, and counts them in the load histogram.

use tokio::time::Instant;

use super::{Group, Written};
use crate::command::Write;
use crate::error::GroupError;

impl Group {
    /// Proposes a write and waits until it is applied. Exactly once: a duplicate gets the original
    /// reply.
    pub async fn write(&self, request: Write, deadline: Instant) -> Result<Written, GroupError> {
        self.count_writes(std::slice::from_ref(&request));
        self.proposer.write(request, deadline).await
    }

    /// Like [`Group::write`] for each of `requests`, which are queued together but not atomic.
    /// Returns their results in order, once all have one.
    pub async fn write_all(
        &self,
        requests: Vec<Write>,
        deadline: Instant,
    ) -> Vec<Result<Written, GroupError>> {
        self.count_writes(&requests);
        self.proposer.write_all(requests, deadline).await
    }

    fn count_writes(&self, requests: &[Write]) {
        if let Some(arc) = self.descriptor().and_then(|descriptor| descriptor.arc) {
            requests.iter().for_each(|request| self.load.record_write(arc, request.position));
        }
    }
}
