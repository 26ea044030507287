//! Defines the steps of a batch over several entities, and their outcomes. `transaction_bytes`
//! encodes them, and `apply::transaction` gives them their effects.
//!
//! The first entity of a batch is its *home entity*, and every other one a *participant*.
//! Participants prepare, the home commits, and then participants resolve. A batch whose entities
//! share a shard needs only the commit, which then carries all their operations.
//!
//! Batches on busy entities share these steps as the members of a *round* (`apply::round`).

use std::iter::once;

use bytes::Bytes;
use coracle_storage_env::Mutant;

use super::{Change, RequestId, Write};

/// Members of one round. Further batches wait for the next.
pub const MEMBERS_MAX: usize = MemberSet::BITS as usize;

/// Some members of a round, as one bit for each number.
pub type MemberSet = u128;

/// An entity, as steps and locks name it. Entities that share a position count as one.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entity {
    /// The keyspace id.
    pub keyspace: u32,
    /// The ring position.
    pub position: u64,
}

/// A condition on the keys from the operation's key onward, which must all lie in one entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeCheck {
    /// Exclusive end key; empty means the end of the keyspace.
    pub end: Bytes,
    /// The exact number of live keys. Apply reads at most one more.
    pub keys: u32,
    /// No live key may have a higher version.
    pub version: u64,
}

/// A message of a batch to one entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The batch's id and the entity. Only a prepare and a commit have operations: those on this
    /// entity, at least one, and no delete-range.
    pub write: Write,
    /// What to do there.
    pub action: Action,
}

/// The kinds of steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// An ordinary write that shares an entry with steps.
    Write,
    /// Checks a participant's conditions, stores its provisional write and locks it. Yields
    /// [`StepOutcome::Voted`]. While the lock lasts, a repeat gets the same version and deadline.
    Prepare {
        /// The entity that decides.
        home: Entity,
        /// Time from the step's version to the commit deadline.
        span_ms: u64,
        /// In a round, the number of each member and how many of the operations are its own. A lock
        /// then yields [`StepOutcome::MembersVoted`].
        members: Vec<(u8, u32)>,
    },
    /// Decides the batch at its home, and stores that as the id's result. Yields
    /// [`StepOutcome::Decided`], or any refusal of a write; `Locked` only if it has `others`, or
    /// if the batch has withdrawn.
    Commit {
        /// One per participant. The first refusal, or the first failed condition among them, is the
        /// batch's failure. A coordinator aborts for a reason of its own by adding a refusal.
        votes: Vec<Vote>,
        /// Instead of votes: the operations on each other entity, with the step's id and epoch 0.
        others: Vec<Write>,
        /// Whether a batch that has met a lock withdraws instead of failing. It then has no result,
        /// but no later commit can use its votes. So it may discard its locks and join a round.
        withdraws: bool,
    },
    /// Decides the members of a round. The step names the round's id and the entity that keeps its
    /// record. Yields `Outcome::Round`, or any refusal of a write.
    CommitRound {
        /// Those that no participant has refused, in the order of their numbers.
        members: Vec<Member>,
    },
    /// Writes a participant's provisional write and unlocks it. Yields [`StepOutcome::Done`], also
    /// if the lock is gone.
    Resolve {
        /// The version of the prepare.
        prepared: u64,
        /// The commit version.
        committed: u64,
        /// See [`TransactionRecord::members`].
        members: MemberSet,
    },
    /// Like `Resolve`, but writes nothing.
    Discard {
        /// The version of the prepare.
        prepared: u64,
    },
    /// Asks the home for the batch's record, and rules out any later commit below the deadline.
    /// Yields [`StepOutcome::Found`].
    Inquire {
        /// The lock's commit deadline.
        deadline: u64,
    },
    /// Deletes the home's record, once all participants have resolved. Yields
    /// [`StepOutcome::Done`].
    Forget,
    /// Like `Inquire`, for a round, whose commit it rules out at any version.
    Recall,
    /// Waits up to a lease for a round's turn at the entity. Yields [`StepOutcome::Reserved`]. The
    /// leader serves it from memory, without an entry.
    Reserve {
        /// What the round will do there.
        claim: Claim,
        /// Whether it waits for a lock until a lease after its deadline, or only after its prepare.
        is_patient: bool,
    },
    /// Ends a reservation, without an entry. Yields [`StepOutcome::Done`].
    Release,
}

/// A batch in the commit of its round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its place in the round. Its version is that of the step plus this.
    pub number: u8,
    /// The commit of its operations on the home's shard, under its own id and without votes.
    pub commit: Step,
    /// For each of its other entities, the round's lock and its own terms.
    pub votes: Vec<(Prepared, Terms)>,
}

