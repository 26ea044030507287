//! Runs scans and watches on the clients of the overload benchmark. They share each client's view
//! of the nodes and its budget of retries, so a mistake in their retries lowers its goodput.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_client::{Client, Error, Event};
use futures_util::{StreamExt, TryStreamExt};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::binding::error_kind;
use crate::workload::key;

/// Timeout of a scan: enough for an idle node, and too short for the queues of an overloaded one.
const SCAN_TIMEOUT: Duration = Duration::from_millis(100);

/// Pause between a client's scans, which keeps them a small part of the servers' work.
const SCAN_PAUSE: Duration = Duration::from_secs(2);

/// Keys of a scan, and of a watch. Each client has its own.
const KEYS: u64 = 10;

/// Pause before a watch that has failed is opened again.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// One task that scans and one that watches for each client. Dropping it ends them.
pub(super) struct Streams {
    _tasks: JoinSet<()>,
    counts: Counts,
}

/// Number of results of each kind.
#[derive(Clone, Default)]
struct Counts(Arc<Mutex<BTreeMap<String, u64>>>);

impl Counts {
    fn add(&self, what: &str, result: Result<(), Error>) {
        let label = match result {
            Ok(()) => what.to_owned(),
            Err(error) => format!("{what} failed: {}", error_kind(error)),
        };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(label).or_default() += 1;
    }
}

impl Streams {
    /// Starts the tasks. The clients' scans are spread evenly over time.
    pub(super) fn start(clients: &[Client]) -> Streams {
        let (mut tasks, counts) = (JoinSet::new(), Counts::default());
        for (at, client) in (0..).zip(clients) {
            let (first, delay) = (u64::from(at) * KEYS, SCAN_PAUSE * at / clients.len() as u32);
            tasks.spawn(scan(client.clone(), first, delay, counts.clone()));
            tasks.spawn(watch(client.clone(), first, counts.clone()));
        }
        Streams { _tasks: tasks, counts }
    }

    /// Returns the number of results of each kind since the last call.
    pub(super) fn take_counts(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut self.counts.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

async fn scan(client: Client, first: u64, delay: Duration, counts: Counts) {
    sleep(delay).await;
    loop {
        let entries = client.scan(key(first)..key(first + KEYS)).timeout(SCAN_TIMEOUT).stream();
        counts.add("scan", entries.try_collect::<Vec<_>>().await.map(drop));
        sleep(SCAN_PAUSE).await;
    }
}

async fn watch(client: Client, first: u64, counts: Counts) {
    loop {
        let mut events = client.watch(key(first)..key(first + KEYS)).stream();
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::Change(_)) => counts.add("change", Ok(())),
                Ok(Event::Resolved(_)) => counts.add("resolved version", Ok(())),
                Err(error) => counts.add("watch", Err(error)),
            }
        }
        sleep(REOPEN_PAUSE).await;
    }
}
