//! Manages checkpoint directories: manifests, receiving, verification, atomic swap and cleanup
//! after a crash. Engines create checkpoints; higher layers transfer them.
//!
//! # Siblings of a live directory `<name>`
//!
//! | name | meaning | after a crash |
//! |---|---|---|
//! | `<name>` | the live store | kept |
//! | `<name>.ready` | complete, verified and synced replacement | the swap is finished |
//! | `<name>.making` | marks the live store as incomplete | removed, after the live store |
//! | `<name>.staged` | the files of a snapshot that have arrived | kept, as long as the live store |
//! | `<name>.<anything else>` | being created, received, sent or removed | removed |
//!
//! A live name therefore has no dot. The synced rename to `.ready` is the commit point: a crash
//! before it leaves the old store, a crash after it the new one, never a mixture.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage_env::fs::{self, File, Fs, OpenMode};

use crate::error::Error;

/// Unit of checksums and transfer. Large enough to keep a shard's manifest small, small enough that
/// resending a damaged chunk is cheap. A file's last chunk is shorter.
pub const CHUNK_BYTES: u64 = 1 << 20;

const MAGIC: &[u8; 8] = b"coracleM";
/// The newest format that this program reads, and the one that it writes.
const FORMAT: u32 = 1;
/// Limits on file count and name length. Manifests come from the network and are rejected above
/// them.
const FILES_MAX: u32 = 1 << 20;
const NAME_BYTES_MAX: usize = 255;
/// Space that an incoming checkpoint must leave free: a fraction (1/n) of the disk, with a cap. The
/// log and the stores keep growing meanwhile.
const HEADROOM_DIVISOR: u64 = 16;
const HEADROOM_BYTES_MAX: u64 = 256 << 20;

/// One file of a checkpoint.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct FileEntry {
    /// The name in the directory.
    pub name: String,
    /// Length in bytes.
    pub bytes: u64,
    /// CRC32 of each [`CHUNK_BYTES`]; none for an empty file.
    pub chunk_crcs: Vec<u32>,
}

impl FileEntry {
    /// Returns a chunk's offset and length; `None` past the last chunk.
    pub fn chunk(&self, chunk: usize) -> Option<(u64, usize)> {
        let offset = CHUNK_BYTES * chunk as u64;
        (chunk < self.chunk_crcs.len())
            .then(|| (offset, (self.bytes - offset).min(CHUNK_BYTES) as usize))
    }
}

/// List of a checkpoint's files with their lengths and checksums.
#[derive(Clone, Eq, PartialEq, Debug, Default)]
pub struct Manifest {
    /// The files, ordered by name.
    pub files: Vec<FileEntry>,
}

impl Manifest {
    /// Builds the manifest of a directory by reading all its files.
    pub fn of(fs: &dyn Fs, dir: &Path) -> Result<Manifest, Error> {
        let mut names = fs.read_dir(dir).map_err(|error| Error::io(dir, error))?;
        names.sort_unstable();
        let files = names.into_iter().map(|name| {
            let path = dir.join(&name);
            let (bytes, chunk_crcs) =
                checksums(fs, &path).map_err(|error| Error::io(&path, error))?;
            Ok(FileEntry { name, bytes, chunk_crcs })
        });
        Ok(Manifest { files: files.collect::<Result<_, Error>>()? })
    }

    /// Returns the total length of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Checks that a directory has exactly these files and contents. Errors name file and offset.
    pub fn verify(&self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        let names = fs.read_dir(dir).map_err(|error| Error::io(dir, error))?;
        let actual: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let listed: BTreeSet<&str> = self.files.iter().map(|file| &*file.name).collect();
        if let Some(name) = actual.symmetric_difference(&listed).next() {
            let why = if listed.contains(name) {
                "the file is missing"
            } else {
                "the file is not in the manifest"
            };
            return Err(Error::corruption(&dir.join(name), 0, why));
        }
        for file in &self.files {
            let path = dir.join(&file.name);
            let (bytes, crcs) = checksums(fs, &path).map_err(|error| Error::io(&path, error))?;
            if bytes != file.bytes {
                let why = format!("the file has {bytes} bytes, the manifest says {}", file.bytes);
                return Err(Error::corruption(&path, bytes.min(file.bytes), why));
            }
            if let Some(chunk) =
                crcs.iter().zip(&file.chunk_crcs).position(|(actual, listed)| actual != listed)
            {
                let offset = CHUNK_BYTES * chunk as u64;
                return Err(Error::corruption(
                    &path,
                    offset,
                    "the chunk's checksum does not match the manifest",
                ));
            }
        }
        Ok(())
    }

