//! Parses key files, and derives the id of a key and the key of each object.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use data_encoding::HEXLOWER_PERMISSIVE;

use crate::error::Error;

/// Size of a key.
const KEY_BYTES: usize = 32;

/// The id of a key, as an object's header stores it.
pub(crate) type KeyId = [u8; 8];

/// A secret that encrypts backups. `Debug` shows only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    secret: [u8; KEY_BYTES],
    id: KeyId,
}

impl Key {
    /// Parses a key file: exactly 32 bytes, or text with 64 hex digits or with 32 bytes in base64.
    /// Text may have surrounding white space and a byte order mark.
    pub fn parse(file_bytes: &[u8]) -> Result<Key, Error> {
        Key::parse_secret(file_bytes).map(Key::from_secret)
    }

    /// Returns the bytes of the key in such a file. Keys of data directories have the same form.
    pub fn parse_secret(file_bytes: &[u8]) -> Result<[u8; KEY_BYTES], Error> {
        // A byte order mark selects UTF-16, which Windows PowerShell's `>` writes.
        let (text, ..) = encoding_rs::UTF_8.decode(file_bytes);
        let secret = file_bytes.try_into().ok().or_else(|| decode(text.trim()));
        secret.ok_or_else(|| {
            Error::Invalid(format!(
                "a key file holds 64 hex digits, 32 bytes in base64, or exactly 32 raw bytes; this \
                 one has {} bytes and is none of these. Restore the file if data uses this key; \
                 otherwise make one with `openssl rand -hex 32`",
                file_bytes.len()
            ))
        })
    }

    fn from_secret(secret: [u8; KEY_BYTES]) -> Key {
        let derived = derive(&secret, &[], &[b"coracle backup key id"]);
        Key { secret, id: std::array::from_fn(|at| derived[at]) }
    }

    /// Returns the id: 16 hex digits that reveal nothing about the key.
    pub fn id(&self) -> String {
        format_id(self.id)
    }

    pub(crate) fn raw_id(&self) -> KeyId {
        self.id
    }

    /// Derives the key of one object. The name is an input too, so that two objects never share a
    /// key and its nonces, even if their salts are equal.
    pub(crate) fn cipher(&self, salt: &[u8], name: &[u8]) -> LessSafeKey {
        let derived = derive(&self.secret, salt, &[b"coracle backup object ", name]);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &derived).expect("the key has 256 bits"))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// The keys of a node or command: the first encrypts, and all decrypt. The default has none, and
/// writes and reads only unencrypted objects. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    all: Arc<[Key]>,
    allows_unencrypted: bool,
}

impl Keys {
    /// Creates a list whose first key encrypts.
    pub fn new(keys: Vec<Key>) -> Keys {
        Keys { all: keys.into(), allows_unencrypted: false }
    }

    /// Also accepts unencrypted objects, which anyone can forge.
    pub fn allowing_unencrypted(self) -> Keys {
        Keys { allows_unencrypted: true, ..self }
    }

    pub(crate) fn accept_unencrypted(&self) -> bool {
        self.allows_unencrypted || self.is_empty()
    }

    /// Returns the id of the key that encrypts.
    pub fn first_id(&self) -> Option<String> {
        self.first().map(Key::id)
    }

    /// Returns whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn first(&self) -> Option<&Key> {
        self.all.first()
    }

    pub(crate) fn find(&self, id: KeyId) -> Option<&Key> {
        self.all.iter().find(|key| key.id == id)
    }
}

/// Formats an id as hex digits, in the order of its bytes.
pub(crate) fn format_id(id: KeyId) -> String {
    format!("{:016x}", u64::from_be_bytes(id))
}

/// Computes 32 bytes of HKDF-SHA256.
fn derive(secret: &[u8], salt: &[u8], info: &[&[u8]]) -> [u8; KEY_BYTES] {
    let mut derived = [0; KEY_BYTES];
    Salt::new(HKDF_SHA256, salt)
        .extract(secret)
        .expand(info, HKDF_SHA256)
        .and_then(|output| output.fill(&mut derived))
        .expect("HKDF-SHA256 can produce 32 bytes");
    derived
}

/// Decodes hex, or base64 in either alphabet and with optional padding.
fn decode(text: &str) -> Option<[u8; KEY_BYTES]> {
    let bytes = if text.len() == 2 * KEY_BYTES {
        HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?
    } else {
        let text = text.strip_suffix('=').unwrap_or(text);
        STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).ok()?
    };
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests;
