//! Runs a closure as a transaction within one entity: begins its runs, commits one of them as an
//! atomic batch, and decides when to run again. `run` holds what one run has read and written.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::answer::Version;
use crate::client::{Client, Keyspace};
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::request::{Batch, CallContext};

mod run;

pub use run::Transaction;
use run::{Commit, Spoiled, quoted};

/// Runs after which a transaction fails with [`ErrorKind::TransactionConflict`]. More would only
/// add to the load on keys that are this contended.
pub const RUNS_MAX: u32 = 32;

/// The default timeout, in operation timeouts: enough for several runs, each with a failover.
const TIMEOUT_OPERATIONS: u32 = 6;

/// The longest pause between two runs doubles this often, to 16 times a run's duration.
const DOUBLINGS_MAX: u32 = 4;

/// A run counts as at least this long, the resolution of timers, so that rivals drift apart.
const RUN_TIME_MIN: Duration = Duration::from_millis(1);

/// One transaction across its runs. Either pass a closure to [`Transact::run`], or alternate
/// [`Transact::begin`] and [`Transact::finish`]. Dropping it abandons the open run.
#[must_use = "call run or begin"]
pub struct Transact {
    context: CallContext,
    timeout: Duration,
    /// Set by the first run.
    deadline: Option<Instant>,
    phase: Phase,
    runs: u32,
    /// The keys whose changes have ended runs.
    contended: BTreeSet<Bytes>,
}

/// How the caller ends a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Ending {
    /// The run has succeeded: apply its writes.
    Commit,
    /// The run has failed: discard its writes and conditions.
    Abort,
}

/// What follows a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[must_use = "the transaction may have to run again"]
pub enum Finished {
    /// The run's result or error stands. Holds the version of its writes, if it committed any.
    Done(Option<Version>),
    /// A key that the run read has changed. Nothing was written: discard the run's result or error,
    /// and begin another.
    Again,
}

enum Phase {
    /// A run may begin.
    Ready,
    /// A run began at this time.
    Running(Transaction, Instant),
    /// No run may begin, because one has committed or may have, or the transaction has failed.
    Over,
}

impl Client {
    /// See [`Keyspace::transact`].
    pub async fn transact<T, E, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.transaction().run(body).await
    }

    /// See [`Keyspace::transaction`].
    pub fn transaction(&self) -> Transact {
        self.default.transaction()
    }
}

impl Keyspace {
    /// Runs `body` as a strictly serializable transaction on keys of **one entity**, and returns
    /// its result. If `body` fails, nothing is written.
    ///
    /// `body` runs again if a key that it has read changes, so it must have no other effects. At
    /// most one run commits. See [`Transact::finish`] for the errors.
    pub async fn transact<T, E, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.transaction().run(body).await
    }

    /// Prepares a transaction, to set its timeout or to drive it without a closure.
    pub fn transaction(&self) -> Transact {
        let context = self.linearizable_context();
        let timeout = context.driver.settings.operation_timeout.saturating_mul(TIMEOUT_OPERATIONS);
        let contended = BTreeSet::new();
        Transact { context, timeout, deadline: None, phase: Phase::Ready, runs: 0, contended }
    }
}

impl Transact {
    /// Sets the time for all runs and the commit, from the start of the first run. The default is
    /// six operation timeouts. It fails reads and the commit, but does not interrupt a closure.
    pub fn timeout(mut self, timeout: Duration) -> Transact {
        self.timeout = timeout;
        self
    }

    /// See [`Keyspace::transact`].
    pub async fn run<T, E, F>(mut self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        loop {
            let transaction = self.begin()?;
            let result = body(transaction).await;
            let ending = if result.is_ok() { Ending::Commit } else { Ending::Abort };
            if self.finish(ending).await? != Finished::Again {
                return result;
            }
        }
    }

