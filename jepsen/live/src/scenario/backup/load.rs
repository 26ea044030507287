//! Writes to several keyspaces, and records each write in the ledger and each request's timing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, EntityRule, Error, Keyspace, Operation, Outcome};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::ledger::{Change, Ledger, Write};

/// The keyspace that exists from the start.
pub(super) const DEFAULT: &str = "default";
/// The keyspace in which no key expires.
pub(super) const ORDERS: &str = "orders";
/// The keyspace that holds most of the bytes.
pub(super) const SENSORS: &str = "sensors";
/// The keyspaces and their entity rules. A unit's name has eight bytes.
pub(super) const KEYSPACES: [(&str, EntityRule); 3] = [
    (DEFAULT, EntityRule::Whole),
    (ORDERS, EntityRule::Delimiter(b'/')),
    (SENSORS, EntityRule::Prefix(8)),
];

const WRITERS: usize = 6;
/// Units that one writer uses at a time. Few enough that most writes meet an existing key.
const UNITS: u64 = 20;
/// A writer's pause between requests.
const PAUSE: Duration = Duration::from_millis(15);
/// TTLs that end before the base, around the restore, and after the test.
const TTL_MS: [u64; 5] = [300, 20_000, 45_000, 100_000, 3_600_000];
/// The client's default timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of impatient writers; shorter than an election, so that some outcomes stay unknown.
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);
/// Puts in flight while a keyspace is filled.
const FILL_IN_FLIGHT: usize = 16;

/// One request of the load.
pub(super) struct Request {
    pub(super) began: Instant,
    pub(super) took: Duration,
    pub(super) error: Option<String>,
}

#[derive(Default)]
struct Shared {
    ledger: Mutex<Ledger>,
    requests: Mutex<Vec<Request>>,
    is_impatient: AtomicBool,
    is_stopped: AtomicBool,
}

/// The running writers. Dropping it stops them.
pub(super) struct Load {
    shared: Arc<Shared>,
    writers: JoinSet<()>,
}

/// Returns a random value of hex digits.
pub(super) fn value(rng: &mut SeededRng, bytes: usize) -> Bytes {
    let words: Vec<String> = (0..bytes / 16).map(|_| format!("{:016x}", rng.next_u64())).collect();
    words.concat().into()
}

/// Writes these keys, each as a unit of its own.
pub(super) async fn fill(
    client: &Client,
    keyspace: &'static str,
    entries: Vec<(String, Bytes)>,
    ledger: &mut Ledger,
) -> Result<(), String> {
    let handle = &client.keyspace(keyspace);
    let puts = stream::iter(entries).map(|(key, value)| async move {
        let written = handle.put(key.clone(), value.clone()).timeout(4 * TIMEOUT).await;
        written.map(|written| (key, value, written.version.0))
    });
    let written = puts.buffer_unordered(FILL_IN_FLIGHT).try_collect::<Vec<_>>().await;
    for (key, value, version) in written.map_err(|error| format!("fill {keyspace}: {error}"))? {
        let changes = vec![(key.clone(), Change::Put { value, ttl_ms: None })];
        ledger.record(keyspace, &key, Write { changes, version: Some(version) });
    }
    Ok(())
}

impl Load {
    /// Starts the writers, which add to `ledger`.
    pub(super) fn start(client: &Client, ledger: Ledger, seed: u64) -> Load {
        let shared = Arc::new(Shared { ledger: Mutex::new(ledger), ..Shared::default() });
        let mut writers = JoinSet::new();
        for number in 0..WRITERS {
            let rng = coracle_jepsen_check::rng::of(seed, &format!("writer {number}"));
            writers.spawn(write_until_stopped(client.clone(), number, rng, Arc::clone(&shared)));
        }
        Load { shared, writers }
    }

    /// Returns the highest version that was acknowledged so far.
    pub(super) fn highest_version(&self) -> u64 {
        self.shared.ledger.lock().highest_version()
    }

    /// Makes half of the writers give up early, or wait as usual.
    pub(super) fn set_impatient(&self, is_impatient: bool) {
        self.shared.is_impatient.store(is_impatient, Ordering::Relaxed);
    }

    /// Waits for the requests in flight, and returns the records.
    pub(super) async fn stop(self) -> (Ledger, Vec<Request>) {
        let Load { shared, writers } = self;
        shared.is_stopped.store(true, Ordering::Relaxed);
        writers.join_all().await;
        let ledger = std::mem::take(&mut *shared.ledger.lock());
        let requests = std::mem::take(&mut *shared.requests.lock());
        (ledger, requests)
    }
}

