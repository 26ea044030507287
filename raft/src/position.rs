//! Defines positions in a group's log.

/// The term and index of a log entry.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The leader's term.
    pub term: u64,
    /// The entry's index. Index 0 holds the initial membership.
    pub index: u64,
}
