//! Defines the options of an import.

use std::path::PathBuf;
use std::time::Duration;

use crate::args::{RecordFormat, Table};

/// Options of an import.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// The input file, or `-` for standard input.
    pub file: PathBuf,
    /// The file format. `None` detects it from the name and the first bytes.
    pub format: Option<RecordFormat>,
    /// The table columns to read.
    pub table: Table,
    /// The state file for resuming.
    pub resume: Option<PathBuf>,
    /// Identity of the keyspace, for the state file. See [`crate::state::origin`].
    pub origin: String,
    /// Handling of malformed or rejected records.
    pub on_bad: OnBad,
    /// Maximum number of records, including those of earlier runs.
    pub limit: Option<u64>,
    /// Maximum number of records in flight.
    pub concurrency: usize,
    /// Time without any acknowledgement after which the import fails.
    pub patience: Duration,
}

/// Handling of a bad record.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OnBad {
    /// Fail the import.
    Stop,
    /// Skip and count the record.
    Skip,
    /// Skip the record and copy it to the given file, by default one next to the source.
    Keep(Option<PathBuf>),
}
