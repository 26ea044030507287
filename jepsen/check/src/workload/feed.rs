//! Runs the feed workload: each client writes to two keyspaces and watches both. Writes are puts,
//! deletes, batches and delete-ranges, some with TTLs. Streams are dropped and resumed, some from
//! old versions, and compared with scans at their resolved versions.

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{
    Client, EntityRule, Error, ErrorKind, Event, Keyspace, Operation, Version, WatchStream,
};
use coracle_storage_env::fs::faulty::SeededRng;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Actor, Workload, number_in, outcome_of, until_stopped};
use crate::checker::Violation;
use crate::checker::feeds::{self, DELAY_US_MAX, FeedOp, Opening, Seen, Start};
use crate::history::calls::{Call, CallEnd, Calls};
use crate::ring;

/// The keyspaces, by slot. With two, a watch often opens on a node that polls only for the other.
const KEYSPACES: [&str; 2] = ["feed", "feed-long"];
/// History of the first keyspace; short, so that resumed streams meet the GC threshold.
const HISTORY: Duration = Duration::from_secs(5);
/// Entities per keyspace. Their names have two digits, and the first one selects a range.
const ENTITIES: u64 = 20;
/// Keys per entity.
const KEYS: u64 = 3;
/// Entities that a burst writes concurrently.
const BURST_ENTITIES: u64 = 8;
/// Age from which the final read replays changes; within the default history.
const REPLAYED_US: u64 = 40_000_000;
/// Minimum time between a stream's scans, to bound the cost of a run.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Lone writes whose delay the final read measures.
const FINAL_WRITES: u64 = 7;
/// Timeout for a resolved version in the final read: twice their interval in an idle cluster.
const RESOLVED_TIMEOUT: Duration = Duration::from_secs(20);

/// Lead of a read that fixes a future version: longer than a transfer, within the clock bound.
const AHEAD_MS: u64 = 300;
/// Timeout for opening a watch before a transfer, and for the transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Slot of that watch. Even slots watch the first keyspace.
const TRANSFER_SLOT: usize = 2;

/// The feed workload. With `TRANSFERS` it also transfers leaderships, which would disturb the
/// downtimes that real processes measure.
pub struct Feed<const TRANSFERS: bool = false>;

impl<const TRANSFERS: bool> Workload for Feed<TRANSFERS> {
    type Op = FeedOp;
    const NAME: &'static str = "feed";
    const CLIENTS: u32 = 2;
    const PAUSE: Duration = Duration::from_millis(60);

    async fn set_up(client: Client) -> Result<(), Error> {
        for (name, history) in KEYSPACES.into_iter().zip([Some(HISTORY), None]) {
            let mut new = NewKeyspace::new(name);
            (new.entity_rule, new.history) = (EntityRule::Delimiter(b'/'), history);
            ring::create_keyspace(&client, new).await?;
        }
        Ok(())
    }

    async fn work(mut actor: Actor, calls: Calls<FeedOp>) {
        let [short, long] = [0, 1].map(|slot| {
            let watcher = Watcher::new(&actor.client, &calls, actor.number, slot);
            let rng = SeededRng::new(actor.rng.next_u64());
            until_stopped(actor.stop.clone(), watcher.run(rng))
        });
        tokio::join!(biased; write(actor, calls, TRANSFERS), short, long);
    }

    async fn read_final(client: Client, calls: Calls<FeedOp>) -> Result<(), String> {
        Watcher::new(&client, &calls, 0, 1).read_final().await
    }

    fn check(calls: &[Call<FeedOp>]) -> Vec<Violation> {
        feeds::check(calls)
    }
}

