//! Runs the Raft groups of a node. Each module uses only those listed before it.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

mod wire;
mod position;
mod job;
pub mod gate;
pub mod runtime;
pub mod command;
pub mod locks;
mod merge_status;
pub mod apply;
pub mod types;
pub mod error;
pub mod observer;
pub mod space_wait;
mod entry;
pub mod lease;
mod lease_reads;
mod campaigns;
mod log_store;
pub mod network;
pub mod state_machine;
pub mod change_log;
pub mod arc_reader;
pub mod raft_status;
pub mod lag;
pub mod load_histogram;
mod batch_interval;
pub mod clock;
pub mod disk_health;
mod node_delay;
mod room;
mod host_context;
mod keyed_lock;
mod turns;
mod successor;
mod proposer;
mod reader;
pub mod group;
pub mod host;
pub mod testing;

#[cfg(test)]
mod conformance;
#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "these tests use their own runtime and threads")]
mod safety;

pub use wire::Malformed;
