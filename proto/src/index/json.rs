//! Finds members of a JSON value in one pass, without building the value.
//!
//! `serde_json` checks and skips each name and value. This file follows only the punctuation of the
//! objects on a wanted path, so that it gets a number's text: the library would round it, and
//! differently under its features.
//!
//! - A value is JSON if it is one value by RFC 8259, with only white space around it, and no byte
//!   order mark. Its depth has no limit, because skipping does not recurse.
//! - Of members with the same name, the last counts, as in JavaScript, Python and PostgreSQL.
//! - Names and texts are compared without their escapes. A lone surrogate stands for its three
//!   bytes in WTF-8, and bytes that are not UTF-8 stand for themselves.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserializer as _, IgnoredAny, Visitor};
use serde_json::Deserializer;

use super::value::Value;
use crate::limits::{INDEX_FIELDS_MAX, INDEXES_MAX};

/// The most members that one pass finds: those of all indexes of a keyspace.
pub(super) const MEMBERS_MAX: usize = INDEXES_MAX * INDEX_FIELDS_MAX;

/// A member to find.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Member<'p, 'v> {
    /// The names that lead to it. Empty if there is nothing to find.
    pub(super) path: &'p [String],
    /// Its JSON text; empty if it is missing.
    pub(super) text: &'v [u8],
}

/// Why a field has no value in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoValue {
    /// The field is missing or null, so its key is not in the index.
    Missing,
    /// The field cannot be indexed, so its key is left out.
    Unusable,
}

/// Sets the text of at most [`MEMBERS_MAX`] members. Returns whether `json` is JSON.
pub(super) fn find<'v>(json: &'v [u8], members: &mut [Member<'_, 'v>]) -> bool {
    assert!(members.len() <= MEMBERS_MAX, "each member has a bit in a mask");
    let wanted = members.iter().enumerate().filter(|(_, member)| !member.path.is_empty());
    let wanted = wanted.fold(0, |mask, (at, _)| mask | 1 << at);
    let mut reader = Reader(json);
    reader.value(members, wanted, 0).is_some() && reader.peek().is_none()
}

/// Converts a member's text.
pub(super) fn value_of(text: &[u8]) -> Result<Value<'_>, NoValue> {
    match text.first() {
        None | Some(b'n') => Err(NoValue::Missing),
        Some(b't') => Ok(Value::Boolean(true)),
        Some(b'f') => Ok(Value::Boolean(false)),
        Some(b'"') => unquote(text).map(Value::Text).ok_or(NoValue::Unusable),
        Some(b'[' | b'{') => Err(NoValue::Unusable),
        Some(_) => Value::number(text).ok_or(NoValue::Unusable),
    }
}

/// Returns whether `text` is exactly one JSON number.
pub(super) fn is_number(text: &[u8]) -> bool {
    matches!(text.first(), Some(b'-' | b'0'..=b'9')) && Reader(text).skip() == Some(text)
}

/// The unread bytes of a value. A method returns `None` if they are no JSON.
struct Reader<'v>(&'v [u8]);

impl<'v> Reader<'v> {
    /// Reads a value and returns its text. The bits of `wanted` select the members within it, whose
    /// paths have more than `depth` names.
    fn value(
        &mut self,
        members: &mut [Member<'_, 'v>],
        wanted: u64,
        depth: usize,
    ) -> Option<&'v [u8]> {
        if self.peek()? != b'{' || wanted == 0 {
            return self.skip();
        }
        let start = self.0;
        self.0 = &start[1..];
        if !self.take(b'}') {
            self.member(members, wanted, depth)?;
            while self.take(b',') {
                self.member(members, wanted, depth)?;
            }
            self.take(b'}').then_some(())?;
        }
        Some(&start[..start.len() - self.0.len()])
    }

    fn member(&mut self, members: &mut [Member<'_, 'v>], wanted: u64, depth: usize) -> Option<()> {
        (self.peek()? == b'"').then_some(())?;
        let name = unquote(self.skip()?)?;
        self.take(b':').then_some(())?;
        let (mut here, mut deeper) = (0, 0);
        for at in bits(wanted) {
            let member = &mut members[at];
            if member.path[depth].as_bytes() == &name[..] {
                // An earlier member of this name no longer counts.
                member.text = &[];
                *(if member.path.len() == depth + 1 { &mut here } else { &mut deeper }) |= 1 << at;
            }
        }
        let text = self.value(members, deeper, depth + 1)?;
        bits(here).for_each(|at| members[at].text = text);
        Some(())
    }

    /// Skips the value that begins at the next byte, and returns its text.
    fn skip(&mut self) -> Option<&'v [u8]> {
        let mut values = Deserializer::from_slice(self.0).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (text, rest) = self.0.split_at(values.byte_offset());
        self.0 = rest;
        Some(text)
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = self.0 {
            self.0 = rest;
        }
        self.0.first().copied()
    }

    /// Skips white space, and then `byte` if it is next.
    fn take(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.0 = &self.0[is_next.into()..];
        is_next
    }
}

/// Returns the positions of a mask's set bits.
fn bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
        mask &= mask - 1;
        Some(lowest)
    })
}

/// Returns the content of a checked JSON string.
fn unquote(quoted: &[u8]) -> Option<Cow<'_, [u8]>> {
    if !quoted.contains(&b'\\') {
        return quoted.get(1..quoted.len() - 1).map(Cow::Borrowed);
    }
    Deserializer::from_slice(quoted).deserialize_bytes(Unescaped).ok().map(Cow::Owned)
}

/// A visitor that takes a string as bytes. A `String` would refuse a lone surrogate, which
/// JavaScript writes for a text that was cut within an emoji.
struct Unescaped;

impl Visitor<'_> for Unescaped {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }
}
