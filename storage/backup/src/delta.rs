//! Defines deltas, which hold all changes between two versions, and reads one at a time.
//!
//! A base and the chain of deltas after it give the state at any later version. [`DeltaWriter`]
//! writes deltas. [`Series`] lists, reads, verifies and deletes them.

mod chain;
mod change;
mod file;
mod read;
mod timeline;
mod upkeep;
mod write;

use std::sync::Arc;

use bytes::{Buf, Bytes};
use coracle_proto::v1;
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::manifest::{
    FILE_BYTES_MAX, JSON_BYTES_MAX, ObjectRef, RingEntry, json, read_json, to_json,
};
use crate::object::{Kind, Reader, damaged};

pub use chain::Chain;
pub(crate) use change::ChangeReader;
pub use change::{Change, ChangeWriter, encode};
pub use read::{Batch, Changes, Deltas, Selection, Size};
pub use timeline::{Gap, Span, Timeline};
pub use write::{DeltaWriter, NewDelta};

/// Encoded changes that are worth keeping in the delta itself, which saves a put. A writer stores
/// more in files. Readers do not enforce it.
pub const INLINE_BYTES_MAX: usize = 256 << 10;

/// Maximum size of a delta without its files, both stored and decoded. It bounds a reader's memory.
/// Beyond: a writer refuses it, and to a reader it is damaged.
const DELTA_BYTES_MAX: u64 = 64 << 20;

/// The versions of a delta, which holds the changes above `from` and up to `to`. Sorts by `to`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeltaName {
    /// The highest version that it covers.
    pub to: u64,
    /// The version after which it begins; below `to`.
    pub from: u64,
}

/// A keyspace whose changes the deltas hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logged {
    /// The keyspace's id.
    pub keyspace: u32,
    /// The deltas hold all its changes above this version, so it can be restored from a base of at
    /// least this version. 0 if they hold all since its creation: a base that lacks it will do.
    #[serde(with = "json::decimal")]
    pub since: u64,
}

/// What a restore needs besides the changes, as of a delta's end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The cluster that wrote it.
    pub cluster_id: String,
    /// Seed of the position hash.
    #[serde(with = "json::decimal")]
    pub hash_seed: u64,
    /// The ring; `None` if it is the cluster's only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring: Option<RingEntry>,
    /// The keyspaces of the backup, also those without a change log.
    #[serde(with = "json::messages")]
    pub keyspaces: Vec<v1::Keyspace>,
    /// Those of `keyspaces` whose changes the delta holds. Raising a `since` records a gap.
    pub logged: Vec<Logged>,
    /// Names of the keyspaces that are left out.
    pub without: Vec<String>,
    /// The cluster's recorded erasures.
    #[serde(with = "json::messages")]
    pub erasures: Vec<v1::Erasure>,
    /// The cluster's access policy, as an encoded [`v1::Policy`]; empty if it has none.
    #[serde(with = "json::binary")]
    pub policy: Bytes,
}

impl State {
    /// Returns a keyspace's [`Logged::since`], or `None` if the delta lacks its changes.
    pub fn since(&self, keyspace: u32) -> Option<u64> {
        self.logged.iter().find(|it| it.keyspace == keyspace).map(|it| it.since)
    }
}

/// A file with changes of one delta.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeFile {
    /// The file, with a name from [`layout::change_file`].
    pub object: ObjectRef,
    /// Number of changes.
    #[serde(with = "json::decimal")]
    pub changes: u64,
    /// Bytes of their keys and values.
    #[serde(with = "json::decimal")]
    pub bytes: u64,
}

impl ChangeFile {
    /// Encodes the entry for the controller.
    pub fn to_json(&self) -> Bytes {
        to_json(self).into()
    }

    /// Decodes the result of [`ChangeFile::to_json`].
    pub fn from_json(json: &[u8]) -> Result<ChangeFile, Error> {
        serde_json::from_slice(json)
            .map_err(|error| Error::Invalid(format!("invalid entry of a change file: {error}")))
    }
}

