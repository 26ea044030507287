//! Checks that a queue exists before a push, so that no task waits under a misspelt name or in the
//! wrong ring.

use coracle_proto::queue_keys::{self, QueueKey};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::store;
use crate::client::Keyspace;
use crate::error::{Error, ErrorKind};

/// Fails unless a queue was created or has tasks. `queues` is the keyspace of the queues in the
/// ring of the keyspace `owner`. Only the first call in a minute reads.
pub(crate) async fn require(
    queues: &Keyspace,
    queue: &str,
    owner: &str,
    deadline: Instant,
) -> Result<(), Error> {
    let (known, now_ms) = (&queues.context.driver.known_queues, queues.server_time_ms());
    if known.lock().has(queues.name(), queue, now_ms.unwrap_or(0)) {
        return Ok(());
    }
    if !find(queues, queue, deadline).await? {
        let has_rings = queues.context.driver.watcher.routes.table().has_rings();
        let (place, flag) = match has_rings {
            true => (format!(" in the ring of keyspace {owner:?}"), format!(" -k {owner}")),
            false => Default::default(),
        };
        let message = format!(
            "there is no queue {queue:?}{place}: check the name, or run `coracle queue create \
             {queue}{flag}` first"
        );
        return Err(Error::unsent(ErrorKind::NotFound, message));
    }
    known.lock().add(queues.name(), queue);
    Ok(())
}

/// Returns whether a queue exists. One that only its tasks show is marked as created, so that it
/// outlasts them.
pub(super) fn find<'a>(
    queues: &'a Keyspace,
    queue: &'a str,
    deadline: Instant,
) -> BoxFuture<'a, Result<bool, Error>> {
    let left = move || deadline.saturating_duration_since(Instant::now());
    Box::pin(async move {
        let created = QueueKey::Created.encode(queue);
        match queues.get(created.clone()).timeout(left()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Ok(None) => {}
            result => return result.map(|_| true),
        }
        let scan = queues.scan(..).prefix(queue_keys::prefix(queue)).keys_only().limit(1);
        let has_tasks = match store::read_all(scan.timeout(left())).await {
            // A producer needs no grant to scan.
            Err(error) if error.kind() == ErrorKind::NotAllowed => false,
            result => result?.0.iter().any(|entry| queue_keys::shows_queue(&entry.key)),
        };
        if has_tasks {
            // The push reports what refuses writes.
            drop(queues.put(created, "").timeout(left()).await);
        }
        Ok(has_tasks)
    })
}
