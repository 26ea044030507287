//! Reads the keys of one arc at a fixed version from a replica's checkpoint, for base backups.
//!
//! The replica keeps applying while its checkpoint is made, so only the checkpoint's own records
//! say what it holds. [`ArcReader::open`] requires of them:
//!
//! - **The applied index has reached the version's index.** That index covers all writes up to the
//!   version on every replica (`reader::read_index`). The group clock proves nothing: it stays
//!   below the version while the group has no writes.
//! - **The version ceiling has reached the version.** Every fixed version is at or below the
//!   ceiling at its index, so this exposes a version that was never fixed here.
//! - **No write lock in the arc is at or below the version.** Its batch may belong to the version.
//!   The leader waited for such locks before it named the index.
//! - **The arc covers the requested one.** After a split, compaction may have dropped the rest.
//! - **No keyspace's GC threshold is above the version.** A compaction uses a state that was
//!   flushed before it began. A checkpoint with its output therefore has that state or a later
//!   one, and thresholds never decrease.

use std::ops::ControlFlow;
use std::path::Path;

use coracle_storage::state::{Engines, LiveKey, MetaName, SliceRequest, View, key, read_slice};

use crate::apply::{GroupState, stored_locks};
use crate::command::entity_rules::EntityRules;
use crate::locks::Locks;
use crate::state_machine::decode_applied;

/// The data that a checkpoint must hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArcAtVersion {
    /// `[start, end)` on the ring, `end = 0` meaning 2⁶⁴.
    pub arc: (u64, u64),
    /// A version that the shard's leader has fixed.
    pub version: u64,
    /// The leader's applied index after it fixed the version.
    pub index: u64,
    /// The keyspaces to read. Index entries are left out, unless [`EntityRules::with_entries`] has
    /// added them.
    pub rules: EntityRules,
}

/// A checkpoint cannot supply the data. Only one at a new version can.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// It may lack writes up to the version.
    #[error("the checkpoint at index {applied} may lack writes up to version {version}")]
    Behind {
        /// Its applied index.
        applied: u64,
        /// The requested version.
        version: u64,
    },
    /// Its arc does not cover the requested one.
    #[error("the shard was split after its version was fixed")]
    OtherArc,
    /// The version is below a GC threshold.
    #[error("version {version} left the history of keyspace {keyspace} before the checkpoint")]
    VersionGone {
        /// The keyspace.
        keyspace: u32,
        /// The requested version.
        version: u64,
    },
    /// Its files are missing, unreadable or damaged.
    #[error("cannot read the checkpoint: {0}")]
    Unreadable(String),
}

/// The key at which reading continues. The default is the beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResumeKey {
    /// The keyspace.
    pub keyspace: u32,
    /// The user key.
    pub key: Vec<u8>,
}

/// The end of an [`ArcReader::read`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArcSlice {
    /// Start of the next slice; `None` after the last keyspace.
    pub next: Option<ResumeKey>,
    /// Bytes read from the checkpoint, including dead, superseded and out-of-range entries.
    pub bytes_read: u64,
}

/// An open checkpoint that is known to hold an arc at a version. All calls block.
pub struct ArcReader {
    view: Box<dyn View>,
    wanted: ArcAtVersion,
}

impl ArcReader {
    /// Opens the checkpoint in `dir` and checks that it holds `wanted`.
    pub fn open(
        engines: &dyn Engines,
        dir: &Path,
        wanted: ArcAtVersion,
    ) -> Result<ArcReader, CheckpointError> {
        let view = engines.open_checkpoint(dir).map_err(unreadable)?;
        let state = GroupState::read(&mut |name| view.get(&key::meta(name))).map_err(unreadable)?;
        let applied = view.get(&key::meta(MetaName::APPLIED)).map_err(unreadable)?;
        let applied = applied.map(decode_applied).transpose().map_err(unreadable)?;
        let applied = applied.flatten().map_or(0, |id| id.index());
        check(&state, applied, &wanted)?;
        if may_lack_batch(&stored_locks(&*view).map_err(unreadable)?, &wanted) {
            return Err(CheckpointError::Behind { applied, version: wanted.version });
        }
        Ok(ArcReader { view, wanted })
    }

