//! Joins the key ranges that a poll names, and finds keys in them.

use coracle_proto::peer::{KeyRange, KeyRanges};
use prost::Message;

/// Encoded size of a poll's ranges: some hundred keys. Every poll repeats them, so with more a
/// leader reports all keys of the watched keyspaces.
const BYTES_MAX: usize = 16 << 10;

/// Returns the ranges in order and without overlap, or `None` if they are too many.
pub(super) fn join(ranges: impl Iterator<Item = KeyRange>) -> Option<KeyRanges> {
    let (mut joined, mut bytes_left) = (Vec::new(), BYTES_MAX);
    for range in ranges {
        bytes_left = bytes_left.checked_sub(range.encoded_len())?;
        joined.push(range);
    }
    joined.sort_by(|a, b| (a.keyspace, &a.start).cmp(&(b.keyspace, &b.start)));
    joined.dedup_by(|next, range| {
        let joins = reaches(range, next.keyspace, &next.start);
        if joins && reaches(next, range.keyspace, &range.end) && !range.end.is_empty() {
            range.end = next.end.clone();
        }
        joins
    });
    Some(KeyRanges { ranges: joined })
}

/// Returns the ranges of whole keyspaces, whose ids are in ascending order.
pub(super) fn whole(keyspaces: &[u32]) -> KeyRanges {
    let range = |keyspace: &u32| KeyRange { keyspace: *keyspace, ..Default::default() };
    KeyRanges { ranges: keyspaces.iter().map(range).collect() }
}

pub(super) fn contains(ranges: &KeyRanges, keyspace: u32, key: &[u8]) -> bool {
    let ranges = &ranges.ranges;
    let begun = ranges.partition_point(|it| (it.keyspace, &it.start[..]) <= (keyspace, key));
    ranges[..begun].last().is_some_and(|range| reaches(range, keyspace, key))
}

/// Returns whether a range of this keyspace ends above a key.
fn reaches(range: &KeyRange, keyspace: u32, key: &[u8]) -> bool {
    range.keyspace == keyspace && (range.end.is_empty() || key < &range.end[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_three_joined_ranges_contain_just_the_keys_of_their_parts() {
        let bound = |number: u8| if number == 0 { Vec::new() } else { vec![number] };
        let mut all = Vec::new();
        for (keyspace, start) in [1, 2].into_iter().flat_map(|id| (0..4).map(move |at| (id, at))) {
            for end in (start + 1..5).chain([0]) {
                all.push(KeyRange { keyspace, start: bound(start).into(), end: bound(end).into() });
            }
        }
        let count = all.len();
        for choice in 0..count.pow(3) {
            let parts = [1, count, count * count].map(|step| all[choice / step % count].clone());
            let joined = join(parts.iter().cloned()).unwrap();
            for (id, key) in (0..4).flat_map(|id| (0..6).map(move |key| (id, bound(key)))) {
                let has_key = |it: &KeyRange| it.start <= key && reaches(it, id, &key);
                assert_eq!(contains(&joined, id, &key), parts.iter().any(has_key), "{parts:?}");
            }
        }
    }

    #[test]
    fn too_many_ranges_are_not_read_to_their_end() {
        let range = KeyRange { keyspace: 1, ..Default::default() };
        assert_eq!(join(std::iter::repeat(range)), None);
    }
}
