//! Decodes a stored data entry into one version of a key.

use bytes::Bytes;

use crate::error::Error;
use crate::state::key;
use crate::state::value::{self, Value};

/// One version of a key, as it is stored.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct Versioned {
    /// The version.
    pub version: u64,
    /// The user's value; empty for a tombstone.
    pub value: Bytes,
    /// From this version on the value counts as absent; 0: never.
    pub expires_at_version: u64,
    /// Whether this version is a tombstone.
    pub tombstone: bool,
}

impl Versioned {
    /// Returns whether the key is absent for a read at `version`. Conditions and responses must
    /// treat it exactly like a missing key and not expose its version, since only some replicas may
    /// have compacted it away.
    pub fn is_absent_at(&self, version: u64) -> bool {
        value::is_absent_at(self.tombstone, self.expires_at_version, version)
    }
}

pub(crate) fn versioned(physical: &[u8], stored: &Bytes) -> Result<Versioned, Error> {
    let (_, version) =
        key::split_data(physical).ok_or_else(|| damaged(physical, "not a data key"))?;
    let value = Value::decode(stored).map_err(|why| damaged(physical, why))?;
    Ok(Versioned {
        version,
        value: value.bytes,
        expires_at_version: value.expires_at,
        tombstone: value.tombstone,
    })
}

/// Reports an undecodable entry. The file is unknown, because RocksDB's checksums matched. The key
/// is left out, because the error reaches logs and support reports.
pub(super) fn damaged(physical: &[u8], why: &str) -> Error {
    Error::corruption(
        std::path::Path::new("state"),
        0,
        format!("{why}, at a key of {} bytes", physical.len()),
    )
}
