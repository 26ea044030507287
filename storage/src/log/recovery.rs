//! Recovers a log at open: reads it, truncates a torn tail, reports lost data, and marks the rest
//! as durable. `scan` validates the bytes.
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

use super::index::{Damage, Index};
use super::queue::{Change, LogShared, LogState, UsedSegment};
use super::record::{BLOCK, ReplicaId, align};
use super::replay::{LostRange, Replay};
use super::scan::{LogScanner, SegmentData};
use super::segment::{HeaderRead, Segment, SegmentHeader, segment_number, segment_path};
use super::spare::Spare;
use super::writer::{Writer, set_damaged};
use crate::error::Error;
use crate::exec::Exec;
use crate::failpoint::Failpoint;
use crate::fs::{Fs, OpenMode, check_space, create_dir_durable};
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
    let at_dir = |error| Error::io(dir, error);
    create_dir_durable(&*fs, dir).map_err(at_dir)?;
    Spare::release_for_startup(&*fs, dir).map_err(at_dir)?;
    let mut found = read(&*fs, dir, &options)?;
    let mut recovery = Recovery {
        replicas: found.index.replicas.keys().copied().collect(),
        destroyed: found.index.destroyed.keys().copied().collect(),
        recovering: found.damages.clone(),
        lossy: found.lossy,
        torn_bytes: found.tail.as_ref().map_or(0, |tail| tail.torn_bytes),
        last_batch: found.next_batch - 1,
    };
    recovery.replicas.retain(|id| found.damages.iter().all(|damage| damage.replica != *id));
    for damage in &found.damages {
        tracing::error!(
            replica = %damage.replica,
            file = %damage.file.display(),
            offset = damage.offset,
            why = damage.why,
            "a replica has lost acknowledged log data: rebuild it under a fresh id"
        );
    }
    let freed = std::mem::take(&mut found.freed);
    let mut writer = if found.segments.is_empty() {
        create((fs.clone(), exec.clone()), dir, options, found)?
    } else {
        sync_tail(&*fs, dir, &found)?;
        if recovery.torn_bytes > 0 {
            exec.sync_failpoint(Failpoint::TornTailCut, 0).map_err(at_dir)?;
        }
        resume((fs.clone(), exec.clone()), dir, options, found)
    };
    let marked = writer.write_marker()?;
    // Only after the marker: the second-to-last batch may still record an older log start.
    for &number in &freed {
        fs.remove_file(&segment_path(dir, number)).map_err(at_dir)?;
    }
    if !freed.is_empty() {
        fs.sync_dir(dir).map_err(at_dir)?;
        if !marked {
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
    match writer.next_segment(bytes) {
        Err(Error::Full { .. }) => Ok(()),
        rolled => rolled,
    }
}

fn read(fs: &dyn Fs, dir: &Path, options: &LogOptions) -> Result<RecoveredLog, Error> {
    let names = fs.read_dir(dir).map_err(|error| Error::io(dir, error))?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    // Used three times but read once, to keep startup fast.
    let newest = numbers.last().map(|&last| content(fs, dir, last, options)).transpose()?;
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
    let mut scan = LogScanner::new(&mut replay, dir);
    if numbers.first().is_some_and(|&first| first > log_start) {
        scan.missing(log_start);
    }
    let mut segments: Vec<UsedSegment> = Vec::new();
    let mut tail = None;
    for (at, &number) in numbers.iter().enumerate() {
        let content = match newest.take_if(|newest| newest.segment.number == number) {
            Some(newest) => newest,
            None => content(fs, dir, number, options)?,
        };
        scan.segment(&content, at.checked_sub(1).map(|before| numbers[before]))?;
        if at + 1 == numbers.len() {
            scan.finish();
            tail = Some(find_tail(&content, &scan)?);
        }
        segments.push(UsedSegment { segment: content.segment, used: scan.end });
    }
    let losses: Vec<LostRange> = std::mem::take(&mut scan.losses);
    let lossy = !losses.is_empty();
    let seal = scan.bad_header || lossy;
    let (next_batch, chain) = (scan.next_batch.unwrap_or(1), scan.chain.unwrap_or(0));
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

fn content(
    fs: &dyn Fs,
    dir: &Path,
    number: u64,
    options: &LogOptions,
) -> Result<SegmentData, Error> {
    let path = segment_path(dir, number);
    let opened = fs.open(&path, OpenMode::ReadWrite).and_then(|file| Ok((file.len()?, file)));
    let (capacity, file) = opened.map_err(|error| Error::io(&path, error))?;
    let mut content = SegmentData::read(Segment {
        number,
        salt: options.salt,
        path: path.into(),
        file,
        capacity,
    })?;
    if let HeaderRead::Good(header) = &content.header {
        content.segment.salt = header.salt;
    }
    Ok(content)
}

/// Returns the log start recorded in the newest readable batch.
fn find_log_start(
    fs: &dyn Fs,
    dir: &Path,
    numbers: &[u64],
    options: &LogOptions,
) -> Result<u64, Error> {
    for &number in numbers.iter().rev() {
        if let Some(log_start) = content(fs, dir, number, options)?.log_start()? {
            return Ok(log_start);
        }
    }
    Ok(1)
}

/// Finds the bytes to rewrite and to zero in the last segment.
fn find_tail(content: &SegmentData, scan: &LogScanner<'_>) -> Result<Tail, Error> {
    let end = scan.end;
    if let Some((offset, error)) = &content.unreadable
        && *offset >= end
    {
        // It may be an acknowledged batch: a read error must not be treated as a torn write.
        let source = io::Error::new(error.kind(), format!("reading at byte {offset}: {error}"));
        return Err(Error::io(&content.segment.path, source));
    }
    let mut rewrites = Vec::new();
    if matches!(content.header, HeaderRead::Good(_)) {
        rewrites.push((0, content.bytes[..BLOCK as usize].to_vec()));
    }
    let last = scan.last.as_ref().filter(|last| last.segment == content.segment.number);
    if let Some(last) = last {
        let range = last.offset as usize..(last.offset + last.len) as usize;
        rewrites.push((last.offset, content.bytes[range].to_vec()));
    }
    // Zero only non-empty blocks: most of the segment was never written.
    let mut torn_bytes = 0;
    for start in (end as usize..content.bytes.len()).step_by(BLOCK as usize) {
        let block = &content.bytes[start..content.bytes.len().min(start + BLOCK as usize)];
        if let Some(last) = block.iter().rposition(|&byte| byte != 0) {
            torn_bytes = (start + last + 1) as u64 - end;
            rewrites.push((start as u64, vec![0; block.len()]));
        }
    }
    Ok(Tail { rewrites, torn_bytes })
}

/// Makes the recovered data durable and erases the torn tail.
fn sync_tail(fs: &dyn Fs, dir: &Path, found: &RecoveredLog) -> Result<(), Error> {
    let last = &found.segments.last().expect("the caller has checked for a segment").segment;
    let tail = found.tail.as_ref().expect("a last segment has a tail");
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
    found: RecoveredLog,
) -> Result<Writer, Error> {
    let header = SegmentHeader {
        number: found.log_start,
        salt: options.salt,
        first_batch: found.next_batch,
        chain: found.chain,
        durable_segment: 0,
        durable_offset: 0,
    };
    let capacity = align(options.segment_bytes);
    let segment = Segment::create(&*env.0, dir, header, capacity)
        .map_err(|error| Error::io(&segment_path(dir, header.number), error))?;
    let filled = UsedSegment { segment, used: BLOCK };
    Ok(resume(env, dir, options, RecoveredLog { segments: vec![filled], ..found }))
}

/// Creates a writer at the end of the recovered log and queues its first batch.
fn resume((fs, exec): WriterEnv, dir: &Path, options: LogOptions, found: RecoveredLog) -> Writer {
    let RecoveredLog { segments, index, damages, seal, log_start, next_batch, chain, .. } = found;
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
            let known = state.index.replicas.get(&damage.replica);
            if known.is_some_and(|replica| replica.damage.is_none()) {
                set_damaged(&mut state, damage);
            }
        }
        let ticket = state.next_ticket();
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
        zeroed: 0,
        torn_to: 0,
        unsynced: None,
        exec: Arc::downgrade(&exec),
    }
}
