//! Tests which role may call which method. A method of the descriptors without a case fails the
//! test, so a new one cannot stay unchecked.

use std::collections::BTreeSet;

use coracle_proto::FILE_DESCRIPTOR_SET;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::queue::Receipt;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::queue_request::Kind;
use prost::Message;

use super::cluster::{Cluster, Login, NODE};
use super::wire::{self, Wire, is_from_transport};

/// The clients, each with its one grant.
const GRANTS: [(&str, &str); 13] = [
    ("reader", "read shop"),
    ("scanner", "scan shop"),
    ("writer", "write shop"),
    ("owner", "admin shop"),
    // This client may call nothing that concerns `shop` or the cluster.
    ("neighbour", "admin default"),
    ("producer", "write queues --prefix jobs/"),
    ("waiter", "scan queues --prefix jobs/"),
    ("finisher", "read,write queues --prefix jobs/"),
    ("worker", "scan,write queues --prefix jobs/"),
    // The name of this client's queue is a prefix of the other's.
    ("other-worker", "scan,write queues --prefix job/"),
    ("monitor", "monitor *"),
    ("operator", "operate *"),
    ("root", "admin *"),
];

/// The clients that may make a request.
type Allowed = &'static [&'static str];

const READ: Allowed = &["reader", "scanner", "owner", "root"];
const SCAN: Allowed = &["scanner", "owner", "root"];
const WRITE: Allowed = &["writer", "owner", "root"];
const OWN: Allowed = &["owner", "root"];
const MONITOR: Allowed = &["monitor", "operator", "root"];
const MONITOR_OR_OWN: Allowed = &["monitor", "operator", "owner", "root"];
const OPERATE: Allowed = &["operator", "root"];
const ADMIN: Allowed = &["root"];
const PUSH: Allowed = &["producer", "finisher", "worker", "root"];
const TAKE: Allowed = &["worker", "root"];
const SETTLE: Allowed = &["finisher", "worker", "root"];
const WAIT: Allowed = &["waiter", "worker", "root"];

/// The methods that need a valid credential, but no grant.
const WITHOUT_GRANT: [&str; 4] = [
    "ClusterService/WatchMap",
    "ClusterService/GetMap",
    "ClusterService/ListKeyspaces",
    "FeedService/Snapshot",
];

const PIPELINE: &str = "KvService/Pipeline";

/// A shard, node or operation that does not exist, so that an allowed request moves nothing.
const UNKNOWN: u64 = 999;

/// The fence of the restore that [`begin_restore`] begins.
const FENCE: u64 = 7;

struct Case {
    method: String,
    request: Vec<u8>,
    allowed: Allowed,
}

fn case(method: &str, request: &impl Message, allowed: Allowed) -> Case {
    Case { method: method.to_owned(), request: request.encode_to_vec(), allowed }
}

impl Case {
    /// Sends the request once. For a pipeline, returns the result of its operation.
    async fn send(&self, wire: &Wire) -> Result<(), Fault> {
        if self.method != PIPELINE {
            return wire.begin::<()>(&self.method, self.request.clone()).await.map(drop);
        }
        let (mut first, _): (v1::PipelineResponses, _) =
            wire.begin(PIPELINE, self.request.clone()).await?;
        wire::result_of(first.responses.remove(0)).map(drop)
    }

    async fn expect_refusal(&self, wire: &Wire, caller: &str, reason: Reason) {
        let result = self.send(wire).await;
        let is_refused = result.as_ref().is_err_and(|fault| {
            is_refusal(fault) && (fault.reason, fault.outcome) == (reason, Outcome::NotApplied)
        });
        assert!(is_refused, "{caller} calls {self}: {result:?}");
    }

    /// Asserts that the request passes access control. It may still be invalid.
    async fn expect_access(&self, wire: &Wire, caller: &str) {
        if let Err(fault) = self.send(wire).await {
            let has_passed = !is_refusal(&fault) && !is_from_transport(&fault);
            assert!(has_passed, "{caller} calls {self}: {fault:?}");
        }
    }
}

