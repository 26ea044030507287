//! Gives the commands what they take from outside their process: buckets, connections, random
//! numbers and the time of day. The simulation replaces them all with a [`World`].

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use coracle_backup::{Bucket, BucketUrl, Buckets, Error, RealBuckets};
use coracle_client::net::Net;
use coracle_client::{Builder, Client};

tokio::task_local! {
    static WORLD: Arc<dyn World>;
}

/// A replacement for the machine on which a command runs.
pub trait World: Send + Sync {
    /// Returns the object storage.
    fn buckets(&self) -> &dyn Buckets;

    /// Returns the network.
    fn net(&self) -> Arc<dyn Net>;

    /// Draws a random number.
    fn random(&self) -> u64;

    /// Returns the milliseconds since 1970.
    fn now_ms(&self) -> u64;
}

/// Runs a command in `world`. Tasks that it spawns, threads and signals are not replaced, so this
/// does not suit `restore` or a command that waits for an operation.
pub async fn run<F: Future>(world: Arc<dyn World>, command: F) -> F::Output {
    WORLD.scope(world, command).await
}

/// Opens the bucket at a URL.
pub(crate) fn open_bucket(url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error> {
    WORLD.try_with(|it| it.buckets().open(url)).unwrap_or_else(|_| RealBuckets::new().open(url))
}

/// Returns whether the bucket at a URL can be used without asking an instance metadata service.
pub(crate) fn has_credentials(url: &BucketUrl) -> bool {
    WORLD.try_with(|_| ()).is_ok() || RealBuckets::new().has_credentials(url)
}

/// Returns the builder from which every client of a cluster begins.
pub(crate) fn client_builder() -> Builder {
    let replaced = WORLD.try_with(|it| Client::builder().net(it.net()).seed(it.random()));
    replaced.unwrap_or_else(|_| Client::builder())
}

/// Returns a random number, as for a fence or the id of an attempt.
pub(crate) fn random_id() -> u64 {
    WORLD.try_with(|it| it.random()).unwrap_or_else(|_| rand::random())
}

/// Returns the salt for an object of a backup.
pub(crate) fn salt() -> [u8; 32] {
    let replaced = WORLD.try_with(|it| std::array::from_fn(|_| it.random() as u8));
    replaced.unwrap_or_else(|_| rand::random())
}

/// Returns the wall clock in the unit of operation timestamps.
pub fn now_ms() -> u64 {
    WORLD.try_with(|it| it.now_ms()).unwrap_or_else(|_| {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
    })
}
