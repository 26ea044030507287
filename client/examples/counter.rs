//! Keeps an exact count while many tasks increment one counter, responses get lost and leaders
//! move.
//!
//! All attempts of a write carry the same request id, and the cluster applies it once, so the
//! client retries increments like any other write. The outcome is unknown only if the deadline
//! passes without a response, and the error reports that. A service must not simply call again
//! then: the increment might count twice.
//!
//! ```sh
//! cargo run -p coracle-client --example counter                      # in memory
//! cargo run -p coracle-client --example counter -- 127.0.0.1:7401    # a cluster
//! ```

use std::time::Duration;

use coracle_client::testing::FakeCluster;
use coracle_client::{Client, Error, Outcome};

const TASKS: u64 = 16;
const INCREMENTS: u64 = 50;

/// Increments `INCREMENTS` times and returns how many increments were acknowledged.
async fn count(kv: Client, key: String) -> Result<u64, Error> {
    let mut applied = 0;
    for _ in 0..INCREMENTS {
        // Long enough for any failover.
        match kv.increment(key.clone(), 1).timeout(Duration::from_secs(20)).await {
            Ok(_) => applied += 1,
            Err(error) if error.outcome() == Outcome::NotApplied && error.is_retryable() => {
                println!("counter: not applied, and not counted: {error}");
            }
            // The outcome may be unknown: a caller that needs an exact count must investigate.
            Err(error) => return Err(error),
        }
    }
    Ok(applied)
}

/// Runs the example.
pub(crate) async fn run(kv: &Client) -> Result<(), Error> {
    let key = "example-visits";
    kv.delete(key).await?;
    let tasks: Vec<_> =
        (0..TASKS).map(|_| tokio::spawn(count(kv.clone(), key.to_owned()))).collect();
    let mut applied = 0;
    for task in tasks {
        applied += task.await.expect("no task panics")?;
    }
    let entry = kv.get(key).await?.expect("the counter exists");
    assert_eq!(entry.value, applied.to_string(), "every increment counts exactly once");
    println!("counter: {applied} increments, and the counter says {applied}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    run(&client().await?).await
}
