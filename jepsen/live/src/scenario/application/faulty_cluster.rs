//! Starts the cluster for a user's command, and injects one fault at a time.
//!
//! A call passes a relay, which delays it, and then a proxy, which loses and doubles. Each node
//! advertises its relay, so that shard maps and hints at leaders never lead a client around them.

use std::collections::BTreeMap;
use std::error::Error;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::Init;
use coracle_client::{Client, NodeId, ShardId};
use coracle_proto::credentials::{Bundle, provider};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{RootCertStore, ServerConfig};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use super::Options;
use super::schedule::{Fault, Step};
use crate::cluster::operator::Operator;
use crate::cluster::process::{Setup, bootstrap};
use crate::cluster::proxy::{FaultRates, Proxies};
use crate::cluster::relay::Relay;
use crate::testbed::{Testbed, moves, until};

/// Shards at the start. Few, because the nodes share the machine with the command.
const SHARDS: u32 = 4;
/// Number of shards from which a split first merges two, so that a long run does not slow down.
const SHARDS_MAX: usize = 12;
/// Time for the controller to accept a request; many elections on a busy machine.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster with all that stands between it and the command. Dropping it kills the nodes.
pub(super) struct FaultyCluster {
    testbed: Testbed,
    relays: Vec<Relay>,
    /// The proxy to which each relay leads; `None` while its node is down.
    targets: Arc<Mutex<Vec<Option<SocketAddr>>>>,
    proxies: Proxies,
    /// A client that dials the nodes themselves.
    direct: Client,
    has_tls: bool,
    /// The node that has got SIGTERM, and may have exited.
    stopping: Option<usize>,
}

impl FaultyCluster {
    /// Starts the cluster, and returns when all nodes are ready.
    pub(super) async fn start(
        operator: Operator,
        options: &Options,
        seed: u64,
    ) -> Result<FaultyCluster, String> {
        let nodes = options.nodes();
        let targets = Arc::new(Mutex::new(vec![None::<SocketAddr>; nodes]));
        let (mut relays, mut flags) = (Vec::new(), Vec::new());
        for at in 0..nodes {
            let targets = targets.clone();
            let relay = Relay::start_choosing(move || targets.lock()[at]).await;
            let relay = relay.map_err(|error| format!("start a relay: {error}"))?;
            flags.push(vec![format!("--set=listen.advertise_client={}", relay.address())]);
            relays.push(relay);
        }
        let (has_tls, settings) = (options.tls, options.settings.clone());
        let setup = Setup { nodes, settings, flags, stays_empty: true, ..Setup::default() };
        let testbed = Testbed::start(operator, setup, ()).await?;
        let nodes = testbed.cluster.addresses();
        let proxies = Proxies::start(&nodes, FaultRates::default(), seed).await?;
        let advertised = relays.iter().map(|relay| relay.address().to_string());
        let around: BTreeMap<String, String> = advertised.zip(nodes.clone()).collect();
        let direct = Client::builder().seeds(nodes).address_map(around).name("coracle-jepsen");
        let direct = direct.connect_lazy().map_err(|error| error.to_string())?;
        let mut cluster =
            FaultyCluster { testbed, relays, targets, proxies, direct, has_tls, stopping: None };
        if has_tls {
            cluster.require_tls().await?;
        }
        cluster.form(options.default_cluster).await?;
        Ok(cluster)
    }

    /// Makes the proxies end TLS. The nodes behind them cannot tell callers apart, and allow all.
    async fn require_tls(&self) -> Result<(), String> {
        let operator = &self.testbed.operator;
        operator.run("cert new 127.0.0.1").await?;
        operator.run("cert client app").await?;
        let tls = acceptor(&operator.file("node.pem")).map_err(|why| format!("node.pem: {why}"))?;
        (0..self.relays.len()).for_each(|at| self.proxies.of_node(at).use_tls(tls.clone()));
        Ok(())
    }

    async fn form(&mut self, is_default: bool) -> Result<(), String> {
        let (nodes, shards) = (self.relays.len(), if is_default { 0 } else { SHARDS });
        bootstrap(&self.direct, Init { nodes: nodes as u32, shards, replicas: 3 }).await?;
        for at in 0..nodes {
            self.connect(at);
            self.testbed.cluster.wait_ready(at).await?;
        }
        if is_default {
            return Ok(());
        }
        // Only the schedule may move replicas and leaders.
        let disable = async || moves::disable_balancer(&self.direct).await;
        until("the balancer is off", CONTROLLER_TIMEOUT, disable).await
    }

    /// Returns the environment variables that lead a client to this cluster.
    pub(super) fn variables(&self) -> Vec<(&'static str, OsString)> {
        let relays: Vec<String> = self.relays.iter().map(|it| it.address().to_string()).collect();
        let mut variables = vec![("CORACLE_ENDPOINTS", OsString::from(relays.join(",")))];
        if self.has_tls {
            let file = self.testbed.operator.file("app.pem");
            variables.push(("CORACLE_CREDENTIALS", file.into_os_string()));
        }
        variables
    }

    pub(super) fn proxies(&self) -> &Proxies {
        &self.proxies
    }

    /// Kills the nodes. Returns false, and prints why, if one had exited by itself.
    pub(super) async fn finish(mut self) -> bool {
        let stopped = self.stopping.map_or(Ok(()), |at| self.testbed.cluster.kill(at));
        // The verdict is on a user's application, and not on the cluster.
        self.testbed.has_epilogue = false;
        self.testbed.finish(stopped).await
    }

