//! Converts group errors into API errors with reason, outcome and metadata.
//! [`crate::route`] decides about retries.

use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason, metadata};
use coracle_proto::shard_map::{NodeId, ShardId, ShardMap};
use coracle_raft::command::Entity;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::error::GroupError;
use coracle_storage::Error as StorageError;

/// Retry delay for a leaderless shard: about half an election.
const NO_QUORUM_RETRY: Duration = Duration::from_millis(200);
/// Retry delay for a leader whose clock is out of bounds; the clock is rechecked with every
/// heartbeat.
const CLOCK_RETRY: Duration = Duration::from_millis(250);

/// A leader hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderHint {
    /// Its node.
    pub(crate) node: NodeId,
    /// The term in which it leads.
    pub(crate) term: u64,
}

/// Builds a `NOT_LEADER` error, with the leader and its address if known.
pub(crate) fn not_leader(
    map: Option<&ShardMap>,
    shard: ShardId,
    leader: Option<LeaderHint>,
) -> Fault {
    let fault =
        with_shard(Fault::new(Reason::NotLeader, "this node does not lead the shard"), map, shard);
    let Some(leader) = leader else { return fault };
    let fault =
        fault.with(metadata::LEADER_NODE, leader.node).with(metadata::LEADER_TERM, leader.term);
    let address = map.and_then(|map| map.node(leader.node)).map(|node| &node.address);
    match address.filter(|address| !address.is_empty()) {
        Some(address) => fault.with(metadata::LEADER_ADDR, address),
        None => fault,
    }
}

/// Extracts the leader hint from a `NOT_LEADER` error.
pub(crate) fn leader_of(fault: &Fault) -> Option<LeaderHint> {
    let node = NodeId(fault.number(metadata::LEADER_NODE)?);
    Some(LeaderHint { node, term: fault.number(metadata::LEADER_TERM)? })
}

/// Builds the error for a shard whose leader cannot be found.
pub(crate) fn no_quorum(map: Option<&ShardMap>, shard: ShardId) -> Fault {
    let message = "the shard has no leader, or its leader cannot reach a majority";
    with_shard(Fault::new(Reason::NoQuorum, message), map, shard).with_retry_after(NO_QUORUM_RETRY)
}

/// Builds a `STALE_ROUTE` error. The epoch comes from the local replica's `descriptor` if given,
/// otherwise from the shard map.
pub(crate) fn stale_route(
    map: Option<&ShardMap>,
    shard: ShardId,
    descriptor: Option<&Descriptor>,
) -> Fault {
    let message = "the route's epoch does not match, or the shard does not own the key";
    let fault = with_shard(Fault::new(Reason::StaleRoute, message), map, shard);
    match descriptor {
        Some(descriptor) => fault.with(metadata::EPOCH, descriptor.epoch),
        None => fault,
    }
}

/// Builds the error for a deadline that passed before anything was proposed or read.
pub(crate) fn expired() -> Fault {
    let message = "the deadline passed before anything was proposed or read";
    Fault::new(Reason::DeadlineNotApplied, message)
}

/// Builds the error for a write that may have been applied.
pub(crate) fn outcome_unknown(why: impl std::fmt::Display) -> Fault {
    let message = format!("the write may have been applied, retry with the same request id: {why}");
    Fault::new(Reason::OutcomeUnknown, message)
}

/// Converts a local group's error. The node and term in `leader` must come from one status reading:
/// all nodes would trust a mismatched pair for a whole term.
pub(crate) fn from_group(
    map: Option<&ShardMap>,
    shard: ShardId,
    leader: Option<LeaderHint>,
    error: GroupError,
) -> Fault {
    let new = |reason| with_shard(Fault::new(reason, error.to_string()), map, shard);
    match &error {
        GroupError::NotLeader { .. } => not_leader(map, shard, leader),
        GroupError::Stopped => not_leader(map, shard, None),
        GroupError::Overloaded { retry_after } => {
            new(Reason::Overloaded).with_retry_after(*retry_after)
        }
        GroupError::Expired => expired(),
        GroupError::Unknown(why) => with_shard(outcome_unknown(why), map, shard),
        GroupError::ClockOutOfBound => new(Reason::ClockOutOfBound).with_retry_after(CLOCK_RETRY),
        GroupError::TooStale => new(Reason::TooStale),
        GroupError::Locked => new(Reason::KeyLocked),
        GroupError::DiskFull => new(Reason::DiskFull),
        GroupError::TooLarge { .. } => new(Reason::TooLarge),
        GroupError::Storage(_) => new(Reason::Internal).with_outcome(Outcome::NotApplied),
    }
}

