//! Holds the state of one fake Raft group: its clock, log positions and dedup table.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::queue::Receipt;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::Arc;
use coracle_proto::v1;
use tokio::time::Instant;

use crate::topology::ShardId;

/// Log positions retained per shard, and so the most that a replica can lag.
const POSITIONS_MAX: usize = 10_000;

/// Retention of results, as on servers. Older ids get `RETRY_WINDOW_PASSED`.
const RESULT_RETENTION_MS: u64 = 600_000;

/// Maximum results per shard, as on servers. Further writes get `OVERLOADED`.
const RESULTS_MAX: usize = 600_000;

/// Retry delay of that error.
const RETRY_AFTER_MS: u64 = 1_000;

/// State of one shard.
#[derive(Default)]
pub(super) struct FakeGroup {
    /// The highest assigned or fixed version.
    pub(super) clock: u64,
    pub(super) last: LogPosition,
    /// Earlier log positions, oldest first, for lagging replicas.
    positions: VecDeque<(Instant, LogPosition)>,
    pub(super) dedup: DedupTable,
}

/// A position in a shard's log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogPosition {
    pub(super) term: u64,
    pub(super) index: u64,
    /// The highest version up to this position.
    pub(super) version: u64,
}

/// A shard's deduplication state.
#[derive(Clone, Default)]
pub(super) struct DedupTable {
    /// Results by client, sequence number and creation time.
    results: BTreeMap<(u64, u64, u64), StoredResult>,
    /// Client watermarks by client id.
    watermarks: BTreeMap<u64, u64>,
    /// Eviction watermark: ids created at or before it are rejected unless their result is stored.
    evicted_ms: u64,
}

/// Stored result of a write, which retries also get.
#[derive(Clone)]
pub(super) struct StoredResult {
    /// Whether an earlier attempt produced the result.
    pub(super) is_duplicate: bool,
    pub(super) position: LogPosition,
    pub(super) version: u64,
    pub(super) verdict: Verdict,
}

#[derive(Clone)]
pub(super) enum Verdict {
    Applied(Vec<v1::OperationResult>),
    ConditionFailed(Vec<v1::OperationResult>),
    Invalid(&'static str),
    /// A batch over several entities could not reach this shard.
    Aborted(ShardId),
    /// A delete-range step was applied.
    RangeDeleted(Deleted),
    /// An atomic delete-range exceeded the key limit.
    RangeTooLarge,
    /// A take has handed out these tasks.
    Taken(Vec<Receipt>),
}

/// Stored result of one delete-range step.
#[derive(Clone)]
pub(super) struct Deleted {
    pub(super) keys: u64,
    /// Key to resume from; empty at the end of the keyspace.
    pub(super) resume_key: Bytes,
    /// The arc that the step covered.
    pub(super) arc: Arc,
}

impl FakeGroup {
    /// Appends a position to the shard's log.
    pub(super) fn append(&mut self, now: Instant, term: u64, version: u64) -> LogPosition {
        let position = LogPosition { term, index: self.last.index + 1, version };
        self.positions.push_back((now, self.last));
        self.last = position;
        while self.positions.len() > POSITIONS_MAX {
            self.positions.pop_front();
        }
        position
    }

    /// Returns the initial state of a shard split off from this one.
    pub(super) fn child(&self) -> FakeGroup {
        FakeGroup { clock: self.clock, dedup: self.dedup.clone(), ..FakeGroup::default() }
    }

    /// Merges a neighbour's state into this one.
    pub(super) fn absorb(&mut self, other: FakeGroup) {
        self.clock = self.clock.max(other.clock);
        self.last.version = self.last.version.max(other.last.version);
        self.dedup.merge(other.dedup);
    }

    /// Returns the position of a replica that lags by `lag`.
    pub(super) fn applied_with_lag(&self, lag: Duration, now: Instant) -> LogPosition {
        // Each entry holds the position before its timestamp.
        let unapplied = self.positions.iter().find(|(at, _)| *at + lag > now);
        unapplied.map_or(self.last, |(_, before)| *before)
    }

    /// Returns when a replica that lags by `lag` reaches `index`.
    pub(super) fn reached_at(&self, index: u64, lag: Duration) -> Option<Instant> {
        let reached = self.positions.iter().find(|(_, before)| before.index + 1 >= index);
        reached.map(|(at, _)| *at + lag)
    }
}

impl DedupTable {
    /// Merges another shard's state into this one.
    pub(super) fn merge(&mut self, other: DedupTable) {
        self.results.extend(other.results);
        for (client, watermark) in other.watermarks {
            let current = self.watermarks.entry(client).or_default();
            *current = watermark.max(*current);
        }
        self.evicted_ms = self.evicted_ms.max(other.evicted_ms);
    }

    /// Returns `None` for a new id, the stored result for a retry, or the reason to reject the id.
    pub(super) fn admit(
        &mut self,
        id: &v1::RequestId,
        now_ms: u64,
    ) -> Result<Option<StoredResult>, Fault> {
        if id.lowest_unanswered > id.sequence {
            let message = "the request id's lowest unanswered sequence exceeds its sequence";
            return Err(Fault::new(Reason::InvalidArgument, message));
        }
        let expired = || {
            let message = "the request id is too old to tell whether it was applied before";
            Err(Fault::new(Reason::RetryWindowPassed, message))
        };
        if let Some(watermark) = self.watermarks.get_mut(&id.client) {
            *watermark = id.lowest_unanswered.max(*watermark);
            let watermark = *watermark;
            if id.sequence < watermark {
                return expired();
            }
            let answered = (id.client, 0, 0)..(id.client, watermark, 0);
            let answered: Vec<_> = self.results.range(answered).map(|(id, _)| *id).collect();
            answered.iter().for_each(|id| drop(self.results.remove(id)));
        }
        if let Some(stored) = self.results.get(&(id.client, id.sequence, id.birth)) {
            return Ok(Some(stored.clone()));
        }
        if id.birth > now_ms + limits::CLOCK_BOUND.as_millis() as u64 {
            let message = "the request id's creation time is ahead of the shard's clock";
            return Err(Fault::new(Reason::ClockOutOfBound, message));
        }
        self.evict_before(now_ms.saturating_sub(RESULT_RETENTION_MS));
        if id.birth <= self.evicted_ms {
            return expired();
        }
        if self.results.len() >= RESULTS_MAX {
            let message = "the shard's table of recent request ids is full";
            let fault = Fault::new(Reason::Overloaded, message);
            return Err(fault.with_retry_after(Duration::from_millis(RETRY_AFTER_MS)));
        }
        Ok(None)
    }

    pub(super) fn store(&mut self, id: &v1::RequestId, stored: StoredResult) {
        self.watermarks.entry(id.client).or_insert(id.lowest_unanswered);
        self.results.insert((id.client, id.sequence, id.birth), stored);
    }

    /// Evicts old results and raises the eviction watermark.
    fn evict_before(&mut self, cutoff_ms: u64) {
        let mut evicted_ms = self.evicted_ms;
        self.results.retain(|(_, _, created_ms), _| {
            let keep = *created_ms >= cutoff_ms;
            if !keep {
                evicted_ms = evicted_ms.max(*created_ms);
            }
            keep
        });
        self.evicted_ms = evicted_ms;
    }
}

/// Returns the error for a request id shared by writes of different kinds.
pub(super) fn reused_id_fault() -> Fault {
    let message = "the request id was already used for another write";
    Fault::invalid("request_id", message)
}
