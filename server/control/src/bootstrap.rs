//! Bootstraps a cluster and lets new nodes join it.
//!
//! Init has two phases: plan the cluster and adopt its nodes, then form the meta group and write
//! the first shard map. It first writes its plan to the data directory, so a rerun after a crash
//! uses the same cluster id and node ids.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::limits::HISTORY_DEFAULT;
use coracle_proto::ring::equal_arcs;
use coracle_proto::shard_map::{
    DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME, FIRST_FENCE, META_SHARD, NodeId, ShardId, ShardMap,
};
use coracle_proto::{formats, layout, peer, rings, v1};
use coracle_server_base::identity::ClusterId;
use coracle_server_planner::decide::operations::REPLICAS_AT_REST_MAX;
use coracle_server_planner::decide::planning::voting_regions;
use coracle_server_planner::decide::shard_count;
use coracle_server_planner::placement::model::PlanSettings;
use coracle_server_planner::placement::{Candidate, place};
use futures_util::future::BoxFuture;
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::agent::RECONCILE_INTERVAL;
use crate::forming::{FORMING_STALL_MAX, Forming};
use crate::interfaces::{
    COMMAND_TIMEOUT, CommandTarget, IdentityStore, PROBE_TIMEOUT, PeerCommands,
};
use crate::plane::ControlPlane;

/// Default voters per shard: tolerates the loss of one node.
const REPLICAS_DEFAULT: u32 = 3;
/// Interval between join attempts of a node without a cluster.
const JOIN_INTERVAL: Duration = Duration::from_millis(300);

/// Options of init.
#[derive(Debug, Clone, Default)]
pub struct InitOptions {
    /// 0 means a number that follows the nodes.
    pub shards: u32,
    /// 0 means 3.
    pub replicas: u32,
    /// Number of nodes to wait for; 0 uses the nodes known now.
    pub nodes: u32,
    /// Whether the default keyspace starts closed.
    pub closed: bool,
    /// The lost cluster whose clients may switch to the new one.
    pub continues: Option<ClusterId>,
    /// For a standby: its primary, and the hash seed of that cluster.
    pub standby_of: Option<(ClusterId, u64)>,
    /// The layout of the ring `default`, which overrides `replicas`; empty for none.
    pub layout: Vec<v1::RegionReplicas>,
    /// Whether to form the cluster although another one claims some of its nodes.
    pub force: bool,
}

/// Runs the first phase of init, on a node that may have no cluster yet: plans the cluster and
/// adopts every node. The second phase is [`ControlPlane::bootstrap`].
pub fn plan_and_adopt<'a>(
    commands: &'a dyn PeerCommands,
    store: &'a dyn IdentityStore,
    options: &'a InitOptions,
    random: (String, u64),
    deadline: Instant,
) -> BoxFuture<'a, Result<v1::ShardMap, InitError>> {
    Box::pin(plan_and_adopt_unboxed(commands, store, options, random, deadline))
}

async fn plan_and_adopt_unboxed(
    commands: &dyn PeerCommands,
    store: &dyn IdentityStore,
    options: &InitOptions,
    random: (String, u64),
    deadline: Instant,
) -> Result<v1::ShardMap, InitError> {
    let plan = match (store.plan(), store.identity()) {
        (Some(plan), identity) => {
            let mut plan = v1::ShardMap::decode(plan).map_err(|error| {
                InitError::Failed(format!("cannot decode the plan of an earlier init: {error}"))
            })?;
            if identity.is_some_and(|(cluster, _)| cluster != plan.cluster_id) {
                // This node has since joined another cluster.
                store.drop_plan();
                return Err(InitError::AlreadyInitialized);
            }
            // The only node is this one, which may have got another port at its start.
            if let [only] = plan.nodes.as_mut_slice() {
                only.peer_address = commands.local_node().peer_address;
            }
            plan
        }
        (None, Some((cluster, _))) => {
            let plan = fetch_init_plan(commands, |plan| plan.cluster_id == cluster).await;
            let plan = plan.map_err(|unreachable| interrupted_init(&cluster, &unreachable))?;
            store.store_plan(&plan.encode_to_vec()).map_err(InitError::Failed)?;
            plan
        }
        (None, None) => {
            let local = commands.local_node().peer_address;
            let includes_self =
                |plan: &v1::ShardMap| plan.nodes.iter().any(|n| n.peer_address == local);
            let unfinished = match commands.met_members().is_empty() {
                true => None,
                false => fetch_init_plan(commands, includes_self).await.ok(),
            };
            let plan = match unfinished {
                Some(plan) => plan,
                None => {
                    let nodes = wait_for_nodes(commands, options, deadline).await?;
                    first_map(nodes, options, random)
                }
            };
            check_and_store(store, &plan)?;
            plan
        }
    };
    adopt_all(commands, store, &plan, deadline).await?;
    Ok(plan)
}

