//! Defines the contract of a storage engine. Keys and values are opaque to it.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage_env::fs::Fs;

use crate::error::Error;
use crate::state::batch::{Batch, ResultOp};
use crate::state::filter::{Filter, FilterState};
use crate::state::read_speed::ReadSpeed;
use crate::state::row_cache::RowCache;
use crate::state::write_attempt::WriteAttempt;

/// One replica's ordered key-value store, with one writer at a time and any number of readers.
///
/// Invariants:
/// - a batch is atomic, in memory and on disk;
/// - the durable state is a prefix of the batches in write order;
/// - dropping the last handle flushes nothing.
pub trait Engine: Send + Sync + 'static {
    /// Returns the latest value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns the first entry at or after `from` that starts with the data prefix `prefix`
    /// ([`crate::state::key::data_prefix`]). Does one seek; a missing key rarely costs a disk read.
    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error>;

    /// Runs [`Engine::first`] as a cached read. Returns `None` if that needs file I/O or is
    /// unsupported.
    fn first_cached(
        &self,
        _from: &[u8],
        _prefix: &[u8],
    ) -> Result<Option<Option<(Bytes, Bytes)>>, Error> {
        Ok(None)
    }

    /// Runs [`View::seek`] on the latest data keys as a cached read: the cursor fails where it would
    /// need file I/O. Returns `None` if that is unsupported.
    fn seek_cached(&self, _range: Range<Vec<u8>>, _reverse: bool) -> Option<Box<dyn Cursor + '_>> {
        None
    }

    /// Returns the score that the store's lookups update. By default they never count as slow.
    fn read_speed(&self) -> Arc<ReadSpeed> {
        Arc::default()
    }

    /// Returns a view that later writes do not change. It delays space reclamation, so keep it for
    /// one page only.
    fn view(&self) -> Result<Box<dyn View>, Error>;

    /// Returns a view of data keys and change records only, for frequent reads: an open
    /// [`Engine::view`] may force the writer to copy records. Other records support only point
    /// reads, which return their latest value.
    fn data_view(&self) -> Result<Box<dyn View>, Error> {
        self.view()
    }

    /// Writes atomically; readable when it returns, durable after the next [`Engine::flush`].
    fn write(&self, batch: Batch) -> Result<(), Error>;

    /// Runs [`Engine::write`] unless it would block. Calls `accepted` once the batch can no longer
    /// be refused, before any of it is readable.
    fn try_write(
        &self,
        batch: Batch,
        _accepted: &mut dyn FnMut(&Batch),
    ) -> Result<WriteAttempt, Error> {
        Ok(WriteAttempt::WouldBlock(batch))
    }

    /// Shows a simulated store a result operation that an unfinished batch is about to coalesce. A
    /// result that the same batch removes again never reaches [`Engine::write`].
    fn observe_coalesced(&self, _op: &ResultOp) {}

    /// Makes all earlier writes durable. [`Error::Full`] changes nothing; after any other error the
    /// store is unusable.
    fn flush(&self) -> Result<(), Error>;

    /// Fails with [`Error::Full`] if the disk has no space for an upcoming write of this size.
    fn check_space_for(&self, _bytes: u64) -> Result<(), Error> {
        Ok(())
    }

    /// Creates a checkpoint of all earlier writes in [`Engines::fs`], which [`Engines::open`] can
    /// open. Durable when it returns. `dir` must not exist; its parent must.
    fn checkpoint(&self, dir: &Path) -> Result<(), Error>;

    /// Flushes, then runs `range` (everything if `None`) through the current compaction filter. No
    /// out-of-range key is left there when it returns. Only a full compaction reliably detects
    /// files that RocksDB skipped. Writes and other compactions run concurrently. Fails with
    /// [`Error::Full`] if the live entries of a file do not fit on the disk once more, after it has
    /// freed what it can.
    fn compact(&self, range: Option<Range<Vec<u8>>>) -> Result<(), Error>;

    /// Returns the files on a real disk that may hold data keys. Other stores have none.
    fn data_files(&self) -> Result<Vec<DataFile>, Error> {
        Ok(Vec::new())
    }

    /// Returns the names of the store's tables, from the one that compactions are likely to replace
    /// last to the one that they will replace first.
    fn tables_by_stability(&self) -> Result<Vec<String>, Error> {
        Ok(Vec::new())
    }

    /// Flushes, and returns the highest number of a file that may not have been through the current
    /// compaction filter. Once no such file is among [`Engine::data_files`], the store has no
    /// out-of-range key, unless the filter was paused meanwhile.
    fn begin_rewrites(&self) -> Result<u64, Error> {
        Err(Error::invalid("the store has no files to rewrite"))
    }

    /// Replaces a file by the entries that the compaction filter keeps, unless a compaction has
    /// replaced it already. It needs space only for those, and fails like [`Engine::compact`].
    fn rewrite_file(&self, _number: u64) -> Result<(), Error> {
        Err(Error::invalid("the store has no files to rewrite"))
    }

    /// Returns ranges with enough garbage to justify an [`Engine::compact`] of a few seconds each.
    /// Samples about 1% of the store.
    fn garbage(&self) -> Result<Vec<Range<Vec<u8>>>, Error> {
        Ok(Vec::new())
    }

    /// Returns whether [`Engine::garbage`] would find a range if the filter had this `state`, which
    /// need not be flushed.
    fn has_garbage_at(&self, _state: FilterState) -> Result<bool, Error> {
        Ok(false)
    }

    /// Removes from a first part of `range` every entry that the current compaction filter may
    /// drop. Returns the start of the rest, if there is any. `range` must not start or end between
    /// two versions of a key. Takes a few seconds, and fails like [`Engine::compact`].
    fn sweep(&self, _range: Range<Vec<u8>>, _mode: SweepMode) -> Result<Option<Vec<u8>>, Error> {
        self.compact(None).map(|()| None)
    }

    /// Writes the store's list of files anew, so that it no longer names the first and last keys of
    /// deleted files. Flushes, and fails like [`Engine::compact`].
    fn rewrite_manifest(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Deletes the files that hold only change records which the current compaction filter may
    /// drop. Open views lose those records too. Rewrites nothing.
    fn delete_old_change_files(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Cancels a running [`Engine::compact`] and fails later ones with [`Error::Stopped`], so that
    /// closing need not wait for a rewrite of the store. Blocks briefly.
    fn cancel_compactions(&self);

    /// Returns the key ranges of the store's files, if it has any. They may overlap and exclude
    /// unflushed data.
    fn file_ranges(&self) -> Result<Vec<FileRange>, Error> {
        Ok(Vec::new())
    }

    /// Estimates the store's size on disk and in memory.
    fn approximate_bytes(&self) -> u64;

    /// Estimates the size of a range of data keys on disk and in memory. May read files.
    fn approximate_bytes_in(&self, range: Range<Vec<u8>>) -> Result<u64, Error> {
        let view = self.data_view()?;
        let mut cursor = view.seek(range, false)?;
        let mut bytes = 0;
        while let Some((key, value)) = cursor.entry()? {
            bytes += (key.len() + value.len()) as u64;
            cursor.advance();
        }
        Ok(bytes)
    }

    /// Estimates the bytes that a crash would lose. Returns 0 only if everything is durable.
    fn unflushed_bytes(&self) -> u64;

    /// Checks that the store is usable. Background errors surface only here or at the next write or
    /// flush, so poll idle stores. Returns [`Error::Corruption`] once any read has hit damage,
    /// although other reads may still succeed.
    fn health(&self) -> Result<(), Error>;

    /// Returns the error that [`Engine::health`] would, but never waits for the file system.
    fn known_failure(&self) -> Result<(), Error> {
        self.health()
    }

    /// Verifies the checksums of all files; a mismatch is [`Error::Corruption`]. Blocks until done.
    fn verify(&self) -> Result<(), Error> {
        self.health()
    }

    /// Verifies the files of a checkpoint of this store. Damage may remain only there, because a
    /// compaction can replace a damaged file from cached blocks.
    fn verify_checkpoint(&self, dir: &Path) -> Result<(), Error>;

    /// Does the part of [`Engine::verify_checkpoint`] that concerns one file. The default suits a
    /// checkpoint that has no other.
    fn verify_checkpoint_file(&self, dir: &Path, _name: &str) -> Result<(), Error> {
        self.verify_checkpoint(dir)
    }

    /// Returns the compaction filter.
    fn filter(&self) -> &Arc<Filter>;

    /// Returns a marker that stops upgrading once the store is closed: all handles and views are
    /// dropped and background work has ended. Only then may its directory be replaced.
    fn open_marker(&self) -> Weak<()>;
}

/// The files that an [`Engine::sweep`] rewrites.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum SweepMode {
    /// Those in which a read finds garbage. Enough to free space.
    Visible,
    /// Also those that may hold entries that no read finds, such as the first copy of a version
    /// that a merge ingested twice. A store without writes since its last such sweep has none.
    Thorough,
    /// The same files, but the sweep fails with [`Error::Full`] before a compaction that could take
    /// the disk into the node's reserve.
    ThoroughSparingReserve,
}

