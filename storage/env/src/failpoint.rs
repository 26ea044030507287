//! Lists the failpoints: named steps at which tests delay, fail or kill a node.
//!
//! They are defined here because every higher crate has some. A node reports each one to its
//! [`Exec`](crate::exec::Exec), which picks the action, so nodes in one process are controlled
//! separately. The production executor always continues. Real processes can also be paused at
//! [`Failpoint::CONTROLLER`] (`test.hold_steps`). Release builds compile the reports out.

use std::time::Duration;

macro_rules! points {
    ($($(#[doc = $what:literal])+ $point:ident,)+) => {
        /// A point between two steps: the previous step is complete and the next has not started.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        #[non_exhaustive]
        pub enum Failpoint {
            $($(#[doc = $what])+ $point,)+
        }

        impl Failpoint {
            /// All failpoints.
            pub const ALL: &'static [Failpoint] = &[$(Failpoint::$point,)+];

            /// Returns a one-sentence description of the state at this failpoint.
            pub fn description(self) -> &'static str {
                match self {
                    $(Failpoint::$point => concat!($($what,)+).trim_ascii(),)+
                }
            }
        }
    };
}

points! {
    // The node's log.
    /// Recovery has truncated a torn batch.
    TornTailCut,
    /// A batch of the node's log is about to be written.
    LogWrite,
    /// The batch is written but not synced.
    LogSync,
    /// The batch is synced but not acknowledged.
    LogSynced,
    /// The log is about to roll over to a new segment.
    LogSegment,
    /// Freed log segments are about to be removed.
    LogFree,
    /// The disk has no space for another log segment.
    LogFull,
    // One replica's log.
    /// A replica is about to save a vote, for itself or another.
    VoteSave,
    /// The vote is durable but not acknowledged.
    VoteSaved,
    /// Entries are readable and queued for the disk.
    EntriesQueued,
    /// The entries are durable but not acknowledged.
    EntriesFlushed,
    /// A replica is about to truncate another leader's entries.
    Truncate,
    /// The entries are truncated.
    Truncated,
    /// A replica is about to purge its log up to its durable state.
    Purge,
    /// Reads are waiting for a leadership check.
    ReadAsked,
    /// The leadership check has passed; its reads have not run yet.
    ReadChecked,
    // One replica's state machine.
    /// Committed entries are about to be applied.
    Apply,
    /// An inline batch is discarded after a cache miss; a blocking thread is about to repeat it.
    InlineDiscarded,
    /// The entries are applied; no response was sent.
    Applied,
    /// A retry was already applied under an earlier leader and gets the stored result.
    RetryKnown,
    /// A store is about to be flushed.
    Flush,
    /// The store is flushed; the log is not purged yet.
    Flushed,
    /// A snapshot's files exist; nothing was sent.
    SnapshotMade,
    /// A replica has space for a snapshot but has received no file.
    SnapshotBegun,
    /// All snapshot files are received, verified and synced.
    SnapshotReceived,
    /// The old store is closed; the new one is not swapped in.
    SnapshotSwap,
    /// The new store is swapped in.
    SnapshotInstalled,
    // Split steps on a parent replica, in order. A crash after any of them has the same result: the
    // split is reapplied until the parent's batch is durable.
    /// The child's store was prepared ahead of the split; a restart removes it.
    SplitExpected,
    /// All entries before the split are written, and the split is validated.
    SplitJudged,
    /// The parent's checkpoint is in the child's directory; a restart removes it.
    SplitCheckpointed,
    /// The checkpoint has the child's metadata; a restart still removes it.
    SplitRewritten,
    /// The child's store is complete and survives a restart.
    SplitMade,
    /// The child exists in the log and is never created again.
    SplitCreated,
    /// The parent's batch with the split is written.
    SplitApplied,
    /// The child runs.
    SplitStarted,
    /// A reapplied split finds its existing child.
    SplitRepeated,
    // Merge steps on the replicas of both groups. A crash after any of them has the same result:
    // the neighbour is kept until the merge is durable, so the merge can be reapplied.
    /// The right group has written its freeze batch.
    FreezeWritten,
    /// The freeze is durable, and the replica may report it.
    FreezeSealed,
    /// The left replica has found its frozen neighbour.
    NeighbourFound,
    /// The left replica has no out-of-range keys left.
    ForeignDropped,
    /// The neighbour's keys are written.
    NeighbourIngested,
    /// The batch that takes ownership of the neighbour's keys is written.
    NeighbourAbsorbed,
    /// The merge is durable.
    NeighbourFlushed,
    // Steps of a batch over several entities, on the leaders of its shards.
    /// The home's leader coordinates a batch; no participant is asked yet.
    BatchBegun,
    /// A participant has applied a prepare, but has not answered.
    PrepareApplied,
    /// All participants have voted or timed out; the commit is not proposed.
    BatchPrepared,
    /// The commit has ended; the caller is not answered, and no participant is told.
    BatchDecided,
    /// The home's leader is about to resolve the participants of a record.
    ResolveBegun,
    /// A participant has applied a resolve or a discard, but has not answered.
    LockEnded,
    /// All participants have resolved; the record still exists.
    BatchResolved,
    /// A lock is past its deadline; the home is not asked yet.
    InquiryBegun,
    /// The home has answered an inquiry; the lock still exists.
    InquiryAnswered,
    // Controller steps.
    /// An operation is recorded but not started.
    OperationRecorded,
    /// The shard map lists a move's new replica and the one it replaces.
    MoveBegun,
    /// A node is about to be asked to create a replica.
    Make,
    /// The replica is created, but that is not recorded.
    Made,
    /// A group is about to be asked to add a replica.
    Add,
    /// The replica is added; the shard map lacks the group's new epoch.
    Added,
    /// The shard map has the group's new epoch.
    EpochRecorded,
    /// The shard map is about to mark a read replica as readable.
    Settle,
    /// The read replica is marked as readable.
    Settled,
    /// A group is about to promote a replica in place of another voter.
    Promote,
    /// The replica is a voter; the shard map is not updated.
    Promoted,
    /// A group is about to remove a voter without a replacement.
    Retire,
    /// The voter is removed; the shard map is not updated.
    Retired,
    /// The shard map lists the new voters, and the records list the replicas to remove.
    VotersRecorded,
    /// An abandoned or surplus replica is about to be removed from the shard map.
    Withdraw,
    /// The replica is out of the shard map but still a member of its group.
    Withdrawn,
    /// A group is about to remove a learner.
    Remove,
    /// The learner is no longer a member.
    Removed,
    /// A node is about to be asked to destroy a replica.
    Destroy,
    /// The replica is destroyed; the records are not updated.
    Destroyed,
    /// The replica is removed from the records.
    Forgotten,
    /// An interrupted membership change is about to be completed.
    Finish,
    /// The membership change is complete.
    Finished,
    /// The child of a split has its ids; the group is not notified yet.
    SplitPlanned,
    /// A group is about to be asked to split.
    Split,
    /// The group has split; the shard map is not updated.
    SplitDone,
    /// The shard map has both shards.
    SplitRecorded,
    /// A group is about to be notified of a cancelled split, which fences earlier commands.
    SplitCancel,
    /// The group knows that the split is cancelled.
    SplitCancelled,
    /// The split is no longer recorded as in progress: it ends or is replanned.
    SplitTakenBack,
    /// The right shard's replicas are to move to the left shard's nodes for a merge.
    GatherBegun,
    /// A merge is recorded with both epochs; neither group is notified yet.
    MergePlanned,
    /// One of the two groups is about to be notified of the merge.
    Announce,
    /// The group knows of the merge.
    Announced,
    /// The freeze deadline is running; the right group is not notified yet.
    FreezePlanned,
    /// The right group is about to be asked to freeze.
    Freeze,
    /// The right group is frozen.
    Frozen,
    /// The decision to merge is recorded.
    AbsorbDecided,
    /// The left group is about to be asked to absorb the right one.
    Absorb,
    /// The left group has absorbed the right one; the shard map still has both.
    Absorbed,
    /// The shard map has the merged shard.
    MergeRecorded,
    /// Every replica has flushed the merge, and the records list the replicas to remove.
    MergeFlushed,
    /// The left group is about to be notified that the merge is complete.
    EndMerge,
    /// The left group has ended the merge; the records are not updated.
    MergeEnded,
    /// The decision to cancel a merge is recorded.
    CancelDecided,
    /// The right group is about to be asked to thaw.
    Thaw,
    /// The right group serves requests again.
    Thawed,
    /// The left group is about to be notified of the cancelled merge.
    Release,
    /// The left group knows that the merge is cancelled.
    Released,
    /// The merge is no longer recorded as in progress: it ends or is retried.
    MergeTakenBack,
    /// An operation is recorded as ended.
    OperationEnded,
}

/// Action at a failpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailAction {
    /// Continue.
    GoOn,
    /// Continue after this delay; immediately in synchronous code.
    Wait(Duration),
    /// Fail the next step with a disk error. Only if [`Failpoint::can_fail`].
    Fail,
    /// Kill the node.
    End,
}

impl Failpoint {
    /// A replica's failpoints during a split, in order.
    pub const SPLIT: [Failpoint; 8] = [
        Failpoint::SplitExpected,
        Failpoint::SplitJudged,
        Failpoint::SplitCheckpointed,
        Failpoint::SplitRewritten,
        Failpoint::SplitMade,
        Failpoint::SplitCreated,
        Failpoint::SplitApplied,
        Failpoint::SplitStarted,
    ];

    /// The replicas' failpoints during a merge, in order.
    pub const MERGE: [Failpoint; 7] = [
        Failpoint::FreezeWritten,
        Failpoint::FreezeSealed,
        Failpoint::NeighbourFound,
        Failpoint::ForeignDropped,
        Failpoint::NeighbourIngested,
        Failpoint::NeighbourAbsorbed,
        Failpoint::NeighbourFlushed,
    ];

    /// The controller's failpoints, in order.
    pub const CONTROLLER: [Failpoint; 51] = [
        Failpoint::OperationRecorded,
        Failpoint::MoveBegun,
        Failpoint::Make,
        Failpoint::Made,
        Failpoint::Add,
        Failpoint::Added,
        Failpoint::EpochRecorded,
        Failpoint::Settle,
        Failpoint::Settled,
        Failpoint::Promote,
        Failpoint::Promoted,
        Failpoint::Retire,
        Failpoint::Retired,
        Failpoint::VotersRecorded,
        Failpoint::Withdraw,
        Failpoint::Withdrawn,
        Failpoint::Remove,
        Failpoint::Removed,
        Failpoint::Destroy,
        Failpoint::Destroyed,
        Failpoint::Forgotten,
        Failpoint::Finish,
        Failpoint::Finished,
        Failpoint::SplitPlanned,
        Failpoint::Split,
        Failpoint::SplitDone,
        Failpoint::SplitRecorded,
        Failpoint::SplitCancel,
        Failpoint::SplitCancelled,
        Failpoint::SplitTakenBack,
        Failpoint::GatherBegun,
        Failpoint::MergePlanned,
        Failpoint::Announce,
        Failpoint::Announced,
        Failpoint::FreezePlanned,
        Failpoint::Freeze,
        Failpoint::Frozen,
        Failpoint::AbsorbDecided,
        Failpoint::Absorb,
        Failpoint::Absorbed,
        Failpoint::MergeRecorded,
        Failpoint::MergeFlushed,
        Failpoint::EndMerge,
        Failpoint::MergeEnded,
        Failpoint::CancelDecided,
        Failpoint::Thaw,
        Failpoint::Thawed,
        Failpoint::Release,
        Failpoint::Released,
        Failpoint::MergeTakenBack,
        Failpoint::OperationEnded,
    ];

    /// Returns the name used in logs: `VotersRecorded` is `voters-recorded`.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }

    /// Returns whether a disk error can be injected here.
    pub fn can_fail(self) -> bool {
        matches!(
            self,
            Failpoint::LogWrite
                | Failpoint::LogSync
                | Failpoint::SnapshotBegun
                | Failpoint::SnapshotReceived
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn failpoints_are_listed_once_with_unique_names() {
        let names: BTreeSet<String> =
            Failpoint::ALL.iter().map(|failpoint| failpoint.name()).collect();
        assert_eq!(names.len(), Failpoint::ALL.len());
        assert_eq!(Failpoint::VotersRecorded.name(), "voters-recorded");
        assert!(Failpoint::ALL.iter().all(|failpoint| failpoint.description().ends_with('.')));
        for list in [&Failpoint::SPLIT[..], &Failpoint::MERGE, &Failpoint::CONTROLLER] {
            assert!(list.is_sorted_by(|a, b| *b as u8 == *a as u8 + 1), "{list:?}");
        }
        // A failpoint appended to the enum must also be added to the list.
        assert_eq!(Failpoint::CONTROLLER.last(), Failpoint::ALL.last());
    }
}
