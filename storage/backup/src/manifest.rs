//! Defines the manifest and the file lists, and checks that they are consistent.
//!
//! The manifest names one file list per arc, and each list names its data files, always with size
//! and SHA-256. A valid manifest therefore vouches for every byte of its base.
//!
//! Lists keep the manifest small: a terabyte has 65,000 files, whose names would otherwise have to
//! pass through the meta group.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::{ring, v1};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::object::{self, Kind, Reader, damaged, sha256};

pub(crate) mod json;

/// Maximum size of a manifest or file list, both stored and as JSON. It bounds a reader's memory,
/// and is twice what the most shards with the most keyspaces need. Beyond: the object is damaged.
pub const JSON_BYTES_MAX: u64 = 512 << 20;

/// Maximum stored size of a data file, which a reader holds in memory. Writers end a file at a
/// quarter of it. Beyond: the list that names the file is damaged.
pub const FILE_BYTES_MAX: u64 = 64 << 20;

/// The name and identity of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// Its name, relative to the backup's URL.
    pub name: String,
    /// Its stored size in bytes.
    #[serde(with = "json::decimal")]
    pub size: u64,
    /// The SHA-256 of its stored bytes.
    #[serde(with = "json::binary")]
    pub sha256: [u8; 32],
}

impl ObjectRef {
    /// Describes the object that has these stored bytes.
    pub fn new(name: String, stored: &[u8]) -> ObjectRef {
        ObjectRef { name, size: stored.len() as u64, sha256: sha256(stored) }
    }

    /// Checks size and hash, then the header. Errors name `object`.
    pub(crate) fn open(
        &self,
        stored: Bytes,
        kind: Kind,
        keys: &Keys,
        object: &str,
    ) -> Result<Reader, Error> {
        if stored.len() as u64 != self.size {
            let why = format!("it has {} bytes, but was written with {}", stored.len(), self.size);
            return Err(damaged(object, why));
        }
        if sha256(&stored) != self.sha256 {
            return Err(damaged(object, "its SHA-256 differs from the one it was written with"));
        }
        Reader::open(stored, kind, &self.name, keys, object)
    }

    pub(crate) fn check(&self, folder: &str, size_max: u64) -> Result<(), String> {
        let ObjectRef { name, size, .. } = self;
        if !layout::is_inside(folder, name) {
            return Err(format!("it names {name:?}, which is not in the base's folder"));
        }
        if *size > size_max {
            return Err(format!("it gives {name} a size of {size} bytes, the limit is {size_max}"));
        }
        Ok(())
    }
}

/// The records of one keyspace in one data file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The keyspace's id.
    pub keyspace: u32,
    /// The lowest key.
    #[serde(with = "json::binary")]
    pub first_key: Bytes,
    /// The highest key.
    #[serde(with = "json::binary")]
    pub last_key: Bytes,
    /// Number of records; at least 1.
    #[serde(with = "json::decimal")]
    pub records: u64,
    /// Bytes of their keys and values.
    #[serde(with = "json::decimal")]
    pub bytes: u64,
}

/// A data file and what it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// The file.
    pub object: ObjectRef,
    /// Its parts, ascending by keyspace.
    pub parts: Vec<Part>,
}

impl FileEntry {
    /// Returns the number of records.
    pub fn records(&self) -> u64 {
        total(self.parts.iter().map(|part| part.records))
    }

    /// Returns the bytes of keys and values.
    pub fn bytes(&self) -> u64 {
        total(self.parts.iter().map(|part| part.bytes))
    }
}

/// The data files of one arc.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList {
    /// The files, ascending by keyspace and key, without overlap.
    pub files: Vec<FileEntry>,
}

impl FileList {
    /// Returns the object to store under `name`, and its identity. `salt` must be random.
    pub fn seal(&self, name: &str, keys: &Keys, salt: [u8; 32]) -> (Bytes, ObjectRef) {
        let stored = object::seal(Kind::FileList, name, keys, salt, &to_json(self));
        let list = ObjectRef::new(name.to_owned(), &stored);
        (stored, list)
    }

    /// Reads the list of `arc` and checks it. Errors name `object`.
    pub(crate) fn open(
        stored: Bytes,
        arc: &ArcEntry,
        folder: &str,
        keys: &Keys,
        object: &str,
    ) -> Result<FileList, Error> {
        let list: FileList =
            read_json(&mut arc.list.open(stored, Kind::FileList, keys, object)?)?;
        list.check(arc, folder).map_err(|why| damaged(object, why))?;
        Ok(list)
    }

