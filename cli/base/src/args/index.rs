//! Defines the commands that create, list, drop and query indexes.

use clap::{Args, Subcommand};

use super::data::ScanOptions;

/// See [`super::Command::Index`].
#[derive(Debug, Subcommand)]
pub enum Index {
    /// Create an index, and wait until it is filled
    #[command(after_help = "Examples:\n  \
        coracle index create by-author '$.author' '$.sent_at' -k channels\n  \
        coracle index create joined 'key[2]' --match '*/member/*' -k channels\n\nWrites go on \
        meanwhile, and Ctrl-C ends only the wait. Repeat the command to wait again.\nAnother \
        definition under the same name exits with code 8.")]
    Create(CreateIndex),
    /// List a keyspace's indexes, their state, and how many keys they leave out
    #[command(
        after_help = "Example:\n  coracle index ls -k channels\n\nAn index leaves out a key \
        whose value is no JSON, or whose field is an array or an object.\nThese are counted up to \
        1,000, and coracle index query NAME --left-out lists them all. A key\nthat merely lacks a \
        field is not counted."
    )]
    Ls {
        /// Keyspace (default: from the context, otherwise `default`)
        #[arg(short, long, value_name = "NAME")]
        keyspace: Option<String>,
    },
    /// Remove an index, but no key
    #[command(visible_alias = "rm")]
    Drop {
        /// Index name
        name: String,
        /// Keyspace (default: from the context, otherwise `default`)
        #[arg(short, long, value_name = "NAME")]
        keyspace: Option<String>,
    },
    /// List the keys whose fields have certain values, in the order of an index
    #[command(after_help = "Examples:\n  \
        coracle index query by-author ada -k channels --reverse --limit 50\n  \
        coracle index query by-author ada --gte number:1798761600 -k channels\n  \
        coracle index query by-zip \"text:$zip\" -o jsonl | jq .key\n\nA value is text:TEXT, \
        number:NUMBER or bool:true, and finds only fields of that type. A word\nthat could only be \
        text needs no type. Exits with code 8 while the index is being filled.")]
    Query(Box<QueryIndex>),
}

/// See [`Index::Create`].
#[derive(Debug, Args)]
pub struct CreateIndex {
    /// Index name: a to z, 0 to 9, _ and -
    pub name: String,
    /// One to four fields: $.a.b of a JSON value, part `key[N]` of the key from 0, or entity
    #[arg(required = true, value_name = "FIELD")]
    pub fields: Vec<String>,
    /// Only keys with these parts, where * is any one part
    #[arg(long = "match", value_name = "PATTERN")]
    pub matching: Option<String>,
    /// Return at once, while the index is being filled
    #[arg(long)]
    pub no_wait: bool,
    /// Keyspace (default: from the context, otherwise `default`)
    #[arg(short, long, value_name = "NAME")]
    pub keyspace: Option<String>,
}

/// See [`Index::Query`].
#[derive(Debug, Args)]
pub struct QueryIndex {
    /// Index name
    pub name: String,
    /// Values of its first fields, such as ada, text:17 or number:17
    #[arg(value_name = "VALUE", allow_negative_numbers = true)]
    pub values: Vec<String>,
    /// Only if the next field is above this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true, conflicts_with = "gte")]
    pub gt: Option<String>,
    /// Only if the next field is at least this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub gte: Option<String>,
    /// Only if the next field is below this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true, conflicts_with = "lte")]
    pub lt: Option<String>,
    /// Only if the next field is at most this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub lte: Option<String>,
    /// List instead the keys that the index leaves out
    #[arg(long, conflicts_with_all = ["values", "gt", "gte", "lt", "lte"])]
    pub left_out: bool,
    /// The options that a scan has too.
    #[command(flatten)]
    pub options: ScanOptions,
}
