//! Executes the controller's commands on the node that hosts the replica.

mod membership;
mod reshape;
