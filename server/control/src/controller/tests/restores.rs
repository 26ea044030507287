//! Runs restores through a real controller and meta group, with fake peers and a fake data plane.

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::RingId;
use coracle_raft::clock::HybridTime;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use peer::backup_call::Kind as Call;
use peer::elastic::Kind as Asked;
use v1::{OperationControl, OperationState, RestoreStep};

use super::*;
use crate::{DataPlane, FixedRing};

/// Version of the backup.
const VERSION: u64 = 1_000_000 << 16;

/// The peers n2 to n4, and the data plane of n1.
#[derive(Default)]
struct Cluster {
    /// The steps of confirmations, in order.
    steps: Mutex<Vec<String>>,
    /// The node that is down; 0 for none. It has just stopped, and still counts as reachable.
    down: Mutex<u64>,
    /// Whether that node returns while a version is fixed.
    returns: AtomicBool,
    /// The error with which n3 answers every command; empty for none.
    error: Mutex<&'static str>,
    /// Whether a shard has no quorum.
    is_leaderless: AtomicBool,
}

impl Cluster {
    fn take_steps(&self) -> Vec<String> {
        std::mem::take(&mut *self.steps.lock())
    }
}

impl ScriptedPeers for Cluster {
    fn answer(&self, node: u64, command: Kind) -> Answered {
        if node == *self.down.lock() {
            return Err(CommandError { why: "not connected".to_owned(), was_sent: false });
        }
        if let Kind::AwaitMap(command) = command {
            let map = v1::ShardMap::decode(command.map).expect("a map");
            self.steps.lock().push(format!("n{node} @{}", map.keyspaces[0].fence));
        }
        let error = if node == 3 { self.error.lock().to_string() } else { String::new() };
        Ok(peer::CommandDone { error, ..Default::default() })
    }
}

impl DataPlane for Cluster {
    fn fix_version(
        &self,
        _: RingId,
        _: Vec<v1::Keyspace>,
        from: u64,
    ) -> BoxFuture<'static, Result<FixedRing, Fault>> {
        self.steps.lock().push(format!("fix from {} ms", HybridTime(from).ms()));
        if self.returns.load(Ordering::SeqCst) {
            *self.down.lock() = 0;
        }
        let fixed = match self.is_leaderless.load(Ordering::SeqCst) {
            true => Err(Fault::new(Reason::DeadlineNotApplied, "s2 has no leader")),
            false => Ok(FixedRing { version: from + 1, arcs: Vec::new() }),
        };
        std::future::ready(fixed).boxed()
    }

    fn await_older_requests(&self) -> BoxFuture<'static, ()> {
        self.steps.lock().push("drain".to_owned());
        std::future::ready(()).boxed()
    }

    fn store_map(&self) -> BoxFuture<'static, Result<(), String>> {
        self.steps.lock().push("store".to_owned());
        std::future::ready(Ok(())).boxed()
    }

    fn delete_keys<'a>(&self, _: String, _: &'a mut Bytes) -> BoxFuture<'a, Result<(), Fault>> {
        std::future::ready(Ok(())).boxed()
    }
}

/// Starts a cluster that continues another one, and has the open keyspace `default`.
async fn start_cluster() -> (Leader, Arc<Cluster>) {
    let keyspaces = vec![v1::Keyspace { id: 1, ..keyspace("default") }];
    let continues = "lost".to_owned();
    let map = v1::ShardMap { keyspaces, continues, ..first_map() };
    let cluster = Arc::new(Cluster::default());
    let (controller, _) = start_with(map, cluster.clone()).await;
    controller.plane.set_data_plane(cluster.clone());
    (controller, cluster)
}

fn keyspace(name: &str) -> v1::Keyspace {
    let entity_rule = Some(EntityRule::Whole.into());
    v1::Keyspace { name: name.to_owned(), entity_rule, ..Default::default() }
}

fn request(name: &str, fence: u64) -> v1::BeginRestoreRequest {
    let (fingerprint, keyspaces) = ("main".into(), vec![keyspace(name)]);
    v1::BeginRestoreRequest {
        version: VERSION,
        fingerprint,
        keyspaces,
        fence,
        ..Default::default()
    }
}

/// Sends a command once, as another node would.
async fn send<A: Message + Default>(
    controller: &Leader,
    command: Kind,
) -> Result<A, peer::CommandDone> {
    let done = controller.plane.handle_command(command).await;
    if done.error.is_empty() { Ok(A::decode(done.body).expect("a response")) } else { Err(done) }
}

