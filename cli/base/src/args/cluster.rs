//! Defines the arguments of the node, shard, replica, rebalance and operation commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use coracle_client::admin::OperationId;
use coracle_client::{NodeId, ShardId};
use coracle_proto::units::{parse_duration, parse_size};

use super::data::Addressing;
use super::top::NodeLog;
use super::values::{parse_node, parse_shard};

/// See [`Command::Node`](super::Command::Node).
#[derive(Debug, Subcommand)]
pub enum Node {
    /// List the nodes
    Ls {
        /// Include removed nodes that have stopped (JSON output always does)
        #[arg(long)]
        all: bool,
        /// Refresh every 2 seconds until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Add a running node that is not yet in a cluster
    #[command(after_help = "Example:\n  \
         coracle node add n6:7500\n\nA node whose seeds (--join) lead to a member joins \
         without this command.")]
    Add {
        /// Peer address of the node (its --peer-listen), as host:port
        #[arg(value_name = "ADDR")]
        address: String,
    },
    /// Transfer all leaderships off a node and give it no new ones
    #[command(after_help = "Examples:\n  \
         coracle node drain n3 --wait\n  \
         coracle node undrain n3\n\nThe node keeps voting and serving reads. Not needed \
         before a planned stop: a server drains\nautomatically on SIGTERM.")]
    Drain {
        /// Node id, such as n3
        #[arg(value_parser = parse_node)]
        node: NodeId,
        /// Wait until the node leads no shards (limited by --timeout)
        #[arg(long)]
        wait: bool,
    },
    /// Cancel a drain or decommission and return the node to service
    #[command(after_help = "Example:\n  coracle node undrain n3")]
    Undrain {
        /// Node id, such as n3
        #[arg(value_parser = parse_node)]
        node: NodeId,
    },
    /// Set a node's share of replicas
    #[command(after_help = "Examples:\n  \
         coracle node weight n3 0.5\n  \
         coracle node weight n3 1\n\nWith automatic balancing on, replicas move immediately; \
         otherwise with the next plan.")]
    Weight {
        /// Node id, such as n3
        #[arg(value_parser = parse_node)]
        node: NodeId,
        /// Relative weight; an ordinary node has 1
        #[arg(value_parser = parse_weight)]
        weight: u32,
    },
    /// Move all replicas off a node so that it can be removed
    #[command(after_help = "Examples:\n  \
         coracle node decommission n3 --dry-run\n  \
         coracle node decommission n3 --wait\n\nAll data stays available meanwhile. To \
         cancel: coracle node undrain n3")]
    Decommission {
        /// Node id, such as n3
        #[arg(value_parser = parse_node)]
        node: NodeId,
        /// Only show what would move
        #[arg(long)]
        dry_run: bool,
        /// Wait until the node holds no replicas (limited by --timeout)
        #[arg(long, conflicts_with = "dry_run")]
        wait: bool,
    },
    /// Mark a down node as permanently lost and rebuild its replicas elsewhere
    #[command(after_help = "Examples:\n  \
         coracle node gone n3\n  \
         coracle node gone n3 --yes-i-mean prod --wait\n\nThe node can never rejoin, and \
         data stored only there is lost. Asks you to confirm with the\ncontext name or the \
         cluster id. If the node may come back, wait or restart it instead.")]
    Gone {
        /// Node id, such as n3
        #[arg(value_parser = parse_node)]
        node: NodeId,
        /// Confirm with the cluster's name instead of prompting
        #[arg(long, value_name = "CLUSTER")]
        yes_i_mean: Option<String>,
        /// Wait until all its replicas are rebuilt (limited by --timeout)
        #[arg(long)]
        wait: bool,
    },
    /// Change a node's log level for a while, without a restart
    #[command(after_help = "Example:\n  \
         coracle node log n3 debug --for 10m\n\nLibraries and the audit log keep their \
         configured levels. A later change replaces this one,\nand a restart ends it.")]
    Log(NodeLog),
    /// Make a node on this machine accept its data directory unchecked at its next start
    #[command(after_help = "Example:\n  \
         coracle node trust /var/lib/coracle\n\nA last resort if copied or rolled-back \
         directories leave no quorum. Acknowledged writes may be\nlost: see docs/operating.md. \
         It holds for an hour, and not for a copy of the directory.")]
    Trust {
        /// The node's data directory
        dir: PathBuf,
        /// Take it back before that start
        #[arg(long)]
        cancel: bool,
    },
}

/// See [`Command::Shard`](super::Command::Shard).
#[derive(Debug, Subcommand)]
pub enum Shard {
    /// List the shards
    Ls,
    /// Show a shard's arc, its replicas and their lag
    #[command(after_help = "Example:\n  coracle shard show 7")]
    Show {
        /// Shard id
        #[arg(value_parser = parse_shard)]
        shard: ShardId,
    },
    /// Show which shard holds a key, and on which nodes; the key need not exist
    #[command(after_help = "Examples:\n  \
         coracle shard of user/42\n  \
         coracle shard of 7/state --keyspace orders -o json\n\nThe keyspace's entity rule \
         selects which part of a key determines its shard.")]
    Of {
        /// Key to locate
        key: String,
        /// Keyspace and key encoding.
        #[command(flatten)]
        addressing: Addressing,
    },
    /// Transfer a shard's leadership to another voter
    #[command(after_help = "Example:\n  coracle shard transfer-leader 7 --to n2")]
    TransferLeader {
        /// Shard id
        #[arg(value_parser = parse_shard)]
        shard: ShardId,
        /// Node to become leader (default: chosen by the current leader)
        #[arg(long, value_name = "NODE", value_parser = parse_node)]
        to: Option<NodeId>,
    },
    /// Move one voter of a shard to another node
    #[command(after_help = "Example:\n  coracle shard move 7 --from n1 --to n4 --wait")]
    Move {
        /// Shard id
        #[arg(value_parser = parse_shard)]
        shard: ShardId,
        /// Node to move the replica from
        #[arg(long, value_name = "NODE", value_parser = parse_node)]
        from: NodeId,
        /// Node to move the replica to
        #[arg(long, value_name = "NODE", value_parser = parse_node)]
        to: NodeId,
        /// Wait until the move finishes (limited by --timeout)
        #[arg(long)]
        wait: bool,
    },
    /// Split a shard in two, by default into halves of equal size
    #[command(after_help = "Examples:\n  \
        coracle shard split 7 --wait\n  \
        coracle shard split 7 --by load --dry-run\n  \
        coracle shard split 7 --at 0x4000000000000000\n  \
        coracle shard split 7 --key user/42/ --keyspace users\n\n\
        coracle shard of KEY shows which shard holds a key.\n\
        No data is copied, and no request fails. coracle rebalance undo merges them again.")]
    Split {
        /// Shard id
        #[arg(value_parser = parse_shard)]
        shard: ShardId,
        /// First ring position of the new shard, as printed by shard ls
        #[arg(long, value_name = "POSITION", value_parser = parse_position, group = "where")]
        at: Option<u64>,
        /// Start the new shard at this key's entity (see --keyspace)
        #[arg(long, value_name = "KEY", group = "where")]
        key: Option<String>,
        /// Keyspace of --key (default: from the context, otherwise `default`)
        #[arg(long, value_name = "NAME", requires = "key")]
        keyspace: Option<String>,
        /// Split evenly by size or by load
        #[arg(long, value_name = "WHAT", group = "where")]
        by: Option<SplitBy>,
        /// Only show the split point
        #[arg(long)]
        dry_run: bool,
        /// Wait until both shards are in the shard map (limited by --timeout)
        #[arg(long, conflicts_with = "dry_run")]
        wait: bool,
    },
    /// Merge two adjacent shards, first moving the right shard's replicas to the left shard's nodes
    #[command(after_help = "Examples:\n  \
         coracle shard merge 7 8 --dry-run\n  \
         coracle shard merge 7 8 --wait\n\nBoth shards pause during the copy: some seconds at \
         the size limit.")]
    Merge {
        /// Left shard, which remains
        #[arg(value_parser = parse_shard)]
        left: ShardId,
        /// Right shard, which is absorbed
        #[arg(value_parser = parse_shard)]
        right: ShardId,
        /// Only show the required moves and the resulting shard
        #[arg(long)]
        dry_run: bool,
        /// Wait until the merge finishes (limited by --timeout)
        #[arg(long, conflicts_with = "dry_run")]
        wait: bool,
    },
    /// Compact a shard to drop obsolete data, one replica at a time
    #[command(after_help = "Example:\n  coracle shard compact 7")]
    Compact {
        /// Shard id
        #[arg(value_parser = parse_shard)]
        shard: ShardId,
    },
}

/// The quantity that a split divides evenly.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum SplitBy {
    /// Stored bytes.
    Size,
    /// Recent reads and writes.
    Load,
}

