//! Stores one upload in a directory of `<data_dir>/backups/`. All calls block on disk I/O.
//!
//! | name | content | lifetime |
//! |---|---|---|
//! | `store/` | the checkpoint | until the upload is done |
//! | `UPLOAD` | a [`Record`] | from when the checkpoint is durable and checked |
//! | `PROGRESS` | one [`Step`] for each data file in the bucket | until the upload is done |
//! | `RESULT` | the final `UploadStatus` | from when the upload is done |
//!
//! A directory without a readable `UPLOAD` is incomplete, and the next start removes it.
//!
//! Each file is a sequence of frames: format (1 byte), payload length and CRC32 (4 bytes each, big
//! endian), payload. Readers stop at the first invalid frame. That is safe in `PROGRESS`, because
//! an upload may continue after any of its steps.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_backup::manifest::FileEntry;
use coracle_proto::peer;
use coracle_storage_env::fs::{Fs, OpenMode, create_dir_durable, read_file, write_file_atomic};
use prost::Message;
use serde::{Deserialize, Serialize};

const STORE: &str = "store";
const UPLOAD: &str = "UPLOAD";
const PROGRESS: &str = "PROGRESS";
const RESULT: &str = "RESULT";

const FORMAT: u8 = 1;

/// An upload and its origin.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    /// The controller's request, with its keyspaces.
    #[prost(message, required, tag = "1")]
    pub(super) request: peer::Upload,
    /// Term of the update that started the upload.
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    /// Sequence number of that update.
    #[prost(uint64, tag = "3")]
    pub(super) sequence: u64,
    /// When it arrived, by this node's wall clock.
    #[prost(uint64, tag = "4")]
    pub(super) created_ms: u64,
    /// Whether the node had a key then.
    #[prost(bool, tag = "5")]
    pub(super) is_encrypted: bool,
}

/// A data file that is in the bucket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Step {
    /// Id of the key that encrypts it; empty for none.
    pub(super) key_id: String,
    pub(super) file: FileEntry,
    /// Keyspace and key at which the next file begins; `None` after the last.
    pub(super) next: Option<(u32, Vec<u8>)>,
}

/// The directory of one upload.
#[derive(Clone)]
pub(super) struct UploadDir {
    fs: Arc<dyn Fs>,
    path: PathBuf,
}

impl UploadDir {
    pub(super) fn new(fs: Arc<dyn Fs>, path: PathBuf) -> UploadDir {
        UploadDir { fs, path }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the checkpoint.
    pub(super) fn store(&self) -> PathBuf {
        self.path.join(STORE)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        create_dir_durable(&*self.fs, &self.path)
    }

    /// Returns the size of the checkpoint's files.
    pub(super) fn store_bytes(&self) -> io::Result<u64> {
        let store = self.store();
        let len = |name: &String| self.fs.open(&store.join(name), OpenMode::Read)?.len();
        self.fs.read_dir(&store)?.iter().map(len).sum()
    }

    pub(super) fn write_record(&self, record: &Record) -> io::Result<()> {
        write_file_atomic(&*self.fs, &self.path.join(UPLOAD), &frame(&record.encode_to_vec()))
    }

    /// Returns `None` if the record is missing or damaged.
    pub(super) fn read_record(&self) -> Option<Record> {
        self.read_message(UPLOAD)
    }

    pub(super) fn write_result(&self, status: &peer::UploadStatus) -> io::Result<()> {
        write_file_atomic(&*self.fs, &self.path.join(RESULT), &frame(&status.encode_to_vec()))
    }

    /// Returns `None` if the result is missing or damaged.
    pub(super) fn read_result(&self) -> Option<peer::UploadStatus> {
        self.read_message(RESULT)
    }

    fn read_message<M: Message + Default>(&self, name: &str) -> Option<M> {
        let content = read_file(&*self.fs, &self.path.join(name)).ok()?;
        M::decode(split_frame(&content)?.0).ok()
    }

    /// Returns the steps so far and removes anything after them. Steps with another key than
    /// `key_id` are removed too: all files of an arc have one key.
    pub(super) fn recover_steps(&self, key_id: &str) -> io::Result<Vec<Step>> {
        let path = self.path.join(PROGRESS);
        if !self.fs.try_exists(&path)? {
            write_file_atomic(&*self.fs, &path, &[])?;
        }
        let content = read_file(&*self.fs, &path)?;
        let (mut steps, mut rest) = (Vec::new(), content.as_slice());
        while let Some((payload, after)) = split_frame(rest)
            && let Ok(step) = serde_json::from_slice::<Step>(payload)
            && step.key_id == key_id
        {
            steps.push(step);
            rest = after;
        }
        if !rest.is_empty() {
            write_file_atomic(&*self.fs, &path, &content[..content.len() - rest.len()])?;
        }
        Ok(steps)
    }

    /// Appends a step durably. Call [`UploadDir::recover_steps`] first.
    pub(super) fn append_step(&self, step: &Step) -> io::Result<()> {
        // An encrypted file cannot be reopened for writing.
        let path = self.path.join(PROGRESS);
        let mut content = read_file(&*self.fs, &path)?;
        content.extend(frame(&serde_json::to_vec(step)?));
        write_file_atomic(&*self.fs, &path, &content)
    }

    /// Removes the checkpoint and the progress.
    pub(super) fn remove_checkpoint(&self) -> io::Result<()> {
        if self.fs.try_exists(&self.store())? {
            self.fs.remove_dir_all(&self.store())?;
        }
        // An interrupted step leaves this file, which holds keys too.
        self.remove_file("PROGRESS.new")?;
        self.remove_file(PROGRESS)
    }

    /// Removes everything, the record first, so that a crash leaves an incomplete directory.
    pub(super) fn remove(&self) -> io::Result<()> {
        if !self.fs.try_exists(&self.path)? {
            return Ok(());
        }
        self.remove_file(UPLOAD)?;
        self.fs.remove_dir_all(&self.path)?;
        self.path.parent().map_or(Ok(()), |parent| self.fs.sync_dir(parent))
    }

    fn remove_file(&self, name: &str) -> io::Result<()> {
        let path = self.path.join(name);
        if self.fs.try_exists(&path)? {
            self.fs.remove_file(&path)?;
        }
        self.fs.sync_dir(&self.path)
    }
}

/// Returns a directory in `root` that may hold a checkpoint, or `root` if it cannot be listed.
pub(super) fn find_checkpoint(fs: &Arc<dyn Fs>, root: &Path) -> Option<PathBuf> {
    let names = match fs.read_dir(root) {
        Ok(names) => names,
        Err(error) => return (error.kind() != io::ErrorKind::NotFound).then(|| root.to_owned()),
    };
    // A finished upload keeps its result for the controller, which holds no value.
    let may_hold = |dir: &UploadDir| {
        dir.read_result().is_none() || !matches!(fs.try_exists(&dir.store()), Ok(false))
    };
    let mut dirs = names.iter().map(|name| UploadDir::new(fs.clone(), root.join(name)));
    dirs.find(may_hold).map(|dir| dir.path)
}

fn frame(payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("limits keep a payload far below 4 GiB");
    let (len, crc) = (len.to_be_bytes(), crc32fast::hash(payload).to_be_bytes());
    [&[FORMAT][..], &len[..], &crc[..], payload].concat()
}

/// Returns the first frame's payload and the bytes after it.
fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.strip_prefix(&[FORMAT])?.split_first_chunk::<4>()?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    let (payload, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
    (crc32fast::hash(payload).to_be_bytes() == *crc).then_some((payload, rest))
}

#[cfg(test)]
mod tests {
    use coracle_storage_env::fs::faulty::{FaultyFs, Loss};

