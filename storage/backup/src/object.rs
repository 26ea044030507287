//! Writes and reads the `.crb` container: a header, then compressed and optionally encrypted
//! blocks. `FORMAT.md` specifies the bytes.
//!
//! Each block's checksum and authentication tag cover the header, the block's number and whether it
//! is the last one, so a block is valid only at its place in its object.

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::{Buf, BufMut, Bytes};
use zstd::bulk::{Compressor, Decompressor};

use crate::error::Error;
use crate::keys::{Key, KeyId, Keys, format_id};

/// The format version of bases: the one that this release writes, and the newest that it reads.
pub const FORMAT_VERSION: u16 = 1;

/// The same for the objects of deltas.
const DELTA_FORMAT_VERSION: u16 = 2;

/// Uncompressed size at which a block ends. Larger blocks hardly compress better, and requests wait
/// longer for the processor while one is compressed.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;

/// Maximum uncompressed size of a block, which leaves room for the largest record and bounds a
/// reader's memory. Beyond: the object is damaged.
pub(crate) const BLOCK_BYTES_MAX: usize = 2 << 20;

/// The fastest regular level of zstd, because uploads share the processors with requests.
const COMPRESSION_LEVEL: i32 = 1;

const MAGIC: &[u8; 8] = b"coracbak";
const CHECKSUM_BYTES: usize = 4;
/// Size of the fields that begin the header in every format version: magic, length and version.
const PREAMBLE_BYTES: usize = 12;
/// Size of the header before the name.
const FIXED_HEADER_BYTES: usize = 54;
/// Size of the fields before a block's payload: two lengths and the last-block flag.
const BLOCK_HEAD_BYTES: usize = 9;

const CIPHER_NONE: u8 = 0;
const CIPHER_AES_256_GCM: u8 = 1;

/// What an object holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Data = 1,
    FileList = 2,
    Manifest = 3,
    Delta = 4,
    Changes = 5,
    State = 6,
    Successor = 7,
}

impl Kind {
    fn format_version(self) -> u16 {
        match self {
            Kind::Data | Kind::FileList | Kind::Manifest => FORMAT_VERSION,
            Kind::Delta | Kind::Changes | Kind::State | Kind::Successor => DELTA_FORMAT_VERSION,
        }
    }
}

/// Returns the SHA-256 of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub(crate) fn damaged(object: &str, why: impl Into<String>) -> Error {
    Error::Damaged { object: object.to_owned(), why: why.into() }
}

/// What binds the next block to its place.
struct Binding {
    header_hash: [u8; 32],
    cipher: Option<LessSafeKey>,
    number: u64,
}

impl Binding {
    /// Returns the bytes that the checksum and the tag cover besides the payload.
    fn context(&self, head: &[u8]) -> Vec<u8> {
        [&self.header_hash[..], &self.number.to_le_bytes()[..], head].concat()
    }

    fn nonce(&self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.number.to_le_bytes());
        Nonce::assume_unique_for_key(nonce)
    }
}

fn block_checksum(context: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(context);
    hasher.update(payload);
    hasher.finalize()
}

/// Builds an object in memory.
pub(crate) struct Writer {
    stored: Vec<u8>,
    payload: Vec<u8>,
    binding: Binding,
    compressor: Compressor<'static>,
}

