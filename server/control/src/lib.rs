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
//! keyspaces while a client fills them.
//!
//! Each step is recorded first or idempotent, so the next controller can resume the work.

pub mod node_backup;
mod failpoints;
pub mod records;
mod access_records;
mod access_state;
mod interfaces;
mod reply;
mod backup_state;
mod controller;
mod bootstrap;
mod commands;
mod access_round;
mod restore;
mod backup;
mod api;
mod reconcile;
#[cfg(test)]
mod reshape_tests;

pub use access_round::is_unknown_command;
pub use access_state::AccessControl;
pub use backup_state::{BackupControl, DataPlane, FixedArc, FixedRing};
pub use bootstrap::{InitError, InitOptions, join_cluster, plan_and_adopt, store_new_plan};
pub use controller::{AckedMap, Controller};
pub use failpoints::{Failpoint, Failpoints};
pub use interfaces::{CommandError, CommandTarget, IdentityStore, PeerCommands};
