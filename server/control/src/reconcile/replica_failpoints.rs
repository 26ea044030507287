//! Maps replica steps and recorded changes to failpoints.
//!
//! Nothing pauses unless a test sets `test.hold_steps`.

use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::replica_records::ReplicaChange;
use coracle_server_planner::decide::replica_step::ReplicaStep;
use coracle_server_planner::operations_record::{Operations, has_ended};
use peer::MemberChange;
use v1::OperationState;

use crate::controller::Controller;
use crate::failpoints::Failpoint;

/// Returns the failpoints before and after a step. A step that only changes records has its second
/// failpoint after the write.
pub(super) fn failpoints_around(step: ReplicaStep) -> (Option<Failpoint>, Option<Failpoint>) {
    match step {
        ReplicaStep::Make => (Some(Failpoint::Make), Some(Failpoint::Made)),
        ReplicaStep::Add => (Some(Failpoint::Add), Some(Failpoint::Added)),
        ReplicaStep::Settle => (Some(Failpoint::Settle), None),
        ReplicaStep::Promote => (Some(Failpoint::Promote), Some(Failpoint::Promoted)),
        ReplicaStep::Retire => (Some(Failpoint::Retire), Some(Failpoint::Retired)),
        ReplicaStep::Withdraw => (Some(Failpoint::Withdraw), None),
        ReplicaStep::Remove => (Some(Failpoint::Remove), Some(Failpoint::Removed)),
        ReplicaStep::Destroy => (Some(Failpoint::Destroy), Some(Failpoint::Destroyed)),
        // For a permanently lost node, `Forget` only changes the records.
        ReplicaStep::Wait | ReplicaStep::Forget => (None, None),
    }
}

impl Controller {
    /// Makes a group leave its joint configuration.
    pub(super) async fn finish_joint(
        &self,
        leader: NodeId,
        shard: u64,
    ) -> Result<v1::GroupStatus, (String, Option<NodeId>)> {
        self.failpoints.at(Failpoint::Finish, shard, 0).await;
        let change = MemberChange::Finish.into();
        let finish = peer::ChangeMembers { shard, change, ..Default::default() };
        let finished = self.nodes.call_leader(leader, finish).await?;
        self.failpoints.at(Failpoint::Finished, shard, 0).await;
        Ok(finished)
    }

    /// Reaches the failpoints of recorded changes.
    pub(super) async fn change_failpoints(&self, changes: &[ReplicaChange]) {
        for change in changes {
            let (point, shard, replica) = match *change {
                ReplicaChange::Settle { shard, replica } => (Failpoint::Settled, shard, replica),
                ReplicaChange::Epoch { shard, .. } => (Failpoint::EpochRecorded, shard, 0),
                ReplicaChange::Voters { shard, .. } => (Failpoint::VotersRecorded, shard, 0),
                ReplicaChange::Withdraw { shard, replica, .. } => {
                    (Failpoint::Withdrawn, shard, replica)
                }
                ReplicaChange::Forget { replica } => (Failpoint::Forgotten, 0, replica),
            };
            self.failpoints.at(point, shard, replica).await;
        }
    }

    /// Reaches the failpoints of started moves and ended operations.
    pub(super) async fn operation_failpoints(&self, before: &Operations, after: &Operations) {
        for operation in &after.list {
            let old = before.find(operation.id);
            for step in &operation.moves {
                let old_move = old.into_iter().flat_map(|old| &old.moves);
                let old_move = old_move
                    .clone()
                    .find(|old| old.shard == step.shard && old.from_replica == step.from_replica);
                let started = step.state() == OperationState::Running
                    && old_move.is_none_or(|old_move| old_move.state() != OperationState::Running);
                let point = started.then_some(Failpoint::MoveBegun);
                self.failpoints.at(point, step.shard, step.to_replica).await;
            }
            let ended =
                has_ended(operation.state()) && old.is_some_and(|old| !has_ended(old.state()));
            self.failpoints.at(ended.then_some(Failpoint::OperationEnded), 0, 0).await;
        }
    }
}
