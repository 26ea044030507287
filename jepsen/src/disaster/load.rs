//! Writes to a keyspace of its own, and records every write in a ledger.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::NewKeyspace;
use coracle_jepsen_check::ledger::{Change, Ledger, Record, Stop, Writers, acks};
use coracle_jepsen_check::rng;
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::sleep;

use super::text;
use crate::cluster::SimCluster;

/// The keyspace's name.
pub(super) const KEYSPACE: &str = "ledger";

/// Its history: the shortest, so that only a hold keeps its changes through a long outage.
const HISTORY: Duration = Duration::from_secs(5);

/// Call timeout: longer than a failover.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// How the clients write.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) clients: u32,
    pub(super) pause_ms_max: u64,
    /// The keys that each client overwrites and deletes. With `None`, every write puts a new key.
    pub(super) keys: Option<u64>,
}

/// The running clients. No two write the same key.
pub(super) struct Load {
    ledger: Arc<Ledger>,
    /// Each ends with its number.
    writers: Writers<u32>,
}

/// All writes of a load that has ended.
pub(super) struct Finished {
    pub(super) record: Record,
    /// The key and version of each acknowledged write: client by client as they ended, and each
    /// client's in their order. What a seed draws from them depends on that order.
    pub(super) acknowledged: Vec<(String, u64)>,
}

/// Creates the keyspace.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let failed = |error: coracle_client::Error| format!("the ledger's keyspace is set up: {error}");
    let admin = client.admin();
    admin.create_keyspace(NewKeyspace::new(KEYSPACE)).await.map_err(failed)?;
    admin.set_history(KEYSPACE, HISTORY, false).await.map(drop).map_err(failed)
}

/// Returns the value of a client's write, which is part of no other value. `write` is the client's
/// number and the write's, with a `-` between them, as is the key that a write makes anew.
pub(super) fn value(write: &str) -> String {
    format!("<ledger {}>", write.replace('-', " "))
}

impl Load {
    /// Starts the clients.
    pub(super) fn start(cluster: &SimCluster, seed: u64, shape: Shape) -> Result<Load, String> {
        let (ledger, mut writers) = (Arc::new(Ledger::default()), Writers::default());
        for number in 1..=shape.clients {
            let name = format!("ledger-{number}");
            let builder = cluster.client(&name).operation_timeout(WRITE_TIMEOUT);
            let (client, rng) = (builder.connect_lazy().map_err(text)?, rng::of(seed, &name));
            writers.spawn(|stop| write(client, number, shape, rng, ledger.clone(), stop));
        }
        Ok(Load { ledger, writers })
    }

    /// Waits for the open calls, and returns all writes.
    pub(super) async fn finish(self) -> Finished {
        let numbers = self.writers.stop().await;
        let (record, mut acknowledged) = (std::mem::take(&mut *self.ledger.record()), Vec::new());
        for number in numbers {
            let (prefix, mut own) = (format!("{number}-"), Vec::new());
            for (key, writes) in record.iter().filter(|(key, _)| key.starts_with(&prefix)) {
                own.extend(
                    acks(writes).map(|(write, ack)| (write.began, key.clone(), ack.version)),
                );
            }
            own.sort();
            acknowledged.extend(own.into_iter().map(|(_, key, version)| (key, version)));
        }
        Finished { record, acknowledged }
    }
}

impl Finished {
    /// Counts the writes that were not refused.
    pub(super) fn count(&self) -> usize {
        self.record.values().flatten().filter(|write| !write.is_refused()).count()
    }
}

async fn write(
    client: Client,
    number: u32,
    shape: Shape,
    mut rng: SeededRng,
    ledger: Arc<Ledger>,
    stop: Stop,
) -> u32 {
    let (keyspace, mut sequence) = (client.keyspace(KEYSPACE), 0_u64);
    while !stop.is_set() {
        sequence += 1;
        let slot = shape.keys.map_or(sequence, |keys| rng.below(keys));
        let change = match shape.keys.is_some() && rng.one_in(5) {
            true => Change::Delete,
            false => Change::put(value(&format!("{number}-{sequence}"))),
        };
        // The ledger has the result.
        let _ = ledger.write(&keyspace, &format!("{number}-{slot}"), change, None).await;
        sleep(Duration::from_millis(1 + rng.below(shape.pause_ms_max))).await;
    }
    client.close().await;
    number
}
