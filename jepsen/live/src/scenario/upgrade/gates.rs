//! Checks what is refused before and after an upgrade is finalized.
//!
//! Refusals are requested by plain gRPC, because the client may choose a node of either release.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use aws_lc_rs::digest::{SHA256, digest};
use coracle_client::{Client, Error, Event, Operation};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::queue_service_client::QueueServiceClient;
use coracle_proto::v1::{FinalizeUpgradeRequest, RequestId, TakeRequest};
use futures_util::TryStreamExt;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use super::extras::{N1, OldProgram, Release, TIMEOUT};
use crate::testbed::{Testbed, moves, until};

/// The remedy that the old release prints for a finalized data directory.
const REMEDY: &str = "start the newer release";
/// The file into which even a refused start writes its process id.
const LOCK: &str = "LOCK";
/// The key that the watch expects.
const WATCHED: &str = "watched";
/// The queue that workers use at each active version.
const QUEUE: &str = "upgraded";
/// Entities of a batch: more than the shards, so that some share one.
const BATCH_KEYS: usize = 40;

/// Checks that the new node `at` refuses to finalize, and names the node `old`.
pub(super) async fn check_finalize_is_refused(
    testbed: &Testbed<OldProgram>,
    at: usize,
    old: usize,
) -> Result<(), String> {
    let expected = format!("n{} runs a program that knows versions up to", testbed.id(old).await?);
    let mut admin = AdminServiceClient::new(connect(testbed, at).await?);
    let refusal = until("finalizing names the old node", TIMEOUT, async || {
        let Err(status) = admin.finalize_upgrade(FinalizeUpgradeRequest::default()).await else {
            return Ok(None);
        };
        // A node that has just started reports its peers as silent.
        let Fault { reason, message, .. } = Fault::from_status(&status);
        match reason == Reason::Conflict && message.contains(&expected) {
            true => Ok(Some(message)),
            false => Err(message),
        }
    });
    println!("        {}", refusal.await?.ok_or("finalizing succeeds beside an old node")?);
    Ok(())
}

/// Checks that the new node `at` serves a take, and that the client's worker gets its task.
pub(super) async fn check_queue(testbed: &Testbed<OldProgram>, at: usize) -> Result<(), String> {
    let (queue, text) = (testbed.cluster.client().queue(QUEUE), |error: Error| error.to_string());
    queue.create().await.map_err(text)?;
    let mut service = QueueServiceClient::new(connect(testbed, at).await?);
    // The keyspace reaches the node with the shard map.
    until("a take is served", TIMEOUT, async || {
        let birth = testbed.cluster.client().keyspace("default").server_time_ms().unwrap_or(0);
        let request_id =
            Some(RequestId { client: birth, sequence: 1, birth, lowest_unanswered: 1 });
        let take = TakeRequest { queue: QUEUE.into(), request_id, ..Default::default() };
        service.take(take).await.map(drop).map_err(|status| status.to_string())
    })
    .await?;
    let id = queue.push("task").await.map_err(text)?;
    let task = queue.take_within(1, TIMEOUT).await.map_err(text)?.pop();
    let task = task.filter(|task| task.id() == id).ok_or("a worker does not get its task")?;
    task.done().await.map_err(text)?.then_some(()).ok_or_else(|| "a lease is lost".to_owned())
}

/// Finalizes with the operator's command, and checks that the cluster still serves.
pub(super) async fn finalize(testbed: &Testbed<OldProgram>) -> Result<(), String> {
    testbed.operator.run("upgrade finalize --yes").await?;
    check_watch_works(testbed.cluster.client()).await?;
    check_queue(testbed, N1).await?;
    check_batches(testbed.cluster.client()).await
}

