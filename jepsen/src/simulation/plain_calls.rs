//! Calls the nodes with plain gRPC during the faults, as the callers behind a proxy do. Our clients
//! route their calls, so only these reach the code that forwards gets in batches.
//!
//! A burst has several callers on one node and mostly one key. They begin together or within a round
//! trip, so that some join a batch, and others arrive while it is under way. Their gets and puts go
//! into the history of the registers.
//!
//! A client learns of a write later than the replicas, which leaves a history too much room. So a
//! get or scan must also contain all that any replica had applied when it began. For the same reason
//! the requests arrive at once: with the delay of a link, they would miss a stale answer on its way.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_jepsen_check::history::{Action, Position, Response, SeenValue};
use coracle_jepsen_check::rng;
use coracle_jepsen_check::workload::register::key_name;
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_raft::group::Group;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::state::Run;
use crate::cluster::SimCluster;

/// The callers' numbers in the history, above those of all clients.
const CALLERS: std::ops::Range<u32> = 1_000..1_005;
/// Most calls of one caller in a burst. Gets must go on while a put commits.
const CALLS_MAX: u64 = 8;
/// Longest pause between two bursts.
const PAUSE_MS_MAX: u64 = 1_200;
/// Time after which a caller gives up; a node forwards no get that has much less.
const TIMEOUT: Duration = Duration::from_millis(500);

type Kv = KvServiceClient<Channel>;

/// Sends bursts until the stop signal, and never returns.
pub(super) async fn run(run: &Run, stop: &watch::Receiver<bool>) {
    let (cluster, mut rng) = (&run.cluster, rng::of(run.seed, "plain calls"));
    // A get that is not forwarded is a follower read.
    let is_wanted = run.read_extent().followers && run.options.params.transactions.is_none();
    let nodes: Vec<Kv> =
        (0..cluster.len()).map(|at| Kv::new(cluster.sidecar_channel(at))).collect();
    let mut written = 0;
    while is_wanted && !*stop.borrow() {
        let (kv, hot) = (&nodes[rng.below(nodes.len() as u64) as usize], rng.below(run.load.keys));
        let (spread_ms, count) = ([2, 4, 12][rng.below(3) as usize], 1 + rng.below(CALLS_MAX));
        let calls = CALLERS.map(|caller| {
            let draw = |_| {
                let key = key_name(if rng.one_in(8) { rng.below(run.load.keys) } else { hot });
                written += 1;
                let action = match rng.one_in(6) {
                    true => Action::Put { value: format!("plain-{written}") },
                    false => Action::Get,
                };
                (Duration::from_millis(rng.below(spread_ms)), key, action)
            };
            let drawn: Vec<_> = (0..count).map(draw).collect();
            async move {
                for (delay, key, action) in drawn {
                    sleep(delay).await;
                    call(run, kv.clone(), caller, key, action).await;
                }
            }
        });
        join_all(calls).await;
        // A scan that fails proves nothing.
        let _ = timeout(TIMEOUT, scan(cluster, kv.clone())).await;
        sleep(Duration::from_millis(rng.below(PAUSE_MS_MAX))).await;
    }
    std::future::pending().await
}

async fn call(run: &Run, kv: Kv, caller: u32, key: String, action: Action) {
    let call = run.recorder.invoke(run.trace.now_us(), caller, &key, &action);
    let sent = async {
        match action.value() {
            Some(value) => put(kv, &key, value).await,
            None => get(&run.cluster, kv, &key).await,
        }
    };
    let ended = timeout(TIMEOUT, sent).await;
    match ended.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) {
        Ok(response) => run.recorder.ok(run.trace.now_us(), call, response),
        Err(status) => {
            let (is_write, why) = (action.value().is_some(), status.message().to_owned());
            run.recorder.failed(run.trace.now_us(), call, is_write, why);
        }
    }
}

async fn put(mut kv: Kv, key: &str, value: &str) -> Result<Response, Status> {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let written = kv.put(v1::PutRequest { key, value, ..Default::default() }).await?.into_inner();
    Ok(Response::Written { version: written.version, at: position(written.served) })
}

async fn get(cluster: &SimCluster, mut kv: Kv, key: &str) -> Result<Response, Status> {
    let shards = replicas(cluster).map(|group| group.shard().0);
    let starts: BTreeMap<_, _> = shards.map(|it| (it, cluster.observer.begin_read(it))).collect();
    let request = v1::GetRequest { key: key.to_owned().into(), ..Default::default() };
    let v1::GetResponse { entry, served } = kv.get(request).await?.into_inner();
    let at = position(served);
    if let Some(Some(start)) = starts.get(&at.shard) {
        // The response names no replica, and none has the id 0.
        cluster.observer.check_read_index(*start, 0, at.index);
    }
    let seen = entry.map(|entry| SeenValue {
        value: String::from_utf8_lossy(&entry.value).into_owned(),
        version: entry.version,
    });
    Ok(Response::Read { seen, at, age_ms: None })
}

/// Checks the version of a scan over all shards. The model workload checks what a version holds.
async fn scan(cluster: &SimCluster, mut kv: Kv) -> Result<(), Status> {
    let applied = replicas(cluster).map(|group| group.clock()).max().unwrap_or(0);
    let request = v1::ScanRequest { limit: 1, keys_only: true, ..Default::default() };
    if let Some(page) = kv.scan(request).await?.into_inner().message().await? {
        cluster.observer.check_scan(applied, page.version);
    }
    Ok(())
}

/// Returns the running replicas of all shards but the meta group.
fn replicas(cluster: &SimCluster) -> impl Iterator<Item = Arc<Group>> {
    let hosts = (0..cluster.len()).filter_map(|at| cluster.node(at)?.host());
    hosts.flat_map(|host| host.groups()).filter(|group| group.shard().0 != 0)
}

fn position(served: Option<v1::Served>) -> Position {
    let v1::Served { shard, term, index, or_earlier, .. } =
        served.expect("a response has its place");
    Position { shard, term, index, or_earlier }
}