/// A participant's answer for one member of a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberVote {
    /// The member's number.
    pub number: u8,
    /// The result of its operations on the state before the round.
    pub terms: Result<Terms, Cause>,
}

/// The conditions under which a member's provisional writes at one participant hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Terms {
    /// The earliest expiry of a key that it depends on. Its commit version must be lower.
    pub expiry: u64,
    /// As in [`Prepared`], but without the additions of earlier members.
    pub counters: Vec<(u32, i64)>,
    /// The earlier members of which none may commit.
    pub conflicts: MemberSet,
    /// The increments that may follow those of earlier members.
    pub additions: Vec<Addition>,
    /// The number of keys that it writes.
    pub writes: u32,
}

/// An increment that leaves its key's expiry as it is.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Addition {
    /// Its index among the member's operations on the entity.
    pub operation: u32,
    /// The index of the lock's first write to its key.
    pub key: u32,
    /// The amount.
    pub by: i64,
    /// The lowest sum allowed.
    pub min: i64,
    /// The highest sum allowed.
    pub max: i64,
}

/// What a round reserves an entity for.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Whether it will lock the entity. On its own shard, it only needs the entity unlocked.
    pub locks: bool,
    /// Whether it does more than check.
    pub writes: bool,
}

/// The answers to [`Action::Reserve`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Reserved {
    /// The entity was free.
    AtOnce,
    /// The round has waited, and has its turn now.
    AfterWait,
    /// The round keeps its place if it asks again.
    NotYet,
    /// A lock in the way is too old, or too many rounds wait.
    Refused,
}

/// The outcome of an applied step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// A participant's answer to a prepare.
    Voted(Vote),
    /// The lock of a round, and the answer for each member.
    MembersVoted(Prepared, Vec<MemberVote>),
    /// The answer to a reservation.
    Reserved(Reserved),
    /// The stored result of a commit.
    Decided(Decision),
    /// The answer to an inquiry.
    Found(Option<TransactionRecord>),
    /// The lock or record no longer exists.
    Done,
}

/// A participant's answer to a prepare.
pub type Vote = Result<Prepared, Refusal>;

/// The result of a batch.
pub type Decision = Result<Committed, Refusal>;

/// A participant that is locked for a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The participant.
    pub entity: Entity,
    /// The version of the prepare. With the entity, it names the lock.
    pub version: u64,
    /// The commit version must be lower.
    pub deadline: u64,
    /// The index among the entity's operations and the new value of each increment.
    pub counters: Vec<(u32, i64)>,
    /// The shard that answered.
    pub shard: u64,
    /// Its epoch.
    pub epoch: u64,
    /// The term of the entry that answered.
    pub term: u64,
    /// The index of that entry. A replica that has applied it has the lock, or its end.
    pub index: u64,
}

/// A batch that is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The version of all its changes.
    pub version: u64,
    /// The index and the new value of each increment. The index runs through the operations of the
    /// home, and then through those of the commit's `others`.
    pub counters: Vec<(u32, i64)>,
    /// The participants, in the order of the votes.
    pub participants: Vec<Prepared>,
    /// The entry that wrote the commit's `others`, if it had any. After a split, the position in
    /// the home's log says nothing about them.
    pub others_at: Option<LogPlace>,
}

/// An entry in the log of a shard.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct LogPlace {
    /// The shard.
    pub shard: u64,
    /// Its epoch at that entry.
    pub epoch: u64,
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// The reason why a batch is not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The entity that refused.
    pub entity: Entity,
    /// The version at which it refused; 0 if no entry did.
    pub version: u64,
    /// The reason.
    pub cause: Cause,
}

/// The kinds of refusals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// These conditions or range checks are false.
    Conditions(Vec<FailedCondition>),
    /// A value to increment is not a 64-bit decimal number.
    NotANumber,
    /// An increment overflows.
    Overflow,
    /// Another batch has locked the entity, or writes wait for it.
    Locked,
    /// The commit came at or after the participant's deadline.
    Late,
    /// The shard has too many provisional writes or records.
    Overloaded,
    /// The participant did not answer in time. Only a coordinator gives this cause.
    Unanswered,
    /// A reason of the coordinator's, in its own encoding. It must hold no values.
    Other(Bytes),
}

/// A condition or range check that is false.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct FailedCondition {
    /// Its index among the entity's operations.
    pub operation: u32,
    /// The key's version and expiry version (0 for never). `None` if it is absent, and for a range.
    pub found: Option<(u64, u64)>,
}