async fn write(mut actor: Actor, calls: Calls<FeedOp>, transfers: bool) {
    let mut sequence = 0;
    while actor.proceed().await {
        let keyspace = actor.client.keyspace(KEYSPACES[actor.rng.below(2) as usize]);
        let (began, entity) = (calls.now_us(), actor.rng.below(ENTITIES));
        if actor.rng.one_in(25) {
            let prefix = (entity / 10).to_string();
            let deleted = keyspace.delete_range(..).prefix(prefix.clone()).await;
            let end = deleted.map_or(CallEnd::Unknown, |_| CallEnd::Ok);
            let prefix = qualified(&keyspace, prefix.as_bytes());
            calls.push(actor.number, began, end, FeedOp::Clear { prefix });
            continue;
        }
        if transfers && actor.rng.one_in(40) {
            sequence += 2;
            let values = [actor.unique(sequence - 1), actor.unique(sequence)];
            // Faults can fail any step. What was written and resolved until then is recorded.
            let _ = write_after_transfer(&actor.client, &calls, actor.number, entity, values).await;
            continue;
        }
        if actor.rng.one_in(12) {
            // Shards give concurrent writes equal versions, so their records overlap after a merge.
            let mut puts = Vec::new();
            for at in entity..entity + BURST_ENTITIES {
                sequence += 1;
                let (key, value) = (format!("{:02}/0", at % ENTITIES), actor.unique(sequence));
                puts.push(put(&keyspace, &calls, actor.number, key, value));
            }
            join_all(puts).await;
            continue;
        }
        let (first, count) = (actor.rng.below(KEYS), if actor.rng.one_in(3) { KEYS } else { 1 });
        let (mut effects, mut operations) = (Vec::new(), Vec::new());
        for at in first..first + count {
            sequence += 1;
            let (key, value) = (format!("{entity:02}/{}", at % KEYS), actor.unique(sequence));
            let kind = actor.rng.below(6);
            effects.push((qualified(&keyspace, key.as_bytes()), (kind >= 2).then_some(value)));
            operations.push(match kind {
                0 | 1 => Operation::delete(key),
                2 => Operation::put(key, value.to_string()).ttl(Duration::from_secs(1)),
                _ => Operation::put(key, value.to_string()),
            });
        }
        let (version, end) = match keyspace.batch(operations).await {
            Ok(outcome) => outcome.applied.map_or((0, CallEnd::Fail), |it| (it.0, CallEnd::Ok)),
            Err(error) => (0, outcome_of(&error)),
        };
        calls.push(actor.number, began, end, FeedOp::Write { effects, version });
    }
}

/// Resolves a version that is ahead of the clocks, transfers a shard's leadership, and writes to
/// that shard. Only the version ceiling tells the new leader of the resolved version, unless a
/// write comes between. By chance these steps rarely coincide, because shards are seldom quiet.
async fn write_after_transfer(
    client: &Client,
    calls: &Calls<FeedOp>,
    number: u32,
    entity: u64,
    values: [u64; 2],
) -> Result<(), String> {
    let mut watcher = Watcher::new(client, calls, number, TRANSFER_SLOT);
    let (keyspace, key) = (watcher.keyspace.clone(), format!("{entity:02}/0"));
    let version = put(&keyspace, calls, number, key.clone(), values[0]).await?;
    let read = keyspace.get(key.clone()).read().await;
    let shard = read.map_err(|error| error.to_string())?.served.shard;
    // A watch from now on fixes the newest version of any shard on all of them.
    let other = format!("{:02}/0", (entity + 1) % ENTITIES);
    let ahead = keyspace.get(other).at(Version(version + (AHEAD_MS << 16))).await;
    ahead.map_err(|error| error.to_string())?;
    let mut stream = watcher.open(Start::Now, false);
    watcher.wait(&mut stream, TRANSFER_TIMEOUT, |it| it.resolved.is_some()).await?;
    drop(stream);
    // The write must lie above the resolved version under either leader.
    let admin = client.admin();
    let _ = timeout(TRANSFER_TIMEOUT, admin.transfer_leader(shard, None)).await;
    put(&keyspace, calls, number, key, values[1]).await.map(drop)
}

/// Puts a key and records the call; returns the version.
async fn put(
    keyspace: &Keyspace,
    calls: &Calls<FeedOp>,
    client: u32,
    key: String,
    value: u64,
) -> Result<u64, String> {
    let began = calls.now_us();
    let effects = vec![(qualified(keyspace, key.as_bytes()), Some(value))];
    let written = keyspace.put(key, value.to_string()).await;
    let (version, end) = match &written {
        Ok(written) => (written.version.0, CallEnd::Ok),
        Err(error) => (0, outcome_of(error)),
    };
    calls.push(client, began, end, FeedOp::Write { effects, version });
    written.map(|_| version).map_err(|error| error.to_string())
}

/// Reads one stream after another, and records them.
struct Watcher {
    keyspace: Keyspace,
    calls: Calls<FeedOp>,
    client: u32,
    slot: usize,
    prefix: String,
    /// The changes since the last resolved version.
    changes: Vec<Seen>,
    /// The version to resume after; `None` before the stream's first resolved version.
    resolved: Option<u64>,
}

