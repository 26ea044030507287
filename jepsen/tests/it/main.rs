//! Tests simulated clusters.

mod clocks;
mod keyspaces;
mod sick_nodes;
mod simulation;
mod slow;
