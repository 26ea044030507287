//! Maps the commands and recorded changes of splits and merges to failpoints.
//!
//! A leadership transfer has none, because it changes no merge state.

use coracle_proto::{peer, v1};
use peer::ReshapeStep;

use super::Entry;
use crate::cluster::points::Point;

/// Returns the failpoints before and after a command.
pub(in crate::cluster) fn around(
    operation: &v1::ClusterOperation,
    step: ReshapeStep,
) -> (Option<Point>, Option<Point>) {
    let merge = operation.merge.as_ref();
    let (before, after) = match step {
        ReshapeStep::Split => (Point::Split, Point::SplitDone),
        ReshapeStep::Thaw if merge.is_none() => (Point::SplitCancel, Point::SplitCancelled),
        ReshapeStep::Prepare => (Point::Announce, Point::Announced),
        ReshapeStep::Freeze => (Point::Freeze, Point::Frozen),
        ReshapeStep::Absorb => (Point::Absorb, Point::Absorbed),
        ReshapeStep::Thaw => (Point::Thaw, Point::Thawed),
        ReshapeStep::End if merge.is_some_and(|it| it.step() == v1::MergeStep::Cancel) => {
            (Point::Release, Point::Released)
        }
        ReshapeStep::End => (Point::EndMerge, Point::MergeEnded),
        // These change no replicated state.
        ReshapeStep::Unspecified | ReshapeStep::Points | ReshapeStep::Expect => {
            return (None, None);
        }
    };
    (Some(before), Some(after))
}

/// Returns the failpoint after a recorded change.
pub(in crate::cluster) fn behind(entry: &Entry) -> Option<Point> {
    Some(match entry {
        Entry::PlanSplit { .. } => Point::SplitPlanned,
        Entry::Split { .. } => Point::SplitRecorded,
        Entry::SplitAgain { .. } => Point::SplitTakenBack,
        Entry::Gather { .. } => Point::GatherBegun,
        Entry::Prepare => Point::MergePlanned,
        Entry::Freeze { .. } => Point::FreezePlanned,
        Entry::Absorb { .. } => Point::AbsorbDecided,
        Entry::Taken { .. } => Point::MergeRecorded,
        Entry::Flushed => Point::MergeFlushed,
        Entry::Cancel { .. } => Point::CancelDecided,
        Entry::Back { .. } => Point::MergeTakenBack,
        // These end the operation, or only request its cancellation.
        Entry::Ended { .. } | Entry::End { .. } | Entry::GiveUp { .. } => return None,
    })
}
