//! Encodes and decodes log records: framing, checksums, checksum chain and bodies. `FORMAT.md`
//! documents the layout, and golden tests pin it.

use bytes::Bytes;
pub(crate) use coracle_storage_env::ReplicaId;
use crc32fast::Hasher;

/// One entry of a replica's log. Id and payload are opaque to the log.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct LogEntry {
    /// Log index; a replica's entries are consecutive.
    pub index: u64,
    /// Opaque log id (for Raft: term and index), available without reading the payload.
    pub id: [u8; 16],
    /// Replicated data. Cached without copying, so a slice of a large buffer retains the whole
    /// buffer.
    pub payload: Bytes,
}

/// Alignment of batches. Kernels and drives rewrite and tear in pages of this size, so a write must
/// never touch a page of an acknowledged batch.
pub(crate) const BLOCK: u64 = 4096;
/// Length of a record's header.
pub(crate) const HEADER_LEN: usize = 32;
/// Version of the record layout.
pub(crate) const RECORD_VERSION: u8 = 1;
/// Flag of a record copied by the log cleaner. On replay it fills a slot in the index and never
/// truncates.
const FLAG_REWRITTEN: u8 = 1;

/// Rounds `offset` up to a block boundary.
pub(crate) fn align(offset: u64) -> u64 {
    offset.div_ceil(BLOCK) * BLOCK
}

/// Record type. The numbers are part of the disk format.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Starts a batch; body: [`BatchHeader`].
    Batch = 1,
    /// One entry: index in the header; body: id, payload.
    Entry = 2,
    /// The newest vote; body: opaque.
    Vote = 3,
    /// Removes all entries from the header's index on; no body.
    Truncate = 4,
    /// Removes all entries up to the header's index; body: its id.
    Purge = 5,
    /// The replica's committed position; body: opaque.
    Committed = 6,
    /// Creates the replica; header's index: number of the original batch, 0 for this one; no body.
    Create = 7,
    /// Tombstone of a destroyed replica; no body.
    Destroy = 8,
    /// Removes the tombstone; no body.
    Forget = 9,
    /// The replica lost acknowledged data and is recovering; body: the reason as text.
    Damaged = 10,
}

impl Kind {
    pub(crate) fn from_byte(byte: u8) -> Option<Kind> {
        Some(match byte {
            1 => Kind::Batch,
            2 => Kind::Entry,
            3 => Kind::Vote,
            4 => Kind::Truncate,
            5 => Kind::Purge,
            6 => Kind::Committed,
            7 => Kind::Create,
            8 => Kind::Destroy,
            9 => Kind::Forget,
            10 => Kind::Damaged,
            _ => return None,
        })
    }
}

/// A record's position and salt. They are part of its checksum, so it is valid nowhere else.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Origin {
    /// The segment's salt. Keeps payload bytes from being mistaken for a record.
    pub(crate) salt: u64,
    /// The segment's number.
    pub(crate) segment: u64,
    /// Offset of the record.
    pub(crate) offset: u64,
}

/// A verified record header.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct RecordHeader {
    /// Checksum of this header, its origin and the chain value; becomes the next record's chain
    /// value.
    pub(crate) header_crc: u32,
    pub(crate) body_crc: u32,
    pub(crate) body_len: u32,
    pub(crate) version: u8,
    pub(crate) kind: u8,
    pub(crate) rewritten: bool,
    pub(crate) replica: ReplicaId,
    pub(crate) index: u64,
}

impl RecordHeader {
    /// Returns the length of header and body.
    pub(crate) fn record_len(&self) -> u64 {
        HEADER_LEN as u64 + u64::from(self.body_len)
    }
}

