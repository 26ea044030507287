//! Checks that a leader's committed entries are in the logs of a majority of its voters. Stateless:
//! compares the samples of one moment.
//!
//! A rolled-back disk inevitably loses entries. They are lost for the group only if the replicas
//! that lack them elect a leader. A rolled-back replica grants no vote during its embargo or while
//! no peer accepts its node, and an accepting peer first reports the rollback, which stops the
//! replica. It therefore counts here only once it could vote. On any other disk a missing entry is
//! a product bug, whether or not the replica votes.

use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::Role;

use super::Sample;

/// Returns the violations. Voters without a sample are assumed to have the entries.
pub(super) fn check(samples: &[Sample]) -> Vec<String> {
    let is_leader =
        |sample: &&Sample| sample.status.state == RaftRole::Leader && !sample.status.joint;
    samples.iter().filter(is_leader).filter_map(|leader| check_leader(leader, samples)).collect()
}

fn check_leader(leader: &Sample, samples: &[Sample]) -> Option<String> {
    let committed = leader.status.committed?.index;
    let members = leader.status.members.iter();
    let voters = members.filter(|(_, member)| member.role == Role::Voter);
    let voters: Vec<u64> = voters.map(|(replica, _)| *replica).collect();
    let misses_entry = |voter: &&u64| {
        let sampled = samples.iter().find(|sample| sample.replica == **voter);
        sampled.is_some_and(|sample| {
            !sample.cannot_vote && sample.status.last_index.unwrap_or(0) < committed
        })
    };
    let lagging: Vec<u64> = voters.iter().filter(misses_entry).copied().collect();
    (2 * (voters.len() - lagging.len()) <= voters.len()).then(|| {
        format!(
            "committed entries are in the logs of a majority: shard {}: {committed} is \
             missing on {lagging:?}",
            leader.shard
        )
    })
}