/// See [`Command::Replica`](super::Command::Replica).
#[derive(Debug, Subcommand)]
pub enum Replica {
    /// List the replicas and their lag behind the leader
    #[command(after_help = "Examples:\n  coracle replica ls\n  coracle replica ls 7 -o json")]
    Ls {
        /// Only list the replicas of this shard
        #[arg(value_parser = parse_shard)]
        shard: Option<ShardId>,
    },
    /// Check that the replicas of each shard hold the same keys, as the cluster does every week;
    /// exits with code 4 unless all were compared and are equal
    #[command(after_help = "Examples:\n  coracle replica compare\n  coracle replica compare 7")]
    Compare {
        /// Only compare the replicas of this shard
        #[arg(value_parser = parse_shard)]
        shard: Option<ShardId>,
    },
    /// Replace a replica by a copy of its leader's; shows the plan and asks first
    #[command(after_help = "Examples:\n  \
        coracle replica rebuild 7 n3 --dry-run\n  \
        coracle replica rebuild 7 n3")]
    Rebuild {
        /// The replica's shard
        #[arg(value_parser = parse_shard)]
        shard: ShardId,
        /// The replica's node, such as n3
        #[arg(value_parser = parse_node)]
        node: NodeId,
        /// Only show the plan
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long, conflicts_with = "dry_run")]
        yes: bool,
    },
    /// Set the number of read replicas per shard, which serve reads but never vote; without
    /// --read-replicas, show the current setting
    #[command(after_help = "Examples:\n  \
        coracle replica set\n  \
        coracle replica set --read-replicas 1 --zone c --wait\n  \
        coracle replica set --read-replicas 0 --zone c\n  \
        coracle replica set --read-replicas 2 --dry-run")]
    Set {
        /// Read replicas per shard; 0 removes them
        #[arg(long = "read-replicas", value_name = "N")]
        learners: Option<u32>,
        /// Zone to place them in (default: any zone, in addition to the per-zone settings)
        #[arg(
            long,
            value_name = "ZONE",
            default_value = "",
            hide_default_value = true,
            requires = "learners"
        )]
        zone: String,
        /// Only show which replicas would be created and removed
        #[arg(long, requires = "learners")]
        dry_run: bool,
        /// Wait until all replicas are created or removed (limited by --timeout)
        #[arg(long, conflicts_with = "dry_run", requires = "learners")]
        wait: bool,
    },
}

