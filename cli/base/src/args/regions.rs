//! Defines the arguments of the ring and region commands, and the options of a layout.

use clap::{Args, Subcommand, ValueEnum};
use coracle_client::admin::{Layout, Survive};

/// See [`Command::Ring`](super::Command::Ring).
#[derive(Debug, Subcommand)]
pub enum Ring {
    /// Show the layout, its leaders at home, and what it survives now
    #[command(after_help = "With several rings, it also shows each one's keyspaces, its backups, \
        and the regions that hold\nits data now. A ? marks a region whose silent node may still \
        have files of the ring.")]
    Ls,
    /// Create a ring: shards whose keyspaces stay in regions of their own
    #[command(
        mut_arg("regions", |arg| arg.required(true)),
        after_help = "Examples:\n  \
         coracle ring create us --regions iad --survive zone\n  \
         coracle ring create shared --regions fra --read-replicas iad=1\n\nShows the plan \
         first, and asks if there are warnings. Waits until the new shards have leaders.\nSee \
         docs/regions.md"
    )]
    Create {
        /// Ring name: a to z, 0 to 9, _ and -
        name: String,
        /// Its layout.
        #[command(flatten)]
        layout: LayoutArgs,
        /// Number of shards (default: by the number of its nodes, and later by the load)
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        shards: Option<u32>,
        /// Only show the plan
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Set the regions of replicas and leaders
    #[command(after_help = "Examples:\n  \
         coracle ring set --regions fra,ams,lon --survive region\n  \
         coracle ring set --regions ams,fra,lon\n  \
         coracle ring set --read-replicas sfo=1 --dry-run\n\nOptions that are not given \
         keep their value. Shows the plan first, and asks before it copies data.")]
    Set {
        /// The ring; needed if there are several
        #[arg(value_name = "NAME")]
        ring: Option<String>,
        /// The changes.
        #[command(flatten)]
        layout: LayoutArgs,
        /// Only show the plan
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Remove a ring that has no keyspaces and no backups
    Rm {
        /// Ring name
        name: String,
        /// Validate without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// See [`Command::Region`](super::Command::Region).
#[derive(Debug, Subcommand)]
pub enum Region {
    /// List the regions with their nodes, leaders, round trips and traffic
    Ls,
}

/// The options of a layout.
#[derive(Clone, Debug, Default, Args)]
pub struct LayoutArgs {
    /// Regions of the voters; leaders prefer earlier ones, and the first is the home
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    regions: Vec<String>,
    /// The loss to survive (default: region if there are several)
    #[arg(long, value_name = "WHAT")]
    survive: Option<Domain>,
    /// Voters per shard: 3 or 5 (default: 3 to survive a zone, 5 for a region)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    voters: Option<u32>,
    /// Read replicas per shard in a region; 0 removes them
    #[arg(long, value_name = "REGION=N", value_delimiter = ',', value_parser = parse_count)]
    read_replicas: Vec<(String, u32)>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Domain {
    Zone,
    Region,
}

impl LayoutArgs {
    /// Returns the layout of a new cluster, and its voters if it has no regions.
    pub fn for_init(mut self) -> (Layout, u32) {
        let voters = if self.regions.is_empty() { self.voters.take() } else { None };
        (self.to_layout(), voters.unwrap_or(0))
    }

    /// Converts the options for the client.
    pub fn to_layout(&self) -> Layout {
        let layout = Layout::new(self.regions.clone()).voters(self.voters.unwrap_or(0));
        let layout = match self.survive {
            Some(Domain::Zone) => layout.survive(Survive::Zone),
            Some(Domain::Region) => layout.survive(Survive::Region),
            None => layout,
        };
        let counts = self.read_replicas.iter();
        counts.fold(layout, |layout, (region, count)| layout.read_replicas(region.as_str(), *count))
    }
}

fn parse_count(text: &str) -> Result<(String, u32), String> {
    let pair = text.split_once('=');
    let pair = pair.and_then(|(region, count)| Some((region.to_owned(), count.parse().ok()?)));
    pair.ok_or_else(|| "write a region and a number, such as sfo=1".to_owned())
}