impl Writer {
    /// Starts an object, which the first key encrypts. `salt` must be random.
    pub(crate) fn new(kind: Kind, name: &str, keys: &Keys, salt: [u8; 32]) -> Writer {
        let key = keys.first();
        let length = FIXED_HEADER_BYTES + name.len() + CHECKSUM_BYTES;
        let mut stored = MAGIC.to_vec();
        stored.put_u16_le(length.try_into().expect("names are far shorter than 64 KiB"));
        stored.put_u16_le(kind.format_version());
        stored.put_u8(kind as u8);
        stored.put_u8(if key.is_some() { CIPHER_AES_256_GCM } else { CIPHER_NONE });
        stored.put_slice(&key.map(Key::raw_id).unwrap_or_default());
        stored.put_slice(&salt);
        stored.put_slice(name.as_bytes());
        let checksum = crc32fast::hash(&stored);
        stored.put_u32_le(checksum);
        let cipher = key.map(|key| key.cipher(&salt, name.as_bytes()));
        Writer {
            binding: Binding { header_hash: sha256(&stored), cipher, number: 0 },
            stored,
            payload: Vec::new(),
            compressor: Compressor::new(COMPRESSION_LEVEL).expect("the level is valid"),
        }
    }

    /// Returns the header and the blocks so far.
    pub(crate) fn stored(&self) -> &[u8] {
        &self.stored
    }

    /// Appends a block that is not the last.
    pub(crate) fn push(&mut self, content: &[u8]) {
        self.append(content, false);
    }

    /// Appends the last block and returns the object.
    pub(crate) fn finish(mut self, content: &[u8]) -> Bytes {
        self.append(content, true);
        self.stored.shrink_to_fit();
        self.stored.into()
    }

    fn append(&mut self, content: &[u8], is_last: bool) {
        assert!(content.len() <= BLOCK_BYTES_MAX, "a block never exceeds BLOCK_BYTES_MAX");
        self.payload.clear();
        self.payload.reserve(zstd::compress_bound(content.len()));
        self.compressor
            .compress_to_buffer(content, &mut self.payload)
            .expect("the buffer fits the worst case");
        let cipher = self.binding.cipher.as_ref();
        let tag_bytes = cipher.map_or(0, |cipher| cipher.algorithm().tag_len());

        let start = self.stored.len();
        self.stored.put_u32_le((self.payload.len() + tag_bytes) as u32);
        self.stored.put_u32_le(content.len() as u32);
        self.stored.put_u8(is_last.into());
        let context = self.binding.context(&self.stored[start..]);
        if let Some(cipher) = cipher {
            cipher
                .seal_in_place_append_tag(
                    self.binding.nonce(),
                    Aad::from(&context),
                    &mut self.payload,
                )
                .expect("a block is far below the size limit of AES-GCM");
        }
        self.stored.put_slice(&self.payload);
        self.stored.put_u32_le(block_checksum(&context, &self.payload));
        self.binding.number += 1;
    }
}

/// Returns an object that holds `content`, cut into blocks.
pub(crate) fn seal(kind: Kind, name: &str, keys: &Keys, salt: [u8; 32], content: &[u8]) -> Bytes {
    let mut writer = Writer::new(kind, name, keys, salt);
    let mut blocks = content.chunks(BLOCK_BYTES);
    let last = blocks.next_back().unwrap_or_default();
    blocks.for_each(|block| writer.push(block));
    writer.finish(last)
}

/// Returns a data file or file list with the same blocks under another name, which is part of its
/// header and of its key. `salt` must be random.
pub fn rename(
    stored: Bytes,
    name: &str,
    new_name: &str,
    keys: &Keys,
    salt: [u8; 32],
) -> Result<Bytes, Error> {
    let is_list = Header::parse(&stored, FORMAT_VERSION, name)?.kind == Kind::FileList as u8;
    let kind = if is_list { Kind::FileList } else { Kind::Data };
    let mut reader = Reader::open(stored, kind, name, keys, name)?;
    let mut writer = Writer::new(kind, new_name, keys, salt);
    let mut last = reader.next_block()?.unwrap_or_default();
    while let Some(next) = reader.next_block()? {
        writer.push(&std::mem::replace(&mut last, next));
    }
    Ok(writer.finish(&last))
}

/// The fields of a header whose checksum and format version are valid.
struct Header<'a> {
    /// The whole header.
    bytes: &'a [u8],
    kind: u8,
    cipher: u8,
    key_id: KeyId,
    salt: &'a [u8],
    name: &'a [u8],
}