    /// Passes the arc's live keys from `from` on to `visit`, ordered by keyspace and key. Ends
    /// after about `bytes_max` stored bytes, with the keyspace, or when `visit` breaks.
    pub fn read(
        &self,
        from: &ResumeKey,
        bytes_max: u64,
        mut visit: impl FnMut(LiveKey<'_>) -> ControlFlow<()>,
    ) -> Result<ArcSlice, CheckpointError> {
        let ArcAtVersion { arc, version, rules, .. } = &self.wanted;
        let mut keyspaces = rules.keyspaces.range(from.keyspace..).map(|(id, _)| *id);
        let Some(keyspace) = keyspaces.next() else {
            return Ok(ArcSlice { next: None, bytes_read: 0 });
        };
        let from: &[u8] = if keyspace == from.keyspace { &from.key } else { &[] };
        let request = SliceRequest { keyspace, from, version: *version, bytes_max };
        let slice = read_slice(&*self.view, request, |live| {
            let position = rules.position(keyspace, live.key);
            match position.is_some_and(|position| contains(*arc, position)) {
                true => visit(live),
                false => ControlFlow::Continue(()),
            }
        });
        let slice = slice.map_err(unreadable)?;
        let next = match slice.next {
            Some(key) => Some(ResumeKey { keyspace, key }),
            None => keyspaces.next().map(|keyspace| ResumeKey { keyspace, key: Vec::new() }),
        };
        Ok(ArcSlice { next, bytes_read: slice.bytes_read })
    }
}

fn check(state: &GroupState, applied: u64, wanted: &ArcAtVersion) -> Result<(), CheckpointError> {
    let ArcAtVersion { arc: (start, end), version, index, .. } = *wanted;
    if applied < index || state.ceiling < version {
        return Err(CheckpointError::Behind { applied, version });
    }
    let arc = state.descriptor.as_ref().and_then(|descriptor| descriptor.arc);
    if !arc.is_some_and(|arc| contains(arc, start) && contains(arc, end.wrapping_sub(1))) {
        return Err(CheckpointError::OtherArc);
    }
    let mut keyspaces = wanted.rules.keyspaces.keys().copied();
    match keyspaces.find(|keyspace| state.history.threshold(*keyspace) > version) {
        Some(keyspace) => Err(CheckpointError::VersionGone { keyspace, version }),
        None => Ok(()),
    }
}

fn may_lack_batch(locks: &Locks, wanted: &ArcAtVersion) -> bool {
    let mut held = locks.iter().filter(|lock| contains(wanted.arc, lock.entity.position));
    held.any(|lock| lock.is_write() && lock.version <= wanted.version)
}

fn contains((start, end): (u64, u64), position: u64) -> bool {
    (start..=end.wrapping_sub(1)).contains(&position)
}

fn unreadable(error: impl std::fmt::Display) -> CheckpointError {
    CheckpointError::Unreadable(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use coracle_proto::entity::EntityRule;

    use super::*;
    use crate::apply::history::RETENTION_MS;
    use crate::clock::HybridTime;
    use crate::command::descriptor::Descriptor;
    use crate::command::{Entity, Lifetime, RequestId};
    use crate::locks::{Lock, ProvisionalWrite};

    const VERSION_MS: u64 = 1_000_000;

    /// Checks a state at index 5, with the arc `[10, 20)` and its ceiling at or above the version.
    fn verdict(clock_ms: u64, change: impl FnOnce(&mut ArcAtVersion)) -> String {
        let (version, clock) = (HybridTime::at_ms(VERSION_MS).0, HybridTime::at_ms(clock_ms).0);
        let descriptor = Some(Descriptor { shard: 1, ring: 0, arc: Some((10, 20)), epoch: 1 });
        let ceiling = clock.max(version);
        let mut state = GroupState { clock, ceiling, descriptor, ..GroupState::default() };
        state.history.end_entry(clock);
        let keyspaces = BTreeMap::from([(1, EntityRule::Whole)]);
        let rules = EntityRules { hash_seed: 7, keyspaces };
        let mut wanted = ArcAtVersion { arc: (10, 20), version, index: 5, rules };
        change(&mut wanted);
        format!("{:?}", check(&state, 5, &wanted))
    }

    #[test]
    fn index_and_ceiling_count_and_the_clock_does_not() {
        assert_eq!(verdict(1, |_| {}), "Ok(())");
        assert!(verdict(1, |wanted| wanted.index += 1).contains("Behind"));
        assert!(verdict(1, |wanted| wanted.version += 1).contains("Behind"));
    }

    #[test]
    fn write_lock_in_the_arc_must_lie_above_the_version() {
        let entity = Entity { keyspace: 1, position: 15 };
        let id = RequestId { client: 1, sequence: 1, created_ms: 1, lowest_unanswered: 1 };
        let write = ProvisionalWrite { key: "k".into(), value: None, lifetime: Lifetime::Ttl(0) };
        let mut locks = Locks::default();
        locks.insert(Arc::new(Lock {
            entity,
            version: 7,
            id,
            home: entity,
            deadline: 9,
            expiry: u64::MAX,
            checksum: 0,
            counters: Vec::new(),
            writes: vec![write],
            members: Vec::new(),
        }));
        let lacks = |(arc, version)| {
            let rules = EntityRules { hash_seed: 7, keyspaces: BTreeMap::new() };
            may_lack_batch(&locks, &ArcAtVersion { arc, version, index: 5, rules })
        };
        assert_eq!([((10, 20), 7), ((10, 20), 6), ((10, 15), 7)].map(lacks), [true, false, false]);
    }

    #[test]
    fn arc_may_be_larger_but_not_smaller() {
        assert_eq!(verdict(1, |wanted| wanted.arc = (11, 19)), "Ok(())");
        for arc in [(9, 20), (10, 21), (10, 0)] {
            assert!(verdict(1, |wanted| wanted.arc = arc).contains("OtherArc"), "{arc:?}");
        }
    }

    #[test]
    fn version_must_be_in_the_history_of_each_requested_keyspace() {
        let last_ms = VERSION_MS + RETENTION_MS;
        assert_eq!(verdict(last_ms, |_| {}), "Ok(())");
        assert!(verdict(last_ms + 1, |_| {}).contains("VersionGone"));
        assert_eq!(verdict(last_ms + 1, |wanted| wanted.rules.keyspaces.clear()), "Ok(())");
    }
}
