//! Defines the format version, decoding errors and length prefixes that all commands share.

use bytes::{BufMut, BytesMut};

use crate::wire::{Malformed, Reader};

/// The only command format that this release writes and reads. It is an entry's first byte; 0 and
/// 255 mark Raft's own entries.
pub const FORMAT_VERSION: u8 = 1;

/// A command decoding error. It always stops apply: replicas would diverge permanently if one
/// skipped a command that another applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Written by a newer release.
    #[error("command has format version {found}, newest supported is {FORMAT_VERSION}")]
    UnknownVersion {
        /// The entry's first byte.
        found: u8,
    },
    /// Corrupt, or written by a newer release that did not raise the format version.
    #[error("unknown {what} {found}")]
    UnknownKind {
        /// The field with the unknown tag.
        what: &'static str,
        /// The tag's value.
        found: u8,
    },
    /// Not a command.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

pub(super) fn put_len(out: &mut BytesMut, len: usize) {
    out.put_u32(u32::try_from(len).expect("an entry is bounded far below 4 GiB"));
}

pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.put_slice(bytes);
}

pub(crate) fn put_list<T>(out: &mut BytesMut, items: &[T], put: impl Fn(&T, &mut BytesMut)) {
    put_len(out, items.len());
    items.iter().for_each(|item| put(item, out));
}

pub(crate) fn get_list<T>(
    reader: &mut Reader,
    get: impl Fn(&mut Reader) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let count = reader.count(1)?;
    (0..count).map(|_| get(reader)).collect()
}