impl<'a> Header<'a> {
    /// Checks the checksum before it interprets a field, so that damage is never mistaken for a
    /// newer format or another key.
    fn parse(stored: &'a [u8], version_max: u16, object: &str) -> Result<Header<'a>, Error> {
        if stored.len() < PREAMBLE_BYTES {
            return Err(damaged(object, format!("it has only {} bytes", stored.len())));
        }
        let Some(mut preamble) = stored.strip_prefix(MAGIC) else {
            return Err(damaged(object, "it does not begin like an object of a backup"));
        };
        let (length, version) = (usize::from(preamble.get_u16_le()), preamble.get_u16_le());
        let bytes = stored.get(..length).filter(|_| length >= PREAMBLE_BYTES + CHECKSUM_BYTES);
        let bytes = bytes.ok_or_else(|| damaged(object, "its header is incomplete"))?;
        let (fields, mut checksum) = bytes.split_at(length - CHECKSUM_BYTES);
        if crc32fast::hash(fields) != checksum.get_u32_le() {
            return Err(damaged(object, "its header has a wrong checksum"));
        }
        if version > version_max {
            return Err(Error::Invalid(format!(
                "{object} has format version {version}, and this release reads up to version \
                 {version_max}: use a newer release of coracle"
            )));
        }
        if version == 0 || fields.len() < FIXED_HEADER_BYTES {
            return Err(damaged(object, "its header is invalid"));
        }
        let mut fields = &fields[PREAMBLE_BYTES..];
        let (kind, cipher) = (fields.get_u8(), fields.get_u8());
        let key_id = fields.get_u64().to_be_bytes();
        let (salt, name) = fields.split_at(32);
        Ok(Header { bytes, kind, cipher, key_id, salt, name })
    }

    /// Returns the key that decrypts the object, or `None` if it is not encrypted.
    fn key<'k>(&self, keys: &'k Keys, object: &str) -> Result<Option<&'k Key>, Error> {
        match self.cipher {
            CIPHER_NONE if keys.accept_unencrypted() => Ok(None),
            CIPHER_NONE => Err(damaged(
                object,
                "it is not encrypted although a key was given, so it may be forged. If this base \
                 was written before encryption was turned on, pass --allow-unencrypted",
            )),
            CIPHER_AES_256_GCM => keys.find(self.key_id).map(Some).ok_or_else(|| Error::NoKey {
                object: object.to_owned(),
                key_id: format_id(self.key_id),
            }),
            other => Err(damaged(object, format!("its header names the unknown cipher {other}"))),
        }
    }
}

/// Returns the joined blocks of an object of any kind, under whatever name it was written. Tests
/// search them for keys.
pub fn content(stored: Bytes, keys: &Keys) -> Result<Vec<u8>, Error> {
    use Kind::{Changes, Data, Delta, FileList, Manifest, State, Successor};
    let header = Header::parse(&stored, DELTA_FORMAT_VERSION, "the object")?;
    let name = String::from_utf8_lossy(header.name).into_owned();
    let kinds = [Data, FileList, Manifest, Delta, Changes, State, Successor];
    let kind = kinds.into_iter().find(|kind| *kind as u8 == header.kind);
    let kind = kind.ok_or_else(|| damaged(&name, "its kind is unknown"))?;
    Reader::open(stored, kind, &name, keys, &name)?.read_to_end(usize::MAX)
}

/// Reads an object block by block.
pub(crate) struct Reader {
    /// What errors call the object.
    object: String,
    key_id: Option<String>,
    /// The unread blocks.
    rest: Bytes,
    has_ended: bool,
    decrypted: Vec<u8>,
    binding: Binding,
    decompressor: Decompressor<'static>,
}

