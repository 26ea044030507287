//! The control plane: bootstraps the cluster, keeps its records, and moves, splits and merges
//! shards. It never imports the data plane, `request`.
//!
//! Every node has a [`Controller`]; the one on the meta group's leader acts for the cluster.
//!
//! 1. `api` validates an operator's request and writes it to the [`records`].
//! 2. The loops in `reconcile` pass the records and the observed state to `decide` in the planner,
//!    whose pure functions return the next step.
//! 3. The loops record that step or send it to a node, where `commands` executes it.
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
mod nodes;
mod keyspace_settings;
mod parts;
mod publisher;
mod work;
mod reporter;
mod access;
mod restore;
mod backup;
mod controller;
mod planning;
mod compare;
mod standby;
mod bootstrap;
mod commands;
mod api;
mod reconcile;
mod scale;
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
pub use parts::ControllerParts;
pub use scale::SlotReport;
