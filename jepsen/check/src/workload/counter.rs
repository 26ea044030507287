//! Runs the counter workload: clients increment shared counters, each with several calls in flight.

use std::time::Duration;

use coracle_client::{Client, Entry, Error, Keyspace};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::{Actor, Workload, outcome_of};
use crate::checker::Violation;
use crate::checker::counters::{self, CounterOp};
use crate::history::calls::{Call, CallEnd, Calls};

/// Number of counters: a few per shard, with several clients on each.
const KEYS: u64 = 8;
/// Maximum number of calls in flight per client.
const IN_FLIGHT_MAX: usize = 4;
/// Timeouts for some increments: a short one that often leaves the outcome unknown, and a long one
/// that keeps retrying while later calls complete.
const TIMEOUTS: [Duration; 2] = [Duration::from_millis(60), Duration::from_secs(10)];

/// The counter workload.
pub struct Counter;

impl Workload for Counter {
    type Op = CounterOp;
    const NAME: &'static str = "counter";
    const CLIENTS: u32 = 4;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn work(mut actor: Actor, calls: Calls<CounterOp>) {
        let (keyspace, mut in_flight) =
            (actor.client.keyspace(Self::NAME), FuturesUnordered::new());
        while actor.proceed_polling(&mut in_flight, IN_FLIGHT_MAX).await {
            let (key, is_read) = (actor.rng.below(KEYS), actor.rng.one_in(5));
            let timeout = TIMEOUTS.get(actor.rng.below(16) as usize).copied();
            let (keyspace, calls, client) = (keyspace.clone(), calls.clone(), actor.number);
            in_flight.push(async move {
                if is_read {
                    // A failed read observes nothing, so it is not recorded.
                    let _ = read_two(&keyspace, &calls, client, [key, (key + 1) % KEYS]).await;
                } else {
                    add(&keyspace, &calls, client, key, timeout).await;
                }
            });
        }
        while in_flight.next().await.is_some() {}
    }

    async fn read_final(client: Client, calls: Calls<CounterOp>) -> Result<(), String> {
        let keyspace = client.keyspace(Self::NAME);
        for key in 0..KEYS {
            let began = calls.now_us();
            let entry = keyspace.get(key.to_string()).await.map_err(|error| error.to_string())?;
            calls.push(0, began, CallEnd::Ok, CounterOp::Read { key, value: value(entry) });
        }
        Ok(())
    }

    fn check(calls: &[Call<CounterOp>]) -> Vec<Violation> {
        counters::check(calls)
    }
}

fn value(entry: Option<Entry>) -> u64 {
    let text = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    // An unparsable value exceeds every possible count, so the checker reports it.
    text.map_or(0, |text| text.parse().unwrap_or(u64::MAX))
}

async fn add(
    keyspace: &Keyspace,
    calls: &Calls<CounterOp>,
    client: u32,
    key: u64,
    timeout: Option<Duration>,
) {
    let (began, increment) = (calls.now_us(), keyspace.increment(key.to_string(), 1));
    let increment = match timeout {
        Some(timeout) => increment.timeout(timeout),
        None => increment,
    };
    let (value, end) = match increment.await {
        Ok(counter) => (counter.value as u64, CallEnd::Ok),
        Err(error) => (0, outcome_of(&error)),
    };
    calls.push(client, began, end, CounterOp::Add { key, value });
}

/// Reads two counters in one call, possibly across shards.
async fn read_two(
    keyspace: &Keyspace,
    calls: &Calls<CounterOp>,
    client: u32,
    keys: [u64; 2],
) -> Result<(), Error> {
    let began = calls.now_us();
    let entries = keyspace.multi_get(keys.map(|key| key.to_string())).await?;
    for (key, entry) in keys.into_iter().zip(entries) {
        calls.push(client, began, CallEnd::Ok, CounterOp::Read { key, value: value(entry) });
    }
    Ok(())
}
