//! Runs a closure as a transaction: begins its runs, commits one of them as an atomic batch, and
//! decides when to run again. `run` is a run's handle, `footprint` what it has read and written,
//! and `reader` sends its reads. The crate's module `turns` orders rivals.
//!
//! A run that has lost gets in line at the keys that it read. While it has its turn, a younger run
//! that has read and written one of them *yields*: it sends no commit, and gets in line too. No run
//! waits within its closure, and one that meets no line pays nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::reason::Outcome;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::answer::{BatchOutcome, Version};
use crate::client::{Client, Keyspace};
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::request::{Batch, CallContext};
use crate::turns::{Turn, Waited, Wanted};

mod appends;
mod footprint;
mod key_writes;
mod range_read;
mod reader;
mod run;

pub use appends::AppendNumber;
use footprint::{Footprint, Spoiled, listed};
pub use range_read::RangeRead;
use reader::Reader;
pub use run::Transaction;

/// Runs after which a transaction fails with [`ErrorKind::TransactionConflict`]. More would only
/// add to the load on keys that are this contended. A run does not count if a shard has not
/// answered its commit, or if it has yielded to an older transaction of the same client.
pub const RUNS_MAX: u32 = 32;

/// The default timeout, in operation timeouts: enough for several runs, each with a failover.
const TIMEOUT_OPERATIONS: u32 = 6;

/// The longest pause between two runs grows fourfold this often, to 256 times a run's duration.
/// Runs that will fail take locks too, so of hundreds of rivals only a few may run at a time.
const GROWTHS_MAX: u32 = 4;

/// The pause exceeds this only up to [`SLOW_PAUSE_RUNS`] times a run's duration.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Limit of the pause after a slow run, as between regions, in durations of that run.
const SLOW_PAUSE_RUNS: u32 = 16;

/// A run counts as at least this long, the resolution of timers, so that rivals drift apart.
const RUN_TIME_MIN: Duration = Duration::from_millis(1);

/// Conflicts after which a transaction leaves its lines for each pause. Only the commits that were
/// in flight pass a turn, so its rivals are then elsewhere, and it would hold up others in vain.
const CONFLICTS_IN_LINE_MAX: u32 = 3;

/// Least time until a turn lapses, unless the operation timeout is shorter. A closure that hangs,
/// or that waits for a nested transaction on its own keys, holds up its rivals this long.
const TURN_MIN: Duration = Duration::from_secs(1);

