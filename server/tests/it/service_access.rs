//! Tests grants, limits and auditing on the request path. The service is called without a socket,
//! so a response stream advances only when the test reads it.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::credentials::{ID_SECRET, Sha256};
use coracle_proto::index;
use coracle_proto::limits::PIPELINE_IN_FLIGHT_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1::cluster_service_server::ClusterService;
use coracle_proto::v1::field_value::Kind as FieldKind;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::kv_service_server::{KvService, KvServiceServer};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::{self, Role};
use coracle_server::rpc::cluster::ClusterApi;
use coracle_server::rpc::handler::Handler;
use coracle_server::rpc::kv::Kv;
use coracle_server::rpc::{request_bytes, response_bytes};
use coracle_server_base::clock::RealClock;
use coracle_server_request::call::Call;
use coracle_server_request::call::context::RequestContext;
use coracle_server_security::access::{Access, AccessParts, Caller};
use coracle_server_security::audit::{Audit, Destination};
use coracle_server_security::tls::Channel;
use coracle_storage_env::exec::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::read_file;
use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Streaming};

use crate::service_harness::{Nodes, fenced, get, key_on, put, shard_map, shard_of, until};
use crate::service_kv::FailingKeyspaces;

const TOKEN: &str = "coracle_1_secret";
const AUDIT_FILE: &str = "/audit.log";

/// Node one's service, and a caller that may read and write everything at first.
struct Setup {
    nodes: Nodes,
    kv: Kv,
    /// For streams, whose messages reach the service only through its wrappers.
    client: KvServiceClient<Handler>,
    access: Arc<Access>,
    caller: Caller,
    audit: Arc<Audit>,
    fs: Arc<FaultyFs>,
}

fn grant(role: Role) -> v1::Grant {
    v1::Grant { principal: "token:app".to_owned(), role: role.into(), ..Default::default() }
}

impl Setup {
    async fn start() -> Setup {
        let (nodes, fs) = (Nodes::start_real().await, Arc::new(FaultyFs::new(1)));
        let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 1));
        let file = Destination::File(AUDIT_FILE.into());
        let audit = Audit::new(file, fs.clone(), exec.clone(), Arc::new(RealClock)).unwrap();
        let plain = AccessParts::plain(fs.clone(), exec.clone(), "/".into());
        let access = Access::open(AccessParts { audit: audit.clone(), ..plain });
        let hash = Sha256::of(TOKEN.as_bytes()).0.to_vec().into();
        let token = v1::Token { name: "app".into(), id: "1".into(), hash, ..Default::default() };
        let policy = v1::Policy {
            mode: v1::AccessMode::Enforced.into(),
            grants: vec![grant(Role::Scan), grant(Role::Write)],
            tokens: vec![token],
            ..Default::default()
        };
        access.install(Some(policy), 1);
        let header = format!("Bearer {TOKEN}");
        let caller = Caller::new(&access, "Test", Channel::plain(), Some(header.as_bytes()));
        let kv = Kv::new(nodes.one.door.clone(), exec.clone());
        let admission = nodes.one.router.admission();
        let routes = Handler::from(Routes::new(KvServiceServer::new(kv.clone())));
        let routes = request_bytes::counted(routes, admission, 64 << 20, &nodes.one.metrics);
        let routes = response_bytes::counted(routes, admission, 64 << 20, &*exec);
        let client = KvServiceClient::new(routes);
        Setup { nodes, kv, client, access, caller: caller.unwrap(), audit, fs }
    }

    fn change(&self, edit: impl FnOnce(&mut v1::Policy)) {
        let mut policy = v1::Policy::clone(&self.access.policy());
        edit(&mut policy);
        policy.revision += 1;
        self.access.install(Some(policy), 1);
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request
    }

    /// Ends the audit log, and returns its lines.
    async fn audit_lines(&self) -> Vec<String> {
        let stop = CancellationToken::new();
        stop.cancel();
        self.audit.clone().run(stop).await;
        let bytes = read_file(&*self.fs, Path::new(AUDIT_FILE)).unwrap();
        str::from_utf8(&bytes).unwrap().lines().map(str::to_owned).collect()
    }

    /// Gives each put a request id, without which it joins no batch.
    fn with_ids(&self, puts: Vec<v1::PutRequest>) -> Vec<Operation> {
        let birth = self.nodes.one.router.now_ms();
        let with_id = |(sequence, put): (u64, v1::PutRequest)| {
            let id = v1::RequestId { client: 7, sequence, birth, lowest_unanswered: 1 };
            Operation::Put(v1::PutRequest { request_id: Some(id), ..put })
        };
        (1..).zip(puts).map(with_id).collect()
    }

    /// Sends these messages on a pipeline, and reads nothing yet.
    async fn pipeline(&self, messages: Vec<Vec<Operation>>) -> Streaming<v1::PipelineResponses> {
        let request = |it| v1::PipelineRequest { operation: Some(it), ..Default::default() };
        let message = |operations: Vec<Operation>| v1::PipelineRequests {
            requests: operations.into_iter().map(request).collect(),
        };
        let messages: Vec<_> = messages.into_iter().map(message).collect();
        let mut client = self.client.clone();
        client.pipeline(self.request(stream::iter(messages))).await.unwrap().into_inner()
    }
}

