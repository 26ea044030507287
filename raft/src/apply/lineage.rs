//! Records a group's lineage: the version and log position at which it last inherited keys. Part of
//! the replicated state.
//!
//! Inherited results refer to another group's log. A retry that finds one gets the position in this
//! log from which the write is known to be present.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use crate::command::entity_rules::EntityRules;
use crate::position::Position;
use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

/// A group's lineage and entity rules.
///
/// Invariant: no result with a version at or below `until` refers to a position in this log after
/// `position`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    record: LineageRecord,
    /// Rules for mapping keys to ring positions.
    rules: Arc<EntityRules>,
    /// Whether the stored records are out of date.
    changed: bool,
}

/// The last split or merge in which a group inherited keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LineageRecord {
    /// Its version; 0 if there was none.
    until: u64,
    /// Its position in this group's log.
    position: Position,
}

impl Lineage {
    pub(crate) fn load(record: LineageRecord, rules: EntityRules) -> Lineage {
        Lineage { record, rules: Arc::new(rules), changed: false }
    }

    pub(crate) fn record(&self) -> &LineageRecord {
        &self.record
    }

    pub(crate) fn rules(&self) -> &Arc<EntityRules> {
        &self.rules
    }

    pub(crate) fn add_rules(&mut self, rules: &EntityRules) {
        Arc::make_mut(&mut self.rules).extend(rules);
        self.changed = true;
    }

    /// Records inherited data. It is complete from `position` in this log, and its versions are at
    /// most `until`.
    pub(crate) fn inherit(&mut self, until: u64, position: Position) {
        assert!(until >= self.record.until, "versions rise with the log");
        self.record = LineageRecord { until, position };
        self.changed = true;
    }

    /// Marks the records as changed, for writing them to another store.
    pub(crate) fn mark_changed(&mut self) {
        self.changed = true;
    }

    /// Returns the encoded lineage and rules if they changed.
    pub(crate) fn take_changed(&mut self) -> Option<(BytesMut, BytesMut)> {
        if !std::mem::replace(&mut self.changed, false) {
            return None;
        }
        let (mut record, mut rules) = (BytesMut::new(), BytesMut::new());
        self.record.put(&mut record);
        self.rules.put(&mut rules);
        Some((record, rules))
    }
}

impl LineageRecord {
    /// Returns the log position at which the group last inherited keys.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Returns the reshape's position if a result with this version predates it. `None` means that
    /// the result's own position is valid in this log.
    pub(crate) fn inherited_at(&self, version: u64) -> Option<Position> {
        (version <= self.until).then_some(self.position)
    }

    fn put(&self, out: &mut BytesMut) {
        out.put_u8(FORMAT_VERSION);
        out.put_u64(self.until);
        out.put_u64(self.position.term);
        out.put_u64(self.position.index);
        // An unused list of shards, kept empty for format compatibility.
        out.put_u32(0);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<LineageRecord, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown lineage format version"));
        }
        let until = reader.u64()?;
        let position = Position { term: reader.u64()?, index: reader.u64()? };
        for _ in 0..reader.count(8)? {
            reader.u64()?;
        }
        Ok(LineageRecord { until, position })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn golden_bytes() {
        let mut state = Lineage::default();
        state.add_rules(&EntityRules { hash_seed: 9, keyspaces: [].into() });
        state.inherit(7, Position { term: 0, index: 1 });
        let (record, rules) = state.take_changed().expect("the records changed");
        let expected =
            "01".to_owned() + "0000000000000007" + "00000000000000000000000000000001" + "00000000";
        assert_eq!(hex(&record), expected);
        assert_eq!(hex(&rules), "01000000000000000000000000", "empty rules do not set the seed");
        let read = LineageRecord::get(&mut Reader::new(record.freeze())).expect("a valid encoding");
        assert_eq!(read, *state.record());
        assert!(state.take_changed().is_none());
    }

    #[test]
    fn only_inherited_results_get_the_reshape_position() {
        let mut state = Lineage::default();
        let position = Position { term: 0, index: 1 };
        assert_eq!(state.record().inherited_at(7), None);
        state.inherit(7, position);
        assert_eq!(state.record().inherited_at(7), Some(position));
        assert_eq!(state.record().inherited_at(8), None);
    }
}
