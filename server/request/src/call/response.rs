//! Converts the results of reads and applied writes into API responses. Pure.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::BATCH_CURRENT_BYTES_MAX;
use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::apply;
use coracle_raft::clock::HybridTime;
use coracle_storage::state::Versioned;
use prost::Message;

use super::error;

/// Response type of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Put,
    Delete,
    Write,
}

/// Converts a stored entry to its wire form.
pub(crate) fn entry(stored: Versioned) -> v1::Entry {
    v1::Entry {
        value: stored.value,
        version: stored.version,
        expires_at_ms: HybridTime(stored.expires_at_version).ms(),
    }
}

/// Adds the log position at which a write was decided. `decided_before` marks a retry that got the
/// stored result.
pub(crate) fn served_at(reply: &apply::Reply, served: v1::Served) -> v1::Served {
    let apply::Reply { term, index, or_earlier, duplicate: decided_before, .. } = *reply;
    v1::Served { term, index, decided_before, or_earlier, ..served }
}

/// Builds the response to a write, and completes `served` with its log position.
pub(crate) fn write_response(
    reply: apply::Reply,
    kind: WriteKind,
    served: v1::Served,
    map: &ShardMap,
) -> Result<Answer, Fault> {
    let served = served_at(&reply, served);
    let (applied, version, results) = match reply.outcome {
        apply::Outcome::Applied { version, results } => (true, version, results),
        apply::Outcome::ConditionFailed { results } => (false, 0, results),
        rejected => return Err(rejection(rejected, map, served)),
    };
    let (at, served) = (served, Some(served));
    Ok(match kind {
        WriteKind::Write => {
            let results = operation_results(results);
            Answer::Write(v1::WriteResponse { applied, version, results, served })
        }
        WriteKind::Put => {
            let current = first_current(results).map_err(|fault| with_position(fault, at))?;
            Answer::Put(v1::PutResponse { applied, version, current, served })
        }
        WriteKind::Delete => {
            let current = first_current(results).map_err(|fault| with_position(fault, at))?;
            Answer::Delete(v1::DeleteResponse { applied, version, current, served })
        }
    })
}

pub(crate) fn reused_id() -> Fault {
    Fault::invalid("request_id", "the request id was already used for another write")
}

/// Adds the log position to an error that reveals state.
pub(crate) fn with_position(fault: Fault, served: v1::Served) -> Fault {
    fault
        .with(metadata::SHARD, served.shard)
        .with(metadata::EPOCH, served.shard_epoch)
        .with(metadata::INDEX, served.index)
}

/// Converts a rejection by `apply`. This entry applied no part of the write.
pub(crate) fn rejection(outcome: apply::Outcome, map: &ShardMap, served: v1::Served) -> Fault {
    let (shard, now_ms) = (ShardId(served.shard), served.server_time_ms);
    match outcome {
        apply::Outcome::StaleRoute { descriptor } => {
            error::stale_route(Some(map), shard, descriptor.as_ref())
        }
        apply::Outcome::RetryWindowPassed => {
            let message = "the request id is too old to tell whether it was applied before";
            Fault::new(Reason::RetryWindowPassed, message)
                .with(metadata::SHARD, shard)
                .with(metadata::SERVER_TIME_MS, now_ms)
        }
        apply::Outcome::CreatedInFuture => {
            let message = "the request id's creation time is ahead of the shard's clock";
            Fault::new(Reason::ClockOutOfBound, message)
                .with(metadata::SHARD, shard)
                .with(metadata::SERVER_TIME_MS, now_ms)
        }
        apply::Outcome::FenceBeyondClock => {
            let message = "the token's version is ahead of the shard's clock";
            Fault::new(Reason::ClockOutOfBound, message)
                .with(metadata::SHARD, shard)
                .with(metadata::SERVER_TIME_MS, now_ms)
        }
        apply::Outcome::Overloaded { retry_after_ms } => {
            let message = "the shard's table of recent request ids is full, or has no more room for \
                           this client until it releases results";
            Fault::new(Reason::Overloaded, message)
                .with(metadata::SHARD, shard)
                .with_retry_after(Duration::from_millis(retry_after_ms))
        }
        apply::Outcome::Invalid { why } => {
            with_position(Fault::new(Reason::InvalidArgument, why), served)
        }
        apply::Outcome::Locked { entity } => error::locked(shard, entity),
        // The caller has handled the results of its own kind of request.
        apply::Outcome::Applied { .. }
        | apply::Outcome::Noted { .. }
        | apply::Outcome::ConditionFailed { .. }
        | apply::Outcome::RangeDeleted { .. }
        | apply::Outcome::RangeTooLarge { .. }
        | apply::Outcome::Step(_) => reused_id(),
        apply::Outcome::Pinned(_)
        | apply::Outcome::Round(_)
        | apply::Outcome::Reshaped(_)
        | apply::Outcome::ImportTooOld { .. } => {
            unreachable!("only internal commands have this outcome")
        }
    }
}