fn call(kind: fn(Bytes) -> Call, request: &impl Message) -> Kind {
    let kind = Some(kind(request.encode_to_vec().into()));
    Kind::BackupCall(peer::BackupCall { kind, is_admin: true, ..Default::default() })
}

fn admin(kind: fn(Bytes) -> Asked, request: &impl Message) -> Kind {
    Kind::Elastic(peer::Elastic { kind: Some(kind(request.encode_to_vec().into())), request: 0 })
}

async fn begin(
    controller: &Leader,
    request: &v1::BeginRestoreRequest,
) -> Result<v1::BeginRestoreResponse, peer::CommandDone> {
    send(controller, call(Call::BeginRestore, request)).await
}

async fn report(controller: &Leader, step: RestoreStep, request: v1::UpdateRestoreRequest) {
    let request = v1::UpdateRestoreRequest { id: 1, step: step.into(), ..request };
    let sent = send::<v1::UpdateRestoreResponse>(controller, call(Call::UpdateRestore, &request));
    sent.await.expect("the run is current");
}

async fn jobs(controller: &Leader, id: u64) -> Vec<v1::Job> {
    let command = admin(Asked::Operations, &v1::ListOperationsRequest { id });
    send::<v1::ListOperationsResponse>(controller, command).await.expect("a list").jobs
}

async fn recorded_map(controller: &Leader) -> v1::ShardMap {
    controller.records.load().await.expect("meta leader").map
}

#[tokio::test]
async fn restore_confirms_its_fence_once_and_opens_at_the_end() {
    let (controller, cluster) = start_cluster().await;
    let validating = v1::BeginRestoreRequest { validate_only: true, ..request("default", 0) };
    assert_eq!(begin(&controller, &validating).await, Ok(Default::default()));
    assert_eq!(recorded_map(&controller).await.epoch, 1);

    let begun = begin(&controller, &request("default", 5)).await.unwrap();
    assert_eq!(begun.keyspaces[0].fence, 5);
    let steps = ["store", "drain", "n2 @5", "n3 @5", "n4 @5", "fix from 1000000 ms"];
    assert_eq!(cluster.take_steps(), steps);
    assert_eq!(begin(&controller, &request("default", 5)).await, Ok(begun));
    assert!(cluster.take_steps().is_empty(), "a retry finds the fence confirmed");

    let half = v1::UpdateRestoreRequest { fence: 5, position: "half".into(), ..Default::default() };
    report(&controller, RestoreStep::Progress, half.clone()).await;
    assert_eq!(controller.records.next_operation_id().await.unwrap(), 2);
    assert_eq!(recorded_map(&controller).await.epoch, 2, "only closing has changed the map");
    let continued = begin(&controller, &validating).await.unwrap();
    assert_eq!((continued.job.unwrap().id, &continued.position), (1, &half.position));

    report(&controller, RestoreStep::Finish, half).await;
    let cached = controller.map.current().unwrap().to_proto();
    assert_eq!((cached.keyspaces[0].fence, cached.continues.as_str()), (0, "lost"));
    assert!(controller.publisher.stale_nodes(&cached).is_empty(), "every node knows");
}

#[tokio::test]
async fn keyspaces_open_only_at_a_version_that_all_shards_have_fixed() {
    let (controller, cluster) = start_cluster().await;
    begin(&controller, &request("default", 5)).await.unwrap();
    let step = RestoreStep::Finish.into();
    let finish = v1::UpdateRestoreRequest { id: 1, fence: 5, step, ..Default::default() };
    let command = call(Call::UpdateRestore, &finish);
    cluster.is_leaderless.store(true, Ordering::SeqCst);
    let failed = send::<v1::UpdateRestoreResponse>(&controller, command).await.unwrap_err();
    assert!(failed.reason.is_empty(), "the calling node retries: {failed:?}");
    assert_eq!(recorded_map(&controller).await.keyspaces[0].fence, 5);

    // The second report is a retry, which needs no shard.
    for is_leaderless in [false, true] {
        cluster.is_leaderless.store(is_leaderless, Ordering::SeqCst);
        report(&controller, RestoreStep::Finish, finish.clone()).await;
        let opened = recorded_map(&controller).await.keyspaces.remove(0);
        assert_eq!((opened.fence, opened.readable_from), (0, 1));
    }
}

