//! Estimates the bytes of a keyspace that a higher GC threshold would free, and those that it would
//! leave.
//!
//! A value *ends* at the version that replaces or deletes it, or at which it expires. A small
//! keyspace is read whole, and a larger one at points that are spread evenly over its bytes.

use std::ops::Range;

use crate::error::Error;
use crate::state::engine::{Cursor, Engine};
use crate::state::{garbage, key, value};

/// Sample points of a keyspace that is too large to read whole.
const POINTS: usize = 32;
/// Entries and bytes after which a point ends. It has at least two entries, since the end of a value
/// shows only in the one before it.
const POINT_ENTRIES: usize = 32;
const POINT_BYTES: usize = 128 << 10;
/// Places that each point takes in turn, so that repeated estimates find what lies between two.
const PHASES: u64 = 17;
/// Divisor of the ended bytes by which a sample may miss them: four points.
const MARGIN_DIVISOR: u64 = 8;
/// Spans of time for which the change log is measured.
const RECORD_SPANS: u64 = 16;

/// What a keyspace stores only for reads between two versions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OldVersions {
    /// The bytes of all the keyspace's versions, old or not.
    pub keyspace_bytes: u64,
    /// The ends of values, each with the bytes that it stands for.
    pub values: Vec<(u64, u64)>,
    /// The same for the change log, which `keyspace_bytes` does not count.
    pub records: Vec<(u64, u64)>,
}

/// Consecutive entries of a store.
#[derive(Default)]
struct Point {
    bytes: usize,
    entries: Vec<Sampled>,
    /// The prefix of its entries, if all have the same.
    only_key: Option<Vec<u8>>,
    /// Whether no entry follows them.
    is_last: bool,
}

/// One entry of a point.
struct Sampled {
    bytes: usize,
    /// `u64::MAX` if the point shows none. A tombstone ends at its own version.
    end: u64,
    is_tombstone: bool,
}

/// Estimates what has ended above `after`, and at or below `upto`.
pub(crate) fn estimate(
    engine: &dyn Engine,
    keyspace: u32,
    (after, upto): (u64, u64),
) -> Result<OldVersions, Error> {
    if after >= upto {
        return Ok(OldVersions::default());
    }
    let (keyspace_bytes, points) = read_points(engine, key::data_range(keyspace, b"", None), upto)?;
    let mut found = OldVersions { keyspace_bytes, ..OldVersions::default() };
    for point in &points {
        let scale = keyspace_bytes as f64 / (points.len() * point.bytes) as f64;
        // A tombstone may have to outlast its value, so it promises no space.
        let values = point.entries.iter().filter(|it| !it.is_tombstone);
        let ended = values.filter(|it| after < it.end && it.end <= upto);
        found.values.extend(ended.map(|it| (it.end, (it.bytes as f64 * scale) as u64)));
    }
    let bound = |span: u64| upto - (upto - after) / RECORD_SPANS * (RECORD_SPANS - span);
    for span in 0..RECORD_SPANS {
        let records = key::change_range(keyspace, bound(span) + 1..bound(span + 1) + 1);
        found.records.push((bound(span + 1), engine.approximate_bytes_in(records)?));
    }
    Ok(found)
}

/// Estimates the bytes that have not ended at `horizon`. A sample errs downwards by a share of the
/// others, so that its error does not make those seem recent, however many they are.
pub(crate) fn recent_bytes(engine: &dyn Engine, keyspace: u32, horizon: u64) -> Result<u64, Error> {
    let (bytes, points) = read_points(engine, key::data_range(keyspace, b"", None), horizon)?;
    let is_sample = points.len() > 1;
    let ended_share = |point: &Point| {
        // What has replaced the first entry lies before the point.
        let known = point.entries.iter().skip(usize::from(is_sample));
        let ended: usize = known.clone().filter(|it| it.end <= horizon).map(|it| it.bytes).sum();
        let all: usize = known.map(|it| it.bytes).sum();
        (all > 0).then(|| ended as f64 / all as f64)
    };
    let shares: Vec<f64> = points.iter().filter_map(ended_share).collect();
    let ended = (bytes as f64 * shares.iter().sum::<f64>() / shares.len().max(1) as f64) as u64;
    let margin = if is_sample { ended / MARGIN_DIVISOR } else { 0 };
    Ok(bytes.saturating_sub(ended + margin))
}

