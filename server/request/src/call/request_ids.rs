//! Generates request ids for writes that arrive without one; this node then acts as their client.
//! `coracle_raft::apply::dedup` deduplicates by id.

use std::sync::Arc;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::sequences::{OpenSequence, Sequences};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_raft::clock::Clock;
use coracle_raft::command;
use parking_lot::Mutex;

/// Generator of request ids.
///
/// Invariant: `lowest_unanswered` never exceeds an unanswered sequence number.
pub struct RequestIds {
    clock: Arc<dyn Clock>,
    sequences: Mutex<Sequences>,
}

/// The id of one logical write, including its retries. Dropping it marks the write as answered.
pub(crate) struct IssuedId {
    ids: Arc<RequestIds>,
    open_sequence: OpenSequence,
    pub(crate) id: v1::RequestId,
}

impl RequestIds {
    /// Creates a generator. `client` must be random for every start, because sequence numbers
    /// restart.
    pub fn new(client: u64, clock: Arc<dyn Clock>) -> Arc<RequestIds> {
        Arc::new(RequestIds { clock, sequences: Mutex::new(Sequences::new(client)) })
    }

    /// Issues an id for a write that is expected to go to `shard`.
    pub(crate) fn issue(self: &Arc<Self>, shard: ShardId) -> IssuedId {
        let mut sequences = self.sequences.lock();
        let open_sequence = sequences.open(shard, 0);
        let lowest_unanswered = sequences.lowest_unanswered(&open_sequence);
        drop(sequences);
        let (birth, OpenSequence { client, sequence, .. }) = (self.clock.now_ms(), open_sequence);
        let id = v1::RequestId { client, sequence, birth, lowest_unanswered };
        IssuedId { ids: self.clone(), open_sequence, id }
    }
}

impl Drop for IssuedId {
    fn drop(&mut self) {
        self.ids.sequences.lock().close(&self.open_sequence);
    }
}

/// Converts a write's request id. The router has assigned one if it was missing.
pub(crate) fn required_id(id: Option<&v1::RequestId>) -> Result<command::RequestId, Fault> {
    let id = id.ok_or_else(|| {
        Fault::new(Reason::Internal, "a write has no request id").with_outcome(Outcome::NotApplied)
    })?;
    Ok(command::RequestId {
        client: id.client,
        sequence: id.sequence,
        created_ms: id.birth,
        lowest_unanswered: id.lowest_unanswered,
    })
}

/// Builds the error for a write that needs a request id.
pub(crate) fn missing_request_id() -> Fault {
    let message = "increments, appends, conditional writes, pushes and takes need a request id, \
                   or a retry could apply them twice or misreport them: set request_id to a random \
                   client, sequence 1, lowest_unanswered 1, and the server_time_ms of GetMap as birth";
    Fault::invalid("request_id", message)
}

#[cfg(test)]
mod tests {
    use coracle_raft::error::GroupError;

    use super::*;

    struct FixedClock(u64);

    impl Clock for FixedClock {
        fn now_ms(&self) -> u64 {
            self.0
        }

        fn check(&self) -> Result<(), GroupError> {
            Ok(())
        }
    }

    #[test]
    fn watermark_never_passes_an_unanswered_write() {
        let ids = RequestIds::new(7, Arc::new(FixedClock(42)));
        let issue = |shard| ids.issue(ShardId(shard));
        let (first, second, elsewhere) = (issue(1), issue(1), issue(2));
        assert_eq!((first.id.sequence, first.id.lowest_unanswered), (1, 1));
        assert_eq!((second.id.sequence, second.id.lowest_unanswered), (2, 1));
        assert_eq!((second.id.client, second.id.birth), (7, 42));
        assert_eq!((elsewhere.id.sequence, elsewhere.id.lowest_unanswered), (1, 1));
        drop(first);
        assert_eq!(issue(1).id.lowest_unanswered, 2);
        drop(second);
        assert_eq!(issue(1).id.lowest_unanswered, 4);
    }
}
