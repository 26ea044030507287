//! Defines the arguments that set up nodes: server settings, `server`, `init` and `config`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::regions::LayoutArgs;

/// Sources of server settings.
#[derive(Clone, Debug, Default, Args)]
pub struct Settings {
    /// Configuration file
    #[arg(long, value_name = "FILE", env = "CORACLE_CONFIG", hide_env_values = true)]
    pub config: Option<PathBuf>,
    /// Directory for this node's identity, log and shards
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// Listen address for clients (gRPC)
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// Listen address for other nodes
    #[arg(long, value_name = "ADDR")]
    pub peer_listen: Option<String>,
    /// Listen address for metrics and health checks
    #[arg(long, value_name = "ADDR")]
    pub http_listen: Option<String>,
    /// Address advertised to clients
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Address advertised to other nodes
    #[arg(long, value_name = "ADDR")]
    pub peer_advertise: Option<String>,
    /// Comma-separated peer addresses of some nodes in the cluster
    #[arg(long, value_name = "A,B")]
    pub join: Option<String>,
    /// Failure domain, such as a rack or an availability zone
    #[arg(long)]
    pub zone: Option<String>,
    // The next three have the names and types of global options, which they therefore replace.
    /// Region that contains the zone; see coracle ring set
    #[arg(long)]
    pub region: Option<String>,
    /// This node's certificate, key and CA, from coracle cert new; turns on TLS
    #[arg(long, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// DNS name that marks a node's certificate
    #[arg(long, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Allow plain text on non-loopback addresses, or in addition to TLS
    #[arg(long)]
    pub insecure: bool,
    /// Longest round trip between two nodes, such as 100ms, if they are far apart
    #[arg(long, value_name = "DURATION")]
    pub round_trip: Option<String>,
    /// Longest round trip between voters, if only read replicas are as far as --round-trip
    #[arg(long, value_name = "DURATION")]
    pub voter_round_trip: Option<String>,
    /// Log format: auto, text or json
    #[arg(long, value_name = "HOW")]
    pub log_format: Option<String>,
    /// Log filter, for example info,coracle_raft=debug
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// Override any setting, for example raft.heartbeat_interval=50ms
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
}

/// See [`Command::Server`](super::Command::Server).
#[derive(Debug, Args)]
pub struct Server {
    /// Sources of server settings.
    #[command(flatten)]
    pub settings: Settings,
    /// Run one node for development, which initializes itself
    #[arg(long)]
    pub dev: bool,
    /// Exit when the given process is no longer the parent
    #[arg(long, value_name = "PID", hide = true)]
    pub exit_with_parent: Option<u32>,
}

/// See [`Command::Init`](super::Command::Init).
#[derive(Debug, Args)]
#[command(mut_arg("voters", |arg| arg.help(
    "Voters per shard (default 3, fewer in a smaller cluster, and 5 to survive a region)"
)))]
pub struct Init {
    /// Wait until this many nodes are discovered
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub nodes: u32,
    /// Number of shards (default: by the number of nodes, and later by the load)
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub shards: u32,
    /// The layout of the ring `default`.
    #[command(flatten)]
    pub layout: LayoutArgs,
    /// Start with the default keyspace closed, so that nothing is served before a restore
    #[arg(long)]
    pub closed: bool,
    /// Let running clients of this lost cluster switch to the new one; see coracle backup show
    #[arg(long, value_name = "ID", requires = "closed")]
    pub continues: Option<String>,
    /// Create a standby of the cluster that writes this continuous backup; see docs/standby.md
    #[arg(long, value_name = "URL", conflicts_with_all = ["closed", "continues"])]
    pub standby_of: Option<String>,
    /// File with a key that decrypts that backup; can be repeated [env: CORACLE_BACKUP_KEYS]
    #[arg(long = "key-file", value_name = "FILE", requires = "standby_of")]
    pub key_files: Vec<std::path::PathBuf>,
    /// Form a new cluster even if another one dials these nodes, or their seeds lead to one
    #[arg(long)]
    pub force: bool,
}

/// See [`Command::Config`](super::Command::Config).
#[derive(Debug, Subcommand)]
pub enum Config {
    /// Validate settings without starting a server
    #[command(after_help = "Example:\n  coracle config check /etc/coracle.toml")]
    Check {
        /// Configuration file (same as --config)
        file: Option<PathBuf>,
        /// Sources of server settings.
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Show the effective settings
    Show {
        /// Show the source of each setting
        #[arg(long)]
        origin: bool,
        /// Show only settings that differ from the defaults
        #[arg(long)]
        diff_default: bool,
        /// Sources of server settings.
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Describe one setting
    #[command(after_help = "Example:\n  coracle config explain raft.heartbeat_interval")]
    Explain {
        /// Setting name
        key: String,
    },
    /// Print a configuration file with every setting commented out
    #[command(visible_alias = "sample")]
    Init,
}
