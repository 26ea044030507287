//! Samples a store to find key ranges with many entries that a compaction would drop.
//!
//! RocksDB compacts only where new keys overlap old ones. Expired keys in ranges without writes
//! would stay forever, as would most deleted ones. Each part of the key range is therefore sampled
//! periodically, and the store's owner compacts runs of parts with enough garbage.
//!
//! Deleting dead keys with writes would cost as much as writing them did, and would rely on a view
//! that a merge can invalidate.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::error::Error;
use crate::state::engine::View;
use crate::state::filter::{FilterDecision, FilterPass, FilterState};
use crate::state::key::{self, Kind};
use crate::state::value::HEADER_BYTES;

/// Sample points per 32 MiB of a part, and entries per point. This reads about 1% of the part.
const SAMPLES: u64 = 3;
const SAMPLED_SPAN_BYTES: u64 = 32 << 20;
const SAMPLE_ENTRIES: usize = 16;
/// Bisections in search of a sample point. Each fixes about a bit of the key, and most searches end
/// after a few.
const BISECTIONS_MAX: usize = 128;
/// Minimum garbage ratio for compacting a part, in bytes per thousand.
const GARBAGE_MIN: u64 = 200;
/// Maximum bytes rewritten per byte reclaimed.
const REWRITTEN_MAX: u64 = 5;
/// Maximum size of one requested compaction, so that it ends within seconds and others can run.
const RANGE_BYTES: u64 = 1 << 30;

/// An SST file.
#[derive(Clone, Debug)]
pub(crate) struct SstFile {
    /// LSM level. Files overlap only within level 0; the deepest level holds most data.
    pub(crate) level: i32,
    /// First physical key.
    pub(crate) first: Vec<u8>,
    /// Last physical key.
    pub(crate) last: Vec<u8>,
    pub(crate) bytes: u64,
}

impl SstFile {
    fn overlaps(&self, first: &[u8], last: &[u8]) -> bool {
        self.first[..] <= *last && *first <= self.last[..]
    }
}

/// A part of the key range with its garbage ratio, in bytes per thousand.
#[derive(Clone, Debug)]
struct Part {
    first: Vec<u8>,
    last: Vec<u8>,
    bytes: u64,
    garbage: u64,
}

/// Returns the ranges worth compacting. `bytes` estimates the size between two keys; `pass` creates
/// a filter pass that sees all of `view`.
pub(crate) fn ranges(
    files: &[SstFile],
    view: &dyn View,
    size_between: impl Fn(&[u8], &[u8]) -> Result<u64, Error>,
    mut new_pass: impl FnMut() -> Result<FilterPass, Error>,
) -> Result<Vec<Range<Vec<u8>>>, Error> {
    let mut parts = parts(files);
    for part in &mut parts {
        // Higher levels may hold far more of a part than its deepest file.
        part.bytes = part.bytes.max(size_between(&part.first, &part.last)?);
    }
    add_gaps(&mut parts, files, &size_between)?;
    for part in &mut parts {
        part.garbage = garbage_ratio(part, view, &size_between, &mut new_pass()?)?;
    }
    Ok(select_ranges(&parts, files))
}

/// Returns the ranges of change records that have left the history and justify rewriting their
/// files. They are the first of each keyspace, so no sampling is needed.
pub(crate) fn old_record_ranges(
    files: &[SstFile],
    view: &dyn View,
    size_between: impl Fn(&[u8], &[u8]) -> Result<u64, Error>,
    state: &FilterState,
) -> Result<Vec<Range<Vec<u8>>>, Error> {
    let mut cursor = view.seek(Kind::Change.range(), false)?;
    let mut ranges = Vec::new();
    while let Some((physical, _)) = cursor.next()? {
        let Some((keyspace, first)) = key::split_change(&physical) else { continue };
        let kept_from = state.records_kept_from(keyspace);
        if first < kept_from {
            let old = key::change_range(keyspace, first..kept_from);
            let rewritten = files.iter().filter(|file| file.overlaps(&old.start, &old.end));
            let rewritten: u64 = rewritten.map(|file| file.bytes).sum();
            if size_between(&old.start, &old.end)? * REWRITTEN_MAX >= rewritten {
                ranges.push(old);
            }
        }
        let Some(next) = keyspace.checked_add(1) else { break };
        cursor.seek_to(&key::change_range(next, 0..0).start)?;
    }
    Ok(ranges)
}