    /// Encodes the manifest, little endian: magic, format, file count, each file, CRC32 of all
    /// preceding bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&(self.files.len() as u32).to_le_bytes());
        for file in &self.files {
            bytes.extend_from_slice(&(file.name.len() as u16).to_le_bytes());
            bytes.extend_from_slice(file.name.as_bytes());
            bytes.extend_from_slice(&file.bytes.to_le_bytes());
            for crc in &file.chunk_crcs {
                bytes.extend_from_slice(&crc.to_le_bytes());
            }
        }
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes the output of [`Manifest::encode`]. Rejects names that could escape the directory.
    /// Errors name `origin`.
    pub fn decode(origin: &Path, bytes: &[u8]) -> Result<Manifest, Error> {
        let mut decoder = ManifestDecoder { origin, bytes, offset: 0 };
        let crc_at = bytes.len().checked_sub(4).ok_or_else(|| decoder.damaged("truncated"))?;
        if bytes[crc_at..] != crc32fast::hash(&bytes[..crc_at]).to_le_bytes() {
            return Err(Error::corruption(
                origin,
                crc_at as u64,
                "the manifest's checksum does not match",
            ));
        }
        decoder.bytes = &bytes[..crc_at];
        if decoder.array::<8>()? != *MAGIC {
            return Err(decoder.damaged("wrong magic number"));
        }
        let format = u32::from_le_bytes(decoder.array()?);
        if format != FORMAT {
            return Err(Error::Format { file: origin.to_path_buf(), found: format, known: FORMAT });
        }
        let count = u32::from_le_bytes(decoder.array()?);
        if count > FILES_MAX {
            return Err(decoder.damaged("too many files"));
        }
        let mut manifest = Manifest::default();
        for _ in 0..count {
            let file = decoder.file()?;
            if manifest.files.last().is_some_and(|last| last.name >= file.name) {
                return Err(decoder.damaged("files are not sorted"));
            }
            manifest.files.push(file);
        }
        if decoder.offset != crc_at {
            return Err(decoder.damaged("trailing bytes after the last file"));
        }
        Ok(manifest)
    }
}

struct ManifestDecoder<'a> {
    origin: &'a Path,
    bytes: &'a [u8],
    offset: usize,
}

impl ManifestDecoder<'_> {
    fn damaged(&self, why: &str) -> Error {
        Error::corruption(self.origin, self.offset as u64, format!("manifest: {why}"))
    }

    fn slice(&mut self, len: usize) -> Result<&[u8], Error> {
        let end = self.offset.checked_add(len).filter(|end| *end <= self.bytes.len());
        let end = end.ok_or_else(|| self.damaged("truncated"))?;
        let slice = &self.bytes[self.offset..end];
        self.offset = end;
        Ok(slice)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        Ok(self.slice(N)?.try_into().expect("the slice has this length"))
    }

    fn file(&mut self) -> Result<FileEntry, Error> {
        let name_len = usize::from(u16::from_le_bytes(self.array()?));
        let name = String::from_utf8(self.slice(name_len)?.to_vec());
        let name = name.ok().filter(|name| is_plain_name(name));
        let name = name.ok_or_else(|| self.damaged("invalid file name"))?;
        let bytes = u64::from_le_bytes(self.array()?);
        let chunks = bytes.div_ceil(CHUNK_BYTES);
        if chunks > (self.bytes.len() - self.offset) as u64 / 4 {
            return Err(self.damaged("truncated checksums"));
        }
        let crcs = (0..chunks).map(|_| Ok(u32::from_le_bytes(self.array()?)));
        Ok(FileEntry { name, bytes, chunk_crcs: crcs.collect::<Result<_, Error>>()? })
    }
}

/// Returns whether a checkpoint's file is a table. While its store is open, no other content gets
/// that name.
pub fn is_table(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "sst")
}

