//! Defines entity rules, which select the part of a key that [`crate::ring`] hashes.

use crate::limits::KEY_BYTES_MAX;
use crate::reason::Fault;
use crate::v1;

/// The rule that selects a key's entity. Fixed when the keyspace is created, because another rule
/// would place the same keys on other shards.
///
/// Invariants:
/// - the entity is a prefix of the key, so an entity's keys are contiguous in key order;
/// - the key alone determines its entity, so each key has one position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum EntityRule {
    /// The whole key: every key is an entity of its own.
    #[default]
    Whole,
    /// Up to and including the first occurrence of this byte, or the whole key if there is none.
    Delimiter(u8),
    /// The first n bytes, 1 to [`KEY_BYTES_MAX`]; the whole key when it is shorter.
    Prefix(u32),
}

/// An invalid entity rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntityRuleError {
    /// The rule is missing or unknown. It must not default to [`EntityRule::Whole`], which would
    /// misroute keys under a newer version's rule.
    #[error("entity rule is missing or from a newer version")]
    Unknown,
    /// The delimiter is not a byte.
    #[error("entity delimiter {0} is not a byte (0 to 255)")]
    Delimiter(u32),
    /// The length is 0, which would put the whole keyspace on one shard, or exceeds the key limit.
    #[error("entity prefix is {0} bytes, must be 1 to {KEY_BYTES_MAX} (KEY_BYTES_MAX)")]
    Prefix(u32),
}

impl EntityRule {
    /// Returns the part of `key` that is hashed.
    pub fn entity<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let end = match *self {
            EntityRule::Whole => key.len(),
            EntityRule::Delimiter(delimiter) => {
                key.iter().position(|byte| *byte == delimiter).map_or(key.len(), |at| at + 1)
            }
            EntityRule::Prefix(bytes) => key.len().min(bytes as usize),
        };
        &key[..end]
    }

    /// Returns the entity shared by all keys with `prefix`, or `None` if they span several.
    pub fn entity_of_prefix<'a>(&self, prefix: &'a [u8]) -> Option<&'a [u8]> {
        let end = match *self {
            EntityRule::Whole => return None,
            EntityRule::Delimiter(delimiter) => {
                prefix.iter().position(|byte| *byte == delimiter)? + 1
            }
            EntityRule::Prefix(bytes) => bytes as usize,
        };
        prefix.get(..end)
    }

    /// Returns the entity shared by all keys in `[start, end)`, or `None` if they may span several.
    /// An empty `end` is unbounded. A single-entity scan touches one shard.
    pub fn entity_of_range<'a>(&self, start: &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
        if end.strip_prefix(start) == Some(&[0]) {
            return Some(self.entity(start));
        }
        let entity = self.entity_of_prefix(start)?;
        match successor(entity) {
            Some(prefix_end) => (!end.is_empty() && end <= &prefix_end[..]).then_some(entity),
            None => Some(entity),
        }
    }

    /// Decodes a request's rule, which defaults to [`EntityRule::Whole`].
    pub fn from_request(rule: Option<&v1::EntityRule>) -> Result<EntityRule, EntityRuleError> {
        rule.map_or(Ok(EntityRule::Whole), EntityRule::try_from)
    }
}

impl TryFrom<&v1::EntityRule> for EntityRule {
    type Error = EntityRuleError;

    fn try_from(rule: &v1::EntityRule) -> Result<EntityRule, EntityRuleError> {
        use v1::entity_rule::Kind;
        match rule.kind {
            None => Err(EntityRuleError::Unknown),
            Some(Kind::Whole(_)) => Ok(EntityRule::Whole),
            Some(Kind::Delimiter(value)) => u8::try_from(value)
                .map(EntityRule::Delimiter)
                .map_err(|_| EntityRuleError::Delimiter(value)),
            Some(Kind::Prefix(bytes)) if (1..=KEY_BYTES_MAX as u32).contains(&bytes) => {
                Ok(EntityRule::Prefix(bytes))
            }
            Some(Kind::Prefix(bytes)) => Err(EntityRuleError::Prefix(bytes)),
        }
    }
}

impl From<EntityRule> for v1::EntityRule {
    fn from(rule: EntityRule) -> v1::EntityRule {
        use v1::entity_rule::Kind;
        let kind = match rule {
            EntityRule::Whole => Kind::Whole(v1::WholeKey {}),
            EntityRule::Delimiter(byte) => Kind::Delimiter(byte.into()),
            EntityRule::Prefix(bytes) => Kind::Prefix(bytes),
        };
        v1::EntityRule { kind: Some(kind) }
    }
}

impl From<EntityRuleError> for Fault {
    fn from(error: EntityRuleError) -> Fault {
        Fault::invalid("entity_rule", error.to_string())
    }
}

/// Intersects `[start, end)` with `prefix` and returns the inclusive start and exclusive end. Empty
/// bounds are unbounded. Returns `None` if the result is empty.
pub fn bounds(start: &[u8], end: &[u8], prefix: &[u8]) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let first = start.max(prefix).to_vec();
    let prefix_end = successor(prefix);
    let end = match (!end.is_empty()).then(|| end.to_vec()) {
        Some(end) => Some(prefix_end.map_or(end.clone(), |prefix_end| prefix_end.min(end))),
        None => prefix_end,
    };
    let is_empty = end.as_ref().is_some_and(|end| *end <= first);
    (!is_empty).then_some((first, end))
}

/// Returns the exclusive end of a prefix scan, or `None` if it is unbounded.
pub fn successor(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut prefix_end = prefix[..=last].to_vec();
    prefix_end[last] += 1;
    Some(prefix_end)
}