/// Returns the current entry for a single operation whose condition failed. Fails if a late retry
/// finds the value garbage-collected, because an empty value would be mistaken for the real one.
fn first_current(results: Vec<apply::OperationResult>) -> Result<Option<v1::Entry>, Fault> {
    let Some(current) = results.into_iter().next().and_then(|result| result.current) else {
        return Ok(None);
    };
    let expires_at_ms = HybridTime(current.expires_at).ms();
    let value = current.value.ok_or_else(|| {
        let message = "the condition failed, and the value it saw is older than the keyspace's \
             history: read the key and decide again";
        Fault::new(Reason::VersionGone, message)
    })?;
    Ok(Some(v1::Entry { value, version: current.version, expires_at_ms }))
}

/// Converts all operations' results, including current values up to their byte limit.
fn operation_results(results: Vec<apply::OperationResult>) -> Vec<v1::OperationResult> {
    let mut budget = BATCH_CURRENT_BYTES_MAX;
    let converted = |result: apply::OperationResult| {
        let mut value_left_out = false;
        let current = result.current.map(|current| {
            let fits = |value: &Bytes| value.len() <= budget;
            let value = current.value.filter(fits);
            budget -= value.as_ref().map_or(0, Bytes::len);
            value_left_out = value.is_none();
            let value = value.unwrap_or_default();
            let expires_at_ms = HybridTime(current.expires_at).ms();
            v1::Entry { value, version: current.version, expires_at_ms }
        });
        v1::OperationResult {
            condition_failed: result.condition_failed,
            current,
            counter: result.counter.unwrap_or(0),
            value_left_out,
            expires_at_ms: HybridTime(result.expires_at).ms(),
        }
    };
    results.into_iter().map(converted).collect()
}

/// Wraps a response or an error in a `PipelineResponse`.
pub fn to_pipeline(id: u64, result: Result<Answer, Fault>) -> v1::PipelineResponse {
    let result = result.unwrap_or_else(|fault| Answer::Error(fault.to_pipeline()));
    v1::PipelineResponse { id, result: Some(result) }
}

/// Unwraps another node's `PipelineResponse`.
pub(crate) fn from_pipeline(response: v1::PipelineResponse) -> Result<Answer, Fault> {
    match response.result {
        Some(Answer::Error(error)) => Err(Fault::from_pipeline(&error)),
        Some(response) => Ok(response),
        None => {
            let message = "the peer's response kind is unknown to this version";
            Err(Fault::new(Reason::Internal, message).with_outcome(Outcome::Unknown))
        }
    }
}

/// Returns the size of an entry's value, or 0.
pub fn value_bytes(entry: &Option<v1::Entry>) -> usize {
    entry.as_ref().map_or(0, |entry| entry.value.len())
}

/// Returns the bytes that an entry counts towards the size of its page.
pub(crate) fn entry_bytes(found: &v1::KeyValue) -> usize {
    found.key.len() + found.position.len() + value_bytes(&found.entry)
}

