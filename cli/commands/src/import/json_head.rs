//! Recognizes the JSON dumps of other stores by their first bytes, which may end anywhere.

use crate::args::RecordFormat;

/// The place in a JSON text, which follows from its bytes without parsing them.
#[derive(Default)]
pub(super) struct Nesting {
    /// Open objects and lists.
    pub(super) depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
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

/// Returns the store whose dump begins with `text`. No valid `ndjson` record has these members.
pub(super) fn format_of(text: &[u8]) -> Option<RecordFormat> {
    let names = first_names(text);
    let has = |name: &str| names.contains(&name.as_bytes());
    if has("header") || has("mod_revision") {
        Some(RecordFormat::Etcd)
    } else if has("key") && has("flags") {
        Some(RecordFormat::Consul)
    } else {
        has("Item").then_some(RecordFormat::Dynamodb)
    }
}

/// Returns whether the records that begin with `text` are in a list.
pub(super) fn is_list(text: &[u8]) -> bool {
    text.trim_ascii_start().starts_with(b"[") || first_names(text).contains(&&b"header"[..])
}

/// Returns the names of the members of the first object, which may be in a list.
fn first_names(text: &[u8]) -> Vec<&[u8]> {
    let text = text.trim_ascii_start();
    let text = text.strip_prefix(b"[").unwrap_or(text).trim_ascii_start();
    let (mut names, mut nesting, mut start) = (Vec::new(), Nesting::default(), 0);
    for (at, byte) in text.iter().copied().enumerate() {
        match byte {
            b'"' if nesting.is_between_members() => start = at,
            b':' if nesting.is_between_members() => {
                let name = text[start..at].trim_ascii_end().strip_prefix(b"\"");
                names.extend(name.and_then(|name| name.strip_suffix(b"\"")));
            }
            _ => {}
        }
        nesting.advance(byte);
        if nesting.depth == 0 {
            break;
        }
    }
    names
}
