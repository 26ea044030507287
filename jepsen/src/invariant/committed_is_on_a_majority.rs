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
    let leads = |sample: &&Sample| sample.status.state == RaftRole::Leader && !sample.status.joint;
    samples.iter().filter(leads).filter_map(|leader| lacking(leader, samples)).collect()
}

fn lacking(leader: &Sample, samples: &[Sample]) -> Option<String> {
    let committed = leader.status.committed?.index;
    let members = leader.status.members.iter();
    let voters = members.filter(|(_, member)| member.role == Role::Voter);
    let voters: Vec<u64> = voters.map(|(replica, _)| *replica).collect();
    let lacks = |voter: &&u64| {
        let seen = samples.iter().find(|sample| sample.replica == **voter);
        seen.is_some_and(|sample| {
            !sample.is_fenced && sample.status.last_index.unwrap_or(0) < committed
        })
    };
    let without: Vec<u64> = voters.iter().filter(lacks).copied().collect();
    (2 * (voters.len() - without.len()) <= voters.len()).then(|| {
        format!(
            "committed entries are in the logs of a majority: shard {}: {committed} is \
             missing on {without:?}",
            leader.shard
        )
    })
}