/// Ends the files that reach into the change log at the store's last data key. Otherwise nearly
/// all their sample points would lie beyond the data.
pub(crate) fn end_at_data(files: &mut [SstFile], view: &dyn View) -> Result<(), Error> {
    let data = Kind::Data.range();
    if files.iter().all(|file| file.last < data.end) {
        return Ok(());
    }
    let last = view.seek(data.clone(), true)?.next()?;
    let last = last.map_or_else(|| data.start.clone(), |(physical, _)| physical.to_vec());
    for file in files.iter_mut().filter(|file| file.last >= data.end) {
        file.last.clone_from(&last);
    }
    Ok(())
}

/// Returns the files that hold data, each with its first data key and its last key.
fn data_files(files: &[SstFile]) -> impl Iterator<Item = (&SstFile, Vec<u8>, &Vec<u8>)> + Clone {
    let Range { start, end } = Kind::Data.range();
    let files = files.iter().filter(move |file| file.first < end);
    files
        .map(move |file| (file, file.first.clone().max(start.clone()), &file.last))
        .filter(|(_, first, last)| first <= *last)
}

/// Partitions the key range by the deepest level's files, which cover most of it.
fn parts(files: &[SstFile]) -> Vec<Part> {
    let files = data_files(files);
    let deepest = files.clone().map(|(file, ..)| file.level).max().unwrap_or(0);
    let mut parts: Vec<Part> = files
        .filter(|(file, ..)| file.level == deepest)
        .map(|(file, first, last)| Part {
            first,
            last: last.clone(),
            bytes: file.bytes,
            garbage: 0,
        })
        .collect();
    parts.sort_by(|one, other| one.first.cmp(&other.first));
    // Only level 0 files overlap.
    parts.dedup_by(|next, part| {
        let overlaps = next.first <= part.last;
        if overlaps {
            part.last = part.last.clone().max(next.last.clone());
            part.bytes += next.bytes;
        }
        overlaps
    });
    parts
}

/// Adds a part for each gap around the deepest files in which another file starts or ends. Keys
/// that increase with time lie there, never having been compacted to the deepest level.
fn add_gaps(
    parts: &mut Vec<Part>,
    files: &[SstFile],
    size_between: impl Fn(&[u8], &[u8]) -> Result<u64, Error>,
) -> Result<(), Error> {
    // A gap is identified by the number of parts before it.
    let mut gaps = BTreeSet::new();
    let (mut lowest, mut highest) = (None, None);
    for (_, first, last) in data_files(files) {
        for end in [&first, last] {
            let before = parts.partition_point(|part| part.first <= *end);
            let is_covered = before > 0 && *end <= parts[before - 1].last;
            if !is_covered {
                gaps.insert(before);
            }
        }
        lowest = lowest.into_iter().chain([first]).min();
        highest = highest.max(Some(last));
    }
    for before in gaps.into_iter().rev() {
        let first = before.checked_sub(1).map(|before| &parts[before].last).or(lowest.as_ref());
        let last = parts.get(before).map(|next| &next.first).or(highest);
        let (Some(first), Some(last)) = (first, last) else { continue };
        let gap = Part {
            first: first.clone(),
            last: last.clone(),
            bytes: size_between(first, last)?,
            garbage: 0,
        };
        parts.insert(before, gap);
    }
    Ok(())
}

