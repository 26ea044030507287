//! Loads one file of a backup into a cluster: reads it, checks it, filters its records, and sends
//! them as imports, shard by shard.
//!
//! A node runs a load for `ImportService.Load`, and a command runs it where the nodes cannot. What a
//! load writes depends only on its request, so it may be repeated anywhere, also while an earlier
//! attempt still runs.
//!
//! A load works in rounds. Each decodes a bounded number of records off the async threads, and then
//! sends them, with one import in flight for each shard.

mod file;
mod filter;
mod round;

use std::time::Duration;

use coracle_proto::shard_map::{KeyspaceId, Ring, ShardMap};
use coracle_proto::v1;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::oneshot;

use crate::bucket::Bucket;
use crate::delta::Change;
use crate::error::Error;
use crate::keys::Keys;
use crate::pacer::Pacer;
use filter::{Filter, Source};
use round::{Queue, Rounds};

pub use file::{File, change_file, data_file};
pub use filter::renumber;

/// Loads that run at once on a node. While one downloads or decodes, the others keep the shards
/// busy. Further ones get `OVERLOADED`.
pub const LOADS_MAX: usize = 4;

/// Memory for the records of one round, however many shards there are. A file of small records
/// then takes two or three log entries in each shard.
pub const ROUND_BYTES_MAX: u64 = 48 << 20;

/// Shards to which one load sends at once; the others wait. It bounds the work of one poll.
const SHARDS_AT_ONCE: usize = 16;

/// How far a load may fall behind its rate and still catch up. It bounds the burst after a stall.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// The cluster that a load fills, and the threads on which it decodes.
pub trait Sink: Sync {
    /// The failure of an import.
    type Error: Send;

    /// Writes at most 1 MiB of records, or a single one. They belong to one shard, unless the map
    /// has changed. An error ends the load, so the sink repeats what may pass.
    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Self::Error>>;

    /// Runs a job off the async threads. The future may end before the job does.
    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()>;

    /// Returns the memory that the records of one round may take.
    fn round_bytes_max(&self) -> u64 {
        ROUND_BYTES_MAX
    }
}

/// The failure of a load, which may have imported some records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError<E> {
    /// The file cannot be read, or the request is [`Error::Invalid`].
    Read(Error),
    /// An import failed.
    Import(E),
}

impl<E> From<Error> for LoadError<E> {
    fn from(error: Error) -> LoadError<E> {
        LoadError::Read(error)
    }
}

/// Loads the request's file from `bucket`. It imports nothing unless the file has its listed size
/// and hash. `map` only groups the records, so a stale one is harmless.
pub async fn load<S: Sink>(
    request: &v1::LoadRequest,
    bucket: &dyn Bucket,
    keys: &Keys,
    map: &ShardMap,
    sink: &S,
) -> Result<v1::LoadResponse, LoadError<S::Error>> {
    let file = File::of(request)?;
    let filter = match request.check_only {
        true => None,
        false => Some(Filter::new(request, file.has_changes())?),
    };
    let stored = file.download(bucket).await?;
    let (keys, object) = (keys.clone(), bucket.url().object(file.name()));
    let Some(filter) = filter else {
        let check = move || file.open(stored, &keys, &object)?.try_for_each(|it| it.map(drop));
        compute(sink, check).await?;
        return Ok(v1::LoadResponse::default());
    };
    let open = move || {
        let source = file.open(stored, &keys, &object)?;
        Ok((filter.last_changes(source)?, filter))
    };
    let (source, filter) = compute(sink, open).await?;
    send(request, source, filter, map, sink).await
}

/// Loads changes that the caller holds, in any order, as if they were the request's change file.
pub async fn load_changes<S: Sink>(
    request: &v1::LoadRequest,
    changes: Vec<Change>,
    map: &ShardMap,
    sink: &S,
) -> Result<v1::LoadResponse, LoadError<S::Error>> {
    if request.check_only {
        return Ok(v1::LoadResponse::default());
    }
    let filter = Filter::new(request, true)?;
    let sort = move || Ok((filter.last_changes(Box::new(changes.into_iter().map(Ok)))?, filter));
    let (source, filter) = compute(sink, sort).await?;
    send(request, source, filter, map, sink).await
}

async fn send<S: Sink>(
    request: &v1::LoadRequest,
    source: Source,
    filter: Filter,
    map: &ShardMap,
    sink: &S,
) -> Result<v1::LoadResponse, LoadError<S::Error>> {
    let bytes_per_second = request.bytes_per_second;
    let shards = (map.hash_seed(), target_ring(request, map).shards());
    let mut rounds = Rounds::new(source, filter, shards, sink.round_bytes_max(), bytes_per_second);
    let pacer = Pacer::new(bytes_per_second, CATCH_UP_MAX);
    while !rounds.has_ended {
        let queues;
        (queues, rounds) = compute(sink, move || Ok((rounds.decode()?, rounds))).await?;
        let mut sends = Vec::with_capacity(queues.len());
        for queue in queues {
            sends.push(send_queue(queue, &pacer, sink));
        }
        let sent = stream::iter(sends).buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>();
        sent.await.map_err(LoadError::Import)?;
    }
    Ok(rounds.counts)
}

/// Returns the ring that a load fills; `default` if the map lacks its keyspaces.
fn target_ring<'a>(request: &v1::LoadRequest, map: &'a ShardMap) -> Ring<'a> {
    let target =
        request.keyspaces.iter().find_map(|it| map.keyspace_by_id(KeyspaceId(it.target_id)));
    target.map_or_else(|| map.default_ring(), |keyspace| map.ring(keyspace.ring))
}

async fn send_queue<S: Sink>(queue: Queue, pacer: &Pacer, sink: &S) -> Result<(), S::Error> {
    for import in queue {
        pacer.pay(import.bytes).await;
        sink.import(import.request).await?;
    }
    Ok(())
}

async fn compute<T: Send + 'static>(
    sink: &impl Sink,
    job: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (sender, done) = oneshot::channel();
    sink.compute(Box::new(move || drop(sender.send(job())))).await;
    done.await.unwrap_or_else(|_| {
        let (object, why) = ("the backup".to_owned(), "the program is stopping".to_owned());
        Err(Error::Unavailable { object, why })
    })
}

#[cfg(test)]
mod tests;
