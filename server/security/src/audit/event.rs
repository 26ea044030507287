//! Defines audit events, and bounds their size.

use std::net::SocketAddr;

use bytes::Bytes;
use coracle_proto::limits::PRINCIPAL_BYTES_MAX;

/// Longest principal, source or keyspace. Refused callers choose these texts; longer ones are cut.
const NAME_BYTES_MAX: usize = PRINCIPAL_BYTES_MAX;

/// Longest detail in a line. That of an administrative act continues in further lines, so that no
/// change can hide behind a long one. Others are cut.
pub(super) const DETAIL_BYTES_MAX: usize = 8 << 10;

/// Most bytes of keys in a line, since log collectors cut long lines. More keys take more lines.
pub(super) const LINE_KEY_BYTES_MAX: usize = 8 << 10;

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An administrative act.
    Admin,
    /// A refused request.
    Refusal,
    /// A request that mode `observe` serves and `enforced` would refuse.
    WouldRefuse,
    /// A read or write in an audited keyspace.
    Data,
}

/// Something that a principal did or tried. It must contain no values and no tokens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    /// Its kind.
    pub kind: Kind,
    /// The operation or method, such as `put` or `ChangePolicy`.
    pub action: &'static str,
    /// The caller.
    pub principal: String,
    /// The caller's address, with or without a port.
    pub source: Option<String>,
    /// The keyspace's name.
    pub keyspace: Option<String>,
    /// The keys. Ignored unless the kind is [`Kind::Data`].
    pub keys: Vec<Bytes>,
    /// A description for people.
    pub detail: String,
    /// The name of the error's reason, if there was an error.
    pub error: Option<&'static str>,
    /// Whether it may or may not have taken effect, with or without an error.
    pub is_uncertain: bool,
}

/// The content of one line.
#[derive(Debug)]
pub(super) struct Entry {
    /// The event, without the port in its source.
    pub(super) event: Event,
    /// The source port of the first occurrence.
    pub(super) port: Option<u16>,
    /// Wall time of the first occurrence.
    pub(super) at_ms: u64,
    /// Number of occurrences.
    pub(super) count: u64,
}

impl Event {
    /// Converts to one entry of bounded size, or to several if its keys or detail need them.
    pub(super) fn into_entries(mut self, at_ms: u64) -> Vec<Entry> {
        let address = self.source.as_ref().and_then(|source| source.parse::<SocketAddr>().ok());
        if let Some(address) = address {
            self.source = Some(address.ip().to_canonical().to_string());
        }
        let names = [Some(&mut self.principal), self.source.as_mut(), self.keyspace.as_mut()];
        names.into_iter().flatten().for_each(|name| cut(name, NAME_BYTES_MAX));
        let entry = |event| Entry { event, port: address.map(|at| at.port()), at_ms, count: 1 };
        if self.kind == Kind::Admin {
            let whole = std::mem::take(&mut self.detail);
            let line = |detail: &str| entry(Event { detail: detail.to_owned(), ..self.clone() });
            return parts(&whole).into_iter().map(line).collect();
        }
        cut(&mut self.detail, DETAIL_BYTES_MAX);
        let keys = std::mem::take(&mut self.keys);
        let keys = if self.kind == Kind::Data { keys } else { Vec::new() };
        let (mut entries, mut key_bytes) = (Vec::new(), 0);
        for key in keys {
            if key_bytes > 0 && key_bytes + key.len() > LINE_KEY_BYTES_MAX {
                let keys = std::mem::take(&mut self.keys);
                entries.push(entry(Event { keys, ..self.clone() }));
                key_bytes = 0;
            }
            key_bytes += key.len();
            // The original shares the buffer of its whole request.
            self.keys.push(Bytes::copy_from_slice(&key));
        }
        entries.push(entry(self));
        entries
    }
}

/// Splits a detail into the parts of its lines, after a semicolon where possible.
fn parts(mut detail: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while detail.len() > DETAIL_BYTES_MAX {
        let longest = &detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)];
        let (part, rest) = detail.split_at(longest.rfind("; ").map_or(longest.len(), |at| at + 2));
        parts.push(part);
        detail = rest;
    }
    parts.push(detail);
    parts
}

impl Entry {
    /// Estimates the memory that it holds.
    pub(super) fn bytes(&self) -> usize {
        let Event { principal, source, keyspace, keys, detail, .. } = &self.event;
        let texts = [principal, detail].into_iter().chain(source).chain(keyspace);
        size_of::<Entry>()
            + texts.map(String::capacity).sum::<usize>()
            + keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum::<usize>()
    }
}

fn cut(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        *text = format!("{}…", &text[..text.floor_char_boundary(bytes_max)]);
    }
}
