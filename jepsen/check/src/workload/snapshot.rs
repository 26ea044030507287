//! Runs the snapshot workload: clients write to two keyspaces, take snapshots, and read both
//! keyspaces from them in every way, some of them seconds later.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{Client, Entry, Error, Snapshot};
use futures_util::TryStreamExt;

use super::{Actor, Workload, number_in, outcome_of};
use crate::checker::Violation;
use crate::checker::snapshots::{self, SnapshotOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// The keyspaces. A key's number modulo 2 selects one.
const KEYSPACES: [&str; 2] = ["snapshot", "snapshot-other"];
/// Keys in both keyspaces together.
const KEYS: u64 = 16;

/// The snapshot workload.
pub struct Snapshots;

impl Workload for Snapshots {
    type Op = SnapshotOp;
    const NAME: &'static str = "snapshot";
    const CLIENTS: u32 = 2;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn set_up(client: Client) -> Result<(), Error> {
        for name in KEYSPACES {
            crate::ring::create_keyspace(&client, NewKeyspace::new(name)).await?;
        }
        Ok(())
    }

    async fn work(mut actor: Actor, calls: Calls<SnapshotOp>) {
        let (mut snapshot, mut sequence) = (None, 0);
        while actor.proceed().await {
            let (kind, key) = (actor.rng.below(10), actor.rng.below(KEYS));
            match (kind, &snapshot) {
                (0, _) => snapshot = take(&actor.client, &calls, actor.number).await.ok(),
                // A failed read observes nothing, so it is not recorded.
                (1..=3, Some(held)) => drop(read(held, &calls, actor.number, kind, key).await),
                _ => {
                    sequence += 1;
                    let (began, value) = (calls.now_us(), actor.unique(sequence));
                    let keyspace = actor.client.keyspace(KEYSPACES[key as usize % 2]);
                    let put = keyspace.put(key.to_string(), value.to_string());
                    let (version, end) = match put.await {
                        Ok(written) => (written.version.0, CallEnd::Ok),
                        Err(error) => (0, outcome_of(&error)),
                    };
                    calls.push(actor.number, began, end, SnapshotOp::Write { key, value, version });
                }
            }
        }
    }

    async fn read_final(client: Client, calls: Calls<SnapshotOp>) -> Result<(), String> {
        let snapshot = take(&client, &calls, 0).await.map_err(|error| error.to_string())?;
        for key in [0, 1] {
            read(&snapshot, &calls, 0, 3, key).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn check(calls: &[Call<SnapshotOp>]) -> Vec<Violation> {
        snapshots::check(calls)
    }
}

async fn take(client: &Client, calls: &Calls<SnapshotOp>, number: u32) -> Result<Snapshot, Error> {
    let began = calls.now_us();
    let snapshot = client.snapshot().await?;
    calls.push(number, began, CallEnd::Ok, SnapshotOp::Take { version: snapshot.version().0 });
    Ok(snapshot)
}

/// Reads a key by get (kind 1), or its whole keyspace by multi-get (kind 2) or scan.
async fn read(
    snapshot: &Snapshot,
    calls: &Calls<SnapshotOp>,
    client: u32,
    kind: u64,
    key: u64,
) -> Result<(), Error> {
    let (began, keyspace) = (calls.now_us(), snapshot.keyspace(KEYSPACES[key as usize % 2]));
    let keys: Vec<u64> = (key % 2..KEYS).step_by(2).collect();
    let seen = match kind {
        1 => vec![(key, keyspace.get(key.to_string()).await?.map(content))],
        2 => {
            let names: Vec<String> = keys.iter().map(u64::to_string).collect();
            let entries = keyspace.multi_get(names).await?;
            keys.into_iter().zip(entries.into_iter().map(|entry| entry.map(content))).collect()
        }
        _ => {
            let (mut scanned, mut seen) = (keyspace.scan(..).stream(), Vec::new());
            while let Some(it) = scanned.try_next().await? {
                seen.push((number_in(&it.key), Some((it.version.0, number_in(&it.value)))));
            }
            for key in keys {
                if seen.iter().all(|(found, _)| *found != key) {
                    seen.push((key, None));
                }
            }
            seen
        }
    };
    let version = snapshot.version().0;
    calls.push(client, began, CallEnd::Ok, SnapshotOp::Read { version, seen });
    Ok(())
}

fn content(entry: Entry) -> (u64, u64) {
    (entry.version.0, number_in(&entry.value))
}
