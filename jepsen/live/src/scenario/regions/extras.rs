//! Starts a cluster in three regions behind delay relays, and creates clients in those regions.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::net::{Connecting, Net as ClientNet, Stream as ClientStream};
use coracle_client::{Builder, Client};
use coracle_server_base::net::distances::Distances;
use coracle_server_base::net::{Net, RealNet, Stream};
use tokio::task::JoinSet;

use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::testbed::checked_load::LoadShape;
use crate::testbed::{Testbed, moves, until};

/// The regions, which the nodes take in turn, as they do the zones. The first is the first home.
pub(super) const REGIONS: [&str; 3] = ["fra", "ams", "lon"];
/// Deadline of each step; far beyond the 30 s for which a region must be steady.
pub(super) const TIMEOUT: Duration = Duration::from_secs(180);
/// The folder for backups, in the scenario's directory.
pub(super) const BUCKET: &str = "backups";
/// Bytes that a client can write before its link has read them.
const BUFFER_BYTES: usize = 256 << 10;
/// What the nodes' setting exceeds the relays' round trip by, and the most that a node accepts.
const SETTING_MARGIN: Duration = Duration::from_millis(50);
const SETTING_MAX: Duration = Duration::from_millis(400);

/// The links between the regions.
pub(super) struct Links {
    pub(super) distances: Distances,
    pub(super) round_trip: Duration,
    /// The flag by which each node advertises its relay.
    pub(super) advertise: Vec<String>,
    relays: JoinSet<()>,
}

/// The network as a client in one region sees it.
pub(super) struct RegionNet {
    pub(super) distances: Distances,
    pub(super) region: &'static str,
    /// The nodes' regions by client address.
    pub(super) regions: BTreeMap<String, &'static str>,
}

impl ClientNet for RegionNet {
    fn connect(&self, address: &str) -> Connecting {
        let regions = [self.region, self.regions.get(address).copied().unwrap_or(self.region)];
        let (distances, dialling) = (self.distances.clone(), RealNet.connect(address));
        Box::pin(async move {
            let (own, near) = tokio::io::duplex(BUFFER_BYTES);
            let far = dialling.await?;
            let streams: [Box<dyn Stream>; 2] = [Box::new(near), far];
            // The task ends when the client drops its end.
            tokio::spawn(async move { distances.carry(&[], streams, regions).await });
            Ok(Box::new(own) as Box<dyn ClientStream>)
        })
    }
}

/// Returns the region of a node.
pub(super) fn region_of(at: usize) -> &'static str {
    REGIONS[at % REGIONS.len()]
}

/// Returns the nodes' `--round-trip`. It allows for a busy machine, on which `init` would
/// otherwise measure a longer one, and fail.
pub(super) fn setting(round_trip: Duration) -> Duration {
    SETTING_MAX.min(round_trip + SETTING_MARGIN)
}

/// Returns the flags with which a node knows of the regions.
pub(super) fn region_flags(at: usize, round_trip: Duration) -> Vec<String> {
    let round_trip = format!("--round-trip={}ms", setting(round_trip).as_millis());
    vec![format!("--region={}", region_of(at)), round_trip]
}

/// Starts the nodes of `setup` behind their relays, without a cluster. Each needs its `flags`.
pub(super) async fn start_nodes(
    mut operator: Operator,
    round_trip: Duration,
    mut setup: Setup,
) -> Result<Testbed<Links>, String> {
    operator.timeout = Some(TIMEOUT);
    let (mut listeners, mut advertise) = (Vec::new(), Vec::new());
    for flags in &mut setup.flags {
        let listener = RealNet.listen("127.0.0.1:0").await;
        let listener = listener.map_err(|error| format!("listen for a relay: {error}"))?;
        let flag = format!("--set=listen.advertise_peer={}", listener.local_address());
        flags.push(flag.clone());
        advertise.push(flag);
        listeners.push(listener);
    }
    setup.stays_empty = true;
    let distances = Distances::new(round_trip);
    let links = Links { distances, round_trip, advertise, relays: JoinSet::new() };
    let mut testbed = Testbed::start(operator, setup, links).await?;
    for (at, listener) in listeners.into_iter().enumerate() {
        let (target, region) = (testbed.cluster.peer(at).to_owned(), region_of(at).to_owned());
        let relay = testbed.extras.distances.clone().relay(listener, target, region);
        testbed.extras.relays.spawn(relay);
    }
    Ok(testbed)
}

/// Starts one node more than `voters`, so that a replica can move within its region.
pub(super) async fn start(
    operator: Operator,
    round_trip: Duration,
    voters: usize,
) -> Result<Testbed<Links>, String> {
    let (nodes, bucket) = (voters + 1, operator.file(BUCKET));
    std::fs::create_dir(&bucket).map_err(|error| format!("{}: {error}", bucket.display()))?;
    let flags = (0..nodes).map(|at| region_flags(at, round_trip)).collect();
    let settings = vec![format!("backup.allow={}", bucket.display())];
    let setup = Setup { nodes, flags, settings, ..Setup::default() };
    let mut testbed = start_nodes(operator, round_trip, setup).await?;
    let layout = format!("--regions {} --survive region --voters {voters}", REGIONS.join(","));
    testbed.operator.run(&format!("init --nodes {nodes} --shards 2 {layout}")).await?;
    for at in 0..nodes {
        testbed.cluster.wait_ready(at).await?;
    }
    moves::disable_balancer(testbed.cluster.client()).await?;
    testbed.wait_for_leaders_in(REGIONS[0]).await?;
    Ok(testbed)
}

impl Testbed<Links> {
    /// Returns the builder of a client with default settings in a region.
    pub(super) fn builder_in(&self, region: &'static str) -> Builder {
        let addresses = self.cluster.addresses();
        let regions = addresses.iter().cloned().zip((0..).map(region_of)).collect();
        let net = RegionNet { distances: self.extras.distances.clone(), region, regions };
        Client::builder().seeds(addresses).region(region).net(std::sync::Arc::new(net))
    }

    /// Creates such a client.
    pub(super) fn client_in(&self, region: &'static str) -> Result<Client, String> {
        self.builder_in(region).connect_lazy().map_err(|error| error.to_string())
    }

    /// Returns the shape of the checked load. Its requests have ten leases, as those of a default
    /// client.
    pub(super) fn load_shape(&self) -> LoadShape {
        let deadline = (Duration::from_millis(500) + setting(self.extras.round_trip) * 6) * 10;
        LoadShape { keys: 200, rate: 10, deadline, ..LoadShape::LIGHT }
    }

    /// Returns the nodes of a region.
    pub(super) fn nodes_in(&self, region: &str) -> Vec<usize> {
        (0..self.cluster.len()).filter(|at| region_of(*at) == region).collect()
    }

    /// Waits until a region leads all data shards.
    pub(super) async fn wait_for_leaders_in(&self, region: &str) -> Result<(), String> {
        until(&format!("{region} leads all shards"), TIMEOUT, async || {
            let mut leaders = self.cluster.leaders().await;
            leaders.retain(|shard, _| shard.0 != 0);
            let shards = moves::arcs(self.cluster.client()).await?.len();
            let at_home = leaders.values().filter(|leader| region_of(leader.at) == region).count();
            if at_home >= shards { Ok(()) } else { Err(format!("the leaders are {leaders:?}")) }
        })
        .await
    }
}
