//! Generates and parses cluster ids.

use std::fmt;

use rand::{Rng, RngExt};

/// Unique id of a cluster: 128 random bits, formatted as a UUID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(String);

impl ClusterId {
    /// Generates a random id.
    pub fn generate(rng: &mut impl Rng) -> ClusterId {
        let mut bits: u128 = rng.random();
        // Set the version 4 and variant bits, so that tools accept it as a UUID.
        bits = bits & !(0xf << 76) | 0x4 << 76;
        bits = bits & !(0x3 << 62) | 0x2 << 62;
        let hex = format!("{bits:032x}");
        let parts = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]];
        ClusterId(parts.join("-"))
    }

    /// Parses an id; returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<ClusterId> {
        let dash = |at: usize| matches!(at, 8 | 13 | 18 | 23);
        let is_valid_byte = |(at, byte): (usize, u8)| match dash(at) {
            true => byte == b'-',
            false => byte.is_ascii_digit() || matches!(byte, b'a'..=b'f'),
        };
        let is_valid = text.len() == 36 && text.bytes().enumerate().all(is_valid_byte);
        is_valid.then(|| ClusterId(text.to_owned()))
    }

    /// Returns the text form.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