#[tokio::test]
async fn retry_resumes_an_interrupted_confirmation() {
    let (controller, cluster) = start_cluster().await;
    let request = request("default", 5);
    *cluster.down.lock() = 4;
    let refused = begin(&controller, &request).await.unwrap_err();
    assert!(refused.reason == "CONFLICT" && refused.error.contains("node gone n4"), "{refused:?}");
    assert_eq!(recorded_map(&controller).await.epoch, 1, "nothing has changed");

    *cluster.down.lock() = 0;
    cluster.is_leaderless.store(true, Ordering::SeqCst);
    let failed = begin(&controller, &request).await.unwrap_err();
    assert!(failed.reason.is_empty() && failed.unknown, "the calling node retries: {failed:?}");
    cluster.is_leaderless.store(false, Ordering::SeqCst);
    cluster.take_steps();
    assert_eq!(begin(&controller, &request).await.unwrap().job.unwrap().attempts, 1);
    assert_eq!(cluster.take_steps().len(), 6);
}

#[tokio::test]
async fn takeover_skips_a_node_only_while_it_is_down() {
    let (controller, cluster) = start_cluster().await;
    begin(&controller, &request("default", 5)).await.unwrap();
    *cluster.down.lock() = 4;
    cluster.take_steps();
    begin(&controller, &request("default", 6)).await.unwrap();
    assert_eq!(cluster.take_steps(), ["store", "drain", "n2 @6", "n3 @6", "fix from 1000000 ms"]);

    cluster.returns.store(true, Ordering::SeqCst);
    let failed = begin(&controller, &request("default", 7)).await.unwrap_err();
    assert!(failed.error.contains("n4 has just returned"), "{failed:?}");
    begin(&controller, &request("default", 7)).await.unwrap();
    assert!(cluster.take_steps().contains(&"n4 @7".to_owned()));
}

#[tokio::test]
async fn refusing_node_prevents_closing_but_not_opening() {
    let (controller, cluster) = start_cluster().await;
    let set_closed = async |closed: bool| {
        let request = v1::SetKeyspaceClosedRequest { name: "default".to_owned(), closed };
        send::<v1::SetKeyspaceClosedResponse>(&controller, call(Call::SetClosed, &request)).await
    };
    assert_ne!(set_closed(true).await.unwrap().keyspace.unwrap().fence, 0);
    assert_eq!(cluster.take_steps().last().unwrap(), "fix from 0 ms");
    *cluster.error.lock() = "too many requests";
    assert_eq!(set_closed(false).await.unwrap().keyspace.unwrap().fence, 0);
    let refused = set_closed(true).await.unwrap_err();
    assert!(refused.reason == "CONFLICT" && refused.error.contains("n3 does not"), "{refused:?}");
}

#[tokio::test]
async fn half_filled_keyspace_opens_only_above_its_imports() {
    let (controller, cluster) = start_cluster().await;
    let set_closed = async |closed: bool| {
        let request = v1::SetKeyspaceClosedRequest { name: "default".to_owned(), closed };
        send::<v1::SetKeyspaceClosedResponse>(&controller, call(Call::SetClosed, &request)).await
    };
    set_closed(true).await.unwrap();
    let opened = set_closed(false).await.unwrap().keyspace.unwrap();
    assert_eq!((opened.fence, opened.readable_from), (0, 0), "no restore has closed it");

    begin(&controller, &request("default", 5)).await.unwrap();
    cluster.is_leaderless.store(true, Ordering::SeqCst);
    let failed = set_closed(false).await.unwrap_err();
    assert!(failed.reason.is_empty(), "the calling node retries: {failed:?}");
    let fence = recorded_map(&controller).await.keyspaces[0].fence;
    assert!(fence != 0 && fence != 5, "the run is shut out");
    assert_eq!(jobs(&controller, 1).await[0].state(), OperationState::Cancelled);

    cluster.is_leaderless.store(false, Ordering::SeqCst);
    let opened = set_closed(false).await.unwrap().keyspace.unwrap();
    assert_eq!((opened.fence, opened.readable_from), (0, 1));
}

