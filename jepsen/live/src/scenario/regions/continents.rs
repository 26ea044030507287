//! Starts nodes with TLS on two continents behind delay relays, and creates clients there.
//!
//! TLS hides the dialler's Hello, so these relays ask the kernel which process has dialled.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Credentials};
use coracle_server_base::net::distances::Distances;
use coracle_server_base::net::{Listener, Net, RealNet};
use tokio::task::{JoinSet, spawn_blocking};

use super::extras::{RegionNet, TIMEOUT, setting};
use crate::cluster::operator::Operator;
use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::epilogue::allow_epilogue;

pub(super) const EUROPE: &str = "fra";
pub(super) const AMERICA: &str = "iad";

/// The link between the continents.
pub(super) struct Ocean {
    pub(super) distances: Distances,
    /// Each node's region.
    regions: Vec<&'static str>,
    /// Each node's flags.
    pub(super) flags: Vec<Vec<String>>,
    relays: JoinSet<()>,
}

/// Starts a node for each of the `regions`, without a cluster. All join through the first three.
/// Each region's nodes may use only the bucket that is named after it.
pub(super) async fn start_nodes(
    mut operator: Operator,
    program: &Path,
    regions: Vec<&'static str>,
    round_trip: Duration,
) -> Result<Testbed<Ocean>, String> {
    operator.timeout = Some(TIMEOUT);
    operator.run("cert new 127.0.0.1").await?;
    let credentials = operator.file("node.pem");
    let (mut listeners, mut flags) = (Vec::new(), Vec::new());
    for (at, region) in regions.iter().enumerate() {
        let listener = RealNet.listen("127.0.0.1:0").await;
        let listener = listener.map_err(|error| format!("listen for a relay: {error}"))?;
        let (bucket, audit) = (operator.file(region), operator.file(&format!("audit-{at}")));
        for dir in [&bucket, &audit] {
            fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        }
        let mut own = Setup::default();
        own.settings.push(format!("backup.allow={}", bucket.display()));
        allow_epilogue(&mut own, &operator.root);
        flags.push(vec![
            format!("--region={region}"),
            format!("--credentials={}", credentials.display()),
            format!("--set=listen.advertise_peer={}", listener.local_address()),
            format!("--set=observability.audit={}", audit.join("log").display()),
            format!("--set={}", own.settings.pop().unwrap_or_default()),
        ]);
        listeners.push(listener);
    }
    operator.credentials = Some(credentials);
    let setup = Setup {
        program: Some(program.to_owned()),
        nodes: regions.len(),
        join: listeners.iter().take(3).map(|listener| listener.local_address()).collect(),
        flags: flags.clone(),
        stays_empty: true,
        ..Setup::default()
    };
    let distances = Distances::new(round_trip);
    let ocean = Ocean { distances, regions, flags, relays: JoinSet::new() };
    let mut testbed = Testbed::start(operator, setup, ocean).await?;
    for (at, listener) in listeners.into_iter().enumerate() {
        let (target, ocean) = (testbed.cluster.peer(at).to_owned(), &mut testbed.extras);
        ocean.relays.spawn(relay(ocean.distances.clone(), listener, target, ocean.regions[at]));
    }
    Ok(testbed)
}

/// Returns the flags of a node that votes nearby, and has distant peers.
pub(super) fn distance_flags(round_trip: Duration) -> [String; 2] {
    let longest = format!("--round-trip={}ms", setting(round_trip).as_millis());
    [longest, "--voter-round-trip=0ms".to_owned()]
}

/// Passes the connections of other nodes on to the peer listener `target` in `region`.
async fn relay(
    distances: Distances,
    mut listener: Box<dyn Listener>,
    target: String,
    region: &'static str,
) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((near, from)) = listener.accept().await else { continue };
        while connections.try_join_next().is_some() {}
        let (distances, target) = (distances.clone(), target.clone());
        // The dialler notices a failure, because its connection closes.
        connections.spawn(async move {
            let dialler = spawn_blocking(move || region_of_dialler(&from)).await.ok()??;
            let far = RealNet.connect(&target).await.ok()?;
            distances.carry(&[], [near, far], [&dialler, region]).await;
            Some(())
        });
    }
}

/// Returns the `--region` of the child process whose socket has the address `from`.
fn region_of_dialler(from: &str) -> Option<String> {
    let port = format!(":{:04X}", from.rsplit_once(':')?.1.parse::<u16>().ok()?);
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let rows = rows.filter(|row| row.len() > 9 && row[1].ends_with(&port));
    let sockets: Vec<String> = rows.map(|row| format!("socket:[{}]", row[9])).collect();
    let owns = |pid: &&str| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let mut links = files.filter_map(|file| fs::read_link(file.path()).ok());
        links.any(|link| sockets.iter().any(|socket| link == Path::new(socket)))
    };
    let threads = fs::read_dir("/proc/self/task").ok()?.flatten();
    let children = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok());
    let children: String = children.collect();
    let pid = children.split_whitespace().find(owns)?;
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    line.split('\0').find_map(|word| word.strip_prefix("--region=")).map(str::to_owned)
}

impl Testbed<Ocean> {
    /// Connects a client with default settings in a region. Its seeds are all nodes.
    pub(super) async fn connect_in(&self, region: &'static str) -> Result<Client, String> {
        let addresses = self.cluster.addresses();
        let regions = addresses.iter().cloned().zip(self.extras.regions.iter().copied()).collect();
        let net = RegionNet { distances: self.extras.distances.clone(), region, regions };
        let builder = Client::builder().seeds(addresses).region(region).net(Arc::new(net));
        let builder = builder.credentials(Credentials::file(self.operator.file("node.pem")));
        builder.connect().await.map_err(|error| format!("connect in {region}: {error}"))
    }

    /// Returns the nodes of a region.
    pub(super) fn nodes_of(&self, region: &str) -> Vec<usize> {
        let regions = self.extras.regions.iter().enumerate();
        regions.filter(|(_, own)| **own == region).map(|(at, _)| at).collect()
    }
}
