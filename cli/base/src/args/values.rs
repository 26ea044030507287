//! Parses the values that several commands take: encodings, ids and entity rules.

use clap::ValueEnum;
use coracle_client::{EntityRule, NodeId, ShardId};

/// Text encoding of keys and values.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Encoding {
    /// Raw bytes.
    Utf8,
    /// Two hex digits per byte.
    Hex,
    /// Standard alphabet with padding.
    Base64,
    /// Text with \n, \t, \\ and \x00.
    Escape,
}

/// Parses a node id: `n3` or `3`.
pub fn parse_node(text: &str) -> Result<NodeId, String> {
    let number = text.strip_prefix('n').unwrap_or(text).parse().ok().filter(|id| *id > 0);
    number.map(NodeId).ok_or_else(|| format!("invalid node {text:?}: use n3 or 3"))
}

/// Parses a shard id: `7` or `s7`. Shard `0` is the meta group.
pub fn parse_shard(text: &str) -> Result<ShardId, String> {
    let number = text.strip_prefix('s').unwrap_or(text).parse().ok();
    number.map(ShardId).ok_or_else(|| format!("invalid shard {text:?}: use its numeric id"))
}

/// Parses an entity rule: `whole`, `delimiter:/`, `delimiter:0x00`, `prefix:8`.
pub fn parse_entity(text: &str) -> Result<EntityRule, String> {
    let invalid = || {
        format!("invalid entity rule {text:?}: use whole, delimiter:/, delimiter:0x00 or prefix:8")
    };
    match text.split_once(':') {
        None if text == "whole" => Ok(EntityRule::Whole),
        Some(("delimiter", byte)) => match byte.as_bytes() {
            [one] => Ok(EntityRule::Delimiter(*one)),
            _ => byte
                .strip_prefix("0x")
                .and_then(|hex| u8::from_str_radix(hex, 16).ok())
                .map(EntityRule::Delimiter)
                .ok_or_else(invalid),
        },
        Some(("prefix", bytes)) => bytes.parse().map(EntityRule::Prefix).map_err(|_| invalid()),
        _ => Err(invalid()),
    }
}
