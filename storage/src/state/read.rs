//! Implements MVCC point reads and scans in both directions. Callers check the arc, sessions and
//! whether a version is readable.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::error::Error;
use crate::state::dead_runs::DeadRunSkipper;
use crate::state::engine::{Cursor, View};
use crate::state::filter::ArcFilter;
use crate::state::key::{self, Kind};
use crate::state::row_cache::ViewedRows;
use crate::state::value::{decode_header, is_absent_at};
use crate::state::versioned::{Versioned, damaged, versioned};

/// Versions of one key that a scan iterates before it seeks past the rest. A seek costs about this
/// many steps.
pub(super) const STEPS_BEFORE_SEEK: u32 = 8;

/// The user keys `start..end` of one keyspace.
#[derive(Clone, Eq, PartialEq, Debug, Default)]
pub struct KeyRange {
    /// The first key.
    pub start: Vec<u8>,
    /// Exclusive end; `None` for the end of the keyspace.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range of all keys of a keyspace.
    pub fn all() -> KeyRange {
        KeyRange::default()
    }

    /// Returns the range of keys that start with `prefix`.
    pub fn prefix(prefix: &[u8]) -> KeyRange {
        let mut end = prefix.to_vec();
        while let Some(last) = end.pop() {
            if last < u8::MAX {
                end.push(last + 1);
                return KeyRange { start: prefix.to_vec(), end: Some(end) };
            }
        }
        KeyRange { start: prefix.to_vec(), end: None }
    }
}

/// One result of a scan.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct ScanItem {
    /// The user key.
    pub key: Bytes,
    /// Its newest version at the scan's version.
    pub version: u64,
    /// The value.
    pub value: Bytes,
    /// Version at which it expires; 0: never.
    pub expires_at_version: u64,
}

/// MVCC reader on one consistent view.
///
/// Versions below the GC threshold may be gone, and the compaction filter ignores views. Recheck
/// the version against the threshold after reading, or hold a pin.
pub struct Reader<'a> {
    view: Box<dyn View + 'a>,
    /// Row cache consistent with the view, if used.
    rows: Option<ViewedRows>,
    /// For cached reads only: set on a cache miss.
    miss_flag: Option<Arc<AtomicBool>>,
}