/// Returns the bytes of a range, and points that stand for equal parts of them.
fn read_points(
    engine: &dyn Engine,
    range: Range<Vec<u8>>,
    seed: u64,
) -> Result<(u64, Vec<Point>), Error> {
    let (view, bytes) = (engine.data_view()?, engine.approximate_bytes_in(range.clone())?);
    let mut cursor = view.seek(range.clone(), false)?;
    let Some(first) = cursor.entry()?.map(|(physical, _)| physical.to_vec()) else {
        return Ok((0, Vec::new()));
    };
    let whole = read_point(&mut *cursor, POINTS)?;
    // The engine may estimate a few entries as nothing.
    let bytes = if bytes == 0 { whole.bytes as u64 } else { bytes };
    let last = if whole.is_last { None } else { view.seek(range, true)?.next()? };
    let Some((last, _)) = last else { return Ok((bytes, vec![whole])) };
    let size_between = |from: &[u8], to: &[u8]| engine.approximate_bytes_in(from.into()..to.into());
    let mut points = Vec::new();
    for point in 0..POINTS as u64 {
        let place = (point * PHASES + seed % PHASES, POINTS as u64 * PHASES);
        cursor.seek_to(&garbage::key_at(&first, &last, bytes, place, size_between)?)?;
        let mut found = read_point(&mut *cursor, 1)?;
        // Points tend to begin at a key's newest versions, which do not stand for its older ones.
        if let Some(prefix) = found.only_key.take() {
            let at = |version: u64| [&prefix[..], &(!version).to_be_bytes()].concat();
            let outermost = |reverse| -> Result<u64, Error> {
                let entry = view.seek(at(u64::MAX)..at(0), reverse)?.next()?;
                Ok(entry.and_then(|(it, _)| Some(key::split_data(&it)?.1)).unwrap_or(0))
            };
            let (newest, oldest) = (outermost(false)?, outermost(true)?);
            // Neighbouring points may share the key, and must not share a part of its versions.
            let part = point * PHASES % POINTS as u64;
            cursor.seek_to(&at(newest - (newest - oldest) / POINTS as u64 * part))?;
            found = read_point(&mut *cursor, 1)?;
        }
        points.push(found);
    }
    Ok((bytes, points))
}

/// Reads as much as `count` points may.
fn read_point(cursor: &mut dyn Cursor, count: usize) -> Result<Point, Error> {
    let (mut point, mut prefix, mut newer, mut keys) = (Point::default(), Vec::new(), 0, 0);
    for read in 0.. {
        let Some((physical, stored)) = cursor.entry()? else {
            point.is_last = true;
            break;
        };
        if read >= count * POINT_ENTRIES || (read >= 2 && point.bytes >= count * POINT_BYTES) {
            break;
        }
        let bytes = physical.len() + stored.len();
        point.bytes += bytes;
        if let (Some((key, version)), Ok((is_tombstone, expires_at))) =
            (key::split_data(physical), value::decode_header(stored))
        {
            let replaced_at = (key == prefix).then_some(newer);
            let end = replaced_at.into_iter().chain((expires_at != 0).then_some(expires_at)).min();
            let end = if is_tombstone { version } else { end.unwrap_or(u64::MAX) };
            point.entries.push(Sampled { bytes, end, is_tombstone });
            keys += usize::from(key != prefix);
            key.clone_into(&mut prefix);
            newer = version;
        }
        cursor.advance();
    }
    point.only_key = (keys == 1).then_some(prefix);
    Ok(point)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use coracle_storage_env::fs::faulty::FaultyFs;

    use crate::state::{MapEngines, OpenState, ReplicaState};

    #[test]
    fn replaced_deleted_and_expired_values_count_at_their_ends() {
        // The first keyspace is read whole.
        for keys in [100_u32, 1_000] {
            let engines = MapEngines::new(Arc::new(FaultyFs::new(1)));
            let store = ReplicaState::open(&engines, Path::new("/s"), OpenState { create: true });
            let store = store.expect("a healthy disk");
            let mut batch = store.indexed_batch();
            for number in 0..keys {
                let (key, quarter) = (format!("{number:05}").into_bytes(), number * 4 / keys);
                batch.put(1, &key, 10, &[0; 500], if quarter == 0 { 20 } else { 0 });
                match quarter {
                    1 => batch.delete(1, &key, 30),
                    2 => batch.put(1, &key, 40, &[0; 500], 0),
                    _ => {}
                }
            }
            store.write(batch.into_batch()).expect("a healthy disk");
            for (between, percent) in [((0, 19), 0), ((0, 20), 20), ((20, 40), 40), ((40, 99), 0)] {
                let old = store.old_versions(1, between).expect("a healthy disk");
                let bytes: u64 = old.values.iter().map(|(_, bytes)| bytes).sum();
                let found = bytes * 100 / old.keyspace_bytes;
                assert!(found.abs_diff(percent) <= percent / 4, "{keys}, {between:?}: {found} %");
            }
        }
    }

    #[test]
    fn versions_and_tombstones_before_the_horizon_are_not_recent() {
        // The first keyspace is read whole, and in the last a key is longer than a point.
        for (keys, versions) in [(10_u64, 10), (400, 10), (40, 100)] {
            let engines = MapEngines::new(Arc::new(FaultyFs::new(1)));
            let store = ReplicaState::open(&engines, Path::new("/s"), OpenState { create: true });
            let store = store.expect("a healthy disk");
            let mut batch = store.indexed_batch();
            for number in 0..keys * versions {
                let (key, version) = (format!("{:05}", number % keys), (number / keys + 1) * 100);
                match version == versions * 100 {
                    true => batch.delete(1, key.as_bytes(), version),
                    false => batch.put(1, key.as_bytes(), version, b"1", 0),
                }
            }
            store.write(batch.into_batch()).expect("a healthy disk");
            let recent = |horizon| store.recent_bytes(1, horizon).expect("a healthy disk");
            let percent = recent(versions * 50) * 100 / recent(0);
            assert!((35..=65).contains(&percent), "{keys} keys: {percent} %");
            assert_eq!(recent(versions * 100), 0, "{keys} keys");
        }
    }
}