/// Plans a cluster of `nodes` with the default options. The next [`plan_and_adopt`] resumes it.
pub fn store_new_plan(
    store: &dyn IdentityStore,
    nodes: Vec<peer::KnownNode>,
    random: (String, u64),
) -> Result<(), InitError> {
    check_and_store(store, &first_map(nodes, &InitOptions::default(), random))
}

fn check_and_store(store: &dyn IdentityStore, plan: &v1::ShardMap) -> Result<(), InitError> {
    if !plan.rings.is_empty() {
        layout::check_nodes(layout::of(plan, rings::DEFAULT), &plan.nodes)
            .map_err(InitError::Failed)?;
    }
    ShardMap::check_new(plan).map_err(|error| InitError::Failed(error.to_string()))?;
    store.store_plan(&plan.encode_to_vec()).map_err(InitError::Failed)
}

/// Fetches the plan of an interrupted init from the node that started it, so that any node can
/// finish it. The error lists unreachable nodes.
async fn fetch_init_plan(
    commands: &dyn PeerCommands,
    is_match: impl Fn(&v1::ShardMap) -> bool,
) -> Result<v1::ShardMap, Vec<String>> {
    let others = commands
        .known_nodes()
        .into_iter()
        .chain(commands.unjoined_nodes())
        .chain(commands.met_members());
    let mut others: BTreeSet<String> = others.map(|node| node.peer_address).collect();
    others.remove(&commands.local_node().peer_address);
    let probes = others.into_iter().map(|address| async move {
        let probe = Kind::Probe(peer::Probe { plan: true, ..Default::default() });
        let target = CommandTarget::Address(address.clone());
        let reply = commands.command(target, probe, PROBE_TIMEOUT).await;
        reply.map(|done| v1::ShardMap::decode(done.body).ok()).map_err(|_| address)
    });
    let mut unreachable = Vec::new();
    for reply in futures_util::future::join_all(probes).await {
        match reply {
            Ok(Some(plan)) if is_match(&plan) => return Ok(plan),
            Ok(_) => {}
            Err(address) => unreachable.push(address),
        }
    }
    Err(unreachable)
}

fn interrupted_init(cluster: &str, unreachable: &[String]) -> InitError {
    let unreachable = match unreachable {
        [] => String::new(),
        unreachable => format!(" (no answer from {})", unreachable.join(", ")),
    };
    InitError::Failed(format!(
        "this node belongs to cluster {cluster}, whose init has not finished, and no \
         reachable node has its plan{unreachable}. Start the node on which init first ran, and \
         run init again"
    ))
}

/// Returns the nodes of a new cluster. Fails if another cluster claims any of them, because clients
/// of that one could reach the new one at the same address.
async fn wait_for_nodes(
    commands: &dyn PeerCommands,
    options: &InitOptions,
    deadline: Instant,
) -> Result<Vec<peer::KnownNode>, InitError> {
    let wanted = options.nodes;
    loop {
        let mut unjoined = commands.unjoined_nodes();
        unjoined.sort_by(|a, b| a.peer_address.cmp(&b.peer_address));
        unjoined.dedup_by(|a, b| a.peer_address == b.peer_address);
        // Probe first: a node that died after its handshake would stay in the plan forever.
        let probes = unjoined.iter().map(|node| probe(commands, node));
        let probes = futures_util::future::join_all(probes).await;
        let mut errors = probes.iter().flatten().map(|done| &done.error);
        let claim = commands.claim_advice().or_else(|| errors.find(|it| !it.is_empty()).cloned());
        if let Some(advice) = claim.filter(|_| !options.force) {
            return Err(InitError::Failed(format!(
                "{advice}. Only if you want a second, empty cluster, repeat init with --force"
            )));
        }
        let reachable: Vec<_> =
            unjoined.into_iter().zip(probes).filter(|(_, done)| done.is_some()).collect();
        if reachable.len() >= wanted.max(1) as usize {
            return Ok(reachable.into_iter().map(|(node, _)| node).collect());
        }
        let what = format!("for {wanted} nodes: {} answer so far", reachable.len());
        wait_to_retry(deadline, &what).await?;
    }
}