/// One transaction across its runs. Either pass a closure to [`Transact::run`], or alternate
/// [`Transact::begin`] and [`Transact::finish`]. Dropping it abandons the open run.
#[must_use = "call run or begin"]
pub struct Transact {
    context: CallContext,
    timeout: Duration,
    /// Set by the first run.
    deadline: Option<Instant>,
    phase: Phase,
    /// The runs that have not yielded.
    runs: u32,
    /// The runs that have met a change or a lock.
    conflicts: u32,
    /// The lowest version at which the next run may read. 0 until a run has needed a version.
    version_min: u64,
    /// The keys, ranges and shards that have ended runs, as messages name them.
    contended: BTreeSet<String>,
    /// Its position among its rivals, once a run has lost or yielded.
    turn: Option<Turn>,
    /// Whether its last wait was in vain, so that the next run does not yield.
    is_impatient: bool,
    /// The numbers of the committed run's appends.
    appended: Vec<u64>,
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
    /// What the run read has changed, its commit was aborted, or an older transaction went first.
    /// Nothing was written: discard the run's result or error, and begin another.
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
    /// Runs `body` as a strictly serializable transaction on any keys and keyspaces, and returns
    /// its result. If `body` fails, nothing is written.
    ///
    /// `body` runs again if a key that it has read changes, so it must have no other effects. At
    /// most one run commits. It must await all tasks that use its handle: if it succeeds while a
    /// read is open, the transaction fails with `InvalidArgument`. See [`Transact::finish`] for the
    /// other errors.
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
        let timeout = context.driver.operation_timeout().saturating_mul(TIMEOUT_OPERATIONS);
        Transact {
            context,
            timeout,
            deadline: None,
            phase: Phase::Ready,
            runs: 0,
            conflicts: 0,
            version_min: 0,
            contended: BTreeSet::new(),
            turn: None,
            is_impatient: false,
            appended: Vec::new(),
        }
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
            let result = body(transaction.clone()).await;
            if result.is_ok() {
                transaction.spoil_if_reading();
            }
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
        let reader =
            Reader { context: self.context.clone(), deadline, version_min: self.version_min };
        let transaction = Transaction::new(reader);
        self.phase = Phase::Running(transaction.clone(), now);
        self.runs += 1;
        Ok(transaction)
    }

    /// Ends the run. Call it even if a call on the run's handle has failed, since the answer may be
    /// [`Finished::Again`]; the pause before the next run is then over. Any error is final:
    ///
    /// - [`ErrorKind::TransactionConflict`] after [`RUNS_MAX`] runs, or when no time is left for
    ///   another;
    /// - [`ErrorKind::Unavailable`] instead, if a shard has not answered the last run's commit;
    /// - [`ErrorKind::ConditionFailed`] if a condition or bound given to [`Transaction::apply`]
    ///   does not hold, or an append's counter is behind its keys;
    /// - [`ErrorKind::InvalidArgument`] with the reason `CROSS_RING`, if the run writes and has
    ///   used keyspaces of several rings;
    /// - the first error of a call on the handle, such as [`ErrorKind::TooLarge`];
    /// - the commit's error. It is sent again under one request id until the timeout, and only this
    ///   error can have an unknown [outcome](Error::outcome). So has a dropped future.
    pub async fn finish(&mut self, ending: Ending) -> Result<Finished, Error> {
        self.finish_boxed(ending).await
    }

    /// Returns the numbers of the committed run's appends, in their order. Empty before the commit.
    pub fn appended(&self) -> &[u64] {
        &self.appended
    }

    fn finish_boxed(&mut self, ending: Ending) -> BoxFuture<'_, Result<Finished, Error>> {
        Box::pin(self.finish_unboxed(ending))
    }

    async fn finish_unboxed(&mut self, ending: Ending) -> Result<Finished, Error> {
        let Phase::Running(transaction, began) = std::mem::replace(&mut self.phase, Phase::Over)
        else {
            return Err(Error::invalid("the transaction has no open run"));
        };
        let reader = transaction.reader();
        let run_time = || began.elapsed().max(RUN_TIME_MIN);
        // The turn ends with this call, unless another run follows.
        let turn = self.turn.take();
        let footprint = transaction.end();
        let committed = match &footprint {
            Err(spoiled) => Err(spoiled.clone()),
            Ok(footprint) if ending == Ending::Abort || footprint.is_read_only() => {
                reader.validate(footprint).await.map(|()| None)
            }
            Ok(footprint) if self.yields(turn.as_ref(), footprint, run_time) => {
                self.runs -= 1;
                self.await_turn(turn, footprint.wanted(), run_time(), Duration::ZERO).await;
                self.phase = Phase::Ready;
                return Ok(Finished::Again);
            }
            Ok(footprint) => commit(reader, footprint).await,
        };
        let unanswered = match committed {
            Ok(version) => {
                let numbers = footprint.unwrap_or_default().appends.numbers;
                self.appended = numbers.get().cloned().unwrap_or_default();
                return Ok(Finished::Done(version));
            }
            Err(Spoiled::Failed(error)) => return Err(error),
            Err(Spoiled::Unanswered(error)) => Some(error),
            Err(Spoiled::Changed { names, version }) => {
                self.contended.extend(names);
                self.version_min = self.version_min.max(version);
                self.conflicts += 1;
                None
            }
        };
        let run_time = run_time();
        let Some(pause) = self.pause_after(run_time) else {
            return Err(unanswered.unwrap_or_else(|| self.conflict()));
        };
        if unanswered.is_some() {
            // Its rivals may not need the shard that is silent.
            drop(turn);
            sleep(pause).await;
        } else {
            self.await_turn(turn, footprint.unwrap_or_default().wanted(), run_time, pause).await;
        }
        self.phase = Phase::Ready;
        Ok(Finished::Again)
    }

    /// Returns whether a run must leave its keys to an older transaction, and has time for another.
    fn yields(
        &self,
        turn: Option<&Turn>,
        footprint: &Footprint,
        run_time: impl FnOnce() -> Duration,
    ) -> bool {
        !self.is_impatient
            && self.context.driver.commit_turns.would_pass(turn, || footprint.wanted())
            && !self.spare(run_time()).is_zero()
    }

    /// Waits for the turn of the next run. A wait for older transactions replaces the `pause`.
    async fn await_turn(
        &mut self,
        turn: Option<Turn>,
        wanted: Wanted,
        run_time: Duration,
        mut pause: Duration,
    ) {
        let driver = &self.context.driver;
        let mut turn = turn.unwrap_or_else(|| driver.commit_turns.newcomer());
        if self.conflicts > CONFLICTS_IN_LINE_MAX && !pause.is_zero() {
            turn.leave();
            sleep(std::mem::take(&mut pause)).await;
        }
        let hold = (pause + run_time * 2).max(TURN_MIN).min(driver.operation_timeout());
        let waited = turn.wait(wanted, self.spare(run_time) / 2, hold).await;
        if waited == Waited::NotAtAll && !pause.is_zero() {
            sleep(pause).await;
        }
        (self.turn, self.is_impatient) = (Some(turn), waited == Waited::InVain);
    }

    /// Returns the pause before the next run, or `None` if there is to be none.
    fn pause_after(&self, run_time: Duration) -> Option<Duration> {
        let spare = self.spare(run_time);
        if self.conflicts >= RUNS_MAX || spare.is_zero() {
            return None;
        }
        let longest = run_time * 4u32.pow((self.runs - 1).min(GROWTHS_MAX));
        let longest = longest.min(PAUSE_MAX.max(run_time * SLOW_PAUSE_RUNS));
        Some(longest.min(spare).mul_f64(self.context.driver.watcher.random()))
    }

    fn conflict(&self) -> Error {
        let message = format!(
            "each of the transaction's {} runs met a change, a lock or a delay at {}, and nothing \
             was written: try again later, or use fewer busy keys",
            self.runs,
            listed(&self.contended)
        );
        Error::unsent(ErrorKind::TransactionConflict, message)
    }

    /// Returns how long the next run can wait. A commit that the timeout cuts short has an unknown
    /// outcome, so this leaves it room.
    fn spare(&self, run_time: Duration) -> Duration {
        let remaining =
            self.deadline.map_or(self.timeout, |at| at.saturating_duration_since(Instant::now()));
        remaining.saturating_sub(run_time * 2)
    }
}

