//! Recognizes the JSON dumps of other stores by their first bytes, which may end anywhere, and
//! splits an object into its members.

use coracle_cli_base::args::RecordFormat;

/// The members of an answer of etcd.
const ETCD_NAMES: &[&str] = &["header", "kvs", "more", "count"];

/// The members of an answer of `aws dynamodb scan`.
const SCAN_NAMES: &[&str] =
    &["Items", "Count", "ScannedCount", "ConsumedCapacity", "LastEvaluatedKey", "NextToken"];

/// The place in a JSON text, which follows from its bytes without parsing them.
#[derive(Default)]
pub(super) struct Nesting {
    /// Open objects and lists.
    pub(super) depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Returns the place between the members of an outermost object.
    pub(super) fn in_object() -> Nesting {
        Nesting { depth: 1, ..Nesting::default() }
    }

    /// Moves over one byte.
    pub(super) fn advance(&mut self, byte: u8) {
        match (self.is_in_string, byte) {
            _ if self.is_escaped => self.is_escaped = false,
            (true, b'\\') => self.is_escaped = true,
            (_, b'"') => self.is_in_string = !self.is_in_string,
            (false, b'{' | b'[') => self.depth += 1,
            (false, b'}' | b']') => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }

    /// Returns whether the place is directly in the outermost object, and in no string.
    pub(super) fn is_between_members(&self) -> bool {
        self.depth == 1 && !self.is_in_string
    }
}

/// Returns the store whose dump begins with `text`. One name does not suffice, because an
/// application's own JSON lines may have it too.
pub(super) fn format_of(text: &[u8]) -> Option<RecordFormat> {
    let members = members(text);
    let has = |name: &str| members.iter().any(|(it, _)| it == name);
    let is_item = matches!(&members[..], [(name, [b'{', ..])] if name == "Item");
    // Consul writes an indented list, and a file of its bad records has the indented objects.
    let is_line = matches!(text.trim_ascii_start(), [b'{', next, ..] if !b"\r\n".contains(next));
    if is_etcd_answer(&members) || (has("create_revision") && has("mod_revision")) {
        Some(RecordFormat::Etcd)
    } else if has("key") && has("flags") && !is_line {
        Some(RecordFormat::Consul)
    } else {
        (is_item || is_scan_answer(&members)).then_some(RecordFormat::Dynamodb)
    }
}

/// Returns whether the records that begin with `text` are in a list.
pub(super) fn is_list(text: &[u8]) -> bool {
    let members = members(text);
    text.trim_ascii_start().starts_with(b"[")
        || is_etcd_answer(&members)
        || is_scan_answer(&members)
}

fn is_etcd_answer(members: &[Member<'_>]) -> bool {
    members.iter().any(|(name, text)| name == "header" && text.starts_with(b"{"))
        && members.iter().all(|(name, _)| ETCD_NAMES.contains(&name.as_str()))
}

fn is_scan_answer(members: &[Member<'_>]) -> bool {
    members.iter().any(|(name, text)| name == "Items" && text.starts_with(b"["))
        && members.iter().all(|(name, _)| SCAN_NAMES.contains(&name.as_str()))
}

/// A member's name, and the text of its value.
pub(super) type Member<'a> = (String, &'a [u8]);

/// Returns the members of the first object, which may be in a list. If `text` ends early, so does
/// the last value.
pub(super) fn members(text: &[u8]) -> Vec<Member<'_>> {
    let text = text.trim_ascii_start();
    let text = text.strip_prefix(b"[").unwrap_or(text).trim_ascii_start();
    let Some(text) = text.strip_prefix(b"{") else { return Vec::new() };
    let (mut members, mut nesting) = (Vec::new(), Nesting::in_object());
    let (mut name, mut start) = (None, 0);
    for (at, byte) in text.iter().copied().enumerate() {
        if nesting.is_between_members() && matches!(byte, b':' | b',' | b'}') {
            let part = text[start..at].trim_ascii();
            match byte {
                b':' => name = serde_json::from_slice::<String>(part).ok(),
                _ => members.extend(name.take().map(|name| (name, part))),
            }
            start = at + 1;
        }
        nesting.advance(byte);
        if nesting.depth == 0 {
            break;
        }
    }
    members.extend(name.map(|name| (name, text[start..].trim_ascii())));
    members
}
