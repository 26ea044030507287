//! Defines a test case, its inputs and its outcomes.

use std::path::PathBuf;

use futures_util::future::LocalBoxFuture;

/// The reason a case did not pass.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum CaseError {
    /// The cluster violated a guarantee.
    Violation(String),
    /// The machine or the harness failed, so the result is inconclusive.
    Inconclusive(String),
}

impl From<String> for CaseError {
    fn from(why: String) -> CaseError {
        CaseError::Violation(why)
    }
}

/// Inputs of one case.
pub(super) struct CaseContext {
    /// The case's private directory.
    pub(super) dir: PathBuf,
    pub(super) program: PathBuf,
    pub(super) seed: u64,
}

/// Result of one case.
#[derive(Debug, Default)]
pub(super) struct CaseReport {
    pub(super) operations: u64,
    /// Evidence that the fault took effect, and timings.
    pub(super) notes: Vec<String>,
    pub(super) wrong: Vec<String>,
}

/// One case of a suite.
pub(super) struct Case {
    /// Name on the command line.
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) is_quick: bool,
    pub(super) run: fn(CaseContext) -> LocalBoxFuture<'static, Result<CaseReport, CaseError>>,
}
