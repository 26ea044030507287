//! Measures availability by continuously writing and reading keys on every shard. The longest gap
//! between responses is the shard's downtime. A read older than an acknowledged write counts as a
//! lost write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_client::{Client, Keyspace, ShardId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::testbed::load::{keys_of_shards, longest_gap};

/// Keyspace of the probes.
pub(super) const NAME: &str = "probes";
/// Probe keys per shard.
const PER_SHARD: usize = 1;
/// Pause between requests. With the normal latency, it sets the resolution of a gap.
const PAUSE: Duration = Duration::from_millis(15);
/// Maximum age of the last response for a key to count as available.
const RECENT: Duration = Duration::from_millis(300);

/// Response times of the reads, or of the writes, of one key.
#[derive(Default)]
struct Responses {
    answered: Vec<Instant>,
    /// Start time of the last successful request.
    sent: Option<Instant>,
}

/// State of one probe key.
#[derive(Default)]
struct ProbeKey {
    reads: Mutex<Responses>,
    writes: Mutex<Responses>,
    /// The newest version that was acknowledged.
    acknowledged: AtomicU64,
    /// The shard that acknowledged that version.
    shard: AtomicU64,
}

/// Longest gaps between responses.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Gaps {
    pub(super) reads: Duration,
    pub(super) writes: Duration,
}

/// The running probes.
pub(super) struct Probes {
    keys: Vec<Arc<ProbeKey>>,
    /// Lost writes with their time of detection.
    lost: Arc<Mutex<Vec<(Instant, String)>>>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Probes {
    /// Starts probing every current shard.
    pub(super) async fn start(client: &Client) -> Result<Probes, String> {
        let keyspace = client.keyspace(NAME);
        let (stop, stopped) = watch::channel(false);
        let (mut keys, mut tasks) = (Vec::new(), JoinSet::new());
        let lost: Arc<Mutex<Vec<_>>> = Arc::default();
        for key in keys_of_shards(client, &keyspace, PER_SHARD).await?.into_values().flatten() {
            let known = Arc::new(ProbeKey::default());
            tasks.spawn(write(keyspace.clone(), key.clone(), known.clone(), stopped.clone()));
            let reader = (keyspace.clone(), key, known.clone());
            tasks.spawn(read(reader, lost.clone(), stopped.clone()));
            keys.push(known);
        }
        Ok(Probes { keys, lost, stop, tasks })
    }

    /// Returns the shards being probed. Splits and merges change this set and can leave shards out.
    pub(super) fn shards(&self) -> BTreeSet<ShardId> {
        self.keys.iter().map(|key| ShardId(key.shard.load(Ordering::SeqCst))).collect()
    }

    /// Returns whether all keys are currently readable and writable. Ignores requests sent before
    /// `since`, which prove nothing about later events.
    pub(super) fn available(&self, since: Instant) -> (bool, bool) {
        let now = Instant::now();
        let is_available = |responses: &Mutex<Responses>| responses.lock().available(since, now);
        (
            self.keys.iter().all(|key| is_available(&key.reads)),
            self.keys.iter().all(|key| is_available(&key.writes)),
        )
    }

    /// Returns the longest gaps of any key and discards older samples.
    pub(super) fn gaps(&self, from: Instant, to: Instant) -> Gaps {
        let longest = |responses: &Mutex<Responses>| {
            let mut responses = responses.lock();
            let gap = longest_gap(&responses.answered, from, to);
            let last = responses.answered.last().copied();
            responses.answered.retain(|at| *at >= to || Some(*at) == last);
            gap
        };
        let mut gaps = Gaps::default();
        for key in &self.keys {
            gaps.reads = gaps.reads.max(longest(&key.reads));
            gaps.writes = gaps.writes.max(longest(&key.writes));
        }
        gaps
    }

    /// Returns the lost writes detected since `since`.
    pub(super) fn lost(&self, since: Instant) -> Vec<String> {
        let lost = self.lost.lock();
        lost.iter().filter(|(at, _)| *at >= since).map(|(_, what)| what.clone()).collect()
    }

    /// Stops the probes.
    pub(super) async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Responses {
    fn add(&mut self, sent: Instant, answered: Instant) {
        self.answered.push(answered);
        self.sent = Some(sent);
    }

    fn available(&self, since: Instant, now: Instant) -> bool {
        let is_new = self.sent.is_some_and(|sent| sent >= since);
        is_new && self.answered.last().is_some_and(|last| now.duration_since(*last) < RECENT)
    }
}

async fn write(
    keyspace: Keyspace,
    key: String,
    known: Arc<ProbeKey>,
    stopped: watch::Receiver<bool>,
) {
    while !*stopped.borrow() {
        let sent = Instant::now();
        // A failure shows up as a gap and needs no other record.
        if let Ok(written) = keyspace.put(key.clone(), "probe").await {
            known.acknowledged.fetch_max(written.version.0, Ordering::SeqCst);
            known.shard.store(written.served.shard.0, Ordering::SeqCst);
            known.writes.lock().add(sent, Instant::now());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn read(
    (keyspace, key, known): (Keyspace, String, Arc<ProbeKey>),
    lost: Arc<Mutex<Vec<(Instant, String)>>>,
    stopped: watch::Receiver<bool>,
) {
    while !*stopped.borrow() {
        let (sent, least) = (Instant::now(), known.acknowledged.load(Ordering::SeqCst));
        if let Ok(entry) = keyspace.get(key.clone()).await {
            let now = Instant::now();
            known.reads.lock().add(sent, now);
            let version = entry.map_or(0, |entry| entry.version.0);
            if version < least {
                let what = format!("{key} was acknowledged at {least} but read at {version}");
                lost.lock().push((now, what));
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn availability_needs_a_recent_request_and_response() {
        let began = Instant::now();
        let at = |ms: u64| began + Duration::from_millis(ms);
        let mut responses = Responses::default();
        assert!(!responses.available(at(0), at(0)));
        responses.add(at(100), at(150));
        assert!(responses.available(at(100), at(200)));
        assert!(!responses.available(at(101), at(200)), "the request is too old");
        assert!(!responses.available(at(100), at(450)), "the response is too old");
    }
}
