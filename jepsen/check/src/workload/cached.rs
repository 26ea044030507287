//! Runs the cached workload: clients read a few keys through their near caches, and rarely write
//! them, so that a stale entry outlives its bound.

use std::time::Duration;

use coracle_client::{Builder, Client, Error, Keyspace};
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use tokio::time::sleep;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::caches::{self, CacheOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// The bound of every read: the lowest allowed.
const BOUND: Duration = Duration::from_secs(1);
/// Number of keys.
const KEYS: u64 = 12;
/// Capacity of a near cache; enough for all keys.
const CACHE_BYTES: usize = 1 << 20;
/// Time for an answer or a change to reach a client, without faults.
const ARRIVAL: Duration = Duration::from_millis(80);
/// Time for which answers wait for their caller; long enough for another client to write.
const BUSY: Duration = Duration::from_millis(600);

/// The cached workload.
pub struct Cached;

impl Workload for Cached {
    type Op = CacheOp;
    const NAME: &'static str = "cached";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(30);

    fn configure(builder: Builder) -> Builder {
        builder.near_cache(CACHE_BYTES)
    }

    async fn work(mut actor: Actor, calls: Calls<CacheOp>) {
        let (keyspace, number) = (actor.client.keyspace(Self::NAME), actor.number);
        while actor.proceed().await {
            let key = actor.rng.below(KEYS);
            match actor.rng.below(60) {
                0 | 1 => write(&keyspace, &calls, number, key, true).await,
                2..=6 => write(&keyspace, &calls, number, key, false).await,
                7 => change_during_read(&keyspace, &calls, number, key).await,
                8 => read_all_slowly(&keyspace, &calls, number).await,
                // A failed read observes nothing, so it is not recorded.
                _ => drop(read(&keyspace, &calls, number, key).await),
            }
        }
    }

    async fn read_final(_: Client, _: Calls<CacheOp>) -> Result<(), String> {
        // No final read: a new client's cache is empty.
        Ok(())
    }

    fn check(calls: &[Call<CacheOp>]) -> Vec<Violation> {
        caches::check(calls).violations
    }
}

/// Puts or deletes a key, and records the call.
async fn write(
    keyspace: &Keyspace,
    calls: &Calls<CacheOp>,
    client: u32,
    key: u64,
    is_delete: bool,
) {
    let began = calls.now_us();
    let written = match is_delete {
        true => keyspace.delete(key.to_string()).await,
        false => keyspace.put(key.to_string(), began.to_string()).await,
    };
    let (version, end) = match written {
        Ok(written) => (written.version.0, CallEnd::Ok),
        Err(error) => (0, outcome_of(&error)),
    };
    calls.push(client, began, end, CacheOp::Write { key, is_delete, version });
}

/// Reads a key through the near cache, without recording the call.
async fn get(keyspace: &Keyspace, key: u64) -> Result<CacheOp, Error> {
    let entry = keyspace.get(key.to_string()).cached(BOUND).await?;
    let version = entry.map(|entry| entry.version.0);
    Ok(CacheOp::Read { key, bound_ms: BOUND.as_millis() as u64, version })
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<CacheOp>,
    client: u32,
    key: u64,
) -> Result<(), Error> {
    let began = calls.now_us();
    let op = get(keyspace, key).await?;
    calls.push(client, began, CallEnd::Ok, op);
    Ok(())
}

/// Sends reads of all keys that miss, and collects their answers late. Only the watch shows what
/// other clients write meanwhile, and a cache that keeps those answers exceeds its bound.
async fn read_all_slowly(keyspace: &Keyspace, calls: &Calls<CacheOp>, client: u32) {
    // A scan removes its range from the cache.
    let mut scan = keyspace.scan(..).stream();
    while let Ok(Some(_)) = scan.try_next().await {}
    let mut reads = Vec::new();
    for key in 0..KEYS {
        reads.push(read(keyspace, calls, client, key));
    }
    let mut slow = Box::pin(join_all(reads));
    if slow.as_mut().now_or_never().is_none() {
        sleep(BUSY).await;
        slow.await;
    }
}

/// Sends a read that misses, and collects its answer only after this client has changed the key, as
/// a busy caller would. A cache that keeps this answer fails the next read.
async fn change_during_read(keyspace: &Keyspace, calls: &Calls<CacheOp>, client: u32, key: u64) {
    write(keyspace, calls, client, key, false).await;
    sleep(ARRIVAL).await;
    let mut slow = Box::pin(read(keyspace, calls, client, key));
    if slow.as_mut().now_or_never().is_some() {
        return;
    }
    sleep(ARRIVAL).await;
    write(keyspace, calls, client, key, false).await;
    sleep(ARRIVAL).await;
    let _ = slow.await;
    let _ = read(keyspace, calls, client, key).await;
}
