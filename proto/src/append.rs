//! Defines the keys of an append, and checks that they share an entity with its counter. The server
//! and the client's fake cluster share these rules.

use crate::entity::EntityRule;
use crate::key_parts;
use crate::limits::KEY_NUMBER_DIGITS;
use crate::reason::{Fault, Reason, metadata};
use crate::shard_map::Keyspace;
use crate::v1;

/// Returns the key under which an append stores its value.
pub fn key(prefix: &[u8], number: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(prefix.len() + KEY_NUMBER_DIGITS);
    key.extend_from_slice(prefix);
    key_parts::push_number(&mut key, number);
    key
}

/// Fails with `CROSS_ENTITY` unless an append's counter and all its keys have the entity of
/// `operation.key`, the prefix. Other operations pass.
pub fn check_entity(keyspace: &Keyspace, operation: &v1::Operation) -> Result<(), Fault> {
    let Some(v1::operation::Kind::Append(append)) = &operation.kind else { return Ok(()) };
    let rule = keyspace.rule;
    if rule.entity_of_prefix(&operation.key) == Some(rule.entity(&append.counter)) {
        return Ok(());
    }
    let remedy = match rule {
        EntityRule::Whole => {
            "there each key is an entity, so use a keyspace whose entities end at a delimiter"
                .into()
        }
        EntityRule::Delimiter(byte) => format!(
            "begin both with the same text, up to and including the first `{}`",
            byte.escape_ascii()
        ),
        EntityRule::Prefix(bytes) => format!("begin both with the same {bytes} bytes"),
    };
    let message = format!(
        "an append's prefix and counter must lie in one entity of keyspace {}: {remedy}",
        keyspace.name
    );
    Err(Fault::new(Reason::CrossEntity, message)
        .with(metadata::KEYSPACE, &keyspace.name)
        .with(metadata::FIELD, "counter")
        .with_key(&operation.key))
}

/// Returns the error for an append outside the home of a `Commit`. Only there is the number drawn
/// in the log entry that decides the batch.
pub fn away_from_home() -> Fault {
    let message = "all appends of a batch or transaction must belong to one entity: append to \
                   others in calls of their own. Over plain gRPC, that entity must come first";
    Fault::invalid("items", message)
}
