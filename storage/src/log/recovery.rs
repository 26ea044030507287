//! Recovers a log at open: reads it, truncates a torn tail, reports lost data, and marks the rest
//! as durable. `scan` validates the bytes.
//!
//! Truncating at the first bad checksum would be simple, but could drop acknowledged entries
//! unnoticed. The writer begins a batch only once the previous one is durable, so what follows the
//! damage tells the cases apart:
//!
//! ```text
//! batch 7  batch 8  batch 9
//! intact   damaged  absent   8 counts as a torn tail, and is zeroed.
//! intact   damaged  intact   8 was durable. The replicas that lost data in it are reported.
//! intact   intact   absent   8 is kept, but nothing proves that it is durable.
//! ```
//!
//! In the last case, let batch 8 hold a vote for A in term 5. If the node confirmed that vote and
//! then lost power, it could start without the batch, and vote for B in term 5.
//!
//! Data that recovery reads may exist only in the page cache, if the process was killed before its
//! last sync or that sync failed. It must be durable before the node acts on it: a vote that is
//! seen and then lost could be granted twice. Recovery therefore rewrites the last batch byte for
//! byte (a sync alone skips pages that the kernel considers clean), zeroes torn bytes after it,
//! syncs, and writes a marker batch before `open` returns. On a full disk the marker stays queued
//! and the log opens without it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use coracle_storage_env::exec::Exec;
use coracle_storage_env::failpoint::Failpoint;
use coracle_storage_env::fs::{Fs, OpenMode, check_space, create_dir_durable};

use super::index::{Damage, Index};
use super::queue::{Change, LogShared, LogState, UsedSegment};
use super::record::{BLOCK, ReplicaId, align};
use super::replay::{LostRange, Replay};
use super::scan::{LogScanner, SegmentData};
use super::segment::{HeaderRead, Segment, SegmentHeader, segment_number, segment_path};
use super::spare::Spare;
use super::writer::{Writer, set_damaged};
use crate::error::Error;
use crate::options::LogOptions;

/// Result of log recovery.
#[derive(Clone, Eq, PartialEq, Debug, Default)]
pub struct Recovery {
    /// Intact replicas.
    pub replicas: Vec<ReplicaId>,
    /// Replicas that lost acknowledged data, now or at an earlier start. Rebuild them from their
    /// groups under fresh ids and destroy them here. A replica that lost all its records is in no
    /// list; compare with the state directories to find it.
    pub recovering: Vec<Damage>,
    /// Whether any part of the log was unreadable, even if no known replica is affected.
    pub lossy: bool,
    /// The replicas that were destroyed and not yet forgotten.
    pub destroyed: Vec<ReplicaId>,
    /// Size of the torn tail that was truncated after the last durable batch.
    pub torn_bytes: u64,
    /// The number of the last batch: see [`Log::durable_batch`](super::Log::durable_batch).
    pub last_batch: u64,
}

/// Result of the read phase of recovery.
struct RecoveredLog {
    segments: Vec<UsedSegment>,
    index: Index,
    damages: Vec<Damage>,
    /// Damage was found, so the last segment must not be appended to.
    seal: bool,
    lossy: bool,
    log_start: u64,
    next_batch: u64,
    chain: u32,
    /// Bytes to rewrite in the last segment, with their offsets.
    tail: Option<Tail>,
    /// Segments before the log start that a crash kept from being removed.
    freed: Vec<u64>,
}

struct Tail {
    rewrites: Vec<(u64, Vec<u8>)>,
    torn_bytes: u64,
}

/// Opens or creates the log in `dir`, and returns its writer.
pub(crate) fn open(
    fs: Arc<dyn Fs>,
    exec: &Arc<dyn Exec>,
    dir: &Path,
    options: LogOptions,
) -> Result<(Writer, Recovery), Error> {
    let dir_error = |error| Error::io(dir, error);
    create_dir_durable(&*fs, dir).map_err(dir_error)?;
    Spare::release_for_startup(&*fs, dir).map_err(dir_error)?;
    let mut recovered = read_log(&*fs, dir, &options)?;
    let mut recovery = Recovery {
        replicas: recovered.index.replicas.keys().copied().collect(),
        destroyed: recovered.index.destroyed.keys().copied().collect(),
        recovering: recovered.damages.clone(),
        lossy: recovered.lossy,
        torn_bytes: recovered.tail.as_ref().map_or(0, |tail| tail.torn_bytes),
        last_batch: recovered.next_batch - 1,
    };
    recovery.replicas.retain(|id| recovered.damages.iter().all(|damage| damage.replica != *id));
    for damage in &recovered.damages {
        tracing::error!(
            replica = %damage.replica,
            file = %damage.file.display(),
            offset = damage.offset,
            why = damage.why,
            "a replica has lost acknowledged log data: rebuild it under a fresh id"
        );
    }
    let mut freed = std::mem::take(&mut recovered.freed);
    let mut writer = if recovered.segments.is_empty() {
        create((fs.clone(), exec.clone()), dir, options, recovered)?
    } else {
        sync_tail(&*fs, dir, &recovered)?;
        if recovery.torn_bytes > 0 {
            exec.sync_failpoint(Failpoint::TornTailCut, 0).map_err(dir_error)?;
        }
        resume((fs.clone(), exec.clone()), dir, options, recovered)
    };
    let wrote_marker = writer.write_marker()?;
    if !wrote_marker && recovery.torn_bytes > 0 {
        // The erased batch may have been the only one to record this log start. The log cleaner
        // removes the segments once the marker is durable.
        for number in std::mem::take(&mut freed) {
            let segment = open_segment(&*fs, dir, number, &writer.shared.options)?;
            let used = UsedSegment { used: segment.capacity, segment };
            writer.shared.state.lock().segments.insert(number, used);
        }
    }
    // The marker or an intact batch records the log start durably by now.
    for &number in &freed {
        fs.remove_file(&segment_path(dir, number)).map_err(dir_error)?;
    }
    if !freed.is_empty() {
        fs.sync_dir(dir).map_err(dir_error)?;
        if !wrote_marker {
            writer.write_marker()?;
        }
    }
    roll_if_exhausted(&mut writer)?;
    Ok((writer, recovery))
}