/// Returns a node's reply, whose error is its [`PeerCommands::claim_advice`]; `None` if it is silent.
async fn probe(commands: &dyn PeerCommands, node: &peer::KnownNode) -> Option<peer::CommandDone> {
    if node.peer_address == commands.local_node().peer_address {
        return Some(peer::CommandDone::default());
    }
    let target = CommandTarget::Address(node.peer_address.clone());
    commands.command(target, Kind::Probe(peer::Probe::default()), PROBE_TIMEOUT).await.ok()
}

async fn adopt_all(
    commands: &dyn PeerCommands,
    store: &dyn IdentityStore,
    plan: &v1::ShardMap,
    deadline: Instant,
) -> Result<(), InitError> {
    let local = commands.local_node().peer_address;
    // Every init adopts in address order. Of two concurrent inits, the first adoption picks the
    // winner, and the loser stops before changing anything.
    let mut nodes: Vec<_> = plan.nodes.iter().collect();
    nodes.sort_by(|a, b| a.peer_address.cmp(&b.peer_address));
    for (n, node) in nodes.into_iter().enumerate() {
        let adopt = peer::Adopt {
            cluster_id: plan.cluster_id.clone(),
            node: node.id,
            hash_seed: plan.hash_seed,
            active_version: formats::from_wire(plan.active_version),
        };
        if node.peer_address == local {
            if let Err(error) = store.adopt(&adopt) {
                return Err(refused_adoption(store, n, error));
            }
            continue;
        }
        let target = CommandTarget::Address(node.peer_address.clone());
        loop {
            let kind = Kind::Adopt(adopt.clone());
            match commands.command(target.clone(), kind, COMMAND_TIMEOUT).await {
                Ok(done) if done.error.is_empty() => break,
                Ok(done) => return Err(refused_adoption(store, n, done.error)),
                Err(why) => {
                    wait_to_retry(deadline, &format!("for {}: {why}", node.peer_address)).await?
                }
            }
        }
    }
    Ok(())
}

/// Drops the plan if the very first node refused, since that node is in another cluster.
fn refused_adoption(store: &dyn IdentityStore, n: usize, error: String) -> InitError {
    if n == 0 {
        store.drop_plan();
    }
    InitError::Failed(error)
}

impl ControlPlane {
    /// Runs the second phase of init, on the same node: forms the meta group, writes the first map
    /// and waits for all shards to form. Returns the map and warnings.
    pub fn bootstrap<'a>(
        &'a self,
        plan: &'a v1::ShardMap,
        options: &'a InitOptions,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(v1::ShardMap, Vec<String>), InitError>> {
        Box::pin(self.bootstrap_unboxed(plan, options, deadline))
    }

    async fn bootstrap_unboxed(
        &self,
        plan: &v1::ShardMap,
        options: &InitOptions,
        deadline: Instant,
    ) -> Result<(v1::ShardMap, Vec<String>), InitError> {
        if self.map.current().is_some_and(|map| map.epoch().0 > plan.epoch) {
            return Err(InitError::AlreadyInitialized);
        }
        self.form_meta(plan, deadline).await?;
        self.write_first_map(plan, deadline).await?;
        loop {
            let map = self.map.current();
            let formed = map.as_ref().is_some_and(|map| map.all_shards().all(|s| !s.forming));
            if let (true, Some(map)) = (formed, map) {
                // Rerunning the plan would adopt whatever nodes then have these addresses.
                self.identity_store.drop_plan();
                return Ok((map.to_proto(), warnings(plan, options)));
            }
            wait_to_retry(deadline, "for the shards to be created").await?;
        }
    }

    /// Creates the meta group's replicas and initializes it.
    async fn form_meta(&self, plan: &v1::ShardMap, deadline: Instant) -> Result<(), InitError> {
        let meta = plan.shards.iter().find(|shard| shard.id == META_SHARD.0);
        let meta =
            meta.ok_or_else(|| InitError::Failed("the plan has no meta group".to_owned()))?;
        let (started, mut forming) = (Instant::now(), Forming::new(&self.nodes));
        let is_late = || started.elapsed() >= FORMING_STALL_MAX;
        while let Err(why) = forming.form_shard(meta, is_late(), &mut BTreeSet::new()).await {
            wait_to_retry(deadline, &format!("for {why}")).await?;
        }
        Ok(())
    }

    async fn write_first_map(
        &self,
        plan: &v1::ShardMap,
        deadline: Instant,
    ) -> Result<(), InitError> {
        let bytes = Bytes::from(plan.encode_to_vec());
        let meta = plan.shards.iter().filter(|shard| shard.id == META_SHARD.0);
        let holders = meta.flat_map(|meta| &meta.replicas).map(|replica| NodeId(replica.node));
        let holders: Vec<NodeId> = holders.collect();
        loop {
            let leader = self.host.group(META_SHARD).and_then(|group| group.status().leader);
            // Without a local meta replica the leader is unknown, so try all replicas.
            let targets = leader.map_or_else(|| holders.clone(), |leader| vec![leader]);
            let mut why = "it has no replicas".to_owned();
            for node in targets {
                match self.nodes.ask(node, Kind::FirstMap(bytes.clone()), COMMAND_TIMEOUT).await {
                    Ok(()) => return Ok(()),
                    Err(refused) => why = refused,
                }
            }
            wait_to_retry(deadline, &format!("for the meta group: {why}")).await?;
        }
    }
}