/// Checks that batches across shards and within one are applied whole.
pub(super) async fn check_batches(client: &Client) -> Result<(), String> {
    let keyspace = client.keyspace("default");
    let spread: Vec<String> = (0..BATCH_KEYS).map(|n| format!("batched-{n}")).collect();
    let neighbours = |key: &String| -> Vec<String> {
        let shard = keyspace.shard_of(key);
        spread.iter().filter(|it| keyspace.shard_of(it) == shard).cloned().collect()
    };
    let near = spread.iter().map(neighbours).max_by_key(Vec::len).unwrap_or_default();
    for (keys, one_shard) in [(&spread, false), (&near, false), (&near, true)] {
        let batch = keyspace.batch(keys.iter().map(|key| Operation::put(key.clone(), "")));
        let batch = if one_shard { batch.one_shard() } else { batch };
        let outcome = batch.timeout(TIMEOUT).await.map_err(|error| error.to_string())?;
        let version = outcome.applied.ok_or("a batch is not applied")?;
        let found = keyspace.multi_get(keys.clone()).await.map_err(|error| error.to_string())?;
        if found.iter().any(|entry| entry.as_ref().map(|it| it.version) != Some(version)) {
            return Err(format!("a batch at {version} has left {found:?}"));
        }
    }
    Ok(())
}

/// Checks that a watch opens and reports a write.
pub(super) async fn check_watch_works(client: &Client) -> Result<(), String> {
    // The active version reaches the nodes with the shard map.
    let opened = until("a watch opens", TIMEOUT, async || {
        let mut watch = client.keyspace("default").watch(..).prefix(WATCHED).stream();
        watch.try_next().await.map_err(|error| error.to_string())?;
        Ok(watch)
    });
    let mut watch = opened.await?;
    let version = client.put(WATCHED, "").await.map_err(|error| error.to_string())?.version;
    let arrival = async {
        loop {
            match watch.try_next().await {
                Ok(Some(Event::Change(change))) if change.version == version => return Ok(()),
                Ok(Some(Event::Resolved(resolved))) if resolved < version => {}
                other => return Err(format!("expected the change at {version}: {other:?}")),
            }
        }
    };
    timeout(TIMEOUT, arrival).await.map_err(|_| "a watch misses a write")?
}

/// Checks that the old release exits on a node's data, names the remedy and changes no file. Then
/// starts the new release again.
pub(super) async fn check_old_release_is_refused(
    testbed: &mut Testbed<OldProgram>,
    at: usize,
) -> Result<(), String> {
    testbed.cluster.terminate(at).await?;
    let dir = testbed.cluster.dir(at).to_owned();
    let read = || hash_files(&dir).map_err(|error| format!("{}: {error}", dir.display()));
    let before = read()?;
    testbed.start_as(at, Release::Old)?;
    let cluster = &mut testbed.cluster;
    let ended = until("the old release exits", TIMEOUT, async || {
        cluster.exit_reason(at).ok_or_else(|| "it runs on finalized data".to_owned())
    });
    let ended = ended.await?;
    // Forget the process, so that its exit does not count as unexpected.
    testbed.cluster.kill(at)?;
    let refusal = ended.lines().find(|line| line.contains(REMEDY));
    let refusal = refusal.ok_or_else(|| format!("the old release names no remedy: {ended}"))?;
    println!("        {refusal}");
    let after = read()?;
    let mut paths = before.keys().chain(after.keys());
    if let Some(path) = paths.find(|path| before.get(*path) != after.get(*path)) {
        return Err(format!("the old release has changed {}", path.display()));
    }
    testbed.start_as(at, Release::New)?;
    moves::caught_up(&mut testbed.cluster, at).await
}

async fn connect(testbed: &Testbed<OldProgram>, at: usize) -> Result<Channel, String> {
    let address = testbed.cluster.address(at);
    let failed = |error: tonic::transport::Error| format!("connect to {address}: {error}");
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
    endpoint.connect().await.map_err(failed)
}

/// Returns a hash of each file in a data directory, except its lock.
fn hash_files(root: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let (mut hashes, mut dirs) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path != root.join(LOCK) {
                let hash = digest(&SHA256, &fs::read(&path)?);
                hashes.insert(path, hash.as_ref().to_vec());
            }
        }
    }
    Ok(hashes)
}
