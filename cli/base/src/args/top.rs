//! Defines the arguments of `coracle top` and `coracle node log`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use coracle_client::NodeId;
use coracle_proto::units::parse_duration;

use super::values::parse_node;

/// See [`Command::Top`](super::Command::Top).
#[derive(Debug, Args)]
pub struct Top {
    /// What to show
    #[arg(value_enum, default_value = "nodes")]
    pub view: TopView,
    /// Print once and exit, also on a terminal
    #[arg(long)]
    pub once: bool,
    /// Show only the first N shards, keys or requests (default: 20 when refreshing, otherwise all)
    #[arg(long, value_name = "N")]
    pub limit: Option<usize>,
}

/// The views of `coracle top`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum TopView {
    /// Requests, errors, latency, CPU, disk and leaders by node.
    Nodes,
    /// The busiest shards.
    Shards,
    /// Keys with at least 1 % of a replica's operations.
    Keys,
    /// Entities on which transactions and batches conflict.
    Conflicts,
    /// The latest slow requests with their stages.
    Slow,
}

/// See [`Node::Log`](super::Node::Log).
#[derive(Debug, Args)]
pub struct NodeLog {
    /// Node id, such as n3
    #[arg(value_parser = parse_node)]
    pub node: NodeId,
    /// Level of Coracle's own log lines
    #[arg(value_parser = ["error", "warn", "info", "debug", "trace"])]
    pub level: String,
    /// Time until the configured level returns; at most 1d
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub lasts: Duration,
}