/// Reads all responses, and returns the reasons of the errors.
async fn errors(mut responses: Streaming<v1::PipelineResponses>) -> Vec<String> {
    let mut reasons = Vec::new();
    while let Some(message) = responses.message().await.unwrap() {
        for response in message.responses {
            if let Some(Answer::Error(error)) = response.result {
                reasons.push(error.reason);
            }
        }
    }
    reasons
}

#[tokio::test]
async fn revocation_reaches_the_queued_operations_of_a_pipeline() {
    const VALUE_BYTES: usize = 900 << 10;
    let (setup, key) = (Setup::start().await, key_on(1));
    let read = Operation::Get(get(&key));
    let write = Operation::Put(put(&key, &"v".repeat(VALUE_BYTES)));
    // The unread responses of the first message hold all slots.
    let first = vec![read.clone(); PIPELINE_IN_FLIGHT_MAX];
    let responses = setup.pipeline(vec![first, vec![read.clone(), read, write]]).await;
    let (node, served) = (&setup.nodes.one, format!("reason=\"\"}} {PIPELINE_IN_FLIGHT_MAX}"));
    until(|| node.metrics.render().contains(&served)).await;
    until(|| node.router.admission().in_flight().1 > VALUE_BYTES as u64).await;
    setup.change(|policy| policy.grants.clear());
    assert_eq!(errors(responses).await, ["NOT_ALLOWED"; 3]);
    assert_eq!(node.value(&key).await, None);
    setup.nodes.stop().await;
}

#[tokio::test]
async fn revocation_reaches_the_first_page_of_an_open_scan() {
    let setup = Setup::start().await;
    let opened = setup.client.clone().scan(setup.request(v1::ScanRequest::default())).await;
    let mut pages = opened.unwrap().into_inner();
    setup.change(|policy| policy.grants.clear());
    let refused = pages.next().await.unwrap().unwrap_err();
    assert_eq!(Fault::from_status(&refused).reason, Reason::NotAllowed);
    setup.nodes.stop().await;
}

fn count_in_both_keyspaces(setup: &Setup, key: &str) -> v1::CommitRequest {
    let item = |keyspace: &str| {
        let kind = Some(v1::operation::Kind::Increment(v1::IncrementOperation { by: 1 }));
        let count = v1::Operation { key: key.to_owned().into(), condition: None, kind };
        let kind = Some(v1::commit_item::Kind::Operation(count));
        v1::CommitItem { keyspace: keyspace.to_owned(), kind }
    };
    let (items, birth) = (vec![item("default"), item("rows")], setup.nodes.one.router.now_ms());
    let id = v1::RequestId { client: rand::random(), sequence: 1, birth, lowest_unanswered: 1 };
    v1::CommitRequest { items, request_id: Some(id), ..Default::default() }
}