    fn check(&self, arc: &ArcEntry, folder: &str) -> Result<(), String> {
        let mut previous = None;
        for file in &self.files {
            file.object.check(folder, FILE_BYTES_MAX)?;
            for part in &file.parts {
                let first = Some((part.keyspace, &part.first_key));
                if part.records == 0 || part.first_key > part.last_key || first <= previous {
                    return Err(format!("a part of {} is empty or out of order", file.object.name));
                }
                previous = Some((part.keyspace, &part.last_key));
            }
        }
        if ArcEntry::new(arc.shard, arc.start, arc.end, arc.list.clone(), self) != *arc {
            return Err("its totals differ from those in the manifest".to_owned());
        }
        Ok(())
    }
}

/// The size of one keyspace in one arc.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceTotal {
    /// The keyspace's id.
    pub keyspace: u32,
    /// Number of records.
    #[serde(with = "json::decimal")]
    pub records: u64,
    /// Bytes of their keys and values.
    #[serde(with = "json::decimal")]
    pub bytes: u64,
}

/// One arc of a base: its file list and the totals of that list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArcEntry {
    /// The shard that owned the arc.
    #[serde(with = "json::decimal")]
    pub shard: u64,
    /// First position.
    #[serde(with = "json::decimal")]
    pub start: u64,
    /// One past the last position; 0 means 2⁶⁴.
    #[serde(with = "json::decimal")]
    pub end: u64,
    /// The file list.
    pub list: ObjectRef,
    /// Number of data files.
    #[serde(with = "json::decimal")]
    pub files: u64,
    /// Stored size of the data files and the list.
    #[serde(with = "json::decimal")]
    pub stored_bytes: u64,
    /// The keyspaces that have records in the arc, ascending by id.
    pub keyspaces: Vec<KeyspaceTotal>,
}

impl ArcEntry {
    /// Sums up `files`, which are stored as `list`.
    pub fn new(shard: u64, start: u64, end: u64, list: ObjectRef, files: &FileList) -> ArcEntry {
        let files = &files.files;
        let mut totals = BTreeMap::<u32, KeyspaceTotal>::new();
        for part in files.iter().flat_map(|file| &file.parts) {
            let sum = totals.entry(part.keyspace).or_default();
            sum.keyspace = part.keyspace;
            sum.records = sum.records.saturating_add(part.records);
            sum.bytes = sum.bytes.saturating_add(part.bytes);
        }
        let stored_bytes = total(files.iter().map(|file| file.object.size).chain([list.size]));
        let keyspaces = totals.into_values().collect();
        ArcEntry { shard, start, end, list, files: files.len() as u64, stored_bytes, keyspaces }
    }

    /// Returns the number of records.
    pub fn records(&self) -> u64 {
        total(self.keyspaces.iter().map(|keyspace| keyspace.records))
    }

    /// Returns the bytes of keys and values.
    pub fn bytes(&self) -> u64 {
        total(self.keyspaces.iter().map(|keyspace| keyspace.bytes))
    }

    /// Encodes the entry for the controller.
    pub fn to_json(&self) -> Bytes {
        to_json(self).into()
    }

    /// Decodes the result of [`ArcEntry::to_json`].
    pub fn from_json(json: &[u8]) -> Result<ArcEntry, Error> {
        serde_json::from_slice(json)
            .map_err(|error| Error::Invalid(format!("invalid entry of an arc: {error}")))
    }
}

/// The ring that a backup covers. Only a cluster with several rings names it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingEntry {
    /// Its name.
    pub name: String,
    /// The regions of its layout, which may hold its keys.
    pub regions: Vec<String>,
}

/// The description of a base. It is written last: without it, there is no base.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The cluster that wrote the base.
    pub cluster_id: String,
    /// The lost cluster that it replaces; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub continues: String,
    /// The version at which all shards were read.
    #[serde(with = "json::decimal")]
    pub version: u64,
    /// When the version was fixed, in milliseconds since 1970 by the controller's wall clock.
    #[serde(with = "json::decimal")]
    pub taken_at_ms: u64,
    /// When the last arc was uploaded, by the same clock.
    #[serde(with = "json::decimal")]
    pub completed_at_ms: u64,
    /// The release that wrote the manifest.
    pub program: String,
    /// Seed of the position hash.
    #[serde(with = "json::decimal")]
    pub hash_seed: u64,
    /// The ring; `None` if it was the cluster's only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring: Option<RingEntry>,
    /// The ring's voters per shard.
    pub replicas: u32,
    /// The ring's number of nodes.
    pub nodes: u32,
    /// The keyspaces in the base.
    #[serde(with = "json::messages")]
    pub keyspaces: Vec<v1::Keyspace>,
    /// Names of the keyspaces that were left out.
    pub without: Vec<String>,
    /// The settings of those among them that the backup leaves out on request.
    #[serde(with = "json::messages", default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<v1::Keyspace>,
    /// The cluster's grants, without those on the keyspaces of other rings.
    #[serde(with = "json::messages")]
    pub grants: Vec<v1::Grant>,
    /// The cluster's whole access policy, as an encoded [`v1::Policy`], so that no field of it can
    /// be forgotten here. Empty if the cluster has none, or if release 0.2.0 wrote the manifest.
    #[serde(with = "json::binary", default, skip_serializing_if = "Bytes::is_empty")]
    pub policy: Bytes,
    /// The cluster's recorded erasures.
    #[serde(with = "json::messages")]
    pub erasures: Vec<v1::Erasure>,
    /// The arcs in ring order. They cover every position once.
    pub arcs: Vec<ArcEntry>,
}

