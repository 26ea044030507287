//! Lists the CLI's modules in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

pub mod notify;
mod log_throttle;
mod logging;
pub mod server;
