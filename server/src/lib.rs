//! Lists the server's modules in dependency order.
#![doc = include_str!("../README.md")]

pub mod release;
pub mod config;
pub mod metrics;
pub mod clock;
pub mod identity;
pub mod net;
pub mod tls;
pub mod transport;
pub mod shard_map;
pub mod diagnosis;
pub mod load;
pub mod activity;
pub mod placement;
pub mod audit;
pub mod limit;
pub mod jwt;
pub mod access;
pub mod request;
pub mod backup;
pub mod control;
pub mod rpc;
pub mod node;

pub use node::run::{RunningNode, StartError, machine_memory_bytes, run};