/// Sends join requests to discovered members until one admits this node.
pub fn join_cluster<'a>(
    commands: &'a dyn PeerCommands,
    store: &'a dyn IdentityStore,
    nonce: u64,
    slot: Option<u32>,
    stop: CancellationToken,
) -> BoxFuture<'a, ()> {
    Box::pin(join_cluster_unboxed(commands, store, nonce, slot, stop))
}

async fn join_cluster_unboxed(
    commands: &dyn PeerCommands,
    store: &dyn IdentityStore,
    nonce: u64,
    slot: Option<u32>,
    stop: CancellationToken,
) {
    let mut logged = String::new();
    while store.identity().is_none() {
        let local = peer::KnownNode { node: 0, start_count: nonce, ..commands.local_node() };
        for member in commands.seed_members() {
            let kind = Kind::Join(peer::Join { from: Some(local.clone()), slot });
            let target = CommandTarget::Address(member.peer_address);
            let reply = commands.command(target, kind, COMMAND_TIMEOUT).await;
            let Ok(reply) = reply else { continue };
            // Every member but the controller refuses, without a reason.
            if !reply.reason.is_empty() && reply.error != logged {
                logged.clone_from(&reply.error);
                tracing::warn!(why = logged, "the cluster does not admit this node yet");
            }
            if reply.error.is_empty()
                && let Ok(adopt) = peer::Adopt::decode(reply.body)
            {
                match store.adopt(&adopt) {
                    Ok(()) => return,
                    Err(error) => tracing::error!(error, "joining failed"),
                }
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(JOIN_INTERVAL) => {}
        }
    }
}

/// Failure of init.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The cluster is already initialized.
    #[error("this node belongs to a cluster already")]
    AlreadyInitialized,
    /// The deadline passed. Running init again resumes it.
    #[error("timed out waiting {0}; run init again on this node to resume")]
    TimedOut(String),
    /// A step was refused.
    #[error("{0}")]
    Failed(String),
}

async fn wait_to_retry(deadline: Instant, what: &str) -> Result<(), InitError> {
    if Instant::now() >= deadline {
        return Err(InitError::TimedOut(what.to_owned()));
    }
    tokio::time::sleep(RECONCILE_INTERVAL).await;
    Ok(())
}

