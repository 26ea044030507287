//! Implements a lock with a TTL, so that a crashed holder releases it, and with fencing, so that a
//! slow holder can do no harm.
//!
//! The lock is a key written `if_absent` with a TTL. The version of that write is the *fencing
//! token*: versions of a key only increase, so a later holder has a higher token. The protected
//! resource remembers the highest token it has seen and rejects lower ones. Here the resource is a
//! key of the same entity, so one atomic batch checks the lock and writes the data.
//!
//! ```sh
//! cargo run -p coracle-client --example lock                      # in memory
//! cargo run -p coracle-client --example lock -- 127.0.0.1:7401    # a cluster
//! ```

use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Cas, Client, EntityRule, Error, Keyspace, Operation, Version};

/// Time after which the lock expires and others may acquire it.
const TTL: Duration = Duration::from_millis(1_500);

/// A lock that its holder believes it still holds.
pub(crate) struct HeldLock {
    name: String,
    /// Version of the write that acquired the lock.
    pub(crate) token: Version,
}

/// Acquires the lock if it is free.
pub(crate) async fn acquire(
    locks: &Keyspace,
    name: &str,
    holder: &str,
) -> Result<Option<HeldLock>, Error> {
    let key = format!("{name}/lock");
    match locks.put(key, holder.to_owned()).ttl(TTL).if_absent().await? {
        Cas::Applied(written) => {
            Ok(Some(HeldLock { name: name.to_owned(), token: written.version }))
        }
        Cas::Mismatch { .. } => Ok(None),
    }
}

/// Writes the protected data if the lock still has the holder's version. The lock may have expired
/// and changed hands without the holder noticing.
pub(crate) async fn write(locks: &Keyspace, held: &HeldLock, value: &str) -> Result<bool, Error> {
    let fence = Operation::check(format!("{}/lock", held.name)).if_version(held.token);
    let write = Operation::put(format!("{}/data", held.name), value.to_owned());
    Ok(locks.batch([fence, write]).await?.applied.is_some())
}

/// Releases the lock unless it has changed hands.
pub(crate) async fn release(locks: &Keyspace, held: HeldLock) -> Result<bool, Error> {
    let key = format!("{}/lock", held.name);
    Ok(locks.delete(key).if_version(held.token).await?.is_applied())
}

/// Runs the example. `pause` lets the given time pass.
pub(crate) async fn run(kv: &Client, pause: impl AsyncFn(Duration)) -> Result<(), Error> {
    let rule = EntityRule::Delimiter(b'/');
    let new = NewKeyspace { entity_rule: rule, ..NewKeyspace::new("example-locks") };
    kv.admin().create_keyspace(new).await?;
    let locks = kv.keyspace("example-locks");
    for key in ["report/lock", "report/data"] {
        locks.delete(key).await?;
    }

    let ada = acquire(&locks, "report", "ada").await?.expect("the lock is free");
    assert!(acquire(&locks, "report", "grace").await?.is_none(), "the lock is held");
    assert!(write(&locks, &ada, "by ada").await?, "the holder may write");

    // Ada's process stalls, for example on garbage collection, scheduling or the network.
    pause(TTL * 2).await;
    let grace = acquire(&locks, "report", "grace").await?.expect("the lock has expired");
    assert!(grace.token > ada.token, "the later holder has the higher token");
    assert!(write(&locks, &grace, "by grace").await?);

    // Ada resumes, unaware that the lock has expired.
    assert!(!write(&locks, &ada, "by ada, too late").await?, "Ada is fenced off");
    assert!(!release(&locks, ada).await?, "Ada cannot release Grace's lock");
    let data = locks.get("report/data").await?.expect("the data exists");
    assert_eq!(data.value, "by grace");
    assert!(release(&locks, grace).await?);
    println!("lock: a paused holder was fenced off");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    let kv = client().await?;
    run(&kv, async |pause| tokio::time::sleep(pause).await).await
}
