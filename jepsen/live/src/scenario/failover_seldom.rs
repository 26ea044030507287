//! Runs clients that seldom call, and so may learn of a failover only through their next call.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_jepsen_check::ledger::{Change, Ledger, acks};
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::testbed::{Quantiles, Testbed};

/// The running clients.
pub(super) struct SeldomClients {
    ledger: Arc<Ledger>,
    /// A signal that also ends their long pauses.
    stop: watch::Sender<bool>,
    callers: JoinSet<()>,
}

impl SeldomClients {
    /// Connects `count` clients with the default timeouts. Each pauses for a random time of up to
    /// `pause_ms_max` before every write.
    pub(super) async fn start(
        testbed: &Testbed,
        count: usize,
        pause_ms_max: u64,
    ) -> Result<SeldomClients, String> {
        let (stop, stopped) = watch::channel(false);
        let (ledger, mut callers) = (Arc::new(Ledger::default()), JoinSet::new());
        for number in 0..count {
            let builder =
                Client::builder().seeds(testbed.cluster.addresses()).name("coracle-jepsen");
            let client = builder.connect().await;
            let client = client.map_err(|error| format!("connect client {number}: {error}"))?;
            callers.spawn(call(client, number, pause_ms_max, ledger.clone(), stopped.clone()));
        }
        Ok(SeldomClients { ledger, stop, callers })
    }

    /// Stops the clients, if there are any. They must have made calls, and none may have failed.
    pub(super) async fn finish(self, testbed: &mut Testbed) {
        if self.callers.is_empty() {
            return;
        }
        self.stop.send_replace(true);
        self.callers.join_all().await;
        let mut latencies = Vec::new();
        for writes in self.ledger.record().values() {
            latencies.extend(acks(writes).map(|(write, _)| write.ended - write.began));
        }
        let (count, took) = (latencies.len(), Quantiles::of(&latencies));
        testbed.require(&format!("clients that seldom call wrote {count} keys: {took}"), count > 0);
        testbed.check("none of their writes failed", &self.ledger.failed());
    }
}

async fn call(
    client: Client,
    number: usize,
    pause_ms_max: u64,
    ledger: Arc<Ledger>,
    mut stopped: watch::Receiver<bool>,
) {
    let keyspace = client.keyspace("default");
    for sequence in 0_u64.. {
        let pause = Duration::from_millis(rand::rng().random_range(0..=pause_ms_max));
        if timeout(pause, stopped.changed()).await.is_ok() {
            break;
        }
        // New keys take each client to all shards.
        let key = format!("seldom-{number}-{sequence}");
        // The ledger has the result.
        let _ = ledger.write(&keyspace, &key, Change::put("v"), None).await;
    }
}
