//! Defines the arguments of `restore`.

use clap::{ArgGroup, Args};
use coracle_proto::ring::Arc;
use coracle_proto::units::parse_size;

use super::source::SourceArgs;
use super::values::Encoding;

/// See [`super::Command::Restore`].
#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("selection").required(true).args(["all", "keyspace"])),
    after_help = "Examples:\n  \
        coracle restore s3://b/prod/main --all\n  \
        coracle restore s3://b/prod/main -k users --as users-then --rate 16MiB\n  \
        coracle restore s3://b/prod/main -k users --prefix order/ --in-place --dry-run\n  \
        coracle restore s3://b/prod/main -k users --in-place --at '10m ago'\n\n\
        Without --in-place or --replace, the keyspaces must be empty or missing. Unless in place,\n\
        they are closed until every record has been written. If a restore stops,\n\
        the same command continues it. Without deltas, --at selects the last base up to that time."
)]
pub struct RestoreArgs {
    /// The backup and its moment.
    #[command(flatten)]
    pub source: SourceArgs,
    /// Restore every keyspace of the backup
    #[arg(long)]
    pub all: bool,
    /// Restore this keyspace of the backup
    #[arg(short, long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// Restore it under this name
    #[arg(long = "as", value_name = "NAME", conflicts_with = "all")]
    pub new_name: Option<String>,
    /// Fill this ring (default: the one that was backed up)
    #[arg(long, value_name = "NAME")]
    pub ring: Option<String>,
    /// Only keys with this prefix
    #[arg(long)]
    pub prefix: Option<String>,
    /// Encoding of --prefix
    #[arg(long, value_name = "HOW")]
    pub encoding: Option<Encoding>,
    /// Maximum bytes of keys and values per second, such as 16MiB (default: unlimited)
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub rate: Option<u64>,
    /// Give each record the time to live that it had left at the backup
    #[arg(long)]
    pub renew_ttl: bool,
    /// Restore although the cluster's clock is behind the backup, so that versions go down
    #[arg(long)]
    pub lower_versions: bool,
    /// Also add the backup's grants and limits for these keyspaces; with --all, its whole policy
    #[arg(long)]
    pub with_grants: bool,
    /// Accept keyspaces that hold keys: close them, and make them equal to the backup
    #[arg(long, conflicts_with_all = ["in_place", "dry_run"])]
    pub replace: bool,
    /// Keep the keyspaces open, and bring back only the keys that are absent
    #[arg(long)]
    pub in_place: bool,
    /// Also take back changed values, and delete the keys that the backup lacks
    #[arg(long, requires = "in_place")]
    pub exact: bool,
    /// Only keys in these arcs of the ring, as `coracle recover --empty` prints them
    #[arg(long = "arc", value_name = "START-END", value_delimiter = ',', value_parser = parse_arc)]
    #[arg(requires = "in_place", conflicts_with_all = ["exact", "new_name"])]
    pub arcs: Vec<Arc>,
    /// Restore a ring although this machine, or the ring here, is outside its regions
    #[arg(long)]
    pub accept_abroad: bool,
    /// Retire the cluster that this one continues without asking, even if it is alive
    #[arg(long)]
    pub accept_alive: bool,
    /// Retire the cluster that this one continues without asking, unless it shows a sign of life
    #[arg(long, conflicts_with = "accept_alive")]
    pub accept_lost: bool,
    /// Do not retire the cluster that this one continues. If it runs, both accept writes
    #[arg(long, conflicts_with_all = ["accept_alive", "accept_lost"])]
    pub without_marker: bool,
    /// Count what would change and show a few keys, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation of --exact or --replace
    #[arg(long)]
    pub yes: bool,
}

fn parse_arc(text: &str) -> Result<Arc, String> {
    let position = |digits| u64::from_str_radix(digits, 16).ok();
    let arc =
        text.split_once('-').and_then(|(start, end)| Arc::new(position(start)?, position(end)?));
    arc.ok_or_else(|| "expected two hex positions, such as 8000000000000000-0".to_owned())
}
