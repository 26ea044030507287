//! Defines the split and merge commands and their encoding (FORMAT.md). See `apply::reshape` for
//! their effects.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, BytesMut};

use super::descriptor::Descriptor;
use super::entity_rules::EntityRules;
use crate::position::Position;
use crate::wire::{Malformed, Reader};

/// A command that moves the arc from a position onward to a new group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitShard {
    /// The expected epoch and membership.
    pub planned: PlannedState,
    /// The child's first position.
    pub at: u64,
    /// The child's shard.
    pub child: u64,
    /// Child replica ids, by parent replica id.
    pub replicas: BTreeMap<u64, u64>,
    /// Entity rules of all keyspaces.
    pub rules: EntityRules,
}

/// Announces a merge to one of its two groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnounceMerge {
    /// The expected epoch and membership.
    pub planned: PlannedState,
    /// The merge id.
    pub merge: u64,
    /// Whether this group is the absorbing side.
    pub absorbs: bool,
    /// The group's replicas.
    pub replicas: BTreeSet<u64>,
    /// Entity rules of all keyspaces.
    pub rules: EntityRules,
}

/// A command that stops the group from serving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreezeShard {
    /// The expected epoch and membership.
    pub planned: PlannedState,
    /// The merge id.
    pub merge: u64,
}

/// A command that ends a merge on one group and raises its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndMerge {
    /// The merge id.
    pub merge: u64,
    /// The group's epoch.
    pub epoch: u64,
}

/// A command that absorbs the frozen neighbour.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbsorbShard {
    /// The expected epoch and membership.
    pub planned: PlannedState,
    /// The merge id.
    pub merge: u64,
    /// The frozen neighbour's descriptor.
    pub other: Descriptor,
    /// The index of the neighbour's freeze entry.
    pub frozen_at: u64,
    /// For each replica of this group, the neighbour's replica on the same node.
    pub replicas: BTreeMap<u64, u64>,
    /// Entity rules of all keyspaces.
    pub rules: EntityRules,
}

/// The group state that a command was planned for. In any other state the command has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedState {
    /// The group's epoch.
    pub epoch: u64,
    /// Log position of the membership entry.
    pub membership: Position,
}

impl PlannedState {
    const BYTES: usize = 24;

    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.epoch);
        out.put_u64(self.membership.term);
        out.put_u64(self.membership.index);
    }

    fn get(reader: &mut Reader) -> Result<PlannedState, Malformed> {
        let epoch = reader.u64()?;
        let membership = Position { term: reader.u64()?, index: reader.u64()? };
        Ok(PlannedState { epoch, membership })
    }
}

impl SplitShard {
    pub(super) fn size(&self) -> usize {
        PlannedState::BYTES + 8 + 8 + 4 + 16 * self.replicas.len() + self.rules.size()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        self.planned.put(out);
        out.put_u64(self.at);
        out.put_u64(self.child);
        put_pairs(out, &self.replicas);
        self.rules.put(out);
    }

    pub(super) fn get(reader: &mut Reader) -> Result<SplitShard, Malformed> {
        let planned = PlannedState::get(reader)?;
        let (at, child) = (reader.u64()?, reader.u64()?);
        let replicas = get_pairs(reader)?;
        Ok(SplitShard { planned, at, child, replicas, rules: EntityRules::get(reader)? })
    }
}

impl AnnounceMerge {
    pub(super) fn size(&self) -> usize {
        PlannedState::BYTES + 8 + 1 + 4 + 8 * self.replicas.len() + self.rules.size()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        self.planned.put(out);
        out.put_u64(self.merge);
        out.put_u8(u8::from(self.absorbs));
        out.put_u32(self.replicas.len() as u32);
        self.replicas.iter().for_each(|replica| out.put_u64(*replica));
        self.rules.put(out);
    }

    pub(super) fn get(reader: &mut Reader) -> Result<AnnounceMerge, Malformed> {
        let (planned, merge) = (PlannedState::get(reader)?, reader.u64()?);
        let (absorbs, mut replicas) = (reader.bool()?, BTreeSet::new());
        for _ in 0..reader.count(8)? {
            replicas.insert(reader.u64()?);
        }
        Ok(AnnounceMerge { planned, merge, absorbs, replicas, rules: EntityRules::get(reader)? })
    }
}

impl FreezeShard {
    pub(super) const BYTES: usize = PlannedState::BYTES + 8;

    pub(super) fn put(&self, out: &mut BytesMut) {
        self.planned.put(out);
        out.put_u64(self.merge);
    }

    pub(super) fn get(reader: &mut Reader) -> Result<FreezeShard, Malformed> {
        Ok(FreezeShard { planned: PlannedState::get(reader)?, merge: reader.u64()? })
    }
}

impl EndMerge {
    pub(super) const BYTES: usize = 16;

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.merge);
        out.put_u64(self.epoch);
    }

    pub(super) fn get(reader: &mut Reader) -> Result<EndMerge, Malformed> {
        Ok(EndMerge { merge: reader.u64()?, epoch: reader.u64()? })
    }
}

impl AbsorbShard {
    /// Returns the epoch of the group `left` after it has absorbed its neighbour.
    pub(crate) fn merged_epoch(&self, left: &Descriptor) -> u64 {
        left.epoch.max(self.other.epoch) + 1
    }

    pub(super) fn size(&self) -> usize {
        PlannedState::BYTES + 8 + 34 + 8 + 4 + 16 * self.replicas.len() + self.rules.size()
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        self.planned.put(out);
        out.put_u64(self.merge);
        self.other.put(out);
        out.put_u64(self.frozen_at);
        put_pairs(out, &self.replicas);
        self.rules.put(out);
    }

    pub(super) fn get(reader: &mut Reader) -> Result<AbsorbShard, Malformed> {
        let (planned, merge) = (PlannedState::get(reader)?, reader.u64()?);
        let (other, frozen_at) = (Descriptor::get(reader)?, reader.u64()?);
        let replicas = get_pairs(reader)?;
        let rules = EntityRules::get(reader)?;
        Ok(AbsorbShard { planned, merge, other, frozen_at, replicas, rules })
    }
}

fn put_pairs(out: &mut BytesMut, pairs: &BTreeMap<u64, u64>) {
    out.put_u32(pairs.len() as u32);
    for (one, other) in pairs {
        out.put_u64(*one);
        out.put_u64(*other);
    }
}

fn get_pairs(reader: &mut Reader) -> Result<BTreeMap<u64, u64>, Malformed> {
    let mut pairs = BTreeMap::new();
    for _ in 0..reader.count(16)? {
        pairs.insert(reader.u64()?, reader.u64()?);
    }
    Ok(pairs)
}
