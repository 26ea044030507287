//! Enforces workspace conventions that a reviewer would otherwise have to remember.
//!
//! Covers sources, documents and the dependency graph. Does not repeat the checks of rustfmt,
//! clippy, rustdoc or cargo-deny (`./x verify`).
//!
//! Each rule is a function from the files or the dependency graph to a list of violations. A small
//! fixture shows that the rule can fail.
//!
//! No rule counts words or lines, because such limits cause edits that only move text.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod checkouts;
mod documents;
mod edges;
mod features;
mod graph;
mod layers;
mod lints;
mod manifests;
mod native;
mod sources;
mod third_party;
mod tree;
mod versions;
mod workflows;

/// Panics with the rule and its violations, if there are any.
#[track_caller]
fn expect_none(rule: &str, problems: &[String]) {
    assert!(problems.is_empty(), "{rule}\n\n  {}\n", problems.join("\n  "));
}

/// Asserts that a fixture has exactly one violation, which mentions `what`.
#[track_caller]
fn expect_one(problems: &[String], what: &str) {
    assert!(
        problems.len() == 1 && problems[0].contains(what),
        "the rule should report one problem about {what:?}, not {problems:?}"
    );
}
