//! Defines the operation that is interrupted at each failpoint, its participants, and its valid
//! outcomes. Pure, except for the call that starts the operation; `steps` kills the nodes.
//!
//! In a split, the source is the leader's node and the target is another voter's. In a merge, they
//! are the nodes that lead the right and the left shard.

use std::collections::BTreeMap;

use coracle_client::admin::{Admin, OperationState, SplitAt};
use coracle_client::topology::Shard;
use coracle_client::{ClusterMap, Error, NodeId, ShardId};
use coracle_storage_env::failpoint::Failpoint;

use crate::cluster::process::Leader;
use crate::testbed::moves::{self, Placement};

/// An operation started to reach a failpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Work {
    /// A voter moves.
    Move,
    /// A move is cancelled after its new replica has become a member.
    Cancel,
    /// A read replica is added to every shard and removed again.
    ReadReplicas,
    /// The target node stays down until its joining replica is abandoned.
    GiveUp,
    /// A group's only voter moves.
    OnlyVoter,
    /// A group's leader is killed during a membership change.
    JointConfig,
    /// A shard is split.
    Split,
    /// A split is cancelled before its group receives the command.
    CancelSplit,
    /// Two adjacent shards on the same nodes are merged.
    Merge,
    /// Two adjacent shards on different nodes are merged.
    Gather,
    /// A merge is cancelled after it was announced to both groups.
    CancelMerge,
}

/// Returns the operations to interrupt at a failpoint.
pub(super) fn works_at(point: Failpoint) -> &'static [Work] {
    match point {
        Failpoint::Settle | Failpoint::Settled => &[Work::ReadReplicas],
        Failpoint::Withdraw | Failpoint::Withdrawn => &[Work::GiveUp],
        Failpoint::Remove | Failpoint::Removed => &[Work::Cancel],
        Failpoint::Retire | Failpoint::Retired => &[Work::OnlyVoter],
        Failpoint::Finish | Failpoint::Finished => &[Work::JointConfig],
        Failpoint::SplitPlanned
        | Failpoint::Split
        | Failpoint::SplitDone
        | Failpoint::SplitRecorded => &[Work::Split],
        Failpoint::SplitCancel | Failpoint::SplitCancelled | Failpoint::SplitTakenBack => {
            &[Work::CancelSplit]
        }
        Failpoint::GatherBegun => &[Work::Gather],
        Failpoint::MergePlanned
        | Failpoint::Announce
        | Failpoint::Announced
        | Failpoint::FreezePlanned
        | Failpoint::Freeze
        | Failpoint::Frozen
        | Failpoint::AbsorbDecided
        | Failpoint::Absorb
        | Failpoint::Absorbed
        | Failpoint::MergeRecorded
        | Failpoint::MergeFlushed
        | Failpoint::EndMerge
        | Failpoint::MergeEnded => &[Work::Merge],
        Failpoint::CancelDecided
        | Failpoint::Thaw
        | Failpoint::Thawed
        | Failpoint::Release
        | Failpoint::Released
        | Failpoint::MergeTakenBack => &[Work::CancelMerge],
        Failpoint::OperationRecorded | Failpoint::OperationEnded => {
            &[Work::Move, Work::Split, Work::Merge]
        }
        Failpoint::Destroy | Failpoint::Destroyed | Failpoint::Forgotten => {
            &[Work::Move, Work::Merge]
        }
        _ => &[Work::Move],
    }
}

impl Work {
    pub(super) fn is_merge(self) -> bool {
        matches!(self, Work::Merge | Work::Gather | Work::CancelMerge)
    }

    pub(super) fn is_split(self) -> bool {
        matches!(self, Work::Split | Work::CancelSplit)
    }

    /// Returns the failpoint at which the harness cancels the operation.
    pub(super) fn cancelled_at(self) -> Option<Failpoint> {
        match self {
            Work::Cancel => Some(Failpoint::Added),
            Work::CancelSplit => Some(Failpoint::SplitPlanned),
            Work::CancelMerge => Some(Failpoint::Announced),
            _ => None,
        }
    }
}

/// The shards and nodes involved in a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Roles {
    /// The shard that moves, is split, or survives the merge.
    pub(super) shard: ShardId,
    /// For a merge, the absorbed shard.
    pub(super) right: Option<ShardId>,
    /// For a split, the first position of the new shard.
    pub(super) at: u64,
    /// For a move, the source node.
    pub(super) from: NodeId,
    /// For a move, the target node.
    pub(super) to: NodeId,
    pub(super) controller: usize,
    /// Source process: the leaving replica's (move), the leader (split), or the right shard's
    /// leader (merge).
    pub(super) source: usize,
    /// Target process: the new replica's (move), another voter (split), or the left shard's leader
    /// (merge).
    pub(super) target: usize,
}

