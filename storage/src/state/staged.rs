//! Collects a snapshot's files one by one in `<store>.staged`, where they outlast a transfer and a
//! restart.
//!
//! A file is stored as `<name>.<length>.<hash>`, and is reused only if all three match. Its name
//! alone proves nothing: every store numbers its files from the same start. It gets that stored
//! name only once it is synced and was read back, and is read again after a restart. A file that is
//! incomplete begins anew, because encryption writes no offset twice.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{self, File, Fs, OpenMode};
use xxhash_rust::xxh3::Xxh3;

use crate::error::Error;
use crate::state::checkpoint::{self, CHUNK_BYTES};

/// One file of a snapshot.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct ListedFile {
    /// The name in the checkpoint.
    pub name: String,
    /// Length in bytes.
    pub bytes: u64,
    /// Result of [`ListedFile::read_hash`]; `None` while the sender has not read the file.
    pub hash: Option<u128>,
}

impl ListedFile {
    /// Lists a directory by name, without reading a file.
    pub fn all_in(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<ListedFile>> {
        let list = |name: String| {
            let bytes = fs.open(&dir.join(&name), OpenMode::Read)?.len()?;
            Ok(ListedFile { name, bytes, hash: None })
        };
        fs.read_dir(dir)?.into_iter().map(list).collect()
    }

    /// Returns the total length of some files.
    pub fn total_bytes<'a>(files: impl IntoIterator<Item = &'a ListedFile>) -> u64 {
        files.into_iter().fold(0, |sum, file| sum.saturating_add(file.bytes))
    }

    /// Returns the XXH3-128 of a file's content.
    pub fn read_hash(fs: &dyn Fs, path: &Path) -> io::Result<u128> {
        let file = fs.open(path, OpenMode::Read)?;
        let (bytes, mut hasher) = (file.len()?, Xxh3::new());
        let mut buffer = vec![0; bytes.min(CHUNK_BYTES) as usize];
        for offset in (0..bytes).step_by(CHUNK_BYTES as usize) {
            let chunk = &mut buffer[..(bytes - offset).min(CHUNK_BYTES) as usize];
            fs::read_exact_at(&*file, chunk, offset)?;
            hasher.update(chunk);
        }
        Ok(hasher.digest128())
    }

    fn stored_name(&self) -> Option<String> {
        self.hash.map(|hash| format!("{}.{}.{hash:032x}", self.name, self.bytes))
    }

    fn from_stored_name(stored: &str) -> Option<ListedFile> {
        let mut parts = stored.rsplitn(3, '.');
        let hash = Some(u128::from_str_radix(parts.next()?, 16).ok()?);
        let bytes = parts.next()?.parse().ok()?;
        Some(ListedFile { name: parts.next()?.to_owned(), bytes, hash })
    }
}

/// The files that have arrived for one store. Every method may block.
pub struct StagedFiles {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The files of the current transfer, ordered by name.
    wanted: Vec<ListedFile>,
    /// The stored name of each complete file, by its name in the checkpoint.
    found: BTreeMap<String, String>,
    /// The stored names whose content this process has checked.
    verified: BTreeSet<String>,
    partial: Option<PartialFile>,
    is_closed: bool,
}

/// The one file whose chunks are arriving.
struct PartialFile {
    /// Its place in [`StagedFiles::wanted`].
    number: usize,
    path: PathBuf,
    file: Arc<dyn File>,
    chunks: BTreeSet<u32>,
}

impl StagedFiles {
    /// Creates the handle for the live store `store`, without touching the disk.
    pub fn new(fs: Arc<dyn Fs>, store: &Path) -> StagedFiles {
        StagedFiles {
            fs,
            dir: checkpoint::staged_dir(store),
            wanted: Vec::new(),
            found: BTreeMap::new(),
            verified: BTreeSet::new(),
            partial: None,
            is_closed: false,
        }
    }

    /// Returns the space of the files staged for `store`. The next transfer reuses or frees it.
    pub fn bytes(fs: &dyn Fs, store: &Path) -> u64 {
        let names = fs.read_dir(&checkpoint::staged_dir(store)).unwrap_or_default();
        let files = names.iter().filter_map(|stored| ListedFile::from_stored_name(stored));
        files.fold(0, |sum, file| sum.saturating_add(file.bytes))
    }

    /// Begins a transfer of `files`, and removes the staged files that cannot be among them.
    /// Returns for each whether it is complete. The others need [`StagedFiles::complete`].
    pub fn list(&mut self, files: Vec<ListedFile>) -> Result<Vec<bool>, Error> {
        if self.is_closed {
            return Err(Error::Stopped { why: "the store was closed".to_owned() });
        }
        let is_ordered = files.is_sorted_by(|one, next| one.name < next.name);
        if !is_ordered || !files.iter().all(|file| checkpoint::is_plain_name(&file.name)) {
            return Err(Error::invalid("a snapshot's file names are invalid or out of order"));
        }
        (self.wanted, self.partial) = (files, None);
        self.remove_unwanted().map_err(|error| Error::io(&self.dir, error))?;
        Ok(self.wanted.iter().map(|file| self.verified_name(file).is_some()).collect())
    }

