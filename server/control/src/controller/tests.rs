//! Runs a real controller against fake peers, to find work that a hung node blocks.

#![allow(clippy::disallowed_methods, reason = "the host runs on the real env")]

mod large_cluster;
mod map_deltas;
mod restores;
mod retirement;
mod terms;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use coracle_backup::{Keys, MemoryBuckets};
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::{peer, v1};
use coracle_raft::error::ChangeError;
use coracle_raft::host::Host;
use coracle_raft::testing::WallClock;
use coracle_server_base::clock::RealClock;
use coracle_server_base::metrics::{Build, Metrics};
use coracle_server_base::net::RealNet;
use coracle_server_base::shard_map::MapCache;
use coracle_server_planner::decide::reshape_records;
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::{replica_status, testing};
use coracle_server_security::access::{Access, AccessParts};
use coracle_storage::state::MapEngines;
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::faulty::FaultyFs;
use futures_util::future::join;
use parking_lot::Mutex;
use peer::MemberChange;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use v1::ReplicaRole;

use crate::access::Ask;
use crate::agent::RECONCILE_INTERVAL;
use crate::fake_cluster::{Answered, FirstNode, Leader, ScriptedPeers, start_host};
use crate::forming::Forming;
use crate::interfaces::{COMMAND_TIMEOUT, CommandError, PeerCommands};
use crate::node_backup::{Uploader, UploaderParts};
use crate::nodes::create_command;
use crate::parts::ControlParts;
use crate::plane::ControlPlane;
use crate::records::Records;
use crate::supervisor::run_loops;

/// Node that is reachable and answers probes, but hangs on all other commands.
const HUNG_NODE: u64 = 2;
/// Start of the arc of s2.
const HALF: u64 = 1 << 63;

/// Fake peers. All but one execute commands immediately.
struct FakePeers {
    /// Status of s2 according to its leader on n3.
    group: Mutex<v1::GroupStatus>,
    /// The split of s2, once it is done.
    split: Mutex<Option<peer::Reshape>>,
    /// Number of maps sent to the hung node.
    maps: AtomicUsize,
    /// Whether the controller has no contact with the hung node.
    cut_off: AtomicBool,
    /// Whether the hung node is the controller, and the link to it has long dropped all messages.
    silent: AtomicBool,
    /// Whether the hung node executes commands for now.
    responsive: AtomicBool,
    /// The keyspace id in each deletion that a peer has executed.
    deleted: Mutex<Vec<u32>>,
}

impl FakePeers {
    /// Returns a replica's status. n2 leads s1; n3 leads all other shards.
    fn replica(&self, probe: peer::Probe) -> v1::GroupStatus {
        let split = self.split.lock();
        let at = split.as_ref().filter(|_| probe.shard == 2).map(|split| split.at);
        v1::GroupStatus {
            shard: probe.shard,
            replica: probe.replica,
            role: "leader".to_owned(),
            leader_node: if probe.shard == 1 { HUNG_NODE } else { 3 },
            epoch: if at.is_some() { 2 } else { 1 },
            end: at.unwrap_or(0),
            ..Default::default()
        }
    }
}

fn member(replica: u64, node: u64, role: ReplicaRole) -> v1::MemberStatus {
    v1::MemberStatus { replica, node, role: role.into(), matched_index: 9, ..Default::default() }
}

