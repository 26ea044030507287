//! Lists the modules of the fault harness in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

pub mod closed_output;
pub mod observer;
pub mod cluster;
pub mod invariant;
pub mod progress;
pub mod nemesis;
pub mod disaster;
pub mod simulation;
pub mod minimize;
pub mod sweep;
pub mod feed;
pub mod scale;
pub mod command;
