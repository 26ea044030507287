//! Runs the control loops, which compare the records with the observed state and take the next
//! step.
//!
//! `node_reports`, `leaders`, `replicas` and `reshape` act only on the meta group's leader.
//! `keyspaces` acts on every node.

mod keyspaces;
mod node_reports;
mod leaders;
mod regions;
mod shard_job;
mod replica_failpoints;
mod replicas;
mod auto_reshape;
pub(super) mod reshape_failpoints;
mod reshape;
