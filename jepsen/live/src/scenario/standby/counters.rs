//! Increments counters, each from one writer, so that the returned values show every write that
//! was lost or applied twice.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::testing::conformance::Handle;
use coracle_client::{Client, Keyspace};
use coracle_jepsen_check::ledger::{Change, Ledger, Stop, Writers};
use tokio::time::sleep;

use crate::testbed::counters::increment;

/// The prefix of the counters' keys.
pub(super) const PREFIX: &str = "counter/";
/// Counters of the Rust client: enough that most shards have one.
const COUNTERS: usize = 8;
/// Counters of each client in another language.
const COUNTERS_PER_DRIVER: usize = 2;
/// Pause between the increments of one counter. Two clusters share the machine.
const PAUSE: Duration = Duration::from_millis(50);

/// The writers. Dropping them stops them.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) ledger: Arc<Ledger>,
    writers: Writers,
}

/// The client through which a counter is incremented.
enum Writer {
    Rust(Box<Keyspace>),
    /// It tells no versions.
    Driver(Box<Handle>),
}

impl Counters {
    pub(super) fn start(client: &Client) -> Counters {
        let mut counters = Counters::default();
        for number in 0..COUNTERS {
            let writer = Writer::Rust(Box::new(client.keyspace("default")));
            counters.add(format!("{PREFIX}rust-{number}"), writer);
        }
        counters
    }

    /// Adds counters that a client in another language increments.
    pub(super) fn add_driver(&mut self, name: &str, handle: &Handle) {
        for number in 0..COUNTERS_PER_DRIVER {
            self.add(format!("{PREFIX}{name}-{number}"), Writer::Driver(Box::new(handle.clone())));
        }
    }

    fn add(&mut self, key: String, writer: Writer) {
        // The counter stands still until its first response.
        self.ledger.record().insert(key.clone(), Vec::new());
        let ledger = self.ledger.clone();
        self.writers.spawn(|stop| writer.run(key, ledger, stop));
    }
}

impl Writer {
    async fn run(self, key: String, ledger: Arc<Ledger>, stop: Stop) {
        while !stop.is_set() {
            // The ledger has the result.
            match &self {
                Writer::Rust(keyspace) => {
                    let _ = ledger.write(keyspace, &key, Change::Increment(1), None).await;
                }
                Writer::Driver(handle) => _ = increment(handle, &key, &ledger).await,
            }
            sleep(PAUSE).await;
        }
    }
}
