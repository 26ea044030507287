//! Hashes a local replica for a comparison. Like an upload, it reads a checkpoint, so that writes,
//! compactions and splits can go on.
//!
//! The checkpoint lies among those of uploads. It has no record, so the next start removes it.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::Pacer;
use coracle_proto::{index, peer, ring};
use coracle_raft::arc_reader::{ArcAtVersion, ArcReader, ResumeKey};
use coracle_raft::types::ShardId;
use coracle_storage::state::LiveKey;
use coracle_storage_env::fs::create_dir_durable;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::env::{Env, READ_SLACK};
use super::retention;
use super::upload::entity_rules;

/// Slices into which the keys are divided. How many differ shows the extent of a difference.
const SLICES: usize = 256;
/// Stored bytes per background job, which keeps a thread for a few milliseconds.
const READ_BYTES_MAX: u64 = 256 << 10;
/// Time for the replica to apply the index. Beyond: it is not compared.
const REPLICA_WAIT: Duration = Duration::from_secs(15);
/// Time without a request after which the work ends, because its controller is gone.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Wait before another attempt to remove the checkpoint.
const REMOVE_RETRY: Duration = Duration::from_secs(30);

/// Hashes one replica at a time. Idle without requests.
pub(crate) struct Hasher {
    env: Arc<Env>,
    latest: Mutex<Option<Arc<Task>>>,
}

struct Task {
    request: peer::HashReplica,
    /// When the controller last asked; `None` once another request has replaced this one.
    asked_at: Mutex<Option<Instant>>,
    result: Mutex<Option<Result<peer::ReplicaHashes, String>>>,
}

impl Hasher {
    pub(super) fn new(env: Arc<Env>) -> Hasher {
        Hasher { env, latest: Mutex::default() }
    }

    /// Starts the work unless it has begun, and returns its result so far. Waits for no I/O.
    pub(crate) fn poll(&self, request: peer::HashReplica) -> Result<peer::ReplicaHashes, String> {
        let mut latest = self.latest.lock();
        if let Some(task) = latest.as_ref() {
            let is_same = task.request == request;
            *task.asked_at.lock() = is_same.then(Instant::now);
            if is_same {
                return task.result.lock().clone().unwrap_or_else(|| Ok(Default::default()));
            }
        }
        let asked_at = Mutex::new(Some(Instant::now()));
        let task = Arc::new(Task { request, asked_at, result: Mutex::default() });
        *latest = Some(task.clone());
        self.env.spawn(run(self.env.clone(), task));
        Ok(peer::ReplicaHashes::default())
    }
}

async fn run(env: Arc<Env>, task: Arc<Task>) {
    let dir = env.parts.dir.join(format!("compare-s{}-{:016x}", task.request.shard, env.tag()));
    let result = hash(&env, &task, &dir).await;
    *task.result.lock() = Some(result);
    while let Err(error) = remove(&env, dir.clone()).await {
        tracing::warn!(error, "failed to remove the checkpoint of a comparison");
        tokio::time::sleep(REMOVE_RETRY).await;
    }
}

async fn hash(env: &Env, task: &Task, dir: &Path) -> Result<peer::ReplicaHashes, String> {
    let (began, wanted) = (Instant::now(), wanted(&task.request)?);
    check_limits(env, task, began)?;
    let store = make_checkpoint(env, &task.request, dir).await?;
    let engines = env.parts.engines.clone();
    let open = move || ArcReader::open(&*engines, &store, wanted).map_err(|e| e.to_string());
    let reader = env.background(open).await?;
    let hashes = peer::ReplicaHashes { slices: vec![0; SLICES], keys: 0 };
    // A pacer of its own, so that a comparison delays no backup.
    let pacer = Pacer::new(env.parts.compare_rate, READ_SLACK);
    let (mut carried, mut next) = ((reader, hashes), Some(ResumeKey::default()));
    while let Some(from) = next {
        check_limits(env, task, began)?;
        let (reader, mut hashes) = carried;
        let read = move || {
            let slice = reader.read(&from, READ_BYTES_MAX, |live| {
                add(&mut hashes, live);
                ControlFlow::Continue(())
            });
            // The store's errors can contain keys, so only the node's log gets them.
            let slice = slice.map_err(|error| {
                tracing::error!(%error, "failed to read a replica for a comparison");
                "cannot read the checkpoint: see the node's log".to_owned()
            })?;
            Ok(((reader, hashes), slice))
        };
        let (returned, slice) = env.background(read).await?;
        (carried, next) = (returned, slice.next);
        pacer.pay(slice.bytes_read).await;
    }
    let (reader, hashes) = carried;
    let close = move || {
        drop(reader);
        Ok(hashes)
    };
    env.background(close).await
}

