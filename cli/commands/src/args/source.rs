//! Defines the arguments that name a backup in a bucket, its keys and one of its bases.

use std::path::PathBuf;

use clap::Args;

use super::time::parse_time;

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

/// One base of a backup; by default the newest.
#[derive(Clone, Debug, Default, Args)]
pub struct SourceArgs {
    /// The backup and its keys.
    #[command(flatten)]
    pub location: LocationArgs,
    /// Use the newest base up to this time, such as 2026-12-24T14:03:10Z or '2026-12-24 15:03+01'
    #[arg(long = "at", value_name = "TIME", value_parser = parse_time, conflicts_with = "base")]
    pub at_ms: Option<u64>,
    /// Use the base with this version, from coracle backup ls (default: the newest)
    #[arg(long, value_name = "VERSION")]
    pub base: Option<u64>,
    /// Restore or export although the key of a newer base is lost, and with it its erasures
    #[arg(long)]
    pub ignore_lost_keys: bool,
}
