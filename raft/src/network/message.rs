//! Defines the requests and responses between a group's replicas, and their encoding.
//!
//! See `FORMAT.md`, *Messages*. The transport sees only the lane and the destination replica.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_storage::state::ListedFile;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use crate::entry::{
    decode_payload, decode_stored_membership, encode_payload, encode_stored_membership, get_log_id,
    get_vote, put_log_id, put_vote,
};
use crate::types::{NodeId, Position, SnapshotMeta, TypeConfig, Vote, log_id};
use crate::wire::{Malformed, Reader};

/// The first byte of every message. Other versions are refused.
const FORMAT_VERSION: u8 = 1;

/// A request to a replica.
#[derive(Debug)]
pub(crate) enum PeerRequest {
    /// An append on a stream. Responses keep the order of the session's requests; `first` starts a
    /// new session.
    Append { session: u64, first: bool, request: AppendEntriesRequest<TypeConfig> },
    /// An empty append, outside any stream.
    Heartbeat(AppendEntriesRequest<TypeConfig>),
    /// A vote or pre-vote request. `is_transfer` says that a leader has asked for the election. Which
    /// one is not sent, so the receiver fills in `leadership_transfer_from`.
    Vote { pre: bool, is_transfer: bool, request: VoteRequest<TypeConfig> },
    /// The leader asks this replica to campaign at once.
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// Starts a snapshot transfer with its metadata and file manifest.
    SnapshotBegin { vote: Vote, transfer: u64, meta: SnapshotMeta, manifest: Bytes },
    /// Starts a snapshot transfer that may reuse the files of earlier ones.
    SnapshotList { vote: Vote, transfer: u64, meta: SnapshotMeta, files: Vec<ListedFile> },
    /// Asks whether a file of the list is complete and has this hash. If not, its chunks follow,
    /// and then this request again.
    SnapshotFile { vote: Vote, transfer: u64, file: u32, hash: u128 },
    /// One chunk of a file, which is named by its place in the list or manifest.
    SnapshotChunk { transfer: u64, file: u32, chunk: u32, data: Bytes },
    /// All chunks were sent: verify and install.
    SnapshotEnd { vote: Vote, transfer: u64 },
    /// Asks the leader for a read index that covers every write acknowledged before it receives
    /// this request.
    ReadIndex,
    /// Asks the leader to fix a version. `None` covers every version assigned before it receives
    /// this request.
    Fix { version: Option<u64> },
    /// Asks a transfer target whether it could campaign immediately.
    MayLead,
    /// Asks how much the replica's node delays a write.
    Delay,
    /// Asks whether a snapshot of about this size would be accepted, before the leader reads it.
    SnapshotOffer { vote: Vote, bytes: u64 },
}

/// A replica's response.
#[derive(Debug)]
pub(crate) enum PeerResponse {
    /// A conflict's hint is not sent, so the leader searches for the matching entry.
    Append(AppendResult<TypeConfig>),
    Vote(VoteResponse<TypeConfig>),
    /// False if the replica will not campaign: its vote changed, its log is not flushed, it is
    /// under vote embargo, or its disk is stalled.
    Transfer(bool),
    /// The delay of the replica's node, in whole milliseconds.
    Delay(Duration),
    /// The offer, manifest or chunk was accepted.
    SnapshotAccepted,
    /// For each file of the request, whether the replica has it.
    SnapshotHeld(Vec<bool>),
    /// Installed, or refused by this higher vote.
    SnapshotInstalled(Vote),
    /// Refused, with the reason: no free slot, unknown transfer, or checksum mismatch.
    SnapshotRefused(String),
    /// A read index, confirmed after the leader received the request.
    ReadIndex {
        index: u64,
    },
    /// A fixed version. All writes up to it are at or below the index.
    Fixed {
        version: u64,
        index: u64,
    },
    /// The read index or fixed version was refused.
    Refused(Refused),
}

/// The reason for refusing a read index or fixed version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    /// The replica is not the leader or could not confirm it. Carries the leader's node, if known.
    NotLeader(Option<NodeId>),
    /// The queue is full. Carries the retry delay in milliseconds.
    Overloaded(u64),
    /// The leader's clock is skewed, or the version is too far ahead of it.
    ClockOutOfBound,
}