async fn write_until_stopped(
    client: Client,
    number: usize,
    mut rng: SeededRng,
    shared: Arc<Shared>,
) {
    let name = KEYSPACES[number % KEYSPACES.len()].0;
    let keyspace = client.keyspace(name);
    let (mut units, mut next): (Vec<u64>, u64) = ((0..UNITS).collect(), UNITS);
    while !shared.is_stopped.load(Ordering::Relaxed) {
        sleep(PAUSE).await;
        let slot = rng.below(UNITS) as usize;
        let unit = format!("w{number}u{:05}", units[slot]);
        let changes = draw(name, &unit, units[slot], &mut rng);
        let is_impatient = number < WRITERS / 2 && shared.is_impatient.load(Ordering::Relaxed);
        let timeout = if is_impatient { SHORT_TIMEOUT } else { TIMEOUT };
        let began = Instant::now();
        let error = if rng.one_in(5) {
            keyspace.get(changes[0].0.clone()).timeout(timeout).await.err()
        } else {
            let result = send(&keyspace, &changes, timeout).await;
            if !result.as_ref().is_err_and(|error| error.outcome() == Outcome::NotApplied) {
                let version = result.as_ref().ok().copied();
                shared.ledger.lock().record(name, &unit, Write { changes, version });
                // Units also retire at random, so that old writes remain to be compared.
                if version.is_none() || rng.one_in(10) {
                    (units[slot], next) = (next, next + 1);
                }
            }
            result.err()
        };
        let (took, error) = (began.elapsed(), error.map(|error| error.to_string()));
        shared.requests.lock().push(Request { began, took, error });
    }
}

/// Draws the changes of one write to the unit with this name and number.
fn draw(keyspace: &str, unit: &str, number: u64, rng: &mut SeededRng) -> Vec<(String, Change)> {
    // Each key with whether it is a counter.
    let keys: Vec<(String, bool)> = if keyspace == DEFAULT {
        vec![(unit.to_owned(), number.is_multiple_of(4))]
    } else {
        let (first, count) = (rng.below(5), 1 + rng.below(4));
        let field = |offset| (first + offset) % 5;
        (0..count).map(field).map(|field| (format!("{unit}/{field}"), field == 0)).collect()
    };
    let change = |(key, is_counter): (String, bool)| {
        let change = if rng.one_in(5) {
            Change::Delete
        } else if is_counter {
            Change::Increment(rng.below(200) as i64 - 100)
        } else {
            let ttl_ms = TTL_MS[rng.below(TTL_MS.len() as u64) as usize];
            let ttl_ms = (keyspace != ORDERS && rng.one_in(3)).then_some(ttl_ms);
            Change::Put { value: value(rng, 64), ttl_ms }
        };
        (key, change)
    };
    keys.into_iter().map(change).collect()
}

/// Sends one change as a plain request, or several as a batch. Returns the version.
async fn send(
    keyspace: &Keyspace,
    changes: &[(String, Change)],
    timeout: Duration,
) -> Result<u64, Error> {
    let [(key, change)] = changes else {
        let outcome = keyspace.batch(changes.iter().map(operation)).timeout(timeout).await?;
        return Ok(outcome.applied.expect("a batch without conditions is applied").0);
    };
    let written = match change {
        Change::Put { value, ttl_ms } => {
            let put = keyspace.put(key.clone(), value.clone()).timeout(timeout);
            match ttl_ms {
                Some(ms) => put.ttl(Duration::from_millis(*ms)).await?,
                None => put.await?,
            }
        }
        Change::Delete => keyspace.delete(key.clone()).timeout(timeout).await?,
        Change::Increment(by) => {
            keyspace.increment(key.clone(), *by).timeout(timeout).await?.written
        }
    };
    Ok(written.version.0)
}

fn operation((key, change): &(String, Change)) -> Operation {
    match change {
        Change::Put { value, ttl_ms: None } => Operation::put(key.clone(), value.clone()),
        Change::Put { value, ttl_ms: Some(ms) } => {
            Operation::put(key.clone(), value.clone()).ttl(Duration::from_millis(*ms))
        }
        Change::Delete => Operation::delete(key.clone()),
        Change::Increment(by) => Operation::increment(key.clone(), *by),
    }
}
