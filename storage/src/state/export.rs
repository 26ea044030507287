//! Reads the keys of a view as of one version, in slices of bounded work. Unlike a scan, a slice
//! also ends among dead keys, and values are not copied.

use std::ops::ControlFlow;

use crate::error::Error;
use crate::state::engine::View;
use crate::state::read::STEPS_BEFORE_SEEK;
use crate::state::versioned::damaged;
use crate::state::{key, value};

/// A key that exists at the version being read.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct LiveKey<'a> {
    /// The keyspace.
    pub keyspace: u32,
    /// The user key.
    pub key: &'a [u8],
    /// The user's value.
    pub value: &'a [u8],
    /// The version that wrote the value.
    pub version: u64,
    /// Version at which the value expires; 0: never.
    pub expires_at_version: u64,
}

/// The part of a keyspace that [`read_slice`] reads.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct SliceRequest<'a> {
    /// The keyspace.
    pub keyspace: u32,
    /// The first user key.
    pub from: &'a [u8],
    /// The version to read.
    pub version: u64,
    /// Bytes of stored entries after which no further key is begun. Must not be 0.
    pub bytes_max: u64,
}

/// The end of a slice.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct Slice {
    /// First user key of the next slice; `None` at the end of the keyspace.
    pub next: Option<Vec<u8>>,
    /// Bytes of the stored entries that were read, including dead and superseded ones.
    pub bytes_read: u64,
}

/// Passes each key that is neither deleted nor expired at the version to `visit`, in key order.
/// [`ControlFlow::Break`] ends the slice after that key.
pub fn read_slice(
    view: &dyn View,
    request: SliceRequest<'_>,
    mut visit: impl FnMut(LiveKey<'_>) -> ControlFlow<()>,
) -> Result<Slice, Error> {
    let SliceRequest { keyspace, from, version: version_max, bytes_max } = request;
    let mut cursor = view.seek(key::data_range(keyspace, from, None), false)?;
    let (mut prefix, mut user_key) = (Vec::new(), Vec::new());
    let (mut bytes_read, mut steps, mut is_resolved, mut is_ended) = (0, 0, false, false);
    while let Some((physical, stored)) = cursor.entry()? {
        let malformed = || damaged(physical, "not a data key");
        let (entry_prefix, version) = key::split_data(physical).ok_or_else(malformed)?;
        if entry_prefix != prefix.as_slice() {
            user_key.clear();
            key::decode_prefix_into(entry_prefix, &mut user_key).ok_or_else(malformed)?;
            if is_ended || bytes_read >= bytes_max {
                return Ok(Slice { next: Some(user_key), bytes_read });
            }
            prefix.clear();
            prefix.extend_from_slice(entry_prefix);
            (steps, is_resolved) = (0, false);
        }
        bytes_read += (physical.len() + stored.len()) as u64;
        if !is_resolved && version <= version_max {
            is_resolved = true;
            let (tombstone, expires_at_version) =
                value::decode_header(stored).map_err(|why| damaged(physical, why))?;
            if !value::is_absent_at(tombstone, expires_at_version, version_max) {
                let (key, value) = (user_key.as_slice(), &stored[value::HEADER_BYTES..]);
                let live = LiveKey { keyspace, key, value, version, expires_at_version };
                is_ended = visit(live).is_break();
            }
        }
        steps += 1;
        if steps < STEPS_BEFORE_SEEK {
            cursor.advance();
        } else if is_resolved {
            cursor.seek_to(&key::data_prefix_end(&prefix))?;
        } else {
            cursor.seek_to(&key::data_at(&prefix, version_max))?;
        }
    }
    Ok(Slice { next: None, bytes_read })
}
