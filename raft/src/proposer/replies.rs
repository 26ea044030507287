//! Waits for a proposed entry and replies to its callers.
//!
//! A leader without a quorum fails its pending writes after one lease, so that clients move on
//! before their attempts time out. Shorter attempts would add retries under overload.

use std::time::Duration;

use coracle_storage_env::Mutant;

use super::queue::{QueueItem, WriteSender, Written};
use crate::error::{GroupError, Outcome};
use crate::raft_status::RaftStatus;
use crate::types::Replies;

/// An entry submitted to openraft.
pub(super) struct Proposed {
    pub(super) receiver: openraft::alias::OneshotReceiverOf<
        crate::types::TypeConfig,
        openraft::raft::ClientWriteResult<crate::types::TypeConfig>,
    >,
    pub(super) raft_status: RaftStatus,
    pub(super) lease: Duration,
}

/// Waits until the entry is applied, is refused, or has an unknown outcome.
pub(super) async fn wait_applied(
    proposed: Result<Proposed, GroupError>,
) -> Result<Replies, GroupError> {
    use openraft::errors::ClientWriteError;
    let Proposed { mut receiver, raft_status, lease } = proposed?;
    let mut timeout = lease;
    let result = loop {
        match tokio::time::timeout(timeout, &mut receiver).await {
            Ok(result) => break result,
            // The caller learns the outcome sooner by retrying the request id on the next leader.
            Err(_) if raft_status.has_lost_quorum(lease) => {
                return Err(GroupError::Unknown("the leader has lost its majority".to_owned()));
            }
            Err(_) => timeout = lease / 5,
        }
    };
    match result {
        Ok(Ok(response)) => Ok(response.data),
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
            Err(GroupError::NotLeader { leader: forward.leader_node.map(|member| member.node) })
        }
        Ok(Err(error)) => Err(GroupError::Unknown(error.to_string())),
        Err(_) => Err(GroupError::Unknown("the group stopped".to_owned())),
    }
}

pub(super) fn reply_all(
    senders: Vec<(WriteSender, Duration)>,
    result: Result<Replies, GroupError>,
    replicated: Duration,
) {
    match result {
        Ok(mut replies) => {
            if Mutant::SwapsAnswers.enabled() {
                replies.0.reverse();
            }
            assert_eq!(
                replies.0.len(),
                senders.len(),
                "apply gives every request of an entry exactly one reply"
            );
            for ((sender, queued), reply) in senders.into_iter().zip(replies.0) {
                // The caller may have timed out, with an unknown outcome.
                let _ = sender.send(Ok(Written { reply, queued, replicated }));
            }
        }
        Err(error) => {
            for (sender, _) in senders {
                let _ = sender.send(Err(error.clone()));
            }
        }
    }
}

pub(super) fn refuse(item: QueueItem, error: &GroupError) {
    assert!(error.outcome() == Outcome::NotApplied, "an unproposed write must fail as not applied");
    match item {
        QueueItem::Write(waiting) => drop(waiting.sender.send(Err(error.clone()))),
        QueueItem::Internal(_, _, sender) => drop(sender.send(Err(error.clone()))),
    }
}
