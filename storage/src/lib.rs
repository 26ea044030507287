//! Declares the storage crate's modules and re-exports.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

pub mod error;
pub mod encryption;
pub mod options;
pub mod log;
pub mod state;

pub use error::Error;
pub use log::{
    Damage, Done, Log, LogEntry, LogStats, Recovery, ReplicaId, ReplicaLogState, SegmentPin,
};
pub use options::LogOptions;
