//! Scans the segments at open to find the records, the end of the log, and lost data. `replay`
//! interprets the records; `recovery` changes the files.
//!
//! The scan must distinguish a torn write from data loss. A crash may tear the last batch, which
//! was not acknowledged; everything before it was synced. Batch and segment headers are written
//! only after all earlier data is durable. Damage followed by a valid header of either kind is
//! therefore data loss, and any other damage is a torn tail.
//!
//! Batches start on block boundaries and their headers verify without the chain, so the scan can
//! resynchronize after any damage. Loss is attributed as narrowly as possible: to one replica if
//! the record header is valid, to the listed replicas if the batch header is valid, and otherwise
//! to all replicas that existed before the next valid batch.

use std::io;
use std::path::{Path, PathBuf};

use coracle_storage_env::fs::{File, read_full_at};

use super::index::Location;
use super::record::{
    BLOCK, BatchHeader, HEADER_LEN, Kind, Origin, RECORD_VERSION, RecordHeader, align,
    decode_header,
};
use super::replay::{LostRange, Replay, ScannedRecord};
use super::segment::{HeaderRead, Segment, SegmentHeader, segment_path};
use crate::error::Error;

/// A segment with its content.
pub(crate) struct SegmentData {
    pub(crate) segment: Segment,
    pub(crate) bytes: Vec<u8>,
    pub(crate) header: HeaderRead,
    /// Offset and error of the last unreadable block, which decides whether the tail is intact.
    /// Unreadable blocks are zeros in `bytes`.
    pub(crate) unreadable: Option<(u64, io::Error)>,
}

/// Location of an intact or torn batch.
#[derive(Clone)]
pub(crate) struct BatchExtent {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

/// A batch with a valid header. If its records are damaged it is suspect, and counts as torn if
/// nothing valid follows.
struct ScannedBatch {
    extent: BatchExtent,
    header: BatchHeader,
    /// The batch's bytes.
    bytes: Vec<u8>,
    records: Vec<(RecordHeader, Kind, Location, bool)>,
    /// Offset at which the framing breaks, if it does.
    broken_at: Option<u64>,
    file: PathBuf,
}

/// Position and findings of the scan.
pub(crate) struct LogScanner<'a> {
    replay: &'a mut Replay,
    dir: PathBuf,
    pub(crate) losses: Vec<LostRange>,
    /// A loss whose next valid batch has not been found yet.
    open_loss: Option<LostRange>,
    suspect: Option<ScannedBatch>,
    /// Header checksum of the last record; None when it is not known.
    pub(crate) chain: Option<u32>,
    /// Expected number of the next batch; None if unknown.
    pub(crate) next_batch: Option<u64>,
    /// The last intact batch.
    pub(crate) last_intact: Option<BatchExtent>,
    /// A segment header is damaged, with or without data loss.
    pub(crate) bad_header: bool,
    /// End offset of the last segment's batches.
    pub(crate) end: u64,
}

impl SegmentData {
    pub(crate) fn read(segment: Segment) -> Result<SegmentData, Error> {
        let mut bytes = vec![0; segment.capacity as usize];
        let unreadable = read_blocks(&*segment.file, &mut bytes);
        let header = SegmentHeader::decode(&segment.path, segment.number, &bytes)?;
        Ok(SegmentData { segment, bytes, header, unreadable })
    }

    /// Returns the segment's salt, or the configured one if its header is damaged.
    fn salt(&self) -> u64 {
        match &self.header {
            HeaderRead::Good(header) => header.salt,
            HeaderRead::Bad(_) => self.segment.salt,
        }
    }

    /// Returns the batch header at `offset`, if there is a valid one.
    fn batch_at(&self, offset: u64) -> Result<Option<(BatchHeader, RecordHeader)>, Error> {
        let Some(bytes) = self.bytes.get(offset as usize..) else {
            return Ok(None);
        };
        let origin = Origin { salt: self.salt(), segment: self.segment.number, offset };
        let Some(header) = decode_header(bytes, origin, 0) else {
            return Ok(None);
        };
        if header.version != RECORD_VERSION {
            return Err(self.format_error(&header));
        }
        let Some(body) = bytes.get(HEADER_LEN..header.record_len() as usize) else {
            return Ok(None);
        };
        if header.kind != Kind::Batch as u8 || crc32fast::hash(body) != header.body_crc {
            return Ok(None);
        }
        let batch_header = BatchHeader::decode(body);
        Ok(batch_header
            .filter(|batch_header| u64::from(batch_header.len) >= header.record_len())
            .filter(|batch_header| batch_header.len as usize <= bytes.len())
            .map(|batch_header| (batch_header, header)))
    }

