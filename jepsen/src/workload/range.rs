//! Runs the range workload: one client deletes ranges in steps while others write into them.

use std::time::Duration;

use coracle_client::{Client, Error, Keyspace};
use futures_util::TryStreamExt;

use super::{Seat, Workload, end_of};
use crate::checker::Violation;
use crate::checker::ranges::{self, Act};
use crate::history::calls::{Call, Calls, End};

/// Number of ranges; each has keys in every shard.
const RANGES: u64 = 4;
/// Keys per step; small, so that a delete takes several steps.
const STEP_KEYS: u32 = 3;

/// The delete-range workload.
pub struct Range;

impl Workload for Range {
    type Act = Act;
    const NAME: &'static str = "range";
    const CLIENTS: u32 = 3;
    const PAUSE: Duration = Duration::from_millis(60);

    /// The first client deletes and scans ranges. The others write each key once.
    async fn work(mut seat: Seat, calls: Calls<Act>) {
        let (keyspace, mut turn) = (seat.client.keyspace(Self::NAME), 0);
        while seat.goes_on().await {
            let range = seat.dice.below(RANGES);
            if seat.number == 1 {
                match seat.dice.one_in(3) {
                    true => clear(&keyspace, &calls, range).await,
                    // A failed read observes nothing, so it is not recorded.
                    false => drop(read(&keyspace, &calls, seat.number, range).await),
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
                continue;
            }
            turn += 1;
            let (began, key) = (calls.now_us(), seat.own(turn));
            let put = keyspace.put(format!("{range}/{key:016}"), "").await;
            let end = put.map_or_else(|error| end_of(&error), |_| End::Ok);
            calls.push(seat.number, began, end, Act::Write { range, key });
        }
    }

    async fn look(client: Client, calls: Calls<Act>) -> Result<(), String> {
        let keyspace = client.keyspace(Self::NAME);
        for range in 0..RANGES {
            read(&keyspace, &calls, 0, range).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn judge(calls: &[Call<Act>]) -> Vec<Violation> {
        ranges::check(calls)
    }
}

/// Deletes a range, and records when the first response confirmed the fence: later writes survive.
async fn clear(keyspace: &Keyspace, calls: &Calls<Act>, range: u64) {
    let (began, mut fixed_us) = (calls.now_us(), None);
    let deleted = keyspace.delete_range(..).prefix(format!("{range}/")).step_keys(STEP_KEYS);
    let mut steps = deleted.stream();
    let end = loop {
        match steps.try_next().await {
            Ok(Some(_)) => fixed_us = fixed_us.or_else(|| Some(calls.now_us())),
            Ok(None) => break End::Ok,
            // The range may be partly deleted.
            Err(_) => break End::Unknown,
        }
    };
    let fixed_us = fixed_us.unwrap_or_else(|| calls.now_us());
    calls.push(1, began, end, Act::Clear { range, fixed_us });
}

async fn read(
    keyspace: &Keyspace,
    calls: &Calls<Act>,
    client: u32,
    range: u64,
) -> Result<(), Error> {
    let (began, mut keys) = (calls.now_us(), Vec::new());
    let mut entries = keyspace.scan(..).prefix(format!("{range}/")).stream();
    while let Some(entry) = entries.try_next().await? {
        let key = std::str::from_utf8(&entry.key).ok().and_then(|key| key.split_once('/'));
        // Unparsable data maps to a number that no client writes, so the checker reports it.
        keys.push(key.and_then(|(_, key)| key.parse().ok()).unwrap_or(u64::MAX));
    }
    calls.push(client, began, End::Ok, Act::Scan { range, keys });
    Ok(())
}