/// See [`Command::Rebalance`](super::Command::Rebalance).
#[derive(Debug, Subcommand)]
pub enum Rebalance {
    /// Show what would be moved, and why; changes nothing
    #[command(after_help = "Examples:\n  \
        coracle rebalance plan\n  \
        coracle rebalance plan --max-moves 10 -o json >plan.json\n  \
        coracle rebalance plan --threshold 5% --weight n3=0.5\n  \
        coracle rebalance plan --exit-code >/dev/null || coracle rebalance apply --yes")]
    Plan {
        /// Maximum number of moves
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        max_moves: Option<u32>,
        /// Tolerate an imbalance up to this percentage (default: the cluster setting)
        #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
        threshold: Option<u32>,
        /// Plan as if a node had this weight, such as n3=0.5; can be repeated
        #[arg(long, value_name = "NODE=WEIGHT", value_parser = parse_node_weight)]
        weight: Vec<(NodeId, u32)>,
        /// Exit with code 10 if there is anything to move
        #[arg(long)]
        exit_code: bool,
    },
    /// Apply a plan from a file, or create, show and apply a new one
    #[command(after_help = "Examples:\n  \
         coracle rebalance apply\n  \
         coracle rebalance apply plan.json --yes --wait\n  \
         coracle rebalance plan -o json | coracle rebalance apply - --yes\n\nExits with code \
         8 if the shard map has changed since the plan was created.")]
    Apply(Apply),
    /// Show the balancer's state, reasons for stalls, and operations in progress
    Status,
    /// Pause an operation; moves in progress still finish
    #[command(after_help = "Example:\n  coracle rebalance pause")]
    Pause(OperationArg),
    /// Resume a paused operation
    #[command(after_help = "Example:\n  coracle rebalance resume")]
    Resume(OperationArg),
    /// Revert all moves of an operation
    #[command(after_help = "Examples:\n  \
             coracle rebalance undo\n  \
             coracle rebalance undo 7 --wait\n\nTurns automatic balancing off so that it \
             does not repeat the moves.\nTo enable it again: coracle rebalance set --automatic on")]
    Undo {
        /// The operation to undo.
        #[command(flatten)]
        which: OperationArg,
        /// Wait until all moves are reverted (limited by --timeout)
        #[arg(long)]
        wait: bool,
    },
    /// Change balancer settings; omitted ones keep their value
    #[command(after_help = "Examples:\n  \
        coracle rebalance set --moves-at-a-time 4\n  \
        coracle rebalance set --automatic on --down-after 10m")]
    Set(BalancerArgs),
}

