//! Defines the command-line overrides of a run. The seed decides everything else. An override
//! shifts no other draw, so a run can be minimized step by step.

use std::path::PathBuf;

use clap::ValueEnum;
use coracle_jepsen_check::trace::Detail;
use coracle_storage_env::Mutant;

use crate::disaster::Disaster;
use crate::nemesis::{Fault, Slowness};

/// The parameters of a run, and the output that it produces.
#[derive(Clone, Debug)]
pub struct Options {
    /// The run's size and faults.
    pub params: RunParams,
    /// The trace verbosity.
    pub detail: Detail,
    /// Where the history is written.
    pub history: Option<PathBuf>,
}

/// The parameters of a run, other than its seed.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct RunParams {
    /// Duration of fault injection, in virtual seconds
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub seconds: u64,
    /// Number of nodes (default: 3 or 5, drawn from the seed)
    #[arg(long, value_name = "N")]
    pub nodes: Option<usize>,
    /// Initial number of shards (default: drawn from the seed)
    #[arg(long, value_name = "N")]
    pub shards: Option<u32>,
    /// Number of clients (default: drawn from the seed)
    #[arg(long, value_name = "N")]
    pub clients: Option<u32>,
    /// Number of keys (default: drawn from the seed)
    #[arg(long, value_name = "N")]
    pub keys: Option<u64>,
    /// Fault kinds to exclude from the seed's mix
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    pub without: Vec<Fault>,
    /// Run this workload of the change feed; with a mutant, only its violations count
    #[arg(long, value_name = "NAME")]
    pub feed: Option<FeedWorkload>,
    /// Run a workload of transactions (default: drawn from the seed) and little other load
    #[arg(long, value_name = "NAME", conflicts_with = "feed")]
    pub transactions: Option<Option<TransactionWorkload>>,
    /// Instead of breaking nodes, keep them slow (default: a kind drawn from the seed); every
    /// operation must succeed
    #[arg(long, value_name = "KIND")]
    pub slow: Option<Option<Slowness>>,
    /// Add a disaster to the faults
    #[arg(long, value_name = "KIND")]
    pub disaster: Option<Disaster>,
    /// Spread the cluster over three distant regions, and lose one instead of other faults
    #[arg(long, conflicts_with_all = ["feed", "slow", "disaster"])]
    pub regions: bool,
    /// Change the number of nodes or of voters among crashes, instead of other faults
    #[arg(long, value_name = "WHAT")]
    #[arg(conflicts_with_all = ["feed", "transactions", "slow", "disaster", "regions"])]
    pub scaling: Option<Scaling>,
    /// Take away what the cluster says that it can lose, instead of other faults
    #[arg(long)]
    #[arg(conflicts_with_all = ["feed", "transactions", "slow", "disaster", "regions", "scaling"])]
    pub claims: bool,
    /// Run three rings on two continents, and cut the link for --seconds, instead of other faults
    #[arg(long, conflicts_with_all = ["regions", "scaling", "claims", "mixed_timeouts"])]
    #[arg(conflicts_with_all = ["feed", "transactions", "slow", "disaster"])]
    pub rings: bool,
    /// Give each start of a node its own Raft timeouts
    #[arg(long)]
    pub mixed_timeouts: bool,
    /// Make disks ignore syncs; the run must fail
    #[arg(long)]
    pub lying_disks: bool,
    /// Enable a deliberate bug (see `mutants`); the run must fail
    #[arg(long, value_name = "NAME")]
    pub mutant: Option<Mutant>,
}

/// A workload of the change feed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, ValueEnum)]
pub enum FeedWorkload {
    /// Watches that break and resume
    Feed,
    /// Reads of two keyspaces at one version
    Snapshot,
    /// Reads through near caches
    Cached,
    /// A work queue
    Queue,
    /// A subscription whose members die
    Subscription,
}

impl FeedWorkload {
    /// Returns the name used on the command line and in violations.
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is hidden");
        value.get_name().to_owned()
    }
}

/// A workload of transactions over several entities.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, ValueEnum)]
pub enum TransactionWorkload {
    /// Appends to lists, checked for cycles
    Append,
    /// Transfers that push a task each
    Transfer,
    /// Counted insertions, and a counter under a named lock
    Ticket,
    /// Bursts of batches that name a few counters in any order
    Busy,
    /// Queries of indexes that are created and dropped, and numbered messages; never drawn
    Index,
}

/// What a run with `--scaling` changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, ValueEnum)]
pub enum Scaling {
    /// 3, 6, 3 and 6 nodes, with an autoscaler that obeys late
    Nodes,
    /// 3, 5, 1 and 3 voters per shard
    Voters,
}

impl RunParams {
    /// Sets only the duration.
    pub fn seconds(seconds: u64) -> RunParams {
        let (nodes, shards, clients, keys) = (None, None, None, None);
        let (without, feed, lying_disks, mutant) = (Vec::new(), None, false, None);
        let (slow, disaster, mixed_timeouts) = (None, None, false);
        RunParams {
            seconds,
            nodes,
            shards,
            clients,
            keys,
            without,
            feed,
            transactions: None,
            slow,
            disaster,
            regions: false,
            scaling: None,
            claims: false,
            rings: false,
            mixed_timeouts,
            lying_disks,
            mutant,
        }
    }

    /// Returns whether the run has the workload of indexes.
    pub fn has_indexes(&self) -> bool {
        self.transactions == Some(Some(TransactionWorkload::Index))
    }

    /// Returns the equivalent command-line arguments.
    pub fn args(&self) -> Vec<String> {
        let mut args = vec!["--seconds".to_owned(), self.seconds.to_string()];
        let mut add = |name: &str, value: Option<String>| {
            args.extend(value.into_iter().flat_map(|value| [name.to_owned(), value]));
        };
        add("--nodes", self.nodes.map(|nodes| nodes.to_string()));
        add("--shards", self.shards.map(|shards| shards.to_string()));
        add("--clients", self.clients.map(|clients| clients.to_string()));
        add("--keys", self.keys.map(|keys| keys.to_string()));
        let without: Vec<String> = self.without.iter().map(|fault| fault.name()).collect();
        add("--without", (!without.is_empty()).then(|| without.join(",")));
        add("--feed", self.feed.map(FeedWorkload::name));
        add("--disaster", self.disaster.map(Disaster::name));
        let scaling = self.scaling.and_then(|kind| kind.to_possible_value());
        add("--scaling", scaling.map(|kind| kind.get_name().to_owned()));
        add("--mutant", self.mutant.map(|mutant| mutant.name().to_owned()));
        args.extend(self.slow.map(|kind| match kind {
            Some(kind) => format!("--slow={}", kind.name()),
            None => "--slow".to_owned(),
        }));
        args.extend(self.transactions.map(|named| {
            match named.and_then(|workload| workload.to_possible_value()) {
                Some(workload) => format!("--transactions={}", workload.get_name()),
                None => "--transactions".to_owned(),
            }
        }));
        args.extend(self.regions.then(|| "--regions".to_owned()));
        args.extend(self.claims.then(|| "--claims".to_owned()));
        args.extend(self.rings.then(|| "--rings".to_owned()));
        args.extend(self.mixed_timeouts.then(|| "--mixed-timeouts".to_owned()));
        args.extend(self.lying_disks.then(|| "--lying-disks".to_owned()));
        args
    }
}