impl Roles {
    /// Starts the operation.
    pub(super) async fn start(self, work: Work, admin: &Admin) -> Result<(), Error> {
        match self.right {
            Some(right) => admin.merge_shards(self.shard, right, false).await.map(drop),
            None if work.is_split() => {
                admin.split_shard(self.shard, SplitAt::Position(self.at), false).await.map(drop)
            }
            None => admin.move_replica(self.shard, self.from, self.to).await.map(drop),
        }
    }

    /// Describes the operation.
    pub(super) fn describe(&self, work: Work) -> String {
        match self.right {
            Some(right) => format!("shard {right} into shard {}", self.shard),
            None if work.is_split() => format!("shard {} split", self.shard),
            None => format!("shard {} from n{} to n{}", self.shard, self.from, self.to),
        }
    }
}

/// Cluster state from which a round's participants are chosen.
pub(super) struct RolePicker<'a> {
    /// Node id of each process.
    pub(super) ids: &'a [NodeId],
    pub(super) leaders: &'a BTreeMap<ShardId, Leader>,
    /// The process that leads the meta group.
    pub(super) controller: usize,
    /// Round number, which rotates the choice.
    pub(super) round: usize,
}

impl RolePicker<'_> {
    /// Chooses a move that avoids the controller's node, if there are enough nodes.
    pub(super) fn for_move(&self, map: &ClusterMap) -> Result<Roles, String> {
        let (shard, turn) = self.shard(map);
        let holds = |node: &NodeId| shard.replicas.iter().any(|replica| replica.node == *node);
        let pick = |wanted: bool| {
            let fit = (0..self.ids.len()).filter(|at| holds(&self.ids[*at]) == wanted).collect();
            self.rank(fit, turn).ok_or("no source or target node")
        };
        let (source, target) = (pick(true)?, pick(false)?);
        let (from, to) = (self.ids[source], self.ids[target]);
        let controller = self.controller;
        Ok(Roles { shard: shard.id, right: None, at: 0, from, to, controller, source, target })
    }

    /// Chooses a shard to split, with one of its followers as the target.
    pub(super) fn for_split(&self, map: &ClusterMap) -> Result<Roles, String> {
        let (shard, turn) = self.shard(map);
        let source = self.leader(shard.id)?;
        let holds = |node: &NodeId| shard.replicas.iter().any(|replica| replica.node == *node);
        let others = (0..self.ids.len()).filter(|at| *at != source && holds(&self.ids[*at]));
        let target = self.rank(others.collect(), turn).unwrap_or(source);
        let (from, to) = (self.ids[source], self.ids[target]);
        let at = moves::middle(shard.start, shard.end);
        let controller = self.controller;
        Ok(Roles { shard: shard.id, right: None, at, from, to, controller, source, target })
    }

    /// Returns the participants of a merge of two adjacent shards.
    pub(super) fn for_merge(&self, left: ShardId, right: ShardId) -> Result<Roles, String> {
        let (source, target) = (self.leader(right)?, self.leader(left)?);
        let (from, to) = (self.ids[source], self.ids[target]);
        let (right, controller) = (Some(right), self.controller);
        Ok(Roles { shard: left, right, at: 0, from, to, controller, source, target })
    }

    fn shard<'m>(&self, map: &'m ClusterMap) -> (&'m Shard, usize) {
        let shards: Vec<_> = map.shards.iter().filter(|shard| shard.id.0 != 0).collect();
        (shards[self.round % shards.len()], self.round / shards.len())
    }

    fn leader(&self, shard: ShardId) -> Result<usize, String> {
        let leads = self.leaders.get(&shard);
        leads.map(|leads| leads.at).ok_or_else(|| format!("shard {shard} has no leader"))
    }

    /// Chooses a candidate by rotation, with the controller as the last resort.
    fn rank(&self, mut fit: Vec<usize>, turn: usize) -> Option<usize> {
        let count = fit.len().max(1);
        fit.rotate_left(turn % count);
        fit.sort_by_key(|at| *at == self.controller);
        fit.first().copied()
    }
}

/// Chooses two adjacent shards with voters on the same nodes, rotating by `round`.
pub(super) fn colocated_pair(map: &ClusterMap, round: usize) -> Option<(ShardId, ShardId)> {
    let placement = moves::placement(map);
    let mut arcs: Vec<&Shard> = map.shards.iter().filter(|shard| shard.id.0 != 0).collect();
    arcs.sort_by_key(|shard| shard.start);
    let fits = |pair: &[&Shard]| placement[&pair[0].id] == placement[&pair[1].id];
    let pairs: Vec<_> = arcs.windows(2).filter(|pair| fits(pair)).collect();
    let pair = pairs.get(round % pairs.len().max(1))?;
    Some((pair[0].id, pair[1].id))
}

