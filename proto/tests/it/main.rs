//! Lists the crate's tests. Each module tests the `src` file of the same name; `generated` checks
//! code generation and backward compatibility.

mod append;
mod codec;
mod credentials;
mod entity;
mod generated;
mod index;
mod key_parts;
mod limits;
mod reason;
mod ring;
mod shard_map;
mod token;
