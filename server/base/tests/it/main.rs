//! Tests settings, metrics and known peers; `generated` compares generated files with their copies.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

mod config_load;
mod config_display;
mod generated;
mod identity_peers;
mod metrics;
