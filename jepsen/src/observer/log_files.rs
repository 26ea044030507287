//! Wraps a node's file system, and reports the records that its log writes and syncs.
//! `storage/FORMAT.md` specifies them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use coracle_raft::command::TimestampedCommand;
use coracle_storage::encryption::DataKey;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::{File, Fs, OpenMode, ReplicaId, Space};

use super::decode::{self, MEMBERSHIP};
use super::durability::Record;
use super::{Observer, State};

const LOG_DIR: &str = "/data/log";
const HEADER_BYTES: usize = 32;
const RECORD_VERSION: u8 = 1;
const KIND_ENTRY: u8 = 2;
const KIND_VOTE: u8 = 3;

/// A machine's file system under observation.
pub struct ObservedFs {
    /// The disk.
    pub files: FaultyFs,
    /// The machine's index.
    pub machine: usize,
    /// The key of an encrypted log.
    pub key: Option<Arc<DataKey>>,
    /// The receiver of the reports.
    pub observer: Observer,
}

struct LogFile {
    file: Arc<dyn File>,
    machine: usize,
    key: Option<Arc<DataKey>>,
    observer: Observer,
}

/// Reports the first record of `bytes` and skips it; `None` at the end of a batch.
fn report_record(
    state: &mut State,
    machine: usize,
    key: Option<&DataKey>,
    bytes: &mut &[u8],
) -> Option<()> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    if header[12] != RECORD_VERSION {
        return None;
    }
    let (mut body, rest) = rest.split_at_checked((&header[8..]).get_u32_le() as usize)?;
    *bytes = rest;
    let replica = (&header[16..]).get_u64_le();
    if header[13] == KIND_VOTE {
        let (term, candidate) = decode::vote(&mut body)?;
        state.durability.write(machine, Record::Vote { replica, term, candidate });
    } else if header[13] == KIND_ENTRY {
        let id = *body.first_chunk()?;
        let (term, index) = decode::pair(&mut body)?;
        let body = match key {
            Some(key) => key
                .open(ReplicaId(replica), index, id, body)
                .expect("a node with a key seals every entry"),
            None => Bytes::copy_from_slice(body),
        };
        state.durability.write(machine, Record::Entry { replica, index, term });
        if let Some(mut membership) = body.strip_prefix(&[MEMBERSHIP]) {
            state.durability.write_membership(replica, decode::sides(&mut membership)?);
        } else if let Ok(entry) = TimestampedCommand::decode(&body) {
            state.results.log(&entry.command);
        }
    }
    Some(())
}

impl File for LogFile {
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        // Even a write that fails may reach the disk.
        self.observer.with(|state| {
            let mut rest = data;
            while report_record(state, self.machine, self.key.as_deref(), &mut rest).is_some() {}
        });
        self.file.write_at(data, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()?;
        self.observer.with(|state| state.durability.sync(self.machine));
        Ok(())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }
}

impl Fs for ObservedFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.files.open(path, mode)?;
        if !path.starts_with(LOG_DIR) {
            return Ok(file);
        }
        let (key, observer) = (self.key.clone(), self.observer.clone());
        Ok(Arc::new(LogFile { file, machine: self.machine, key, observer }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.files.create_dir_all(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.files.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.files.remove_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.files.hard_link(from, to)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.files.sync_dir(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.files.read_dir(path)
    }

    fn exists(&self, path: &Path) -> bool {
        self.files.exists(path)
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        self.files.space(path)
    }
}
