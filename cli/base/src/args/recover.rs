//! Defines the arguments of `recover`.

use std::path::PathBuf;

use clap::Args;
use coracle_client::NodeId;

use super::values::parse_node;

/// See [`super::Command::Recover`].
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    coracle recover --lost n2,n3 --backup s3://bucket/prod/main --standby west --dry-run\n  \
    coracle recover --lost n2,n3\n\nRebuilds each such shard from its newest remaining replica, \
    and needs no quorum or backup.\nWrites that only the lost nodes held are lost, and those \
    nodes can never return. All other\nnodes must run. If a recovery stops, the same command \
    continues it. See docs/disaster.md")]
pub struct RecoverArgs {
    /// The nodes whose data is permanently lost, such as n2,n3
    #[arg(long, required = true, value_name = "A,B", value_delimiter = ',')]
    #[arg(value_parser = parse_node)]
    pub lost: Vec<NodeId>,
    /// The ring to recover, together with the meta group; required if there are several
    #[arg(long, value_name = "NAME")]
    pub ring: Option<String>,
    /// Let shards without any remaining replica begin empty; a backup can fill them afterwards
    #[arg(long)]
    pub empty: bool,
    /// Recover even if the lost nodes still write to a backup, and retire them
    #[arg(long)]
    pub accept_alive: bool,
    /// Compare the survivors with this backup, besides those that the cluster names; repeatable
    #[arg(long = "backup", value_name = "URL")]
    pub backups: Vec<String>,
    /// File with a key that decrypts the backups; can be repeated [env: CORACLE_BACKUP_KEYS]
    #[arg(long = "key-file", value_name = "FILE")]
    pub key_files: Vec<PathBuf>,
    /// Compare the survivors with this standby: its context, or host:port
    #[arg(long, value_name = "CONTEXT")]
    pub standby: Option<String>,
    /// Show what may be lost, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Confirm with the cluster's name instead of prompting
    #[arg(long, value_name = "CLUSTER")]
    pub yes_i_mean: Option<String>,
}
