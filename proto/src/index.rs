//! Defines secondary indexes: which entry a key has, and which entries a query reads. Apply, scans
//! and the client's fake cluster share these rules.
//!
//! An **entry** is a record without a value, beside its key in the same shard. It lies under a
//! hidden keyspace id, and its key there is the index's id, the fields, and then the user's key. An
//! index on `$.author` and `key[2]` gives the key `general/msg/00000000000000000017` this entry:
//!
//! ```text
//! 00 00 00 01 │ 07 "ada" 00 │ 06 80 01 12 00 │ 01 │ general/msg/00000000000000000017
//! index         text          number 17        end  key
//! ```
//!
//! A key that is **left out**, because a field cannot be indexed, has an entry without fields.
//!
//! Every replica computes the entries itself, and deletes an old one by computing it again. So the
//! entry of a key and value must be the same in every release; `tests/it/index.rs` pins the odd
//! cases.

use std::ops::Range;

use crate::entity::EntityRule;
use crate::reason::{Fault, Reason, metadata};
use crate::ring::{self, Position};

mod catalog;
mod definition;
mod json;
mod query;
mod value;

pub use catalog::{create, existing, remove};
pub use definition::{Index, entries};
pub use query::Query;
pub use value::{id_of, key_of};

pub use crate::shard_map::{HIDDEN_BIT, index_not_found as not_found};

/// Returns the id under which a keyspace's entries are stored.
pub const fn hidden_keyspace(keyspace: u32) -> u32 {
    keyspace | HIDDEN_BIT
}

/// Returns the keyspace whose entries an id holds, or `None` if the id is not hidden.
pub const fn owner_of(keyspace: u32) -> Option<u32> {
    if keyspace & HIDDEN_BIT == 0 { None } else { Some(keyspace & !HIDDEN_BIT) }
}

/// Returns a range with all entries of an index, and no others.
pub fn range_of(id: u32) -> Range<Vec<u8>> {
    let start = id.to_be_bytes().to_vec();
    let end = value::behind(&start);
    start..end
}

/// Returns the ring position of an entry, which is that of its key. `None` if it is damaged.
pub fn position(hash_seed: u64, owner: u32, rule: EntityRule, entry: &[u8]) -> Option<Position> {
    key_of(entry).map(|key| ring::position(hash_seed, owner, rule.entity(key)))
}

/// Returns the error for a query at a version at which its index was not filled.
pub fn not_filled(keyspace: &str, name: &str) -> Fault {
    let message = format!(
        "index {name} of keyspace {keyspace} was not filled at the query's version: wait until \
         `coracle index ls` shows it as filled, and then query at a new version"
    );
    Fault::new(Reason::IndexNotFilled, message)
        .with(metadata::KEYSPACE, keyspace)
        .with(metadata::INDEX_NAME, name)
}