fn garbage_ratio(
    part: &Part,
    view: &dyn View,
    size_between: impl Fn(&[u8], &[u8]) -> Result<u64, Error>,
    pass: &mut FilterPass,
) -> Result<u64, Error> {
    let end = [&part.last[..], &[0]].concat();
    let mut cursor = view.seek(part.first.clone()..end, false)?;
    let (mut sampled, mut garbage) = (0, 0);
    let samples = SAMPLES * (part.bytes / SAMPLED_SPAN_BYTES).max(1);
    for sample in 0..samples {
        cursor.seek_to(&sample_point(part, sample, samples, &size_between)?)?;
        pass.forget_key();
        for _ in 0..SAMPLE_ENTRIES {
            let Some((physical, stored)) = cursor.entry()? else { break };
            let bytes = physical.len() + stored.len();
            sampled += bytes;
            garbage += match pass.decide(physical, stored) {
                FilterDecision::Keep => 0,
                FilterDecision::Tombstone => stored.len() - HEADER_BYTES,
                FilterDecision::Drop => bytes,
            };
            cursor.advance();
        }
    }
    Ok((garbage * 1_000 / sampled.max(1)) as u64)
}

/// Returns a key near `index`/`count` of the part's bytes. Interpolation alone would put nearly all
/// points between two keyspaces or prefixes, where they find the same entries.
fn sample_point(
    part: &Part,
    index: u64,
    count: u64,
    size_between: impl Fn(&[u8], &[u8]) -> Result<u64, Error>,
) -> Result<Vec<u8>, Error> {
    let step = part.bytes / count;
    let wanted = step * index..=step * index + step / 2;
    let (mut low, mut high) = (part.first.clone(), part.last.clone());
    let mut point = interpolate(&low, &high, index, count);
    for _ in 0..BISECTIONS_MAX {
        match size_between(&part.first, &point)? {
            bytes if bytes < *wanted.start() => low = point,
            bytes if bytes > *wanted.end() => high = point,
            _ => return Ok(point),
        }
        point = interpolate(&low, &high, 1, 2);
        if point <= low || point >= high {
            break;
        }
    }
    Ok(point)
}

/// Returns the [`sample_point`] among the `bytes` from `first` to `last`.
pub(super) fn key_at(
    first: &[u8],
    last: &[u8],
    bytes: u64,
    (index, count): (u64, u64),
    size_between: impl Fn(&[u8], &[u8]) -> Result<u64, Error>,
) -> Result<Vec<u8>, Error> {
    let part = Part { first: first.to_vec(), last: last.to_vec(), bytes, garbage: 0 };
    sample_point(&part, index, count, size_between)
}

/// Interpolates the key at `part`/`count` of the way from `first` to `last`.
fn interpolate(first: &[u8], last: &[u8], index: u64, count: u64) -> Vec<u8> {
    let common = first.iter().zip(last).take_while(|(one, other)| one == other).count();
    let number = |key: &[u8]| {
        let mut bytes = [0; 8];
        let rest = &key[common..];
        let len = rest.len().min(8);
        bytes[..len].copy_from_slice(&rest[..len]);
        u64::from_be_bytes(bytes)
    };
    let (from, to) = (number(first), number(last));
    let offset = u128::from(to.saturating_sub(from)) * u128::from(index) / u128::from(count);
    let at = [&first[..common], &(from + offset as u64).to_be_bytes()].concat();
    at.max(first.to_vec())
}

