//! Declares the storage crate's modules and re-exports.
#![doc = include_str!("../README.md")]

pub mod failpoint;
pub mod exec;
pub mod fs;
mod replica;
pub mod error;
pub mod mutant;
pub mod options;
pub mod log;
pub mod state;

pub use error::Error;
pub use exec::{Exec, Job, RealExec, Task, Wake};
pub use failpoint::Failpoint;
pub use fs::{File, Fs, OpenMode, RealFs, Space};
pub use log::{
    Damage, Done, Log, LogEntry, LogStats, Recovery, ReplicaId, ReplicaLogState, SegmentPin,
};
pub use mutant::Mutant;
pub use options::LogOptions;
