//! Uploads this node's part of base backups. The controller decides what that is.
//!
//! An *upload* copies one shard's arc at one version. It first makes a checkpoint of the local
//! replica, while the version is still readable. From then on it needs no replica: splits, merges,
//! moves, elections and restarts do not affect it. Once the controller allows it, it reads the
//! checkpoint and writes data files, then their list.
//!
//! The node also makes `bucket_calls` for a controller outside its ring.

mod keys;
mod bucket_calls;
mod retention;
mod env;
mod directory;
mod upload;
mod transfer;
mod hasher;
mod lifecycle;
mod uploader;

#[cfg(test)]
pub(crate) use bucket_calls::BucketCalls;
pub(crate) use bucket_calls::{CHUNK_BYTES_MAX, decode_failure};
pub use env::UploaderParts;
pub(crate) use hasher::Hasher;
pub use keys::load_keys;
pub use uploader::Uploader;
