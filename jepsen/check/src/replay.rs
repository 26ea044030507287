//! Runs the checkers of `checker` on a stored history, prints the violations, and draws a
//! counterexample.

use std::fs::File;
use std::io::{BufReader, Error, ErrorKind};
use std::path::Path;

use crate::checker::{search, shrink, witness};
use crate::history::{History, Operation};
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
    let violations = witness::check(&history);
    println!("{} operations, checked against the order that the servers report:", operations.len());
    print_violations(violations.iter());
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
