//! Defines the arguments that name a backup in a bucket, its keys and one of its moments.

use std::path::PathBuf;

use clap::Args;
use coracle_backup::location::{At, Wanted};

use super::time::{parse_after, parse_at};
use super::values::Encoding;

/// A backup in a bucket, and the keys that decrypt it.
#[derive(Clone, Debug, Default, Args)]
pub struct LocationArgs {
    /// The backup, including its name: s3://bucket/prod/main or /mnt/backups/main
    #[arg(value_name = "URL")]
    pub url: String,
    /// File with a key that decrypts the backup; can be repeated [env: CORACLE_BACKUP_KEYS]
    #[arg(long = "key-file", value_name = "FILE")]
    pub key_files: Vec<PathBuf>,
    /// With a key, also read bases from before encryption, which anyone can have forged
    #[arg(long)]
    pub allow_unencrypted: bool,
}

/// One base or moment of a backup; by default the newest.
#[derive(Clone, Debug, Default, Args)]
pub struct SourceArgs {
    /// The backup and its keys.
    #[command(flatten)]
    pub location: LocationArgs,
    /// The moment: 2026-12-24T14:03:10Z, '10m ago', a version, or latest (default: latest)
    #[arg(long, value_name = "TIME", value_parser = parse_at)]
    pub at: Option<At>,
    /// Start from this base, from coracle backup ls; without --at, use none of its deltas
    #[arg(long, value_name = "VERSION")]
    pub base: Option<u64>,
    /// Restore or export although the key of a newer base is lost, and with it its erasures
    #[arg(long)]
    pub ignore_lost_keys: bool,
}

impl SourceArgs {
    /// Returns the state that they select.
    pub fn wanted(&self) -> Wanted {
        Wanted { base: self.base, at: self.at }
    }

    /// Returns whether they select a base without its deltas.
    pub fn is_base_alone(&self) -> bool {
        self.wanted().is_base_alone()
    }
}

/// See [`Backup::Changes`](super::Backup::Changes).
#[derive(Debug, Args)]
pub struct BackupChanges {
    /// The backup and its keys.
    #[command(flatten)]
    pub location: LocationArgs,
    /// Keyspace, by its name at the time of each change
    #[arg(short, long, value_name = "NAME", default_value = "default")]
    pub keyspace: String,
    /// Only this key
    #[arg(long, conflicts_with = "prefix")]
    pub key: Option<String>,
    /// Only keys with this prefix
    #[arg(long)]
    pub prefix: Option<String>,
    /// Encoding of --key and --prefix; does not affect the output
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
    /// Only changes after this time, version or start of a date (default: a day before the end)
    #[arg(long, value_name = "TIME", value_parser = parse_after)]
    pub after: Option<At>,
    /// Only changes up to this time or version (default: latest)
    #[arg(long, value_name = "TIME", value_parser = parse_at)]
    pub before: Option<At>,
    /// List although the key of a newer base is lost, and with it its erasures
    #[arg(long)]
    pub ignore_lost_keys: bool,
}
