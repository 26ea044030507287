//! Checks that a group has at least one voter and no two voters on one node.

use std::collections::BTreeMap;

use coracle_raft::types::Role;

use super::{Invariant, Sample};

/// The stateless check.
#[derive(Default)]
pub(super) struct DistinctVoters;

impl Invariant for DistinctVoters {
    fn rule(&self) -> &'static str {
        "a group has voters, and no two of them on one node"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let members = &sample.status.members;
        // The replica has not received a membership yet.
        if members.is_empty() {
            return None;
        }
        let mut voters: BTreeMap<u64, u64> = BTreeMap::new();
        for (replica, member) in members.iter().filter(|(_, one)| one.role == Role::Voter) {
            if let Some(other) = voters.insert(member.node.0, *replica) {
                return Some(format!(
                    "replicas {other} and {replica} vote on node {}",
                    member.node
                ));
            }
        }
        voters.is_empty().then(|| format!("replica {} knows no voter", sample.replica))
    }
}
