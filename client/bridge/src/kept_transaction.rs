//! Holds a transaction's current run between calls, and adds each of the caller's writes once.

use std::sync::Mutex;

use coracle_client::{Transact, Transaction};

use crate::batch::batch_operation;
use crate::call::{Action, Step};
use crate::failure::Failure;
use crate::process::lock;

/// A transaction's current run; `None` while a run finishes, and after the last. Dropping it
/// abandons the run.
pub(crate) struct KeptTransaction(Mutex<Option<Run>>);

pub(crate) struct Run {
    pub(crate) transact: Transact,
    tx: Transaction,
    /// The number of the caller's writes that `tx` has.
    writes: usize,
}

impl KeptTransaction {
    pub(crate) fn new(run: Run) -> KeptTransaction {
        KeptTransaction(Mutex::new(Some(run)))
    }

    /// Adds the writes that the run lacks, and returns its handle.
    pub(crate) fn deliver(&self, step: Step) -> Result<Transaction, Failure> {
        let mut current = lock(&self.0);
        let run = current.as_mut().ok_or_else(ended)?;
        let known = run.writes.checked_sub(step.skipped).ok_or_else(ended)?;
        for mut write in step.writes.into_iter().skip(known) {
            run.writes += 1;
            // The keyspace of a push is that of its handle, whose ring has the queue.
            let is_push = matches!(write.action, Action::Push(..));
            let handle = write.keyspace.take_if(|_| is_push).map(|name| run.tx.keyspace(name));
            // A refusal spoils the run, so its next read and its end report it.
            drop(handle.as_ref().unwrap_or(&run.tx).apply(batch_operation(write)));
        }
        Ok(run.tx.clone())
    }

    pub(crate) fn replace(&self, run: Option<Run>) -> Option<Run> {
        std::mem::replace(&mut *lock(&self.0), run)
    }
}

impl Run {
    pub(crate) fn begin(mut transact: Transact) -> Result<Run, Failure> {
        let tx = transact.begin()?;
        Ok(Run { transact, tx, writes: 0 })
    }
}

pub(crate) fn ended() -> Failure {
    Failure::invalid(
        "this run of the transaction has ended, or belongs to the parent process: start a new \
         transaction",
    )
}
