//! Measures backups, restores and standbys, with the shipped commands and a folder as the bucket.
//! `versus` uses the same steps to measure what a backup costs other requests.

mod options;
mod status;
pub(crate) mod data;
pub(crate) mod usage;
pub(crate) mod commands;
pub(crate) mod base;
pub(crate) mod growth;
pub mod standby;

pub use growth::run;
pub use options::BackupOptions;
pub(crate) use options::parse_size;