    /// Finds the first valid batch at or after `from`.
    fn next_batch(&self, from: u64) -> Result<Option<u64>, Error> {
        let mut offset = align(from.max(BLOCK));
        while offset < self.bytes.len() as u64 {
            if self.batch_at(offset)?.is_some() {
                return Ok(Some(offset));
            }
            offset += BLOCK;
        }
        Ok(None)
    }

    /// Returns whether a crash interrupted the segment's creation: its header is invalid and only
    /// zeros follow.
    pub(crate) fn is_torn_creation(&self) -> bool {
        let rest = self.bytes.get(BLOCK as usize..).unwrap_or_default();
        matches!(self.header, HeaderRead::Bad(_))
            && self.unreadable.is_none()
            && rest.iter().all(|&byte| byte == 0)
    }

    /// Returns the newest `log_start` recorded in this segment.
    pub(crate) fn log_start(&self) -> Result<Option<u64>, Error> {
        let mut newest = None;
        let mut offset = BLOCK;
        while let Some(at) = self.next_batch(offset)? {
            newest = newest.max(self.batch_at(at)?.map(|(batch_header, _)| batch_header.log_start));
            offset = at + BLOCK;
        }
        Ok(newest)
    }

    fn format_error(&self, header: &RecordHeader) -> Error {
        Error::Format {
            file: self.segment.path.to_path_buf(),
            found: u32::from(header.version),
            known: u32::from(RECORD_VERSION),
        }
    }
}

/// Reads every readable block and returns the last unreadable one.
fn read_blocks(file: &dyn File, bytes: &mut [u8]) -> Option<(u64, io::Error)> {
    if read_full_at(file, bytes, 0).is_ok() {
        return None;
    }
    let mut unreadable = None;
    for (number, block) in bytes.chunks_mut(BLOCK as usize).enumerate() {
        let offset = number as u64 * BLOCK;
        if let Err(error) = read_full_at(file, block, offset) {
            block.fill(0);
            unreadable = Some((offset, error));
        }
    }
    unreadable
}