/// Makes a checkpoint in `dir` once the replica has applied the index, and returns its path. Fails
/// unless it has the same keys at the version as the replica had at the index.
async fn make_checkpoint(
    env: &Env,
    request: &peer::HashReplica,
    dir: &Path,
) -> Result<PathBuf, String> {
    let group = env.parts.host.group(ShardId(request.shard));
    let group = group.filter(|group| group.replica().0 == request.replica);
    let group = group.ok_or("the replica does not run")?;
    let applied = group.wait_for_index(request.index, Instant::now() + REPLICA_WAIT).await;
    applied.map_err(|_| "the replica is too far behind its leader")?;
    let (fs, parent) = (env.parts.engines.fs(), dir.to_owned());
    let create = move || {
        create_dir_durable(&*fs, &parent).map_err(|error| format!("{}: {error}", parent.display()))
    };
    env.background(create).await?;
    let store = dir.join("store");
    let made = group.checkpoint(store.clone()).await;
    made.map_err(|error| format!("cannot make a checkpoint: {error}"))?;
    // The other replicas' checkpoints may have more or fewer of those records.
    if group.has_imported(request.index, request.version).await.map_err(|e| e.to_string())? {
        return Err("a restore, a standby's base or a snapshot is filling it".to_owned());
    }
    Ok(store)
}

/// Fails once the checkpoint must go.
fn check_limits(env: &Env, task: &Task, began: Instant) -> Result<(), String> {
    let (parts, asked_at) = (&env.parts, *task.asked_at.lock());
    if asked_at.is_none_or(|at| at.elapsed() >= SILENCE_MAX) {
        return Err("the controller stopped asking for the result".to_owned());
    }
    if retention::is_outdated(began.elapsed(), Duration::ZERO, parts.forget_after).is_some() {
        return Err(
            "reading took half of storage.forget_after: raise storage.compare_rate".to_owned()
        );
    }
    let space = (parts.disk_space)();
    space.and_then(|space| retention::lacks_space(space, parts.reserve_bytes)).map_or(Ok(()), Err)
}

async fn remove(env: &Env, dir: PathBuf) -> Result<(), String> {
    let fs = env.parts.engines.fs();
    let remove = move || {
        let exists = fs.try_exists(&dir);
        let removed = exists.and_then(|it| if it { fs.remove_dir_all(&dir) } else { Ok(()) });
        removed.map_err(|error| format!("{}: {error}", dir.display()))
    };
    env.background(remove).await
}

fn wanted(request: &peer::HashReplica) -> Result<ArcAtVersion, String> {
    Ok(ArcAtVersion {
        arc: (request.start, request.end),
        version: request.version,
        index: request.index,
        rules: entity_rules(request.hash_seed, &request.keyspaces)?.with_entries(),
    })
}

/// Chains a key into its slice's hash. Nodes of different releases compare the results, so the
/// function must never change. That is why it builds on the frozen hash of the ring.
fn add(hashes: &mut peer::ReplicaHashes, live: LiveKey<'_>) {
    let hash = |seed: u64, bytes: &[u8]| ring::position(seed, live.keyspace, bytes).0;
    let slice = &mut hashes.slices[(hash(0, live.key) % SLICES as u64) as usize];
    let (version, expiry) = (live.version.to_be_bytes(), live.expires_at_version.to_be_bytes());
    *slice = [live.key, live.value, &version[..], &expiry[..]].into_iter().fold(*slice, hash);
    hashes.keys += u64::from(index::owner_of(live.keyspace).is_none());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_of_a_record_changes_the_hashes() {
        let slices = |live: LiveKey<'_>| {
            let mut hashes = peer::ReplicaHashes { slices: vec![0; SLICES], keys: 0 };
            add(&mut hashes, live);
            hashes.slices
        };
        let live =
            LiveKey { keyspace: 1, key: b"ab", value: b"c", version: 5, expires_at_version: 0 };
        for other in [
            LiveKey { keyspace: 2, ..live },
            LiveKey { key: b"a", value: b"bc", ..live },
            LiveKey { value: b"d", ..live },
            LiveKey { version: 6, ..live },
            LiveKey { expires_at_version: 9, ..live },
        ] {
            assert_ne!(slices(other), slices(live), "{other:?}");
        }
    }
}
