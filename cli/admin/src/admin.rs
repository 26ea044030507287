//! Implements the operator commands, one module per command group.
//!
//! `health` evaluates the nodes' reports. `plan` formats responses without I/O, so tests compare its
//! output with the files in `cli/commands/tests/it/golden`.

pub mod health;
pub mod quorum;
pub mod operation;
pub mod plan;
pub mod rebalance;
mod reshape;
pub mod replica;
pub mod region;
pub mod layout;
pub mod scale;
pub mod shard;
mod node_log;
mod node_trust;
mod node_lifecycle;
pub mod node;
mod warnings;
pub mod upgrade;
mod role;
pub mod cluster;
pub mod keyspace;
pub mod config;
pub mod context;
pub mod pages;