impl Reader {
    /// Checks the header against the expected kind and name. Errors name `object`.
    pub(crate) fn open(
        stored: Bytes,
        kind: Kind,
        name: &str,
        keys: &Keys,
        object: &str,
    ) -> Result<Reader, Error> {
        let header = Header::parse(&stored, kind.format_version(), object)?;
        if header.name != name.as_bytes() {
            let written_as = String::from_utf8_lossy(header.name);
            return Err(damaged(object, format!("it was written as {written_as:?}")));
        }
        if header.kind != kind as u8 {
            let why = format!("it is of kind {}, expected {}", header.kind, kind as u8);
            return Err(damaged(object, why));
        }
        let key = header.key(keys, object)?;
        let cipher = key.map(|key| key.cipher(header.salt, header.name));
        Ok(Reader {
            object: object.to_owned(),
            key_id: key.map(Key::id),
            rest: stored.slice(header.bytes.len()..),
            has_ended: false,
            decrypted: Vec::new(),
            binding: Binding { header_hash: sha256(header.bytes), cipher, number: 0 },
            decompressor: Decompressor::new().expect("zstd can allocate its context"),
        })
    }

    /// Returns what errors call the object.
    pub(crate) fn object(&self) -> &str {
        &self.object
    }

    /// Returns the id of the key that encrypted the object.
    pub(crate) fn key_id(&self) -> Option<String> {
        self.key_id.clone()
    }

    /// Returns the content of the next block, or `None` after the last.
    pub(crate) fn next_block(&mut self) -> Result<Option<Bytes>, Error> {
        if self.has_ended {
            return Ok(None);
        }
        let content = self
            .decode_block()
            .map_err(|why| damaged(&self.object, format!("block {} {why}", self.binding.number)))?;
        Ok(Some(content))
    }

    /// Returns the content of all blocks. More than `bytes_max` is damage.
    pub(crate) fn read_to_end(&mut self, bytes_max: usize) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        while let Some(block) = self.next_block()? {
            if content.len() + block.len() > bytes_max {
                return Err(damaged(&self.object, format!("it holds over {bytes_max} bytes")));
            }
            content.extend_from_slice(&block);
        }
        Ok(content)
    }

    fn decode_block(&mut self) -> Result<Bytes, &'static str> {
        const CUT: &str = "is incomplete";
        let (mut head, rest) = self.rest.split_at_checked(BLOCK_HEAD_BYTES).ok_or(CUT)?;
        let context = self.binding.context(head);
        let (payload_bytes, content_bytes) = (head.get_u32_le(), head.get_u32_le() as usize);
        let (payload, mut rest) = rest.split_at_checked(payload_bytes as usize).ok_or(CUT)?;
        if rest.try_get_u32_le().map_err(|_| CUT)? != block_checksum(&context, payload) {
            return Err("has a wrong checksum");
        }
        let is_last = match head.get_u8() {
            0 => false,
            1 if rest.is_empty() => true,
            1 => return Err("is the last, but more bytes follow"),
            _ => return Err("has an unknown flag"),
        };
        if content_bytes > BLOCK_BYTES_MAX {
            return Err("is too large");
        }
        let compressed: &[u8] = match &self.binding.cipher {
            None => payload,
            Some(cipher) => {
                self.decrypted.clear();
                self.decrypted.extend_from_slice(payload);
                cipher
                    .open_in_place(self.binding.nonce(), Aad::from(&context), &mut self.decrypted)
                    .map_err(|_| "fails authentication: it was changed without the key")?
            }
        };
        // zstd writes no more than the capacity.
        let mut content: Vec<u8> = Vec::with_capacity(content_bytes);
        let written = self.decompressor.decompress_to_buffer(compressed, &mut content);
        if written.ok() != Some(content_bytes) {
            return Err("does not decompress to its stated size");
        }
        let consumed = self.rest.len() - rest.len();
        self.rest.advance(consumed);
        self.has_ended = is_last;
        self.binding.number += 1;
        Ok(content.into())
    }
}

#[cfg(test)]
mod tests;