#[tokio::test]
async fn a_commit_is_audited_in_each_of_its_keyspaces() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let rule = v1::AuditRule { writes: true, ..Default::default() };
    setup.change(|policy| policy.audit_rules.push(rule));
    setup.kv.commit(setup.request(count_in_both_keyspaces(&setup, &key))).await.unwrap();
    let lines = setup.audit_lines().await;
    assert_eq!(lines.len(), 2, "the steps are not audited: {lines:?}");
    for (line, keyspace) in lines.iter().zip(["default", "rows"]) {
        let parts = [&format!(r#""coracle.keyspace":"{keyspace}""#), &key, "success"];
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    }
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_commit_beyond_the_limit_of_any_keyspace_changes_nothing() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let keyspace = Some(v1::KeyspaceRef { id: 2, name: "rows".to_owned() });
    let limit = v1::Limit { keyspace, operations_per_second: 2, ..Default::default() };
    setup.change(|policy| policy.limits.push(limit));
    let mut applied = 0;
    let refused = loop {
        match setup.kv.commit(setup.request(count_in_both_keyspaces(&setup, &key))).await {
            Ok(_) => applied += 1,
            Err(status) => break Fault::from_status(&status),
        }
        assert!(applied < 100, "the limit is not enforced");
    };
    assert_eq!(refused.reason, Reason::RateLimited, "{refused}");
    assert_eq!(setup.nodes.one.value(&key).await, Some(applied.to_string()));
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_commit_needs_a_grant_in_each_of_its_keyspaces() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let grant_on = |role, id, name: &str| v1::Grant {
        keyspace: Some(v1::KeyspaceRef { id, name: name.to_owned() }),
        ..grant(role)
    };
    let batch = count_in_both_keyspaces(&setup, &key);
    let at_home = [Role::Read, Role::Write].map(|role| grant_on(role, 1, "default"));
    let reader = grant_on(Role::Read, 2, "rows");
    setup.change(|policy| policy.grants = [at_home.as_slice(), &[reader]].concat());
    let refused = setup.kv.commit(setup.request(batch.clone())).await.unwrap_err();
    assert_eq!(Fault::from_status(&refused).reason, Reason::NotAllowed);
    assert_eq!(setup.nodes.one.value(&key).await, None);
    setup.change(|policy| policy.grants.push(grant_on(Role::Write, 2, "rows")));
    assert!(setup.kv.commit(setup.request(batch)).await.unwrap().into_inner().applied);
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_retry_under_another_principal_is_applied_once() {
    let (setup, header) = (Setup::start().await, format!("Bearer {TOKEN}"));
    let caller =
        Caller::new(&setup.access, "Test", Channel::encrypted(None), Some(header.as_bytes()));
    let (caller, router) = (caller.unwrap(), setup.nodes.one.router.clone());
    let id = v1::RequestId { client: 7, sequence: 1, birth: router.now_ms(), lowest_unanswered: 1 };
    let write = v1::PutRequest { request_id: Some(id), ..put(&key_on(1), "v") };
    let version_with = async |secret: &'static str| {
        let mut metadata = MetadataMap::new();
        metadata.insert(ID_SECRET, secret.parse().unwrap());
        let ctx = RequestContext::from_metadata(&metadata).unwrap();
        let (rights, write) = (caller.rights().unwrap(), Operation::Put(write.clone()));
        match setup.nodes.one.door.serve(&rights, Call::lone(write, ctx)).await.unwrap() {
            Answer::Put(response) => response.version,
            other => panic!("{other:?}"),
        }
    };
    let first = version_with("mine").await;
    setup.change(|policy| {
        policy.tokens[0].name = "renamed".to_owned();
        policy.grants[1].principal = "token:renamed".to_owned();
    });
    assert_eq!(version_with("mine").await, first);
    assert!(version_with("theirs").await > first);
    setup.nodes.stop().await;
}

#[tokio::test]
async fn cancelled_writes_and_attempts_on_the_system_keyspace_are_audited() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let rule = v1::AuditRule { writes: true, ..Default::default() };
    setup.change(|policy| policy.audit_rules.push(rule));
    let cancelled = setup.kv.put(setup.request(put(&key, "v"))).now_or_never();
    assert!(cancelled.is_none());
    let reserved = v1::GetRequest { keyspace: "system".to_owned(), ..get("access") };
    setup.kv.get(setup.request(reserved)).await.unwrap_err();
    let lines = setup.audit_lines().await;
    let has = |a: &str, b: &str| lines.iter().any(|line| line.contains(a) && line.contains(b));
    assert!(has(&key, "OUTCOME_UNKNOWN") && has("system", "NOT_ALLOWED"), "{lines:?}");
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_write_that_can_return_a_value_is_audited_as_a_read() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let rule = v1::AuditRule { reads: true, ..Default::default() };
    setup.change(|policy| policy.audit_rules.push(rule));
    setup.kv.put(setup.request(put(&key, "blind"))).await.unwrap();
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    let puts = setup.with_ids(vec![v1::PutRequest { condition, ..put(&key, "v") }; 2]);
    assert_eq!(errors(setup.pipeline(vec![puts]).await).await, Vec::<String>::new());
    let lines = setup.audit_lines().await;
    let has_failed = |line: &String| line.contains("failure") && line.contains("CONDITION_FAILED");
    assert!(lines.len() == 2 && lines.iter().all(has_failed), "{lines:?}");
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_new_audit_rule_records_an_open_stream_once() {
    let setup = Setup::start().await;
    let opened = setup.client.clone().scan(setup.request(v1::ScanRequest::default())).await;
    let mut pages = opened.unwrap().into_inner();
    let rule = v1::AuditRule { reads: true, ..Default::default() };
    setup.change(|policy| policy.audit_rules.push(rule));
    while let Some(page) = pages.next().await {
        page.unwrap();
    }
    let lines = setup.audit_lines().await;
    assert!(lines.len() == 1 && lines[0].contains(r#""event.outcome":"unknown""#), "{lines:?}");
    setup.nodes.stop().await;
}

#[tokio::test]
async fn an_oversized_batch_leaves_no_debt() {
    let setup = Setup::start().await;
    let limit = v1::Limit { operations_per_second: 100, ..Default::default() };
    setup.change(|policy| policy.limits.push(limit));
    let reads = v1::BatchGetRequest { keys: vec!["k".into(); 10_000], ..Default::default() };
    let operations = vec![v1::Operation::default(); 10_000];
    let writes = v1::WriteRequest { operations, ..Default::default() };
    for refused in [
        setup.kv.batch_get(setup.request(reads)).await.unwrap_err(),
        setup.kv.write(setup.request(writes)).await.unwrap_err(),
    ] {
        assert_eq!(Fault::from_status(&refused).reason, Reason::TooLarge);
    }
    setup.kv.get(setup.request(get("k"))).await.unwrap();
    setup.nodes.stop().await;
}

#[tokio::test]
async fn the_gets_of_a_failed_batch_are_charged_once() {
    let (setup, key) = (Setup::start().await, key_on(1));
    setup.nodes.one.put(put(&key, &"v".repeat(100 << 10))).await.unwrap();
    // The node's budget now has room for one response, but not for the batch's two.
    let _held = setup.nodes.one.router.admission().force_reserve((64 << 20) - (150 << 10));
    errors(setup.pipeline(vec![vec![Operation::Get(get(&key)); 2]]).await).await;
    assert_eq!(setup.access.report(true).callers[0].operations, 2);
    setup.nodes.stop().await;
}

#[tokio::test]
async fn an_operation_that_waits_for_its_turn_counts_against_the_budget() {
    const VALUE_BYTES: usize = 100 << 10;
    let setup = Setup::start().await;
    let rights = setup.caller.rights().unwrap();
    drop([1, 2].map(|keyspace| rights.account().try_turn(keyspace)));
    // The watcher is polled only twice, so it sees one late tick and never lifts its cap.
    let mut watcher = pin!(setup.access.limits().clone().watch_load(CancellationToken::new()));
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(30)).await;
        assert!(watcher.as_mut().now_or_never().is_none());
    }
    let turns: Vec<_> = (0..1_000).map_while(|_| rights.account().try_turn(1)).collect();
    let mut write = setup.kv.put(setup.request(put(&key_on(1), &"v".repeat(VALUE_BYTES))));
    assert!(write.as_mut().now_or_never().is_none());
    let (requests, bytes) = setup.nodes.one.router.admission().in_flight();
    assert!(requests == 0 && bytes > VALUE_BYTES as u64, "{requests} requests, {bytes} bytes");
    drop(turns);
    write.await.unwrap();
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_reused_request_id_reveals_no_value_to_a_blind_write() {
    use v1::operation::Kind;
    let setup = Setup::start().await;
    let write = async |request_id, operations| {
        let keyspace = "rows".to_owned();
        let request = v1::WriteRequest { keyspace, operations, request_id, route: None };
        setup.kv.write(setup.request(request)).await.unwrap().into_inner()
    };
    let blind = |key: &'static str| {
        let kind = Some(Kind::Put(v1::PutOperation { value: key.into(), ..Default::default() }));
        v1::Operation { key: key.into(), condition: None, kind }
    };
    write(None, vec![blind("u/open"), blind("u/secret")]).await;
    setup.change(|policy| policy.grants[0].prefix = "u/open".into());
    let birth = setup.nodes.one.router.now_ms();
    let id = Some(v1::RequestId { client: 7, sequence: 1, birth, lowest_unanswered: 1 });
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    let value_of = |it: v1::WriteResponse| it.results[0].current.clone().unwrap().value;
    let failed = write(id, vec![v1::Operation { condition, ..blind("u/open") }]).await;
    assert_eq!(value_of(failed), "u/open");
    assert_eq!(value_of(write(id, vec![blind("u/secret")]).await), "");
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_closed_keyspace_refuses_batched_gets_and_is_audited_by_its_name() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let rule = v1::AuditRule { writes: true, ..Default::default() };
    setup.change(|policy| policy.audit_rules.push(rule));
    setup.nodes.one.map.update_from_proto(&fenced(2, 7)).unwrap();
    let gets = |name: &str| {
        vec![Operation::Get(v1::GetRequest { keyspace: name.to_owned(), ..get(&key) }); 2]
    };
    let responses = setup.pipeline(vec![gets(""), gets("default@7")]).await;
    assert_eq!(errors(responses).await, ["KEYSPACE_CLOSED"; 2]);
    let write = v1::PutRequest { keyspace: "default@7".to_owned(), ..put(&key, "v") };
    setup.kv.put(setup.request(write.clone())).await.unwrap();
    setup.change(|policy| policy.grants.clear());
    let refused = setup.kv.put(setup.request(write)).await.unwrap_err();
    assert_eq!(Fault::from_status(&refused).reason, Reason::NotAllowed, "a fence grants nothing");
    let lines = setup.audit_lines().await;
    assert!(lines.iter().any(|line| line.contains(&key) && line.contains("default")), "{lines:?}");
    assert!(!lines.iter().any(|line| line.contains("@7")), "{lines:?}");
    setup.nodes.stop().await;
}

/// Returns a key of shard 1 with this prefix.
fn local_key(prefix: &str) -> String {
    let mut keys = (0..).map(|number| format!("{prefix}{number}"));
    keys.find(|key| shard_of("", key) == 1).unwrap()
}

#[tokio::test]
async fn each_put_of_a_batch_needs_its_own_grants() {
    let setup = Setup::start().await;
    setup.change(|policy| {
        policy.grants[0].prefix = "open/read".into();
        policy.grants[1].prefix = "open/".into();
    });
    let keys = ["open/a", "secret/", "open/blind", "open/read"].map(local_key);
    let mut puts: Vec<_> = keys.iter().map(|key| put(key, "v")).collect();
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    (puts[2].condition, puts[3].condition) = (condition.clone(), condition);
    puts.push(v1::PutRequest { keyspace: "system".to_owned(), ..put("open/a", "v") });
    let responses = setup.pipeline(vec![setup.with_ids(puts)]).await;
    assert_eq!(errors(responses).await, ["NOT_ALLOWED"; 3]);
    for (key, is_written) in keys.iter().zip([true, false, false, true]) {
        assert_eq!(setup.nodes.one.value(key).await.is_some(), is_written, "{key}");
    }
    setup.nodes.stop().await;
}

#[tokio::test]
async fn revocation_reaches_a_queued_batch_of_puts() {
    const VALUE_BYTES: usize = 5_000;
    let (setup, key) = (Setup::start().await, key_on(1));
    // The unread responses of the first message hold all slots.
    let first = vec![Operation::Get(get(&key)); PIPELINE_IN_FLIGHT_MAX];
    let puts = setup.with_ids(vec![put(&key, &"v".repeat(VALUE_BYTES)); 40]);
    let responses = setup.pipeline(vec![first, puts]).await;
    let (node, served) = (&setup.nodes.one, format!("reason=\"\"}} {PIPELINE_IN_FLIGHT_MAX}"));
    until(|| node.metrics.render().contains(&served)).await;
    until(|| node.router.admission().in_flight().1 > 40 * VALUE_BYTES as u64).await;
    setup.change(|policy| policy.grants.clear());
    assert_eq!(errors(responses).await, ["NOT_ALLOWED"; 40]);
    assert_eq!(node.value(&key).await, None);
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_limit_charges_or_refuses_each_put_of_a_batch_once() {
    let setup = Setup::start().await;
    let limit = v1::Limit { operations_per_second: 10, ..Default::default() };
    setup.change(|policy| policy.limits.push(limit));
    // The limit's burst admits nine of them.
    let puts = setup.with_ids(vec![put(&key_on(1), "v"); 13]);
    let (mut responses, mut delays_ms) = (setup.pipeline(vec![puts]).await, Vec::new());
    while let Some(message) = responses.message().await.unwrap() {
        for response in message.responses {
            if let Some(Answer::Error(error)) = response.result {
                assert_eq!(error.reason, "RATE_LIMITED");
                delays_ms.push(error.retry_after_ms);
            }
        }
    }
    let refused = delays_ms.len() as u64;
    assert!((1..=4).contains(&refused), "{delays_ms:?}");
    // Each refusal reserves 100 ms, and a delay is rounded up by as much.
    assert!(delays_ms.iter().all(|delay_ms| *delay_ms <= 510), "{delays_ms:?}");
    let usage = setup.access.report(true).callers.remove(0);
    assert_eq!((usage.operations, usage.refused), (13 - refused, refused));
    setup.nodes.stop().await;
}

#[tokio::test]
async fn a_batch_of_puts_obeys_full_disks_fences_and_audit_rules() {
    let (setup, key) = (Setup::start().await, key_on(1));
    let send = async |name: &str| {
        let write = v1::PutRequest { keyspace: name.to_owned(), ..put(&key, "v") };
        errors(setup.pipeline(vec![setup.with_ids(vec![write; 2])]).await).await
    };
    setup.nodes.one.gate.0.store(true, Ordering::SeqCst);
    assert_eq!(send("").await, ["DISK_FULL"; 2]);
    setup.nodes.one.gate.0.store(false, Ordering::SeqCst);
    setup.nodes.one.map.update_from_proto(&fenced(2, 7)).unwrap();
    assert_eq!(send("").await, ["KEYSPACE_CLOSED"; 2]);
    let rule = v1::AuditRule { writes: true, ..Default::default() };
    setup.change(|policy| policy.audit_rules.push(rule));
    assert_eq!(send("default@7").await, Vec::<String>::new());
    let lines = setup.audit_lines().await;
    assert_eq!(lines.iter().filter(|line| line.contains(&key)).count(), 2, "{lines:?}");
    setup.nodes.stop().await;
}

/// Gives `rows` a filled index `ranks`, whose first field is the entity. Returns its declaration.
async fn index_rows(setup: &Setup) -> v1::CreateIndexRequest {
    let (keyspace, name) = ("rows".to_owned(), "ranks".to_owned());
    let fields = vec!["entity".to_owned(), "$.rank".to_owned()];
    let request = v1::CreateIndexRequest { keyspace, name, fields, ..Default::default() };
    let mut map = shard_map(2);
    index::create(&mut map, KeyspaceId(2), &request).unwrap();
    setup.nodes.adopt(&map).await;
    setup.nodes.until_filled().await;
    request
}

fn reason_of<T>(result: Result<T, tonic::Status>) -> Option<Reason> {
    result.err().map(|status| Fault::from_status(&status).reason)
}

#[tokio::test]
async fn a_grant_on_an_entity_allows_only_the_queries_of_that_entity() {
    let setup = Setup::start().await;
    index_rows(&setup).await;
    let rule = v1::AuditRule { reads: true, ..Default::default() };
    setup.change(|policy| {
        policy.grants[0].prefix = "ada/".into();
        policy.audit_rules.push(rule);
    });
    let text = |it: &'static str| v1::FieldValue { kind: Some(FieldKind::Text(it.into())) };
    for (equal, left_out, is_allowed) in [
        (vec![text("ada")], false, true),
        (vec![text("adam")], false, false),
        (Vec::new(), false, false),
        (Vec::new(), true, false),
    ] {
        let index = v1::IndexQuery { name: "ranks".into(), equal, left_out, ..Default::default() };
        let (keyspace, index) = ("rows".to_owned(), Some(Box::new(index)));
        let query = v1::ScanRequest { keyspace, index, ..Default::default() };
        let streamed = async {
            let opened = setup.client.clone().scan(setup.request(query.clone())).await;
            opened?.into_inner().message().await
        };
        assert_eq!(reason_of(streamed.await), (!is_allowed).then_some(Reason::NotAllowed));
        let piped = errors(setup.pipeline(vec![vec![Operation::Scan(query)]]).await).await;
        assert_eq!(piped, Vec::from_iter((!is_allowed).then_some("NOT_ALLOWED")));
    }
    let lines = setup.audit_lines().await;
    let is_query = |line: &&String| line.contains("query") && line.contains("ada/");
    assert_eq!(lines.iter().filter(is_query).count(), 2, "{lines:?}");
    setup.nodes.stop().await;
}

#[tokio::test]
async fn only_a_current_map_denies_an_index_and_only_to_a_caller_who_may_scan() {
    let setup = Setup::start().await;
    let reason = async || {
        let index = Some(Box::new(v1::IndexQuery { name: "new".into(), ..Default::default() }));
        let query = v1::ScanRequest { keyspace: "rows".to_owned(), index, ..Default::default() };
        let streamed = async {
            let opened = setup.client.clone().scan(setup.request(query)).await;
            opened?.into_inner().message().await
        };
        reason_of(streamed.await)
    };
    setup.change(|policy| policy.grants[0].prefix = "ada/".into());
    assert_eq!(reason().await, Some(Reason::IndexNotFound));
    *setup.nodes.one.source.index_id.lock() = Some(Ok(Some(2)));
    assert_eq!(reason().await, Some(Reason::StaleRoute));
    setup.change(|policy| policy.grants = vec![grant(Role::Write)]);
    assert_eq!(reason().await, Some(Reason::NotAllowed));
    setup.nodes.stop().await;
}

#[tokio::test]
async fn only_an_administrator_changes_indexes_but_a_reader_repeats_and_lists_them() {
    let setup = Setup::start().await;
    let same = index_rows(&setup).await;
    let api = ClusterApi::new(setup.nodes.one.router.clone(), Arc::new(FailingKeyspaces));
    let reasons = async || {
        let (keyspace, name) = (same.keyspace.clone(), same.name.clone());
        let new = v1::CreateIndexRequest { name: "new".to_owned(), ..same.clone() };
        let list = v1::ListIndexesRequest { keyspace: keyspace.clone() };
        let dropped = v1::DropIndexRequest { keyspace, name, ..Default::default() };
        [
            reason_of(api.list_indexes(setup.request(list)).await),
            reason_of(api.create_index(setup.request(same.clone())).await),
            reason_of(api.create_index(setup.request(new)).await),
            reason_of(api.drop_index(setup.request(dropped)).await),
        ]
    };
    // Whatever reaches the controller fails there.
    let (refused, passed) = (Some(Reason::NotAllowed), Some(Reason::NoQuorum));
    assert_eq!(reasons().await, [None, None, refused, refused]);
    setup.change(|policy| policy.grants = vec![grant(Role::Write)]);
    assert_eq!(reasons().await, [refused; 4]);
    setup.change(|policy| policy.grants = vec![grant(Role::Monitor)]);
    assert_eq!(reasons().await, [None, refused, refused, refused]);
    let keyspace = Some(v1::KeyspaceRef { id: 2, name: "rows".to_owned() });
    setup.change(|policy| policy.grants = vec![v1::Grant { keyspace, ..grant(Role::Admin) }]);
    assert_eq!(reasons().await, [None, passed, passed, passed]);
    let lines = setup.audit_lines().await;
    assert!(lines.iter().any(|line| line.contains("DropIndexRequest")), "{lines:?}");
    setup.nodes.stop().await;
}

#[tokio::test]
async fn an_append_needs_write_on_its_keys_and_on_its_counter() {
    let setup = Setup::start().await;
    let append = v1::AppendOperation { counter: "a/last".into(), ..Default::default() };
    let kind = Some(v1::operation::Kind::Append(append));
    let operations = vec![v1::Operation { key: "a/msg/".into(), condition: None, kind }];
    let birth = setup.nodes.one.router.now_ms();
    let request_id = Some(v1::RequestId { client: 7, sequence: 1, birth, lowest_unanswered: 1 });
    let write = v1::WriteRequest { keyspace: "rows".into(), operations, request_id, route: None };
    for (prefix, is_allowed) in [("a/last", false), ("a/msg/", false), ("a/", true)] {
        setup.change(|policy| policy.grants[1].prefix = prefix.into());
        let written = setup.kv.write(setup.request(write.clone())).await;
        assert_eq!(reason_of(written), (!is_allowed).then_some(Reason::NotAllowed), "{prefix}");
    }
    setup.nodes.stop().await;
}