impl Watcher {
    fn new(client: &Client, calls: &Calls<FeedOp>, number: u32, slot: usize) -> Watcher {
        Watcher {
            keyspace: client.keyspace(KEYSPACES[slot % KEYSPACES.len()]),
            calls: calls.clone(),
            client: number,
            slot,
            prefix: String::new(),
            changes: Vec::new(),
            resolved: None,
        }
    }

    async fn run(mut self, mut rng: SeededRng) {
        // A version that was resolved up to several streams ago, and the end of the history.
        let (mut earlier, mut oldest): (Option<u64>, Option<u64>) = (None, None);
        loop {
            let start = match (oldest.take(), self.resolved, rng.below(8)) {
                (Some(oldest), _, 0..=5) => Start::After(oldest),
                (None, Some(resolved), 0..=3) => Start::After(resolved),
                (None, Some(resolved), 4 | 5) => Start::After(earlier.unwrap_or(resolved)),
                (.., 6) => Start::Now,
                _ => Start::Snapshot,
            };
            if !matches!(start, Start::After(_)) {
                self.prefix = ["", "", "0", "1"][rng.below(4) as usize].to_owned();
            }
            let mut stream = self.open(start, rng.one_in(2));
            let lifetime_ms = [300, 2_000, 8_000][rng.below(3) as usize];
            let end = Instant::now() + Duration::from_millis(rng.below(lifetime_ms));
            let ended = timeout_at(end, self.follow(&mut stream)).await;
            drop(stream);
            if let Ok(Err(error)) = ended
                && error.kind() == ErrorKind::VersionGone
            {
                oldest = error.oldest_version().map(|version| version.0);
                self.record(FeedOp::Gone { slot: self.slot, oldest });
                self.resolved = None;
            }
            if earlier.is_none() || rng.one_in(6) {
                earlier = self.resolved;
            }
            // The GC threshold moves on, so a stream from the oldest version must not wait.
            let pause_ms = if oldest.is_some() { 2 } else { 600 };
            sleep(Duration::from_millis(1 + rng.below(pause_ms))).await;
        }
    }

    fn open(&mut self, start: Start, with_before: bool) -> WatchStream {
        let mut watch = self.keyspace.watch(..).prefix(self.prefix.clone());
        if with_before {
            watch = watch.with_before();
        }
        self.changes.clear();
        self.resolved = None;
        match start {
            Start::Now => {}
            Start::Snapshot => watch = watch.with_snapshot(),
            Start::After(version) => {
                self.resolved = Some(version);
                watch = watch.after(Version(version));
            }
        }
        let prefix = qualified(&self.keyspace, self.prefix.as_bytes());
        let opening = Opening { prefix, start, with_before, is_calm: self.client == 0 };
        self.record(FeedOp::Open { slot: self.slot, opening });
        watch.stream()
    }

    /// Reads a stream until it ends, and scans at some of its resolved versions.
    async fn follow(&mut self, stream: &mut WatchStream) -> Result<(), Error> {
        let mut scan_at = Instant::now() + SCAN_INTERVAL / 4;
        while let Some(event) = stream.try_next().await? {
            if let Some(version) = self.receive(event)
                && Instant::now() >= scan_at
            {
                // A failed scan observes nothing, so it is not recorded.
                let _ = self.scan(version).await;
                scan_at = Instant::now() + SCAN_INTERVAL;
            }
        }
        Ok(())
    }

    /// Records an event; returns the version that it resolves.
    fn receive(&mut self, event: Event) -> Option<u64> {
        match event {
            Event::Change(change) => {
                self.changes.push(Seen {
                    key: qualified(&self.keyspace, &change.key),
                    version: change.version.0,
                    value: change.entry.as_ref().map(|entry| number_in(&entry.value)),
                    expires_at_ms: change.entry.as_ref().and_then(|entry| entry.expires_at_ms),
                    before: change.before.as_ref().map(|entry| entry.version.0),
                });
                None
            }
            Event::Resolved(Version(version)) => {
                let changes = std::mem::take(&mut self.changes);
                self.record(FeedOp::Resolved { slot: self.slot, changes, version });
                self.resolved = Some(version);
                self.resolved
            }
        }
    }

