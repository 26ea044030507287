//! Recognizes the requests that failed because of another caller, and counts them by entity.
//!
//! Only the node at which a request enters the cluster counts it, after its own retries. A
//! transaction sends its reads as `if_version` conditions and range checks. Other conditions and
//! bounds are the application's rules, so their failure is no conflict.

use bytes::Bytes;
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};
use coracle_proto::v1;
use coracle_proto::v1::commit_item::Kind;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;

use super::Router;
use crate::call::context::{Origin, RequestContext};
use crate::call::fields::{first_key, is_write};
use crate::call::growth::names_consumers;

/// A keyspace's name, and a key of an entity in it.
type Place<'a> = (&'a str, &'a Bytes);

impl Router {
    /// Counts a client's request if it has ended in a conflict.
    pub(crate) fn count_conflict(
        &self,
        operation: &Operation,
        ctx: &RequestContext,
        result: &Result<Answer, Fault>,
    ) {
        if ctx.origin != Origin::Client {
            return;
        }
        let found = conflict(operation, result, |name| names_consumers(self.map(), name));
        let Some((cause, place)) = found else { return };
        self.parts.metrics.conflicts.with([cause.as_str()]).inc();
        if let Some(((name, key), map)) = place.zip(self.parts.map.current())
            && let Some((keyspace, _)) = map.requested_keyspace(name)
        {
            self.activity().add_conflict(&map, keyspace, key);
        }
    }
}

/// Returns the cause of a conflict, and its place if the result shows it.
fn conflict<'a>(
    operation: &'a Operation,
    result: &Result<Answer, Fault>,
    has_consumers: impl Fn(&str) -> bool,
) -> Option<(AbortCause, Option<Place<'a>>)> {
    let fault = match result {
        Ok(answer) => {
            // Workers and members race for tasks and partitions by design.
            let place = changed_read(operation, answer).filter(|(name, _)| !has_consumers(name))?;
            return Some((AbortCause::Changed, Some(place)));
        }
        Err(fault) => fault,
    };
    let cause = match fault.reason {
        Reason::KeyLocked if is_write(operation) => AbortCause::Locked,
        Reason::TransactionAborted => fault.abort_cause()?,
        _ => return None,
    };
    (cause != AbortCause::Unavailable).then(|| (cause, place_of_fault(operation, fault)))
}

/// Returns the first read whose change has kept a batch from being applied.
fn changed_read<'a>(operation: &'a Operation, answer: &Answer) -> Option<Place<'a>> {
    let place = match (operation, answer) {
        (Operation::Write(request), Answer::Write(response)) if !response.applied => {
            let mut operations = request.operations.iter().zip(&response.results);
            let (failed, _) = operations.find(|(it, result)| has_other_version(it, result))?;
            (request.keyspace.as_str(), &failed.key)
        }
        (Operation::Commit(request), Answer::Commit(response)) if !response.applied => {
            let mut items = request.items.iter().zip(&response.results);
            let (failed, _) = items.find(|(item, result)| match &item.kind {
                Some(Kind::Operation(operation)) => has_other_version(operation, result),
                _ => result.condition_failed,
            })?;
            place_of_item(failed)?
        }
        _ => return None,
    };
    Some(place)
}

/// Returns whether an operation's `if_version` has failed, rather than its bound.
fn has_other_version(operation: &v1::Operation, result: &v1::OperationResult) -> bool {
    let condition = operation.condition.as_ref().and_then(|it| it.kind.as_ref());
    let Some(v1::condition::Kind::IfVersion(read)) = condition else { return false };
    result.condition_failed && result.current.as_ref().is_none_or(|it| it.version != *read)
}

fn place_of_fault<'a>(operation: &'a Operation, fault: &Fault) -> Option<Place<'a>> {
    match operation {
        // Without an item, the error is the home's.
        Operation::Commit(request) => {
            place_of_item(request.items.get(fault.number(metadata::ITEM).unwrap_or(0) as usize)?)
        }
        // The error has only the start of the key, which several keys may share.
        Operation::BatchGet(request) => {
            let named = fault.text(metadata::KEY)?.as_bytes();
            let is_whole = |key: &&Bytes| key.escape_ascii().eq(named.iter().copied());
            let mut longer = request
                .keys
                .iter()
                .filter(|key| key.escape_ascii().take(named.len()).eq(named.iter().copied()));
            let only_longer = || longer.next().filter(|_| longer.next().is_none());
            Some((&request.keyspace, request.keys.iter().find(is_whole).or_else(only_longer)?))
        }
        Operation::DeleteRange(_) => None,
        _ => first_key(operation),
    }
}