/// Batch header: describes the batch and the log before it.
#[derive(Clone, Eq, PartialEq, Debug)]
pub(crate) struct BatchHeader {
    /// Batch number, consecutive across restarts.
    pub(crate) number: u64,
    /// Length of the batch, including this record.
    pub(crate) len: u32,
    /// Number of records after this one.
    pub(crate) records: u32,
    /// Durable-end marker: everything before this position was synced before this batch was
    /// written.
    pub(crate) durable_segment: u64,
    pub(crate) durable_offset: u64,
    /// The oldest segment that is still needed; older ones may be gone.
    pub(crate) log_start: u64,
    /// Header checksum of the last record before this batch; detects a missing batch.
    pub(crate) chain: u32,
    /// Replicas with records in this batch, sorted. Identifies the affected replicas if the records
    /// are unreadable.
    pub(crate) replicas: Vec<ReplicaId>,
}

const BATCH_FIXED_LEN: usize = 48;

impl BatchHeader {
    /// Returns the length of a batch record that lists `replicas` replicas.
    pub(crate) fn record_len(replicas: usize) -> usize {
        HEADER_LEN + BATCH_FIXED_LEN + 8 * replicas
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(BATCH_FIXED_LEN + 8 * self.replicas.len());
        body.extend_from_slice(&self.number.to_le_bytes());
        body.extend_from_slice(&self.len.to_le_bytes());
        body.extend_from_slice(&self.records.to_le_bytes());
        body.extend_from_slice(&self.durable_segment.to_le_bytes());
        body.extend_from_slice(&self.durable_offset.to_le_bytes());
        body.extend_from_slice(&self.log_start.to_le_bytes());
        body.extend_from_slice(&self.chain.to_le_bytes());
        body.extend_from_slice(&(self.replicas.len() as u32).to_le_bytes());
        for replica in &self.replicas {
            body.extend_from_slice(&replica.0.to_le_bytes());
        }
        body
    }

    pub(crate) fn decode(body: &[u8]) -> Option<BatchHeader> {
        let count = u32_at(body, 44)? as usize;
        if body.len() != BATCH_FIXED_LEN + 8 * count {
            return None;
        }
        let replicas = (0..count)
            .map(|i| u64_at(body, BATCH_FIXED_LEN + 8 * i).map(ReplicaId))
            .collect::<Option<Vec<_>>>()?;
        Some(BatchHeader {
            number: u64_at(body, 0)?,
            len: u32_at(body, 8)?,
            records: u32_at(body, 12)?,
            durable_segment: u64_at(body, 16)?,
            durable_offset: u64_at(body, 24)?,
            log_start: u64_at(body, 32)?,
            chain: u32_at(body, 40)?,
            replicas,
        })
    }
}

/// A record to be written.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Draft<'a> {
    pub(crate) kind: Kind,
    pub(crate) rewritten: bool,
    pub(crate) replica: ReplicaId,
    pub(crate) index: u64,
    /// The body, in two parts so that an entry's payload is copied once.
    pub(crate) body: (&'a [u8], &'a [u8]),
}

/// Appends a record to `out` and returns its header. `chain` is the header checksum of the previous
/// record in the batch. It is 0 for the batch record, which recovery must be able to verify on its
/// own after damage.
pub(crate) fn encode(
    out: &mut Vec<u8>,
    origin: Origin,
    chain: u32,
    draft: Draft<'_>,
) -> RecordHeader {
    let mut body = Hasher::new();
    body.update(draft.body.0);
    body.update(draft.body.1);
    let body_crc = body.finalize();
    let body_len = u32::try_from(draft.body.0.len() + draft.body.1.len())
        .expect("the limits of the options keep bodies far below 4 GiB");
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&body_crc.to_le_bytes());
    out.extend_from_slice(&body_len.to_le_bytes());
    let flags = if draft.rewritten { FLAG_REWRITTEN } else { 0 };
    out.extend_from_slice(&[RECORD_VERSION, draft.kind as u8, flags, 0]);
    out.extend_from_slice(&draft.replica.0.to_le_bytes());
    out.extend_from_slice(&draft.index.to_le_bytes());
    let header_crc = header_crc(origin, chain, &out[start + 4..start + HEADER_LEN]);
    out[start..start + 4].copy_from_slice(&header_crc.to_le_bytes());
    out.extend_from_slice(draft.body.0);
    out.extend_from_slice(draft.body.1);
    RecordHeader {
        header_crc,
        body_crc,
        body_len,
        version: RECORD_VERSION,
        kind: draft.kind as u8,
        rewritten: draft.rewritten,
        replica: draft.replica,
        index: draft.index,
    }
}