    /// Injects a fault, and returns when the cluster has recovered from it.
    pub(super) async fn suffer(&mut self, step: &Step) -> Result<(), String> {
        let at = step.node;
        match step.fault {
            Fault::Kill => {
                self.hand_leaderships_to(at).await;
                // The restart would hide that the node has ended by itself.
                if let Some(why) = self.testbed.cluster.exit_reason(at) {
                    self.testbed.violation(why);
                }
                self.testbed.cluster.kill(at)?;
                self.stay_down(at, step.lasts).await
            }
            Fault::Pause => {
                self.hand_leaderships_to(at).await;
                self.testbed.cluster.pause(at, true)?;
                sleep(step.lasts).await;
                self.testbed.cluster.pause(at, false)?;
                self.testbed.cluster.wait_ready(at).await
            }
            Fault::Restart => {
                self.hand_leaderships_to(at).await;
                self.stopping = Some(at);
                self.testbed.cluster.terminate(at).await?;
                self.stopping = None;
                self.stay_down(at, Duration::ZERO).await
            }
            Fault::LostAnswers => {
                self.disturb(FaultRates { drop: 1.0, duplicate: 0.0 }, step.lasts).await;
                Ok(())
            }
            Fault::DoubledWrites => {
                self.disturb(FaultRates { drop: 0.0, duplicate: 0.5 }, step.lasts).await;
                Ok(())
            }
            Fault::SlowLinks => {
                self.relays.iter().for_each(|relay| relay.limit(step.delay, None));
                sleep(step.lasts).await;
                self.relays.iter().for_each(|relay| relay.limit(Duration::ZERO, None));
                Ok(())
            }
            Fault::Split => self.split(step.shard).await,
            Fault::Move => self.move_replica(step.shard).await,
        }
    }

    /// Lets a node lead all its shards, so that its fault hits even a command that uses one key.
    async fn hand_leaderships_to(&self, at: usize) {
        let (admin, node) = (self.direct.admin(), NodeId(at as u64 + 1));
        // A failure here only makes the fault milder.
        let Ok(map) = admin.map().await else { return };
        let own = moves::placement(&map).into_iter().filter(|(_, voters)| voters.contains(&node));
        join_all(own.map(|(shard, _)| admin.transfer_leader(shard, Some(node)))).await;
    }

    /// Closes the connections to a node that has ended, waits, and starts it.
    async fn stay_down(&mut self, at: usize, time: Duration) -> Result<(), String> {
        self.targets.lock()[at] = None;
        self.proxies.of_node(at).disconnect();
        sleep(time).await;
        self.testbed.cluster.restart(at)?;
        self.testbed.cluster.wait_listening(at).await?;
        self.connect(at);
        self.testbed.cluster.wait_restarted(at).await?;
        self.testbed.cluster.wait_ready(at).await
    }

    fn connect(&self, at: usize) {
        self.targets.lock()[at] = Some(self.proxies.of_node(at).address());
    }

    async fn disturb(&self, rates: FaultRates, time: Duration) {
        self.proxies.set_rates(rates);
        sleep(time).await;
        self.proxies.set_rates(FaultRates::default());
    }

    /// Halves a wide shard, because one that is halved again and again has no room left.
    async fn split(&self, drawn: usize) -> Result<(), String> {
        let mut arcs = self.arcs().await?;
        if arcs.len() >= SHARDS_MAX {
            let left = drawn % (arcs.len() - 1);
            moves::merge(&self.direct, arcs[left].0, arcs[left + 1].0).await?;
            moves::settle(&self.direct).await?;
            arcs = self.arcs().await?;
        }
        arcs.sort_by_key(|(_, (start, end))| end.wrapping_sub(*start));
        let wider = &arcs[arcs.len() / 2..];
        moves::halve(&self.direct, wider[drawn % wider.len()].0).await
    }

    /// Moves a replica to the node that has none of its shard, from the same zone if possible.
    async fn move_replica(&self, drawn: usize) -> Result<(), String> {
        let admin = self.direct.admin();
        let begin = async || {
            let map = admin.map().await.map_err(|error| error.to_string())?;
            let mut placement = moves::placement(&map);
            placement.remove(&ShardId(0));
            let shard = placement.iter().nth(drawn % placement.len().max(1));
            let (shard, voters) = shard.ok_or("there are no shards")?;
            let to = map.nodes.iter().find(|node| !voters.contains(&node.id));
            let to = to.ok_or("every node has a replica")?;
            let holders = map.nodes.iter().filter(|node| voters.contains(&node.id));
            let from =
                holders.min_by_key(|node| node.zone != to.zone).ok_or("there is no voter")?;
            admin.move_replica(*shard, from.id, to.id).await.map_err(|error| error.to_string())
        };
        let operation = until("the move begins", CONTROLLER_TIMEOUT, begin).await?;
        moves::done(&self.direct, operation.id).await
    }

    /// Returns the shards with their arcs, in the order of the ring.
    async fn arcs(&self) -> Result<Vec<(ShardId, (u64, u64))>, String> {
        let read = async || moves::arcs(&self.direct).await;
        let mut arcs = Vec::from_iter(until("a node has the map", CONTROLLER_TIMEOUT, read).await?);
        arcs.sort_by_key(|(_, arc)| *arc);
        Ok(arcs)
    }
}

/// Returns the server's side of TLS, which requires a certificate from the file's CA.
fn acceptor(credentials: &Path) -> Result<TlsAcceptor, Box<dyn Error>> {
    let bundle = Bundle::parse(&std::fs::read(credentials)?)?;
    let identity = bundle.identity.ok_or("it has no key")?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(bundle.authorities);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider()).build()?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}
