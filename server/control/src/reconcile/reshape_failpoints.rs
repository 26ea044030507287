//! Maps the commands and recorded changes of splits and merges to failpoints.
//!
//! A leadership transfer has none, because it changes no merge state.

use coracle_proto::{peer, v1};
use coracle_server_planner::decide::reshape::ReshapeChange;
use peer::ReshapeStep;

use crate::failpoints::Failpoint;

/// Returns the failpoints before and after a command.
pub(crate) fn failpoints_around(
    operation: &v1::ClusterOperation,
    step: ReshapeStep,
) -> (Option<Failpoint>, Option<Failpoint>) {
    let merge = operation.merge.as_ref();
    let (before, after) = match step {
        ReshapeStep::Split => (Failpoint::Split, Failpoint::SplitDone),
        ReshapeStep::Thaw if merge.is_none() => (Failpoint::SplitCancel, Failpoint::SplitCancelled),
        ReshapeStep::Prepare => (Failpoint::Announce, Failpoint::Announced),
        ReshapeStep::Freeze => (Failpoint::Freeze, Failpoint::Frozen),
        ReshapeStep::Absorb => (Failpoint::Absorb, Failpoint::Absorbed),
        ReshapeStep::Thaw => (Failpoint::Thaw, Failpoint::Thawed),
        ReshapeStep::End if merge.is_some_and(|it| it.step() == v1::MergeStep::Cancel) => {
            (Failpoint::Release, Failpoint::Released)
        }
        ReshapeStep::End => (Failpoint::EndMerge, Failpoint::MergeEnded),
        // These change no replicated state.
        ReshapeStep::Unspecified | ReshapeStep::Points | ReshapeStep::Expect => {
            return (None, None);
        }
    };
    (Some(before), Some(after))
}

/// Returns the failpoint after a recorded change.
pub(crate) fn failpoint_after(change: &ReshapeChange) -> Option<Failpoint> {
    Some(match change {
        ReshapeChange::PlanSplit { .. } => Failpoint::SplitPlanned,
        ReshapeChange::Split { .. } => Failpoint::SplitRecorded,
        ReshapeChange::SplitAgain { .. } => Failpoint::SplitTakenBack,
        ReshapeChange::Gather { .. } => Failpoint::GatherBegun,
        ReshapeChange::Prepare => Failpoint::MergePlanned,
        ReshapeChange::Freeze { .. } => Failpoint::FreezePlanned,
        ReshapeChange::Absorb { .. } => Failpoint::AbsorbDecided,
        ReshapeChange::Taken { .. } => Failpoint::MergeRecorded,
        ReshapeChange::Flushed => Failpoint::MergeFlushed,
        ReshapeChange::Cancel { .. } => Failpoint::CancelDecided,
        ReshapeChange::Back { .. } => Failpoint::MergeTakenBack,
        // These end the operation, or only request its cancellation.
        ReshapeChange::Ended { .. } | ReshapeChange::End { .. } | ReshapeChange::GiveUp { .. } => {
            return None;
        }
    })
}