/// Classifies an outcome by the operation's state and the placement before and after; `None` if it
/// is invalid.
pub(super) fn outcome(
    work: Work,
    roles: Roles,
    state: Option<OperationState>,
    then: &Placement,
    now: &Placement,
) -> Option<&'static str> {
    let wanted = wanted(work, roles, then, now);
    let is_done = wanted.as_ref() == Some(now);
    // Replicas that were moved to colocate the shards are not moved back.
    let is_undone = match (work, roles.right) {
        (Work::Gather, Some(right)) => {
            let without = |placement: &Placement| {
                let others = placement.iter().filter(|(shard, _)| **shard != right);
                others.map(|(shard, voters)| (*shard, voters.clone())).collect::<Placement>()
            };
            now.contains_key(&right) && without(now) == without(then)
        }
        _ => now == then,
    };
    match state {
        Some(OperationState::Done) if is_done => Some("done"),
        Some(OperationState::Cancelled | OperationState::Failed) if is_undone => Some("undone"),
        // The cancellation came too late to roll back.
        Some(OperationState::Cancelled) if is_done => Some("done after all"),
        None if work == Work::ReadReplicas && is_undone => Some("rolled back"),
        _ => None,
    }
}

/// Returns the expected placement after success; `None` if `now` has the wrong set of shards.
fn wanted(work: Work, roles: Roles, then: &Placement, now: &Placement) -> Option<Placement> {
    let mut wanted = then.clone();
    match roles.right {
        Some(right) => drop(wanted.remove(&right)?),
        None if work.is_split() => {
            let mut new = now.keys().filter(|shard| !then.contains_key(shard));
            let (child, None) = (*new.next()?, new.next()) else { return None };
            let voters = wanted.get(&roles.shard)?.clone();
            wanted.insert(child, voters);
        }
        None => {
            let voters = wanted.get_mut(&roles.shard)?;
            voters.remove(&roles.from);
            voters.insert(roles.to);
        }
    }
    Some(wanted)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn placement(shards: &[(u64, [u64; 3])]) -> Placement {
        let nodes = |ids: &[u64; 3]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
        shards.iter().map(|(id, ids)| (ShardId(*id), nodes(ids))).collect()
    }

    fn roles(right: Option<u64>) -> Roles {
        let (from, to, right) = (NodeId(1), NodeId(4), right.map(ShardId));
        Roles { shard: ShardId(1), right, at: 7, from, to, controller: 0, source: 1, target: 2 }
    }

    #[test]
    fn every_failpoint_and_operation_is_covered() {
        let works: Vec<Work> = Failpoint::CONTROLLER
            .into_iter()
            .flat_map(|point| works_at(point).iter().copied())
            .collect();
        assert!(Failpoint::CONTROLLER.into_iter().all(|point| !works_at(point).is_empty()));
        for work in [Work::Move, Work::Cancel, Work::ReadReplicas, Work::GiveUp, Work::OnlyVoter] {
            assert!(works.contains(&work), "{work:?}");
        }
        for work in [Work::Split, Work::CancelSplit, Work::Merge, Work::Gather, Work::CancelMerge] {
            assert!(works.contains(&work), "{work:?}");
        }
    }

    #[test]
    fn operations_complete_or_roll_back_fully() {
        let (done, off) = (Some(OperationState::Done), Some(OperationState::Cancelled));
        let then = placement(&[(1, [1, 2, 3]), (2, [1, 2, 3])]);
        let moved = placement(&[(1, [4, 2, 3]), (2, [1, 2, 3])]);
        let split = placement(&[(1, [1, 2, 3]), (2, [1, 2, 3]), (3, [1, 2, 3])]);
        let strays = placement(&[(1, [1, 2, 3]), (2, [1, 2, 3]), (3, [1, 2, 4])]);
        let merged = placement(&[(1, [1, 2, 3])]);
        let (alone, pair) = (roles(None), roles(Some(2)));
        assert_eq!(outcome(Work::Move, alone, done, &then, &moved), Some("done"));
        assert_eq!(outcome(Work::Move, alone, done, &then, &then), None);
        assert_eq!(outcome(Work::Cancel, alone, off, &then, &then), Some("undone"));
        assert_eq!(outcome(Work::Cancel, alone, off, &then, &moved), Some("done after all"));
        assert_eq!(outcome(Work::Split, alone, done, &then, &split), Some("done"));
        assert_eq!(outcome(Work::Split, alone, done, &then, &strays), None, "wrong nodes");
        assert_eq!(outcome(Work::Split, alone, done, &then, &then), None);
        assert_eq!(outcome(Work::CancelSplit, alone, off, &then, &then), Some("undone"));
        assert_eq!(outcome(Work::Merge, pair, done, &then, &merged), Some("done"));
        assert_eq!(outcome(Work::Merge, pair, done, &then, &then), None);
        assert_eq!(outcome(Work::CancelMerge, pair, off, &then, &then), Some("undone"));
        let apart = placement(&[(1, [1, 2, 3]), (2, [1, 2, 4])]);
        assert_eq!(outcome(Work::Gather, pair, off, &apart, &then), Some("undone"), "moved");
        assert_eq!(outcome(Work::Gather, pair, done, &apart, &merged), Some("done"));
        assert_eq!(outcome(Work::Move, alone, None, &then, &then), None, "no operation recorded");
    }
}
