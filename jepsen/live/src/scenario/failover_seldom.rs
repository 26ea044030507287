//! Runs clients that seldom call, and so may learn of a failover only through their next call.

use std::time::Duration;

use coracle_client::Client;
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::testbed::Quantiles;

/// Failed calls that the report lists.
const FAILURES_SHOWN_MAX: usize = 10;

/// The running clients.
pub(super) struct SeldomClients {
    stop: watch::Sender<bool>,
    callers: JoinSet<Calls>,
}

/// The outcomes of calls.
#[derive(Default)]
struct Calls {
    latencies: Vec<Duration>,
    failures: Vec<String>,
}

impl SeldomClients {
    /// Connects `count` clients with the default timeouts. Each pauses for a random time of up to
    /// `pause_ms_max` before every write.
    pub(super) async fn start(
        seeds: &[String],
        count: usize,
        pause_ms_max: u64,
    ) -> Result<SeldomClients, String> {
        let (stop, stopped) = watch::channel(false);
        let mut callers = JoinSet::new();
        for number in 0..count {
            let builder = Client::builder().seeds(seeds.to_vec()).name("coracle-jepsen");
            let client = builder.connect().await;
            let client = client.map_err(|error| format!("connect client {number}: {error}"))?;
            callers.spawn(call(client, number, pause_ms_max, stopped.clone()));
        }
        Ok(SeldomClients { stop, callers })
    }

    /// Stops the clients and prints their results. Passes if there are no clients, or if they made
    /// calls and none failed.
    pub(super) async fn finish(self) -> bool {
        let count = self.callers.len();
        if count == 0 {
            return true;
        }
        self.stop.send_replace(true);
        let Calls { mut latencies, mut failures } = Calls::default();
        for calls in self.callers.join_all().await {
            latencies.extend(calls.latencies);
            failures.extend(calls.failures);
        }
        let (answered, failed) = (latencies.len(), failures.len());
        println!(
            "{count} clients that seldom call: {answered} writes acknowledged, {failed} failed"
        );
        println!("their latency: {}", Quantiles::of(&latencies));
        failures.iter().take(FAILURES_SHOWN_MAX).for_each(|line| println!("  {line}"));
        answered > 0 && failed == 0
    }
}

async fn call(
    client: Client,
    number: usize,
    pause_ms_max: u64,
    mut stopped: watch::Receiver<bool>,
) -> Calls {
    let mut calls = Calls::default();
    for sequence in 0_u64.. {
        let pause = Duration::from_millis(rand::rng().random_range(0..=pause_ms_max));
        if timeout(pause, stopped.changed()).await.is_ok() {
            break;
        }
        // New keys take each client to all shards.
        let (key, began) = (format!("seldom-{number}-{sequence}"), Instant::now());
        match client.put(key.clone(), "v").await {
            Ok(_) => calls.latencies.push(began.elapsed()),
            Err(error) => calls.failures.push(format!("{key}: {error}")),
        }
    }
    calls
}
