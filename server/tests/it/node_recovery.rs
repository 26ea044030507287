//! Tests recovering from a lost majority, by calling the nodes as `coracle recover` does.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{NodeId, NodeState, ShardMap};
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::recovery_service_client::RecoveryServiceClient;
use coracle_proto::v1::{self, RecoveryPhase};
use coracle_server::node::Node;
use coracle_storage_env::testing;

use crate::node_pods::Pods;
use crate::service_harness::{get, put};

pub(crate) const LONG: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
const SETTING: (&str, &str) = ("storage.log_bytes_target", "64MiB");
const KEYS: usize = 24;
pub(crate) const PHASES: [RecoveryPhase; 5] = [
    RecoveryPhase::Check,
    RecoveryPhase::ShutOut,
    RecoveryPhase::Form,
    RecoveryPhase::Record,
    RecoveryPhase::Finish,
];

/// A cluster, and its running nodes by pod.
struct Cluster {
    pods: Pods,
    nodes: BTreeMap<usize, Node>,
}

/// Polls until `attempt` succeeds, and fails with its last error.
pub(crate) async fn eventually<T>(attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    testing::eventually(LONG, POLL, attempt).await
}

pub(crate) fn ensure(holds: bool, why: String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why) }
}

impl Cluster {
    /// Starts a cluster, and writes keys that every replica has in its log.
    async fn with_keys(count: usize) -> Cluster {
        let mut cluster = Cluster { pods: Pods::new(1), nodes: BTreeMap::new() };
        for pod in 0..count {
            cluster.start(pod).await;
        }
        let peers = || cluster.nodes[&0].status().peers.len();
        eventually(async || ensure(peers() + 1 == count, "the nodes do not meet".to_owned())).await;
        let nodes = count as u32;
        let init = v1::InitRequest { shards: 4, replicas: 3, nodes, ..Default::default() };
        let mut admin = AdminServiceClient::connect(cluster.pods.url(0)).await.unwrap();
        admin.init(init).await.unwrap();
        cluster.await_voters(3).await;
        cluster.write_keys("old").await;
        eventually(async || {
            let mut ends: BTreeMap<u64, u64> = BTreeMap::new();
            let surveys = cluster.survey(&[]).await;
            let mut replicas = surveys.iter().flat_map(|survey| &survey.replicas);
            let agree =
                replicas.all(|it| *ends.entry(it.shard).or_insert(it.last_index) == it.last_index);
            ensure(agree, "the logs differ".to_owned())
        })
        .await;
        cluster
    }

    async fn start(&mut self, pod: usize) {
        self.nodes.insert(pod, self.pods.start(pod, SETTING).await.unwrap());
    }

    async fn stop(&mut self, pod: usize) {
        self.pods.stop(pod, &self.nodes.remove(&pod).unwrap()).await;
    }

    async fn stop_all(&self) {
        for (pod, node) in &self.nodes {
            self.pods.stop(*pod, node).await;
        }
    }

    fn first_pod(&self) -> usize {
        *self.nodes.keys().next().unwrap()
    }

    async fn await_voters(&self, voters: usize) {
        eventually(async || {
            let map = self.nodes[&self.first_pod()].map().ok_or("there is no map")?;
            let is_there = |node| map.node(node).is_some_and(|it| it.state != NodeState::Gone);
            let is_whole = map.all_shards().all(|shard| {
                !shard.forming && shard.voters().filter(|it| is_there(it.node)).count() == voters
            });
            ensure(is_whole, format!("not {voters} voters in {map:?}"))
        })
        .await;
    }

    async fn kv(&self) -> KvServiceClient<tonic::transport::Channel> {
        KvServiceClient::connect(self.pods.url(self.first_pod())).await.unwrap()
    }

    async fn write_keys(&self, value: &str) {
        let mut kv = self.kv().await;
        for key in 0..KEYS {
            let request = put(&format!("k{key}"), value);
            eventually(async || kv.put(request.clone()).await.map_err(|it| it.to_string())).await;
        }
    }

    async fn expect_keys(&self, value: &str) {
        let mut kv = self.kv().await;
        for key in 0..KEYS {
            let request = get(&format!("k{key}"));
            let read =
                eventually(async || kv.get(request.clone()).await.map_err(|it| it.to_string()));
            let found = read.await.into_inner().entry.map(|entry| entry.value);
            assert_eq!(found.as_deref(), Some(value.as_bytes()), "k{key}");
        }
    }