impl std::fmt::Display for Case {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} with {}", self.method, self.request.escape_ascii())
    }
}

fn is_refusal(fault: &Fault) -> bool {
    fault.reason == Reason::Unauthenticated
        || (fault.reason == Reason::NotAllowed && fault.message.contains("coracle access grant"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_needs_its_role() {
    let names: Vec<&str> = GRANTS.iter().map(|(name, _)| *name).chain(["nobody"]).collect();
    let cluster = Cluster::start(1, &names).await;
    let node = cluster.wire(0, NODE);
    node.put("order/1", "open").await.unwrap();
    cluster.admin("queue create jobs").await;
    node.call::<()>("QueueService/Push", &wire::push("jobs", "task")).await.unwrap();
    let mut cases = data_cases();
    cases.extend(queue_cases());
    cases.extend(admin_cases(cluster.ports[0].peer.to_string()));
    cases.push(case("ImportService/Import", &(), ADMIN));
    cases.push(case("ImportService/Load", &(), ADMIN));
    cases.extend(diagnosis_cases());
    cases.extend(recovery_cases());
    cases.extend(standby_cases());
    cases.extend(access_cases());
    cases.extend(backup_cases(begin_restore(&node).await));
    cases.extend(keyspace_cases());
    let listed = cases.iter().map(|case| case.method.as_str()).chain(WITHOUT_GRANT);
    assert_eq!(listed.map(str::to_owned).collect::<BTreeSet<_>>(), methods(), "add a case");

    for (name, grant) in GRANTS {
        cluster.admin(&format!("access grant {grant} --to cert:{name}")).await;
    }
    let before = state(&node).await;
    let without_grant = WITHOUT_GRANT.map(|method| case(method, &(), &[]));

    let unknown = format!("coracle_{}_{}", "0".repeat(12), "0".repeat(64));
    for login in [Login::PlainText, Login::Anonymous, Login::Token(&unknown)] {
        let wire = cluster.wire(0, login);
        wire.call::<()>("/grpc.health.v1.Health/Check", &()).await.unwrap();
        for case in cases.iter().chain(&without_grant) {
            case.expect_refusal(&wire, &format!("{login:?}"), Reason::Unauthenticated).await;
        }
    }

    let connect = |name| (name, cluster.wire(0, Login::Certificate(name)));
    let clients: Vec<_> = names.into_iter().map(connect).collect();
    for (name, wire) in &clients {
        for method in WITHOUT_GRANT {
            wire.call::<()>(method, &()).await.unwrap();
        }
        wire.pipeline().await.expect("a pipeline refuses only operations");
        for case in cases.iter().filter(|case| !case.allowed.contains(name)) {
            case.expect_refusal(wire, name, Reason::NotAllowed).await;
        }
    }
    assert_eq!(state(&node).await, before, "refused requests change nothing");

    for case in &cases {
        for (name, wire) in clients.iter().filter(|(name, _)| case.allowed.contains(name)) {
            case.expect_access(wire, name).await;
        }
    }
    cluster.stop().await;
}

/// Lists every method of the public services as `Service/Method`.
fn methods() -> BTreeSet<String> {
    let set = prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
    let mut methods = BTreeSet::new();
    for service in set.file.iter().flat_map(|file| &file.service) {
        methods.extend(service.method.iter().map(|it| format!("{}/{}", service.name(), it.name())));
    }
    methods
}

/// Describes everything that the cases would change.
async fn state(node: &Wire) -> String {
    let entries = node.scan(&wire::scan("")).await.unwrap();
    let tasks = v1::ScanRequest { keyspace: QUEUES.into(), ..Default::default() };
    let tasks = node.scan(&tasks).await.unwrap();
    let map: v1::GetMapResponse = node.call("ClusterService/GetMap", &()).await.unwrap();
    let v1::ShardMap { keyspaces, nodes, read_replicas, .. } = map.map.unwrap();
    let weights: Vec<_> = nodes.iter().map(|node| node.weight).collect();
    let policy: v1::GetPolicyResponse = node.call("AccessService/GetPolicy", &()).await.unwrap();
    let erasures: v1::ListErasuresResponse =
        node.call("AccessService/ListErasures", &()).await.unwrap();
    let list: v1::ListOperationsResponse =
        node.call("AdminService/ListOperations", &()).await.unwrap();
    let jobs: Vec<_> = list.jobs.iter().map(|job| (job.id, job.bytes_done)).collect();
    let (operations, threshold) = (list.operations, list.balancing.map(|it| it.threshold));
    let cluster = (keyspaces, weights, read_replicas, operations, threshold);
    format!("{:?}", (entries, tasks, cluster, policy, erasures, jobs))
}

fn data_cases() -> Vec<Case> {
    let part = v1::Operation {
        key: "order/2".into(),
        condition: None,
        kind: Some(v1::operation::Kind::Put(Default::default())),
    };
    let kind = Some(v1::commit_item::Kind::Operation(part.clone()));
    let items = vec![v1::CommitItem { keyspace: "shop".into(), kind }];
    let commit = v1::CommitRequest { items, ..Default::default() };
    let write =
        v1::WriteRequest { keyspace: "shop".into(), operations: vec![part], ..Default::default() };
    let (get, batch_get) = (wire::get("order/1"), wire::batch_get(&["order/1"]));
    let (put, delete) = (wire::put("order/1", "paid"), wire::delete("order/1"));
    let (scan, range) = (wire::scan("order/"), wire::delete_range("order/"));
    let mut cases = vec![
        case("KvService/Get", &get, READ),
        case("KvService/BatchGet", &batch_get, READ),
        case("KvService/Scan", &scan, SCAN),
        case("KvService/Put", &put, WRITE),
        case("KvService/Delete", &delete, WRITE),
        case("KvService/Write", &write, WRITE),
        case("KvService/Commit", &commit, WRITE),
        case("KvService/DeleteRange", &range, WRITE),
        case("FeedService/Watch", &wire::watch("order/"), SCAN),
    ];
    let with_page =
        v1::FixVersionRequest { page: Some(Box::new(scan.clone())), ..Default::default() };
    for operation in [
        Operation::Get(get),
        Operation::BatchGet(batch_get),
        Operation::Scan(scan),
        Operation::Put(put),
        Operation::Delete(delete),
        Operation::Write(write),
        Operation::Commit(commit),
        Operation::DeleteRange(range),
        Operation::FixVersion(Default::default()),
        Operation::FixVersion(with_page),
        Operation::PinVersion(Default::default()),
        Operation::ImportArc(Default::default()),
        Operation::Step(Default::default()),
    ] {
        // A new operation makes this match incomplete.
        let allowed = match operation {
            Operation::Get(_) | Operation::BatchGet(_) => READ,
            Operation::Scan(_) => SCAN,
            Operation::Put(_) | Operation::Delete(_) => WRITE,
            Operation::Write(_) | Operation::Commit(_) | Operation::DeleteRange(_) => WRITE,
            Operation::FixVersion(_) | Operation::PinVersion(_) => ADMIN,
            Operation::ImportArc(_) | Operation::Step(_) => ADMIN,
            Operation::Queue(_) => unreachable!("`queue_cases` has them"),
        };
        cases.push(case(PIPELINE, &wire::pipelined(&[operation]), allowed));
    }
    cases
}

fn queue_cases() -> Vec<Case> {
    let queue = || "jobs".to_owned();
    let receipt = || Receipt { id: 1, due_ms: 1, version: 1, backoff_ms: None }.encode();
    let take = wire::take("jobs");
    let extend = v1::ExtendRequest { queue: queue(), receipt: receipt(), ..Default::default() };
    let finish = v1::FinishRequest {
        queue: queue(),
        receipt: receipt(),
        request_id: None,
        keyspace: String::new(),
    };
    let fail = v1::FailRequest { queue: queue(), receipt: receipt(), ..Default::default() };
    let wait = v1::WaitRequest { queue: queue(), ..Default::default() };
    let cases = vec![
        case("Push", &wire::push("jobs", "task"), PUSH),
        case("Take", &take, TAKE),
        case("Take", &v1::TakeRequest { wait_ms: 1, ..take.clone() }, TAKE),
        case("Extend", &extend, SETTLE),
        case("Finish", &finish, SETTLE),
        case("Fail", &fail, SETTLE),
        case("Wait", &wait, WAIT),
        case("Push", &wire::push("job", "task"), &["other-worker", "root"]),
        case("Take", &wire::take("job"), &["other-worker", "root"]),
    ];
    let mut cases = in_service("QueueService", cases);
    for (kind, allowed) in [
        (Kind::Take(take), TAKE),
        (Kind::Extend(extend), SETTLE),
        (Kind::Finish(finish), SETTLE),
        (Kind::Fail(fail), SETTLE),
    ] {
        let operation = Operation::Queue(v1::QueueRequest { route: None, kind: Some(kind) });
        cases.push(case(PIPELINE, &wire::pipelined(&[operation]), allowed));
    }
    cases
}

/// `peer_address` is the node's own, so that adding it dials nothing.
fn admin_cases(peer_address: String) -> Vec<Case> {
    let transfer = v1::TransferLeaderRequest { shard: UNKNOWN, to_node: UNKNOWN };
    let replica = v1::MoveReplicaRequest { shard: UNKNOWN, from_node: 1, to_node: UNKNOWN };
    let state = v1::SetNodeStateRequest { node: UNKNOWN, state: v1::NodeState::Active.into() };
    let weight = v1::SetNodeWeightRequest { weight: Some(v1::NodeWeight { node: 1, weight: 50 }) };
    let control = v1::ControlOperationRequest { id: UNKNOWN, ..Default::default() };
    let balancing = v1::SetBalancingRequest { threshold: Some(37), ..Default::default() };
    let mut cases = vec![
        case("Init", &(), ADMIN),
        case("NodeStatus", &(), MONITOR),
        case("PlanRebalance", &(), MONITOR),
        case("ListOperations", &(), MONITOR),
        case("SetBalancing", &(), MONITOR),
        case("SetBalancing", &balancing, OPERATE),
        case("TransferLeader", &transfer, OPERATE),
        case("CompactShard", &v1::CompactShardRequest { shard: UNKNOWN }, OPERATE),
        case("CompareReplicas", &(), OPERATE),
        case("StartRebalance", &(), OPERATE),
        case("MoveReplica", &replica, OPERATE),
        case("SetNodeState", &state, OPERATE),
        case("AddNode", &v1::AddNodeRequest { peer_address }, OPERATE),
        case("SetNodeWeight", &weight, OPERATE),
        case("ControlOperation", &control, OPERATE),
        case("GetUpgrade", &(), MONITOR),
        case("GetScale", &(), MONITOR),
        case("FinalizeUpgrade", &(), OPERATE),
        case("InjectFault", &(), OPERATE),
    ];
    for (validate_only, allowed) in [(true, MONITOR), (false, OPERATE)] {
        let read = v1::SetReadReplicasRequest { zone: "zone0".into(), learners: 0, validate_only };
        let split = v1::SplitShardRequest { shard: UNKNOWN, validate_only, ..Default::default() };
        let merge = v1::MergeShardsRequest { left: UNKNOWN, right: UNKNOWN + 1, validate_only };
        cases.push(case("SetReadReplicas", &read, allowed));
        let ring = v1::SetRingRequest { validate_only, ..Default::default() };
        cases.push(case("SetRing", &ring, allowed));
        let scale = v1::SetScaleRequest { validate_only, max: 1, ..Default::default() };
        cases.push(case("SetScale", &scale, allowed));
        cases.push(case("SetVoters", &v1::SetVotersRequest { voters: 0, validate_only }, allowed));
        cases.push(case("SplitShard", &split, allowed));
        cases.push(case("MergeShards", &merge, allowed));
        let rebuild =
            v1::RebuildReplicaRequest { shard: UNKNOWN, validate_only, ..Default::default() };
        cases.push(case("RebuildReplica", &rebuild, allowed));
    }
    in_service("AdminService", cases)
}

/// The log level is invalid, so that an allowed request changes nothing.
fn diagnosis_cases() -> Vec<Case> {
    let cases = vec![
        case("Diagnose", &(), MONITOR),
        case("NodeActivity", &(), MONITOR),
        case("NodeHistory", &(), MONITOR),
        case("SetLogLevel", &(), OPERATE),
        case("NodeSupport", &(), OPERATE),
    ];
    in_service("DiagnosisService", cases)
}

/// There is no plan, so that an allowed request changes nothing.
fn recovery_cases() -> Vec<Case> {
    let cases = vec![case("SurveyNode", &(), ADMIN), case("AdvanceRecovery", &(), ADMIN)];
    in_service("RecoveryService", cases)
}

/// There is no step, so that an allowed request changes nothing.
fn standby_cases() -> Vec<Case> {
    let cases = vec![case("GetStandby", &(), MONITOR), case("ChangeStandby", &(), ADMIN)];
    in_service("StandbyService", cases)
}

fn access_cases() -> Vec<Case> {
    let keyspace = |name: &str| Some(v1::KeyspaceRef { name: name.to_owned(), id: 0 });
    let grants = |name: &str| {
        let (principal, role) = ("cert:other".to_owned(), v1::Role::Read.into());
        let grant = v1::Grant { principal, role, keyspace: keyspace(name), ..Default::default() };
        v1::Grants { grants: vec![grant] }
    };
    let limit = |name: &str, on: &str| v1::Limit {
        name: name.to_owned(),
        keyspace: keyspace(on),
        operations_per_second: 1_000_000,
        ..Default::default()
    };
    let token = v1::Token {
        name: "ci".into(),
        id: "1".into(),
        hash: vec![1; 32].into(),
        ..Default::default()
    };
    // A keyspace's administrator may repeat a safeguard that is in force, which these never are.
    let key = v1::RevokedKey { key_hash: vec![1; 31].into(), names: "other".into() };
    let audit = v1::AuditRule { keyspace: keyspace("shop"), reads: false, writes: false };
    let changes = [
        (Change::Grant(grants("shop")), OWN),
        (Change::Revoke(grants("shop")), OWN),
        (Change::Grant(grants("*")), ADMIN),
        (Change::Revoke(grants("*")), ADMIN),
        (Change::SetLimit(limit("shop", "shop")), OWN),
        (Change::SetLimit(limit("all", "*")), ADMIN),
        (Change::RemoveLimit("all".into()), ADMIN),
        (Change::Mode(v1::AccessMode::Enforced.into()), ADMIN),
        (Change::AddToken(token), ADMIN),
        (Change::RemoveToken("ci".into()), ADMIN),
        (Change::SetIssuer(v1::Issuer::default()), ADMIN),
        (Change::RemoveIssuer("k8s".into()), ADMIN),
        (Change::RevokeKey(key), ADMIN),
        (Change::SetAudit(audit), ADMIN),
    ];
    let erasure = v1::RecordErasureRequest {
        keyspace: "shop".into(),
        prefix: "user/".into(),
        ..Default::default()
    };
    let mut cases = vec![
        case("GetPolicy", &(), MONITOR),
        case("Explain", &(), MONITOR),
        case("GetUsage", &(), MONITOR),
        case("ListErasures", &(), MONITOR),
        case("RecordErasure", &erasure, OWN),
    ];
    cases.extend(changes.map(|(change, allowed)| {
        case("ChangePolicy", &v1::ChangePolicyRequest { change: Some(change) }, allowed)
    }));
    in_service("AccessService", cases)
}

/// Begins a restore that leaves `shop` open, and returns its id.
async fn begin_restore(node: &Wire) -> u64 {
    let map: v1::GetMapResponse = node.call("ClusterService/GetMap", &()).await.unwrap();
    let mut keyspaces = map.map.unwrap().keyspaces;
    keyspaces.retain(|keyspace| keyspace.name == "shop");
    let request = v1::BeginRestoreRequest {
        fingerprint: "first".into(),
        keyspaces,
        in_place: true,
        fence: FENCE,
        ..Default::default()
    };
    let begun: v1::BeginRestoreResponse =
        node.call("BackupService/BeginRestore", &request).await.unwrap();
    begun.job.unwrap().id
}

/// `restore` is the id of an unfinished restore into `shop`.
fn backup_cases(restore: u64) -> Vec<Case> {
    let mut cases = vec![
        case("CreateBackup", &(), OPERATE),
        case("ListBackups", &(), MONITOR),
        case("EndBackup", &v1::EndBackupRequest { name: "main".into() }, OPERATE),
    ];
    for step in [v1::RestoreStep::Progress, v1::RestoreStep::Finish] {
        let update = v1::UpdateRestoreRequest {
            id: restore,
            fence: FENCE,
            step: step.into(),
            bytes_done: 1,
            ..Default::default()
        };
        cases.push(case("UpdateRestore", &update, OWN));
    }
    let targets: [(&[&str], Allowed); 4] = [
        (&["shop"], OWN),
        (&["shop", "default"], ADMIN),
        (&["shop", "missing"], ADMIN),
        (&[], ADMIN),
    ];
    for (fence, (names, allowed)) in (FENCE + 1..).zip(targets) {
        let keyspace = |name: &&str| v1::Keyspace { name: (*name).into(), ..Default::default() };
        for validate_only in [true, false] {
            let begin = v1::BeginRestoreRequest {
                fingerprint: "second".into(),
                keyspaces: names.iter().map(keyspace).collect(),
                fence,
                validate_only,
                ..Default::default()
            };
            cases.push(case("BeginRestore", &begin, allowed));
        }
    }
    for (name, allowed) in [("shop", OWN), ("missing", ADMIN)] {
        for closed in [true, false] {
            let request = v1::SetKeyspaceClosedRequest { name: name.into(), closed };
            cases.push(case("SetKeyspaceClosed", &request, allowed));
        }
    }
    in_service("BackupService", cases)
}

/// The last case deletes `shop`.
fn keyspace_cases() -> Vec<Case> {
    let (keyspace, name) = ("shop".to_owned(), "by-total".to_owned());
    let list = v1::ListIndexesRequest { keyspace: keyspace.clone() };
    let index = v1::CreateIndexRequest {
        keyspace: keyspace.clone(),
        name: name.clone(),
        fields: vec!["$.total".to_owned()],
        ..Default::default()
    };
    let mut cases = vec![
        case("CreateIndex", &index, OWN),
        case("ListIndexes", &list, &["scanner", "owner", "monitor", "operator", "root"]),
        case("DropIndex", &v1::DropIndexRequest { keyspace, name, ..Default::default() }, OWN),
    ];
    for (validate_only, on_cluster, on_shop) in
        [(true, MONITOR, MONITOR_OR_OWN), (false, OPERATE, OWN)]
    {
        let (name, history_ms) = ("shop".to_owned(), 120_000);
        let create =
            v1::CreateKeyspaceRequest { name: "new".into(), validate_only, ..Default::default() };
        let delete = v1::DeleteKeyspaceRequest { name: name.clone(), id: 0, validate_only };
        let update = v1::UpdateKeyspaceRequest {
            name,
            history_ms,
            has_history: true,
            validate_only,
            change_log_off: None,
        };
        cases.push(case("CreateKeyspace", &create, on_cluster));
        cases.push(case("UpdateKeyspace", &update, on_shop));
        cases.push(case("DeleteKeyspace", &delete, on_shop));
    }
    in_service("ClusterService", cases)
}

fn in_service(service: &str, mut cases: Vec<Case>) -> Vec<Case> {
    cases.iter_mut().for_each(|case| case.method = format!("{service}/{}", case.method));
    cases
}