fn page_bytes(page: &v1::ScanResponse) -> usize {
    page.entries.iter().map(entry_bytes).sum()
}

/// Returns the bytes that admission control counts for a response until it is sent.
pub fn payload_bytes(response: &Answer) -> u64 {
    let entry = value_bytes;
    let bytes = match response {
        Answer::Get(response) => entry(&response.entry),
        Answer::Put(response) => entry(&response.current),
        Answer::Delete(response) => entry(&response.current),
        Answer::BatchGet(response) => response.items.iter().map(|item| entry(&item.entry)).sum(),
        Answer::Write(response) => {
            response.results.iter().map(|result| entry(&result.current)).sum()
        }
        Answer::Scan(page) => page_bytes(page),
        Answer::FixVersion(response) => response.page.as_deref().map_or(0, page_bytes),
        Answer::DeleteRange(response) => response.resume_token.len(),
        Answer::Queue(response) => response.tasks.iter().map(|task| task.body.len()).sum(),
        // A commit returns no values.
        Answer::Commit(_) | Answer::Step(_) => 0,
        Answer::PinVersion(_) | Answer::ImportArc(_) | Answer::Error(_) => 0,
    };
    bytes as u64
}

/// Decodes the error of a `FeedResponse` or a `PolledShard`.
pub fn decode_error(error: &Bytes) -> Fault {
    let decoded = v1::PipelineError::decode(error.clone());
    decoded.map_or_else(|_| error::mismatched(), |error| Fault::from_pipeline(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(value: Option<usize>) -> apply::OperationResult {
        let value = value.map(|len| Bytes::from(vec![b'v'; len]));
        let current = Some(apply::CurrentValue { version: 7, expires_at: 9 << 16, value });
        apply::OperationResult { condition_failed: true, current, ..Default::default() }
    }

    #[test]
    fn current_values_over_the_limit_are_omitted_and_flagged() {
        let max = BATCH_CURRENT_BYTES_MAX;
        let results = operation_results(vec![
            failed(Some(max - 1)),
            failed(Some(2)),
            failed(Some(1)),
            failed(None),
            apply::OperationResult::default(),
        ]);
        let lengths: Vec<_> = results
            .iter()
            .map(|result| (result.current.as_ref().map(|c| c.value.len()), result.value_left_out))
            .collect();
        let expected = [(Some(max - 1), false), (Some(0), true), (Some(1), false), (Some(0), true)];
        assert_eq!(lengths[..4], expected);
        assert_eq!(lengths[4], (None, false));
        let current = results[..4].iter().map(|result| result.current.as_ref().expect("an entry"));
        let converted: Vec<_> = current.map(|entry| (entry.version, entry.expires_at_ms)).collect();
        assert_eq!(converted, [(7, 9); 4], "version and expiry are always present");
    }

    /// A conditional put can be retried after the value that its condition saw has left the
    /// keyspace's history.
    #[test]
    fn collected_value_is_not_returned_as_empty() {
        assert_eq!(first_current(vec![apply::OperationResult::default()]), Ok(None));
        let empty = first_current(vec![failed(Some(0))]).expect("a response").expect("an entry");
        assert_eq!((empty.version, empty.value.len()), (7, 0), "the value really is empty");
        let gone = first_current(vec![failed(None)]).expect_err("the value is gone");
        assert_eq!((gone.reason, gone.outcome), (Reason::VersionGone, Outcome::NotApplied));
    }

    #[test]
    fn error_round_trips_between_nodes() {
        let fault = error::no_quorum(None, ShardId(3)).with_outcome(Outcome::Unknown);
        let response = to_pipeline(5, Err(fault.clone()));
        assert_eq!(response.id, 5);
        assert_eq!(from_pipeline(response), Err(Fault { reason: Reason::OutcomeUnknown, ..fault }));
        let unknown = from_pipeline(v1::PipelineResponse::default()).unwrap_err();
        assert_eq!(unknown.outcome, Outcome::Unknown);
    }
}
