//! Names the file of a load in its request, and downloads and opens it.

use bytes::Bytes;
use coracle_proto::v1;

use super::filter::Source;
use super::round::RECORD_MEMORY_BYTES;
use crate::bucket::Bucket;
use crate::data::{Record, Records};
use crate::delta::{Change, ChangeFile, ChangeReader, DeltaName};
use crate::error::Error;
use crate::keys::Keys;
use crate::manifest::{FILE_BYTES_MAX, FileEntry, ObjectRef, to_json};
use crate::object::{Kind, damaged};

/// The file that a request names.
#[derive(Clone, Debug)]
pub enum File {
    /// A data file of a base.
    Data(FileEntry),
    /// A change file, and its delta.
    Changes(ChangeFile, DeltaName),
}

/// Names a data file of a base for a request.
pub fn data_file(file: &FileEntry) -> v1::LoadFile {
    v1::LoadFile { entry: to_json(file).into(), delta_from: 0, delta_to: 0 }
}

/// Names a change file of a delta for a request.
pub fn change_file(file: &ChangeFile, delta: DeltaName) -> v1::LoadFile {
    v1::LoadFile { entry: file.to_json(), delta_from: delta.from, delta_to: delta.to }
}

impl File {
    /// Decodes the file of a request, which nobody has checked.
    pub fn of(request: &v1::LoadRequest) -> Result<File, Error> {
        let decode = |file: &v1::LoadFile| match (file.delta_from, file.delta_to) {
            (_, 0) => serde_json::from_slice(&file.entry).ok().map(File::Data),
            (from, to) => {
                let entry = ChangeFile::from_json(&file.entry).ok()?;
                Some(File::Changes(entry, DeltaName { from, to }))
            }
        };
        // The parser's error could quote a key.
        let file = request.file.as_ref().and_then(decode).ok_or_else(|| {
            Error::Invalid("a load needs the entry of a data file or of a change file".to_owned())
        })?;
        let ObjectRef { name, size, .. } = file.object();
        if *size > FILE_BYTES_MAX {
            let why =
                format!("{name:?} is said to have {size} bytes, the limit is {FILE_BYTES_MAX}");
            return Err(Error::Invalid(why));
        }
        Ok(file)
    }

    /// Returns its name, relative to the backup's URL.
    pub fn name(&self) -> &str {
        &self.object().name
    }

    /// Estimates the most memory that its load holds, besides the imports in flight.
    pub fn memory_bytes(&self, request: &v1::LoadRequest, round_bytes_max: u64) -> u64 {
        let (records, bytes) = match self {
            File::Data(entry) => (entry.records(), entry.bytes()),
            File::Changes(entry, _) => (entry.changes, entry.bytes),
        };
        let all = records.saturating_mul(RECORD_MEMORY_BYTES).saturating_add(bytes);
        let decoded = match self {
            _ if request.check_only => 0,
            File::Data(_) => all.min(round_bytes_max),
            // Any change may be its key's last, so all are held.
            File::Changes(..) => all,
        };
        decoded.saturating_add(self.object().size)
    }

    pub(super) fn has_changes(&self) -> bool {
        matches!(self, File::Changes(..))
    }

    /// Downloads the file, unless its name could leave the bucket's URL.
    pub(super) async fn download(&self, bucket: &dyn Bucket) -> Result<Bytes, Error> {
        let ObjectRef { name, size, .. } = self.object();
        bucket.url().check_name(name)?;
        // Some servers decode escapes.
        if name.contains('%') {
            return Err(Error::Invalid(format!("invalid name {name:?}: it contains `%`")));
        }
        bucket.get(name, *size).await
    }

    /// Checks size, hash and header. Errors name `object`.
    pub(super) fn open(self, stored: Bytes, keys: &Keys, object: &str) -> Result<Source, Error> {
        match self {
            File::Data(entry) => {
                let convert = |Record { keyspace, key, value, version, expires_at_ms }| Change {
                    keyspace,
                    key,
                    value: Some(value),
                    version,
                    expires_at_ms,
                };
                let records = Records::open_as(stored, entry, keys, object)?;
                Ok(Box::new(records.map(move |record| record.map(convert))))
            }
            File::Changes(entry, delta) => {
                let reader = entry.object.open(stored, Kind::Changes, keys, object)?;
                Ok(Box::new(ListedChanges {
                    reader: ChangeReader::new(reader, &entry, delta),
                    block: Vec::new().into_iter(),
                    left: (entry.changes, entry.bytes),
                    object: object.to_owned(),
                }))
            }
        }
    }

    fn object(&self) -> &ObjectRef {
        match self {
            File::Data(entry) => &entry.object,
            File::Changes(entry, _) => &entry.object,
        }
    }
}

/// The changes of a file. It fails as soon as they exceed the listed totals, for which a node has
/// reserved memory. Do not use it after an error.
struct ListedChanges {
    reader: ChangeReader,
    block: std::vec::IntoIter<Change>,
    /// The changes and bytes that are still to come.
    left: (u64, u64),
    object: String,
}

impl ListedChanges {
    fn read(&mut self) -> Result<Option<Change>, Error> {
        loop {
            if let Some(change) = self.block.next() {
                let left = self.left.0.checked_sub(1).zip(self.left.1.checked_sub(change.bytes()));
                let exceeds = || damaged(&self.object, "it holds more than its delta lists");
                self.left = left.ok_or_else(exceeds)?;
                return Ok(Some(change));
            }
            let Some(block) = self.reader.next_block()? else { return Ok(None) };
            self.block = block.into_iter();
        }
    }
}

impl Iterator for ListedChanges {
    type Item = Result<Change, Error>;

    fn next(&mut self) -> Option<Result<Change, Error>> {
        self.read().transpose()
    }
}
