//! Runs the expiry workload: writes with TTLs of seconds, scans, and lock-style checks that a key
//! is absent.

use std::time::Duration;

use coracle_client::{Client, Error, Keyspace, Operation};
use futures_util::TryStreamExt;

use super::{Seat, Workload, end_of};
use crate::checker::Violation;
use crate::checker::expiry::{self, Act};
use crate::history::calls::{Call, Calls, End};

/// TTLs, from shorter than a fault to longer than most faults.
const TTL_MS: [u64; 4] = [500, 2_000, 5_000, 15_000];

/// The expiry workload.
pub struct Expiry;

impl Workload for Expiry {
    type Act = Act;
    const NAME: &'static str = "expiry";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    /// The first client scans, the others write.
    async fn work(mut seat: Seat, calls: Calls<Act>) {
        let (keyspace, mut turn) = (seat.client.keyspace(Self::NAME), 0);
        while seat.goes_on().await {
            if seat.number == 1 {
                let _ = read(&keyspace, &calls, seat.number).await;
                tokio::time::sleep(Duration::from_millis(500)).await;
                continue;
            }
            if turn > 0 && seat.dice.one_in(4) {
                let earlier = 1 + seat.dice.below(turn);
                let (began, key) = (calls.now_us(), seat.own(earlier));
                let free = Operation::check(format!("{key:016}")).if_absent();
                // A failed read observes nothing, so it is not recorded.
                if let Ok(told) = keyspace.batch([free]).await {
                    let free_at = told.applied.map(|version| version.0);
                    calls.push(seat.number, began, End::Ok, Act::Ask { key, free_at });
                }
                continue;
            }
            turn += 1;
            let (began, key) = (calls.now_us(), seat.own(turn));
            let ttl_ms = TTL_MS[seat.dice.below(TTL_MS.len() as u64) as usize];
            let put = keyspace.put(format!("{key:016}"), "").ttl(Duration::from_millis(ttl_ms));
            let (version, end) = match put.await {
                Ok(written) => (written.version.0, End::Ok),
                Err(error) => (0, end_of(&error)),
            };
            calls.push(seat.number, began, end, Act::Write { key, ttl_ms, version });
        }
    }

    async fn look(client: Client, calls: Calls<Act>) -> Result<(), String> {
        read(&client.keyspace(Self::NAME), &calls, 0).await.map_err(|error| error.to_string())
    }

    fn judge(calls: &[Call<Act>]) -> Vec<Violation> {
        expiry::check(calls)
    }
}

async fn read(keyspace: &Keyspace, calls: &Calls<Act>, client: u32) -> Result<(), Error> {
    let (began, mut version, mut shown) = (calls.now_us(), 0, Vec::new());
    let mut pages = keyspace.scan(..).pages();
    while let Some(page) = pages.try_next().await? {
        version = page.version.0;
        shown.extend(page.entries.iter().map(|entry| {
            let number = std::str::from_utf8(&entry.key).ok().and_then(|key| key.parse().ok());
            (number.unwrap_or(u64::MAX), entry.version.0)
        }));
    }
    calls.push(client, began, End::Ok, Act::Scan { version, shown });
    Ok(())
}