impl Drop for Transact {
    fn drop(&mut self) {
        if let Phase::Running(transaction, _) = &self.phase {
            drop(transaction.end());
        }
    }
}

/// Sends the writes with a condition for each read. All conditions hold at the batch's version, so
/// it does not matter if a key that was read as absent has come and gone meanwhile.
async fn commit(reader: &Reader, footprint: &Footprint) -> Result<Option<Version>, Spoiled> {
    let mut batch = Batch::new(reader.context.clone(), footprint.operations());
    batch.ranges = footprint.range_checks();
    let refusal = match batch.send_once(reader.deadline).await {
        Ok((response, failed_at)) => {
            let outcome = BatchOutcome::from_wire(response);
            if let Some(version) = outcome.applied {
                footprint.record_numbers(&outcome.results);
                return Ok(footprint.has_writes().then_some(version));
            }
            footprint.refusal(&outcome.results, failed_at)
        }
        // One shard may refuse an increment before another has checked the reads that led to it.
        Err(error)
            if error.kind() == ErrorKind::InvalidArgument
                && error.outcome() == Outcome::NotApplied
                && !error.is_cross_ring() =>
        {
            Spoiled::Failed(error)
        }
        Err(error) => return Err(error.into()),
    };
    match (&refusal, footprint.version) {
        // A refusal need not name every failed condition, and the caller's may rest on old data.
        (Spoiled::Failed(_), None) if footprint.first_span.is_none() => {
            reader.compare(&footprint.reads, 0).await?;
        }
        (Spoiled::Failed(_), _) => reader.validate(footprint).await?,
        // A `Write` does not tell the version of a deletion, which the next run must reach.
        (Spoiled::Changed { version, .. }, Some(read_at)) if *version <= read_at => {
            reader.validate(footprint).await?;
        }
        (Spoiled::Changed { .. } | Spoiled::Unanswered(_), _) => {}
    }
    Err(refusal)
}
