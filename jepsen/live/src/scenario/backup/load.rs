//! Writes to several keyspaces, and records each request in a ledger.
//!
//! Writes go to *units*: sets of keys in one entity, which one client writes one request at a time.
//! A write of unknown outcome may be applied at any later time, so it is the last of its unit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, EntityRule, Outcome};
use coracle_jepsen_check::ledger::{Change, Ledger, Request, Stop, Writers};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;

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

/// The record of all requests.
#[derive(Default)]
pub(super) struct Ledgers {
    /// The writes to each of the [`KEYSPACES`].
    writes: [Ledger; KEYSPACES.len()],
    reads: Ledger,
}

/// The running writers. Dropping it stops them.
pub(super) struct Load {
    pub(super) ledgers: Arc<Ledgers>,
    is_impatient: Arc<AtomicBool>,
    writers: Writers,
}

/// Returns a random value of hex digits.
pub(super) fn value(rng: &mut SeededRng, bytes: usize) -> Bytes {
    let words: Vec<String> = (0..bytes / 16).map(|_| format!("{:016x}", rng.next_u64())).collect();
    words.concat().into()
}

/// Puts these keys.
pub(super) async fn fill(
    client: &Client,
    keyspace: &str,
    entries: Vec<(String, Bytes)>,
    ledgers: &Ledgers,
) -> Result<(), String> {
    let (handle, ledger) = (&client.keyspace(keyspace), ledgers.of(keyspace));
    let puts = stream::iter(entries).map(|(key, value)| async move {
        ledger.write(handle, &key, Change::put(value), Some(4 * TIMEOUT)).await.map(drop)
    });
    let written = puts.buffer_unordered(FILL_IN_FLIGHT).try_collect::<()>().await;
    written.map_err(|error| format!("fill {keyspace}: {error}"))
}

impl Ledgers {
    /// Returns the ledger of a keyspace's writes.
    pub(super) fn of(&self, keyspace: &str) -> &Ledger {
        let at = KEYSPACES.iter().position(|(name, _)| *name == keyspace);
        &self.writes[at.expect("the load writes only its own keyspaces")]
    }

    /// Returns all reads and writes, and a batch once.
    pub(super) fn requests(&self) -> Vec<Request> {
        let mut requests: Vec<Request> = Vec::new();
        for ledger in self.writes.iter().chain([&self.reads]) {
            requests.extend(ledger.record().values().flatten().cloned());
        }
        requests.sort_by_key(|request| request.began);
        requests.dedup_by(|one, other| one.began == other.began && one.fate == other.fate);
        requests
    }

    /// Returns the versions of the acknowledged writes.
    pub(super) fn versions(&self) -> BTreeSet<u64> {
        let mut versions = BTreeSet::new();
        for ledger in &self.writes {
            let record = ledger.record();
            versions
                .extend(record.values().flatten().filter_map(Request::ack).map(|it| it.version));
        }
        versions
    }

    /// Returns the highest version that was acknowledged so far.
    pub(super) fn highest_version(&self) -> u64 {
        self.versions().pop_last().unwrap_or(0)
    }
}

impl Load {
    /// Starts the writers, which add to `ledgers`.
    pub(super) fn start(client: &Client, ledgers: Ledgers, seed: u64) -> Load {
        let (ledgers, is_impatient) = (Arc::new(ledgers), Arc::new(AtomicBool::new(false)));
        let mut writers = Writers::default();
        for number in 0..WRITERS {
            let rng = coracle_jepsen_check::rng::of(seed, &format!("writer {number}"));
            let (ledgers, is_impatient) = (ledgers.clone(), is_impatient.clone());
            writers.spawn(|stop| write(client.clone(), number, rng, ledgers, is_impatient, stop));
        }
        Load { ledgers, is_impatient, writers }
    }

    /// Makes half of the writers give up early, or wait as usual.
    pub(super) fn set_impatient(&self, is_impatient: bool) {
        self.is_impatient.store(is_impatient, Ordering::Relaxed);
    }

    /// Waits for the requests in flight, and returns the record.
    pub(super) async fn stop(self) -> Arc<Ledgers> {
        self.writers.stop().await;
        self.ledgers
    }
}

async fn write(
    client: Client,
    number: usize,
    mut rng: SeededRng,
    ledgers: Arc<Ledgers>,
    is_impatient: Arc<AtomicBool>,
    stop: Stop,
) {
    let name = KEYSPACES[number % KEYSPACES.len()].0;
    let (keyspace, ledger) = (client.keyspace(name), ledgers.of(name));
    let (mut units, mut next): (Vec<u64>, u64) = ((0..UNITS).collect(), UNITS);
    while !stop.is_set() {
        sleep(PAUSE).await;
        let slot = rng.below(UNITS) as usize;
        let unit = format!("w{number}u{:05}", units[slot]);
        let changes = draw(name, &unit, units[slot], &mut rng);
        let is_short = number < WRITERS / 2 && is_impatient.load(Ordering::Relaxed);
        let timeout = if is_short { SHORT_TIMEOUT } else { TIMEOUT };
        if rng.one_in(5) {
            // The ledger has the result.
            let _ = ledgers.reads.read(&keyspace, &changes[0].0, Some(timeout)).await;
            continue;
        }
        let result = match changes.as_slice() {
            [(key, change)] => {
                ledger.write(&keyspace, key, change.clone(), Some(timeout)).await.map(drop)
            }
            changes => ledger.write_batch(&keyspace, changes, timeout).await,
        };
        let retires = match result {
            // Units also retire at random, so that old writes remain to be compared.
            Ok(()) => rng.one_in(10),
            Err(error) => error.outcome() != Outcome::NotApplied,
        };
        if retires {
            (units[slot], next) = (next, next + 1);
        }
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
