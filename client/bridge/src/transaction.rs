//! Keeps a transaction between the calls of its runs, so that a language needs only the loop.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use coracle_client::transaction::{Ending, Finished, RangeRead};
use coracle_client::{Keyspace, Transact, Transaction};

use crate::answer::Answer;
use crate::call::{Scan, Step};
use crate::execute::{Caller, Deadline, batch_operation};
use crate::failure::Failure;
use crate::pending::Holding;
use crate::process::lock;
use crate::settings::set;

/// A transaction's current run; `None` while a run finishes, and after the last. Dropping it
/// abandons the run.
pub(crate) struct KeptTransaction(Mutex<Option<Run>>);

struct Run {
    transact: Transact,
    tx: Transaction,
    /// The number of the caller's writes that `tx` has.
    writes: usize,
}

/// Runs [`Kind::Begin`](crate::Kind::Begin).
pub(crate) fn begin(
    caller: Caller<'_>,
    keyspace: &Keyspace,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let run = Run::begin(set(keyspace.transaction(), deadline.explicit(), Transact::timeout))?;
    let kept = Arc::new(KeptTransaction(Mutex::new(Some(run))));
    caller.calls.hold(caller.id, Holding::Transaction(kept))?;
    Ok(Answer::Begun(caller.id))
}

/// Runs [`Kind::ReadIn`](crate::Kind::ReadIn).
pub(crate) async fn read(
    caller: Caller<'_>,
    keyspace: Keyspace,
    step: Step,
    keys: Vec<Bytes>,
) -> Result<Answer, Failure> {
    let kept = caller.calls.kept_transaction(step.number).ok_or_else(ended)?;
    let tx = kept.deliver(step)?.keyspace(keyspace.name());
    Ok(Answer::Entries(tx.multi_get(keys).await?))
}

/// Runs [`Kind::ScanIn`](crate::Kind::ScanIn).
pub(crate) async fn scan(
    caller: Caller<'_>,
    keyspace: Keyspace,
    step: Step,
    Scan { range, limit, reverse, .. }: Scan,
) -> Result<Answer, Failure> {
    let kept = caller.calls.kept_transaction(step.number).ok_or_else(ended)?;
    let tx = kept.deliver(step)?.keyspace(keyspace.name());
    let read = set(tx.scan(&range).prefix(range.prefix.clone()), limit, RangeRead::limit);
    let read = if reverse { read.reverse() } else { read };
    Ok(Answer::Items(read.await?))
}

/// Runs [`Kind::Finish`](crate::Kind::Finish).
pub(crate) async fn finish(
    caller: Caller<'_>,
    step: Step,
    has_failed: bool,
) -> Result<Answer, Failure> {
    let kept = caller.calls.kept_transaction(step.number).ok_or_else(ended)?;
    kept.deliver(step)?;
    let mut transact = kept.replace(None).ok_or_else(ended)?.transact;
    let ending = if has_failed { Ending::Abort } else { Ending::Commit };
    let is_again = transact.finish(ending).await? == Finished::Again;
    if is_again {
        kept.replace(Some(Run::begin(transact)?));
    }
    Ok(Answer::Again(is_again))
}

impl KeptTransaction {
    /// Adds the writes that the run lacks, and returns its handle.
    fn deliver(&self, step: Step) -> Result<Transaction, Failure> {
        let mut current = lock(&self.0);
        let run = current.as_mut().ok_or_else(ended)?;
        let known = run.writes.checked_sub(step.skipped).ok_or_else(ended)?;
        for write in step.writes.into_iter().skip(known) {
            run.writes += 1;
            // A refusal spoils the run, so its next read and its end report it.
            drop(run.tx.apply(batch_operation(write)));
        }
        Ok(run.tx.clone())
    }

    fn replace(&self, run: Option<Run>) -> Option<Run> {
        std::mem::replace(&mut *lock(&self.0), run)
    }
}

impl Run {
    fn begin(mut transact: Transact) -> Result<Run, Failure> {
        let tx = transact.begin()?;
        Ok(Run { transact, tx, writes: 0 })
    }
}

fn ended() -> Failure {
    Failure::invalid(
        "this run of the transaction has ended, or belongs to the parent process: start a new \
         transaction",
    )
}