    fn remove_unwanted(&mut self) -> io::Result<()> {
        let verified = std::mem::take(&mut self.verified);
        self.found.clear();
        fs::create_dir_durable(&*self.fs, &self.dir)?;
        for stored in self.fs.read_dir(&self.dir)? {
            let may_serve = |found: &ListedFile| {
                let at = self.wanted.binary_search_by(|file| file.name.cmp(&found.name));
                at.map(|at| &self.wanted[at]).is_ok_and(|file| {
                    file.bytes == found.bytes && (file.hash.is_none() || file.hash == found.hash)
                }) && !self.found.contains_key(&found.name)
            };
            match ListedFile::from_stored_name(&stored).filter(may_serve) {
                Some(found) => {
                    self.verified.extend(verified.get(&stored).cloned());
                    self.found.insert(found.name, stored);
                }
                None => self.fs.remove_file(&self.dir.join(stored))?,
            }
        }
        Ok(())
    }

    fn verified_name(&self, file: &ListedFile) -> Option<String> {
        file.stored_name().filter(|stored| self.verified.contains(stored))
    }

    /// Returns whether the file `number` of the list is complete, durable and has this hash. If
    /// not, it awaits that file's chunks, and then this call again. Chunks that do not yield the
    /// hash are discarded with [`Error::Corruption`].
    pub fn complete(&mut self, number: usize, hash: u128) -> Result<bool, Error> {
        let file = self.wanted.get_mut(number).ok_or_else(|| Error::invalid("no such file"))?;
        file.hash = Some(hash);
        let file = file.clone();
        let stored = file.stored_name().expect("it has a hash");
        if self.verified.contains(&stored) {
            return Ok(true);
        }
        let path = self.dir.join(&stored);
        let failed = |error| Error::io(&path, error);
        match self.partial.take_if(|partial| partial.number == number) {
            Some(partial) if (partial.chunks.len() as u64) < file.bytes.div_ceil(CHUNK_BYTES) => {
                self.partial = Some(partial);
                return Ok(false);
            }
            Some(partial) => {
                partial.file.sync().map_err(failed)?;
                if ListedFile::read_hash(&*self.fs, &partial.path).map_err(failed)? != hash {
                    self.fs.remove_file(&partial.path).map_err(failed)?;
                    return Err(Error::corruption(&path, 0, "a received file has the wrong hash"));
                }
                self.fs.rename(&partial.path, &path).map_err(failed)?;
                self.fs.sync_dir(&self.dir).map_err(failed)?;
            }
            None if self.found.get(&file.name) == Some(&stored)
                && ListedFile::read_hash(&*self.fs, &path).is_ok_and(|found| found == hash) => {}
            None => return self.begin_file(number, &file).map(|()| false).map_err(failed),
        }
        self.verified.insert(stored.clone());
        self.found.insert(file.name, stored);
        Ok(true)
    }

    fn begin_file(&mut self, number: usize, wanted: &ListedFile) -> io::Result<()> {
        if let Some(stored) = self.found.remove(&wanted.name) {
            self.verified.remove(&stored);
            self.fs.remove_file(&self.dir.join(stored))?;
        }
        if let Some(partial) = self.partial.take() {
            self.fs.remove_file(&partial.path)?;
        }
        // This stored name counts in `bytes`, but no list has an empty name.
        let path = self.dir.join(format!(".{}.0", wanted.bytes));
        let file = self.fs.open(&path, OpenMode::CreateNew)?;
        if wanted.bytes > 0 {
            file.allocate(wanted.bytes)?;
        }
        self.partial = Some(PartialFile { number, path, file, chunks: BTreeSet::new() });
        Ok(())
    }

    /// Writes a chunk of the file that is awaited. Chunks may arrive out of order or repeatedly.
    pub fn write(&mut self, number: usize, chunk: u32, data: &[u8]) -> Result<(), Error> {
        let partial = self.partial.as_mut().filter(|partial| partial.number == number);
        let partial = partial.ok_or_else(|| Error::invalid("the chunk's file is not awaited"))?;
        let offset = u64::from(chunk) * CHUNK_BYTES;
        let len = self.wanted[number].bytes.saturating_sub(offset).min(CHUNK_BYTES);
        if len == 0 || data.len() as u64 != len {
            return Err(Error::invalid("the chunk does not fit its file"));
        }
        partial.file.write_at(data, offset).map_err(|error| Error::io(&partial.path, error))?;
        partial.chunks.insert(chunk);
        Ok(())
    }

    /// Links the listed files into a new directory, which may then be swapped in. Fails unless all
    /// are complete. They stay staged until that swap, so that a crash before it loses none.
    pub fn link_into(&mut self, dir: &Path) -> Result<(), Error> {
        let stored: Option<Vec<String>> =
            self.wanted.iter().map(|file| self.verified_name(file)).collect();
        let stored = stored.filter(|stored| !stored.is_empty());
        let stored = stored.ok_or_else(|| Error::invalid("a file of the snapshot is missing"))?;
        checkpoint::remove_dir(&*self.fs, dir)?;
        let link = || {
            self.fs.create_dir_all(dir)?;
            for (file, stored) in self.wanted.iter().zip(stored) {
                self.fs.hard_link(&self.dir.join(stored), &dir.join(&file.name))?;
            }
            self.fs.sync_dir(dir)
        };
        let linked = link().map_err(|error| Error::io(dir, error));
        // An open store may change some of its files, so a later transfer checks them again.
        self.forget();
        linked
    }

    /// Removes all staged files.
    pub fn clear(&mut self) {
        self.forget();
        checkpoint::remove_staged(&*self.fs, &self.dir);
    }

    /// Refuses further transfers, so that no file appears after the store's removal.
    pub fn close(&mut self) {
        self.forget();
        self.is_closed = true;
    }

    fn forget(&mut self) {
        (self.wanted, self.partial) = (Vec::new(), None);
        self.found.clear();
        self.verified.clear();
    }
}