pub(super) fn is_plain_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name != "."
        && name != ".."
        && !name.contains(['/', '\\', '\0'])
}

fn checksums(fs: &dyn Fs, path: &Path) -> io::Result<(u64, Vec<u32>)> {
    let file = fs.open(path, OpenMode::Read)?;
    let bytes = file.len()?;
    let mut crcs = Vec::with_capacity(bytes.div_ceil(CHUNK_BYTES) as usize);
    let mut chunk = vec![0; bytes.min(CHUNK_BYTES) as usize];
    let mut at = 0;
    while at < bytes {
        let len = (bytes - at).min(CHUNK_BYTES) as usize;
        fs::read_exact_at(&*file, &mut chunk[..len], at)?;
        crcs.push(crc32fast::hash(&chunk[..len]));
        at += len as u64;
    }
    Ok((bytes, crcs))
}

/// A checkpoint being received. Accepts chunks in any order and verifies each before writing it.
pub struct IncomingCheckpoint {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    manifest: Manifest,
    files: Vec<Arc<dyn File>>,
}

impl IncomingCheckpoint {
    /// Fails if the checkpoint does not fit on the disk next to the store that it will replace.
    pub fn check_space(fs: &dyn Fs, dir: &Path, bytes: u64) -> Result<(), Error> {
        let parent = dir.parent().unwrap_or(dir);
        let space = fs.space(parent).map_err(|error| Error::io(parent, error))?;
        let headroom = IncomingCheckpoint::headroom_bytes(space.total_bytes);
        fs::check_space(fs, parent, bytes, headroom).map_err(|error| Error::io(dir, error))
    }

    /// Returns the space that a checkpoint must leave free on a disk of this size.
    pub fn headroom_bytes(total_bytes: u64) -> u64 {
        (total_bytes / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX)
    }

    /// Starts receiving into `dir`, removing its previous content. [`Error::Full`] leaves nothing
    /// behind.
    pub fn begin(
        fs: Arc<dyn Fs>,
        dir: &Path,
        manifest: Manifest,
    ) -> Result<IncomingCheckpoint, Error> {
        remove_dir(&*fs, dir)?;
        IncomingCheckpoint::check_space(&*fs, dir, manifest.bytes())?;
        let files = IncomingCheckpoint::reserve(&*fs, dir, &manifest);
        if files.is_err() {
            // Best effort: report the original error.
            let _ = remove_dir(&*fs, dir);
        }
        Ok(IncomingCheckpoint { files: files?, fs, dir: dir.to_path_buf(), manifest })
    }

    fn reserve(fs: &dyn Fs, dir: &Path, manifest: &Manifest) -> Result<Vec<Arc<dyn File>>, Error> {
        fs.create_dir_all(dir).map_err(|error| Error::io(dir, error))?;
        let files = manifest.files.iter().map(|file| {
            let path = dir.join(&file.name);
            let created = fs.open(&path, OpenMode::CreateNew).and_then(|created| {
                if file.bytes > 0 {
                    created.allocate(file.bytes)?;
                }
                Ok(created)
            });
            created.map_err(|error| Error::io(&path, error))
        });
        files.collect()
    }

    /// Returns the checkpoint's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Writes one chunk of the manifest's file number `file`. A bad chunk fails with
    /// [`Error::Corruption`] and changes nothing; request it again.
    pub fn write(&self, file: usize, chunk: usize, data: &[u8]) -> Result<(), Error> {
        let entry = self
            .manifest
            .files
            .get(file)
            .ok_or_else(|| Error::invalid("no such file in the manifest"))?;
        let path = self.dir.join(&entry.name);
        let (offset, len) =
            entry.chunk(chunk).ok_or_else(|| Error::invalid("no such chunk in the manifest"))?;
        if data.len() != len || crc32fast::hash(data) != entry.chunk_crcs[chunk] {
            return Err(Error::corruption(
                &path,
                offset,
                "a received chunk does not match the manifest",
            ));
        }
        self.files[file].write_at(data, offset).map_err(|error| Error::io(&path, error))
    }