fn place_of_item(item: &v1::CommitItem) -> Option<Place<'_>> {
    let key = match item.kind.as_ref()? {
        Kind::Operation(operation) => &operation.key,
        Kind::RangeCheck(range) => (&range.start).max(&range.prefix),
    };
    Some((&item.keyspace, key))
}

#[cfg(test)]
mod tests {
    use v1::condition::Kind::{IfAbsent, IfValue, IfVersion};

    use super::*;

    fn found(operation: &Operation, result: &Result<Answer, Fault>) -> String {
        let found = conflict(operation, result, |name| name == "queues");
        let Some((cause, place)) = found else { return String::new() };
        let place = place.map(|(keyspace, key)| format!(" {keyspace} {}", key.escape_ascii()));
        format!("{}{}", cause.as_str(), place.unwrap_or_default())
    }

    fn when(key: &'static str, kind: v1::condition::Kind) -> v1::Operation {
        let condition = Some(v1::Condition { kind: Some(kind) });
        v1::Operation { key: key.into(), condition, kind: None }
    }

    /// Returns the results of two operations, of which the second has failed at version 7.
    fn results() -> Vec<v1::OperationResult> {
        let current = Some(v1::Entry { version: 7, ..Default::default() });
        let failed = v1::OperationResult { condition_failed: true, current, ..Default::default() };
        vec![v1::OperationResult::default(), failed]
    }

    fn commit(keyspace: &str, second: Kind) -> Operation {
        let item = |kind| v1::CommitItem { keyspace: keyspace.to_owned(), kind: Some(kind) };
        let items = vec![item(Kind::Operation(when("a", IfVersion(1)))), item(second)];
        Operation::Commit(v1::CommitRequest { items, ..Default::default() })
    }

    #[test]
    fn only_a_changed_read_makes_a_refusal_a_conflict() {
        let of_write =
            Ok(Answer::Write(v1::WriteResponse { results: results(), ..Default::default() }));
        let of_commit =
            Ok(Answer::Commit(v1::CommitResponse { results: results(), ..Default::default() }));
        for (keyspace, condition, expected) in [
            ("shop", IfVersion(6), "changed shop b"),
            // The version holds, so a bound has failed.
            ("shop", IfVersion(7), ""),
            ("shop", IfAbsent(true), ""),
            ("shop", IfValue("holder".into()), ""),
            ("queues", IfVersion(6), ""),
        ] {
            let second = when("b", condition);
            let operations = vec![when("a", IfVersion(1)), second.clone()];
            let write =
                v1::WriteRequest { keyspace: keyspace.into(), operations, ..Default::default() };
            assert_eq!(found(&Operation::Write(write), &of_write), expected);
            assert_eq!(found(&commit(keyspace, Kind::Operation(second)), &of_commit), expected);
        }
        let range = Kind::RangeCheck(v1::RangeCheck { prefix: "b/".into(), ..Default::default() });
        assert_eq!(found(&commit("shop", range), &of_commit), "changed shop b/");
    }

    #[test]
    fn errors_name_the_locked_or_changed_key() {
        let batch = commit("shop", Kind::Operation(when("b", IfAbsent(true))));
        let aborted = |cause| Err(Fault::aborted(cause, "").with(metadata::ITEM, 1));
        let locked = Err(Fault::new(Reason::KeyLocked, ""));
        assert_eq!(found(&batch, &aborted(AbortCause::Locked)), "locked shop b");
        assert_eq!(found(&batch, &aborted(AbortCause::Unavailable)), "");
        assert_eq!(found(&batch, &locked), "locked shop a");

        let (long, alike) = ("l".repeat(70), "m".repeat(70));
        let keys =
            ["a\nb", "a\n", &long, &alike, &alike[1..]].map(|it| it.to_owned().into()).into();
        let read =
            Operation::BatchGet(v1::BatchGetRequest { keyspace: "shop".into(), keys, read: None });
        let changed =
            |key: &str| Err(Fault::aborted(AbortCause::Changed, "").with_key(key.as_bytes()));
        assert_eq!(found(&read, &changed("a\n")), r"changed shop a\n");
        assert_eq!(found(&read, &changed(&long)), format!("changed shop {long}"));
        assert_eq!(found(&read, &changed(&alike)), "changed");
        assert_eq!(found(&read, &locked), "");
    }
}
