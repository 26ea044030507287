//! Gives the commands what they take from outside their process: buckets, connections, random
//! numbers, the time of day, threads and Ctrl-C. The simulation replaces them all with a [`World`].
//!
//! A command that runs as one task calls the free functions, which find that task's world. One that
//! needs more tasks takes its [`Environment`] once, and spawns them only through that.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_backup::{Bucket, BucketUrl, Buckets, Error, RealBuckets, Retrying};
use coracle_client::net::Net;
use coracle_client::{Builder, Client};
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

/// The cores of a simulated machine. With two, work overlaps, and a seed means the same everywhere.
const SIMULATED_CORES: usize = 2;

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

    /// Waits for Ctrl-C. By default, nobody presses it.
    fn interrupted(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

/// The machine on which a command runs: a [`World`], or by default the real one.
#[derive(Clone, Default)]
pub struct Environment(Option<Arc<dyn World>>);

/// A spawned task that ends when it is dropped, so that a stopped command sends nothing more.
/// Awaiting it passes its panic on.
#[must_use = "dropping a task ends it"]
pub struct Task<T>(JoinHandle<T>);

/// Runs a command in `world`. On a runtime with one thread, the command starts no other.
pub async fn run<F: Future>(world: Arc<dyn World>, command: F) -> F::Output {
    WORLD.scope(world, command).await
}

impl Environment {
    /// Returns the environment of the calling task.
    pub fn current() -> Environment {
        Environment(WORLD.try_with(Arc::clone).ok())
    }

    /// Spawns asynchronous work, which runs in this environment too.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        // Boxed, so that a large future is compiled into one kind of task only.
        let mut work: BoxFuture<'static, T> = Box::pin(work);
        if let Some(world) = &self.0 {
            work = Box::pin(WORLD.scope(Arc::clone(world), work));
        }
        Task(tokio::spawn(work))
    }

    /// Spawns work that computes or uses the disk. Once started, it runs to its end. It must not
    /// wait for another task, because a world has only one thread.
    pub fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Task<T> {
        match self.0 {
            Some(_) => self.spawn(async move { work() }),
            None => Task(tokio::task::spawn_blocking(work)),
        }
    }

    /// Returns how much blocking work can run at once.
    pub fn cores(&self) -> usize {
        match self.0 {
            Some(_) => SIMULATED_CORES,
            None => std::thread::available_parallelism().map_or(1, usize::from),
        }
    }

    /// Draws a random number.
    pub fn random(&self) -> u64 {
        self.0.as_ref().map_or_else(rand::random, |world| world.random())
    }

    /// Draws a number from 0 to below 1, as for the jitter of a pause.
    pub fn fraction(&self) -> f64 {
        f64::from(self.random() as u32) / (f64::from(u32::MAX) + 1.0)
    }

    /// Returns the wall clock in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        match &self.0 {
            Some(world) => world.now_ms(),
            None => {
                SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
            }
        }
    }

    /// Waits for Ctrl-C, which does not end the process once this was polled. If the signal cannot
    /// be caught, it waits forever.
    pub fn interrupted(&self) -> BoxFuture<'static, ()> {
        match &self.0 {
            Some(world) => world.interrupted(),
            None => Box::pin(async {
                if tokio::signal::ctrl_c().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }),
        }
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match Pin::new(&mut self.0).poll(context) {
            Poll::Ready(Ok(output)) => Poll::Ready(output),
            Poll::Ready(Err(error)) if error.is_panic() => {
                std::panic::resume_unwind(error.into_panic())
            }
            // A cancelled task means that the runtime is shutting down, which ends the caller too.
            Poll::Ready(Err(_)) | Poll::Pending => Poll::Pending,
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Opens the bucket at a URL. Its calls outlast an outage of `outage_max`.
pub fn open_bucket(url: &BucketUrl, outage_max: Duration) -> Result<Arc<dyn Bucket>, Error> {
    let opened = WORLD.try_with(|world| world.buckets().open(url));
    let bucket = opened.unwrap_or_else(|_| RealBuckets::new().open(url))?;
    Ok(Arc::new(Retrying::new(bucket, outage_max)))
}

/// Returns whether the bucket at a URL can be used without asking an instance metadata service.
pub fn has_credentials(url: &BucketUrl) -> bool {
    WORLD.try_with(|_| ()).is_ok() || RealBuckets::new().has_credentials(url)
}

/// Returns the builder from which every client of a cluster begins.
pub fn client_builder() -> Builder {
    let replaced = WORLD.try_with(|it| Client::builder().net(it.net()).seed(it.random()));
    replaced.unwrap_or_else(|_| Client::builder())
}

/// Returns the region that `CORACLE_REGION` names. A simulated machine has none.
pub fn region() -> Option<String> {
    let is_real = WORLD.try_with(|_| ()).is_err();
    std::env::var("CORACLE_REGION").ok().filter(|region| is_real && !region.is_empty())
}

/// Returns a random number, as for a fence or the id of an attempt.
pub fn random_id() -> u64 {
    Environment::current().random()
}

/// Returns the salt for an object of a backup.
pub fn salt() -> [u8; 32] {
    let replaced = WORLD.try_with(|it| std::array::from_fn(|_| it.random() as u8));
    replaced.unwrap_or_else(|_| rand::random())
}

/// Returns the wall clock in the unit of operation timestamps.
pub fn now_ms() -> u64 {
    Environment::current().now_ms()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    struct Fixed;

    impl World for Fixed {
        fn buckets(&self) -> &dyn Buckets {
            unreachable!("the tests open no bucket")
        }

        fn net(&self) -> Arc<dyn Net> {
            unreachable!("the tests open no connection")
        }

        fn random(&self) -> u64 {
            u64::MAX
        }

        fn now_ms(&self) -> u64 {
            7
        }
    }

    #[tokio::test]
    async fn spawned_work_keeps_its_world_and_its_thread() {
        let environment = run(Arc::new(Fixed), async { Environment::current() }).await;
        let observe = || (now_ms(), random_id(), thread::current().id());
        let nested =
            environment.spawn(async move { Environment::current().blocking(observe).await });
        assert_eq!(nested.await, (7, u64::MAX, thread::current().id()));
        assert!(environment.fraction() < 1.0);
        assert_ne!(Environment::default().blocking(observe).await.2, thread::current().id());
    }

    #[tokio::test]
    async fn a_dropped_task_ends() {
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        drop(Environment::default().spawn(async move {
            let _sender = sender;
            std::future::pending::<()>().await;
        }));
        assert!(receiver.await.is_err());
    }
}
