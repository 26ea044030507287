//! Points the workloads and the epilogue at a ring. They create their keyspaces, queues and
//! subscriptions through these functions, which use `default` outside a [`scope`].

use coracle_client::admin::NewKeyspace;
use coracle_client::subscription::Subscription;
use coracle_client::{Client, Error, Keyspace, Queue, Snapshot};
use coracle_proto::feed_keys::{QUEUES, name_in};
use coracle_proto::layout::DEFAULT_RING;

tokio::task_local! {
    static RING: &'static str;
}

/// Runs `work` in a ring. Unless that is `default`, it must already have a queue.
pub fn scope<F: Future>(ring: &'static str, work: F) -> impl Future<Output = F::Output> {
    RING.scope(ring, work)
}

/// Returns the name of the calling task's ring, unless that is `default`.
pub(crate) fn other() -> Option<&'static str> {
    RING.try_with(|ring| *ring).ok().filter(|ring| *ring != DEFAULT_RING)
}

pub(crate) async fn create_keyspace(client: &Client, new: NewKeyspace) -> Result<(), Error> {
    client.admin().create_keyspace_in(other().unwrap_or(DEFAULT_RING), new, true).await.map(drop)
}

/// Returns the keyspace of the ring's queues.
pub(crate) fn queues(client: &Client) -> Keyspace {
    client.keyspace(name_in(QUEUES, other().unwrap_or_default()))
}

/// Returns a keyspace that names the ring.
fn owner(client: &Client) -> Keyspace {
    other().map_or_else(|| client.keyspace("default"), |_| queues(client))
}

pub(crate) fn queue(client: &Client, name: &str) -> Queue {
    owner(client).queue(name)
}

pub(crate) fn subscribe(client: &Client, name: &str) -> Subscription {
    owner(client).subscribe(name).of_any_keyspace()
}

/// Takes a snapshot that covers the ring.
pub(crate) async fn snapshot(client: &Client) -> Result<Snapshot, Error> {
    match other() {
        Some(_) => queues(client).snapshot().await,
        None => client.snapshot().await,
    }
}
