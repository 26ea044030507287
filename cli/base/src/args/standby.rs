//! Defines the arguments of `standby`.

use clap::{Args, Subcommand};

use super::source::LocationArgs;

/// See [`super::Command::Standby`].
#[derive(Debug, Subcommand)]
pub enum Standby {
    /// Keep a standby up to date from the primary's continuous backup
    #[command(after_help = "Examples:\n  \
        coracle standby follow s3://west/prod/main\n  \
        coracle standby follow /mnt/backups/main --key-file backup.key --once\n\nRuns until the \
        standby is promoted, so start it as a service. It waits out outages of the\nbucket and the \
        cluster, and continues after a restart. See docs/standby.md")]
    Follow(FollowArgs),
    /// Show a cluster's role, and how far a standby is behind
    #[command(after_help = "Example:\n  coracle standby status -o json")]
    Status,
    /// Make a standby the primary
    #[command(after_help = "Examples:\n  \
        coracle standby promote s3://west/prod/main --from prod --to s3://east/prod\n  \
        coracle standby promote s3://west/prod/main --lost --to s3://east/prod --dry-run\n\nWith \
        --from, the primary retires first, and no write is lost. With --lost, the writes that \
        the\nbackup lacks are lost. If it stops, the same command continues. See docs/standby.md")]
    Promote(PromoteArgs),
    /// End an unfinished switchover, or reopen a cluster that was retired by mistake
    #[command(after_help = "Examples:\n  \
        coracle standby abort --from prod\n  \
        coracle standby abort --from prod --force       if the standby is lost or stopped")]
    Abort(AbortArgs),
}

/// See [`Standby::Follow`].
#[derive(Debug, Args)]
pub struct FollowArgs {
    /// The primary's backup and its keys.
    #[command(flatten)]
    pub location: LocationArgs,
    /// Exit once all that the backup holds is imported, or at the first error
    #[arg(long)]
    pub once: bool,
    /// Show what would be imported next, without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

/// See [`Standby::Promote`].
#[derive(Debug, Args)]
pub struct PromoteArgs {
    /// The primary's backup and its keys.
    #[command(flatten)]
    pub location: LocationArgs,
    /// Switch over from this running primary: a context, or host:port of its nodes
    #[arg(long, value_name = "CONTEXT", required_unless_present = "lost")]
    pub from: Option<String>,
    /// Fail over, because the primary is lost
    #[arg(long, conflicts_with = "from")]
    pub lost: bool,
    /// Bucket or folder for the new primary's continuous backup, without the backup's name
    #[arg(long, value_name = "URL", required_unless_present = "no_backup")]
    pub to: Option<String>,
    /// Start no backup, and leave the new primary unprotected
    #[arg(long, conflicts_with = "to")]
    pub no_backup: bool,
    /// Fail over even if the bucket is gone. The old primary then does not learn of it
    #[arg(long, conflicts_with = "from")]
    pub without_bucket: bool,
    /// Fail over even if another standby or a recovery has taken over, and lose their writes
    #[arg(long, conflicts_with = "from")]
    pub accept_outdated: bool,
    /// Fail over even if the primary still writes to the backup, and retire it
    #[arg(long, conflicts_with = "from")]
    pub accept_alive: bool,
    /// Start the backup without backup.keys although the nodes encrypt their data
    #[arg(long, conflicts_with = "no_backup")]
    pub accept_plain: bool,
    /// Accept that this keyspace loses its keys; can be repeated
    #[arg(long, value_name = "KEYSPACE", value_delimiter = ',')]
    pub without: Vec<String>,
    /// Accept that this subscription loses its waiting changes in a switchover; can be repeated
    #[arg(long, value_name = "SUBSCRIPTION", value_delimiter = ',', conflicts_with = "lost")]
    pub accept_gap: Vec<String>,
    /// Run the checks and show the plan, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Confirm with the standby's name instead of prompting
    #[arg(long, value_name = "CLUSTER")]
    pub yes_i_mean: Option<String>,
}

/// See [`Standby::Abort`].
#[derive(Debug, Args)]
pub struct AbortArgs {
    /// The primary to reopen: a context, or host:port of its nodes
    #[arg(long, value_name = "CONTEXT")]
    pub from: Option<String>,
    /// Do not ask the standby. If it was promoted, both clusters then accept writes
    #[arg(long, requires = "from")]
    pub force: bool,
    /// Show the plan, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// With --force, confirm with the primary's name instead of prompting
    #[arg(long, value_name = "CLUSTER")]
    pub yes_i_mean: Option<String>,
}
