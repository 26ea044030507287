//! Tests two rings on in-process nodes: what callers see that do not know rings, what reaches the
//! audit log abroad, and how one ring outlives the other.

use std::collections::BTreeMap;
use std::path::Path;

use coracle_proto::rings;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::access_service_client::AccessServiceClient;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::cluster_service_client::ClusterServiceClient;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::recovery_service_client::RecoveryServiceClient;
use coracle_proto::v1::{self, RingAction};
use coracle_server::node::Node;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::read_file;
use tonic::transport::Channel;

use crate::node_pods::Pods;
use crate::node_recovery::{PHASES, ensure, eventually, text};
use crate::service_harness::{get, put};

const AUDIT_FILE: &str = "/audit.log";
const USERS: &str = "users-us";
/// The first pod in `iad`, which is a seed too.
const AMERICAN: usize = 3;

/// Pods 3 to 5 are in `iad`, and the others in `fra`.
struct Cluster {
    pods: Pods,
    nodes: BTreeMap<usize, Node>,
}

fn layout(region: &str) -> Option<v1::LayoutOptions> {
    Some(v1::LayoutOptions { regions: vec![region.to_owned()], ..Default::default() })
}

impl Cluster {
    /// Starts six nodes, of which those in `fra` hold the only ring.
    async fn start() -> Cluster {
        let mut cluster = Cluster { pods: Pods::new(AMERICAN + 1), nodes: BTreeMap::new() };
        cluster.pods.volumes.extend([5, 6].map(FaultyFs::new));
        for pod in 0..AMERICAN {
            cluster.start_pod(pod).await;
        }
        let have_met = || cluster.nodes[&0].status().peers.len() == 2;
        eventually(async || ensure(have_met(), "the nodes do not meet".to_owned())).await;
        let init =
            v1::InitRequest { shards: 2, nodes: 3, layout: layout("fra"), ..Default::default() };
        AdminServiceClient::new(cluster.channel(0).await).init(init).await.unwrap();
        for pod in AMERICAN..6 {
            cluster.start_pod(pod).await;
        }
        cluster.await_maps(|map| map.nodes().count() == 6).await;
        cluster
    }

    async fn start_pod(&mut self, pod: usize) {
        let region = if (AMERICAN..6).contains(&pod) { "iad" } else { "fra" };
        let zone = format!("zone-{pod}");
        let settings =
            [("node.region", region), ("node.zone", &zone), ("observability.audit", AUDIT_FILE)];
        self.nodes.insert(pod, self.pods.start_with(pod, &settings).await.unwrap());
    }

    async fn stop(&mut self, pods: impl IntoIterator<Item = usize>) {
        for pod in pods {
            self.pods.stop(pod, &self.nodes.remove(&pod).unwrap()).await;
        }
    }

    async fn channel(&self, pod: usize) -> Channel {
        Channel::from_shared(self.pods.url(pod)).unwrap().connect().await.unwrap()
    }

    fn id(&self, pod: usize) -> u64 {
        self.nodes[&pod].status().node.unwrap().id
    }

    async fn await_maps(&self, holds: impl Fn(&ShardMap) -> bool) {
        for (pod, node) in &self.nodes {
            let holds = || node.map().is_some_and(|map| holds(&map));
            eventually(async || ensure(holds(), format!("pod {pod} has {:?}", node.map()))).await;
        }
    }

    /// Creates or removes the ring `us`.
    async fn change_ring(&self, action: RingAction) {
        let creates = action == RingAction::Create;
        let request = v1::SetRingRequest {
            ring: "us".to_owned(),
            action: action.into(),
            layout: layout("iad").filter(|_| creates),
            shards: if creates { 2 } else { 0 },
            ..Default::default()
        };
        let mut admin = AdminServiceClient::new(self.channel(0).await);
        eventually(async || admin.set_ring(request.clone()).await.map_err(text)).await;
        self.await_maps(|map| map.has_rings() == creates && map.all_shards().all(|it| !it.forming))
            .await;
    }

    async fn with_american_users() -> Cluster {
        let cluster = Cluster::start().await;
        cluster.change_ring(RingAction::Create).await;
        let (name, ring) = (USERS.to_owned(), "us".to_owned());
        let request = v1::CreateKeyspaceRequest { name, ring, ..Default::default() };
        let mut client = ClusterServiceClient::new(cluster.channel(0).await);
        eventually(async || client.create_keyspace(request.clone()).await.map_err(text)).await;
        for volume in &cluster.pods.volumes[AMERICAN..6] {
            let stored = read_file(volume, Path::new("/data/MAP")).unwrap();
            assert!(String::from_utf8_lossy(&stored).contains(USERS), "a restart would forget it");
        }
        cluster.await_maps(|map| map.keyspace(USERS).is_some()).await;
        cluster
    }

    async fn write(&self, pod: usize, keyspace: &str, key: &str) {
        let request = v1::PutRequest { keyspace: keyspace.to_owned(), ..put(key, "v") };
        let mut kv = KvServiceClient::new(self.channel(pod).await);
        eventually(async || kv.put(request.clone()).await.map_err(text)).await;
    }

