//! Defines the violation type that all history checkers return. Each checker has its own file.

pub mod model;
pub mod sets;
pub mod counters;
pub mod banks;
pub mod lists;
pub mod sessions;
pub mod expiry;
pub mod ranges;
pub mod feeds;
pub mod snapshots;
pub mod caches;
pub mod queues;
pub mod subscriptions;
pub mod cycles;
pub mod transfers;
pub mod tickets;
pub mod ballots;
pub mod indexes;
pub mod witness;
pub mod search;
pub mod shrink;

use std::fmt;

/// The most important rule. All checkers use this text, so that lost writes can be counted.
pub const LOST: &str = "an acknowledged write is never lost";

/// The rule that requires a final read: a history without one could hide any loss.
pub const FINAL_READ: &str = "the final state has been read";

/// A violation of a rule in a history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Violation {
    /// The rule, as a sentence.
    pub rule: &'static str,
    /// The affected key.
    pub key: String,
    /// Details of the violation.
    pub why: String,
    /// The operations that prove it.
    pub calls: Vec<u64>,
}

impl Violation {
    /// Returns the violation of [`FINAL_READ`] by a whole history.
    fn no_final_read(why: &str) -> Violation {
        let (key, why) = ("all".to_owned(), why.to_owned());
        Violation { rule: FINAL_READ, key, why, calls: Vec::new() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: key {}, calls {:?}: {}", self.rule, self.key, self.calls, self.why)
    }
}
