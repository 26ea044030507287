//! Remembers how far into the past a replica's imports have written.
//!
//! Every other write lies above the versions that were fixed before it, so all replicas read the
//! same at such a version, however far each has applied. An import may lie below. A comparison of
//! replicas therefore asks whether one came after the index at which it fixed its version.

use std::collections::VecDeque;

use openraft::EntryPayload;

use crate::command::{self, Command, TimestampedCommand};
use crate::types::Entry;

/// Imports that are told apart: more deltas than a standby imports while it makes a checkpoint.
/// Beyond: the oldest two count as one, at the later index.
const IMPORTS_MAX: usize = 1_024;

/// The log index of an import, and the lowest version of its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AppliedImport {
    index: u64,
    lowest: u64,
}

/// The imports of one store, by ascending index and version: an import replaces the earlier ones
/// that reach no further back. Neither replicated nor stored.
pub(super) struct RecentImports(VecDeque<AppliedImport>);

impl AppliedImport {
    /// Describes an entry if it is an import with records, even one that was refused.
    pub(super) fn of(entry: &Entry) -> Option<AppliedImport> {
        let EntryPayload::Normal(encoded) = &entry.payload else { return None };
        if !command::is_import(&encoded.0) {
            return None;
        }
        let Command::Import(import) = TimestampedCommand::decode(&encoded.0).ok()?.command else {
            return None;
        };
        let lowest = import.records.iter().map(|record| record.version).min()?;
        Some(AppliedImport { index: entry.log_id.index(), lowest })
    }
}

impl RecentImports {
    /// Begins with a store that has applied `index`. Any entry so far may have been an import.
    pub(super) fn unknown_upto(index: u64) -> RecentImports {
        RecentImports(VecDeque::from([AppliedImport { index, lowest: 0 }]))
    }

    /// Adds an import that follows all others.
    pub(super) fn push(&mut self, import: AppliedImport) {
        self.0.truncate(self.0.partition_point(|earlier| earlier.lowest < import.lowest));
        self.0.push_back(import);
        if self.0.len() > IMPORTS_MAX {
            self.0[1].lowest = self.0[0].lowest;
            self.0.pop_front();
        }
    }

    /// Returns whether an entry after `index` may have written at or below `version`.
    pub(super) fn reach(&self, index: u64, version: u64) -> bool {
        self.0.iter().any(|import| import.index > index && import.lowest <= version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Import, ImportKind, ImportRecord};
    use crate::types::{EncodedCommand, Position, log_id};

    fn import(index: u64, versions: &[u64]) -> Option<AppliedImport> {
        let record = |version: &u64| ImportRecord { key: "k".into(), version: *version, put: None };
        let records = versions.iter().map(record).collect();
        let kind = ImportKind::Changes;
        let import = Import { keyspace: 1, arc: (0, 0), position: 1, kind, records };
        let command = Command::Import(import);
        let bytes = TimestampedCommand { timestamp: 99, ceiling: 99, command }.encode();
        let payload = EntryPayload::Normal(EncodedCommand(bytes));
        AppliedImport::of(&Entry { log_id: log_id(Position { term: 1, index }), payload })
    }

    #[test]
    fn only_a_later_import_at_or_below_the_version_counts() {
        let mut imports = RecentImports::unknown_upto(5);
        assert!(imports.reach(4, 1) && !imports.reach(5, u64::MAX));
        assert_eq!(import(6, &[]), None);
        imports.push(import(7, &[40, 30]).unwrap());
        imports.push(import(8, &[50]).unwrap());
        let cases = [(6, 29), (6, 30), (7, 49), (7, 50), (8, 99)];
        let reached = cases.map(|(index, version)| imports.reach(index, version));
        assert_eq!(reached, [false, true, false, true, false]);
        imports.push(import(9, &[20]).unwrap());
        assert!(imports.reach(8, 20) && !imports.reach(5, 19));
    }

    #[test]
    fn no_import_is_forgotten_beyond_the_limit() {
        let (mut imports, last) = (RecentImports::unknown_upto(0), 3 * IMPORTS_MAX as u64);
        for index in 1..=last {
            imports.push(AppliedImport { index, lowest: 10 * index });
        }
        assert_eq!(imports.0.len(), IMPORTS_MAX);
        assert!((1..=last).all(|index| imports.reach(index - 1, 10 * index)));
        assert!(!imports.reach(last - 9, 10 * (last - 9)));
    }
}