/// Builds the first shard map: node ids in list order, arcs of equal length, and the newest version
/// that all nodes know.
fn first_map(
    nodes: Vec<peer::KnownNode>,
    options: &InitOptions,
    (cluster_id, hash_seed): (String, u64),
) -> v1::ShardMap {
    let replicas = replicas(options);
    let known_by_all = nodes.iter().map(|node| node.newest_version).min();
    let has_default_shards = options.shards == 0;
    let ring = v1::Ring {
        name: layout::DEFAULT_RING.to_owned(),
        regions: options.layout.clone(),
        ..Default::default()
    };
    let map = v1::ShardMap {
        nodes: nodes.into_iter().zip(1..).map(|(peer, id)| first_node(peer, id)).collect(),
        rings: if ring.regions.is_empty() { Vec::new() } else { vec![ring] },
        has_default_shards,
        replicas,
        ..Default::default()
    };
    let shards = match options.shards {
        0 => shard_count::for_new_cluster(&map) as u32,
        shards => shards,
    };
    let mut next_replica = 0;
    let mut placed = first_placement(&map.nodes, shards as usize + 1, options);
    if map.has_default_shards {
        put_spare_leader_first(&mut placed);
    }
    let arcs = std::iter::once(None).chain(equal_arcs(shards).into_iter().map(Some));
    let shards = placed.into_iter().zip(arcs).zip(0..).map(|((on, arc), id)| v1::Shard {
        id: ShardId(id).0,
        ring: rings::DEFAULT,
        start: arc.map_or(0, |arc| arc.start().0),
        end: arc.map_or(0, |arc| arc.end()),
        epoch: 1,
        replicas: on
            .into_iter()
            .map(|node| {
                next_replica += 1;
                let role = v1::ReplicaRole::Voter.into();
                v1::Replica { id: next_replica, node: node.0, role, ..Default::default() }
            })
            .collect(),
        leader_node: 0,
        leader_term: 0,
        forming: true,
    });
    let (role, standby_of, hash_seed) = match &options.standby_of {
        Some((primary, seed)) => (v1::ClusterRole::Standby, primary.to_string(), *seed),
        None => (v1::ClusterRole::Primary, String::new(), hash_seed),
    };
    v1::ShardMap {
        cluster_id,
        hash_seed,
        role: role.into(),
        standby_of,
        epoch: 1,
        shards: shards.collect(),
        keyspaces: vec![default_keyspace(options.closed || options.standby_of.is_some())],
        continues: options.continues.as_ref().map(ClusterId::to_string).unwrap_or_default(),
        active_version: formats::from_wire(known_by_all.unwrap_or(0)),
        ..map
    }
}

/// Gives the meta group to a node that leads the most groups, so that no node leads only that one.
fn put_spare_leader_first(placed: &mut [Vec<NodeId>]) {
    let mut led: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    placed.iter().for_each(|voters| *led.entry(voters.first().copied()).or_default() += 1);
    let spare = (0..placed.len()).rev().max_by_key(|at| led[&placed[*at].first().copied()]);
    placed.swap(0, spare.unwrap_or(0));
}

fn first_placement(nodes: &[v1::Node], shards: usize, options: &InitOptions) -> Vec<Vec<NodeId>> {
    let zones = layout::zones(nodes);
    let candidate = |node: &v1::Node| Candidate {
        node: NodeId(node.id),
        zone: zones[&node.id].to_string(),
        region: node.region.clone(),
    };
    let settings = PlanSettings {
        replicas: replicas(options) as usize,
        regions: voting_regions(&options.layout),
        ..PlanSettings::default()
    };
    place(&nodes.iter().map(candidate).collect::<Vec<_>>(), shards, &settings)
}

fn first_node(peer: peer::KnownNode, id: u64) -> v1::Node {
    v1::Node {
        id,
        address: peer.address,
        peer_address: peer.peer_address,
        zone: peer.zone,
        region: peer.region,
        state: v1::NodeState::Active.into(),
        version: peer.version,
        http_address: peer.http_address,
        join_nonce: 0,
        weight: 0,
    }
}

fn default_keyspace(closed: bool) -> v1::Keyspace {
    let whole = v1::entity_rule::Kind::Whole(v1::WholeKey {});
    v1::Keyspace {
        id: DEFAULT_KEYSPACE.0,
        name: DEFAULT_KEYSPACE_NAME.to_owned(),
        entity_rule: Some(v1::EntityRule { kind: Some(whole) }),
        history_ms: HISTORY_DEFAULT.as_millis() as u64,
        revision: 0,
        change_log_off: false,
        fence: if closed { FIRST_FENCE } else { 0 },
        retries_from_ms: 0,
        readable_from: 0,
        ring: rings::DEFAULT,
        indexes: Vec::new(),
    }
}

/// Returns the requested voters per shard, capped at the limit.
fn replicas(options: &InitOptions) -> u32 {
    match options.replicas {
        _ if !options.layout.is_empty() => options.layout.iter().map(|it| it.voters).sum(),
        0 => REPLICAS_DEFAULT,
        requested => requested.min(REPLICAS_AT_REST_MAX as u32),
    }
}