impl<'a> Reader<'a> {
    /// Creates a reader on a view.
    pub fn new(view: Box<dyn View + 'a>) -> Reader<'a> {
        Reader { view, rows: None, miss_flag: None }
    }

    /// Creates a reader with a row cache handle, which must be obtained before the view.
    pub(crate) fn with_rows(view: Box<dyn View + 'a>, rows: ViewedRows) -> Reader<'a> {
        Reader { view, rows: Some(rows), miss_flag: None }
    }

    /// Creates a reader for cached reads. `view` sets `miss_flag` on a miss.
    pub(crate) fn cached(
        view: Box<dyn View + 'a>,
        rows: ViewedRows,
        miss_flag: Arc<AtomicBool>,
    ) -> Reader<'a> {
        Reader { view, rows: Some(rows), miss_flag: Some(miss_flag) }
    }

    /// Returns whether it does only cached reads (see [`CachedReads`]).
    ///
    /// [`CachedReads`]: crate::state::CachedReads
    pub fn is_cache_only(&self) -> bool {
        self.miss_flag.is_some()
    }

    /// Returns whether a cache miss occurred since the last call. If so, discard all results
    /// derived from its reads.
    pub fn missed(&self) -> bool {
        self.miss_flag.as_ref().is_some_and(|miss_flag| miss_flag.swap(false, Ordering::Relaxed))
    }

    /// Returns the underlying view, for non-data records.
    pub fn view(&self) -> &(dyn View + 'a) {
        &*self.view
    }

    /// Returns the skipper for a scan of the view at `version`, unless the reader has no caches.
    pub fn skipper(&self, version: u64) -> Option<DeadRunSkipper> {
        self.rows.as_ref().map(|rows| rows.skipper(version))
    }

    /// Returns the newest version of a key at or below `version_max`, including tombstones and
    /// expired values. Does at most one seek.
    pub fn get_at(
        &self,
        keyspace: u32,
        user_key: &[u8],
        version_max: u64,
    ) -> Result<Option<Versioned>, Error> {
        let prefix = key::data_prefix(keyspace, user_key);
        let row = self.rows.as_ref().and_then(|rows| rows.get(&prefix, version_max));
        if row.is_some() {
            return Ok(row);
        }
        let found = self.seek(&prefix, version_max)?;
        if let (Some(rows), Some(found), u64::MAX) = (&self.rows, &found, version_max) {
            rows.insert(&prefix, found);
        }
        Ok(found)
    }

    /// Like [`Reader::get_at`], for a key that has probably not changed above `version_max`. Caches
    /// its row at any version, and may do two seeks.
    pub fn get_recent(
        &self,
        keyspace: u32,
        user_key: &[u8],
        version_max: u64,
    ) -> Result<Option<Versioned>, Error> {
        let prefix = key::data_prefix(keyspace, user_key);
        match &self.rows {
            Some(rows) => rows.get_or_seek(&prefix, version_max, |at| self.seek(&prefix, at)),
            None => self.seek(&prefix, version_max),
        }
    }

    fn seek(&self, prefix: &[u8], version_max: u64) -> Result<Option<Versioned>, Error> {
        let first = self.view.first(&key::data_at(prefix, version_max), prefix)?;
        first.map(|(physical, stored)| versioned(&physical, &stored)).transpose()
    }

    /// Returns exactly this version of a key, which may be a tombstone or expired. A seek consults
    /// every memtable and file that has the key, whereas this stops at the first with the version.
    pub fn get_version(
        &self,
        keyspace: u32,
        user_key: &[u8],
        version: u64,
    ) -> Result<Option<Versioned>, Error> {
        let physical = key::data(keyspace, user_key, version);
        self.view.get(&physical)?.map(|stored| versioned(&physical, &stored)).transpose()
    }

    /// Scans a range at `version_max`, in key order or in reverse. Skips keys that are deleted or
    /// expired at that version.
    pub fn scan(
        &self,
        keyspace: u32,
        range: KeyRange,
        reverse: bool,
        version_max: u64,
    ) -> Result<Scan<'_>, Error> {
        let range = key::data_range(keyspace, &range.start, range.end.as_deref());
        Scan::new(&*self.view, range, reverse, version_max)
    }

    /// Hashes the results, client watermarks, locks, transaction records, indexes and the data
    /// visible at `version`, ignoring keys outside `arc`. Equal states hash equally regardless of
    /// compaction. Reads the whole store.
    pub fn state_hash(&self, arc: Option<&ArcFilter>, version: u64) -> Result<u64, Error> {
        let mut hash = Fnv64::new();
        for kind in [Kind::Result, Kind::Watermark, Kind::Lock, Kind::Transaction, Kind::Indexes] {
            let mut cursor = self.view.seek(kind.range(), false)?;
            while let Some((key, value)) = cursor.next()? {
                hash.update(&key);
                hash.update(&value);
            }
        }
        let mut scan = Scan::new(&*self.view, Kind::Data.range(), false, version)?;
        while let Some((prefix, found)) = scan.next_visible()? {
            let (keyspace, user_key) =
                key::decode_prefix(&prefix).expect("a scan returns valid prefixes");
            if arc.is_some_and(|in_arc| !in_arc(keyspace, &user_key)) {
                continue;
            }
            hash.update(&prefix);
            hash.update(&found.version.to_be_bytes());
            hash.update(&found.expires_at_version.to_be_bytes());
            hash.update(&found.value);
        }
        Ok(hash.0)
    }
}

/// A running scan. Holds its view: keep it for one page.
pub struct Scan<'a> {
    view: &'a (dyn View + 'a),
    cursor: Box<dyn Cursor + 'a>,
    reverse: bool,
    version_max: u64,
}