/// Starts a short segment if the last one would refuse a new leader's first entries.
///
/// A restart on a full disk releases the spare segment, however little of the last one is left, and
/// no group serves reads until those entries commit. The log takes back a quarter of a segment if
/// half of one stays free for the stores.
fn roll_if_exhausted(writer: &mut Writer) -> Result<(), Error> {
    let shared = writer.shared.clone();
    let bytes = shared.options.segment_bytes / 4;
    // Votes are written before those entries, so leave them a margin.
    let is_near_limit = writer.offset + bytes / 4 > writer.active.capacity / 4 * 3;
    let is_exhausted = {
        let state = shared.state.lock();
        state.full && (is_near_limit || state.waits_for_space)
    };
    if !is_exhausted || check_space(&*shared.fs, &shared.dir, bytes, 2 * bytes).is_err() {
        return Ok(());
    }
    match writer.roll_segment(bytes) {
        Err(Error::Full { .. }) => Ok(()),
        rolled => rolled,
    }
}

fn read_log(fs: &dyn Fs, dir: &Path, options: &LogOptions) -> Result<RecoveredLog, Error> {
    let names = fs.read_dir(dir).map_err(|error| Error::io(dir, error))?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    // Used three times but read once, to keep startup fast.
    let newest = numbers.last().map(|&last| read_segment(fs, dir, last, options)).transpose()?;
    let mut newest = newest.filter(|newest| !newest.is_torn_creation());
    if newest.is_none()
        && let Some(last) = numbers.pop()
    {
        // It never held a batch, so nothing in it was acknowledged.
        let path = segment_path(dir, last);
        fs.remove_file(&path).map_err(|error| Error::io(&path, error))?;
    }
    let log_start = match newest.as_ref().map(SegmentData::log_start).transpose()?.flatten() {
        Some(log_start) => log_start,
        None => find_log_start(fs, dir, &numbers, options)?,
    };
    let freed: Vec<u64> = numbers.extract_if(.., |number| *number < log_start).collect();

    let mut replay = Replay::default();
    let mut scanner = LogScanner::new(&mut replay, dir);
    if numbers.first().is_some_and(|&first| first > log_start) {
        scanner.record_missing(log_start);
    }
    let mut segments: Vec<UsedSegment> = Vec::new();
    let mut tail = None;
    for (at, &number) in numbers.iter().enumerate() {
        let data = match newest.take_if(|newest| newest.segment.number == number) {
            Some(newest) => newest,
            None => read_segment(fs, dir, number, options)?,
        };
        scanner.scan_segment(&data, at.checked_sub(1).map(|before| numbers[before]))?;
        if at + 1 == numbers.len() {
            scanner.finish();
            tail = Some(find_tail(&data, &scanner)?);
        }
        segments.push(UsedSegment { segment: data.segment, used: scanner.end });
    }
    let losses: Vec<LostRange> = std::mem::take(&mut scanner.losses);
    let lossy = !losses.is_empty();
    let seal = scanner.bad_header || lossy;
    let (next_batch, chain) = (scanner.next_batch.unwrap_or(1), scanner.chain.unwrap_or(0));
    let (index, damages) = replay.finish(dir, &losses, options.cache_bytes);
    Ok(RecoveredLog {
        segments,
        index,
        damages,
        seal,
        lossy,
        log_start,
        next_batch,
        chain,
        tail,
        freed,
    })
}

/// Opens a segment with the configured salt, without reading it.
fn open_segment(
    fs: &dyn Fs,
    dir: &Path,
    number: u64,
    options: &LogOptions,
) -> Result<Segment, Error> {
    let path = segment_path(dir, number);
    let opened = fs.open(&path, OpenMode::ReadWrite).and_then(|file| Ok((file.len()?, file)));
    let (capacity, file) = opened.map_err(|error| Error::io(&path, error))?;
    Ok(Segment { number, salt: options.salt, path: path.into(), file, capacity })
}