/// A delta that was read and checked, without its files and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// Its versions.
    pub name: DeltaName,
    /// See [`NewDelta::begins`].
    pub begins: bool,
    /// The object that holds its [`State`]. Many deltas share one.
    pub state: ObjectRef,
    /// The files with its other changes. A key's changes ascend through them, and then `inline`.
    pub files: Vec<ChangeFile>,
    /// The changes that it holds itself.
    pub inline: Vec<Change>,
}

/// The JSON at the start of a delta.
#[derive(Serialize, Deserialize)]
struct Head {
    begins: bool,
    state: ObjectRef,
    files: Vec<ChangeFile>,
}

impl Head {
    /// Checks that it names only objects that pruning keeps as long as the delta.
    fn check(&self, series: &str, name: DeltaName) -> Result<(), String> {
        self.state.check(&layout::delta_hour(series, name.to), JSON_BYTES_MAX)?;
        let folder = layout::delta_minute(series, name.to);
        for ChangeFile { object, .. } in &self.files {
            object.check(&folder, FILE_BYTES_MAX)?;
            if layout::parse_delta_end(&object.name) != Some(name.to) {
                return Err(format!("it names {}, a file of another delta", object.name));
            }
        }
        Ok(())
    }
}

/// The deltas of one series. Cloning is cheap. Errors name objects by their full URL.
#[derive(Clone)]
pub struct Series {
    bucket: Arc<dyn Bucket>,
    folder: Arc<str>,
    keys: Keys,
}

impl Series {
    /// Opens the series in `folder`, a name from [`layout::series`], without contacting the bucket.
    pub fn new(bucket: Arc<dyn Bucket>, folder: &str, keys: Keys) -> Series {
        Series { bucket, folder: folder.into(), keys }
    }

    /// Opens every series of a backup, oldest first.
    pub async fn all(bucket: &Arc<dyn Bucket>, keys: &Keys) -> Result<Vec<Series>, Error> {
        let folders = bucket.list("").await?.folders;
        let folders = folders.iter().filter(|folder| layout::parse_series(folder).is_some());
        Ok(folders.map(|folder| Series::new(Arc::clone(bucket), folder, keys.clone())).collect())
    }

    /// Returns the series' folder, relative to the backup's URL.
    pub fn folder(&self) -> &str {
        &self.folder
    }

    /// Reads and checks one delta.
    pub async fn open(&self, name: DeltaName) -> Result<Delta, Error> {
        let path = layout::delta(&self.folder, name.from, name.to);
        let stored = self.bucket.get(&path, DELTA_BYTES_MAX).await?;
        let object = self.url(&path);
        let mut reader = Reader::open(stored, Kind::Delta, &path, &self.keys, &object)?;
        let content = reader.read_to_end(DELTA_BYTES_MAX as usize)?;
        parse(content.into(), &self.folder, name).map_err(|why| damaged(&object, why))
    }

    /// Reads and checks the state that a delta names.
    pub async fn state(&self, delta: &Delta) -> Result<State, Error> {
        read_json(&mut self.fetch(&delta.state, Kind::State).await?)
    }

    /// Downloads an object, and checks its size, hash and header.
    async fn fetch(&self, object: &ObjectRef, kind: Kind) -> Result<Reader, Error> {
        let stored = self.bucket.get(&object.name, object.size).await?;
        object.open(stored, kind, &self.keys, &self.url(&object.name))
    }

    fn url(&self, name: &str) -> String {
        self.bucket.url().object(name)
    }
}

/// Decodes and checks the content of a delta.
fn parse(mut content: Bytes, series: &str, name: DeltaName) -> Result<Delta, String> {
    let length = content.try_get_u32_le().ok().map(|length| length as usize);
    let length = length.filter(|length| *length <= content.len()).ok_or("it is incomplete")?;
    let head: Head = serde_json::from_slice(&content.split_to(length))
        .map_err(|error| format!("its JSON is invalid: {error}"))?;
    head.check(series, name)?;
    let Head { begins, state, files } = head;
    Ok(Delta { name, begins, state, files, inline: change::decode(content, name)? })
}

#[cfg(test)]
mod tests;
