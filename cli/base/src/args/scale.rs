//! Defines the arguments of the scale commands.

use clap::{Args, Subcommand, value_parser};

/// See [`Command::Scale`](super::Command::Scale).
#[derive(Debug, Subcommand)]
pub enum Scale {
    /// Show the wanted number of nodes, and what limits it
    Status,
    /// Set the number of nodes
    #[command(after_help = "Examples:\n  coracle scale to 6\n  coracle scale to 3 --dry-run\n\n\
        The cluster empties nodes before it asks for fewer. An autoscaler follows GET /scale.")]
    To {
        /// Number of nodes
        #[arg(value_parser = value_parser!(u32).range(1..))]
        nodes: u32,
        /// The common options.
        #[command(flatten)]
        options: ScaleOptions,
    },
    /// Let the number of nodes follow the use of processors and disks
    #[command(after_help = "Examples:\n  coracle scale auto --min 3 --max 12")]
    Auto {
        /// Fewest nodes
        #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
        min: u32,
        /// Most nodes
        #[arg(long, value_name = "N")]
        max: u32,
        /// The common options.
        #[command(flatten)]
        options: ScaleOptions,
    },
    /// Stop managing the number of nodes
    Off {
        /// The common options.
        #[command(flatten)]
        options: ScaleOptions,
    },
    /// Change the number of voters per shard
    #[command(after_help = "Examples:\n  coracle scale voters 5\n  \
        coracle scale voters 3 --dry-run\n\nShows the plan first, and asks before it starts.")]
    Voters {
        /// Voters per shard: 1, 3 or 5
        voters: u32,
        /// Only show the plan
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// The options of the commands that set a size.
#[derive(Debug, Args)]
pub struct ScaleOptions {
    /// The region, if the cluster has several
    #[arg(long)]
    pub region: Option<String>,
    /// Only show what would happen
    #[arg(long)]
    pub dry_run: bool,
}