/// Key range and size of one file of a store.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct FileRange {
    /// First physical key.
    pub first: Bytes,
    /// Last physical key.
    pub last: Bytes,
    /// Size in bytes.
    pub bytes: u64,
}

/// A file with data keys. Checkpoints and the halves of a split share files as hard links.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct DataFile {
    /// Its number in the store. Later files have higher ones.
    pub number: u64,
    /// Size in bytes.
    pub bytes: u64,
    /// Its identity on the disk, which all its links share.
    pub inode: u64,
    /// Number of its links. Its space becomes free with the last one.
    pub links: u64,
}

/// A consistent view of a store.
pub trait View: Send {
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// See [`Engine::first`].
    fn first(&self, from: &[u8], prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error>;

    /// Returns a cursor over `range` that starts at its first entry (in reverse: its last).
    fn seek(&self, range: Range<Vec<u8>>, reverse: bool) -> Result<Box<dyn Cursor + '_>, Error>;
}

/// The key and the value of an entry.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// A position in a view.
pub trait Cursor {
    /// Returns the current entry; `None` at the end of the range.
    fn entry(&mut self) -> Result<Option<Entry<'_>>, Error>;

    /// Moves past the entry that [`Cursor::entry`] returned, in the cursor's direction.
    fn advance(&mut self);