/// The home's proof that a batch has committed. It lasts until all participants have resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionRecord {
    /// The batch's id.
    pub id: RequestId,
    /// The home.
    pub home: Entity,
    /// The commit version.
    pub version: u64,
    /// Each participant, with the version of its prepare.
    pub participants: Vec<(Entity, u64)>,
    /// For a round, the members that have committed, each at `version` plus its number. Otherwise 0.
    pub members: MemberSet,
}

impl Claim {
    /// Returns whether two rounds with these claims must take turns.
    pub(crate) fn excludes(self, other: Claim) -> bool {
        (self.locks || other.locks) && (self.writes || other.writes)
    }
}

impl Write {
    /// Returns the entity that it writes.
    pub fn entity(&self) -> Entity {
        Entity { keyspace: self.keyspace, position: self.position }
    }

    /// Returns whether it has only checks, and so can share a check lock.
    pub fn only_checks(&self) -> bool {
        self.operations.iter().all(|it| matches!(it.change, Change::Check | Change::CheckRange(_)))
    }
}

impl Step {
    /// Returns a step without operations, for any epoch.
    pub fn at(entity: Entity, id: RequestId, action: Action) -> Step {
        let Entity { keyspace, position } = entity;
        Step { write: Write { id, keyspace, position, epoch: 0, operations: Vec::new() }, action }
    }
}

impl Action {
    /// Returns the commit of a batch whose other entities have voted.
    pub fn commit(votes: Vec<Vote>) -> Action {
        Action::Commit { votes, others: Vec::new(), withdraws: false }
    }

    /// Returns the commit of a batch whose other entities lie on the shard of its home.
    pub fn commit_with(others: Vec<Write>) -> Action {
        Action::Commit { votes: Vec::new(), others, withdraws: false }
    }

    /// Returns the members that a round's commit decides.
    pub fn members(&self) -> &[Member] {
        match self {
            Action::CommitRound { members } => members,
            _ => &[],
        }
    }

    /// Returns all operations that the action carries, by batch and entity.
    pub(crate) fn carried(&self) -> impl Iterator<Item = &Write> {
        let commits = self.members().iter().map(|member| &member.commit);
        commits.flat_map(|it| once(&it.write).chain(it.action.others())).chain(self.others())
    }

    /// Returns the number of versions that the step may use after its own.
    pub(crate) fn further_versions(&self) -> u64 {
        self.members().last().map_or(0, |last| u64::from(last.number))
    }

    /// Returns the operations that a commit carries for other entities than its home.
    pub fn others(&self) -> &[Write] {
        match self {
            Action::Commit { others, .. } => others,
            _ => &[],
        }
    }

    /// Returns the version that the step's own must exceed.
    pub fn above(&self) -> u64 {
        match self {
            Action::Commit { .. } if Mutant::CommitsBelowPrepares.enabled() => 0,
            Action::Resolve { .. } if Mutant::ResolvesBelowCommit.enabled() => 0,
            Action::Inquire { .. } if Mutant::InquiresBelowDeadline.enabled() => 0,
            Action::Commit { votes, .. } => {
                votes.iter().flatten().map(|prepared| prepared.version).max().unwrap_or(0)
            }
            Action::CommitRound { members } => {
                members.iter().flat_map(|it| &it.votes).map(|it| it.0.version).max().unwrap_or(0)
            }
            Action::Resolve { committed, members, .. } => {
                committed.saturating_add(members.checked_ilog2().map_or(0, u64::from))
            }
            Action::Inquire { deadline } => *deadline,
            Action::Write
            | Action::Prepare { .. }
            | Action::Discard { .. }
            | Action::Forget
            | Action::Recall
            | Action::Reserve { .. }
            | Action::Release => 0,
        }
    }

    /// Returns whether the step only helps locks and records to end, or waits for that. Nothing may
    /// refuse such a step for good: no fence, deleted keyspace, quota or disk reserve.
    pub fn is_cleanup(&self) -> bool {
        !matches!(
            self,
            Action::Write
                | Action::Prepare { .. }
                | Action::Commit { .. }
                | Action::CommitRound { .. }
        )
    }
}

impl TransactionRecord {
    /// Returns the steps that resolve its participants.
    pub fn resolves(&self) -> impl Iterator<Item = Step> + '_ {
        self.participants.iter().map(|&(entity, prepared)| {
            Step::at(
                entity,
                self.id,
                Action::Resolve { prepared, committed: self.version, members: self.members },
            )
        })
    }
}
