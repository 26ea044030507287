//! Encodes the values of fields so that their bytes sort as they do, and finds the key behind them.
//!
//! A value begins with a tag, and no encoding is the beginning of another:
//!
//! | Value | Bytes after the tag |
//! |---|---|
//! | false, true, zero | none |
//! | positive number | its first digit's power of ten plus 2¹⁵ (2 bytes), each pair of digits plus 1, then 0 |
//! | negative number | the same, with all bits inverted |
//! | text | its first 256 bytes, with 0 as `01 01` and 1 as `01 02`, then 0 |

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use crate::limits::{INDEX_DIGITS_MAX, INDEX_EXPONENT_MAX, INDEX_TEXT_BYTES};

/// The tag between an entry's fields and its key.
pub(super) const END: u8 = 1;
const FALSE: u8 = 2;
const TRUE: u8 = 3;
const NEGATIVE: u8 = 4;
const ZERO: u8 = 5;
const POSITIVE: u8 = 6;
const TEXT: u8 = 7;

/// The value of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Boolean(bool),
    /// A number's encoding, which is exact.
    Number(Vec<u8>),
    /// A whole text, of which an entry may hold only the beginning.
    Text(Cow<'a, [u8]>),
}

impl Value<'_> {
    /// Converts a number that JSON's grammar allows. Returns `None` beyond the limits.
    pub(super) fn number(text: &[u8]) -> Option<Value<'static>> {
        let is_negative = text.starts_with(b"-");
        let (mantissa, exponent) = split_at_any(&text[is_negative.into()..], b"eE");
        let (whole, fraction) = split_at_any(mantissa, b".");
        let digits = whole.iter().chain(fraction).map(|digit| digit - b'0');
        let Some(leading) = digits.clone().position(|digit| digit != 0) else {
            return Some(Value::Number(vec![ZERO]));
        };
        let trailing = digits.clone().rev().position(|digit| digit != 0)?;
        let count = whole.len() + fraction.len() - leading - trailing;
        let exponent: i64 = match exponent {
            [] => 0,
            _ => str::from_utf8(exponent).ok()?.parse().ok()?,
        };
        let power = exponent.checked_add(whole.len() as i64 - leading as i64 - 1)?;
        if count > INDEX_DIGITS_MAX || !(-INDEX_EXPONENT_MAX..=INDEX_EXPONENT_MAX).contains(&power)
        {
            return None;
        }
        let mut bytes = Vec::with_capacity(5 + count / 2);
        bytes.push(if is_negative { NEGATIVE } else { POSITIVE });
        bytes.extend_from_slice(&((power + (1 << 15)) as u16).to_be_bytes());
        let mut digits = digits.skip(leading).take(count);
        while let Some(first) = digits.next() {
            bytes.push(10 * first + digits.next().unwrap_or(0) + 1);
        }
        bytes.push(0);
        if is_negative {
            bytes[1..].iter_mut().for_each(|byte| *byte = !*byte);
        }
        Some(Value::Number(bytes))
    }

    /// Appends the encoding to an entry.
    pub(super) fn encode(&self, entry: &mut Vec<u8>) {
        match self {
            Value::Boolean(value) => entry.push(if *value { TRUE } else { FALSE }),
            Value::Number(bytes) => entry.extend_from_slice(bytes),
            Value::Text(text) => {
                entry.push(TEXT);
                for byte in text.iter().take(INDEX_TEXT_BYTES) {
                    match *byte {
                        low @ (0 | 1) => entry.extend_from_slice(&[1, low + 1]),
                        other => entry.push(other),
                    }
                }
                entry.push(0);
            }
        }
    }

    /// Returns whether no other value has this one's encoding.
    pub(super) fn is_exact(&self) -> bool {
        !matches!(self, Value::Text(text) if text.len() >= INDEX_TEXT_BYTES)
    }

    /// Returns the tags of all values of this one's type.
    pub(super) fn tags(&self) -> Range<u8> {
        match self {
            Value::Boolean(_) => FALSE..NEGATIVE,
            Value::Number(_) => NEGATIVE..TEXT,
            Value::Text(_) => TEXT..TEXT + 1,
        }
    }

    /// Returns the type's name, for messages.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Value::Boolean(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::Text(_) => "a text",
        }
    }

    /// Compares exactly. Returns `None` for values of different types.
    pub(super) fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Value::Boolean(ours), Value::Boolean(theirs)) => Some(ours.cmp(theirs)),
            (Value::Number(ours), Value::Number(theirs)) => Some(ours.cmp(theirs)),
            (Value::Text(ours), Value::Text(theirs)) => Some(ours[..].cmp(&theirs[..])),
            _ => None,
        }
    }
}

/// Returns the id of an entry's index, or `None` if the entry is damaged.
pub fn id_of(entry: &[u8]) -> Option<u32> {
    entry.first_chunk().copied().map(u32::from_be_bytes)
}

/// Returns the user's key in an entry, or `None` if the entry is damaged.
pub fn key_of(entry: &[u8]) -> Option<&[u8]> {
    split_entry(entry).map(|(_, key)| key)
}

/// Returns the number of an entry's fields, and its key.
pub(super) fn split_entry(entry: &[u8]) -> Option<(usize, &[u8])> {
    let (mut rest, mut fields) = (entry.get(size_of::<u32>()..)?, 0);
    loop {
        let (tag, body) = rest.split_first()?;
        let after = |skipped: usize, last: u8| {
            let body = body.get(skipped..)?;
            body.get(body.iter().position(|byte| *byte == last)? + 1..)
        };
        rest = match *tag {
            END => return (!body.is_empty()).then_some((fields, body)),
            FALSE | TRUE | ZERO => body,
            NEGATIVE => after(2, !0)?,
            POSITIVE => after(2, 0)?,
            TEXT => after(0, 0)?,
            _ => return None,
        };
        fields += 1;
    }
}

/// Returns a bound above all entries that begin with an id and these whole fields, and below the
/// later ones. A tag follows in each of them, and none is `ff`.
pub(super) fn behind(fields: &[u8]) -> Vec<u8> {
    [fields, &[0xff]].concat()
}

/// Returns the bytes before and after the first of the `separators`, or all and none.
fn split_at_any<'a>(text: &'a [u8], separators: &[u8]) -> (&'a [u8], &'a [u8]) {
    match text.iter().position(|byte| separators.contains(byte)) {
        Some(at) => (&text[..at], &text[at + 1..]),
        None => (text, &[]),
    }
}