    /// Begins a run, and sends nothing. Fails with `InvalidArgument` unless it is the first, or
    /// [`Transact::finish`] has just answered [`Finished::Again`].
    pub fn begin(&mut self) -> Result<Transaction, Error> {
        if !matches!(self.phase, Phase::Ready) {
            return Err(Error::invalid("the transaction is running or over: start a new one"));
        }
        let now = Instant::now();
        let deadline = *self.deadline.get_or_insert(now + self.timeout.min(TIMEOUT_MAX));
        let transaction = Transaction::new(self.context.clone(), deadline);
        self.phase = Phase::Running(transaction.clone(), now);
        self.runs += 1;
        Ok(transaction)
    }

    /// Ends the run. Call it even if a call on the run's handle has failed, since the answer may be
    /// [`Finished::Again`]; the pause before the next run is then over. Any error is final:
    ///
    /// - [`ErrorKind::TransactionConflict`] after [`RUNS_MAX`] runs, or when no time is left for
    ///   another;
    /// - [`ErrorKind::ConditionFailed`] if a condition given to [`Transaction::apply`] is false;
    /// - the first error of a call on the handle, such as [`ErrorKind::CrossEntity`];
    /// - the commit's error. It is sent again under one request id until the timeout, and only this
    ///   error can have an unknown [outcome](Error::outcome). So has a dropped future.
    pub async fn finish(&mut self, ending: Ending) -> Result<Finished, Error> {
        let Phase::Running(transaction, began) = std::mem::replace(&mut self.phase, Phase::Over)
        else {
            return Err(Error::invalid("the transaction has no open run"));
        };
        let committed = match transaction.end() {
            Err(spoiled) => Err(spoiled),
            // What the run has read was current at its last read, so it needs no validation.
            Ok(commit) if ending == Ending::Abort || commit.is_read_only() => Ok(None),
            Ok(commit) => self.commit(commit).await,
        };
        match committed {
            Ok(version) => Ok(Finished::Done(version)),
            Err(Spoiled::Failed(error)) => Err(error),
            Err(Spoiled::Changed(keys)) => {
                self.contended.extend(keys);
                sleep(self.pause_after(began.elapsed())?).await;
                self.phase = Phase::Ready;
                Ok(Finished::Again)
            }
        }
    }

    /// Sends the writes with a condition for each read. All conditions hold at the batch's version,
    /// so it does not matter if a key that was read as absent has come and gone meanwhile.
    async fn commit(&self, commit: Commit) -> Result<Option<Version>, Spoiled> {
        let batch = Batch::new(self.context.clone(), commit.operations());
        let outcome = batch.timeout(self.remaining()).await.map_err(Spoiled::Failed)?;
        match outcome.applied {
            Some(version) => Ok(commit.has_writes().then_some(version)),
            None => Err(commit.refusal(&outcome.results)),
        }
    }

    /// Returns the pause before the next run, or an error if there is to be none.
    fn pause_after(&self, run_time: Duration) -> Result<Duration, Error> {
        let run_time = run_time.max(RUN_TIME_MIN);
        // A commit that the timeout cuts short has an unknown outcome, so leave it room.
        let spare = self.remaining().saturating_sub(run_time * 2);
        if self.runs >= RUNS_MAX || spare.is_zero() {
            let message = format!(
                "others changed {} during each of the transaction's {} runs, and nothing was \
                 written: try again later, or read fewer busy keys",
                quoted(&self.contended),
                self.runs
            );
            return Err(Error::unsent(ErrorKind::TransactionConflict, message));
        }
        let longest = run_time * 2u32.pow((self.runs - 1).min(DOUBLINGS_MAX));
        Ok(longest.min(spare).mul_f64(self.context.driver.watcher.random()))
    }

    fn remaining(&self) -> Duration {
        self.deadline.map_or(self.timeout, |at| at.saturating_duration_since(Instant::now()))
    }
}

impl Drop for Transact {
    fn drop(&mut self) {
        if let Phase::Running(transaction, _) = &self.phase {
            drop(transaction.end());
        }
    }
}
