//! Defines the arguments of `import` and `export`.

use std::fmt;
use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::data::Addressing;

/// File format of records.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, ValueEnum)]
pub enum RecordFormat {
    /// One {"key":"a","value":"b"} per line; {"base64":"…"} may replace a string
    #[default]
    Ndjson,
    /// Tab-separated key and value per line, with escapes \t, \n, \\ and \x00 and no quoting
    Tsv,
    /// Spreadsheet table with quoting, commas or semicolons, and a header
    Csv,
    /// Debian control records, keyed by package/version/architecture. Only the demo reads them.
    #[value(skip)]
    Packages,
    /// Output of etcdctl get -w json
    Etcd,
    /// Output of consul kv export
    Consul,
    /// Export or scan of a table in DynamoDB JSON; needs --key-column
    Dynamodb,
    /// Key, value and expiry time per line, from redis-cli --csv
    Redis,
}

/// File format of an export.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum ExportFormat {
    /// One JSON object per line, with key, value and expiry time
    Ndjson,
    /// Tab-separated key, value and expiry time per line, with escapes \t, \n, \\ and \x00
    Tsv,
}

/// A column of a table.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Column {
    /// Column number, starting at 1.
    Number(usize),
    /// Column name in the header.
    Name(String),
}

impl fmt::Display for Column {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Column::Number(number) => write!(formatter, "{number}"),
            Column::Name(name) => formatter.write_str(name),
        }
    }
}

/// Meaning of a table's backslashes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Escapes {
    /// A backslash begins an escape, as in an export or in Cassandra's CSV
    On,
    /// A backslash is data, as in a spreadsheet or in the output of Kafka's console consumer
    Off,
}

/// Mapping of table columns to records.
#[derive(Clone, Debug, Default, Eq, PartialEq, Args)]
pub struct Table {
    /// Key column or JSON member, by name or number (default: key, or 1 for tsv)
    #[arg(long, value_name = "COLUMN", value_parser = parse_column)]
    pub key_column: Option<Column>,
    /// Sort key of a DynamoDB table, appended to the key after --sort-separator
    #[arg(long, value_name = "NAME")]
    pub sort_column: Option<String>,
    /// Text between the partition key and the sort key (default: /)
    #[arg(long, value_name = "TEXT", requires = "sort_column")]
    pub sort_separator: Option<String>,
    /// Value column or JSON member (default: value, 2 for tsv, or the whole JSON object with
    /// --key-column)
    #[arg(long, value_name = "COLUMN", value_parser = parse_column)]
    pub value_column: Option<Column>,
    /// Column with the expiry time: 2026-12-24T14:03:10Z, or milliseconds since 1970 (seconds for
    /// dynamodb)
    #[arg(long, value_name = "COLUMN", value_parser = parse_column)]
    pub expires_column: Option<Column>,
    /// Skip the first row when columns are selected by number
    #[arg(long)]
    pub skip_header: bool,
    /// Column delimiter for csv (default: detected)
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,
    /// Meaning of backslashes in tsv and csv (default: refuse a row that can be read both ways)
    #[arg(long)]
    pub escapes: Option<Escapes>,
}

/// The doubts and losses that do not stop an import.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Args)]
pub struct Accept {
    /// Import a file that lacks its end, or whose last row has no line end
    #[arg(long = "accept-cut-off")]
    pub cut_off: bool,
    /// Import keys with a prefix that was erased, and do not ask the cluster for its erasures
    #[arg(long = "accept-erased")]
    pub erased: bool,
    /// Import rows with more or fewer cells than the first
    #[arg(long = "accept-uneven-rows")]
    pub uneven_rows: bool,
    /// Skip rows above the header that look like records
    #[arg(long = "accept-titles")]
    pub titles: bool,
    /// Remove the spaces around fields if the header has them too
    #[arg(long = "accept-trimming")]
    pub trimming: bool,
    /// Succeed although no record has a time in --expires-column
    #[arg(long = "accept-no-expiry")]
    pub no_expiry: bool,
    /// Import etcd's keys that have a lease; they never expire
    #[arg(long = "accept-leases")]
    pub leases: bool,
    /// Import a dump of etcd whose first keys all have empty values
    #[arg(long = "accept-no-values")]
    pub no_values: bool,
    /// Import Consul's keys that have flags, such as locks, without their flags and sessions
    #[arg(long = "accept-flags")]
    pub flags: bool,
}

fn parse_column(text: &str) -> Result<Column, String> {
    match text.parse() {
        Ok(0) => Err("column numbers start at 1".to_owned()),
        Ok(number) => Ok(Column::Number(number)),
        Err(_) if text.trim().is_empty() => Err("expected a column name or number".to_owned()),
        Err(_) => Ok(Column::Name(text.to_owned())),
    }
}

fn parse_delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii_punctuation() && *byte != b'"' || *byte == b'\t' => Ok(*byte),
        _ => Err("expected one character, such as , or ; or \\t".to_owned()),
    }
}

/// See [`super::Command::Import`].
#[derive(Debug, Args)]
pub struct Import {
    /// Input file, or - for standard input
    pub file: PathBuf,
    /// File format (default: detected from name and content)
    #[arg(long)]
    pub format: Option<RecordFormat>,
    /// Mapping of table columns to records.
    #[command(flatten)]
    pub table: Table,
    /// Keyspace (default: from the context, otherwise `default`)
    #[arg(short, long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// Replace the values of keys that exist; of a key's records, the last wins
    #[arg(long)]
    pub replace: bool,
    /// Save progress to this file and resume from it
    #[arg(long, value_name = "STATE")]
    pub resume: Option<PathBuf>,
    /// Skip malformed or rejected records and those whose key has another value, and save them to
    /// a file next to the input
    #[arg(long)]
    pub skip_bad: bool,
    /// Save skipped records to this file
    #[arg(long, value_name = "FILE", requires = "skip_bad")]
    pub bad_file: Option<PathBuf>,
    /// Maximum number of records, including those of earlier runs with --resume
    #[arg(long, value_name = "N")]
    pub limit: Option<u64>,
    /// Maximum number of records in flight; fewer while the cluster is slow
    // A shard's log entry costs as much as a hundred records in it. The default fills the entries
    // of 16 shards, and the pipelines to three nodes.
    #[arg(long, value_name = "N", default_value_t = 4096, value_parser = clap::value_parser!(u16).range(1..=16384))]
    pub concurrency: u16,
    /// The doubts and losses that do not stop the import.
    #[command(flatten)]
    pub accept: Accept,
}

/// See [`super::Command::Export`].
#[derive(Debug, Args)]
#[command(mut_arg("encoding", |arg| arg.help("Encoding of --prefix; does not affect the output")))]
pub struct Export {
    /// Output file, or - for standard output
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// File format (default: from the file name, otherwise ndjson)
    #[arg(long)]
    pub format: Option<ExportFormat>,
    /// Save progress to this file and resume from it
    #[arg(long, value_name = "STATE")]
    pub resume: Option<PathBuf>,
    /// Write the records of a ring although this machine is outside its regions
    #[arg(long)]
    pub accept_abroad: bool,
    /// Keyspace and prefix encoding.
    #[command(flatten)]
    pub addressing: Addressing,
}
