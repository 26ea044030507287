//! Derives the keys of the log and of each file from a data key, and applies their ciphers.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use bytes::Bytes;
use coracle_storage_env::ReplicaId;
use coracle_storage_env::fs::faulty::SeededRng;
use parking_lot::Mutex;

/// Size of the random salt that begins a file.
pub(crate) const SALT_BYTES: usize = 32;
/// Bytes that sealing adds.
pub(crate) const TAG_BYTES: usize = 16;
/// Size of a block of AES.
const BLOCK_BYTES: usize = 16;

/// The bytes of any key.
pub(super) type Secret = [u8; 32];

/// The source of data keys, salts and nonces.
pub struct Entropy(Option<Mutex<SeededRng>>);

impl Entropy {
    /// Returns the generator of AWS-LC. A node's seed has too few bits for a key.
    pub fn system() -> Entropy {
        Entropy(None)
    }

    /// Returns a source that protects nothing, so that a seed can repeat a simulation.
    pub fn predictable_for_tests(seed: u64) -> Entropy {
        Entropy(Some(Mutex::new(SeededRng::new(seed))))
    }

    pub(super) fn draw<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        match self.0.as_ref().map(Mutex::lock) {
            None => aws_lc_rs::rand::fill(&mut bytes).expect("AWS-LC aborts rather than fail"),
            Some(mut rng) => bytes.fill_with(|| rng.next_u64() as u8),
        }
        bytes
    }
}

/// The key of one data directory. It never changes, and never leaves its node.
pub struct DataKey {
    secret: Secret,
    log: LessSafeKey,
    entropy: Entropy,
}

impl DataKey {
    pub(crate) fn new(secret: Secret, entropy: Entropy) -> Arc<DataKey> {
        let log = UnboundKey::new(&AES_256_GCM_SIV, &derive(&secret, &[], "coracle storage log"));
        let log = LessSafeKey::new(log.expect("the key has 256 bits"));
        Arc::new(DataKey { secret, log, entropy })
    }

    /// Encrypts the payload of a log entry, and binds it to the entry's place.
    pub(crate) fn seal(&self, replica: ReplicaId, index: u64, id: [u8; 16], plain: &[u8]) -> Bytes {
        let (nonce, place) = entry_inputs(replica, index, id);
        let mut sealed = Vec::with_capacity(plain.len() + TAG_BYTES);
        sealed.extend_from_slice(plain);
        let done = self.log.seal_in_place_append_tag(nonce, place, &mut sealed);
        done.expect("an entry is far below the cipher's limit of 64 GiB");
        sealed.into()
    }

    /// Decrypts the payload of a log entry; `None` if it was altered or belongs elsewhere.
    pub fn open(
        &self,
        replica: ReplicaId,
        index: u64,
        id: [u8; 16],
        sealed: &[u8],
    ) -> Option<Bytes> {
        let (nonce, place) = entry_inputs(replica, index, id);
        let mut plain = sealed.to_vec();
        let len = self.log.open_in_place(nonce, place, &mut plain).ok()?.len();
        plain.truncate(len);
        Some(plain.into())
    }

    /// Returns the content of a whole stored file.
    pub(crate) fn decrypt_file(&self, stored: &[u8]) -> Vec<u8> {
        let Some((salt, content)) = stored.split_at_checked(SALT_BYTES) else { return Vec::new() };
        let mut content = content.to_vec();
        self.file_key(salt).apply(SALT_BYTES as u64, &mut content);
        content
    }

    pub(crate) fn new_salt(&self) -> [u8; SALT_BYTES] {
        self.entropy.draw()
    }

    /// Accepts any salt, even a short one: a power cut may tear a file that was never synced, and
    /// its reader must still be able to open it.
    pub(crate) fn file_key(&self, salt: &[u8]) -> FileKey {
        let secret = derive(&self.secret, salt, "coracle storage file");
        let key = UnboundCipherKey::new(&AES_256, &secret).and_then(EncryptingKey::ctr);
        FileKey(key.expect("the key has 256 bits"))
    }
}

/// The key of one file.
pub(crate) struct FileKey(EncryptingKey);

