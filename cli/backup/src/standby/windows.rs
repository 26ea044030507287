//! Divides a base's keys into windows, each of which fits in memory and lists all keys of a range
//! of keys on a span of the ring. Keys ascend only within an arc, so neighbouring arcs are merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::data::{Record, Records};
use coracle_backup::manifest::{ArcEntry, FileEntry};

use super::stop::Stop;

/// Memory for the arcs that are merged at once. Beyond: further arcs form another group, and a
/// shard that overlaps both groups is scanned for each.
pub(super) const GROUP_BYTES_MAX: u64 = 384 << 20;

/// Memory for the keys of a window. Beyond: the next window begins.
pub(super) const WINDOW_BYTES_MAX: usize = 64 << 20;

/// The stored size at which writers end a file. A merge holds one file of each arc.
const FILE_BYTES: u64 = 16 << 20;

/// Memory for decoding one file.
const DECODER_BYTES: u64 = 256 << 10;

/// Memory for a key, beside its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// Positions on the ring.
pub(super) type Span = RangeInclusive<u64>;

/// The number of some keys, and the sum of their versions. It leaves out keys that expire, because
/// a scan may no longer show them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Tally {
    keys: u64,
    versions: u64,
}

/// All keys that some arcs have in one keyspace from `start` to before `end`.
pub(super) struct Window {
    pub(super) start: Bytes,
    /// `None` in the keyspace's last window.
    pub(super) end: Option<Bytes>,
    /// Ascending.
    pub(super) keys: Vec<Bytes>,
}

/// A merge of neighbouring arcs, which reads each file once.
pub(super) struct Windows<'a> {
    base: &'a Base,
    arcs: Vec<ArcReader>,
    /// The keyspace and key of each arc's next record, and the arc's index.
    heads: BinaryHeap<Reverse<(u32, Bytes, usize)>>,
    bytes_max: usize,
}

struct ArcReader {
    files: std::vec::IntoIter<FileEntry>,
    records: Option<Records>,
    /// The version of the record in `heads`, and whether it expires.
    head: (u64, bool),
}

impl Tally {
    pub(super) fn add(&mut self, version: u64, expires: bool) {
        if !expires {
            (self.keys, self.versions) = (self.keys + 1, self.versions.wrapping_add(version));
        }
    }
}

/// Divides a base's arcs into groups that can be merged within `bytes_max`, each with its span.
pub(super) fn groups(mut arcs: &[ArcEntry], bytes_max: u64) -> Vec<(Span, &[ArcEntry])> {
    let mut groups = Vec::new();
    while !arcs.is_empty() {
        let mut bytes = 0;
        let fitting = arcs.iter().take_while(|arc| {
            bytes += arc.stored_bytes.min(FILE_BYTES) + DECODER_BYTES;
            bytes <= bytes_max
        });
        let (group, rest) = arcs.split_at(fitting.count().max(1));
        groups.push((group[0].start..=group[group.len() - 1].end.wrapping_sub(1), group));
        arcs = rest;
    }
    groups
}

impl<'a> Windows<'a> {
    /// Reads the first file of each arc.
    pub(super) async fn open(
        base: &'a Base,
        arcs: &[ArcEntry],
        bytes_max: usize,
    ) -> Result<Windows<'a>, Stop> {
        let mut windows = Windows { base, arcs: Vec::new(), heads: BinaryHeap::new(), bytes_max };
        for (index, arc) in arcs.iter().enumerate() {
            let files = base.files(arc).await?.into_iter();
            windows.arcs.push(ArcReader { files, records: None, head: (0, false) });
            windows.advance(index).await?;
        }
        Ok(windows)
    }

    /// Returns the next window, and adds its keys to `tally`. `start` is the end of the keyspace's
    /// previous window, or else empty. Ask for keyspaces by ascending id; it skips the others.
    pub(super) async fn next(
        &mut self,
        id: u32,
        start: Bytes,
        tally: &mut Tally,
    ) -> Result<Window, Stop> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while let Some(Reverse((keyspace, key, index))) = self.heads.peek()
            && *keyspace <= id
        {
            let index = *index;
            if *keyspace == id {
                if bytes >= self.bytes_max {
                    return Ok(Window { start, end: Some(key.clone()), keys });
                }
                let (version, expires) = self.arcs[index].head;
                tally.add(version, expires);
                bytes += key.len() + KEY_OVERHEAD_BYTES;
                // A copy, because the key shares its buffer.
                keys.push(Bytes::copy_from_slice(key));
            }
            self.heads.pop();
            self.advance(index).await?;
        }
        Ok(Window { start, end: None, keys })
    }

    /// Puts an arc's next record into `heads`, if it has one.
    async fn advance(&mut self, index: usize) -> Result<(), Stop> {
        let (base, arc) = (self.base, &mut self.arcs[index]);
        loop {
            if let Some(record) = arc.records.as_mut().and_then(Iterator::next) {
                let Record { keyspace, key, version, expires_at_ms, .. } = record?;
                arc.head = (version, expires_at_ms != 0);
                self.heads.push(Reverse((keyspace, key, index)));
                return Ok(());
            }
            arc.records = None;
            let Some(file) = arc.files.next() else { return Ok(()) };
            arc.records = Some(base.read(&file).await?);
        }
    }
}

#[cfg(test)]
mod tests;