    /// Lets a ring's `shards` begin empty on a pod, once no node hears the lost ones.
    async fn recover(&self, ring: &str, lost: &[u64], (shards, pod): (&[u64], usize)) {
        let mut clients = Vec::new();
        for pod in self.nodes.keys() {
            clients.push(RecoveryServiceClient::new(self.channel(*pod).await));
        }
        let mut surveys = Vec::new();
        for client in &mut clients {
            let survey = eventually(async || {
                let request = v1::SurveyNodeRequest { lost: lost.to_vec() };
                let survey = client.survey_node(request).await.map_err(text)?.into_inner();
                let is_silent = survey.hears.iter().all(|node| !lost.contains(node));
                ensure(is_silent, "a lost node is heard".to_owned()).map(|()| survey)
            });
            surveys.push(survey.await);
        }
        let map = surveys.iter().filter_map(|it| it.map.clone()).max_by_key(|it| it.epoch).unwrap();
        let node = self.id(pod);
        let empty = |shard: &u64| v1::Survivor { shard: *shard, node, ..Default::default() };
        let plan = v1::RecoveryPlan {
            id: map.epoch,
            ring: rings::find(&map, ring).unwrap(),
            lost: lost.to_vec(),
            map: Some(map),
            time_ms: surveys.iter().map(|it| it.time_ms).max().unwrap(),
            survivors: shards.iter().map(empty).collect(),
            ..Default::default()
        };
        for phase in PHASES {
            let request =
                v1::AdvanceRecoveryRequest { plan: Some(plan.clone()), phase: phase.into() };
            eventually(async || {
                let mut waits: Vec<String> = Vec::new();
                for client in &mut clients {
                    let answer = client.advance_recovery(request.clone()).await;
                    let answer = answer.unwrap().into_inner();
                    waits.extend((!answer.done).then_some(answer.waits_for));
                }
                ensure(waits.is_empty(), format!("{phase:?} waits for {waits:?}"))
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_abroad_audits_a_call_without_its_key() {
    let mut cluster = Cluster::with_american_users().await;
    let keyspace = Some(v1::KeyspaceRef { name: USERS.to_owned(), id: 0 });
    let rule = v1::AuditRule { keyspace, reads: false, writes: true };
    let request = v1::ChangePolicyRequest { change: Some(Change::SetAudit(rule)) };
    let mut access = AccessServiceClient::new(cluster.channel(0).await);
    eventually(async || {
        let changed = access.change_policy(request.clone()).await.map_err(text)?.into_inner();
        ensure(changed.unreached_nodes.is_empty(), format!("{changed:?}"))
    })
    .await;
    for pod in [0, AMERICAN] {
        cluster.write(pod, USERS, "alice").await;
    }
    cluster.stop(0..6).await;
    for (pod, has_key) in [(0, false), (AMERICAN, true)] {
        let log = read_file(&cluster.pods.volumes[pod], Path::new(AUDIT_FILE)).unwrap();
        let log = str::from_utf8(&log).unwrap();
        assert!(log.contains(r#""event.action":"put""#), "{log}");
        assert_eq!(log.contains("alice"), has_key, "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_name_stays_taken_while_its_ring_is_out_of_reach() {
    let mut cluster = Cluster::with_american_users().await;
    cluster.stop(AMERICAN..6).await;
    let mut client = ClusterServiceClient::new(cluster.channel(0).await);
    let delete = v1::DeleteKeyspaceRequest { name: USERS.to_owned(), ..Default::default() };
    client.delete_keyspace(delete).await.unwrap();
    let create = |name: &str, ring: &str| v1::CreateKeyspaceRequest {
        name: name.to_owned(),
        ring: ring.to_owned(),
        ..Default::default()
    };
    let refused = client.create_keyspace(create(USERS, "us")).await.unwrap_err();
    assert!(refused.message().contains("ring us is out of reach"), "{refused}");
    client.create_keyspace(create("users-eu", "default")).await.unwrap();
    for pod in AMERICAN..6 {
        cluster.start_pod(pod).await;
    }
    eventually(async || client.create_keyspace(create(USERS, "us")).await.map_err(text)).await;
    cluster.stop(0..6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_outlives_the_meta_groups_region_and_both_are_recovered() {
    let mut cluster = Cluster::with_american_users().await;
    cluster.write(AMERICAN, USERS, "before").await;
    let lost = [0, 1, 2].map(|pod| cluster.id(pod));
    cluster.stop(0..6).await;
    for pod in AMERICAN..6 {
        cluster.start_pod(pod).await;
    }
    cluster.write(AMERICAN, USERS, "meanwhile").await;
    let problems = || cluster.nodes[&AMERICAN].status().problems;
    eventually(async || ensure(problems().is_empty(), format!("{:?}", problems()))).await;

    cluster.recover("us", &lost, (&[0], AMERICAN)).await;
    cluster.start_pod(6).await;
    cluster.await_maps(|map| map.nodes().count() == 7).await;
    let map = cluster.nodes[&6].map().unwrap();
    let down: Vec<u64> = map.default_ring().shards().iter().map(|it| it.id.0).collect();
    cluster.recover("default", &lost, (&down, 6)).await;
    cluster.write(6, "", "afterwards").await;

    let map = cluster.nodes[&6].map().unwrap().to_proto();
    assert_eq!(rings::losses(&map, rings::find(&map, "us").unwrap()), (0, 0));
    assert_ne!(rings::losses(&map, rings::DEFAULT), (0, 0));
    let mut kv = KvServiceClient::new(cluster.channel(AMERICAN).await);
    for key in ["before", "meanwhile"] {
        let request = v1::GetRequest { keyspace: USERS.to_owned(), ..get(key) };
        let read = eventually(async || kv.get(request.clone()).await.map_err(text)).await;
        assert!(read.into_inner().entry.is_some(), "{key}");
    }
    cluster.stop(AMERICAN..7).await;
}