/// See [`Rebalance::Apply`].
#[derive(Debug, Args)]
pub struct Apply {
    /// Output of `rebalance plan -o json`, or - for standard input (default: a new plan)
    pub file: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Only check and show the plan
    #[arg(long, conflicts_with_all = ["yes", "wait"])]
    pub dry_run: bool,
    /// Wait until all moves finish (limited by --timeout)
    #[arg(long)]
    pub wait: bool,
}

/// See [`Rebalance::Set`].
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct BalancerArgs {
    /// Balance automatically; replicas of lost nodes are replaced either way
    #[arg(long, value_name = "on|off")]
    pub automatic: Option<Switch>,
    /// Maximum number of concurrent moves in the cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub moves_at_a_time: Option<u32>,
    /// How long a node may be unreachable before its replicas are replaced
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub down_after: Option<Duration>,
    /// Maximum disk usage after a move, unless the free space exceeds both 8 GiB and twice the
    /// largest shard
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub disk_max: Option<u32>,
    /// Rebalance only if a node exceeds its share by this percentage
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub threshold: Option<u32>,
    /// Shard size that triggers a split when automatic balancing is on
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    pub split_size: Option<u64>,
    /// Keys read and written per second from which a shard may split for its load
    #[arg(long, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..))]
    pub split_load: Option<u64>,
    /// Pause between splits or merges on a node, at most 10s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub split_pause: Option<Duration>,
}

/// An optional operation id.
#[derive(Debug, Args)]
pub struct OperationArg {
    /// Operation id (default: the only applicable operation)
    #[arg(value_parser = parse_operation)]
    pub operation: Option<OperationId>,
}

/// On or off.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Switch {
    /// Enabled.
    On,
    /// Disabled.
    Off,
}

/// See [`Command::Operation`](super::Command::Operation).
#[derive(Debug, Subcommand)]
pub enum Operation {
    /// List operations in progress, followed by recently finished ones
    Ls {
        /// Refresh every 2 seconds until Ctrl-C
        #[arg(long)]
        watch: bool,
    },
    /// Show an operation's progress until it ends
    #[command(after_help = "Examples:\n  coracle operation watch\n  coracle operation watch 7")]
    Watch(OperationArg),
    /// Cancel an operation: keep completed moves and roll back unfinished ones
    #[command(after_help = "Example:\n  coracle operation cancel 7\n\nA cancelled backup keeps \
        its schedule. The keyspaces of a cancelled restore stay closed.")]
    Cancel(OperationArg),
}

/// Parses a ring position: up to 16 hex digits, with or without 0x.
fn parse_position(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    let is_hex = digits.len() <= 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let position = u64::from_str_radix(digits, 16).ok().filter(|_| is_hex);
    position.ok_or_else(|| format!("invalid position {text:?}: use up to 16 hex digits"))
}

/// Parses a percentage (`5%`, `12.5`) into thousandths.
fn parse_percent(text: &str) -> Result<u32, String> {
    let number = text.trim_end_matches('%').trim_end();
    thousandths(number, 10.0).ok_or_else(|| format!("invalid percentage {text:?}: use 5% or 12.5%"))
}

/// Parses a weight (`0.5`) into thousandths.
fn parse_weight(text: &str) -> Result<u32, String> {
    let weight = thousandths(text, 1_000.0).filter(|weight| (1..=0xffff).contains(weight));
    weight.ok_or_else(|| format!("invalid weight {text:?}: use a number between 0.001 and 65.535"))
}

fn thousandths(text: &str, scale: f64) -> Option<u32> {
    let number = text.parse::<f64>().ok().filter(|number| (0.0..=1e6).contains(number))?;
    Some((number * scale).round() as u32)
}

fn parse_node_weight(text: &str) -> Result<(NodeId, u32), String> {
    let (node, weight) = text.split_once('=').ok_or("expected NODE=WEIGHT, such as n3=0.5")?;
    Ok((parse_node(node)?, parse_weight(weight)?))
}

/// Parses an operation id, such as `7`.
pub fn parse_operation(text: &str) -> Result<OperationId, String> {
    let number = text.parse().ok().filter(|id| *id > 0);
    number.map(OperationId).ok_or_else(|| format!("invalid operation {text:?}: use its numeric id"))
}
