//! Seals a data key with a storage key, as the content of the file `ENCRYPTION`.

use std::ops::Range;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use data_encoding::HEXLOWER;

use super::keys::{Entropy, Secret, derive};

const MAGIC: &[u8] = b"coracenc";
const FORMAT: u32 = 1;
/// Positions in the header, which the sealed key follows.
const KEY_ID: Range<usize> = 12..20;
const NONCE: Range<usize> = 20..32;

/// An operator's key, from a file of `storage.keys`. It encrypts only data keys.
pub struct StorageKey {
    id: [u8; 8],
    cipher: LessSafeKey,
}

impl StorageKey {
    /// Derives the id and the cipher from the bytes of a key.
    pub fn new(secret: [u8; 32]) -> StorageKey {
        let id = derive(&secret, &[], "coracle storage key id");
        let key = UnboundKey::new(&AES_256_GCM, &derive(&secret, &[], "coracle storage wrap"));
        let cipher = LessSafeKey::new(key.expect("the key has 256 bits"));
        StorageKey { id: std::array::from_fn(|at| id[at]), cipher }
    }

    /// Returns the id: 16 hex digits that reveal nothing about the key.
    pub fn id(&self) -> String {
        HEXLOWER.encode(&self.id)
    }
}

pub(super) fn seal(secret: &Secret, key: &StorageKey, entropy: &Entropy) -> Vec<u8> {
    let nonce: [u8; NONCE_LEN] = entropy.draw();
    let mut file = [MAGIC, &FORMAT.to_le_bytes(), &key.id, &nonce].concat();
    let (nonce, mut sealed) = (Nonce::assume_unique_for_key(nonce), secret.to_vec());
    let done = key.cipher.seal_in_place_append_tag(nonce, Aad::from(&file), &mut sealed);
    done.expect("GCM can seal 32 bytes");
    file.extend(sealed);
    file.extend(crc32fast::hash(&file).to_le_bytes());
    file
}

pub(super) fn is_sealed_by(file: &[u8], key: &StorageKey) -> bool {
    file.get(KEY_ID) == Some(&key.id)
}

/// Returns the data key. The checksum tells damage from a wrong key.
pub(super) fn open(path: &Path, file: &[u8], keys: &[StorageKey]) -> Result<Secret, String> {
    let path = path.display();
    let damaged = || {
        format!(
            "{path} is damaged. Restore it from a copy of this directory, or start this node empty \
             in a new directory: its cluster rebuilds its replicas"
        )
    };
    let (checked, crc) = file.split_last_chunk().ok_or_else(damaged)?;
    let format = checked.strip_prefix(MAGIC).and_then(<[u8]>::first_chunk);
    let format = format.filter(|_| crc32fast::hash(checked) == u32::from_le_bytes(*crc));
    let format = u32::from_le_bytes(*format.ok_or_else(damaged)?);
    if format != FORMAT {
        return Err(format!(
            "{path} has format {format}, this program reads up to {FORMAT}: start the newer \
             release that wrote it"
        ));
    }
    let (header, sealed) = checked.split_at_checked(NONCE.end).ok_or_else(damaged)?;
    let Some(key) = keys.iter().find(|key| is_sealed_by(header, key)) else {
        let ids: Vec<String> = keys.iter().map(StorageKey::id).collect();
        let given = match ids.is_empty() {
            true => "is empty".to_owned(),
            false => format!("has only {}", ids.join(", ")),
        };
        return Err(format!(
            "{path}: the directory is encrypted with the key {}, but storage.keys {given}. Add the \
             file with that key to storage.keys",
            HEXLOWER.encode(&header[KEY_ID])
        ));
    };
    let nonce = Nonce::try_assume_unique_for_key(&header[NONCE]).expect("it has 12 bytes");
    let mut sealed = sealed.to_vec();
    let secret = key.cipher.open_in_place(nonce, Aad::from(header), &mut sealed).ok();
    secret.and_then(|secret| Secret::try_from(&*secret).ok()).ok_or_else(damaged)
}