    use super::*;

    fn dir(fs: &FaultyFs) -> UploadDir {
        UploadDir::new(Arc::new(fs.clone()), "/backups/1".into())
    }

    fn step(n: u8) -> Step {
        Step { key_id: "k".to_owned(), file: FileEntry::default(), next: Some((1, vec![n])) }
    }

    fn with_three_steps() -> FaultyFs {
        let fs = FaultyFs::new(1);
        dir(&fs).create().unwrap();
        assert_eq!(dir(&fs).recover_steps("k").unwrap(), []);
        for n in 1..=3 {
            dir(&fs).append_step(&step(n)).unwrap();
        }
        fs.crash(Loss::All)
    }

    #[test]
    fn steps_survive_a_crash_and_continue_before_a_damaged_one() {
        let (fs, path) = (with_three_steps(), Path::new("/backups/1/PROGRESS"));
        assert_eq!(dir(&fs).recover_steps("k").unwrap(), [1, 2, 3].map(step));
        fs.flip_bit(path, read_file(&fs, path).unwrap().len() as u64 / 2, 0);
        assert_eq!(dir(&fs).recover_steps("k").unwrap(), [step(1)]);
        dir(&fs).append_step(&step(4)).unwrap();
        assert_eq!(dir(&fs).recover_steps("k").unwrap(), [1, 4].map(step));
    }

    #[test]
    fn upload_holds_data_until_its_checkpoint_is_removed() {
        let fs = FaultyFs::new(1);
        let shared: Arc<dyn Fs> = Arc::new(fs.clone());
        let found = || find_checkpoint(&shared, Path::new("/backups"));
        assert_eq!(found(), None);
        fs.create_dir_all(&dir(&fs).store()).unwrap();
        assert_eq!(found(), Some("/backups/1".into()));
        dir(&fs).write_result(&peer::UploadStatus::default()).unwrap();
        assert_eq!(found(), Some("/backups/1".into()));
        dir(&fs).remove_checkpoint().unwrap();
        assert_eq!(found(), None);
    }

    #[test]
    fn another_key_discards_the_steps() {
        let fs = with_three_steps();
        assert_eq!(dir(&fs).recover_steps("other").unwrap(), []);
        assert_eq!(dir(&fs).recover_steps("k").unwrap(), []);
    }

    #[test]
    fn record_is_read_only_if_intact() {
        let (fs, record) = (with_three_steps(), Record { term: 7, ..Record::default() });
        assert_eq!(dir(&fs).read_record(), None);
        dir(&fs).write_record(&record).unwrap();
        assert_eq!(dir(&fs).read_record(), Some(record));
        fs.flip_bit(Path::new("/backups/1/UPLOAD"), 10, 0);
        assert_eq!(dir(&fs).read_record(), None);
        dir(&fs).remove().unwrap();
        assert!(!fs.crash(Loss::All).exists(Path::new("/backups/1")));
    }
}
