//! Lists the CLI's modules in dependency order.
#![doc = include_str!("../README.md")]

pub mod quote;
pub mod options;
pub mod failure;
pub mod output;
pub mod cert;
pub mod args;
pub mod encoding;
pub mod watch;
pub mod notify;
mod log_throttle;
mod logging;
mod prompt;
pub mod server;
pub mod context;
pub mod state;
pub mod data;
pub mod import;
pub mod export;
pub mod delete_range;
pub mod admin;
pub mod feed;
pub mod top;
pub mod doctor;
pub mod access;
pub mod backup;
pub mod restore;
pub mod demo;
