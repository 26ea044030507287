//! Builds a key from texts and numbers, and splits it again. Every client uses this encoding, whose
//! cases are in `client/go/testdata/key_parts.txt`.
//!
//! Parts are joined with `/`. A number has 20 digits, so that keys sort by its value. In a text,
//! `%` and `/` become `%25` and `%2F`, and a text of 20 digits has its first one escaped. No other
//! escape is undone, so the parts of a key that was built otherwise mostly stay as they are.

use std::borrow::Cow;

use crate::limits::KEY_NUMBER_DIGITS;

/// The byte between two parts.
pub const SEPARATOR: u8 = b'/';

/// One part of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Part<'a> {
    /// Any bytes, without escapes.
    Text(Cow<'a, [u8]>),
    /// A number.
    Number(u64),
}

/// Builds a key. With an empty last part, it is the prefix of all keys with further parts.
pub fn join<'a>(parts: impl IntoIterator<Item = Part<'a>>) -> Vec<u8> {
    let mut key = Vec::new();
    for part in parts {
        match part {
            Part::Number(number) => push_number(&mut key, number),
            Part::Text(text) => push_text(&mut key, &text),
        }
        key.push(SEPARATOR);
    }
    key.pop();
    key
}

/// Splits any key into its parts, of which there is at least one.
pub fn split(key: &[u8]) -> Vec<Part<'_>> {
    key.split(|byte| *byte == SEPARATOR).map(decode).collect()
}

/// Decodes the bytes between two separators.
pub(crate) fn decode(mut part: &[u8]) -> Part<'_> {
    if looks_like_number(part)
        && let Some(number) = str::from_utf8(part).ok().and_then(|digits| digits.parse().ok())
    {
        return Part::Number(number);
    }
    // The escape of a digit is `%3` and that digit.
    if let Some(digits) = part.strip_prefix(b"%3").filter(|rest| looks_like_number(rest)) {
        return digits.into();
    }
    if !part.contains(&b'%') {
        return part.into();
    }
    let mut text = Vec::with_capacity(part.len());
    loop {
        let (byte, rest) = match part {
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'2', b'F', rest @ ..] => (SEPARATOR, rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return text.into(),
        };
        text.push(byte);
        part = rest;
    }
}

pub(crate) fn push_number(key: &mut Vec<u8>, number: u64) {
    key.extend_from_slice(format!("{number:0KEY_NUMBER_DIGITS$}").as_bytes());
}

fn push_text(key: &mut Vec<u8>, text: &[u8]) {
    if looks_like_number(text) {
        key.extend_from_slice(b"%3");
    }
    for byte in text {
        match *byte {
            b'%' => key.extend_from_slice(b"%25"),
            SEPARATOR => key.extend_from_slice(b"%2F"),
            other => key.push(other),
        }
    }
}

fn looks_like_number(text: &[u8]) -> bool {
    text.len() == KEY_NUMBER_DIGITS && text.iter().all(u8::is_ascii_digit)
}

impl<'a> From<&'a [u8]> for Part<'a> {
    fn from(text: &'a [u8]) -> Self {
        Part::Text(Cow::Borrowed(text))
    }
}

impl<'a> From<&'a str> for Part<'a> {
    fn from(text: &'a str) -> Self {
        text.as_bytes().into()
    }
}

impl<'a> From<&'a String> for Part<'a> {
    fn from(text: &'a String) -> Self {
        text.as_bytes().into()
    }
}

impl From<Vec<u8>> for Part<'_> {
    fn from(text: Vec<u8>) -> Self {
        Part::Text(Cow::Owned(text))
    }
}

impl From<String> for Part<'_> {
    fn from(text: String) -> Self {
        text.into_bytes().into()
    }
}

impl From<u64> for Part<'_> {
    fn from(number: u64) -> Self {
        Part::Number(number)
    }
}
