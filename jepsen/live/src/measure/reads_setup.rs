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
#[derive(Clone, Debug)]
pub struct Options {
    /// Server binary; `None` for the one next to the harness.
    pub program: Option<PathBuf>,
    /// Minimum number of session reads to check.
    pub checks: u64,
    /// Minimum number of bounded reads to check.
    pub bounded: u64,
    /// Delay of the lagging follower's incoming peer traffic.
    pub delay: Duration,
    /// Number of sessions, each with a writing and a reading client.
    pub sessions: u32,
    /// Minimum percentage of session reads served by followers.
    pub followers_min: f64,
    /// Minimum number of reads that waited at a follower and were then forwarded.
    pub moved_min: u64,
    /// Rounds of the throughput comparison; 0 skips it.
    pub rounds: u32,
    /// Minimum throughput of three replicas, as a multiple of the leader's alone; 0 only prints it.
    pub ratio_min: f64,
    /// Random seed.
    pub seed: u64,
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