impl PeerRequest {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.size());
        out.put_u8(FORMAT_VERSION);
        match self {
            Self::Append { session, first, request } => {
                out.put_u8(1);
                out.put_u64(*session);
                out.put_u8(u8::from(*first));
                put_append(&mut out, request);
            }
            Self::Heartbeat(request) => {
                out.put_u8(2);
                put_append(&mut out, request);
            }
            Self::Vote { pre, is_transfer, request } => {
                out.put_u8(3);
                out.put_u8(u8::from(*pre));
                put_vote(&mut out, &request.vote);
                put_log_id(&mut out, &request.last_log_id);
                out.put_u8(u8::from(*is_transfer));
            }
            Self::Transfer(request) => {
                out.put_u8(4);
                put_vote(&mut out, request.from_leader());
                out.put_u64(*request.to_node_id());
                put_log_id(&mut out, &request.last_log_id().copied());
            }
            Self::SnapshotBegin { vote, transfer, meta, manifest } => {
                put_transfer(&mut out, 5, vote, *transfer);
                put_meta(&mut out, meta);
                put_bytes(&mut out, manifest);
            }
            Self::SnapshotList { vote, transfer, meta, files } => {
                put_transfer(&mut out, 13, vote, *transfer);
                put_meta(&mut out, meta);
                put_files(&mut out, files);
            }
            Self::SnapshotFile { vote, transfer, file, hash } => {
                put_transfer(&mut out, 14, vote, *transfer);
                out.put_u32(*file);
                out.put_u128(*hash);
            }
            Self::SnapshotChunk { transfer, file, chunk, data } => {
                out.put_u8(6);
                out.put_u64(*transfer);
                out.put_u32(*file);
                out.put_u32(*chunk);
                put_bytes(&mut out, data);
            }
            Self::SnapshotEnd { vote, transfer } => put_transfer(&mut out, 7, vote, *transfer),
            Self::ReadIndex => out.put_u8(8),
            Self::Fix { version } => {
                out.put_u8(9);
                put_option(&mut out, *version);
            }
            Self::MayLead => out.put_u8(10),
            Self::Delay => out.put_u8(12),
            Self::SnapshotOffer { vote, bytes } => {
                out.put_u8(11);
                put_vote(&mut out, vote);
                out.put_u64(*bytes);
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        check_format(&mut reader)?;
        let message = match reader.u8()? {
            1 => Self::Append {
                session: reader.u64()?,
                first: reader.bool()?,
                request: get_append(&mut reader)?,
            },
            2 => Self::Heartbeat(get_append(&mut reader)?),
            3 => {
                let pre = reader.bool()?;
                let request = VoteRequest::new(get_vote(&mut reader)?, get_log_id(&mut reader)?);
                Self::Vote { pre, is_transfer: reader.bool()?, request }
            }
            4 => Self::Transfer(TransferLeaderRequest::new(
                get_vote(&mut reader)?,
                reader.u64()?,
                get_log_id(&mut reader)?,
            )),
            5 => Self::SnapshotBegin {
                vote: get_vote(&mut reader)?,
                transfer: reader.u64()?,
                meta: get_meta(&mut reader)?,
                manifest: reader.bytes()?,
            },
            13 => Self::SnapshotList {
                vote: get_vote(&mut reader)?,
                transfer: reader.u64()?,
                meta: get_meta(&mut reader)?,
                files: get_files(&mut reader)?,
            },
            14 => Self::SnapshotFile {
                vote: get_vote(&mut reader)?,
                transfer: reader.u64()?,
                file: reader.u32()?,
                hash: reader.u128()?,
            },
            6 => Self::SnapshotChunk {
                transfer: reader.u64()?,
                file: reader.u32()?,
                chunk: reader.u32()?,
                data: reader.bytes()?,
            },
            7 => Self::SnapshotEnd { vote: get_vote(&mut reader)?, transfer: reader.u64()? },
            8 => Self::ReadIndex,
            9 => Self::Fix { version: reader.option(Reader::u64)? },
            10 => Self::MayLead,
            12 => Self::Delay,
            11 => Self::SnapshotOffer { vote: get_vote(&mut reader)?, bytes: reader.u64()? },
            _ => return Err(Malformed("unknown request kind")),
        };
        reader.end()?;
        Ok(message)
    }

    /// Returns the approximate encoded size.
    fn size(&self) -> usize {
        match self {
            Self::Append { request, .. } | Self::Heartbeat(request) => {
                let bodies: usize = request
                    .entries
                    .iter()
                    .map(|entry| match &entry.payload {
                        openraft::EntryPayload::Normal(command) => command.0.len() + 32,
                        _ => 256,
                    })
                    .sum();
                bodies + 96
            }
            Self::SnapshotBegin { manifest, .. } => manifest.len() + 512,
            Self::SnapshotChunk { data, .. } => data.len() + 64,
            _ => 96,
        }
    }
}

