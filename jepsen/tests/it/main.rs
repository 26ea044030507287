//! Tests the fault harness: checkers against bad histories, and simulated clusters.

mod clocks;
mod feed_checkers;
mod keyspaces;
mod sick_nodes;
mod simulation;
mod witness;
mod search;
