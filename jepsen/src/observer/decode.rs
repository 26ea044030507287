//! Decodes the layouts that several of the observer's sources share. `raft/FORMAT.md` and
//! `raft/src/entry.rs` define them; the observer shares no decoder of them with the nodes.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::types::Position;
use coracle_storage::state::{Engine, MetaName, key};

/// The first byte of an entry that changes the membership.
pub(super) const MEMBERSHIP: u8 = 255;

/// The voters of a group: one set, or the two sides of a joint configuration.
pub(super) type Sides = Vec<BTreeSet<u64>>;

/// The position of a store, and its group's state there.
pub(super) struct Applied {
    pub(super) position: Position,
    pub(super) descriptor: Descriptor,
    pub(super) clock: u64,
}

impl Applied {
    /// Reads it from a store; `None` until the store has a descriptor.
    pub(super) fn of(store: &dyn Engine) -> Option<Applied> {
        let position = log_id(&mut &meta(store, MetaName::APPLIED)?[..])??;
        let clock = meta(store, MetaName::CLOCK)?.get(1..)?.try_get_u64().ok()?;
        let record = meta(store, MetaName::DESCRIPTOR)?;
        let mut bytes = record.get(1..)?;
        let ring = if record[0] == 2 { bytes.try_get_u64().ok()? } else { 0 };
        let (shard, epoch) = pair(&mut bytes)?;
        let arc = if flag(&mut bytes)? { Some(pair(&mut bytes)?) } else { None };
        Some(Applied { position, descriptor: Descriptor { shard, ring, arc, epoch }, clock })
    }
}

pub(super) fn meta(store: &dyn Engine, name: MetaName) -> Option<Bytes> {
    store.get(&key::meta(name)).ok()?
}

pub(super) fn flag(bytes: &mut &[u8]) -> Option<bool> {
    Some(bytes.try_get_u8().ok()? == 1)
}

pub(super) fn pair(bytes: &mut &[u8]) -> Option<(u64, u64)> {
    Some((bytes.try_get_u64().ok()?, bytes.try_get_u64().ok()?))
}

pub(super) fn position(bytes: &mut &[u8]) -> Option<Position> {
    pair(bytes).map(|(term, index)| Position { term, index })
}

/// Reads an optional log id.
pub(super) fn log_id(bytes: &mut &[u8]) -> Option<Option<Position>> {
    if flag(bytes)? { position(bytes).map(Some) } else { Some(None) }
}

/// Reads a vote, and returns its term and candidate.
pub(super) fn vote(bytes: &mut &[u8]) -> Option<(u64, u64)> {
    let vote = pair(bytes)?;
    flag(bytes).map(|_| vote)
}

/// Reads the voters at the start of a membership.
pub(super) fn sides(bytes: &mut &[u8]) -> Option<Sides> {
    let count = bytes.try_get_u32().ok()?;
    let mut side = || -> Option<BTreeSet<u64>> {
        (0..bytes.try_get_u32().ok()?).map(|_| bytes.try_get_u64().ok()).collect()
    };
    (0..count).map(|_| side()).collect()
}