impl Manifest {
    /// Returns the number of records.
    pub fn records(&self) -> u64 {
        total(self.arcs.iter().map(ArcEntry::records))
    }

    /// Returns the bytes of keys and values.
    pub fn bytes(&self) -> u64 {
        total(self.arcs.iter().map(ArcEntry::bytes))
    }

    /// Returns the number of data files.
    pub fn files(&self) -> u64 {
        total(self.arcs.iter().map(|arc| arc.files))
    }

    /// Returns the stored size of the data files and file lists.
    pub fn stored_bytes(&self) -> u64 {
        total(self.arcs.iter().map(|arc| arc.stored_bytes))
    }

    /// Returns the object to store under `name`. `salt` must be random.
    pub fn seal(&self, name: &str, keys: &Keys, salt: [u8; 32]) -> Bytes {
        object::seal(Kind::Manifest, name, keys, salt, &to_json(self))
    }

    /// Checks that readers accept this manifest in `folder`, or returns why they do not.
    pub fn check(&self, folder: &str) -> Result<(), String> {
        if layout::parse_version(folder) != Some(self.version) {
            return Err(format!("its version, {}, is not that of its folder", self.version));
        }
        let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
        for v1::Keyspace { id, name, entity_rule, .. } in self.keyspaces.iter().chain(&self.omitted)
        {
            if !ids.insert(*id) || !names.insert(name) {
                return Err(format!("it repeats the id or name of keyspace {name:?}"));
            }
            EntityRule::from_request(entity_rule.as_ref()).map_err(|error| {
                format!("keyspace {name:?} has an invalid entity rule: {error}")
            })?;
        }
        let ids: BTreeSet<u32> = self.keyspaces.iter().map(|keyspace| keyspace.id).collect();
        let (mut arcs, mut lists) = (Vec::new(), BTreeSet::new());
        for ArcEntry { shard, start, end, list, keyspaces, .. } in &self.arcs {
            let arc = ring::Arc::new(*start, *end);
            arcs.push(arc.ok_or_else(|| format!("the arc of shard {shard} is empty"))?);
            list.check(folder, JSON_BYTES_MAX)?;
            if !lists.insert(&list.name) {
                return Err(format!("two arcs have the file list {}", list.name));
            }
            if let Some(id) = keyspaces.iter().map(|sum| sum.keyspace).find(|id| !ids.contains(id))
            {
                return Err(format!("shard {shard} has records of the unlisted keyspace {id}"));
            }
        }
        ring::check_tiling(arcs).map_err(|error| error.to_string())
    }

    /// Reads the manifest of `folder` and checks it. Also returns the id of the key that encrypted
    /// it. Errors name `object`.
    pub(crate) fn open(
        stored: Bytes,
        folder: &str,
        keys: &Keys,
        object: &str,
    ) -> Result<(Manifest, Option<String>), Error> {
        let name = layout::manifest(folder);
        let mut reader = Reader::open(stored, Kind::Manifest, &name, keys, object)?;
        let manifest: Manifest = read_json(&mut reader)?;
        manifest.check(folder).map_err(|why| damaged(object, why))?;
        Ok((manifest, reader.key_id()))
    }
}

/// Adds numbers that come from a bucket, and so may be arbitrarily large.
fn total(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these types have a JSON form")
}

pub(crate) fn read_json<T: DeserializeOwned>(reader: &mut Reader) -> Result<T, Error> {
    let json = reader.read_to_end(JSON_BYTES_MAX as usize)?;
    serde_json::from_slice(&json)
        .map_err(|error| damaged(reader.object(), format!("its JSON is invalid: {error}")))
}

#[cfg(test)]
mod tests;
