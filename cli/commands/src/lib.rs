//! Implements every command of `coracle` but `server` and `console`. It must not know Raft, storage
//! or how a node works.

pub mod quote;
pub mod world;
pub mod options;
pub mod failure;
mod outage;
pub mod output;
pub mod cert;
pub mod args;
pub mod encoding;
pub mod watch;
mod prompt;
pub mod settings;
mod files;
pub mod survey;
pub mod context;
pub mod pinned;
pub mod slips;
pub mod state;
pub mod data;
mod batcher;
mod pace;
pub mod import;
pub mod export;
pub mod delete_range;
pub mod lock;
pub mod admin;
pub mod feed;
pub mod top;
pub mod doctor;
pub mod recover;
pub mod access;
pub mod backup;
pub mod restore;
pub mod standby;
pub mod demo;
pub mod dispatch;