fn read_segment(
    fs: &dyn Fs,
    dir: &Path,
    number: u64,
    options: &LogOptions,
) -> Result<SegmentData, Error> {
    let mut data = SegmentData::read(open_segment(fs, dir, number, options)?)?;
    if let HeaderRead::Good(header) = &data.header {
        data.segment.salt = header.salt;
    }
    Ok(data)
}

/// Returns the log start recorded in the newest readable batch.
fn find_log_start(
    fs: &dyn Fs,
    dir: &Path,
    numbers: &[u64],
    options: &LogOptions,
) -> Result<u64, Error> {
    for &number in numbers.iter().rev() {
        if let Some(log_start) = read_segment(fs, dir, number, options)?.log_start()? {
            return Ok(log_start);
        }
    }
    Ok(1)
}

/// Finds the bytes to rewrite and to zero in the last segment.
fn find_tail(data: &SegmentData, scanner: &LogScanner<'_>) -> Result<Tail, Error> {
    let end = scanner.end;
    if let Some((offset, error)) = &data.unreadable
        && *offset >= end
    {
        // It may be an acknowledged batch: a read error must not be treated as a torn write.
        let source = io::Error::new(error.kind(), format!("reading at byte {offset}: {error}"));
        return Err(Error::io(&data.segment.path, source));
    }
    let mut rewrites = Vec::new();
    if matches!(data.header, HeaderRead::Good(_)) {
        rewrites.push((0, data.bytes[..BLOCK as usize].to_vec()));
    }
    let last = scanner.last_intact.as_ref().filter(|last| last.segment == data.segment.number);
    if let Some(last) = last {
        let range = last.offset as usize..(last.offset + last.len) as usize;
        rewrites.push((last.offset, data.bytes[range].to_vec()));
    }
    // Zero only non-empty blocks: most of the segment was never written.
    let mut torn_bytes = 0;
    for start in (end as usize..data.bytes.len()).step_by(BLOCK as usize) {
        let block = &data.bytes[start..data.bytes.len().min(start + BLOCK as usize)];
        if let Some(last) = block.iter().rposition(|&byte| byte != 0) {
            torn_bytes = (start + last + 1) as u64 - end;
            rewrites.push((start as u64, vec![0; block.len()]));
        }
    }
    Ok(Tail { rewrites, torn_bytes })
}

/// Makes the recovered data durable and erases the torn tail.
fn sync_tail(fs: &dyn Fs, dir: &Path, recovered: &RecoveredLog) -> Result<(), Error> {
    let last = &recovered.segments.last().expect("the caller has checked for a segment").segment;
    let tail = recovered.tail.as_ref().expect("a last segment has a tail");
    let rewrite = || {
        for (offset, bytes) in &tail.rewrites {
            last.file.write_at(bytes, *offset)?;
        }
        last.file.sync()?;
        fs.sync_dir(dir)
    };
    rewrite().map_err(|error| Error::io(&last.path, error))
}

/// The env that a writer uses.
type WriterEnv = (Arc<dyn Fs>, Arc<dyn Exec>);

fn create(
    env: WriterEnv,
    dir: &Path,
    options: LogOptions,
    recovered: RecoveredLog,
) -> Result<Writer, Error> {
    let header = SegmentHeader {
        number: recovered.log_start,
        salt: options.salt,
        first_batch: recovered.next_batch,
        chain: recovered.chain,
        durable_segment: 0,
        durable_offset: 0,
    };
    let capacity = align(options.segment_bytes);
    let segment = Segment::create(&*env.0, dir, header, capacity)
        .map_err(|error| Error::io(&segment_path(dir, header.number), error))?;
    let first = UsedSegment { segment, used: BLOCK };
    Ok(resume(env, dir, options, RecoveredLog { segments: vec![first], ..recovered }))
}

/// Creates a writer at the end of the recovered log and queues its first batch.
fn resume(
    (fs, exec): WriterEnv,
    dir: &Path,
    options: LogOptions,
    recovered: RecoveredLog,
) -> Writer {
    let RecoveredLog { segments, index, damages, seal, log_start, next_batch, chain, .. } =
        recovered;
    let last = segments.last().expect("there is a segment by now");
    let (active, offset) = (last.segment.clone(), last.used);
    let state = LogState::new(index, segments, log_start);
    let dir = dir.to_path_buf();
    let durable_batch = AtomicU64::new(next_batch - 1);
    let state = parking_lot::Mutex::new(state);
    let shared = Arc::new(LogShared { fs, dir, options, state, durable_batch });
    {
        let mut state = shared.state.lock();
        for damage in damages {
            let log = state.index.replicas.get(&damage.replica);
            if log.is_some_and(|replica| replica.damage.is_none()) {
                set_damaged(&mut state, damage);
            }
        }
        let ticket = state.next_seq();
        state.push_internal(ReplicaId(0), Change::Probe, ticket);
    }
    Writer {
        shared,
        active,
        sealed: seal,
        spare: None,
        offset,
        next_batch,
        chain,
        last_empty: None,
        zeroed_end: 0,
        mean_batch_bytes: 0,
        torn_end: 0,
        unsynced: None,
        closer: Default::default(),
        exec: Arc::downgrade(&exec),
    }
}