    /// Seeks, forward or back, to the first entry at or after `key` (in reverse: the last at or
    /// before it) within the range.
    fn seek_to(&mut self, key: &[u8]) -> Result<(), Error>;

    /// Returns a copy of the current entry and advances.
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        let entry = self.entry()?;
        let copy =
            entry.map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if copy.is_some() {
            self.advance();
        }
        Ok(copy)
    }
}

/// Options for opening a store.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct OpenState {
    /// Whether to create a missing store. If false, a missing store is [`Error::Io`] with
    /// `NotFound`: a lost store must never come up empty.
    pub create: bool,
}

/// Factory for a node's stores, which share one memory budget.
pub trait Engines: Send + Sync + 'static {
    /// Opens the store in `dir`. One handle at a time for a directory.
    fn open(&self, dir: &Path, options: OpenState) -> Result<Arc<dyn Engine>, Error>;

    /// Opens the result of an [`Engine::checkpoint`] for reading. The view changes no file, applies
    /// no compaction filter and uses none of the stores' caches. Keep it as long as needed.
    fn open_checkpoint(&self, dir: &Path) -> Result<Box<dyn View>, Error>;

    /// Removes a closed store and its directory, if it exists.
    fn destroy(&self, dir: &Path) -> Result<(), Error>;

    /// Returns the row cache shared by all stores, which point reads check first.
    fn rows(&self) -> &Arc<RowCache>;

    /// Returns the shared memory usage of all stores.
    fn memory(&self) -> EngineMemory {
        EngineMemory::default()
    }

    /// Returns how long the writes to all stores have waited.
    fn write_waits(&self) -> WriteWaits {
        WriteWaits::default()
    }

    /// Returns the file system that holds checkpoint directories.
    fn fs(&self) -> Arc<dyn Fs>;
}

/// Total time for which writes have waited, by cause.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct WriteWaits {
    /// Sleeping because compactions were behind.
    pub throttle: Duration,
    /// Starting a flush, and waiting for it if flushes were behind.
    pub flush: Duration,
}

/// Memory that all stores of a factory use together, in bytes. Zero where nothing is shared.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct EngineMemory {
    /// Cached blocks, indexes and filters, plus the charge for write buffers.
    pub cache_bytes: u64,
    /// Write buffers, which `cache_bytes` includes, and deferred records (at most 1 MiB per store),
    /// which it does not.
    pub write_buffer_bytes: u64,
    /// Row cache (see [`Engines::rows`]).
    pub row_bytes: u64,
}

/// Returns the error for a missing store that must not be created.
pub(crate) fn missing_error(dir: &Path) -> Error {
    let why = "the state store is missing and must not be created";
    Error::io(dir, std::io::Error::new(std::io::ErrorKind::NotFound, why))
}

/// Returns the error for a checkpoint directory that already exists.
pub(crate) fn exists_error(dir: &Path) -> Error {
    Error::invalid(format!("{}: already exists; a checkpoint needs a new directory", dir.display()))
}
