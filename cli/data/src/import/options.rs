//! Defines the options of an import.

use std::path::PathBuf;
use std::time::Duration;

use coracle_backup::erasures::Erased;
use coracle_cli_base::args::{Accept, RecordFormat, Table};

/// Time without any progress after which an import or export fails. Long enough for a failover or a
/// rolling restart.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Options of an import.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// The input file, or `-` for standard input.
    pub file: PathBuf,
    /// The file format. `None` detects it from the name and the first bytes.
    pub format: Option<RecordFormat>,
    /// The table columns to read.
    pub table: Table,
    /// Whether a record replaces another value of its key.
    pub replace: bool,
    /// The doubts and losses that do not stop the import.
    pub accept: Accept,
    /// The prefixes whose records are skipped.
    pub erased: Erased,
    /// The state file for resuming.
    pub resume: Option<PathBuf>,
    /// Identity of the keyspace, for the state file. See [`coracle_cli_base::state::origin`].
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

impl ImportOptions {
    /// Returns the defaults for a file, with one record in flight.
    pub fn of(file: impl Into<PathBuf>) -> ImportOptions {
        ImportOptions {
            file: file.into(),
            format: None,
            table: Table::default(),
            replace: false,
            accept: Accept::default(),
            erased: Erased::default(),
            resume: None,
            origin: String::new(),
            on_bad: OnBad::Stop,
            limit: None,
            concurrency: 1,
            patience: PATIENCE,
        }
    }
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
