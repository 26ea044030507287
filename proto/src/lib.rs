//! Lists the modules shared by client and server, in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

#[allow(
    missing_docs,
    clippy::all,
    clippy::too_many_lines,
    clippy::allow_attributes_without_reason,
    reason = "generated code; documented in the .proto files"
)]
pub mod v1 {
    //! The public services, generated from `proto/coracle/v1`.
    include!("generated/coracle.v1.rs");
}

#[allow(
    missing_docs,
    clippy::all,
    clippy::too_many_lines,
    clippy::allow_attributes_without_reason,
    reason = "generated code; documented in the .proto files"
)]
pub mod peer {
    //! The node-to-node protocol, generated from `proto/coracle/peer/v1`. Not gRPC.
    include!("generated/coracle.peer.v1.rs");
}

/// The public services as an encoded `google.protobuf.FileDescriptorSet`, for server reflection.
/// Excludes the node-to-node protocol.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptor.bin");

pub mod codec;

pub mod units;

pub mod utc;

pub mod limits;

pub mod reason;

pub mod causes;

pub mod formats;

pub mod entity;

pub mod ring;

pub mod feed_keys;

pub mod feed;

pub mod queue_keys;

pub mod queue;

pub mod shard_map;

pub mod rings;

pub mod layout;

pub mod survival;

pub mod key_parts;

pub mod append;

pub mod token;

pub mod index;

pub mod delete_range;

pub mod versions;

pub mod sequences;

pub mod cluster;

pub mod features;

pub mod trace_context;

pub mod credentials;
