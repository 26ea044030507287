//! Implements the operator commands, one module per command group.
//!
//! `cluster_state` queries the nodes and `health` evaluates their reports. `wait` polls background
//! work. `progress` and `plan` format responses without I/O, so tests compare their output with
//! the files in `tests/it/golden`.

pub mod cluster_state;
pub mod health;
pub mod quorum;
pub mod progress;
mod wait;
pub mod job;
pub mod operation;
pub mod plan;
pub mod rebalance;
mod reshape;
pub mod replica;
pub mod region;
pub mod layout;
pub mod scale;
pub mod shard;
mod node_log;
mod node_trust;
mod node_lifecycle;
pub mod node;
mod warnings;
pub mod upgrade;
mod role;
pub mod cluster;
pub mod keyspace;
pub mod config;
pub mod context;
pub mod pages;

use coracle_client::Client;

use crate::args::Global;
use crate::context::{EnvVars, Target, resolve};
use crate::failure::Failure;

/// Resolves the target cluster from the global options and connects to it.
pub async fn client(global: &Global) -> Result<(Target, Client), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client(global).await?;
    Ok((target, client))
}
