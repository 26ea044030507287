//! Checks that a replica that is a learner according to its own log neither campaigns nor leads.

use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::Role;

use super::{Invariant, Sample};

/// Stateless, because a read replica may become a voter later.
#[derive(Default)]
pub(super) struct LearnersNeverVote;

impl Invariant for LearnersNeverVote {
    fn rule(&self) -> &'static str {
        "a read replica never campaigns or leads"
    }

    fn sample(&mut self, sample: &Sample) -> Option<String> {
        let campaigns_or_leads =
            matches!(sample.status.state, RaftRole::Leader | RaftRole::Candidate);
        let member = sample.status.members.get(&sample.replica);
        let is_learner = member.is_some_and(|member| member.role == Role::Learner);
        (campaigns_or_leads && is_learner)
            .then(|| format!("replica {} is {:?}", sample.replica, sample.status.state))
    }
}
