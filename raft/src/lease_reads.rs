//! Decides whether a leader that holds its lease may read its applied state without asking openraft.
//!
//! The lease (`network::acks`) shows that no other leader was elected against this one's will. That
//! is not enough. Let A lead term 5, which begins with entry 40, and let B follow it:
//!
//! 1. **The state has an entry of the leader's term.** Term 4 may have acknowledged entry 39
//!    without telling A. B's response to a heartbeat gives A a lease while it has applied only 38.
//!    Once it has applied 40, it has everything that earlier leaders have committed.
//! 2. **The state has every entry that any replica may have applied.** A commits 41 and tells B,
//!    which applies it first and shows it to a reader. No later read on A may return 40, although
//!    the writer still waits. So A notes a commit index before it sends or applies it.
//! 3. **The leader has not given up its term.** If A asks B to take over, the voters ignore their
//!    leases, and B can commit 42 in term 6 while A's lease runs. So A notes the end of term 5
//!    before it sends that request. The lease counts on A's own vote too, so A does the same before
//!    it saves a vote of a later term.
//!
//! openraft publishes its metrics only after it has acted, so they cannot serve as these notes. The
//! network and the log store take them, because every effect of openraft passes through those two.
//!
//! A read checks the rules after it has arrived, and takes its view after that. A pause at any point
//! is harmless, since the view then still has all that was visible at the arrival. A read that
//! fails a rule asks for a read index (`reader`).
//!
//! The same rules let a leader choose a scan's version. If they hold, the group clock has passed
//! every write that was visible at the arrival, and the proposer fixes no version below that clock.

use std::sync::atomic::{AtomicU64, Ordering};

use coracle_storage_env::Mutant;

use crate::types::{LogId, Position};

/// What a replica has made known, as far as it restricts reads under a lease. Both values only rise.
#[derive(Debug, Default)]
pub(crate) struct LeaseReads {
    /// The highest commit index that it has sent or begun to apply.
    committed: AtomicU64,
    /// The lowest term that it has not given up.
    term_min: AtomicU64,
}

impl LeaseReads {
    /// Notes a commit index that is about to be sent or applied.
    pub(crate) fn note_commit(&self, committed: Option<LogId>) {
        self.committed.fetch_max(committed.map_or(0, |id| id.index()), Ordering::SeqCst);
    }

    /// Notes that the replica is about to ask for an election in `term`, or to save a vote of it.
    pub(crate) fn note_term(&self, term: u64) {
        self.term_min.fetch_max(term, Ordering::SeqCst);
    }

    /// Returns whether the leader of `term` may read a state at `applied`, if it holds the lease.
    pub(crate) fn allows(&self, term: u64, applied: Position) -> bool {
        let has_own_entry = applied.term == term;
        let has_commits = applied.index >= self.committed.load(Ordering::SeqCst);
        let keeps_term = term >= self.term_min.load(Ordering::SeqCst);
        (has_own_entry || Mutant::LeaseSkipsFirstEntry.enabled())
            && (has_commits || Mutant::LeaseIgnoresCommits.enabled())
            && (keeps_term || Mutant::LeaseOutlivesTransfer.enabled())
    }
}
