//! Tests buckets, the catalog, verification and pruning through the crate's public interface.
#![allow(clippy::unwrap_used, reason = "a failure of a fixture is a failed test")]

mod fixture;
mod buckets;
mod catalog;
mod verify;
mod prune;
mod golden;
