//! Defines a group's replicated descriptor: shard id, ring, arc and epoch. The shard map holds a
//! copy; membership is in Raft's own records.

use bytes::{BufMut, BytesMut};
use coracle_storage_env::Mutant;

use crate::wire::{Malformed, Reader};

/// The keyspace of the cluster's records: one entity, outside the ring, stored only in the meta
/// group.
pub const SYSTEM_KEYSPACE: u32 = 0;

/// The format of the ring `default`, which every release reads.
const FORMAT_DEFAULT_RING: u8 = 1;
/// The format that names another ring.
const FORMAT_WITH_RING: u8 = 2;

/// A shard's arc and epoch. The authoritative copy is in the group's state and changes only through
/// its log. Between two copies, the higher epoch wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// The shard that the group replicates; 0 is the meta group.
    pub shard: u64,
    /// The id of its ring; 0 is `default`. Only the shard map knows a keyspace's ring, so callers
    /// must compare the two before they propose or read.
    pub ring: u64,
    /// `[start, end)` on the ring, `end = 0` meaning 2⁶⁴. `None` is the meta group: it owns exactly
    /// [`SYSTEM_KEYSPACE`] and nothing of the ring.
    pub arc: Option<(u64, u64)>,
    /// Rises with every membership change, split and merge. Never 0, which in a request skips the
    /// check.
    pub epoch: u64,
}

impl Descriptor {
    /// Returns whether the arc is non-empty and does not wrap, and the epoch is not 0.
    pub fn is_valid(&self) -> bool {
        self.epoch > 0 && self.arc.is_none_or(|(start, end)| end == 0 || start < end)
    }

    /// Returns whether a key at this position belongs to the group.
    pub fn owns(&self, keyspace: u32, position: u64) -> bool {
        match self.arc {
            Some(_) if Mutant::ServesOutOfRangeKeys.enabled() => keyspace != SYSTEM_KEYSPACE,
            None => keyspace == SYSTEM_KEYSPACE,
            Some((start, end)) => {
                keyspace != SYSTEM_KEYSPACE && position >= start && (end == 0 || position < end)
            }
        }
    }

    /// Returns whether the two arcs share a position of one ring.
    pub(crate) fn overlaps(&self, other: &Descriptor) -> bool {
        let last = |(_, end): (u64, u64)| end.wrapping_sub(1);
        match (self.arc, other.arc) {
            (Some(one), Some(two)) if self.ring == other.ring => {
                one.0 <= last(two) && two.0 <= last(one)
            }
            _ => false,
        }
    }

    /// Returns whether the group serves a request routed with `epoch` (0 skips the check). Apply
    /// and reads check again: a request for another epoch must fail, because the arc may have moved
    /// between shards since.
    pub fn serves(&self, keyspace: u32, position: u64, epoch: u64) -> bool {
        let epoch_matches =
            epoch == 0 || epoch == self.epoch || Mutant::ServesOutOfRangeKeys.enabled();
        epoch_matches && self.owns(keyspace, position)
    }

