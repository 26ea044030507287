//! Runs the scan workload: one client scans all keys while others write, overwrite and delete them.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::{Client, Error, Keyspace};
use futures_util::TryStreamExt;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::scans::{self, ScanEntry, ScanOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// Number of keys per writer.
const KEYS: u64 = 150;

/// The scan workload.
pub struct Scan;

impl Workload for Scan {
    type Op = ScanOp;
    const NAME: &'static str = "scan";
    const CLIENTS: u32 = 4;
    const PAUSE: Duration = Duration::from_millis(60);

    /// The first client scans. The others write sequentially to their own keys, and abandon a key
    /// after an unknown outcome.
    async fn work(mut actor: Actor, calls: Calls<ScanOp>) {
        let (keyspace, mut sequence) = (actor.client.keyspace(Self::NAME), 0);
        // Whether each key exists.
        let mut live: BTreeMap<u64, bool> =
            (0..KEYS).map(|key| (actor.unique(key), false)).collect();
        while actor.proceed().await {
            if actor.number == 1 {
                let _ = read(&keyspace, &calls, actor.number).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            let drawn = actor.rng.below(KEYS);
            let key = actor.unique(drawn);
            let Some(exists) = live.get(&key).copied() else { continue };
            sequence += 1;
            let (began, name) = (calls.now_us(), format!("{key:016}"));
            let effect = (!exists || !actor.rng.one_in(3)).then_some(sequence);
            let written = match effect {
                Some(sequence) => keyspace.put(name, sequence.to_string()).await,
                None => keyspace.delete(name).await,
            };
            let (version, end) = match written {
                Ok(written) => (written.version.0, CallEnd::Ok),
                Err(error) => (0, outcome_of(&error)),
            };
            match end {
                CallEnd::Ok => {
                    live.insert(key, effect.is_some());
                }
                CallEnd::Unknown => {
                    live.remove(&key);
                }
                CallEnd::Fail => {}
            }
            calls.push(actor.number, began, end, ScanOp::Write { key, left: effect, version });
        }
    }

    async fn read_final(client: Client, calls: Calls<ScanOp>) -> Result<(), String> {
        read(&client.keyspace(Self::NAME), &calls, 0).await.map_err(|error| error.to_string())
    }

    fn check(calls: &[Call<ScanOp>]) -> Vec<Violation> {
        scans::check(calls)
    }
}

async fn read(keyspace: &Keyspace, calls: &Calls<ScanOp>, client: u32) -> Result<(), Error> {
    let (began, mut version, mut entries) = (calls.now_us(), 0, Vec::new());
    let mut pages = keyspace.scan(..).pages();
    while let Some(page) = pages.try_next().await? {
        version = page.version.0;
        entries.extend(page.entries.iter().map(|entry| {
            let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse().ok();
            // Unparsable data maps to a number that no client writes, so the checker reports it.
            let number = |text: &[u8]| number(text).unwrap_or(u64::MAX);
            ScanEntry {
                key: number(&entry.key),
                version: entry.version.0,
                value: number(&entry.value),
            }
        }));
    }
    calls.push(client, began, CallEnd::Ok, ScanOp::Scan { version, entries });
    Ok(())
}
