//! Holds the controller's loops that compare the records with the observed state, and take the next
//! step.

mod map;
mod node_reports;
mod leaders;
mod shard_job;
mod replica_failpoints;
mod replicas;
mod reshape_commands;
mod auto_reshape;
pub(super) mod reshape_failpoints;
mod reshape;
mod scale;
mod deleted_keyspaces;