/// Selects runs of parts whose garbage justifies rewriting all overlapping files.
fn select_ranges(parts: &[Part], files: &[SstFile]) -> Vec<Range<Vec<u8>>> {
    let mut ranges = Vec::new();
    for run in parts.split(|part| part.garbage < GARBAGE_MIN) {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
        let overlaps = |file: &&SstFile| file.overlaps(&first.first, &last.last);
        let rewritten: u64 = files.iter().filter(overlaps).map(|file| file.bytes).sum();
        let garbage: u64 = run.iter().map(|part| part.bytes * part.garbage / 1_000).sum();
        if garbage * REWRITTEN_MAX < rewritten {
            continue;
        }
        let mut rest = run;
        while let Some(first) = rest.first() {
            let mut bytes = 0;
            let fits = |part: &&Part| {
                bytes += part.bytes;
                bytes <= RANGE_BYTES
            };
            let count = rest.iter().take_while(fits).count().max(1);
            let end = [&rest[count - 1].last[..], &[0]].concat();
            ranges.push(first.first.clone()..end);
            rest = &rest[count..];
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn file(level: i32, first: u32, last: u32, bytes: u64) -> SstFile {
        let key = |number: u32| [&[Kind::Data as u8][..], &number.to_be_bytes()].concat();
        SstFile { level, first: key(first), last: key(last), bytes }
    }

    /// Returns the ranges chosen in a store of 100 bottom-level files, as first and last file
    /// numbers.
    fn selected(garbage: impl Fn(u32) -> u64, above: &[SstFile]) -> Vec<(u32, u32)> {
        let mut files: Vec<SstFile> =
            (0..100).map(|n| file(6, n * 10, n * 10 + 9, 32 * MIB)).collect();
        files.extend_from_slice(above);
        let mut parts = parts(&files);
        assert_eq!(parts.len(), 100);
        (0..).zip(&mut parts).for_each(|(n, part)| part.garbage = garbage(n));
        let number =
            |key: &[u8]| u32::from_be_bytes(key[1..5].try_into().expect("a test key")) / 10;
        let ranges = select_ranges(&parts, &files);
        ranges.iter().map(|range| (number(&range.start), number(&range.end))).collect()
    }

    #[test]
    fn garbage_is_compacted_in_bounded_ranges() {
        assert_eq!(selected(|_| 150, &[]), []);
        assert_eq!(selected(|n| if n == 7 { 900 } else { 0 }, &[]), [(7, 7)]);
        assert_eq!(selected(|_| 250, &[]), [(0, 31), (32, 63), (64, 95), (96, 99)]);
        assert_eq!(selected(|n| if n < 40 { 1_000 } else { 10 }, &[]), [(0, 31), (32, 39)]);
    }

    #[test]
    fn files_above_are_rewritten_too_and_count() {
        let above = [file(0, 0, 999, 100 * MIB), file(0, 0, 999, 100 * MIB)];
        assert_eq!(selected(|n| if n == 7 { 900 } else { 0 }, &above), []);
        assert_eq!(selected(|n| if n / 2 == 7 { 900 } else { 0 }, &above), [(14, 15)]);
    }

    #[test]
    fn gaps_around_the_deepest_files_are_sampled() {
        let files = [
            file(6, 100, 199, MIB),
            file(6, 300, 399, MIB),
            file(0, 0, 349, MIB),
            file(5, 150, 900, MIB),
        ];
        let mut parts = parts(&files);
        add_gaps(&mut parts, &files, |_, _| Ok(7)).expect("nothing fails here");
        let number = |key: &[u8]| u32::from_be_bytes(key[1..5].try_into().expect("a test key"));
        let found: Vec<_> = parts
            .iter()
            .map(|part| (number(&part.first), number(&part.last), part.bytes))
            .collect();
        // No other file starts or ends between the two deepest files.
        assert_eq!(found, [(0, 100, 7), (100, 199, MIB), (300, 399, MIB), (399, 900, 7)]);
    }

    /// A file of level 0 starts before the first keyspace.
    #[test]
    fn sample_points_follow_the_bytes() {
        let user_key = |n: u64| format!("{}/2026/{:03}", ["logs", "users"][n as usize / 450], n);
        let keys: Vec<Vec<u8>> =
            (0..900).map(|n| key::data(7, user_key(n).as_bytes(), 1).to_vec()).collect();
        let before = |point: &[u8]| keys.partition_point(|it| it[..] < *point) as u64;
        let (first, last) = (Kind::Data.range().start, keys[899].clone());
        let part = Part { first, last, bytes: 900, garbage: 0 };
        for index in 0..9 {
            let point = sample_point(&part, index, 9, |_, to| Ok(before(to))).expect("no I/O");
            assert_eq!(before(&point) / 100, index);
        }
    }

    #[test]
    fn sample_points_are_ordered_and_in_range() {
        let (first, last) = (&b"\x10abc0017"[..], &b"\x10abc0921zz"[..]);
        let samples: Vec<_> =
            (0..SAMPLES).map(|sample| interpolate(first, last, sample, SAMPLES)).collect();
        assert!(samples[0].starts_with(first));
        assert!(samples.is_sorted() && samples[SAMPLES as usize - 1][..] < *last, "{samples:?}");
        assert!(interpolate(first, first, 2, 3).starts_with(first));
    }
}
