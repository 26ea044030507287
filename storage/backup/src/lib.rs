//! Lists the backup crate's modules in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

mod error;
mod url;
mod bucket;
mod retrying;
mod folder;
#[cfg(feature = "cloud")]
mod cloud;
mod memory;
mod real;
mod keys;
mod sectors;
mod pacer;
pub mod layout;
pub mod object;
pub mod manifest;
pub mod data;
pub mod base;
pub mod catalog;
pub mod verify;
pub mod delta;
pub mod successor;
pub mod prune;
pub mod markers;
pub mod location;
pub mod erasures;
mod grants;
pub mod moment;
pub mod scratch;
pub mod last_changes;
pub mod merge;
pub mod load;

pub use bucket::{Bucket, Buckets, LIST_TIMEOUT, Listing, transfer_timeout};
pub use error::Error;
pub use keys::{Key, Keys};
pub use memory::MemoryBuckets;
pub use pacer::Pacer;
pub use real::RealBuckets;
pub use retrying::Retrying;
pub use url::BucketUrl;
