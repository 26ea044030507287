//! Runs continuous writers on every shard and records their acknowledgements in a ledger.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Keyspace, ShardId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Write timeout; longer than any failover worth measuring.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum candidate keys tried to cover all shards.
const PROBES_MAX: u32 = 20_000;

/// Acknowledgement times by shard, and the newest acknowledged version of each key.
#[derive(Default)]
pub struct Ledger {
    acknowledged: Mutex<BTreeMap<u64, Vec<Instant>>>,
    newest: Mutex<BTreeMap<String, u64>>,
    failed: Mutex<Vec<String>>,
}

impl Ledger {
    /// Counts a shard's acknowledgements since `moment`.
    pub fn since(&self, shard: u64, moment: Instant) -> usize {
        let acknowledged = self.acknowledged.lock();
        let all = acknowledged.get(&shard).map_or(&[][..], Vec::as_slice);
        all.len() - all.partition_point(|at| *at < moment)
    }

    /// Returns a shard's [`longest_gap`] between acknowledgements.
    pub fn longest_gap(&self, shard: u64, from: Instant, to: Instant) -> Duration {
        let acknowledged = self.acknowledged.lock();
        let all = acknowledged.get(&shard).map_or(&[][..], Vec::as_slice);
        longest_gap(all, from, to)
    }

    /// Counts the recorded acknowledgements.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.lock().values().map(Vec::len).sum()
    }

    /// Discards acknowledgement times before `moment`.
    pub fn forget_before(&self, moment: Instant) {
        for all in self.acknowledged.lock().values_mut() {
            all.retain(|at| *at >= moment);
        }
    }

    /// Returns the errors of failed writes.
    pub fn failed(&self) -> Vec<String> {
        self.failed.lock().clone()
    }

    /// Lists the keys whose newest acknowledged write is missing.
    pub async fn lost(&self, client: &Client) -> Result<Vec<String>, String> {
        let newest = self.newest.lock().clone();
        let mut lost = Vec::new();
        for (key, version) in newest {
            let found = client.get(key.clone()).timeout(WRITE_TIMEOUT).await;
            let found = found.map_err(|error| format!("read {key} back: {error}"))?;
            let found = found.map_or(0, |entry| entry.version.0);
            if found < version {
                lost.push(format!("{key} was acknowledged at {version} but is at {found}"));
            }
        }
        Ok(lost)
    }
}

/// The running writers.
pub struct WriteLoad {
    /// Outcomes of their writes.
    pub ledger: Arc<Ledger>,
    stop: watch::Sender<bool>,
    writers: JoinSet<()>,
}

impl WriteLoad {
    /// Starts `per_shard` writers on each shard, with `pause` between writes.
    pub async fn start(
        client: &Client,
        per_shard: usize,
        pause: Duration,
    ) -> Result<WriteLoad, String> {
        let (stop, stopped) = watch::channel(false);
        let mut load = WriteLoad { ledger: Arc::default(), stop, writers: JoinSet::new() };
        for (shard, keys) in keys_of_shards(client, &client.keyspace("default"), per_shard).await? {
            for key in keys {
                let (client, ledger) = (client.clone(), load.ledger.clone());
                load.writers.spawn(write(client, ledger, shard, key, pause, stopped.clone()));
            }
        }
        Ok(load)
    }

    /// Stops the writers.
    pub async fn stop(mut self) -> Arc<Ledger> {
        self.stop.send_replace(true);
        while self.writers.join_next().await.is_some() {}
        self.ledger
    }
}

/// Returns the longest gap, starting at the last response before `from`. A gap still open ends at
/// `to`.
pub fn longest_gap(responses: &[Instant], from: Instant, to: Instant) -> Duration {
    let first = responses.partition_point(|at| *at < from);
    let mut last = first.checked_sub(1).map_or(from, |at| responses[at]);
    let mut longest = Duration::ZERO;
    for at in responses[first..].iter().copied().take_while(|at| *at <= to).chain([to]) {
        longest = longest.max(at - last);
        last = at;
    }
    longest
}

/// Finds keys on every shard by writing candidates; each response names its shard.
pub async fn keys_of_shards(
    client: &Client,
    keyspace: &Keyspace,
    per_shard: usize,
) -> Result<BTreeMap<ShardId, Vec<String>>, String> {
    let map = client.admin().map().await.map_err(|error| error.to_string())?;
    // The meta group has no arc.
    let shards = map.shards.iter().filter(|shard| shard.id.0 != 0);
    let mut keys: BTreeMap<ShardId, Vec<String>> =
        shards.map(|shard| (shard.id, Vec::new())).collect();
    for number in 0..PROBES_MAX {
        if keys.values().all(|keys| keys.len() >= per_shard) {
            return Ok(keys);
        }
        let key = format!("load-{number}");
        let written = keyspace.put(key.clone(), "first").await;
        let written = written.map_err(|error| format!("the first write of {key}: {error}"))?;
        let found = keys.get_mut(&written.served.shard);
        if let Some(keys) = found.filter(|keys| keys.len() < per_shard) {
            keys.push(key);
        }
    }
    Err(format!("{PROBES_MAX} keys do not cover every shard"))
}

async fn write(
    client: Client,
    ledger: Arc<Ledger>,
    shard: ShardId,
    key: String,
    pause: Duration,
    stopped: watch::Receiver<bool>,
) {
    let mut number = 0_u64;
    while !*stopped.borrow() {
        number += 1;
        let value = format!("{number:0100}");
        match client.put(key.clone(), value).timeout(WRITE_TIMEOUT).await {
            Ok(written) => {
                let now = Instant::now();
                ledger.acknowledged.lock().entry(shard.0).or_default().push(now);
                ledger.newest.lock().insert(key.clone(), written.version.0);
            }
            Err(error) => ledger.failed.lock().push(format!("{key}: {error}")),
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_include_both_edges_of_the_window() {
        let ledger = Ledger::default();
        let began = Instant::now();
        let at = |ms: u64| began + Duration::from_millis(ms);
        ledger.acknowledged.lock().insert(1, [0, 10, 500, 510, 900].map(at).to_vec());
        assert_eq!(ledger.longest_gap(1, at(100), at(600)).as_millis(), 490);
        assert_eq!(ledger.longest_gap(1, at(505), at(1_000)).as_millis(), 390);
        assert_eq!(ledger.longest_gap(1, at(950), at(2_000)).as_millis(), 1_100);
        assert_eq!(ledger.longest_gap(2, at(0), at(70)).as_millis(), 70);
        assert_eq!(ledger.since(1, at(500)), 3);
    }
}