    /// Surveys the running nodes, in the order of their pods.
    async fn survey(&self, lost: &[u64]) -> Vec<v1::SurveyNodeResponse> {
        let mut surveys = Vec::new();
        for pod in self.nodes.keys() {
            let mut client = RecoveryServiceClient::connect(self.pods.url(*pod)).await.unwrap();
            let request = v1::SurveyNodeRequest { lost: lost.to_vec() };
            let survey =
                eventually(async || client.survey_node(request.clone()).await.map_err(text));
            surveys.push(survey.await.into_inner());
        }
        surveys
    }

    /// Stops the nodes `lost`, and plans their recovery once no node hears them.
    async fn lose(&mut self, lost: &[u64]) -> v1::RecoveryPlan {
        let pods: Vec<usize> = self.nodes.keys().copied().collect();
        for (pod, survey) in pods.into_iter().zip(self.survey(&[]).await) {
            if lost.contains(&survey.node) {
                self.stop(pod).await;
            }
        }
        eventually(async || {
            let surveys = self.survey(lost).await;
            let hears = surveys.iter().flat_map(|it| &it.hears).any(|node| lost.contains(node));
            ensure(!hears, "a lost node is heard".to_owned()).map(|()| plan(lost, &surveys))
        })
        .await
    }

    async fn advance(
        &self,
        pod: usize,
        plan: &v1::RecoveryPlan,
        phase: RecoveryPhase,
    ) -> Result<v1::AdvanceRecoveryResponse, Fault> {
        let mut client = RecoveryServiceClient::connect(self.pods.url(pod)).await.unwrap();
        let request = v1::AdvanceRecoveryRequest { plan: Some(plan.clone()), phase: phase.into() };
        let answer = client.advance_recovery(request).await;
        answer.map(tonic::Response::into_inner).map_err(|status| Fault::from_status(&status))
    }

    async fn run(&self, plan: &v1::RecoveryPlan, phases: &[RecoveryPhase]) {
        for phase in phases {
            eventually(async || {
                let mut waits: Vec<String> = Vec::new();
                for pod in self.nodes.keys() {
                    let answer = self.advance(*pod, plan, *phase).await.unwrap();
                    waits.extend((!answer.done).then_some(answer.waits_for));
                }
                ensure(waits.is_empty(), format!("{phase:?} waits for {waits:?}"))
            })
            .await;
        }
    }
}

pub(crate) fn text(status: tonic::Status) -> String {
    status.to_string()
}