fn warnings(plan: &v1::ShardMap, options: &InitOptions) -> Vec<String> {
    let (wanted, nodes) = (replicas(options), plan.nodes.len() as u32);
    let mut warnings = Vec::new();
    if options.replicas > wanted {
        warnings.push(format!("limited to the maximum of {wanted} replicas per shard"));
    }
    if nodes < wanted {
        let survives = (nodes - 1) / 2;
        warnings.push(format!(
            "only {nodes} of {wanted} replicas per shard, one per node: the cluster survives the loss of {survives} of its nodes"
        ));
    }
    let resumed = "this init resumed the plan of an earlier one";
    if !options.layout.is_empty() && layout::of(plan, rings::DEFAULT) != options.layout.as_slice() {
        warnings.push(format!("{resumed}, which has another layout: see coracle ring set"));
    }
    if options.closed && plan.keyspaces.iter().any(|keyspace| keyspace.fence == 0) {
        warnings.push(format!("{resumed}, which is not closed: coracle keyspace close default"));
    }
    if let Some(lost) = options.continues.as_ref().filter(|lost| lost.as_str() != plan.continues) {
        warnings.push(format!("{resumed}, which does not continue {lost}: restart its clients"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOST: &str = "01234567-89ab-4def-8123-456789abcdef";

    fn plan(options: &InitOptions) -> v1::ShardMap {
        first_map(vec![peer::KnownNode::default(); 3], options, ("c".to_owned(), 7))
    }

    #[test]
    fn new_cluster_starts_at_the_newest_version_that_all_nodes_know() {
        for (known, expected) in [([7, 7, 7], 7), ([7, 6, 7], 6)] {
            let node = |newest_version| peer::KnownNode { newest_version, ..Default::default() };
            let nodes = known.map(node).to_vec();
            let map = first_map(nodes, &InitOptions::default(), ("c".to_owned(), 7));
            assert_eq!(map.active_version, expected, "{known:?}");
        }
    }

    #[test]
    fn default_shards_follow_the_nodes_whatever_their_cores() {
        let leaders = |cores: &[u32], shards| {
            let nodes = cores.iter().map(|&cores| peer::KnownNode { cores, ..Default::default() });
            let options = InitOptions { shards, ..InitOptions::default() };
            let map = first_map(nodes.collect(), &options, ("c".to_owned(), 7));
            let mut leaders: Vec<u64> =
                map.shards[1..].iter().map(|it| it.replicas[0].node).collect();
            leaders.sort_unstable();
            (leaders, map.has_default_shards)
        };
        for cores in [&[2][..], &[2; 3], &[16; 3]] {
            let (leaders, is_default) = leaders(cores, 0);
            assert_eq!((leaders.len(), is_default), (1, true), "{cores:?}");
        }
        assert_eq!(leaders(&[2; 4], 0), (vec![1, 1, 2, 2, 3, 3, 4, 4], true));
        assert!(!leaders(&[2; 3], 3).1, "a requested count is no default");
    }

    #[test]
    fn a_standby_takes_the_hash_seed_of_its_primary() {
        let standby_of = ClusterId::parse(LOST).map(|primary| (primary, 42));
        let map = plan(&InitOptions { standby_of, ..InitOptions::default() });
        let map = ShardMap::from_proto(&map).unwrap();
        assert_eq!((map.role(), map.hash_seed()), (v1::ClusterRole::Standby, 42));
        assert_eq!((map.to_proto().standby_of.as_str(), map.continues()), (LOST, None));
        assert!(map.check_primary().is_err() && !map.awaits_restore());
    }

    #[test]
    fn replacement_cluster_starts_closed_and_names_its_predecessor() {
        let plain = InitOptions::default();
        let options =
            InitOptions { closed: true, continues: ClusterId::parse(LOST), ..plain.clone() };
        let map = ShardMap::from_proto(&plan(&options)).unwrap().to_proto();
        assert_eq!((map.continues.as_str(), map.keyspaces[0].fence), (LOST, FIRST_FENCE));
        assert!(warnings(&map, &options).is_empty());

        let earlier = plan(&plain);
        assert_eq!((earlier.continues.as_str(), earlier.keyspaces[0].fence), ("", 0));
        assert_eq!(warnings(&earlier, &options).len(), 2, "a resumed plan has neither option");
    }
}
