//! Reads a file of `storage.keys`, for a node and for `coracle doctor --here`.
#![allow(
    clippy::disallowed_methods,
    reason = "a key may come from a pipe, which the env cannot read"
)]

use std::io::{self, Read};
use std::path::Path;

/// Bytes read from a key file. A longer file is no key, and fails to parse.
const FILE_BYTES_MAX: u64 = 4_096;

/// Returns the key in a file. The error includes the remedy, and none of the content. Blocks.
pub fn read_storage_key(path: &Path) -> io::Result<[u8; 32]> {
    let mut content = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content));
    read.map_err(|error| {
        io::Error::new(error.kind(), format!("{error}. Correct the file or the setting"))
    })?;
    let secret = coracle_backup::Key::parse_secret(&content)
        .map_err(|error| io::Error::other(error.to_string()))?;
    // Half of a key in hex, or a password, would pass for raw bytes.
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    if content == secret && content.iter().all(is_text) {
        return Err(io::Error::other(
            "it holds 32 characters of text, but a key has 64 hex digits. Restore the file if data \
             uses this key; otherwise make one with `openssl rand -hex 32`",
        ));
    }
    Ok(secret)
}
