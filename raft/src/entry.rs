//! Encodes entry payloads, identically for the log and the network.
//!
//! The first byte distinguishes blank entries (0), membership entries (255) and commands (their
//! format version), so a command's bytes pass unchanged from proposal to apply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;

use crate::types::{
    EncodedCommand, Entry, LogId, MemberNode, Membership, NodeId, StoredMembership, Vote,
};
use crate::wire::{Malformed, Reader};

const BLANK: u8 = 0;
const MEMBERSHIP: u8 = 255;

/// Returns the approximate size of an entry.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        _ => 64,
    }
}

pub(crate) fn encode_payload(entry: &Entry) -> Bytes {
    match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[BLANK]),
        EntryPayload::Normal(command) => {
            assert!(
                !matches!(command.0.first(), None | Some(&BLANK) | Some(&MEMBERSHIP)),
                "a command's first byte is its format version, between blank and membership"
            );
            command.0.clone()
        }
        EntryPayload::Membership(membership) => {
            let mut out = BytesMut::new();
            out.put_u8(MEMBERSHIP);
            put_membership(&mut out, membership);
            out.freeze()
        }
    }
}

pub(crate) fn decode_payload(id: LogId, bytes: Bytes) -> Result<Entry, Malformed> {
    let payload = match bytes.first() {
        None => return Err(Malformed("empty entry")),
        Some(&BLANK) => EntryPayload::Blank,
        Some(&MEMBERSHIP) => {
            let mut reader = Reader::new(bytes.slice(1..));
            let membership = get_membership(&mut reader)?;
            reader.end()?;
            EntryPayload::Membership(membership)
        }
        Some(_) => EntryPayload::Normal(EncodedCommand(bytes)),
    };
    Ok(Entry { log_id: id, payload })
}

fn put_membership(out: &mut BytesMut, membership: &Membership) {
    let configs = membership.get_joint_config();
    out.put_u32(configs.len() as u32);
    for config in configs {
        out.put_u32(config.len() as u32);
        for id in config {
            out.put_u64(*id);
        }
    }
    let nodes: Vec<_> = membership.nodes().collect();
    out.put_u32(nodes.len() as u32);
    for (id, member) in nodes {
        out.put_u64(*id);
        out.put_u64(member.node.0);
    }
}

fn get_membership(reader: &mut Reader) -> Result<Membership, Malformed> {
    let mut configs = Vec::new();
    for _ in 0..reader.count(4)? {
        let mut config = BTreeSet::new();
        for _ in 0..reader.count(8)? {
            config.insert(reader.u64()?);
        }
        configs.push(config);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..reader.count(16)? {
        let id = reader.u64()?;
        nodes.insert(id, MemberNode { node: NodeId(reader.u64()?) });
    }
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|_| Malformed("inconsistent membership"))
}

pub(crate) fn put_log_id(out: &mut BytesMut, id: &Option<LogId>) {
    out.put_u8(u8::from(id.is_some()));
    if let Some(id) = id {
        out.put_slice(&crate::types::id_bytes(id));
    }
}

pub(crate) fn get_log_id(reader: &mut Reader) -> Result<Option<LogId>, Malformed> {
    reader.option(|reader| {
        let (term, index) = (reader.u64()?, reader.u64()?);
        Ok(crate::types::log_id(crate::types::Position { term, index }))
    })
}

pub(crate) fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_u64(vote.leader_id.term);
    out.put_u64(vote.leader_id.voted_for);
    out.put_u8(u8::from(vote.committed));
}

pub(crate) fn get_vote(reader: &mut Reader) -> Result<Vote, Malformed> {
    let (term, replica) = (reader.u64()?, reader.u64()?);
    Ok(if reader.bool()? { Vote::new_committed(term, replica) } else { Vote::new(term, replica) })
}

/// Encodes a membership with the log id of its entry, as the state stores it.
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    let mut out = BytesMut::new();
    put_log_id(&mut out, stored.log_id());
    put_membership(&mut out, stored.membership());
    out.freeze()
}

pub(crate) fn decode_stored_membership(bytes: Bytes) -> Result<StoredMembership, Malformed> {
    let mut reader = Reader::new(bytes);
    let id = get_log_id(&mut reader)?;
    let membership = get_membership(&mut reader)?;
    reader.end()?;
    Ok(StoredMembership::new(id, membership))
}
