//! Tests simulated clusters.
//!
//! Pinned seeds, and tests that take more than half a minute without optimization, are in modules
//! named `long`. `./x test long` runs them, and CI does not.

mod clocks;
mod compare;
mod keyspaces;
mod plain_gets;
mod regions;
mod results;
mod shard_count;
mod sick_nodes;
mod simulation;
mod slow;
