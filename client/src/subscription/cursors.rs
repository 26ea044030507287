//! Maps each ring position of a partition to a version.

use std::collections::BTreeMap;

use coracle_proto::feed_keys::PARTITIONS;
use coracle_proto::v1;

/// The low bits of a position, which lie within its partition.
const PARTITION_BITS: u32 = u64::BITS - PARTITIONS.ilog2();

/// A version for each position of one partition.
///
/// Invariants:
/// - `steps` has the partition's first position, and none outside the partition;
/// - neighbouring steps have different versions.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Cursors {
    partition: u8,
    /// The first position of each arc, and its version.
    steps: BTreeMap<u64, u64>,
}

/// Returns the partition that holds a position.
pub(super) fn partition_of(position: u64) -> u8 {
    (position >> PARTITION_BITS) as u8
}

/// Returns the whole arc of a partition.
pub(super) fn arc_of(partition: u8, version: u64) -> v1::ArcVersion {
    let start = u64::from(partition) << PARTITION_BITS;
    v1::ArcVersion { start, end: start.wrapping_add(1 << PARTITION_BITS), version }
}

impl Cursors {
    /// Returns `None` unless the arcs tile the partition, and have versions.
    pub(super) fn from_wire(partition: u8, arcs: &[v1::ArcVersion]) -> Option<Cursors> {
        let whole = arc_of(partition, 0);
        let is_inside = |arc: &v1::ArcVersion| partition_of(arc.start) == partition;
        let follows =
            |two: &[v1::ArcVersion]| two[0].end == two[1].start && two[0].start < two[0].end;
        let is_valid = (arcs.first()?.start, arcs.last()?.end) == (whole.start, whole.end)
            && arcs.windows(2).all(follows)
            && arcs.iter().all(|arc| is_inside(arc) && arc.version > 0);
        let steps = arcs.iter().map(|arc| (arc.start, arc.version)).collect();
        let mut cursors = is_valid.then_some(Cursors { partition, steps })?;
        cursors.join();
        Some(cursors)
    }

    pub(super) fn to_wire(&self) -> Vec<v1::ArcVersion> {
        let ends = self.steps.keys().skip(1).copied().chain([arc_of(self.partition, 0).end]);
        let arcs = self.steps.iter().zip(ends);
        arcs.map(|((&start, &version), end)| v1::ArcVersion { start, end, version }).collect()
    }

    /// Returns the version of a position in the partition.
    pub(super) fn at(&self, position: u64) -> u64 {
        self.steps.range(..=position).next_back().map_or(0, |(_, version)| *version)
    }

    pub(super) fn lowest(&self) -> u64 {
        self.steps.values().copied().min().unwrap_or(0)
    }

    /// Raises the positions on `arc` to its version. The arc may reach beyond the partition.
    pub(super) fn raise(&mut self, arc: v1::ArcVersion) {
        self.update(arc, u64::max);
    }

    /// Lowers the positions on `arc` to its version. The arc may reach beyond the partition.
    pub(super) fn lower(&mut self, arc: v1::ArcVersion) {
        self.update(arc, u64::min);
    }

    fn update(&mut self, arc: v1::ArcVersion, choose: fn(u64, u64) -> u64) {
        let whole = arc_of(self.partition, 0);
        let whole_last = whole.end.wrapping_sub(1);
        let (first, last) = (arc.start.max(whole.start), arc.end.wrapping_sub(1).min(whole_last));
        if first > last {
            return;
        }
        if last < whole_last {
            self.steps.insert(last + 1, self.at(last + 1));
        }
        self.steps.insert(first, self.at(first));
        for (_, version) in self.steps.range_mut(first..=last) {
            *version = choose(*version, arc.version);
        }
        self.join();
    }

    fn join(&mut self) {
        let mut previous = None;
        self.steps.retain(|_, version| previous.replace(*version) != Some(*version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arc(start: u64, end: u64, version: u64) -> v1::ArcVersion {
        v1::ArcVersion { start, end, version }
    }

    #[test]
    fn arcs_split_and_join_at_the_end_of_the_ring() {
        let start = arc_of(63, 0).start;
        let mut cursors = Cursors::from_wire(63, &[arc_of(63, 5)]).unwrap();
        cursors.raise(arc(0, start, 99));
        cursors.raise(arc(7, start + 10, 8));
        cursors.lower(arc(u64::MAX, 0, 2));
        let arcs = [arc(start, start + 10, 8), arc(start + 10, u64::MAX, 5), arc(u64::MAX, 0, 2)];
        assert_eq!(cursors.to_wire(), arcs);
        assert_eq!(Cursors::from_wire(63, &arcs).as_ref(), Some(&cursors));
        cursors.raise(arc(0, 0, 8));
        assert_eq!(cursors.to_wire(), [arc_of(63, 8)]);
    }

    #[test]
    fn arcs_that_do_not_tile_the_partition_are_refused() {
        let end = arc_of(0, 0).end;
        let (gap, overlap) = ([arc(0, 4, 1), arc(5, end, 1)], [arc(0, 6, 1), arc(5, end, 1)]);
        for arcs in [&[][..], &gap, &overlap, &[arc_of(1, 1)], &[arc_of(0, 0)]] {
            assert_eq!(Cursors::from_wire(0, arcs), None, "{arcs:?}");
        }
    }
}
