//! Encrypts and authenticates the numbered sectors of a temporary file, with the cipher of the
//! backup's objects.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// The key of one file. No two sectors may be sealed with the same number.
pub(crate) struct SectorCipher(LessSafeKey);

impl SectorCipher {
    /// Bytes that sealing adds to a sector.
    pub(crate) const TAG_BYTES: usize = 16;

    /// `secret` must be random, and serve no other file.
    pub(crate) fn new(secret: &[u8; 32]) -> SectorCipher {
        let key = UnboundKey::new(&AES_256_GCM, secret).expect("the key has 256 bits");
        SectorCipher(LessSafeKey::new(key))
    }

    /// Encrypts a sector, and appends its tag.
    pub(crate) fn seal(&self, number: u64, sector: &mut Vec<u8>) {
        let sealed = self.0.seal_in_place_append_tag(nonce(number), Aad::empty(), sector);
        sealed.expect("a sector is far below the size limit of AES-GCM");
    }

    /// Decrypts a sealed sector. Returns `None` if it was changed, or has another number.
    pub(crate) fn open<'a>(&self, number: u64, sealed: &'a mut [u8]) -> Option<&'a [u8]> {
        let sector = self.0.open_in_place(nonce(number), Aad::empty(), sealed).ok()?;
        Some(sector)
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
