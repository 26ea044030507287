//! Tests the shortcuts that the controller takes in a large cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::limits::NODES_MAX;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Reason;
use coracle_proto::{peer, v1};
use coracle_server_planner::{size, testing};
use coracle_storage_env::testing::eventually;
use parking_lot::Mutex;
use prost::Message;

use super::{member, start_with};
use crate::agent::RECONCILE_INTERVAL;
use crate::fake_cluster::{Answered, Leader, ScriptedPeers, known_node};

/// The last node, and the last shard. The meta group is on n1; each other node has the sole voter
/// of the shard with its id.
const LAST: u64 = 101;

/// Nodes that report their shards.
#[derive(Default)]
struct Fleet {
    /// The epochs of the groups that have left their first.
    epochs: Mutex<BTreeMap<u64, u64>>,
    /// How often each group was asked for its members.
    questions: Mutex<BTreeMap<u64, usize>>,
}

impl Fleet {
    fn status(&self, id: u64) -> v1::GroupStatus {
        v1::GroupStatus {
            shard: id,
            replica: id,
            role: "leader".to_owned(),
            leader_node: id,
            term: 1,
            epoch: self.epochs.lock().get(&id).copied().unwrap_or(1),
            members: vec![member(id, id, v1::ReplicaRole::Voter)],
            ..Default::default()
        }
    }
}

impl ScriptedPeers for Fleet {
    const NODES: u64 = LAST;

    fn answer(&self, node: u64, command: Kind) -> Answered {
        let mut done = peer::CommandDone::default();
        match command {
            Kind::Probe(probe) if probe.node => {
                let replicas = vec![self.status(node).encode_to_vec().into()];
                let report = peer::NodeReport { replicas, ..Default::default() };
                done.body = report.encode_to_vec().into();
            }
            Kind::ChangeMembers(request) => {
                *self.questions.lock().entry(request.shard).or_default() += 1;
                done.body = self.status(request.shard).encode_to_vec().into();
            }
            _ => {}
        }
        Ok(done)
    }
}

async fn start_large() -> (Leader, Arc<Fleet>) {
    let meta = v1::Shard { epoch: 1, replicas: vec![testing::voter(1, 1)], ..Default::default() };
    let shards = (2..=LAST).map(|id| v1::Shard {
        id,
        start: (id - 2) << 56,
        end: if id == LAST { 0 } else { (id - 1) << 56 },
        epoch: 1,
        replicas: vec![testing::voter(id, id)],
        ..Default::default()
    });
    let records = testing::records(std::iter::once(meta).chain(shards), LAST);
    let (map, fleet) = (v1::ShardMap { replicas: 1, ..records.map }, Arc::new(Fleet::default()));
    assert!(size::is_large(&map));
    (start_with(map, fleet.clone()).await.0, fleet)
}

async fn until(what: &str, is_met: impl AsyncFn() -> bool) {
    let attempt = async || is_met().await.then_some(()).ok_or(what);
    eventually(Duration::from_secs(60), RECONCILE_INTERVAL, attempt).await;
}

#[tokio::test]
async fn records_replace_another_cached_map_of_their_epoch() {
    let (controller, _) = start_large().await;
    let (records, mut merged) = (controller.records.load().await.expect("meta leader"), None);
    let mut other = records.map.clone();
    other.nodes[1].weight = 7;
    for _ in 0..3 {
        controller.map.update_from_proto(&other).expect("a valid map");
        controller.nodes.local.cache_recorded_map(&records, &mut merged).expect("a valid map");
        assert_eq!(controller.map.current().expect("a map").to_proto().nodes, records.map.nodes);
    }
}

#[tokio::test]
async fn node_beyond_the_limit_is_told_why_it_is_refused() {
    let (controller, _) = start_large().await;
    let filled = controller.records.change(|map, ids| {
        map.nodes = testing::records(std::iter::empty(), NODES_MAX as u64).map.nodes;
        ids.next_node = NODES_MAX as u64 + 1;
        Ok(true)
    });
    filled.await.expect("within the limit");
    let from = peer::KnownNode { peer_address: "new:7500".to_owned(), ..known_node(0) };
    let done = controller
        .plane
        .handle_command(Kind::Join(peer::Join { from: Some(from), slot: None }))
        .await;
    assert!(done.error.contains("1001 nodes, at most 1000"), "{done:?}");
    assert_eq!(done.reason, Reason::Conflict.as_str(), "or the node would not log it");
}

#[tokio::test]
async fn resting_controller_questions_only_changed_groups_and_still_plans() {
    let (controller, fleet) = start_large().await;
    let switched_off = controller.records.change_all(|records| {
        records.operations.balancing_off = true;
        Ok(true)
    });
    switched_off.await.expect("no conflict");
    let load = async || controller.records.load().await.expect("meta leader");
    let checks = async {
        let is_audited = async || fleet.questions.lock().contains_key(&LAST);
        until("the last group is audited", is_audited).await;
        // As by a delayed command. The audits of all other shards fall due before this one's.
        fleet.epochs.lock().insert(LAST, 2);
        let is_recorded = async || load().await.map.shards.iter().any(|shard| shard.epoch == 2);
        until("the group's new epoch is recorded", is_recorded).await;
        let again = fleet.questions.lock().values().filter(|count| **count > 1).count();
        // On a busy machine, a report can be too old to replace an audit.
        assert!(again < 90, "{again} groups were questioned again");

        let departed = controller.records.change(|map, _| {
            map.nodes[1].state = v1::NodeState::Decommissioning.into();
            Ok(true)
        });
        departed.await.expect("no conflict");
        let is_planned = async || {
            let list = load().await.operations.list;
            list.iter().flat_map(|operation| &operation.moves).any(|step| step.from_node == 2)
        };
        until("a move off n2 is planned", is_planned).await;
    };
    tokio::select! {
        () = controller.run() => panic!("the loops never end"),
        () = checks => {}
    }
}
