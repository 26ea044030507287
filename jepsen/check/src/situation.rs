//! Lists and counts the situations that runs must cover: those in which a faulty protocol loses
//! data. They are detected from failpoints (`tracker`), crashes (`cluster::sim`), injected faults
//! (`nemesis`) and the history (`simulation`).
//!
//! A sweep proves nothing about a situation that it never reaches.

mod tracker;
mod coverage;

pub use coverage::Coverage;
pub use tracker::Unfinished;

macro_rules! situations {
    ($($(#[doc = $what:literal])+ $situation:ident = $name:literal,)+) => {
        /// A situation that sweeps must cover.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Situation {
            $($(#[doc = $what])+ $situation,)+
        }

        impl Situation {
            /// All situations.
            pub const ALL: &'static [Situation] = &[$(Situation::$situation,)+];

            /// Returns the name used in reports.
            pub fn name(self) -> &'static str {
                match self {
                    $(Situation::$situation => $name,)+
                }
            }

            /// Returns a one-sentence description.
            pub fn what(self) -> &'static str {
                match self {
                    $(Situation::$situation => concat!($($what,)+).trim_ascii(),)+
                }
            }
        }
    };
}

situations! {
    /// A leader crashes after a follower has its last entry, before its own sync.
    DiesBeforeItsOwnSync = "dies-before-its-own-sync",
    /// A leader loses power within 20 ms of acknowledging a write.
    PowerLostBehindAnAnswer = "power-lost-behind-an-answer",
    /// A majority of the nodes loses power within 100 ms.
    MajorityLosesPower = "majority-loses-power",
    /// All nodes are down.
    AllAreDown = "all-are-down",
    /// A node crashes during crash recovery.
    DiesInRecovery = "dies-in-recovery",
    /// A node crashes between a vote and its sync.
    DiesWithAVote = "dies-with-a-vote",
    /// Recovery finds a torn batch and truncates it.
    TornTailCut = "torn-tail-cut",
    /// The log runs out of disk space.
    LogFull = "log-full",
    /// A deposed leader's entries are truncated.
    EntriesCutOff = "entries-cut-off",
    /// A node crashes during a flush.
    DiesInAFlush = "dies-in-a-flush",
    /// An existing replica installs a snapshot because the leader has purged its log.
    SnapshotBehindThePurge = "snapshot-behind-the-purge",
    /// A node crashes while it receives or installs a snapshot.
    DiesInASnapshot = "dies-in-a-snapshot",
    /// A deposed leader that has not stepped down receives a read.
    DeposedLeaderIsAsked = "deposed-leader-is-asked",
    /// A leader that is cut off from its peers is replaced while clients still reach it.
    CutOffLeaderIsReplaced = "cut-off-leader-is-replaced",
    /// A running leader with a stalled disk is replaced.
    HungLeaderIsReplaced = "hung-leader-is-replaced",
    /// A retry finds that it was applied under an earlier leader.
    RetryFindsItsResult = "retry-finds-its-result",
    /// A write whose outcome its client never learned was applied.
    UnknownWasApplied = "unknown-was-applied",
    /// A host sends on a connection whose other end has lost power.
    HalfOpenConnection = "half-open-connection",
    /// A leader completes a joint configuration that its predecessor left.
    JointLeftBehind = "joint-left-behind",
    /// A node prepares a child's store ahead of the split.
    ChildMadeAhead = "child-made-ahead",
    /// A node crashes during a split.
    DiesInASplit = "dies-in-a-split",
    /// A split is replayed and finds its child.
    SplitRepeated = "split-repeated",
    /// A node crashes while it absorbs a neighbour.
    DiesInAMerge = "dies-in-a-merge",
    /// The absorption of a neighbour is replayed.
    AbsorbRepeated = "absorb-repeated",
    /// A merge is cancelled when its right side is frozen.
    CancelledWhenFrozen = "cancelled-when-frozen",
    /// A split or merge completes while responses to clients are lost.
    AnswersLostBeforeAReshape = "answers-lost-before-a-reshape",
    /// A batch is applied in one entry, and retried after a split has parted its entities.
    BatchRetriedAfterSplit = "batch-retried-after-split",
    /// A batch is applied in two phases, and retried after a merge has joined its entities.
    BatchRetriedAfterMerge = "batch-retried-after-merge",
    /// A batch that its client has given up arrives again after a split has parted its entities.
    BatchCopiedAfterSplit = "batch-copied-after-split",
    /// A batch that its client has given up arrives again after a merge has joined its entities.
    BatchCopiedAfterMerge = "batch-copied-after-merge",
    /// A split overtakes a batch in one entry, whose retry takes two phases.
    SplitOvertakesBatch = "split-overtakes-batch",
    /// A batch has sent its prepare when a merge lets its retry take one entry.
    OneEntryAfterPrepare = "one-entry-after-prepare",
    /// A delayed coordinator prepares a batch whose retry has taken one entry after a merge.
    PrepareAfterOneEntry = "prepare-after-one-entry",
    /// A follower with a lagging log and clock leads briefly.
    LedForAMoment = "led-for-a-moment",
    /// A disk is rolled back to an earlier state.
    DiskWentBack = "disk-went-back",
    /// A node reaches its client connection limit.
    ConnectionsRunOut = "connections-run-out",
    /// A store takes a write during a checkpoint or compaction.
    WrittenWhileCopied = "written-while-copied",
    /// A client's write is applied inline.
    AppliedInline = "applied-inline",
    /// A store refuses an inline batch with a client's write, and a blocking thread takes over.
    InlineWriteRefused = "inline-write-refused",
    /// A flush starts while results are queued.
    QueuedResultsFlushed = "queued-results-flushed",
    /// A checkpoint starts while results are queued.
    QueuedResultsCopied = "queued-results-copied",
    /// Small puts that a client sent together are acknowledged from one entry.
    PutsSentTogether = "puts-sent-together",
    /// A query returns keys during the faults, and is compared with a scan.
    QueryChecked = "query-checked",
    /// A query is refused, because its index is not filled or is dropped.
    QueryRefused = "query-refused",
    /// An index is filled from existing keys during the faults.
    IndexFilled = "index-filled",
    /// A reader finds appends after its last number.
    AppendsFollowed = "appends-followed",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn situations_have_unique_names_and_descriptions() {
        let names: BTreeSet<&str> = Situation::ALL.iter().map(|it| it.name()).collect();
        assert_eq!(names.len(), Situation::ALL.len());
        assert!(Situation::ALL.iter().all(|it| it.what().ends_with('.')));
    }
}