impl ScriptedPeers for FakePeers {
    fn answer(&self, node: u64, command: Kind) -> Answered {
        let is_probe = matches!(command, Kind::Probe(_));
        if node == HUNG_NODE && self.cut_off.load(Ordering::SeqCst) {
            return Err(CommandError { why: "not connected".to_owned(), was_sent: false });
        }
        let hangs = !is_probe && !self.responsive.load(Ordering::SeqCst);
        if node == HUNG_NODE && hangs {
            self.maps.fetch_add(usize::from(matches!(command, Kind::Map(_))), Ordering::SeqCst);
            return Err(CommandError { why: "no answer".to_owned(), was_sent: true });
        }
        let mut done = peer::CommandDone::default();
        match command {
            Kind::ChangeMembers(request) => {
                let mut group = self.group.lock();
                if request.change() == MemberChange::AddLearner {
                    group.epoch += 1;
                    group.members.push(member(request.replica, request.node, ReplicaRole::Learner));
                }
                done.body = group.encode_to_vec().into();
            }
            Kind::Probe(probe) if probe.replica != 0 => {
                done.body = self.replica(probe).encode_to_vec().into();
            }
            Kind::Reshape(request) if request.step() == peer::ReshapeStep::Split => {
                *self.split.lock() = Some(request);
            }
            Kind::DeleteKeyspace(body) => {
                let request = v1::DeleteKeyspaceRequest::decode(body).expect("a request");
                if !request.validate_only {
                    self.deleted.lock().push(request.id);
                }
                let keyspace = v1::Keyspace { id: 7, name: request.name, ..Default::default() };
                done.body = keyspace.encode_to_vec().into();
            }
            Kind::CreateKeyspace(_) if self.silent.load(Ordering::SeqCst) => {
                (done.error, done.ask_node) = ("not the controller".to_owned(), HUNG_NODE);
            }
            _ => {}
        }
        Ok(done)
    }

    fn silence(&self, node: u64) -> Option<Duration> {
        let is_cut_off = node == HUNG_NODE && self.cut_off.load(Ordering::SeqCst);
        let is_silent = node == HUNG_NODE && self.silent.load(Ordering::SeqCst);
        (!is_cut_off).then_some(Duration::from_secs(if is_silent { 60 } else { 0 }))
    }
}

/// Places the meta group on n1, s1 on n2 and s2 on n3. Both shards have a read replica joining on
/// n4.
fn first_map() -> v1::ShardMap {
    let voter = |id: u64, node: u64| testing::voter(id, node);
    let joining = |id: u64| v1::Replica {
        id,
        node: 4,
        role: ReplicaRole::Learner.into(),
        joining: true,
        ..Default::default()
    };
    let shard = |id, start, end, replicas| v1::Shard {
        id,
        start,
        end,
        epoch: 1,
        replicas,
        ..Default::default()
    };
    let shards = vec![
        shard(0, 0, 0, vec![voter(1, 1)]),
        shard(1, 0, HALF, vec![voter(11, HUNG_NODE), joining(12)]),
        shard(2, HALF, 0, vec![voter(21, 3), joining(22)]),
    ];
    let read_replicas = vec![v1::ReadReplicas { learners: 1, ..Default::default() }];
    v1::ShardMap { replicas: 1, read_replicas, ..testing::records(shards.into_iter(), 4).map }
}

/// Starts the uploader of a node that may use no bucket.
fn start_uploader(host: Arc<Host>, exec: Arc<dyn Exec>, metrics: Arc<Metrics>) -> Arc<Uploader> {
    let uploader = Uploader::start(UploaderParts {
        host,
        engines: Arc::new(MapEngines::new(Arc::new(FaultyFs::new(2)))),
        exec,
        clock: Arc::new(RealClock),
        buckets: Arc::new(MemoryBuckets::default()),
        metrics,
        dir: PathBuf::from("/backups"),
        allow: Vec::new(),
        keys: Keys::default(),
        lacks_key: false,
        rate: 1 << 20,
        small_deltas: false,
        compare_rate: 1 << 20,
        forget_after: Duration::from_secs(3_600),
        disk_space: Arc::new(|| None),
        reserve_bytes: 0,
        seed: 1,
        node: 1,
        start_count: 1,
        stop: CancellationToken::new(),
    });
    uploader.expect("no earlier uploads")
}

fn fake_peers() -> Arc<FakePeers> {
    let members = vec![member(21, 3, ReplicaRole::Voter)];
    let group = v1::GroupStatus { shard: 2, epoch: 1, members, ..Default::default() };
    let (group, split) = (Mutex::new(group), Mutex::new(None));
    let (maps, cut_off) = (AtomicUsize::new(0), AtomicBool::new(false));
    let (responsive, deleted) = (AtomicBool::new(false), Mutex::default());
    let silent = AtomicBool::new(false);
    Arc::new(FakePeers { group, split, maps, cut_off, silent, responsive, deleted })
}

