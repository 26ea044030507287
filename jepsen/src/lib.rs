//! Lists the modules of the fault harness in dependency order.
#![doc = include_str!("../README.md")]

pub mod rng;
pub mod history;
pub mod trace;
pub mod checker;
pub mod timeline;
pub mod replay;
pub mod situation;
pub mod cluster;
pub mod workload;
pub mod invariant;
pub mod nemesis;
pub mod simulation;
pub mod minimize;
pub mod sweep;
pub mod measure;
pub mod chaos;
pub mod command;
