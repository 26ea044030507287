//! Uses a named lock: it renews itself, passes to a waiter, and fences off a former holder.
//!
//! A holder can pause at any moment, even just after `is_held`. So it guards its writes: one atomic
//! batch checks the lock's key and writes the data. A resource outside Coracle must instead refuse
//! tokens below the highest that it has seen.
//!
//! ```sh
//! cargo run -p coracle-client --example lock                      # in memory
//! cargo run -p coracle-client --example lock -- 127.0.0.1:7401    # a cluster
//! ```

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, EntityRule, Error, Keyspace, Lock, Operation};

/// Time after which the lock of a dead holder is free.
const TTL: Duration = Duration::from_secs(5);

/// Writes the protected data, unless the lock has expired or changed hands.
async fn write(reports: &Keyspace, lock: &Lock, value: &'static str) -> Result<bool, Error> {
    let outcome = reports.batch([lock.guard(), Operation::put("report/data", value)]).await?;
    Ok(outcome.applied.is_some())
}

/// Runs the example.
pub(crate) async fn run(kv: &Client) -> Result<(), Error> {
    let rule = EntityRule::Delimiter(b'/');
    let new = NewKeyspace { entity_rule: rule, ..NewKeyspace::new("example-locks") };
    kv.admin().create_keyspace(new).await?;
    let reports = kv.keyspace("example-locks");
    let report = reports.lock("report/lock", TTL);

    let ada = report.acquire().await?;
    assert!(write(&reports, &ada, "by ada").await?, "the holder may write");

    // Grace waits for longer than the TTL, but the client renews Ada's lock.
    assert!(report.acquire_within(TTL + Duration::from_secs(1)).await?.is_none());
    assert!(ada.is_held());

    let (grace, released) = tokio::join!(report.acquire(), ada.release());
    assert!(released?, "Ada held the lock to the end");
    let grace = grace?;
    assert!(grace.token() > ada.token(), "the later holder has the higher token");
    assert!(write(&reports, &grace, "by grace").await?);

    // A task of Ada's has stalled, and resumes unaware that the lock has changed hands.
    assert!(!write(&reports, &ada, "by ada, too late").await?, "Ada is fenced off");
    let data = reports.get("report/data").await?.expect("the data exists");
    assert_eq!(data.value, "by grace");
    grace.release().await?;
    println!("lock: a former holder was fenced off");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let kv = match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await?,
        None => fake.client().await,
    };
    run(&kv).await
}