/// Starts a controller with this map and fake peers.
async fn start(map: v1::ShardMap) -> (Leader, Arc<FakePeers>) {
    let peers = fake_peers();
    (start_with(map, peers.clone()).await.0, peers)
}

/// Starts a controller with this map and transport. Also returns its node's access control.
async fn start_with(map: v1::ShardMap, commands: Arc<dyn PeerCommands>) -> (Leader, Arc<Access>) {
    let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 8));
    let host = start_host(exec.clone()).await;
    let access =
        Access::open(AccessParts::plain(Arc::new(FaultyFs::new(3)), exec.clone(), "/".into()));
    let metrics = Metrics::new(&Build::default());
    let plane = ControlPlane::new(ControlParts {
        uploader: start_uploader(host.clone(), exec.clone(), metrics.clone()),
        records: Arc::new(Records::new(host.clone(), Arc::new(WallClock), 7)),
        host,
        map: MapCache::new(),
        commands,
        identity_store: Arc::new(FirstNode),
        exec,
        hold_steps: Duration::ZERO,
        disk_space: Arc::new(|| None),
        disk_reserve: 0,
        access: access.clone(),
        net: Arc::new(RealNet),
        metrics,
    });
    (Leader::elect(plane, &map).await, access)
}

#[tokio::test]
async fn map_in_flight_is_not_resent() {
    let (controller, peers) = start(first_map()).await;
    let loops = join(controller.nodes.local.follow_map(), controller.distribute_map());
    timeout(Duration::from_millis(1_500), loops).await.expect_err("the loop never ends");
    assert_eq!(peers.maps.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn meta_voter_relays_no_map_without_a_quorum() {
    let mut map = first_map();
    let (controller, _) = start(map.clone()).await;
    controller.host.shutdown().await;
    map.epoch += 1;
    map.shards[0].replicas.extend([testing::voter(2, 3), testing::voter(3, 4)]);
    controller.map.update_from_proto(&map).expect("a valid map");
    assert_eq!(controller.nodes.local.map_to_relay().await, None);
}

#[tokio::test]
async fn hung_node_blocks_only_its_own_shards() {
    let (controller, _) = start(first_map()).await;
    let joining = async |shard: usize| {
        let records = controller.records.load().await.expect("meta leader");
        records.map.shards[shard].replicas.iter().any(|replica| replica.joining)
    };
    let settled = async {
        while joining(2).await {
            sleep(RECONCILE_INTERVAL).await
        }
    };
    // Each command to the hung node takes five seconds, and a replica needs several turns.
    let settled = timeout(Duration::from_secs(8), settled);
    tokio::select! {
        () = run_loops(&controller) => panic!("the loop never ends"),
        settled = settled => settled.expect("s2 does not wait for the hung node"),
    }
    assert!(joining(1).await, "s1 still waits");
}

#[tokio::test]
async fn hung_split_blocks_no_other() {
    let mut map = first_map();
    map.read_replicas.clear();
    map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(1));
    let (controller, _) = start(map).await;
    let begin = async |shard: u64, at: u64| {
        let spec = reshape_records::SplitSpec { shard, at, ..Default::default() };
        let started = controller
            .records
            .change_all(|records| reshape_records::begin_split(records, spec, 1).map(|_| true));
        started.await.expect("no conflict");
    };
    let shards = async || controller.records.load().await.expect("meta leader").map.shards.len();
    let split = async {
        begin(1, HALF / 2).await;
        sleep(Duration::from_secs(1)).await;
        begin(2, HALF + HALF / 2).await;
        // The command to n2 takes five seconds.
        let split = async {
            while shards().await < 4 {
                sleep(RECONCILE_INTERVAL).await
            }
        };
        timeout(Duration::from_secs(4), split).await
    };
    tokio::select! {
        () = controller.reconcile_reshapes() => panic!("the loop never ends"),
        split = split => split.expect("s2 does not wait for the hung node"),
    }
}

#[tokio::test]
async fn follower_forwards_the_commands_that_end_a_freeze() {
    use peer::ReshapeStep::{Absorb, End, Split, Thaw};
    let (controller, _) = start(first_map()).await;
    let reply = async |step: peer::ReshapeStep, leader: u64| {
        let request = peer::Reshape { shard: 2, step: step.into(), ..Default::default() };
        let error = ChangeError::NotLeader { leader: Some(NodeId(leader)) };
        let done = controller.nodes.local.forward_or_refuse(request, error).await;
        (done.error.is_empty(), done.ask_node)
    };
    for step in [Thaw, Absorb, End] {
        assert_eq!(reply(step, 3).await, (true, 0), "n3 executes {step:?}");
    }
    assert_eq!(reply(Split, 3).await, (false, 3), "the shard serves while a split waits");
    assert_eq!(reply(Thaw, 1).await, (false, 1), "a node does not forward to itself");
}

#[tokio::test]
async fn child_of_a_pending_split_is_not_lost() {
    let mut map = first_map();
    map.read_replicas.clear();
    for shard in &mut map.shards[1..] {
        shard.replicas = vec![testing::voter(10 * shard.id, 1)];
    }
    let (controller, _) = start(map.clone()).await;
    controller.map.update_from_proto(&map).expect("a valid map");
    let absent = || -> Vec<u64> {
        let statuses = controller.plane.replica_statuses(false).into_iter();
        statuses.filter(|it| it.role == replica_status::ABSENT).map(|it| it.shard).collect()
    };
    assert_eq!(absent(), [1, 2]);
    // The local replica of s1 has not applied the split that created s2.
    let whole = v1::Shard { end: 0, ..map.shards[1].clone() };
    let create = create_command(&whole, &whole.replicas[0], true);
    controller.nodes.local.create_replica(create).await.expect("a new replica");
    let described = async {
        let group = controller.host.group(ShardId(1)).expect("just created");
        while group.descriptor().is_none() {
            sleep(RECONCILE_INTERVAL).await
        }
    };
    timeout(Duration::from_secs(20), described).await.expect("a sole voter elects itself");
    assert_eq!(absent(), [0; 0]);
}

#[tokio::test]
async fn keyspace_name_is_reusable_once_all_nodes_see_the_deletion() {
    let (controller, _) = start(first_map()).await;
    let name = || "orders".to_owned();
    let create = async || {
        let request = v1::CreateKeyspaceRequest { name: name(), ..Default::default() };
        controller.plane.handle_command(Kind::CreateKeyspace(request.encode_to_vec().into())).await
    };
    assert_eq!(create().await.error, "", "the name was never used");
    let delete = v1::DeleteKeyspaceRequest { name: name(), ..Default::default() };
    let deleted =
        controller.plane.handle_command(Kind::DeleteKeyspace(delete.encode_to_vec().into())).await;
    assert_eq!(deleted.error, "");
    let refused = create().await;
    assert!(refused.error.starts_with("n2 ") && refused.reason.is_empty(), "{refused:?}");
}

#[tokio::test]
async fn keyspace_name_is_not_reused_while_others_reach_a_stale_node() {
    let (controller, peers) = start(first_map()).await;
    peers.cut_off.store(true, Ordering::SeqCst);
    let name = || "orders".to_owned();
    let create = async || {
        let request = v1::CreateKeyspaceRequest { name: name(), ..Default::default() };
        controller.plane.handle_command(Kind::CreateKeyspace(request.encode_to_vec().into())).await
    };
    let report_from_n3 = |silent_ms: u64| {
        let heard = vec![peer::NodeHeard { node: HUNG_NODE, silent_ms }];
        let report = peer::NodeReport { heard, ..Default::default() };
        let mut observed = ObservedState::default();
        observed.apply_report(3, &report, Instant::now());
        *controller.observed.lock() = observed;
    };
    assert_eq!(create().await.error, "", "the name was never used");
    let delete = v1::DeleteKeyspaceRequest { name: name(), ..Default::default() };
    let deleted =
        controller.plane.handle_command(Kind::DeleteKeyspace(delete.encode_to_vec().into())).await;
    assert_eq!(deleted.error, "");
    assert!(create().await.error.starts_with("n2 "), "no node has reported yet");
    report_from_n3(0);
    assert!(create().await.error.starts_with("n2 "), "n3 reaches n2");
    report_from_n3(6_000);
    assert_eq!(create().await.error, "", "no node reaches n2");
}

#[tokio::test]
async fn stale_node_blocks_only_the_names_that_it_may_know() {
    let (controller, peers) = start(first_map()).await;
    let create = async |name: &str| {
        let request = v1::CreateKeyspaceRequest { name: name.to_owned(), ..Default::default() };
        controller
            .plane
            .handle_command(Kind::CreateKeyspace(request.encode_to_vec().into()))
            .await
            .error
    };
    let delete = async |name: &str| {
        let request = v1::DeleteKeyspaceRequest { name: name.to_owned(), ..Default::default() };
        controller
            .plane
            .handle_command(Kind::DeleteKeyspace(request.encode_to_vec().into()))
            .await
            .error
    };
    peers.responsive.store(true, Ordering::SeqCst);
    assert_eq!(create("orders").await, "");
    assert_eq!(create("logs").await, "");
    assert_eq!(delete("logs").await, "");
    peers.cut_off.store(true, Ordering::SeqCst);
    assert_eq!(delete("orders").await, "");
    assert!(create("orders").await.starts_with("n2 "), "n2 has missed this deletion");
    assert_eq!(create("logs").await, "", "n2 has acknowledged this deletion");
    assert_eq!(create("users").await, "", "the name was never used");
    assert_eq!(delete("users").await, "");
    assert!(create("users").await.starts_with("n2 "), "n2 may have received the creation");
}

#[tokio::test]
async fn isolated_node_refuses_a_change_before_its_deadline() {
    let mut map = first_map();
    let (controller, peers) = start(map.clone()).await;
    // The meta group has moved to a node that this one cannot reach.
    controller.host.shutdown().await;
    map.epoch += 1;
    map.shards[0].replicas = vec![testing::voter(2, HUNG_NODE)];
    controller.map.update_from_proto(&map).expect("a valid map");
    peers.cut_off.store(true, Ordering::SeqCst);
    let request = v1::CreateKeyspaceRequest { name: "orders".to_owned(), ..Default::default() };
    let create =
        controller.plane.create_keyspace(request, Instant::now() + Duration::from_secs(60));
    let refused = timeout(Duration::from_secs(20), create).await.expect("an early refusal");
    assert_eq!(refused.expect_err("no controller").reason, Reason::NoQuorum);
}

#[tokio::test]
async fn node_that_is_cut_off_from_the_controller_alone_refuses_a_change_as_not_applied() {
    let mut map = first_map();
    let (controller, peers) = start(map.clone()).await;
    controller.host.shutdown().await;
    map.epoch += 1;
    map.shards[0].replicas = vec![testing::voter(2, HUNG_NODE), testing::voter(3, 3)];
    controller.map.update_from_proto(&map).expect("a valid map");
    peers.silent.store(true, Ordering::SeqCst);
    let request = v1::CreateKeyspaceRequest { name: "orders".to_owned(), ..Default::default() };
    let create =
        controller.plane.create_keyspace(request, Instant::now() + Duration::from_secs(60));
    let refused = timeout(Duration::from_secs(20), create).await.expect("an early refusal");
    assert_eq!(refused.expect_err("no controller").reason, Reason::NoQuorum);
}

#[tokio::test]
async fn deletion_by_name_is_bound_to_one_keyspace() {
    let mut map = first_map();
    let (controller, peers) = start(map.clone()).await;
    // The meta group has moved to n3.
    controller.host.shutdown().await;
    map.epoch += 1;
    map.shards[0].replicas = vec![testing::voter(2, 3)];
    controller.map.update_from_proto(&map).expect("a valid map");
    let request = v1::DeleteKeyspaceRequest { name: "orders".to_owned(), ..Default::default() };
    let deleted = controller.plane.delete_keyspace(request, Instant::now() + COMMAND_TIMEOUT).await;
    assert_eq!(deleted.expect("n3 answers").id, 7);
    assert_eq!(*peers.deleted.lock(), [7], "a repeat must not match a new keyspace");
}

#[tokio::test]
async fn stalled_node_costs_init_one_timeout_per_round() {
    let mut map = first_map();
    let (controller, _) = start(map.clone()).await;
    for shard in &mut map.shards[1..] {
        shard.forming = true;
        shard.replicas = (2..=4).map(|node| testing::voter(10 * shard.id + node, node)).collect();
    }
    let mut forming = Forming::new(&controller.nodes);
    let round = timeout(COMMAND_TIMEOUT * 9 / 5, controller.form_shards(&map, &mut forming));
    round.await.expect("the stalled node is asked once");
    assert_eq!(forming.created, BTreeSet::from([13, 14, 23, 24]));
}

#[tokio::test]
async fn a_later_ring_waits_for_all_its_first_replicas_from_its_own_start() {
    let (controller, _) = start(first_map()).await;
    let (mut forming, stall_max) = (Forming::new(&controller.nodes), Duration::from_millis(200));
    let (mut records, us) = testing::two_rings();
    records.map.shards[1].forming = true;
    assert!(forming.late_rings(&records.map, stall_max).is_empty());
    tokio::time::sleep(stall_max).await;
    records.map.shards[us as usize].forming = true;
    assert_eq!(forming.late_rings(&records.map, stall_max), BTreeSet::from([0]));
}

#[tokio::test]
async fn a_node_that_has_left_gets_the_policy_while_it_runs() {
    let mut map = first_map();
    map.nodes[1].state = v1::NodeState::Gone.into();
    map.nodes[3].state = v1::NodeState::Decommissioned.into();
    let (controller, peers) = start(map.clone()).await;
    controller.map.update_from_proto(&map).expect("a valid map");
    peers.cut_off.store(true, Ordering::SeqCst);
    let nodes = controller.access.access_round(&v1::Policy::default(), &Ask::Callers).await;
    assert_eq!(nodes.iter().map(|node| node.usage.node).collect::<Vec<_>>(), [1, 3, 4]);
    assert_eq!(nodes[2].usage.error, "", "n4 has answered");
}

#[tokio::test]
async fn a_rolled_back_policy_overtakes_the_revision_of_a_node() {
    let peers = fake_peers();
    let (controller, access) = start_with(first_map(), peers.clone()).await;
    controller.map.update_from_proto(&first_map()).expect("a valid map");
    peers.responsive.store(true, Ordering::SeqCst);
    access.install(Some(v1::Policy { revision: 7, ..Default::default() }), 1);
    let overtaken = async {
        while access.policy().revision != 8 {
            sleep(RECONCILE_INTERVAL).await
        }
    };
    tokio::select! {
        () = controller.access.run() => panic!("the loop never ends"),
        done = timeout(Duration::from_secs(20), overtaken) => done.expect("a newer revision"),
    }
}

#[tokio::test]
async fn a_node_without_a_controller_has_an_equal_share() {
    let (controller, access) = start_with(first_map(), fake_peers()).await;
    controller.host.shutdown().await;
    controller.map.update_from_proto(&first_map()).expect("a valid map");
    let limits = vec![v1::Limit { operations_per_second: 1_000, ..Default::default() }];
    access.install(Some(v1::Policy { limits, ..Default::default() }), 1);
    tokio::time::pause();
    let rounds =
        timeout(Duration::from_secs(1), controller.plane.run_agent(CancellationToken::new()));
    rounds.await.expect_err("the loop never ends");
    let account = access.limits().account(|_| true);
    account.charge(1, 700, 0, false).expect("no debt yet");
    account.charge(1, 1, 0, false).expect_err("one of four nodes has a burst of 200");
}
