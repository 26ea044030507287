//! The control plane: bootstraps the cluster, keeps its records, and moves, splits and merges
//! shards. It never imports the data plane, `request`.
//!
//! Every node has a [`ControlPlane`], whose parts call each other in one direction:
//!
//! ```text
//! ControlPlane ─┬─> Api ─────────┐
//!               ├─> Supervisor ──┴─> Controller ──> Nodes::send ──> Agent, here or on a peer
//!               └─> Agent
//! ```
//!
//! 1. `plane` forwards an operator's request to the meta group's leader. There, `api` checks it and
//!    writes it to the [`records`].
//! 2. That node has a [`Controller`], which `supervisor` makes for each term. Its loops in
//!    `reconcile` pass the records and the observed state to `decide` in the planner, whose pure
//!    functions return the next step.
//! 3. The loops record that step or send it to a node, whose `agent` executes it.
//!
//! `backup` drives the uploads, which each node performs in [`node_backup`]. `restore` closes
//! keyspaces while a client fills them. `access` distributes the policy. Each of the three has a
//! struct of its own, which the controller owns and calls, and which never calls back.
//!
//! `compare` checks that the replicas of each shard hold the same keys.
//! `standby` changes the cluster's role.
//!
//! Each step is recorded first or idempotent, so the next controller can resume the work.

pub mod node_backup;
mod failpoints;
pub mod records;
mod access_records;
pub mod recovery;
mod interfaces;
mod reply;
mod members;
mod leadership;
mod keyspace_settings;
mod parts;
mod publisher;
mod work;
mod usage;
mod reporter;
mod agent;
mod nodes;
mod forming;
mod access;
mod restore;
mod backup;
mod controller;
mod migration;
mod planning;
mod compare;
mod standby;
mod reconcile;
mod api;
mod supervisor;
mod plane;
mod bootstrap;
#[cfg(test)]
mod fake_cluster;
#[cfg(test)]
mod reshape_tests;

pub use access::AccessControl;
pub use backup::{BackupControl, ChangeFeed, FeedPlace, KeyspaceArc};
pub use bootstrap::{InitError, InitOptions, join_cluster, plan_and_adopt, store_new_plan};
pub use controller::Controller;
pub use coracle_server_planner::size::is_large;
pub use failpoints::{Failpoint, Failpoints};
pub use interfaces::{
    CommandError, CommandTarget, DataPlane, FixedArc, FixedRing, IdentityStore, PeerCommands,
};
pub use parts::ControlParts;
pub use plane::ControlPlane;
pub use reporter::SlotReport;
