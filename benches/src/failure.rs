//! Defines the error that aborts a benchmark run. Failed operations of a load do not abort it;
//! `tally` counts them.

use std::fmt;

/// The reason a run produced no figures.
#[derive(Clone, Debug)]
pub struct Failure(String);

impl Failure {
    /// Creates a failure from a message.
    pub fn new(text: impl Into<String>) -> Failure {
        Failure(text.into())
    }

    /// Returns a `map_err` adapter that prefixes the error with the attempted action.
    pub fn of<E: fmt::Display>(what: impl fmt::Display) -> impl FnOnce(E) -> Failure {
        move |error| Failure(format!("{what}: {error}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}
