//! Runs the expiry workload: writes with TTLs of seconds, scans, and lock-style checks that a key
//! is absent.

use std::time::Duration;

use coracle_client::{Client, Error, Keyspace, Operation};
use futures_util::TryStreamExt;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::expiry::{self, ExpiryOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// TTLs, from shorter than a fault to longer than most faults.
const TTL_MS: [u64; 4] = [500, 2_000, 5_000, 15_000];

/// The expiry workload.
pub struct Expiry;

impl Workload for Expiry {
    type Op = ExpiryOp;
    const NAME: &'static str = "expiry";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    /// The first client scans, the others write.
    async fn work(mut actor: Actor, calls: Calls<ExpiryOp>) {
        let (keyspace, mut sequence) = (actor.client.keyspace(Self::NAME), 0);
        while actor.proceed().await {
            if actor.number == 1 {
                let _ = read(&keyspace, &calls, actor.number).await;
                tokio::time::sleep(Duration::from_millis(500)).await;
                continue;
            }
            if sequence > 0 && actor.rng.one_in(4) {
                let earlier = 1 + actor.rng.below(sequence);
                let (began, key) = (calls.now_us(), actor.unique(earlier));
                let free = Operation::check(format!("{key:016}")).if_absent();
                // A failed read observes nothing, so it is not recorded.
                if let Ok(response) = keyspace.batch([free]).await {
                    let free_at = response.applied.map(|version| version.0);
                    calls.push(actor.number, began, CallEnd::Ok, ExpiryOp::Ask { key, free_at });
                }
                continue;
            }
            sequence += 1;
            let (began, key) = (calls.now_us(), actor.unique(sequence));
            let ttl_ms = TTL_MS[actor.rng.below(TTL_MS.len() as u64) as usize];
            let put = keyspace.put(format!("{key:016}"), "").ttl(Duration::from_millis(ttl_ms));
            let (version, end) = match put.await {
                Ok(written) => (written.version.0, CallEnd::Ok),
                Err(error) => (0, outcome_of(&error)),
            };
            calls.push(actor.number, began, end, ExpiryOp::Write { key, ttl_ms, version });
        }
    }

    async fn read_final(client: Client, calls: Calls<ExpiryOp>) -> Result<(), String> {
        read(&client.keyspace(Self::NAME), &calls, 0).await.map_err(|error| error.to_string())
    }

    fn check(calls: &[Call<ExpiryOp>]) -> Vec<Violation> {
        expiry::check(calls)
    }
}

async fn read(keyspace: &Keyspace, calls: &Calls<ExpiryOp>, client: u32) -> Result<(), Error> {
    let (began, mut version, mut shown) = (calls.now_us(), 0, Vec::new());
    let mut pages = keyspace.scan(..).pages();
    while let Some(page) = pages.try_next().await? {
        version = page.version.0;
        shown.extend(page.entries.iter().map(|entry| {
            let number = std::str::from_utf8(&entry.key).ok().and_then(|key| key.parse().ok());
            (number.unwrap_or(u64::MAX), entry.version.0)
        }));
    }
    calls.push(client, began, CallEnd::Ok, ExpiryOp::Scan { version, shown });
    Ok(())
}
