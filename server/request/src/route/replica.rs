//! Does what the features have in common on a local replica: checks that it accepts a write,
//! proposes it, and describes the replica in the response or the error.

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, ShardId, ShardMap};
use coracle_proto::v1;
use coracle_raft::apply::Reply;
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::command;
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_raft::types::Position;
use coracle_server_base::activity::Access;
use tokio::time::Instant;

use super::Router;
use super::feature::Replica;
use super::target::leader_in;
use crate::call::error::{self, ServeError};
use crate::call::growth::Growth;
use crate::call::trace::{RequestTrace, TraceStep};

impl Replica<'_> {
    /// Refuses a deleted keyspace, unless the map shows it so: its cleanup addresses it on purpose.
    pub(crate) fn check_keyspace(&self) -> Result<(), Fault> {
        match self.map.keyspace_by_id(self.place.keyspace) {
            Some(keyspace) if keyspace.is_deleted() => Ok(()),
            _ => check_not_deleted(&self.group, self.place.keyspace).map_err(|it| self.fault(it)),
        }
    }

    /// Builds the response metadata of a leader's write.
    pub(crate) fn served(&self) -> v1::Served {
        self.router.served(&self.group, Position::default(), true)
    }
}

impl Router {
    /// Checks that a local replica accepts writes to a keyspace.
    pub(crate) fn check_writable(
        &self,
        map: &ShardMap,
        group: &Group,
        keyspace: KeyspaceId,
        growth: Growth,
    ) -> Result<(), Fault> {
        let to_fault = |error: ServeError| self.to_api_error(map, group.shard(), group, error);
        check_not_deleted(group, keyspace).map_err(to_fault)?;
        check_fence_is_current(map, group, keyspace).map_err(to_fault)?;
        self.parts.gate.check(group.shard(), growth).map_err(|it| self.explain(it, keyspace))
    }

    /// Adds to an error about a keyspace's space or size what may have caused it.
    pub(crate) fn explain(&self, fault: Fault, keyspace: KeyspaceId) -> Fault {
        (self.explain)(self, fault, keyspace)
    }

    /// Samples the keys of writes that a local replica begins to serve.
    pub(crate) fn sample_writes(
        &self,
        shard: ShardId,
        keyspace: KeyspaceId,
        writes: &[command::Write],
        began: Instant,
    ) {
        let keys = writes.iter().flat_map(|write| {
            write.operations.iter().map(move |operation| (write.position, &operation.key[..]))
        });
        self.activity().sample(shard, Access::write(keyspace), began, keys);
    }

    /// Proposes a write to a local replica and waits for its result.
    pub(crate) async fn write(
        &self,
        group: &Group,
        shard: ShardId,
        write: command::Write,
        deadline: Instant,
        trace: &mut RequestTrace,
    ) -> Result<Reply, ServeError> {
        self.parts.loads.count(shard, 0, write.operations.len() as u64);
        let written = group.write(write, deadline).await?;
        self.trace_write(trace.context(), shard, &written);
        trace.add(TraceStep::Queue, written.queued);
        trace.add(TraceStep::Replicate, written.replicated);
        Ok(written.reply)
    }

    /// Converts a local replica's error, adding its leader hint.
    pub(crate) fn to_api_error(
        &self,
        map: &ShardMap,
        shard: ShardId,
        group: &Group,
        error: ServeError,
    ) -> Fault {
        let leader = leader_in(&group.status()).filter(|leader| leader.node != self.parts.node);
        let fault = error.into_fault(Some(map), shard, leader);
        if group.leads() { fault } else { defer_to_leader(Some(map), shard, fault) }
    }

    /// Builds the response metadata for the log position `at`.
    pub(crate) fn served(&self, group: &Group, at: Position, leader: bool) -> v1::Served {
        v1::Served {
            shard: group.shard().0,
            shard_epoch: group.descriptor().map_or(0, |descriptor| descriptor.epoch),
            term: at.term,
            index: at.index,
            node: self.parts.node.0,
            leader,
            staleness_ms: 0,
            server_time_ms: self.now_ms(),
            judged_at: 0,
            decided_before: false,
            or_earlier: false,
        }
    }
}

/// Refuses a keyspace that the group knows to be deleted. A node that was cut off has an old map,
/// in which the name of a new keyspace may still stand for the deleted one.
pub(crate) fn check_not_deleted(group: &Group, keyspace: KeyspaceId) -> Result<(), ServeError> {
    match group.settings_revision(keyspace.0) {
        REVISION_DELETED => Err(ServeError::StaleRoute(group.descriptor())),
        _ => Ok(()),
    }
}

/// Refuses a write to a closed keyspace whose settings the group knows better than `map`. Every new
/// fence raises the revision, and a node that was down may lead before it has the new map.
pub(crate) fn check_fence_is_current(
    map: &ShardMap,
    group: &Group,
    id: KeyspaceId,
) -> Result<(), ServeError> {
    let closed = map.keyspace_by_id(id).filter(|it| it.is_closed() && !it.is_deleted());
    match closed.is_some_and(|keyspace| group.settings_revision(id.0) > keyspace.revision) {
        true => Err(ServeError::StaleRoute(group.descriptor())),
        false => Ok(()),
    }
}

/// Turns a follower's storage failure (corruption, I/O error, no file descriptor) into `TOO_STALE`,
/// so that the request is retried on the leader.
fn defer_to_leader(map: Option<&ShardMap>, shard: ShardId, fault: Fault) -> Fault {
    if !matches!(fault.reason, Reason::Corruption | Reason::Internal) {
        return fault;
    }
    let too_stale = error::from_group(map, shard, None, GroupError::TooStale);
    Fault { message: fault.message, ..too_stale }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_failure_on_a_follower_is_retried_on_the_leader() {
        let reason = |error: ServeError| {
            let fault = error.into_fault(None, ShardId(1), None);
            defer_to_leader(None, ShardId(1), fault).reason
        };
        assert_eq!(reason(GroupError::Storage("EMFILE".into()).into()), Reason::TooStale);
        assert_eq!(reason(Fault::new(Reason::Corruption, "checksum").into()), Reason::TooStale);
        assert_eq!(reason(ServeError::VersionGone { oldest: 7 }), Reason::VersionGone);
    }
}
