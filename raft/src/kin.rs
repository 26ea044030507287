//! Records a group's lineage: the version and log position at which it last inherited keys. Part of
//! the replicated state.
//!
//! Inherited results refer to another group's log. A retry that finds one gets the position in this
//! log from which the write is known to be present.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use crate::position::Position;
use crate::rules::Rules;
use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

/// A group's lineage and entity rules.
///
/// Invariant: no result with a version at or below `until` refers to a position in this log after
/// `place`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Kin {
    lineage: Lineage,
    /// Rules for mapping keys to ring positions.
    rules: Arc<Rules>,
    /// Whether the stored records are out of date.
    changed: bool,
}

/// The last split or merge in which a group inherited keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    /// Its version; 0 if there was none.
    until: u64,
    /// Its position in this group's log.
    place: Position,
}

impl Kin {
    pub(crate) fn load(lineage: Lineage, rules: Rules) -> Kin {
        Kin { lineage, rules: Arc::new(rules), changed: false }
    }

    pub(crate) fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    pub(crate) fn rules(&self) -> &Arc<Rules> {
        &self.rules
    }

    pub(crate) fn learn(&mut self, rules: &Rules) {
        Arc::make_mut(&mut self.rules).learn(rules);
        self.changed = true;
    }

    /// Records inherited data. It is complete from `place` in this log, and its versions are at
    /// most `until`.
    pub(crate) fn take_over(&mut self, until: u64, place: Position) {
        assert!(until >= self.lineage.until, "versions rise with the log");
        self.lineage = Lineage { until, place };
        self.changed = true;
    }

    /// Marks the records as changed, for writing them to another store.
    pub(crate) fn touch(&mut self) {
        self.changed = true;
    }

    /// Returns the encoded lineage and rules if they changed.
    pub(crate) fn take_changed(&mut self) -> Option<(BytesMut, BytesMut)> {
        if !std::mem::replace(&mut self.changed, false) {
            return None;
        }
        let (mut lineage, mut rules) = (BytesMut::new(), BytesMut::new());
        self.lineage.put(&mut lineage);
        self.rules.put(&mut rules);
        Some((lineage, rules))
    }
}

impl Lineage {
    /// Returns the log position at which the group last inherited keys.
    pub(crate) fn place(&self) -> Position {
        self.place
    }

    /// Returns the reshape's position if a result with this version predates it. `None` means that
    /// the result's own position is valid in this log.
    pub(crate) fn came_at(&self, version: u64) -> Option<Position> {
        (version <= self.until).then_some(self.place)
    }

    fn put(&self, out: &mut BytesMut) {
        out.put_u8(FORMAT_VERSION);
        out.put_u64(self.until);
        out.put_u64(self.place.term);
        out.put_u64(self.place.index);
        // An unused list of shards, kept empty for format compatibility.
        out.put_u32(0);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Lineage, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown lineage format version"));
        }
        let until = reader.u64()?;
        let place = Position { term: reader.u64()?, index: reader.u64()? };
        for _ in 0..reader.count(8)? {
            reader.u64()?;
        }
        Ok(Lineage { until, place })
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
        let mut kin = Kin::default();
        kin.learn(&Rules { hash_seed: 9, keyspaces: [].into() });
        kin.take_over(7, Position { term: 0, index: 1 });
        let (lineage, rules) = kin.take_changed().expect("the records changed");
        let wanted =
            "01".to_owned() + "0000000000000007" + "00000000000000000000000000000001" + "00000000";
        assert_eq!(hex(&lineage), wanted);
        assert_eq!(hex(&rules), "01000000000000000000000000", "empty rules do not set the seed");
        let read = Lineage::get(&mut Reader::new(lineage.freeze())).expect("a valid encoding");
        assert_eq!(read, *kin.lineage());
        assert!(kin.take_changed().is_none());
    }

    #[test]
    fn only_what_came_along_is_told_with_the_place_of_the_change() {
        let mut kin = Kin::default();
        let place = Position { term: 0, index: 1 };
        assert_eq!(kin.lineage().came_at(7), None);
        kin.take_over(7, place);
        assert_eq!(kin.lineage().came_at(7), Some(place));
        assert_eq!(kin.lineage().came_at(8), None);
    }
}
