//! Runs continuous writers on every shard and records their acknowledgements in a ledger.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Keyspace, ShardId};
use coracle_jepsen_check::ledger::{Change, Stop, Writers};

pub use coracle_jepsen_check::ledger::Ledger;

/// Write timeout; longer than any failover worth measuring.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum candidate keys tried to cover all shards.
const PROBES_MAX: u32 = 20_000;

/// The running writers.
pub struct WriteLoad {
    /// Outcomes of their writes.
    pub ledger: Arc<Ledger>,
    writers: Writers,
}

impl WriteLoad {
    /// Starts `per_shard` writers on each shard, with `pause` between writes.
    pub async fn start(
        client: &Client,
        per_shard: usize,
        pause: Duration,
    ) -> Result<WriteLoad, String> {
        let keyspace = client.keyspace("default");
        let mut load = WriteLoad { ledger: Arc::default(), writers: Writers::default() };
        for key in keys_of_shards(client, &keyspace, per_shard).await?.into_values().flatten() {
            let (keyspace, ledger) = (keyspace.clone(), load.ledger.clone());
            load.writers.spawn(|stop| write(keyspace, ledger, key, pause, stop));
        }
        Ok(load)
    }

    /// Stops the writers.
    pub async fn stop(self) -> Arc<Ledger> {
        self.writers.stop().await;
        self.ledger
    }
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

async fn write(keyspace: Keyspace, ledger: Arc<Ledger>, key: String, pause: Duration, stop: Stop) {
    let mut number = 0_u64;
    while !stop.is_set() {
        number += 1;
        let put = Change::put(format!("{number:0100}"));
        // The ledger has the result.
        let _ = ledger.write(&keyspace, &key, put, Some(WRITE_TIMEOUT)).await;
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}