impl PeerResponse {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        out.put_u8(FORMAT_VERSION);
        match self {
            Self::Append(Ok(matched)) => {
                out.put_u8(1);
                put_log_id(&mut out, matched);
            }
            Self::Append(Err(AppendError::Conflict { log_id: at, .. })) => {
                out.put_u8(2);
                put_log_id(&mut out, &Some(*at));
            }
            Self::Append(Err(AppendError::HigherVote(vote))) => {
                out.put_u8(3);
                put_vote(&mut out, vote);
            }
            Self::Vote(response) => {
                out.put_u8(4);
                put_vote(&mut out, &response.vote);
                put_log_id(&mut out, &response.last_log_id);
                out.put_u8(u8::from(response.vote_granted));
            }
            Self::Transfer(accepted) => {
                out.put_u8(5);
                out.put_u8(u8::from(*accepted));
            }
            Self::Delay(delay) => {
                out.put_u8(12);
                out.put_u64(delay.as_millis() as u64);
            }
            Self::SnapshotAccepted => out.put_u8(6),
            Self::SnapshotHeld(held) => {
                out.put_u8(13);
                put_bytes(&mut out, &held.iter().copied().map(u8::from).collect::<Vec<u8>>());
            }
            Self::SnapshotInstalled(vote) => {
                out.put_u8(7);
                put_vote(&mut out, vote);
            }
            Self::SnapshotRefused(why) => {
                out.put_u8(8);
                put_bytes(&mut out, why.as_bytes());
            }
            Self::ReadIndex { index } => {
                out.put_u8(9);
                out.put_u64(*index);
            }
            Self::Fixed { version, index } => {
                out.put_u8(10);
                out.put_u64(*version);
                out.put_u64(*index);
            }
            Self::Refused(why) => {
                out.put_u8(11);
                match why {
                    Refused::NotLeader(leader) => {
                        out.put_u8(1);
                        put_option(&mut out, leader.map(|node| node.0));
                    }
                    Refused::Overloaded(retry_after_ms) => {
                        out.put_u8(2);
                        out.put_u64(*retry_after_ms);
                    }
                    Refused::ClockOutOfBound => out.put_u8(3),
                }
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        check_format(&mut reader)?;
        let message = match reader.u8()? {
            1 => Self::Append(Ok(get_log_id(&mut reader)?)),
            2 => {
                let at = get_log_id(&mut reader)?.ok_or(Malformed("conflict without a log id"))?;
                Self::Append(Err(AppendError::Conflict { log_id: at, hint: None }))
            }
            3 => Self::Append(Err(AppendError::HigherVote(get_vote(&mut reader)?))),
            4 => {
                let (vote, last) = (get_vote(&mut reader)?, get_log_id(&mut reader)?);
                Self::Vote(VoteResponse::new(vote, last, reader.bool()?))
            }
            5 => Self::Transfer(reader.bool()?),
            12 => Self::Delay(Duration::from_millis(reader.u64()?)),
            6 => Self::SnapshotAccepted,
            13 => Self::SnapshotHeld(reader.bytes()?.iter().map(|byte| *byte == 1).collect()),
            7 => Self::SnapshotInstalled(get_vote(&mut reader)?),
            8 => Self::SnapshotRefused(String::from_utf8_lossy(&reader.bytes()?).into_owned()),
            9 => Self::ReadIndex { index: reader.u64()? },
            10 => Self::Fixed { version: reader.u64()?, index: reader.u64()? },
            11 => Self::Refused(match reader.u8()? {
                1 => Refused::NotLeader(reader.option(Reader::u64)?.map(NodeId)),
                2 => Refused::Overloaded(reader.u64()?),
                3 => Refused::ClockOutOfBound,
                _ => return Err(Malformed("unknown refusal kind")),
            }),
            _ => return Err(Malformed("unknown response kind")),
        };
        reader.end()?;
        Ok(message)
    }
}

fn check_format(reader: &mut Reader) -> Result<(), Malformed> {
    if reader.u8()? == FORMAT_VERSION { Ok(()) } else { Err(Malformed("unknown format version")) }
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn put_option(out: &mut BytesMut, number: Option<u64>) {
    out.put_u8(u8::from(number.is_some()));
    if let Some(number) = number {
        out.put_u64(number);
    }
}

fn put_transfer(out: &mut BytesMut, kind: u8, vote: &Vote, transfer: u64) {
    out.put_u8(kind);
    put_vote(out, vote);
    out.put_u64(transfer);
}

fn put_meta(out: &mut BytesMut, meta: &SnapshotMeta) {
    put_log_id(out, &meta.last_log_id);
    put_bytes(out, &encode_stored_membership(&meta.last_membership));
}

fn get_meta(reader: &mut Reader) -> Result<SnapshotMeta, Malformed> {
    let last_log_id = get_log_id(reader)?;
    Ok(SnapshotMeta { last_log_id, last_membership: decode_stored_membership(reader.bytes()?)? })
}

fn put_files(out: &mut BytesMut, files: &[ListedFile]) {
    out.put_u32(files.len() as u32);
    for file in files {
        put_bytes(out, file.name.as_bytes());
        out.put_u64(file.bytes);
        out.put_u8(u8::from(file.hash.is_some()));
        if let Some(hash) = file.hash {
            out.put_u128(hash);
        }
    }
}

fn get_files(reader: &mut Reader) -> Result<Vec<ListedFile>, Malformed> {
    let count = reader.count(13)?;
    let file = |_| {
        let name = String::from_utf8(reader.bytes()?.to_vec());
        let name = name.map_err(|_| Malformed("a file's name is not UTF-8"))?;
        Ok(ListedFile { name, bytes: reader.u64()?, hash: reader.option(Reader::u128)? })
    };
    (0..count).map(file).collect()
}

fn put_append(out: &mut BytesMut, request: &AppendEntriesRequest<TypeConfig>) {
    put_vote(out, &request.vote);
    put_log_id(out, &request.prev_log_id);
    put_log_id(out, &request.leader_commit);
    out.put_u32(request.entries.len() as u32);
    for entry in &request.entries {
        out.put_u64(entry.log_id.committed_leader_id().term);
        out.put_u64(entry.log_id.index());
        put_bytes(out, &encode_payload(entry));
    }
}

fn get_append(reader: &mut Reader) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let vote = get_vote(reader)?;
    let prev_log_id = get_log_id(reader)?;
    let leader_commit = get_log_id(reader)?;
    let count = reader.count(20)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let id = log_id(Position { term: reader.u64()?, index: reader.u64()? });
        entries.push(decode_payload(id, reader.bytes()?)?);
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_read_requests() {
        let golden: [(PeerRequest, &[u8]); 5] = [
            (PeerRequest::Delay, &[1, 12]),
            (PeerRequest::MayLead, &[1, 10]),
            (PeerRequest::ReadIndex, &[1, 8]),
            (PeerRequest::Fix { version: None }, &[1, 9, 0]),
            (PeerRequest::Fix { version: Some(0x0102) }, &[1, 9, 1, 0, 0, 0, 0, 0, 0, 1, 2]),
        ];
        for (message, bytes) in golden {
            assert_eq!(&message.encode()[..], bytes);
            let decoded = PeerRequest::decode(Bytes::from_static(bytes)).expect("a valid encoding");
            assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
            let longer = [bytes, &[0]].concat();
            PeerRequest::decode(longer.into()).expect_err("trailing bytes");
            PeerRequest::decode(bytes[..bytes.len() - 1].to_vec().into()).expect_err("cut");
        }
    }

    #[test]
    fn golden_bytes_of_a_transfers_vote_and_of_a_conflict() {
        let (three, four, nine) = (3_u64.to_be_bytes(), 4_u64.to_be_bytes(), 9_u64.to_be_bytes());
        let last = log_id(Position { term: 3, index: 9 });
        let mut request = VoteRequest::new(Vote::new(4, 9), Some(last));
        request.leadership_transfer_from = Some(Vote::new_committed(3, 7));
        let bytes = PeerRequest::Vote { pre: false, is_transfer: true, request }.encode();
        assert_eq!(bytes, [&[1, 3, 0][..], &four, &nine, &[0, 1], &three, &nine, &[1]].concat());
        let decoded = PeerRequest::decode(bytes);
        assert!(matches!(decoded, Ok(PeerRequest::Vote { pre: false, is_transfer: true, .. })));

        let hint = Some(openraft::raft::ConflictHint::new(vec![last]));
        let bytes =
            PeerResponse::Append(Err(AppendError::Conflict { log_id: last, hint })).encode();
        assert_eq!(bytes, [&[1, 2, 1][..], &three, &nine].concat());
    }

    #[test]
    fn golden_bytes_of_a_snapshots_files() {
        let file = |name: &str, hash| ListedFile { name: name.to_owned(), bytes: 3, hash };
        let (files, three) = (vec![file("A", None), file("B", Some(9))], 3_u64.to_be_bytes());
        let (vote, nine) = (Vote::new(3, 3), 9_u128.to_be_bytes());
        let meta = SnapshotMeta::default();
        let list = PeerRequest::SnapshotList { vote, transfer: 3, meta, files: files.clone() };
        let bytes = list.encode();
        let tail: [&[u8]; 6] =
            [b"\0\0\0\x02\0\0\0\x01A", &three, b"\0\0\0\0\x01B", &three, &[1], &nine];
        assert!(bytes.starts_with(&[1, 13]) && bytes.ends_with(&tail.concat()));
        let decoded = PeerRequest::decode(bytes);
        assert!(matches!(decoded, Ok(PeerRequest::SnapshotList { files: it, .. }) if it == files));

        let bytes = PeerRequest::SnapshotFile { vote, transfer: 3, file: 2, hash: 9 }.encode();
        let golden = [&[1, 14][..], &three, &three, &[0], &three, &[0, 0, 0, 2], &nine];
        assert_eq!(bytes, golden.concat());
        let held = PeerResponse::SnapshotHeld(vec![true, false]).encode();
        assert_eq!(held[..], [1, 13, 0, 0, 0, 2, 1, 0]);
    }

    #[test]
    fn golden_bytes_of_read_responses() {
        let golden: [(PeerResponse, &[u8]); 7] = [
            (PeerResponse::Delay(Duration::from_millis(9)), &[1, 12, 0, 0, 0, 0, 0, 0, 0, 9]),
            (PeerResponse::ReadIndex { index: 7 }, &[1, 9, 0, 0, 0, 0, 0, 0, 0, 7]),
            (
                PeerResponse::Fixed { version: 5, index: 6 },
                &[1, 10, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6],
            ),
            (PeerResponse::Refused(Refused::NotLeader(None)), &[1, 11, 1, 0]),
            (
                PeerResponse::Refused(Refused::NotLeader(Some(NodeId(3)))),
                &[1, 11, 1, 1, 0, 0, 0, 0, 0, 0, 0, 3],
            ),
            (PeerResponse::Refused(Refused::Overloaded(50)), &[1, 11, 2, 0, 0, 0, 0, 0, 0, 0, 50]),
            (PeerResponse::Refused(Refused::ClockOutOfBound), &[1, 11, 3]),
        ];
        for (message, bytes) in golden {
            assert_eq!(&message.encode()[..], bytes);
            let decoded =
                PeerResponse::decode(Bytes::from_static(bytes)).expect("a valid encoding");
            assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
            PeerResponse::decode(bytes[..bytes.len() - 1].to_vec().into()).expect_err("cut");
        }
    }
}
