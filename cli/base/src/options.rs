//! Defines the options that all commands share. `args` defines the commands and re-exports these.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use coracle_proto::units::parse_duration;

/// Options shared by all commands.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Nodes to connect to, as comma-separated host:port [env: CORACLE_ENDPOINTS]
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// Cluster to connect to, from `coracle context ls` [env: CORACLE_CONTEXT]
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "endpoints")]
    pub context: Option<String>,
    /// Use TLS with this certificate, key and CA [env: CORACLE_CREDENTIALS]
    #[arg(long, global = true, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// File with a token or JWT [env: CORACLE_TOKEN_FILE, or CORACLE_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// DNS name in the nodes' certificates (default node.coracle.internal)
    #[arg(long, global = true, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Your region, whose nodes then serve the reads they can [env: CORACLE_REGION]
    #[arg(long, global = true, value_name = "NAME")]
    pub region: Option<String>,
    /// Timeout of a request, including retries (default 10s; more between regions)
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Output format
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "table")]
    pub output: Format,
    /// Omit table headers
    #[arg(long, global = true)]
    pub no_headers: bool,
    /// When to use colours (NO_COLOR is honoured)
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    pub color: ColorMode,
    /// Show error details
    #[arg(short, long, global = true)]
    pub verbose: bool,
}

/// Output format.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Table,
    /// Human-readable text with more columns.
    Wide,
    /// One JSON document.
    Json,
    /// One JSON value per line.
    Jsonl,
}

/// When to use colours.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, ValueEnum)]
pub enum ColorMode {
    /// Only on a terminal.
    #[default]
    Auto,
    /// Even when piped.
    Always,
    /// No colours.
    Never,
}
