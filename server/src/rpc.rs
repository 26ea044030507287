//! Lists a node's public gRPC services.

pub mod close_signal;
pub mod admin;
pub mod cluster;
pub mod health;
pub mod kv;
pub mod pipeline;
pub mod cluster_check;
pub mod response_bytes;
pub mod http;
pub(crate) mod listener;
