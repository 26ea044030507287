//! Defines the arguments of the commands that read and write keys and ranges.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use coracle_proto::units::parse_duration;

use super::time::parse_expiry;
use super::values::Encoding;

/// The keyspace, and the encoding of keys and values.
#[derive(Clone, Debug, Args)]
pub struct Addressing {
    /// Keyspace (default: from the context, otherwise `default`)
    #[arg(short, long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// Encoding of keys and values in arguments and output
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
}

/// Consistency level of a read.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum ReadLevel {
    /// Sees every write acknowledged before the read.
    Linearizable,
    /// Sees everything recorded in the session file; any replica may serve it.
    Session,
    /// At most --max-staleness behind; any sufficiently fresh replica may serve it.
    Bounded,
    /// No freshness guarantee.
    Any,
}

/// The file that carries a session across commands.
#[derive(Clone, Debug, Args)]
pub struct SessionFile {
    /// Keep the session in this file, so that later session reads with it never see older data
    #[arg(long = "session-file", value_name = "FILE")]
    pub file: Option<PathBuf>,
}

/// See [`super::Command::Put`].
#[derive(Debug, Args)]
pub struct Put {
    /// Key to write
    pub key: String,
    /// Value; one that is - or starts with @ needs --literal
    #[arg(allow_hyphen_values = true, required_unless_present = "value_file")]
    pub value: Option<String>,
    /// Store the value as it is, even if it is - or starts with @
    #[arg(long = "literal", conflicts_with = "value_file")]
    pub is_literal: bool,
    /// Read the value from this file, or from standard input for -
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    pub value_file: Option<PathBuf>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// Time to live, such as 30s, 12h or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Expire at this time, such as 2026-12-24T18:00Z, or in milliseconds since 1970
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry, conflicts_with = "ttl")]
    pub expires_at: Option<u64>,
    /// Keep the time to live of an existing key; --ttl or --expires-at then applies only to a new
    /// key
    #[arg(long)]
    pub keep_ttl: bool,
    /// Print the value that was replaced, if any
    #[arg(long)]
    pub replaced: bool,
    /// Only if the key exists
    #[arg(long, group = "condition")]
    pub if_present: bool,
    /// Only if the key does not exist
    #[arg(long, group = "condition")]
    pub if_absent: bool,
    /// Only if the key has this version
    #[arg(long, value_name = "VERSION", group = "condition")]
    pub if_version: Option<u64>,
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", group = "condition", allow_hyphen_values = true)]
    pub if_value: Option<String>,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// See [`super::Command::Get`].
#[derive(Debug, Args)]
pub struct Get {
    /// Keys to read; several keys are printed as tab-separated key and value, one per line
    #[arg(required = true, value_name = "KEY")]
    pub keys: Vec<String>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// Read consistency (default: linearizable, or session with --session-file)
    #[arg(long, value_name = "HOW")]
    pub consistency: Option<ReadLevel>,
    /// Maximum staleness for --consistency bounded, such as 100ms
    #[arg(long, value_name = "TIME", value_parser = parse_duration, required_if_eq("consistency", "bounded"))]
    pub max_staleness: Option<Duration>,
    /// Read at this version instead of the latest
    #[arg(long, value_name = "VERSION", conflicts_with = "consistency", value_parser = clap::value_parser!(u64).range(1..))]
    pub at: Option<u64>,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// See [`super::Command::Delete`].
#[derive(Debug, Args)]
pub struct Delete {
    /// Key to delete
    pub key: String,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// Print the deleted value; exit with code 3 if there was none
    #[arg(long)]
    pub replaced: bool,
    /// Only if the key exists
    #[arg(long, group = "condition")]
    pub if_present: bool,
    /// Only if the key has this version
    #[arg(long, value_name = "VERSION", group = "condition")]
    pub if_version: Option<u64>,
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", group = "condition", allow_hyphen_values = true)]
    pub if_value: Option<String>,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// See [`super::Command::Increment`].
#[derive(Debug, Args)]
pub struct Increment {
    /// Key of the counter
    pub key: String,
    /// Amount to add; may be negative
    #[arg(default_value = "1", allow_negative_numbers = true, value_parser = parse_increment)]
    pub by: i64,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// Time to live of a new counter, such as 30s; with --max and no --min, also of one that has
    /// none
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Like --ttl, but at a time such as 2026-12-24T18:00Z, or in milliseconds since 1970
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry, conflicts_with = "ttl")]
    pub expires_at: Option<u64>,
    /// Keep the counter's time to live, which is the default
    #[arg(long)]
    pub keep_ttl: bool,
    /// Remove the counter's time to live
    #[arg(long, conflicts_with_all = ["ttl", "expires_at", "keep_ttl", "min", "max"])]
    pub no_ttl: bool,
    /// Only if the sum is at least this
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse_increment)]
    pub min: Option<i64>,
    /// Only if the sum is at most this
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse_increment)]
    pub max: Option<i64>,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// See [`super::Command::Append`].
