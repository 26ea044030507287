//! Defines the arguments of the backup commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use coracle_proto::units::parse_duration;

use super::files::ExportFormat;
use super::source::{BackupChanges, LocationArgs, SourceArgs};
use super::values::Encoding;

/// See [`Command::Backup`](super::Command::Backup).
#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Back up all keyspaces at one version: once, on a schedule, or continuously
    #[command(after_help = "Examples:\n  \
        coracle backup create main --to /mnt/backups\n  \
        coracle backup create main --to s3://b/prod --every 1d --keep 30d --keep-monthly 12\n  \
        coracle backup create main --to s3://b/prod --every 1d --keep 30d --continuous\n  \
        coracle backup create main --to s3://bucket/prod --without cache --no-wait\n\nThe nodes \
        write to URL/NAME, which their setting backup.allow must cover. All nodes must\nshare a \
        folder. Each run makes a base: a full copy. For an existing backup, it changes only the\n\
        settings that you name. Ctrl-C and --timeout end only the wait.")]
    Create(CreateBackup),
    /// Make another base of an existing backup, with its settings
    #[command(after_help = "Example:\n  \
        coracle backup now main\n\nA schedule counts its interval from this base. Ctrl-C and \
        --timeout end only the wait.")]
    Now {
        /// Backup name
        name: String,
        /// Return as soon as the base has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Show the cluster's backups and their latest bases
    #[command(after_help = "Examples:\n  \
        coracle backup status\n  \
        coracle backup status main -o json\n\nExits with code 4 if a backup's latest base failed, \
        if it lacks a keyspace whose restore was\nunfinished, or if the backup is late: without a \
        complete base for 1.5 intervals and 10 minutes.\nA continuous backup is also late if its \
        newest restorable moment is over a minute old.")]
    Status {
        /// Only this backup
        name: Option<String>,
    },
    /// End a backup's schedule and cancel its running base; the bucket keeps its bases
    #[command(after_help = "Example:\n  coracle backup end main")]
    End {
        /// Backup name
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// List the bases in a bucket, and the moments that can be restored; needs no cluster
    #[command(after_help = "Example:\n  coracle backup ls s3://bucket/prod/main")]
    Ls(LocationArgs),
    /// List the changes in a continuous backup, to find the moment to restore; needs no cluster
    #[command(after_help = "Examples:\n  \
        coracle backup changes s3://bucket/prod/main -k users --key order/17\n  \
        coracle backup changes /mnt/backups/main -k users --prefix order/ --after '2h ago'\n\n\
        Each line has the --at with which a restore gives the state just before that change. To\n\
        undo a mistake, list all keys that you will restore, and take the first wrong line.")]
    Changes(BackupChanges),
    /// Show what a base holds and how to restore it; needs no cluster
    #[command(after_help = "Examples:\n  \
        coracle backup show s3://bucket/prod/main\n  \
        coracle backup show /mnt/backups/main --at 2026-12-24 --key-file backup.key\n\nA date \
        alone means the end of that day in UTC.")]
    Show(SourceArgs),
    /// Read and check every record of a base and of its deltas; needs no cluster
    #[command(after_help = "Examples:\n  \
        coracle backup verify s3://bucket/prod/main\n  \
        coracle backup verify /mnt/backups/main --all --key-file backup.key\n\nNames each missing \
        or damaged object, and then exits with code 4. Records a success in the\nbucket, where the \
        cluster finds it. Run it on another machine, with your copy of the key.")]
    Verify {
        /// The base.
        #[command(flatten)]
        source: SourceArgs,
        /// Check all complete bases
        #[arg(long, conflicts_with_all = ["at", "base"])]
        all: bool,
    },
    /// Export a keyspace of a backup to a file for coracle import; needs no cluster
    #[command(after_help = "Examples:\n  \
        coracle backup export s3://bucket/prod/main -k users users.ndjson\n  \
        coracle backup export /mnt/backups/main -k users --prefix user/42/ --at 2026-12-24\n\n\
        Keys are sorted only within each shard. Erased and expired keys are left out. After a\n\
        failure, a file is left unchanged, and a pipe ends with a line that import refuses.")]
    Export(ExportBackup),
    /// Delete old bases; needs no cluster
    #[command(after_help = "Examples:\n  \
        coracle backup prune s3://bucket/prod/main --keep 30d --keep-monthly 12 --dry-run\n  \
        coracle backup prune /mnt/backups/main --keep 7d\n\nAlways keeps the two newest bases. For \
        nodes that may not delete; others prune by themselves\nafter coracle backup \
        create --keep. Deltas go with the bases before them.")]
    Prune(PruneBackup),
    /// Delete one base or all; needs no cluster
    #[command(after_help = "Examples:\n  \
        coracle backup rm /mnt/backups/main --base 117883645132800000\n  \
        coracle backup rm s3://bucket/prod/main --all --yes       for scripts\n\nThe bases cannot \
        be recovered. Before --all, end the schedule: coracle backup end NAME")]
    Rm(RemoveBackup),
}

/// See [`Backup::Create`].
#[derive(Debug, Default, Args)]
pub struct CreateBackup {
    /// Backup name: a to z, 0 to 9, _ and -
    pub name: String,
    /// Bucket or folder of a new backup: s3://bucket/prefix, gs://…, az://… or a path
    #[arg(long, value_name = "URL")]
    pub to: Option<String>,
    /// Ring whose keyspaces a new backup copies; needed if there are several
    #[arg(long, value_name = "NAME")]
    pub ring: Option<String>,
    /// Make a new base at this interval
    #[arg(long, value_name = "TIME", value_parser = parse_positive)]
    pub every: Option<Duration>,
    /// Make no further bases (default for a new backup)
    #[arg(long, conflicts_with = "every")]
    pub once: bool,
    /// Also write all changes every few seconds, so that any moment can be restored
    #[arg(long)]
    pub continuous: bool,
    /// Write only bases (default for a new backup)
    #[arg(long, conflicts_with = "continuous")]
    pub no_continuous: bool,
    /// Delete bases that are older than this
    #[arg(long, value_name = "TIME", value_parser = parse_positive)]
    pub keep: Option<Duration>,
    /// Besides those of --keep, keep the first base of each of the last N months
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<u32>,
    /// Delete no bases (default for a new backup)
    #[arg(long, conflicts_with_all = ["keep", "keep_monthly"])]
    pub keep_all: bool,
    /// Leave out this keyspace; can be repeated, and replaces the earlier list
    #[arg(long, value_name = "KEYSPACE", value_delimiter = ',')]
    pub without: Vec<String>,
    /// Leave out no keyspace (default for a new backup)
    #[arg(long, conflicts_with = "without")]
    pub all_keyspaces: bool,
    /// Begin even if another cluster has its backup at this URL; restores then take the new series
    #[arg(long)]
    pub accept_alive: bool,
    /// Write without backup.keys although the nodes encrypt their data, or the backup was encrypted
    #[arg(long)]
    pub accept_plain: bool,
    /// Return as soon as the base has started
    #[arg(long)]
    pub no_wait: bool,
}

/// See [`Backup::Export`].
#[derive(Debug, Args)]
pub struct ExportBackup {
    /// The base.
    #[command(flatten)]
    pub source: SourceArgs,
    /// Output file, or - for standard output
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Keyspace, by its name in the base
    #[arg(short, long, value_name = "NAME", default_value = "default")]
    pub keyspace: String,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// Encoding of --prefix; does not affect the output
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
    /// File format (default: from the file name, otherwise ndjson)
    #[arg(long)]
    pub format: Option<ExportFormat>,
    /// Write the records of a ring although this machine is outside its regions
    #[arg(long)]
    pub accept_abroad: bool,
}

/// See [`Backup::Prune`].
#[derive(Debug, Args)]
pub struct PruneBackup {
    /// The backup and its keys.
    #[command(flatten)]
    pub location: LocationArgs,
    /// Delete bases that are older than this
    #[arg(long, value_name = "TIME", value_parser = parse_positive)]
    pub keep: Duration,
    /// Also keep the first base of each of the last N months
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<u32>,
    /// Only show what would be deleted
    #[arg(long)]
    pub dry_run: bool,
}

/// See [`Backup::Rm`].
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").required(true)))]
pub struct RemoveBackup {
    /// The backup, including its name: s3://bucket/prod/main or /mnt/backups/main
    #[arg(value_name = "URL")]
    pub url: String,
    /// Delete the base with this version, from coracle backup ls
    #[arg(long, value_name = "VERSION", group = "which")]
    pub base: Option<u64>,
    /// Delete all bases
    #[arg(long, group = "which")]
    pub all: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Only show what would be deleted
    #[arg(long)]
    pub dry_run: bool,
}

/// Parses a duration other than zero, which could mean "always" as well as "never".
fn parse_positive(text: &str) -> Result<Duration, String> {
    let span = Some(parse_duration(text)?).filter(|span| !span.is_zero());
    span.ok_or_else(|| "use a duration above zero, such as 12h or 30d".to_owned())
}