/// Decodes a record header. Returns `None` if its checksum does not match this origin and chain
/// value.
pub(crate) fn decode_header(bytes: &[u8], origin: Origin, chain: u32) -> Option<RecordHeader> {
    let bytes = bytes.get(..HEADER_LEN)?;
    let stored = u32_at(bytes, 0)?;
    if header_crc(origin, chain, &bytes[4..]) != stored {
        return None;
    }
    Some(RecordHeader {
        header_crc: stored,
        body_crc: u32_at(bytes, 4)?,
        body_len: u32_at(bytes, 8)?,
        version: bytes[12],
        kind: bytes[13],
        rewritten: bytes[14] & FLAG_REWRITTEN != 0,
        replica: ReplicaId(u64_at(bytes, 16)?),
        index: u64_at(bytes, 24)?,
    })
}

fn header_crc(origin: Origin, chain: u32, header: &[u8]) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(&origin.salt.to_le_bytes());
    hasher.update(&origin.segment.to_le_bytes());
    hasher.update(&origin.offset.to_le_bytes());
    hasher.update(&chain.to_le_bytes());
    hasher.update(header);
    hasher.finalize()
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Splits the body of an entry or purge into the id and the rest.
pub(crate) fn split_id(body: &[u8]) -> Option<([u8; 16], &[u8])> {
    let (id, rest) = body.split_at_checked(16)?;
    Some((id.try_into().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin = Origin { salt: 7, segment: 3, offset: 8192 };

    fn entry(out: &mut Vec<u8>, chain: u32) -> RecordHeader {
        let draft = Draft {
            kind: Kind::Entry,
            rewritten: false,
            replica: ReplicaId(9),
            index: 5,
            body: (&[1; 16], b"payload"),
        };
        encode(out, ORIGIN, chain, draft)
    }

    #[test]
    fn record_decodes_only_with_its_origin_and_chain() {
        let mut out = Vec::new();
        let header = entry(&mut out, 77);
        assert_eq!(decode_header(&out, ORIGIN, 77), Some(header));
        assert_eq!(decode_header(&out, ORIGIN, 78), None);
        assert_eq!(decode_header(&out, Origin { offset: 12288, ..ORIGIN }, 77), None);
        assert_eq!(decode_header(&out, Origin { segment: 4, ..ORIGIN }, 77), None);
        assert_eq!(decode_header(&out, Origin { salt: 8, ..ORIGIN }, 77), None);
        assert_eq!(decode_header(&out[..HEADER_LEN - 1], ORIGIN, 77), None);
        assert_eq!(header.record_len(), out.len() as u64);
    }

    #[test]
    fn every_flipped_bit_is_seen_by_one_of_the_two_checksums() {
        let mut out = Vec::new();
        let header = entry(&mut out, 1);
        for bit in 0..out.len() * 8 {
            let mut bad = out.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            match decode_header(&bad, ORIGIN, 1) {
                None => assert!(bit / 8 < HEADER_LEN),
                Some(read) => {
                    assert_eq!(read, header);
                    assert_ne!(crc32fast::hash(&bad[HEADER_LEN..]), header.body_crc);
                }
            }
        }
    }

    #[test]
    fn batch_header_round_trips_and_rejects_other_lengths() {
        let header = BatchHeader {
            number: 1,
            len: 2,
            records: 3,
            durable_segment: 4,
            durable_offset: 5,
            log_start: 6,
            chain: 7,
            replicas: vec![ReplicaId(8), ReplicaId(9)],
        };
        let body = header.encode();
        assert_eq!(HEADER_LEN + body.len(), BatchHeader::record_len(2));
        assert_eq!(BatchHeader::decode(&body), Some(header));
        for len in 0..body.len() {
            assert_eq!(BatchHeader::decode(&body[..len]), None);
        }
    }
}