    /// Syncs the directory and verifies it by reading it back. After `Ok` it may be swapped in.
    pub fn finish(self) -> Result<Manifest, Error> {
        for (entry, file) in self.manifest.files.iter().zip(&self.files) {
            file.sync().map_err(|error| Error::io(&self.dir.join(&entry.name), error))?;
        }
        self.fs.sync_dir(&self.dir).map_err(|error| Error::io(&self.dir, error))?;
        self.manifest.verify(&*self.fs, &self.dir)?;
        Ok(self.manifest)
    }
}

/// Replaces the closed or missing store `live` with its verified, synced sibling `incoming`.
/// Durable when it returns. After an earlier crash, [`recover`] leaves one of the two intact.
pub fn swap_in(fs: &dyn Fs, incoming: &Path, live: &Path) -> Result<(), Error> {
    let (parent, name) = parent_and_name(live)?;
    if incoming.parent() != Some(parent) || !exists(fs, incoming)? {
        return Err(Error::invalid(format!(
            "{}: not a sibling directory of the live store",
            incoming.display()
        )));
    }
    let ready = parent.join(format!("{name}.ready"));
    // Finish an earlier committed swap before superseding it.
    finish_swap(fs, parent, &name)?;
    let step = || {
        fs.sync_dir(incoming)?;
        fs.rename(incoming, &ready)?;
        fs.sync_dir(parent)
    };
    step().map_err(|error| Error::io(incoming, error))?;
    finish_swap(fs, parent, &name)
}

/// Marks `live`, which does not exist yet, as being created in place. A crash before [`finish_create`]
/// removes it. Durable when it returns.
pub fn mark_incomplete(fs: &dyn Fs, live: &Path) -> Result<(), Error> {
    let (parent, name) = parent_and_name(live)?;
    let marker = parent.join(format!("{name}.making"));
    let marked = fs.create_dir_all(&marker).and_then(|()| fs.sync_dir(parent));
    marked.map_err(|error| Error::io(&marker, error))
}

/// Returns whether the creation of `live` started but never completed.
pub fn is_incomplete(fs: &dyn Fs, live: &Path) -> Result<bool, Error> {
    let (parent, name) = parent_and_name(live)?;
    exists(fs, &parent.join(format!("{name}.making")))
}

/// Marks the synced store `live` as complete. Durable when it returns.
pub fn finish_create(fs: &dyn Fs, live: &Path) -> Result<(), Error> {
    let (parent, name) = parent_and_name(live)?;
    let marker = parent.join(format!("{name}.making"));
    let removed = fs.remove_dir_all(&marker).and_then(|()| fs.sync_dir(parent));
    removed.map_err(|error| Error::io(&marker, error))
}

/// Finishes or undoes interrupted work in the stores' parent directory and returns the live names.
/// Call it once at startup, before opening a store.
pub fn recover(fs: &dyn Fs, parent: &Path) -> Result<Vec<String>, Error> {
    let io = |error| Error::io(parent, error);
    let names = fs.read_dir(parent).map_err(io)?;
    let incomplete: BTreeSet<&str> =
        names.iter().filter_map(|name| name.strip_suffix(".making")).collect();
    let mut live = BTreeSet::new();
    for name in &names {
        match name.split_once('.') {
            None => {
                live.insert(name.clone());
            }
            Some((store, "ready")) => {
                live.insert(store.to_owned());
            }
            Some((_, "making")) => {}
            Some((store, "staged")) if names.iter().any(|name| name == store) => {}
            Some(_) => fs.remove_dir_all(&parent.join(name)).map_err(io)?,
        }
    }
    for name in incomplete {
        remove_dir(fs, &parent.join(name))?;
        finish_create(fs, &parent.join(name))?;
        live.remove(name);
    }
    for name in &live {
        finish_swap(fs, parent, name)?;
    }
    fs.sync_dir(parent).map_err(io)?;
    Ok(live.into_iter().collect())
}

fn finish_swap(fs: &dyn Fs, parent: &Path, name: &str) -> Result<(), Error> {
    let (live, ready) = (parent.join(name), parent.join(format!("{name}.ready")));
    if !exists(fs, &ready)? {
        return Ok(());
    }
    // The swap is committed, so the live store can be removed: recovery resumes here after a crash.
    remove_dir(fs, &live)?;
    fs.rename(&ready, &live)
        .and_then(|()| fs.sync_dir(parent))
        .map_err(|error| Error::io(&live, error))
}