    async fn scan(&self, version: u64) -> Result<(), Error> {
        let scan = self.keyspace.scan(..).prefix(self.prefix.clone()).at(Version(version));
        let (mut scanned, mut entries) = (scan.stream(), Vec::new());
        while let Some(entry) = scanned.try_next().await? {
            entries.push(Seen {
                key: qualified(&self.keyspace, &entry.key),
                version: entry.version.0,
                value: Some(number_in(&entry.value)),
                expires_at_ms: entry.expires_at_ms,
                before: None,
            });
        }
        self.record(FeedOp::Scan { slot: self.slot, version, entries });
        Ok(())
    }

    /// Measures the delay of changes in a quiet cluster, then compares the stream with a scan.
    async fn read_final(mut self) -> Result<(), String> {
        let mut stream = self.open(Start::Snapshot, true);
        self.wait(&mut stream, RESOLVED_TIMEOUT, |it| it.resolved.is_some()).await?;
        // Not measured: the node may still wait for a poll that the last fault has lost.
        let mut version = self.put("00/1").await?;
        for write in 0..FINAL_WRITES {
            // Once the previous write is resolved, a new poll begins and no shard is about to fix
            // a version. So nothing reveals this write soon if that poll misses it.
            self.wait(&mut stream, RESOLVED_TIMEOUT, |it| it.resolved >= Some(version)).await?;
            sleep(Duration::from_millis(2 << write)).await;
            let key = format!("{write:02}/0");
            version = self.put(&key).await?;
            let (began, key) = (self.calls.now_us(), qualified(&self.keyspace, key.as_bytes()));
            let has_arrived = |it: &Watcher| {
                it.resolved >= Some(version)
                    || it.changes.iter().any(|seen| seen.version == version && seen.key == key)
            };
            let longer_than_allowed = Duration::from_micros(DELAY_US_MAX + 100_000);
            let waited = self.wait(&mut stream, longer_than_allowed, has_arrived).await;
            self.calls.push(self.client, began, CallEnd::Ok, FeedOp::Wait { key });
            waited?;
        }
        self.wait(&mut stream, RESOLVED_TIMEOUT, |it| it.resolved >= Some(version)).await?;
        self.scan(self.resolved.unwrap_or(version)).await.map_err(|error| error.to_string())?;
        drop(stream);
        timeout(RESOLVED_TIMEOUT, self.replay(version))
            .await
            .map_err(|_| format!("the replay is stuck for {RESOLVED_TIMEOUT:?}"))?
    }

    /// Reads the changes up to a version again, from the logs that splits and merges have left.
    async fn replay(&mut self, upto: u64) -> Result<(), String> {
        let since_us = self.calls.now_us().saturating_sub(REPLAYED_US);
        let after = self.calls.all().iter().find_map(|call| match call.act {
            FeedOp::Resolved { slot, version, .. } if slot == self.slot => {
                (call.ended_us >= since_us).then_some(version)
            }
            _ => None,
        });
        let mut stream = self.open(Start::After(after.unwrap_or(upto)), false);
        while self.resolved < Some(upto) {
            let event = match stream.try_next().await {
                // The version may have been old when it was resolved.
                Err(error) if error.kind() == ErrorKind::VersionGone => break,
                next => next.map_err(|error| error.to_string())?,
            };
            self.receive(event.ok_or("the watch ended without an error")?);
        }
        Ok(())
    }

    /// Writes a value that no other client writes; returns the version.
    async fn put(&self, key: &str) -> Result<u64, String> {
        let value = self.calls.now_us() << 8;
        put(&self.keyspace, &self.calls, self.client, key.to_owned(), value).await
    }

    /// Reads the stream until the condition holds.
    async fn wait(
        &mut self,
        stream: &mut WatchStream,
        within: Duration,
        holds: impl Fn(&Watcher) -> bool + Send + Sync,
    ) -> Result<(), String> {
        let read = async {
            while !holds(self) {
                let event = stream.try_next().await.map_err(|error| error.to_string())?;
                self.receive(event.ok_or("the watch ended without an error")?);
            }
            Ok::<(), String>(())
        };
        timeout(within, read).await.map_err(|_| format!("the watch is stuck for {within:?}"))?
    }

    fn record(&self, op: FeedOp) {
        self.calls.push(self.client, self.calls.now_us(), CallEnd::Ok, op);
    }
}

/// Returns a key or prefix as the history names it.
fn qualified(keyspace: &Keyspace, key: &[u8]) -> String {
    format!("{}:{}", keyspace.name(), String::from_utf8_lossy(key))
}