#[derive(Debug, Args)]
pub struct Append {
    /// Start of the new key, which the number follows in 20 digits
    pub prefix: String,
    /// Value; one that is - or starts with @ needs --literal
    #[arg(allow_hyphen_values = true, required_unless_present = "value_file")]
    pub value: Option<String>,
    /// Key that holds the last number, in the entity of the prefix
    #[arg(long, value_name = "KEY")]
    pub counter: String,
    /// Store the value as it is, even if it is - or starts with @
    #[arg(long = "literal", conflicts_with = "value_file")]
    pub is_literal: bool,
    /// Read the value from this file, or from standard input for -
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    pub value_file: Option<PathBuf>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// Time to live of the new key, such as 30s, 12h or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub ttl: Option<Duration>,
    /// Expire at this time, such as 2026-12-24T18:00Z, or in milliseconds since 1970
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry, conflicts_with = "ttl")]
    pub expires_at: Option<u64>,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// See [`super::Command::Touch`].
#[derive(Debug, Args)]
pub struct Touch {
    /// Key whose time to live changes
    pub key: String,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// New time to live, such as 30s, 12h or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration, required_unless_present_any = ["no_ttl", "expires_at"])]
    pub ttl: Option<Duration>,
    /// Expire at this time, such as 2026-12-24T18:00Z, or in milliseconds since 1970
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry, conflicts_with = "ttl")]
    pub expires_at: Option<u64>,
    /// Remove the time to live
    #[arg(long, conflicts_with_all = ["ttl", "expires_at"])]
    pub no_ttl: bool,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// See [`super::Command::Batch`].
#[derive(Debug, Args)]
pub struct Batch {
    /// Operations, each in quotes; - reads one operation per line from standard input
    #[arg(required = true, value_name = "OPERATION")]
    pub operations: Vec<String>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
    /// Session file.
    #[command(flatten)]
    pub session: SessionFile,
}

/// Parses an integer: `5`, `+5`, `-5`.
pub fn parse_increment(text: &str) -> Result<i64, String> {
    let invalid = |_| format!("{text:?} is not a 64-bit integer: write 5 or -5");
    text.parse().map_err(invalid)
}

/// See [`super::Command::DeleteRange`].
#[derive(Debug, Args)]
pub struct DeleteRange {
    /// Only keys with this prefix
    #[arg(long)]
    pub prefix: Option<String>,
    /// Start of the range (inclusive)
    #[arg(long)]
    pub start: Option<String>,
    /// End of the range (exclusive)
    #[arg(long)]
    pub end: Option<String>,
    /// Allow a range that lacks a start or an end, and has no prefix
    #[arg(long)]
    pub all: bool,
    /// Delete atomically; limited to one entity and 10,000 keys
    #[arg(long)]
    pub atomic: bool,
    /// Count the keys without deleting them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation before emptying a whole keyspace
    #[arg(long)]
    pub yes: bool,
    /// Save progress to this file and resume from it
    #[arg(long, value_name = "STATE", conflicts_with_all = ["atomic", "dry_run"])]
    pub resume: Option<PathBuf>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
}

/// See [`super::Command::Scan`].
#[derive(Debug, Args)]
pub struct Scan {
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// Start of the range (inclusive)
    #[arg(long, default_value = "", hide_default_value = true)]
    pub start: String,
    /// End of the range (exclusive)
    #[arg(long)]
    pub end: Option<String>,
    /// The options that a query has too.
    #[command(flatten)]
    pub options: ScanOptions,
}

/// The options of a scan and of an index's query.
#[derive(Debug, Args)]
pub struct ScanOptions {
    /// Maximum number of keys
    #[arg(long, value_name = "N")]
    pub limit: Option<u64>,
    /// Print one page of --limit keys after this cursor, and the next cursor; '' is the first page
    #[arg(long, requires = "limit")]
    pub cursor: Option<String>,
    /// Scan in descending order
    #[arg(long)]
    pub reverse: bool,
    /// Omit the values
    #[arg(long)]
    pub keys_only: bool,
    /// Read at this version instead of the latest
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    pub at: Option<u64>,
    /// Keyspace and encoding.
    #[command(flatten)]
    pub addressing: Addressing,
}