    /// Raises the epoch after a membership entry, invalidating plans for the old membership.
    pub fn apply_membership(&mut self) {
        self.epoch = self.epoch.checked_add(1).expect("2⁶⁴ membership changes never happen");
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        if self.ring == 0 {
            out.put_u8(FORMAT_DEFAULT_RING);
        } else {
            out.put_u8(FORMAT_WITH_RING);
            out.put_u64(self.ring);
        }
        out.put_u64(self.shard);
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.arc.is_some()));
        if let Some((start, end)) = self.arc {
            out.put_u64(start);
            out.put_u64(end);
        }
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Descriptor, Malformed> {
        let ring = match reader.u8()? {
            FORMAT_DEFAULT_RING => 0,
            FORMAT_WITH_RING => match reader.u64()? {
                0 => {
                    return Err(Malformed("descriptor names the default ring in the wrong format"));
                }
                ring => ring,
            },
            _ => return Err(Malformed("unknown descriptor format version")),
        };
        let (shard, epoch) = (reader.u64()?, reader.u64()?);
        let arc = reader.option(|reader| Ok((reader.u64()?, reader.u64()?)))?;
        let descriptor = Descriptor { shard, ring, arc, epoch };
        if !descriptor.is_valid() {
            return Err(Malformed("descriptor has an invalid arc or epoch"));
        }
        Ok(descriptor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(arc: Option<(u64, u64)>) -> Descriptor {
        Descriptor { shard: 7, ring: 0, arc, epoch: 3 }
    }

    #[test]
    fn arc_is_half_open_and_its_end_zero_is_the_end_of_the_ring() {
        let middle = shard(Some((10, 20)));
        assert!([10, 19].iter().all(|at| middle.owns(1, *at)));
        assert!(![9, 20, 0, u64::MAX].iter().any(|at| middle.owns(1, *at)));
        let last = shard(Some((10, 0)));
        assert!(last.owns(1, u64::MAX) && !last.owns(1, 9));
        assert!(shard(Some((0, 0))).owns(1, 0));
    }

    #[test]
    fn system_keyspace_is_owned_by_the_meta_group_alone() {
        assert!(shard(None).owns(SYSTEM_KEYSPACE, 5) && !shard(None).owns(1, 5));
        assert!(!shard(Some((0, 0))).owns(SYSTEM_KEYSPACE, 5));
    }

    #[test]
    fn arcs_overlap_where_a_position_is_in_both() {
        let overlap = |one, other| shard(one).overlaps(&shard(other));
        assert!(overlap(Some((0, 0)), Some((5, 9))) && overlap(Some((5, 9)), Some((8, 0))));
        assert!(overlap(Some((u64::MAX, 0)), Some((0, 0))));
        assert!(!overlap(Some((5, 9)), Some((9, 0))) && !overlap(Some((9, 0)), Some((5, 9))));
        assert!(!overlap(None, Some((0, 0))));
        let whole = shard(Some((0, 0)));
        assert!(!whole.overlaps(&Descriptor { ring: 9, ..whole.clone() }));
    }

    #[test]
    fn request_epoch_must_be_current() {
        let mut descriptor = shard(Some((0, 0)));
        assert!(descriptor.serves(1, 5, 3) && descriptor.serves(1, 5, 0));
        assert!(!descriptor.serves(1, 5, 2) && !descriptor.serves(1, 5, 4));
        descriptor.apply_membership();
        assert_eq!(descriptor.epoch, 4);
        assert!(!descriptor.serves(1, 5, 3));
    }

    #[test]
    fn golden_descriptor_with_a_ring() {
        let mut out = BytesMut::new();
        Descriptor { ring: 9, ..shard(Some((10, 20))) }.put(&mut out);
        let [ring, id, epoch, start, end] = [9, 7, 3, 10, 20].map(u64::to_be_bytes);
        assert_eq!(out, [&[2][..], &ring, &id, &epoch, &[1], &start, &end].concat());
    }

    #[test]
    fn encoding_round_trips_and_rejects_invalid_input() {
        let abroad = Descriptor { ring: 9, ..shard(Some((0, 0))) };
        for descriptor in [shard(None), shard(Some((0, 0))), shard(Some((10, 20))), abroad] {
            let mut out = BytesMut::new();
            descriptor.put(&mut out);
            let mut reader = Reader::new(out.freeze());
            assert_eq!(Descriptor::get(&mut reader), Ok(descriptor));
            assert_eq!(reader.end(), Ok(()));
        }
        for bad in
            [shard(Some((20, 20))), shard(Some((20, 10))), Descriptor { epoch: 0, ..shard(None) }]
        {
            let mut out = BytesMut::new();
            bad.put(&mut out);
            assert!(Descriptor::get(&mut Reader::new(out.freeze())).is_err());
        }
    }
}