impl<'a> LogScanner<'a> {
    pub(crate) fn new(replay: &'a mut Replay, dir: &Path) -> LogScanner<'a> {
        LogScanner {
            replay,
            dir: dir.to_path_buf(),
            losses: Vec::new(),
            open_loss: None,
            suspect: None,
            chain: None,
            next_batch: None,
            last_intact: None,
            bad_header: false,
            end: BLOCK,
        }
    }

    /// Records that a required segment file is missing.
    pub(crate) fn record_missing(&mut self, number: u64) {
        self.record_loss(&segment_path(&self.dir, number), 0, "the segment is missing");
    }

    fn record_loss(&mut self, file: &Path, offset: u64, why: &str) {
        self.chain = None;
        self.next_batch = None;
        if self.open_loss.is_none() {
            self.open_loss = Some(LostRange {
                file: file.to_path_buf(),
                offset,
                why: why.to_owned(),
                next_batch: u64::MAX,
                replicas: None,
            });
        }
    }

    /// Classifies all earlier damage as data loss, because a valid header follows it.
    fn confirm_losses(&mut self, next_batch: u64) {
        if let Some(suspect) = self.suspect.take() {
            self.replay_batch(suspect);
        }
        if let Some(loss) = self.open_loss.take() {
            self.losses.push(LostRange { next_batch, ..loss });
        }
    }

    fn replay_batch(&mut self, scanned: ScannedBatch) {
        for &(header, kind, location, valid) in &scanned.records {
            let start = (location.body_offset() - scanned.extent.offset) as usize;
            let body = &scanned.bytes[start..start + location.body_len as usize];
            let body = valid.then_some(body);
            let batch = scanned.header.number;
            self.replay.apply(&ScannedRecord { header, kind, location, batch, body });
        }
        if let Some(offset) = scanned.broken_at {
            self.losses.push(LostRange {
                file: scanned.file,
                offset,
                why: "the header of a record does not match its checksum".to_owned(),
                next_batch: scanned.header.number + 1,
                replicas: Some(scanned.header.replicas),
            });
        }
    }

    /// Scans one segment. Call in order.
    pub(crate) fn scan_segment(
        &mut self,
        data: &SegmentData,
        previous: Option<u64>,
    ) -> Result<(), Error> {
        let path = &data.segment.path;
        let number = data.segment.number;
        match &data.header {
            HeaderRead::Bad(why) => {
                self.bad_header = true;
                if !self.continues_chain(data, previous)? {
                    self.record_loss(path, 0, why);
                }
            }
            HeaderRead::Good(header) => {
                let end = previous.map(|previous| (previous, self.end));
                match end {
                    None => {}
                    Some((previous, _)) if previous + 1 != number => {
                        self.record_missing(previous + 1)
                    }
                    Some(end) if end == (header.durable_segment, header.durable_offset) => {}
                    Some((previous, end)) => {
                        let file = segment_path(&self.dir, previous);
                        self.record_loss(&file, end, "the segment ends before its durable end");
                    }
                }
                self.confirm_losses(header.first_batch);
                self.chain = Some(header.chain);
                self.next_batch = Some(header.first_batch);
            }
        }
        let mut offset = BLOCK;
        loop {
            if let Some((batch_header, header)) = data.batch_at(offset)? {
                offset = self.scan_batch(data, offset, batch_header, &header)?;
            } else if let Some(next) = data.next_batch(offset)? {
                self.record_loss(path, offset, "the header of a batch does not match its checksum");
                offset = next;
            } else {
                break;
            }
        }
        self.end = offset;
        Ok(())
    }

    /// Returns whether the first batch of a segment with a damaged header continues the chain, in
    /// which case nothing is lost.
    fn continues_chain(&self, data: &SegmentData, previous: Option<u64>) -> Result<bool, Error> {
        let Some((batch_header, _)) = data.batch_at(BLOCK)? else {
            return Ok(false);
        };
        Ok(match previous {
            // Earlier segments were freed.
            None => self.open_loss.is_none(),
            Some(previous) => {
                previous + 1 == data.segment.number
                    && self.chain == Some(batch_header.chain)
                    && self.next_batch == Some(batch_header.number)
            }
        })
    }

    /// Processes a batch with a valid header and returns the next batch's offset.
    fn scan_batch(
        &mut self,
        data: &SegmentData,
        offset: u64,
        batch_header: BatchHeader,
        header: &RecordHeader,
    ) -> Result<u64, Error> {
        let follows = self.chain.is_none_or(|chain| chain == batch_header.chain)
            && self.next_batch.is_none_or(|next| next == batch_header.number);
        if !follows {
            self.record_loss(&data.segment.path, offset, "a batch before this one is missing");
        }
        self.confirm_losses(batch_header.number);
        let extent =
            BatchExtent { segment: data.segment.number, offset, len: u64::from(batch_header.len) };
        let next = offset + align(extent.len);
        let scanned = self.scan_records(data, extent.clone(), &batch_header, header)?;
        self.next_batch = Some(batch_header.number + 1);
        if scanned.broken_at.is_none() && scanned.records.iter().all(|(.., valid)| *valid) {
            self.replay_batch(scanned);
            self.last_intact = Some(extent);
        } else {
            self.suspect = Some(scanned);
        }
        Ok(next)
    }

    /// Reads the records of a batch and advances the checksum chain.
    fn scan_records(
        &mut self,
        data: &SegmentData,
        extent: BatchExtent,
        batch_header: &BatchHeader,
        header: &RecordHeader,
    ) -> Result<ScannedBatch, Error> {
        let range = extent.offset as usize..(extent.offset + extent.len) as usize;
        let bytes = &data.bytes[range];
        let mut records = Vec::new();
        let mut chain = header.header_crc;
        let mut at = header.record_len();
        let mut broken_at = None;
        while records.len() < batch_header.records as usize {
            let origin =
                Origin { salt: data.salt(), segment: extent.segment, offset: extent.offset + at };
            let rest = bytes.get(at as usize..).unwrap_or_default();
            let decoded = decode_header(rest, origin, chain)
                .filter(|decoded| decoded.record_len() <= rest.len() as u64);
            let Some(decoded) = decoded else {
                broken_at = Some(origin.offset);
                break;
            };
            let kind = Kind::from_byte(decoded.kind).filter(|_| decoded.version == RECORD_VERSION);
            let Some(kind) = kind else {
                return Err(data.format_error(&decoded));
            };
            let body = &rest[HEADER_LEN..decoded.record_len() as usize];
            let location = Location::new(extent.segment, origin.offset, &decoded);
            records.push((decoded, kind, location, crc32fast::hash(body) == decoded.body_crc));
            chain = decoded.header_crc;
            at += decoded.record_len();
        }
        if broken_at.is_none() && at != extent.len {
            broken_at = Some(extent.offset + at);
        }
        self.chain = broken_at.is_none().then_some(chain);
        Ok(ScannedBatch {
            extent,
            header: batch_header.clone(),
            bytes: bytes.to_vec(),
            records,
            broken_at,
            file: data.segment.path.to_path_buf(),
        })
    }

    /// Ends the scan. A batch that is still suspect is torn, and the log ends before it.
    pub(crate) fn finish(&mut self) {
        if let Some(suspect) = self.suspect.take() {
            self.end = suspect.extent.offset;
            self.chain = Some(suspect.header.chain);
            self.next_batch = Some(suspect.header.number);
        }
        self.losses.extend(self.open_loss.take());
    }
}