#[tokio::test]
async fn jobs_are_listed_and_can_only_be_cancelled() {
    let (controller, _) = start_cluster().await;
    begin(&controller, &request("orders", 5)).await.unwrap();
    begin(&controller, &request("users", 6)).await.unwrap();
    let ids = |jobs: Vec<v1::Job>| jobs.iter().map(|job| job.id).collect::<Vec<_>>();
    assert_eq!(ids(jobs(&controller, 0).await), [2, 1]);
    assert_eq!(ids(jobs(&controller, 1).await), [1]);
    let control = async |id: u64, control: OperationControl| {
        let request = v1::ControlOperationRequest { id, control: control.into() };
        send::<v1::ControlOperationResponse>(&controller, admin(Asked::Control, &request)).await
    };
    let refused = control(0, OperationControl::Cancel).await.unwrap_err();
    assert_eq!(refused.error, "no operation that this applies to");
    let refused = control(2, OperationControl::Pause).await.unwrap_err();
    assert!(refused.reason == "CONFLICT" && refused.error.contains("only be cancelled"));
    let cancelled = control(2, OperationControl::Cancel).await.unwrap();
    assert_eq!(cancelled.job.as_ref().unwrap().state(), OperationState::Cancelled);
    assert_eq!(control(2, OperationControl::Cancel).await, Ok(cancelled), "a retry");

    let finish = v1::UpdateRestoreRequest { fence: 5, ..Default::default() };
    report(&controller, RestoreStep::Finish, finish).await;
    let refused = control(1, OperationControl::Cancel).await.unwrap_err();
    assert_eq!(refused.error, "operation 1 has ended");
}

#[tokio::test]
async fn deletion_ends_a_restore_and_frees_the_name_once_all_nodes_see_it() {
    let (controller, cluster) = start_cluster().await;
    begin(&controller, &request("orders", 5)).await.unwrap();
    *cluster.down.lock() = 4;
    let delete = v1::DeleteKeyspaceRequest { name: "orders".to_owned(), ..Default::default() };
    assert_eq!(
        controller
            .plane
            .handle_command(Kind::DeleteKeyspace(delete.encode_to_vec().into()))
            .await
            .error,
        ""
    );
    assert_eq!(jobs(&controller, 1).await[0].message, "keyspace orders was deleted");
    let refused = begin(&controller, &request("orders", 6)).await.unwrap_err();
    assert!(refused.error.starts_with("n4 ") && refused.reason.is_empty(), "{refused:?}");
    *cluster.down.lock() = 0;
    assert_eq!(begin(&controller, &request("orders", 6)).await.unwrap().keyspaces[0].id, 3);
}

#[tokio::test]
async fn erasures_of_a_backup_replace_no_later_ones() {
    let (controller, _) = start_cluster().await;
    begin(&controller, &request("default", 5)).await.unwrap();
    let erasure = |hash: u8, erased_at_ms: u64| v1::Erasure {
        keyspace: Some(v1::KeyspaceRef { name: "default".to_owned(), id: 1 }),
        prefix_length: 4,
        prefix_hash: vec![hash; 32].into(),
        erased_at_ms,
    };
    for recorded in [erasure(1, 9), erasure(2, 1)] {
        controller.records.put_erasure(&recorded).await.unwrap();
    }
    let erasures = vec![erasure(1, 5), erasure(2, 5), erasure(3, 5), erasure(3, 4)];
    let request = v1::UpdateRestoreRequest { fence: 5, erasures, ..Default::default() };
    report(&controller, RestoreStep::Progress, request).await;
    let listed = controller.records.list_erasures(Bytes::new()).await.unwrap();
    assert_eq!(listed.erasures, [erasure(1, 9), erasure(2, 5), erasure(3, 5)]);
}

#[tokio::test]
async fn a_cluster_that_began_closed_gets_its_first_keyspaces_from_a_restore() {
    let fence = coracle_proto::shard_map::FIRST_FENCE;
    let keyspaces = vec![v1::Keyspace { id: 1, fence, ..keyspace("default") }];
    let cluster = Arc::new(Cluster::default());
    let (controller, _) =
        start_with(v1::ShardMap { keyspaces, ..first_map() }, cluster.clone()).await;
    controller.plane.set_data_plane(cluster);
    let name = "queues".to_owned();
    let create = v1::CreateKeyspaceRequest { name, validate_only: true, ..Default::default() };
    let create = Bytes::from(create.encode_to_vec());
    assert_eq!(
        controller.plane.handle_command(Kind::CreateKeyspace(create.clone())).await.reason,
        "KEYSPACE_CLOSED"
    );
    begin(&controller, &request("default", 5)).await.unwrap();
    assert_ne!(
        controller.plane.handle_command(Kind::CreateKeyspace(create)).await.reason,
        "KEYSPACE_CLOSED"
    );
}