fn plan(lost: &[u64], surveys: &[v1::SurveyNodeResponse]) -> v1::RecoveryPlan {
    let mut replicas: Vec<(u64, &v1::SurveyedReplica)> = Vec::new();
    for survey in surveys {
        replicas.extend(survey.replicas.iter().map(|replica| (survey.node, replica)));
    }
    replicas.sort_by_key(|(_, replica)| (replica.last_term, replica.last_index));
    let newest: BTreeMap<u64, _> = replicas.into_iter().map(|it| (it.1.shard, it)).collect();
    let survivors = newest.into_values().filter(|(_, replica)| !replica.keeps_majority);
    let survivors = survivors.map(|(node, it)| v1::Survivor {
        shard: it.shard,
        node,
        replica: it.replica,
        start: 0,
        end: 0,
    });
    v1::RecoveryPlan {
        id: 7,
        lost: lost.to_vec(),
        map: surveys.iter().filter_map(|it| it.map.clone()).max_by_key(|map| map.epoch),
        policy: surveys[0].policy.clone(),
        time_ms: surveys.iter().map(|it| it.time_ms).max().unwrap(),
        survivors: survivors.collect(),
        kept_upto: 0,
        generation: 0,
        ring: 0,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_of_three_nodes_recovers_across_restarts_and_gets_new_peers() {
    let mut cluster = Cluster::with_keys(3).await;
    let surveys = cluster.survey(&[]).await;
    let lost = [surveys[1].node, surveys[2].node];
    let early = plan(&lost, &cluster.survey(&lost).await[..1]);
    let refused = cluster.advance(0, &early, RecoveryPhase::ShutOut).await.unwrap_err();
    assert!(refused.message.contains("has contact with"), "{refused}");
    let read = cluster.kv().await.get(get("k0")).await.unwrap();
    let at_version = read.into_inner().entry.unwrap().version;

    // A plan that has formed empty groups is replaced by one that takes the stopped replicas.
    let mut plan = cluster.lose(&lost).await;
    assert_eq!(plan.survivors.len(), 5);
    let mut emptying = v1::RecoveryPlan { id: 6, ..plan.clone() };
    emptying.survivors.iter_mut().for_each(|survivor| survivor.replica = 0);
    cluster.run(&emptying, &PHASES[..3]).await;
    let refused = cluster.advance(0, &plan, RecoveryPhase::Check).await.unwrap_err();
    assert!(refused.message.contains("another recovery"), "{refused}");
    plan.generation = 1;
    // Two groups share the last shard's survivor, as after a split that it has only logged.
    let last = plan.survivors.pop().unwrap();
    let old = plan.map.as_ref().unwrap().shards.iter().find(|it| it.id == last.shard).unwrap();
    let cut = old.start + (1 << 61);
    let parts = [(old.start, cut), (cut, old.end)];
    plan.survivors.extend(parts.map(|(start, end)| v1::Survivor { start, end, ..last }));
    for phases in [2, 3] {
        cluster.run(&plan, &PHASES[..phases]).await;
        cluster.stop(0).await;
        cluster.start(0).await;
        assert_eq!(cluster.survey(&lost).await[0].unfinished.as_ref(), Some(&plan));
    }
    cluster.run(&plan, &PHASES).await;
    cluster.run(&plan, &PHASES).await;
    cluster.expect_keys("old").await;
    cluster.write_keys("new").await;

    let id = v1::RequestId { client: 9, sequence: 1, birth: plan.time_ms, lowest_unanswered: 0 };
    let retry = v1::PutRequest { request_id: Some(id), ..put("k0", "again") };
    let refused = Fault::from_status(&cluster.kv().await.put(retry).await.unwrap_err());
    assert_eq!(refused.reason, Reason::RetryWindowPassed, "{refused}");
    let read = Some(v1::ReadOptions { at_version, ..Default::default() });
    let earlier = v1::GetRequest { read, ..get("k0") };
    let refused = Fault::from_status(&cluster.kv().await.get(earlier).await.unwrap_err());
    assert_eq!(refused.reason, Reason::VersionGone, "{refused}");

    let map = cluster.nodes[&0].map().unwrap();
    assert!(lost.iter().all(|id| map.node(NodeId(*id)).unwrap().state == NodeState::Gone));
    assert_eq!(cluster.nodes[&0].host().unwrap().failed(), [""; 0]);
    for (pod, voters) in [(3, 2), (4, 3)] {
        cluster.start(pod).await;
        cluster.await_voters(voters).await;
    }
    // A command that was interrupted in the last phase now also calls the new nodes.
    cluster.run(&plan, &PHASES).await;
    cluster.expect_keys("new").await;
    let map = cluster.nodes[&4].map().unwrap();
    let shut_out = &map.losses().unwrap().nodes;
    assert!(lost.iter().all(|node| shut_out.contains(node)), "a new node knows {shut_out:?}");
    cluster.stop_all().await;
}

/// Loses two of five nodes that hold the majority of a shard, with the meta group's or without.
async fn lose_two_of_five(with_meta: bool) {
    let mut cluster = Cluster::with_keys(5).await;
    let map: ShardMap = (*cluster.nodes[&0].map().unwrap()).clone();
    let in_meta = |node: u64| map.meta().voters().any(|voter| voter.node.0 == node);
    let mut pairs = map.all_shards().flat_map(|shard| {
        let nodes: Vec<u64> = shard.voters().map(|voter| voter.node.0).collect();
        [[nodes[0], nodes[1]], [nodes[0], nodes[2]], [nodes[1], nodes[2]]]
    });
    let lost = pairs.find(|pair| pair.iter().all(|node| in_meta(*node)) == with_meta).unwrap();
    let plan = cluster.lose(&lost).await;
    assert_eq!(plan.survivors.iter().any(|survivor| survivor.shard == 0), with_meta);
    cluster.run(&plan, &PHASES).await;
    cluster.expect_keys("old").await;
    cluster.write_keys("new").await;
    cluster.await_voters(3).await;
    cluster.expect_keys("new").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_of_five_nodes_recover_the_meta_group_and_repair_all_shards() {
    lose_two_of_five(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_controller_records_the_recovery_of_data_shards() {
    lose_two_of_five(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_without_a_survivor_begin_empty_also_the_meta_group() {
    let mut cluster = Cluster::with_keys(3).await;
    let surveys = cluster.survey(&[]).await;
    let mut plan = cluster.lose(&[surveys[1].node, surveys[2].node]).await;
    plan.survivors.iter_mut().for_each(|survivor| survivor.replica = 0);
    cluster.run(&plan, &PHASES).await;
    let mut kv = cluster.kv().await;
    let read = eventually(async || kv.get(get("k0")).await.map_err(text)).await;
    assert_eq!(read.into_inner().entry, None);
    cluster.write_keys("new").await;
    cluster.expect_keys("new").await;
    cluster.stop_all().await;
}