impl FileKey {
    /// Encrypts or decrypts the bytes at `offset` of the stored file, in which the salt counts.
    pub(crate) fn apply(&self, offset: u64, data: &mut [u8]) {
        let (block, skipped) = (offset / BLOCK_BYTES as u64, offset as usize % BLOCK_BYTES);
        if skipped == 0 {
            return self.apply_from(block, data);
        }
        let (head, rest) = data.split_at_mut(data.len().min(BLOCK_BYTES - skipped));
        let mut keystream = [0; BLOCK_BYTES];
        self.apply_from(block, &mut keystream);
        head.iter_mut().zip(&keystream[skipped..]).for_each(|(byte, mask)| *byte ^= mask);
        self.apply_from(block + 1, rest);
    }

    fn apply_from(&self, block: u64, data: &mut [u8]) {
        let counter = EncryptionContext::Iv128(u128::from(block).to_be_bytes().into());
        self.0.less_safe_encrypt(data, counter).expect("CTR takes any length and counter");
    }
}

/// Computes 32 bytes of HKDF-SHA256.
pub(super) fn derive(secret: &Secret, salt: &[u8], info: &str) -> Secret {
    let mut derived = Secret::default();
    Salt::new(HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[info.as_bytes()], HKDF_SHA256)
        .and_then(|output| output.fill(&mut derived))
        .expect("HKDF-SHA256 can produce 32 bytes");
    derived
}

/// Returns an entry's nonce and associated data. The nonce repeats after a truncation, which under
/// GCM-SIV reveals only whether two entries are equal.
fn entry_inputs(replica: ReplicaId, index: u64, id: [u8; 16]) -> (Nonce, Aad<[u8; 32]>) {
    let mut place = [0; 32];
    place[..8].copy_from_slice(&index.to_le_bytes());
    place[8..16].copy_from_slice(&replica.0.to_le_bytes());
    place[16..].copy_from_slice(&id);
    let nonce = place.first_chunk().expect("a nonce has 12 bytes");
    (Nonce::assume_unique_for_key(*nonce), Aad::from(place))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The vectors of `FORMAT.md`, from `openssl kdf` and `openssl enc`. At 64 GiB, the counter
    /// outgrows 32 bits.
    #[test]
    fn keystream_matches_openssl_however_a_range_is_divided() {
        let key = DataKey::new([1; 32], Entropy::system()).file_key(&[2; 32]);
        for (offset, expected) in [
            (32, "92abdecd470465eb5ebe3fb4efb8af45d3040fcd621650d06b852ad6b82f1f0a699dffe2"),
            (45, "b8af45d3040fcd621650d06b852ad6b82f1f0a699dffe2ab8f2f6b2827c1ac40086b29de"),
            (
                68_719_476_717,
                "ca5d5e592f24ece09329ed0803007e185bc9dade0e38b2f65ff48761c8f55f5d47e90c1f",
            ),
            (
                1_099_511_627_781,
                "99c4345867729c47d952e4b9bbc7fb299cbf8f4be687a60e182d1e291280def99e73b923",
            ),
        ] {
            for cut in 0..=36 {
                let mut bytes = [0; 36];
                key.apply(offset, &mut bytes[..cut]);
                key.apply(offset + cut as u64, &mut bytes[cut..]);
                assert_eq!(bytes.map(|byte| format!("{byte:02x}")).concat(), expected, "{cut}");
            }
        }
    }

    #[test]
    fn entry_opens_only_unaltered_and_in_its_place() {
        let key = DataKey::new([1; 32], Entropy::system());
        let sealed = key.seal(ReplicaId(1), 2, [3; 16], b"value");
        assert_eq!(key.open(ReplicaId(1), 2, [3; 16], &sealed).unwrap(), "value");
        for (replica, index, id) in [(1 + (1 << 32), 2, 3), (1, 9, 3), (1, 2, 9)] {
            assert_eq!(key.open(ReplicaId(replica), index, [id; 16], &sealed), None);
        }
        for at in 0..sealed.len() {
            let mut altered = sealed.to_vec();
            altered[at] ^= 1;
            assert_eq!(key.open(ReplicaId(1), 2, [3; 16], &altered), None);
            assert_eq!(key.open(ReplicaId(1), 2, [3; 16], &sealed[..at]), None);
        }
    }

    #[test]
    fn entries_in_one_place_share_no_keystream() {
        let key = DataKey::new([1; 32], Entropy::system());
        let seal = |plain: &[u8]| key.seal(ReplicaId(1), 2, [3; 16], plain);
        assert_ne!(seal(b"one beginning, a")[..8], seal(b"one beginning, b")[..8]);
    }
}
