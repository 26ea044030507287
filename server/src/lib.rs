//! Lists the server's modules in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

pub mod transport;
pub mod rpc;
pub mod node;

pub use node::run::{RunningNode, StartError, run};
