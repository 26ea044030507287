//! Checks that one large store reclaims expired and deleted data automatically while writes keep
//! their rate. Uses no servers, because their log would slow down loading this much data.
//!
//! `reclaim --store 20` takes 10 minutes and 25 GB of disk.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_jepsen_live::testbed::Quantiles;
use coracle_jepsen_live::testbed::disk_usage::bytes_under;
use coracle_jepsen_live::testbed::noise::noise;
use coracle_storage::state::{
    Batch, FilterState, OpenState, ReplicaState, RocksEngines, StateOptions, key, value,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::statvfs;

const GIB: u64 = 1 << 30;
const KEYSPACE: u32 = 1;
/// Size of the preloaded values.
const VALUE_BYTES: u64 = 8 << 10;
/// One key in this many stays live.
const LIVE_ONE_IN: u64 = 20;
/// Keys per write batch.
const BATCH: u64 = 64;
/// Size of the incompressible block that values are sliced from.
const NOISE_BYTES: usize = 64 << 20;
/// Background writes: value size, keys per batch, and batches per second; 10 MB/s in total.
const BACKGROUND: (usize, u64, u32) = (1_000, 20, 500);
/// Measurement time for writes before reclamation starts.
const BASELINE: Duration = Duration::from_secs(10);
/// Disk space needed per stored byte during loading and compaction.
const SPACE_FACTOR: f64 = 1.5;
/// Time limit for reclaiming the garbage.
const CLEARED_MAX: Duration = Duration::from_secs(900);
/// Time for which a store's size must be unchanged to count as settled.
const SETTLES: Duration = Duration::from_secs(3);
/// Time limit for settling; longer than running compactions take on a busy machine.
const SETTLES_MAX: Duration = Duration::from_secs(60);
/// Fraction of the target write rate below which a second counts as stalled.
const SLOW: f64 = 0.5;

/// Runs the test with `gib` GiB of garbage, of which at most `left_max` percent may remain. Prints
/// the results and returns whether it passed.
pub(crate) fn run(gib: u64, left_max: f64, seed: u64) -> Result<bool, String> {
    let temporary = Scratch::make((gib * GIB) as f64 * SPACE_FACTOR)?;
    let dir = temporary.dir.join("store");
    let options = StateOptions { seed, ..StateOptions::default() };
    let on_fatal = Arc::new(|error: &coracle_storage::Error| eprintln!("WRONG: {error}"));
    let engines = RocksEngines::on_disk(&options, on_fatal).map_err(text)?;
    let store = ReplicaState::open(&engines, &dir, OpenState { create: true }).map_err(text)?;
    let keys = gib * GIB / VALUE_BYTES;
    let began = Instant::now();
    let clock = fill(&store, keys, seed).map_err(text)?;
    let before = settled(&dir)?;
    println!("{:.1} GiB on disk, written in {:.0?}", gibibytes(before), began.elapsed());
    let cleared = AtomicBool::new(false);
    let (rates, took, reclaimed) = std::thread::scope(|scope| {
        let writes = scope.spawn(|| background_writes(&store, keys, clock, &cleared, seed));
        std::thread::sleep(BASELINE);
        // Set the filter state that a node would have after its next flush.
        let threshold = clock;
        store.filter().set(FilterState { clock, threshold, index: 1, ..FilterState::default() });
        let began = Instant::now();
        let reclaimed = compact_garbage(&store);
        let took = began.elapsed();
        cleared.store(true, Ordering::Release);
        (writes.join().expect("the writer does not panic"), took, reclaimed)
    });
    reclaimed.map_err(text)?;
    let rates = rates.map_err(text)?;
    store.flush().map_err(text)?;
    let after = settled(&dir)?;
    // All background writes are live, because each key is written once.
    let background = rates.iter().map(|(bytes, _)| *bytes).sum::<u64>();
    let live = before / LIVE_ONE_IN;
    let left = after.saturating_sub(background + live) as f64 * 100.0 / (before - live) as f64;
    println!(
        "{:.1} GiB after {took:.0?}, including {:.1} GiB live and {:.1} GiB newly written: \
         {left:.1} % of the garbage remains",
        gibibytes(after),
        gibibytes(live),
        gibibytes(background)
    );
    let (quiet, busy) = rates.split_at((BASELINE.as_secs() as usize).min(rates.len()));
    let slow = print_rates("before", quiet) + print_rates("meanwhile", busy);
    let lost = wrong_keys(&store, keys).map_err(text)?;
    if lost > 0 {
        println!("WRONG: {lost} keys are live but missing, or dead but present");
    }
    if slow > 0 {
        println!("WRONG: writes ran below half their rate for {slow} seconds");
    }
    if left > left_max {
        println!("WRONG: more than {left_max} % is left");
    }
    let passed = lost == 0 && slow == 0 && left <= left_max;
    println!("{}", if passed { "PASS" } else { "FAIL" });
    Ok(passed)
}

/// A large scratch directory that is removed however this process exits.
struct Scratch {
    dir: PathBuf,
    /// Process that removes the directory when its standard input closes.
    guard: Child,
}

impl Scratch {
    /// Creates the directory. Fails if fewer than `bytes` are free.
    fn make(bytes: f64) -> Result<Scratch, String> {
        let dir = tempfile::tempdir().map_err(|error| format!("a directory: {error}"))?;
        let space = statvfs(dir.path()).map_err(|error| error.to_string())?;
        let free = (space.f_bavail * space.f_frsize) as f64;
        if free < bytes {
            let [wanted, free] = [bytes, free].map(|bytes| bytes / GIB as f64);
            let dir = dir.path().display();
            return Err(format!("{dir}: need {wanted:.0} GiB, but only {free:.0} GiB are free"));
        }
        let mut guard = Command::new("sh");
        guard.args(["-c", "trap '' HUP INT TERM; read -r _; rm -rf \"$0\""]).arg(dir.path());
        // A separate process group shields the guard from terminal signals to this process.
        let guard = guard.stdin(Stdio::piped()).process_group(0).spawn();
        let guard = guard.map_err(|error| format!("sh: {error}"))?;
        Ok(Scratch { dir: dir.keep(), guard })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(self.guard.stdin.take());
        let _ = self.guard.wait();
    }
}

fn text(error: coracle_storage::Error) -> String {
    error.to_string()
}

fn gibibytes(bytes: u64) -> f64 {
    bytes as f64 / GIB as f64
}

fn disk(dir: &Path) -> Result<u64, String> {
    bytes_under(dir).map_err(|error| format!("{}: {error}", dir.display()))
}

/// Returns the store's size once it is stable. A running compaction holds much of the data twice.
fn settled(dir: &Path) -> Result<u64, String> {
    let (began, mut before) = (Instant::now(), disk(dir)?);
    loop {
        std::thread::sleep(SETTLES);
        let now = disk(dir)?;
        if now == before || began.elapsed() >= SETTLES_MAX {
            return Ok(now);
        }
        before = now;
    }
}

fn user_key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

fn expires(number: u64) -> bool {
    !number.is_multiple_of(LIVE_ONE_IN) && !number.is_multiple_of(2)
}

/// Writes all keys in order and deletes half of those that do not stay live. Returns a version at
/// which the other half has expired.
fn fill(store: &ReplicaState, keys: u64, seed: u64) -> Result<u64, coracle_storage::Error> {
    let noise = noise(seed, NOISE_BYTES);
    let mut random = SmallRng::seed_from_u64(seed);
    let (expires_at, deleted_at) = (keys + 1, keys + 2);
    for from in (0..keys).step_by(BATCH as usize) {
        let mut batch = Batch::new();
        for number in from..(from + BATCH).min(keys) {
            let at = random.random_range(0..NOISE_BYTES - VALUE_BYTES as usize);
            let bytes = noise.slice(at..at + VALUE_BYTES as usize);
            let expires_at = if expires(number) { expires_at } else { 0 };
            let stored = value::Value { tombstone: false, expires_at, bytes };
            batch.put(key::data(KEYSPACE, &user_key(number), number + 1), stored.encode());
        }
        store.write(batch)?;
    }
    let marker = value::Value { tombstone: true, expires_at: 0, bytes: Bytes::new() }.encode();
    let deleted =
        (0..keys).filter(|number| !number.is_multiple_of(LIVE_ONE_IN) && !expires(*number));
    for numbers in deleted.collect::<Vec<_>>().chunks(4_096) {
        let mut batch = Batch::new();
        for number in numbers {
            let at = key::data(KEYSPACE, &user_key(*number), deleted_at);
            batch.put(at, marker.clone());
        }
        store.write(batch)?;
    }
    store.flush()?;
    Ok(deleted_at + 1)
}

/// Compacts garbage ranges as a node does, until none is worth compacting.
fn compact_garbage(store: &ReplicaState) -> Result<(), coracle_storage::Error> {
    let began = Instant::now();
    while began.elapsed() < CLEARED_MAX {
        let ranges = store.garbage()?;
        println!("after {:.0?}: {} ranges to compact", began.elapsed(), ranges.len());
        if ranges.is_empty() {
            break;
        }
        ranges.into_iter().try_for_each(|range| store.compact(Some(range)))?;
    }
    Ok(())
}

/// Inserts keys between the existing ones at a constant rate until `stop` is set. Returns the bytes
/// written and the slowest write for each second.
fn background_writes(
    store: &ReplicaState,
    keys: u64,
    clock: u64,
    stop: &AtomicBool,
    seed: u64,
) -> Result<Vec<(u64, Duration)>, coracle_storage::Error> {
    let (value_bytes, batch_keys, per_second) = BACKGROUND;
    let noise = noise(seed ^ 1, NOISE_BYTES);
    let mut random = SmallRng::seed_from_u64(seed ^ 1);
    let (began, mut seconds) = (Instant::now(), Vec::new());
    for number in 0.. {
        if stop.load(Ordering::Acquire) {
            // The last second is incomplete.
            seconds.pop();
            break;
        }
        let due = Duration::from_secs(1) * number / per_second;
        std::thread::sleep(due.saturating_sub(began.elapsed()));
        let mut batch = Batch::new();
        for _ in 0..batch_keys {
            let at = random.random_range(0..NOISE_BYTES - value_bytes);
            let bytes = noise.slice(at..at + value_bytes);
            let mut user_key = user_key(random.random_range(0..keys)).to_vec();
            user_key.extend_from_slice(&number.to_be_bytes());
            let stored = value::Value { tombstone: false, expires_at: 0, bytes };
            batch.put(
                key::data(KEYSPACE, &user_key, clock + 1 + u64::from(number)),
                stored.encode(),
            );
        }
        let (bytes, asked) = (batch.bytes(), Instant::now());
        store.write(batch)?;
        let second = began.elapsed().as_secs() as usize;
        seconds.resize(seconds.len().max(second + 1), (0, Duration::ZERO));
        let (written, longest) = &mut seconds[second];
        (*written, *longest) = (*written + bytes, asked.elapsed().max(*longest));
    }
    Ok(seconds)
}

/// Prints the write rate and returns the number of stalled seconds.
fn print_rates(when: &str, seconds: &[(u64, Duration)]) -> usize {
    let (value_bytes, batch_keys, per_second) = BACKGROUND;
    let asked = value_bytes as u64 * batch_keys * u64::from(per_second);
    let rates: Vec<u64> = seconds.iter().map(|(bytes, _)| *bytes).collect();
    let longest: Vec<Duration> = seconds.iter().map(|(_, longest)| *longest).collect();
    let mean = rates.iter().sum::<u64>() / (rates.len() as u64).max(1);
    println!(
        "writes {when}: {:.1} MB/s, slowest of {} seconds {:.1} MB/s; the longest write of each second: {}",
        mean as f64 / 1e6,
        rates.len(),
        rates.iter().min().copied().unwrap_or(0) as f64 / 1e6,
        Quantiles::of(&longest),
    );
    rates.iter().filter(|rate| (**rate as f64) < asked as f64 * SLOW).count()
}

/// Counts the preloaded keys that are wrongly present or absent.
fn wrong_keys(store: &ReplicaState, keys: u64) -> Result<u64, coracle_storage::Error> {
    let mut wrong = 0;
    for number in 0..keys {
        // Check all live keys and a sample of the others.
        let live = number.is_multiple_of(LIVE_ONE_IN);
        if live || number.is_multiple_of(97) {
            let found = store.get_at(KEYSPACE, &user_key(number), u64::MAX)?;
            let is_there = found.is_some_and(|found| !found.is_absent_at(u64::MAX));
            wrong += u64::from(is_there != live);
        }
    }
    Ok(wrong)
}
