//! Runs the calls of a transaction, so that a language needs only the loop.

use std::sync::Arc;

use bytes::Bytes;
use coracle_client::transaction::{Ending, Finished, RangeRead};
use coracle_client::{Keyspace, Transact};

use crate::answer::Answer;
use crate::call::{Scan, Step};
use crate::deadline::Deadline;
use crate::failure::Failure;
use crate::kept_transaction::{KeptTransaction, Run, ended};
use crate::pending::{Caller, Holding};
use crate::settings::set;

/// Runs [`Kind::Begin`](crate::Kind::Begin).
pub(crate) fn begin(
    caller: Caller<'_>,
    keyspace: &Keyspace,
    deadline: Deadline,
) -> Result<Answer, Failure> {
    let run = Run::begin(set(keyspace.transaction(), deadline.explicit(), Transact::timeout))?;
    let kept = Arc::new(KeptTransaction::new(run));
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
    if transact.finish(ending).await? == Finished::Again {
        kept.replace(Some(Run::begin(transact)?));
        return Ok(Answer::Finished(None));
    }
    Ok(Answer::Finished(Some(transact.appended().to_vec())))
}
