//! Defines the position that a restore records in the cluster, from which another run continues.
//!
//! A state file could be lost, or could outlive the data that it describes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::decide::Fate;

/// A place in the fixed order of a base's files.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Cursor {
    /// Index of a group of arcs.
    pub(super) group: usize,
    /// Index of a file within the group.
    pub(super) file: usize,
}

/// Number of keys with each [`Fate`].
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Counts {
    pub(super) restored: u64,
    pub(super) reverted: u64,
    pub(super) deleted: u64,
    pub(super) unchanged: u64,
    pub(super) changed: u64,
    pub(super) kept: u64,
    pub(super) expired: u64,
    pub(super) erased: u64,
}

/// The progress of a restore. It is first recorded after the keyspaces were found empty and before
/// the first write, so a restore without one has written nothing.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RestorePosition {
    /// The version at which the first run began. Later writes have higher ones.
    pub(super) began: u64,
    /// Hash of the erasures that were applied to all complete files.
    pub(super) erasures: String,
    /// All files before this place are complete.
    pub(super) next: Cursor,
    /// Their number.
    pub(super) files: u64,
    /// Bytes of their keys and values.
    pub(super) bytes: u64,
    /// What became of their records.
    pub(super) counts: Counts,
    /// Present if loads fill the keyspaces; `next` is then unused.
    pub(super) loads: Option<LoadPosition>,
}

/// The progress of a restore by loads. Like the rest of the position, it holds no key.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoadPosition {
    /// Whether the command merges the deltas, instead of replaying them.
    pub(super) merges: bool,
    /// The version of the pass's first load, which later runs keep; 0 before that. Once the pass is
    /// complete, exactly the keys that do not belong to the moment are older.
    pub(super) first_version: u64,
    /// Whether the pass was restarted, so that such keys may exist without `--replace`.
    pub(super) is_restarted: bool,
    /// Complete files of the base, in the order of [`crate::loads::base_files`].
    pub(super) base_files: u64,
    /// The version up to which the deltas are replayed; 0 before that.
    pub(super) replayed_to: u64,
    /// Complete pages of the merged changes.
    pub(super) pages: usize,
    /// Changes that deleted their key.
    pub(super) deletions: u64,
}

impl Counts {
    /// Counts one key.
    pub(super) fn count(&mut self, fate: Fate) {
        *match fate {
            Fate::Restored => &mut self.restored,
            Fate::Reverted => &mut self.reverted,
            Fate::Deleted => &mut self.deleted,
            Fate::Unchanged => &mut self.unchanged,
            Fate::Changed => &mut self.changed,
            Fate::Kept => &mut self.kept,
            Fate::Expired => &mut self.expired,
            Fate::Erased => &mut self.erased,
        } += 1;
    }

    /// Adds other counts.
    pub(super) fn add(&mut self, other: Counts) {
        self.restored += other.restored;
        self.reverted += other.reverted;
        self.deleted += other.deleted;
        self.unchanged += other.unchanged;
        self.changed += other.changed;
        self.kept += other.kept;
        self.expired += other.expired;
        self.erased += other.erased;
    }

    /// Returns the number of records that were written.
    pub(super) fn written(&self) -> u64 {
        self.restored + self.reverted
    }
}

impl RestorePosition {
    /// Returns to the first file, with the hash of the erasures that apply from there.
    pub(super) fn restart(&mut self, erasures: String) {
        let restarted = |loads: LoadPosition| LoadPosition {
            merges: loads.merges,
            is_restarted: true,
            ..LoadPosition::default()
        };
        let loads = self.loads.map(restarted);
        *self = RestorePosition { erasures, loads, ..RestorePosition::default() };
    }

    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("numbers and a string are valid JSON").into()
    }

    /// Decodes a recorded position; `None` if there is none.
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<RestorePosition>, serde_json::Error> {
        if bytes.is_empty() { Ok(None) } else { serde_json::from_slice(bytes).map(Some) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_round_trips_and_an_unknown_one_is_not_taken_for_none() {
        let mut position = RestorePosition { began: u64::MAX, ..RestorePosition::default() };
        position.next = Cursor { group: 3, file: 7 };
        position.counts.count(Fate::Expired);
        assert_eq!(RestorePosition::decode(&position.encode()).unwrap(), Some(position));
        assert_eq!(RestorePosition::decode(b"").unwrap(), None);
        assert!(RestorePosition::decode(b"{\"later\":1}").is_err());
    }
}
