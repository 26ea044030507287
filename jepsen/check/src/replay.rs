//! Runs the checkers of `checker` on a stored history, prints the violations, and draws a
//! counterexample.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Error, ErrorKind};
use std::path::Path;

use crate::checker::{search, shrink, witness};
use crate::history::{Action, History, Operation, Outcome, Position, Response};
use crate::timeline;

/// Maximum number of violations printed; the rest are counted.
const SHOWN_MAX: usize = 20;

/// Checks a history file and prints its violations; returns false if there are any. Draws the first
/// non-linearizable key to `html`.
pub fn check(path: &Path, html: Option<&Path>) -> Result<bool, String> {
    let failed = |error: Error| match error.kind() {
        ErrorKind::InvalidData => format!("{}: not a valid history: {error}", path.display()),
        _ => format!("{}: {error}", path.display()),
    };
    let file = File::open(path).map_err(failed)?;
    let history = History::read(&mut BufReader::new(file)).map_err(failed)?;
    let operations = history.operations();
    let (count, mut violations) = (operations.len(), Vec::new());
    if operations.iter().any(has_position) {
        violations = witness::check(&history);
        println!("{count} operations, checked against the order that the servers report:");
        print_violations(violations.iter());
    } else {
        check_recording(&operations).map_err(|why| format!("{}: {why}", path.display()))?;
        let weak = operations.iter().filter(|one| is_weak_read(&one.action)).count();
        println!("{count} operations without log positions; {weak} weaker reads are not judged");
    }
    let unexplained = search::check(&history);
    println!("checked by searching for an order:");
    print_violations(unexplained.iter());
    if let (Some(first), Some(out)) = (unexplained.first(), html) {
        let mut of_key = operations;
        of_key.retain(|one| one.key == first.key);
        draw(first, &of_key, out)?;
    }
    Ok(violations.is_empty() && unexplained.is_empty())
}

fn has_position(operation: &Operation) -> bool {
    let Outcome::Ok(response) = &operation.outcome else { return false };
    let (Response::Read { at, .. } | Response::Written { at, .. } | Response::Mismatch { at, .. }) =
        response;
    *at != Position::default()
}

fn is_weak_read(action: &Action) -> bool {
    matches!(action, Action::SessionGet | Action::BoundedGet { .. } | Action::GetAt { .. })
}

/// Checks what the search assumes, so that a mistake in another client's recorder is not taken for
/// a verdict on the cluster.
fn check_recording(operations: &[Operation]) -> Result<(), String> {
    let mut writers: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for Operation { call, key, action, outcome, .. } in operations {
        let is_write = action.value().is_some() || action.is_delete();
        let (fits, may_apply) = match outcome {
            Outcome::Ok(Response::Read { .. }) => (!is_write, false),
            Outcome::Ok(Response::Written { .. }) => (is_write, true),
            Outcome::Ok(Response::Mismatch { .. }) => {
                (matches!(action, Action::PutIfAbsent { .. } | Action::PutIfVersion { .. }), false)
            }
            Outcome::Fail => (true, false),
            Outcome::Unknown => (true, true),
        };
        if !fits {
            return Err(format!(
                "the answer of call {call} does not fit its action: a get has `read`, a write \
                 `written`, and a failed condition `mismatch`"
            ));
        }
        if let Some(value) = action.value().filter(|_| may_apply)
            && let Some(first) = writers.insert((key.as_str(), value), *call)
        {
            return Err(format!(
                "calls {first} and {call} write the same value to key {key}: give each write its \
                 own value"
            ));
        }
    }
    let is_judged =
        |one: &Operation| matches!(one.outcome, Outcome::Ok(_)) && !is_weak_read(&one.action);
    match operations.iter().any(is_judged) {
        true => Ok(()),
        false => Err("no write or linearizable read is `ok`, so there is nothing to judge".into()),
    }
}

fn print_violations(found: impl ExactSizeIterator<Item: std::fmt::Display>) {
    let count = found.len();
    if count == 0 {
        println!("  no violations");
    }
    found.take(SHOWN_MAX).for_each(|one| println!("  {one}"));
    if count > SHOWN_MAX {
        println!("  and {} more", count - SHOWN_MAX);
    }
}

fn draw(found: &search::Unexplained, operations: &[Operation], out: &Path) -> Result<(), String> {
    let minimal = match found.call {
        Some(_) => shrink::shrink(operations),
        None => operations.to_vec(),
    };
    let culprit = search::check_key(found.key.clone(), &minimal).and_then(|found| found.call);
    let page = timeline::page(&format!("key {}", found.key), &found.to_string(), &minimal, culprit);
    std::fs::write(out, page).map_err(|error| format!("{}: {error}", out.display()))?;
    println!("a counterexample of {} operations is drawn in {}", minimal.len(), out.display());
    Ok(())
}
