//! Defines the setup of the `reads` test: its options, the role of each node, and clients that
//! reach only some nodes.

use std::path::PathBuf;
use std::time::Duration;

use coracle_client::Client;

use crate::cluster::process::Cluster;
use crate::cluster::proxy::Proxies;

/// Process indexes of the leader of all shards, an up-to-date follower, and a lagging follower.
pub(super) const LEADER: usize = 0;
pub(super) const FOLLOWER: usize = 1;
pub(super) const LAGGING: usize = 2;

/// Staleness bound of the bounded reads.
pub(super) const BOUND: Duration = Duration::from_millis(100);

/// An address with no listener.
const NOWHERE: &str = "127.0.0.1:1";

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Minimum number of session reads to check
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub checks: u64,
    /// Minimum number of bounded reads to check
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub bounded: u64,
    /// Delay of one follower's incoming peer traffic, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2_000)]
    pub delay: u64,
    /// Number of sessions, each with a writing and a reading client
    #[arg(long, value_name = "N", default_value_t = 48)]
    pub sessions: u32,
    /// Rounds of the throughput comparison, which requires root; 0 skips it
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub rounds: u32,
    /// Minimum throughput of three replicas, as a multiple of the leader's alone
    #[arg(long, value_name = "TIMES", default_value_t = 2.0)]
    pub ratio_min: f64,
    /// Random seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub seed: u64,
    /// Server binary (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

impl Options {
    pub(super) fn delay(&self) -> Duration {
        Duration::from_millis(self.delay)
    }
}

/// Creates a client that can reach only the nodes in `reached`, through their proxies.
pub(super) fn reader(
    cluster: &Cluster,
    proxies: &Proxies,
    reached: &[usize],
) -> Result<Client, String> {
    let mut table = proxies.table();
    for at in (0..cluster.len()).filter(|at| !reached.contains(at)) {
        table.insert(cluster.address(at).to_owned(), NOWHERE.to_owned());
    }
    let builder = Client::builder().seeds(cluster.addresses()).name("coracle-jepsen-reader");
    builder.address_map(table).connect_lazy().map_err(|error| error.to_string())
}