impl<'a> Scan<'a> {
    fn new(
        view: &'a (dyn View + 'a),
        range: Range<Vec<u8>>,
        reverse: bool,
        version_max: u64,
    ) -> Result<Scan<'a>, Error> {
        Ok(Scan { view, cursor: view.seek(range, reverse)?, reverse, version_max })
    }

    /// Returns the data prefix and version of the next visible key.
    fn next_visible(&mut self) -> Result<Option<(Bytes, Versioned)>, Error> {
        while let Some((physical, _)) = self.cursor.entry()? {
            let prefix = Bytes::copy_from_slice(split(physical)?.0);
            if let Some(visible) = self.consume(&prefix)? {
                return Ok(Some((prefix, visible)));
            }
        }
        Ok(None)
    }

    /// Consumes all versions of the cursor's key, and returns the visible one. Going forward it
    /// copies no other value, so that large deleted ones delay apply as little as possible.
    fn consume(&mut self, prefix: &[u8]) -> Result<Option<Versioned>, Error> {
        let (mut visible, mut is_final) = (None, false);
        for _ in 0..=STEPS_BEFORE_SEEK {
            let entry = self.cursor.entry()?.filter(|(physical, _)| physical.starts_with(prefix));
            let Some((physical, stored)) = entry else { return Ok(visible) };
            // Versions sort newest first: the first match wins going forward, the last in reverse.
            if !is_final && split(physical)?.1 <= self.version_max {
                visible = present(physical, stored, self.version_max)?;
                is_final = !self.reverse;
            }
            self.cursor.advance();
        }
        // The prefix is not an entry and sorts before all its versions.
        let past = if self.reverse { prefix.to_vec() } else { key::data_prefix_end(prefix) };
        self.cursor.seek_to(&past)?;
        if is_final {
            return Ok(visible);
        }
        match self.view.first(&key::data_at(prefix, self.version_max), prefix)? {
            Some((physical, stored)) => present(&physical, &stored, self.version_max),
            None => Ok(None),
        }
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<ScanItem, Error>;

    fn next(&mut self) -> Option<Result<ScanItem, Error>> {
        let (prefix, found) = match self.next_visible() {
            Ok(step) => step?,
            Err(error) => return Some(Err(error)),
        };
        let (_, user_key) = key::decode_prefix(&prefix).expect("a scan returns valid prefixes");
        Some(Ok(ScanItem {
            key: user_key.into(),
            version: found.version,
            value: found.value,
            expires_at_version: found.expires_at_version,
        }))
    }
}

fn split(physical: &[u8]) -> Result<(&[u8], u64), Error> {
    key::split_data(physical).ok_or_else(|| damaged(physical, "not a data key"))
}

/// Copies a stored version, unless it is deleted or expired at `version`.
fn present(physical: &[u8], stored: &[u8], version: u64) -> Result<Option<Versioned>, Error> {
    let (tombstone, expires_at) = decode_header(stored).map_err(|why| damaged(physical, why))?;
    if is_absent_at(tombstone, expires_at, version) {
        return Ok(None);
    }
    versioned(physical, &Bytes::copy_from_slice(stored)).map(Some)
}

/// 64-bit FNV-1a over length-prefixed parts. Stable across releases; detects accidental differences
/// only.
struct Fnv64(u64);

impl Fnv64 {
    fn new() -> Fnv64 {
        Fnv64(0xcbf2_9ce4_8422_2325)
    }

    fn update(&mut self, bytes: &[u8]) {
        for byte in (bytes.len() as u64).to_le_bytes().iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ranges() {
        assert_eq!(
            KeyRange::prefix(b"ab"),
            KeyRange { start: b"ab".to_vec(), end: Some(b"ac".to_vec()) }
        );
        assert_eq!(
            KeyRange::prefix(b"a\xff"),
            KeyRange { start: b"a\xff".to_vec(), end: Some(b"b".to_vec()) }
        );
        assert_eq!(
            KeyRange::prefix(b"\xff\xff"),
            KeyRange { start: b"\xff\xff".to_vec(), end: None }
        );
        assert_eq!(KeyRange::prefix(b""), KeyRange::all());
    }

    #[test]
    fn hash_is_fixed() {
        let mut hash = Fnv64::new();
        hash.update(b"a");
        // FNV-1a of 01 00 00 00 00 00 00 00 61.
        let expected =
            [1u8, 0, 0, 0, 0, 0, 0, 0, b'a'].iter().fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
                (h ^ u64::from(*b)).wrapping_mul(0x100_0000_01b3)
            });
        assert_eq!(hash.0, expected);
    }
}