/// Reason why a local replica could not serve a request.
#[derive(Debug)]
pub(crate) enum ServeError {
    /// The group returned an error.
    Group(GroupError),
    /// The view does not own the key, or is at a different epoch.
    StaleRoute(Option<Descriptor>),
    /// Versions below `oldest` may have been garbage-collected.
    VersionGone { oldest: u64 },
    /// A concurrent compaction may have dropped the version that was newest when the read began.
    CompactionRace,
    /// An error unrelated to the group.
    Other(Box<Fault>),
}

impl ServeError {
    /// Converts this into an API error.
    pub(crate) fn into_fault(
        self,
        map: Option<&ShardMap>,
        shard: ShardId,
        leader: Option<LeaderHint>,
    ) -> Fault {
        match self {
            ServeError::Group(error) => from_group(map, shard, leader, error),
            ServeError::StaleRoute(descriptor) => stale_route(map, shard, descriptor.as_ref()),
            ServeError::CompactionRace => from_group(map, shard, leader, GroupError::TooStale),
            ServeError::VersionGone { oldest } => {
                let message = format!(
                    "the version is older than the keyspace's history; the oldest is {oldest}"
                );
                with_shard(Fault::new(Reason::VersionGone, message), map, shard)
                    .with(metadata::OLDEST_VERSION, oldest)
            }
            ServeError::Other(fault) => with_shard(*fault, map, shard),
        }
    }
}

impl From<GroupError> for ServeError {
    fn from(error: GroupError) -> ServeError {
        ServeError::Group(error)
    }
}

impl From<Fault> for ServeError {
    fn from(fault: Fault) -> ServeError {
        ServeError::Other(Box::new(fault))
    }
}

impl From<StorageError> for ServeError {
    fn from(error: StorageError) -> ServeError {
        let fault = match &error {
            StorageError::Corruption { file, offset, .. } => {
                Fault::new(Reason::Corruption, error.to_string())
                    .with(metadata::FILE, file.display())
                    .with(metadata::OFFSET, offset)
            }
            _ => Fault::new(Reason::Internal, format!("the state could not be read: {error}")),
        };
        ServeError::from(fault)
    }
}

/// Attaches the shard id and epochs.
fn with_shard(fault: Fault, map: Option<&ShardMap>, shard: ShardId) -> Fault {
    let fault = fault.with(metadata::SHARD, shard);
    let Some(map) = map else { return fault };
    let fault = fault.with(metadata::MAP_EPOCH, map.epoch());
    match map.shard(shard) {
        Some(shard) => fault.with(metadata::EPOCH, shard.epoch),
        None => fault,
    }
}

/// Builds the error for a peer's response of the wrong kind.
pub fn mismatched() -> Fault {
    Fault::new(Reason::Internal, "the response does not match the request")
        .with_outcome(Outcome::Unknown)
}

/// Metadata that names the entity on a local replica. The wait removes it, so an error from another
/// node never has it.
const ENTITY: &str = "entity";

/// Builds the error for a write that a local replica has refused because of a lock.
pub(crate) fn locked(shard: ShardId, entity: Entity) -> Fault {
    let message =
        "a batch over several entities has locked the key: retry with the same request id";
    Fault::new(Reason::KeyLocked, message)
        .with(metadata::SHARD, shard)
        .with(ENTITY, format!("{}/{}", entity.keyspace, entity.position))
}

/// Removes the entity from an error of [`locked`], and returns it with its shard.
pub(crate) fn take_entity(fault: &mut Fault) -> Option<(ShardId, Entity)> {
    let text = fault.metadata.remove(ENTITY)?;
    let (keyspace, position) = text.split_once('/')?;
    let entity = Entity { keyspace: keyspace.parse().ok()?, position: position.parse().ok()? };
    Some((ShardId(fault.number(metadata::SHARD)?), entity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_group_errors_have_an_unknown_outcome() {
        let refusals = [
            GroupError::NotLeader { leader: None },
            GroupError::Overloaded { retry_after: Duration::from_millis(7) },
            GroupError::Expired,
            GroupError::ClockOutOfBound,
            GroupError::TooStale,
            GroupError::DiskFull,
            GroupError::TooLarge { bytes: 9, max: 8 },
            GroupError::Storage("broken".into()),
            GroupError::Stopped,
        ];
        for refusal in refusals {
            let fault = from_group(None, ShardId(3), None, refusal);
            assert_eq!(fault.outcome, Outcome::NotApplied, "{fault}");
        }
        let fault = from_group(None, ShardId(3), None, GroupError::Unknown("gone".into()));
        assert_eq!((fault.reason, fault.outcome), (Reason::OutcomeUnknown, Outcome::Unknown));
        assert_eq!(fault.number(metadata::SHARD), Some(3));
    }

    #[test]
    fn leader_hint_round_trips() {
        let leader = LeaderHint { node: NodeId(4), term: 9 };
        assert_eq!(leader_of(&not_leader(None, ShardId(1), Some(leader))), Some(leader));
        assert_eq!(leader_of(&not_leader(None, ShardId(1), None)), None);
    }
}
