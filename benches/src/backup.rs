//! Measures backups and restores, with the shipped commands and a folder as the bucket.
//! `versus` uses the same steps for its imports and restores.

mod options;
mod status;
pub(crate) mod data;
pub(crate) mod usage;
pub(crate) mod commands;
pub(crate) mod growth;

pub use growth::run;
pub use options::BackupOptions;