/// Returns the directory of the files that are staged for `store`.
pub(super) fn staged_dir(store: &Path) -> PathBuf {
    let mut dir = store.as_os_str().to_os_string();
    dir.push(".staged");
    dir.into()
}

/// Removes a [`staged_dir`]. A failure must not stop a swap: a later transfer may be adding a file.
pub(super) fn remove_staged(fs: &dyn Fs, dir: &Path) {
    if fs.exists(dir)
        && let Err(error) = fs.remove_dir_all(dir)
    {
        tracing::warn!(%error, path = %dir.display(), "failed to remove a snapshot's files");
    }
}

/// Removes a store's directory, if it exists, and the files staged for it. Renames it first, so
/// that a crash cannot leave a partial store.
pub(crate) fn remove_dir(fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
    remove_staged(fs, &staged_dir(dir));
    if !exists(fs, dir)? {
        return Ok(());
    }
    let parent = dir.parent().ok_or_else(|| Error::invalid("a store needs a parent directory"))?;
    let mut removed = dir.as_os_str().to_os_string();
    removed.push(".removed");
    let removed = PathBuf::from(removed);
    let step = || {
        if fs.try_exists(&removed)? {
            fs.remove_dir_all(&removed)?;
        }
        fs.rename(dir, &removed)?;
        fs.sync_dir(parent)?;
        fs.remove_dir_all(&removed)
    };
    step().map_err(|error| Error::io(dir, error))
}

fn exists(fs: &dyn Fs, path: &Path) -> Result<bool, Error> {
    fs.try_exists(path).map_err(|error| Error::io(path, error))
}

fn parent_and_name(live: &Path) -> Result<(&Path, String), Error> {
    let name = live.file_name().and_then(|name| name.to_str()).filter(|name| !name.contains('.'));
    match (live.parent(), name) {
        (Some(parent), Some(name)) => Ok((parent, name.to_owned())),
        _ => Err(Error::invalid(format!("{}: not the name of a live store", live.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Manifest {
        Manifest {
            files: vec![
                FileEntry { name: "A".into(), bytes: 0, chunk_crcs: vec![] },
                FileEntry { name: "B".into(), bytes: CHUNK_BYTES + 1, chunk_crcs: vec![1, 2] },
            ],
        }
    }

    #[test]
    fn golden_bytes() {
        let mut golden = b"coracleM\x01\0\0\0\x02\0\0\0\
            \x01\0A\0\0\0\0\0\0\0\0\
            \x01\0B\x01\0\x10\0\0\0\0\0\x01\0\0\0\x02\0\0\0"
            .to_vec();
        golden.extend_from_slice(&crc32fast::hash(&golden).to_le_bytes());
        assert_eq!(sample().encode(), golden);
        assert_eq!(Manifest::decode(Path::new("m"), &golden).expect("a valid manifest"), sample());
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let bytes = sample().encode();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Manifest::decode(Path::new("m"), &flipped).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(Manifest::decode(Path::new("m"), &bytes[..len]).is_err(), "length {len}");
        }
    }

    #[test]
    fn path_traversal_is_rejected() {
        for name in ["", ".", "..", "../x", "a/b", "a\\b", "a\0b", &"n".repeat(256)] {
            let file = FileEntry { name: name.into(), bytes: 0, chunk_crcs: vec![] };
            let bytes = Manifest { files: vec![file] }.encode();
            assert!(Manifest::decode(Path::new("m"), &bytes).is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_length_that_needs_more_checksums_than_there_are_bytes_is_refused() {
        let file = FileEntry { name: "A".into(), bytes: u64::MAX, chunk_crcs: vec![1] };
        assert!(
            Manifest::decode(Path::new("m"), &Manifest { files: vec![file] }.encode()).is_err()
        );
    }

    #[test]
    fn chunks_tile_a_file() {
        let file = &sample().files[1];
        assert_eq!(file.chunk(0), Some((0, CHUNK_BYTES as usize)));
        assert_eq!(file.chunk(1), Some((CHUNK_BYTES, 1)));
        assert_eq!(file.chunk(2), None);
    }
}
