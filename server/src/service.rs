//! Lists a node's public gRPC services.

pub mod ending;
pub mod admin;
pub mod cluster;
pub mod health;
pub mod kv;
pub mod pipeline;
pub mod own_cluster;
pub mod unsent;
