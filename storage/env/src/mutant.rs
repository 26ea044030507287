//! Lists the deliberate defects that the fault harness enables and must then detect.
//!
//! They are defined here because every higher crate has some. In a release build the check is
//! constant false. Only the harness enables one, for its whole process.

use std::sync::atomic::{AtomicU8, Ordering};

/// The enabled mutant; 0 for none.
static ENABLED: AtomicU8 = AtomicU8::new(0);

macro_rules! mutants {
    ($($(#[doc = $what:literal])+ $mutant:ident = $name:literal,)+) => {
        /// A deliberate defect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Mutant {
            /// No defect.
            None = 0,
            $($(#[doc = $what])+ $mutant,)+
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: &'static [Mutant] = &[$(Mutant::$mutant,)+];

            /// Returns the name used on command lines.
            pub fn name(self) -> &'static str {
                match self {
                    Mutant::None => "none",
                    $(Mutant::$mutant => $name,)+
                }
            }

            /// Returns a one-sentence description.
            pub fn description(self) -> &'static str {
                match self {
                    Mutant::None => "",
                    $(Mutant::$mutant => concat!($($what,)+).trim_ascii(),)+
                }
            }
        }
    };
}

mutants! {
    /// The log acknowledges a batch before syncing it.
    AcknowledgesBeforeSync = "acknowledges-before-sync",
    /// Votes are acknowledged but not written.
    ForgetsVotes = "forgets-votes",
    /// Truncated entries reappear after a restart.
    ForgetsTruncations = "forgets-truncations",
    /// The log may be purged beyond the flushed state.
    PurgesBeyondFlush = "purges-beyond-flush",
    /// Compaction drops versions that must still be readable.
    DropsHistory = "drops-history",
    /// A leader serves reads without confirming its leadership.
    SkipsReadIndex = "skips-read-index",
    /// A get, or a choice of a version, does not wait for the locks of acknowledged batches.
    GetsIgnoreLocks = "gets-ignore-locks",
    /// A read at a fixed version does not wait for the locks that block it.
    FixedReadsIgnoreLocks = "fixed-reads-ignore-locks",
    /// The feed resolves versions at which a locked entity may still change.
    FeedIgnoresLocks = "feed-ignores-locks",
    /// `unchanged_since` reports no change.
    ValidatesNothing = "validates-nothing",
    /// A leader trusts its last check for twenty leases.
    LeaseTooLong = "lease-too-long",
    /// A leader reads under its lease before it has applied an entry of its term.
    LeaseSkipsFirstEntry = "lease-skips-first-entry",
    /// A leader reads under its lease although a follower may have applied more.
    LeaseIgnoresCommits = "lease-ignores-commits",
    /// A leader reads under its lease after it has asked another replica to take over.
    LeaseOutlivesTransfer = "lease-outlives-transfer",
    /// A leader chooses a scan's version without checking that it still leads.
    ChoosesWithoutLease = "chooses-without-lease",
    /// A short scan reads a replica's state without asking how fresh it is.
    ListsUnconfirmed = "lists-unconfirmed",
    /// A short scan reads at the clock that it found before a wait for locks.
    ListsPastLocks = "lists-past-locks",
    /// A short scan returns the keys that have expired since its shard's last write.
    ListsExpiredKeys = "lists-expired-keys",
    /// A short scan of a whole ring accepts a shard that has split.
    ListsPartOfRing = "lists-part-of-ring",
    /// A leader reads under its own lease, although its followers' leases are shorter.
    TrustsOwnLease = "trusts-own-lease",
    /// A leader counts an acknowledgement from its arrival.
    CountsFromResponse = "counts-from-response",
    /// A leader ignores responses to heartbeats that take longer than their interval.
    DropsLateResponses = "drops-late-responses",
    /// A replica campaigns after every election timeout, however long elections take.
    CampaignsAtOnce = "campaigns-at-once",
    /// A request to a peer times out by its age, even while its bytes still move.
    TimesOutByAge = "times-out-by-age",
    /// A leader that is slow or cannot apply keeps its leadership.
    KeepsStalledLeader = "keeps-stalled-leader",
    /// A retry is proposed again instead of waiting for its earlier attempt.
    ProposesRetriesAgain = "proposes-retries-again",
    /// A restarted replica votes immediately, ignoring the lease it granted.
    NoEmbargo = "no-embargo",
    /// A replica reports a vote embargo but votes anyway.
    VotesUnderEmbargo = "votes-under-embargo",
    /// A node that restarts with a shorter lease forgets the longer one that it granted.
    ForgetsLease = "forgets-lease",
    /// A follower serves reads without asking the leader for a read index.
    FollowersDoNotAsk = "followers-do-not-ask",
    /// A plain get shares the answer to a forwarded get of its key that was sent before it arrived.
    JoinsSentGets = "joins-sent-gets",
    /// Session reads do not wait for the session mark.
    ForgetsSessions = "forgets-sessions",
    /// Bounded reads ignore their staleness bound.
    IgnoresBounds = "ignores-bounds",
    /// Later writes may get versions at or below a fixed version.
    IgnoresFixedVersions = "fixes-nothing",
    /// A new leader ignores its predecessor's version ceiling.
    IgnoresCeilings = "ignores-ceilings",
    /// A read below the GC threshold is served from the remaining versions.
    ReadsBelowGcThreshold = "serves-what-is-gone",
    /// Stored results are not looked up, so a retry is applied again.
    ForgetsRequestIds = "forgets-request-ids",
    /// Each retry gets a new request id.
    RetriesUnderNewIds = "retries-under-new-ids",
    /// A proposed write with an unknown outcome is reported as not applied.
    UnknownIsNotApplied = "unknown-is-not-applied",
    /// Conditions always hold.
    IgnoresConditions = "ignores-conditions",
    /// The requests of an entry get each other's answers.
    SwapsAnswers = "swaps-answers",
    /// Entries that a replica applies together are applied in the wrong order.
    AppliesOutOfOrder = "applies-out-of-order",
    /// A snapshot's files are older than the index that it names.
    SnapshotBehindIndex = "snapshot-behind-index",
    /// A shard serves out-of-range keys after a split.
    ServesOutOfRangeKeys = "serves-foreign-keys",
    /// The child of a split starts with a clock behind its parent's.
    ChildClockGoesBack = "child-clock-goes-back",
    /// A merge does not ingest the neighbour's keys.
    AbsorbsNothing = "takes-nothing-in",
    /// Writes do not update the row cache.
    KeepsOldRows = "keeps-old-rows",
    /// A retry is applied again if its client has an older call in flight.
    SkipsDedupWithOlderCall = "skips-dedup-with-older-call",
    /// A request applied before a split or merge is applied again by a retry after it.
    SkipsDedupAfterReshape = "skips-dedup-after-reshape",
    /// Staleness is measured from the read index response instead of the request.
    StalenessFromResponse = "staleness-from-response",
    /// A new leader serves reads before applying all entries committed in earlier terms.
    ReadsBeforeApply = "reads-before-apply",
    /// A permit leaks if the leader changes during its request.
    LosesPermits = "loses-permits",
    /// A full delete-range step skips its first key.
    LeavesFirstKeys = "leaves-first-keys",
    /// A write ignores the lock on its entity.
    WritesPastLocks = "writes-past-locks",
    /// A delete-range ignores locks.
    DeletesPastLocks = "deletes-past-locks",
    /// A prepare ignores the locks of other batches.
    PreparesPastLocks = "prepares-past-locks",
    /// A commit ignores the lock on its home.
    CommitsPastLocks = "commits-past-locks",
    /// A commit over several entities of a shard checks only that its home lies in the arc.
    ChecksOnlyHomeArc = "checks-only-home-arc",
    /// A commit over several entities of a shard checks only the locks on its home.
    ChecksOnlyHomeLocks = "checks-only-home-locks",
    /// A commit over several entities of a shard is applied again by a retry after a split.
    RecommitsAfterSplit = "recommits-after-split",
    /// A member of a round commits although an earlier one has changed a key that it depends on.
    RoundsIgnoreConflicts = "rounds-ignore-conflicts",
    /// The sum that a member of a round returns lacks the increments of the earlier ones.
    RoundsRepeatSums = "rounds-repeat-sums",
    /// The increments of a round can together pass the bounds of a counter.
    RoundsIgnoreBounds = "rounds-ignore-bounds",
    /// Each member of a round gives a new counter its own expiry.
    RoundsRenewExpiry = "rounds-renew-expiry",
    /// The resolve of a round also writes the members that have not committed.
    ResolvesWholeRound = "resolves-whole-round",
    /// A batch commits with locks that it has given up in order to join a round.
    CommitsWithdrawn = "commits-withdrawn",
    /// A round reserves its entities in the order of its batches, so two can wait for each other.
    ReservesOutOfOrder = "reserves-out-of-order",
    /// An entity that a batch only checks can be written before the batch ends.
    ChecksDoNotLock = "checks-do-not-lock",
    /// A check lock admits other checks after one of its keys has expired.
    SharesExpiredChecks = "shares-expired-checks",
    /// A batch may commit after a key that it checked has expired.
    DeadlineIgnoresExpiry = "deadline-ignores-expiry",
    /// A batch may commit after a participant's deadline.
    CommitsLate = "commits-late",
    /// The failure of a batch is not stored under its id.
    ForgetsAborts = "forgets-aborts",
    /// A resolve also applies a later prepare of its batch.
    ResolvesAnyPrepare = "resolves-any-prepare",
    /// A shard answers an inquiry about a home outside its arc.
    InquiresAnywhere = "inquires-anywhere",
    /// Both sides of a split keep all locks and transaction records.
    SplitKeepsLocks = "split-keeps-locks",
    /// A merge loses the absorbed shard's transaction records.
    AbsorbsNoRecords = "absorbs-no-records",
    /// A range check ignores the versions of its keys.
    OnlyCountsRanges = "only-counts-ranges",
    /// A commit may get a version below those of its prepares.
    CommitsBelowPrepares = "commits-below-prepares",
    /// A resolve may get a version below the commit version.
    ResolvesBelowCommit = "resolves-below-commit",
    /// An inquiry may get a version below the lock's deadline.
    InquiresBelowDeadline = "inquires-below-deadline",
    /// A step takes its version however far that is ahead of the leader's clock.
    SpreadsWrongClocks = "spreads-wrong-clocks",
    /// A read's wait ends as usual when a split has taken the lock away.
    WaitsAcrossEpochs = "waits-across-epochs",
    /// A choice of a version does not wait for locks, although gets do.
    ChoosesPastLocks = "chooses-past-locks",
    /// Conditions and increments see expired values.
    SeesExpiredValues = "sees-expired-values",
    /// The first write after a store is copied is missing from the copy.
    DropsChildBacklog = "drops-child-backlog",
    /// A rolled-back data directory is treated as up to date.
    TrustsOldDisks = "trusts-old-disks",
    /// A node assigns timestamps from its own clock regardless of clock skew.
    TrustsItsClock = "trusts-its-clock",
    /// An inline batch that the store refuses counts as written.
    DropsRefusedBatch = "drops-refused-batch",
    /// Flushes and checkpoints leave out the queued results.
    OmitsQueuedResults = "omits-queued-results",
    /// The puts of a batch share the request id of the first.
    BatchSharesId = "batch-shares-id",
    /// The puts of a batch get each other's answers.
    BatchSwapsAnswers = "batch-swaps-answers",
    /// A commit notice waits until the next entry, however long that takes.
    KeepsNotices = "keeps-notices",
    /// Commit notices wait even if their follower has asked for a read index.
    DelaysReaders = "delays-readers",
    /// Writes that have waited for a batch interval wait for the next one too.
    IntervalNeverEnds = "interval-never-ends",
    /// Writes wait for a batch interval on a node without load.
    PacesQuietNodes = "paces-quiet-nodes",
    /// A poll misses a write that comes between its read and its wait.
    RegistersLate = "registers-late",
    /// A poll's answer advances watches of keyspaces that it did not ask for.
    SkipsUnasked = "skips-unasked",
    /// An answer counts for the arc that was asked for, even after a split.
    BooksAskedArc = "books-asked-arc",
    /// A change whose value is gone is reported as a deletion.
    TellsMissing = "tells-missing",
    /// A page of changes claims to be complete beyond the group clock.
    RunsAhead = "runs-ahead",
    /// A page of changes claims to be complete up to its last change, though records overlap.
    CutsByLast = "cuts-by-last",
    /// Compaction drops a deletion just above the GC threshold.
    DropsChangesEarly = "drops-changes-early",
    /// A near cache keeps an answer although its key changed during the read.
    KeepsChanged = "keeps-changed",
    /// A coordinator commits although a participant has not answered.
    CommitsUnprepared = "commits-unprepared",
    /// A coordinator reports an abort without storing it.
    ReportsUnstoredAbort = "reports-unstored-abort",
    /// A coordinator discards the provisional writes when its commit has no stored result.
    DiscardsUndecided = "discards-undecided",
    /// A transaction record is deleted before its participants have resolved.
    ForgetsRecordEarly = "forgets-record-early",
    /// A lock past its deadline is discarded without asking the home.
    DiscardsWithoutInquiry = "discards-without-inquiry",
    /// Nothing ends a lock that its coordinator has left behind.
    LeavesLocks = "leaves-locks",
    /// A queue's leader ignores the tasks that are written below its position.
    KeepsQueuePosition = "keeps-queue-position",
    /// The retry of a take returns no tasks.
    ForgetsTakenTasks = "forgets-taken-tasks",
    /// A queue's leader hands out tasks half a second before they are due.
    TakesBeforeDue = "takes-before-due",
    /// A continuous backup records its cursor before it has put the delta.
    RecordsCursorEarly = "records-cursor-early",
    /// The controller puts a delta without waiting for the last of its parts.
    DeltaPrecedesLastPart = "delta-precedes-last-part",
    /// A restore's import is applied at or below the GC threshold.
    ImportPassesThreshold = "import-passes-threshold",
    /// A load leaves out an expired change, instead of deleting its key.
    DropsExpiredChange = "drops-expired-change",
    /// A recovered cluster goes on in the series of its backup that holds the lost writes.
    RecoveryKeepsSeries = "recovery-keeps-series",
    /// A cluster on copied disks goes on in the original's series.
    CopyWritesBackup = "copy-writes-backup",
    /// A primary that starts serves before it has looked for a successor.
    ServesBeforeLooking = "serves-before-looking",
    /// The checks before a promotion always pass.
    PromotesUnchecked = "promotes-unchecked",
    /// Shards do not hold the changes that a continuous backup still needs.
    DropsBackupHold = "drops-backup-hold",
    /// The replacement of a lost node ignores the regions of the layout.
    RepairsAbroad = "repairs-abroad",
    /// The wanted number of nodes falls before the leaving ones are empty.
    WantedEarly = "wanted-early",
    /// Fault tolerance counts voters that cannot reach each other.
    CountsCutVoters = "counts-cut-voters",
    /// The strict probe passes although the node cannot reach a fellow voter that runs.
    ProbeIgnoresLinks = "probe-ignores-links",
    /// A recovery skips the uncommitted entries of a survivor's log.
    SkipsSurvivorTail = "skips-survivor-tail",
    /// A restore repeats a failed load at a new version.
    RetryTakesNewVersion = "retry-takes-new-version",
    /// A node serves a key from a local replica of another ring whose arc has its position.
    ServesOtherRing = "serves-other-ring",
    /// A batch may write to several rings.
    AdmitsCrossRing = "admits-cross-ring",
    /// A controller outside a ring writes the changes of its deltas itself.
    InlinesForeignDelta = "inlines-foreign-delta",
    /// A node outside a ring records its keys in the audit log.
    AuditsForeignKey = "audits-foreign-key",
    /// A shard drops only a few results each time that their client's watermark rises.
    KeepsReleasedResults = "keeps-released-results",
    /// A recovery takes the shards of all rings for rivals of those that it rebuilds.
    RecoversAcrossRings = "recovers-across-rings",
    /// The planner places a ring's replicas by the layout of `default`.
    PlansByDefaultLayout = "plans-by-default-layout",
    /// A write does not delete the index entries of the value that it replaces.
    KeepsOldEntries = "keeps-old-entries",
    /// A write of a key that has index entries adds no new ones.
    SkipsNewEntries = "skips-new-entries",
    /// A write gives its index entries no expiry.
    EntriesNeverExpire = "entries-never-expire",
    /// A write that changes a key's expiry leaves that of its index entries.
    EntriesKeepExpiry = "entries-keep-expiry",
    /// A delete-range leaves the index entries of its keys.
    DeleteRangeKeepsEntries = "delete-range-keeps-entries",
    /// A resolve changes no index entries.
    ResolveSkipsEntries = "resolve-skips-entries",
    /// A step of an index writes a locked entity's entries above the version of its commit.
    FillsPastLocks = "fills-past-locks",
    /// Each step of a fill but the last skips its first key.
    FillSkipsKeys = "fill-skips-keys",
    /// The child of a split takes an index that is filling for filled.
    SplitEndsFill = "split-ends-fill",
    /// An index stays filled when its shard absorbs one where it is not.
    MergeEndsFill = "merge-ends-fill",
    /// A query is answered at a version at which its index is not filled.
    QueriesUnfilled = "queries-unfilled",
    /// An append does not store its counter, and overwrites the key with its number.
    AppendsRepeatNumbers = "appends-repeat-numbers",
    /// An append leaves out every number that ends in 3.
    AppendsSkipNumbers = "appends-skip-numbers",
}

impl Mutant {
    /// The mutants in a group's part of batches over several entities. The raft crate's tests
    /// `transaction_rules` and `lock_waits` detect them.
    pub const OF_STEPS: &'static [Mutant] = &[
        Mutant::WritesPastLocks,
        Mutant::DeletesPastLocks,
        Mutant::PreparesPastLocks,
        Mutant::CommitsPastLocks,
        Mutant::ChecksOnlyHomeArc,
        Mutant::ChecksOnlyHomeLocks,
        Mutant::RecommitsAfterSplit,
        Mutant::RoundsIgnoreConflicts,
        Mutant::RoundsRepeatSums,
        Mutant::RoundsIgnoreBounds,
        Mutant::RoundsRenewExpiry,
        Mutant::ResolvesWholeRound,
        Mutant::CommitsWithdrawn,
        Mutant::ChecksDoNotLock,
        Mutant::SharesExpiredChecks,
        Mutant::DeadlineIgnoresExpiry,
        Mutant::CommitsLate,
        Mutant::ForgetsAborts,
        Mutant::ResolvesAnyPrepare,
        Mutant::InquiresAnywhere,
        Mutant::SplitKeepsLocks,
        Mutant::AbsorbsNoRecords,
        Mutant::OnlyCountsRanges,
        Mutant::CommitsBelowPrepares,
        Mutant::ResolvesBelowCommit,
        Mutant::InquiresBelowDeadline,
        Mutant::SpreadsWrongClocks,
        Mutant::WaitsAcrossEpochs,
        Mutant::ChoosesPastLocks,
    ];

    /// The mutants of indexes and appends. The raft crate's tests `index_model` and `appends`
    /// detect them.
    pub const OF_INDEXES: &'static [Mutant] = &[
        Mutant::KeepsOldEntries,
        Mutant::SkipsNewEntries,
        Mutant::EntriesNeverExpire,
        Mutant::EntriesKeepExpiry,
        Mutant::DeleteRangeKeepsEntries,
        Mutant::ResolveSkipsEntries,
        Mutant::FillsPastLocks,
        Mutant::FillSkipsKeys,
        Mutant::SplitEndsFill,
        Mutant::MergeEndsFill,
        Mutant::QueriesUnfilled,
        Mutant::AppendsRepeatNumbers,
        Mutant::AppendsSkipNumbers,
    ];

    /// Returns whether this mutant is enabled.
    #[inline]
    pub fn enabled(self) -> bool {
        cfg!(debug_assertions) && ENABLED.load(Ordering::Relaxed) == self as u8
    }

    /// Enables this mutant for the rest of the process. Returns false in a release build, which has
    /// none.
    pub fn enable(self) -> bool {
        ENABLED.store(self as u8, Ordering::Relaxed);
        cfg!(debug_assertions)
    }

    /// Returns whether the enabled mutant reapplies requests and so stores a result twice.
    pub fn repeats_requests() -> bool {
        use Mutant::{ForgetsRequestIds, SkipsDedupAfterReshape, SkipsDedupWithOlderCall};
        [ForgetsRequestIds, SkipsDedupWithOlderCall, SkipsDedupAfterReshape]
            .iter()
            .any(|it| it.enabled())
            || Mutant::RecommitsAfterSplit.enabled()
    }

    /// Looks up a mutant by name.
    pub fn from_name(name: &str) -> Option<Mutant> {
        Self::ALL.iter().copied().find(|mutant| mutant.name() == name)
    }
}

impl std::str::FromStr for Mutant {
    type Err = String;

    fn from_str(name: &str) -> Result<Mutant, String> {
        let names = || Self::ALL.iter().map(|mutant| mutant.name()).collect::<Vec<_>>().join(", ");
        Mutant::from_name(name).ok_or_else(|| format!("expected one of {}", names()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Mutant;

    #[test]
    fn mutants_have_unique_names_and_are_disabled() {
        let names: BTreeSet<&str> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        assert_eq!(names.len(), Mutant::ALL.len());
        for mutant in Mutant::ALL.iter().copied() {
            assert_eq!(Mutant::from_name(mutant.name()), Some(mutant));
            assert!(!mutant.enabled() && !mutant.description().is_empty(), "{mutant:?}");
        }
        assert!(!Mutant::None.description().contains('.'));
    }
}
