//! Tests simulated clusters.

mod clocks;
mod compare;
mod keyspaces;
mod sick_nodes;
mod simulation;
mod slow;
