//! Executes the controller's commands on the node that hosts the replica.

pub(super) mod membership;
mod reshape;
pub(super) mod access;
