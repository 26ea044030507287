//! Opens watches on Coracle or etcd, each with a stream and a task of its own, and counts and times
//! the changes that they receive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, Event};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::cluster::{Cluster, connect};
use crate::failure::Failure;
use crate::peer::etcd::Etcd;
use crate::peer::etcd_api::{Kv, WatchRequest, WatchResponse};

/// Connections that the watches of a system share. A multiple of the three nodes.
const CONNECTIONS: usize = 12;

/// Watches that open at the same time; few enough for a node to admit them all.
const OPENING_MAX: usize = 64;

/// Longest wait for a watch to open, or for changes that are due. Beyond it the run fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// The connections to a system, which its watches use in turn.
pub(super) enum Source {
    Coracle(Vec<Client>),
    Etcd(Vec<Kv>),
}

/// The number of changes in each item of a watch.
type Counts = BoxStream<'static, Result<u64, String>>;

/// Open watches. Dropping it closes them.
pub(super) struct Readers {
    /// A task ends only with its watch, and returns the reason.
    tasks: JoinSet<String>,
    /// Changes received by each watch.
    counts: Vec<Arc<AtomicU64>>,
    /// Times at which changes arrived. It has room for one per watch, and drops later ones.
    arrivals: mpsc::Receiver<Instant>,
}

impl Source {
    /// Creates clients for watches, apart from the writers'.
    pub(super) fn of_cluster(cluster: &Cluster) -> Result<Source, Failure> {
        connect(&cluster.addresses(), CONNECTIONS).map(Source::Coracle)
    }

    /// Opens such connections to etcd.
    pub(super) fn of_etcd(etcd: &Etcd) -> Result<Source, Failure> {
        etcd.connect(CONNECTIONS).map(Source::Etcd)
    }

    /// Opens one watch per prefix, and waits until all are open.
    pub(super) async fn open(&self, prefixes: Vec<Bytes>) -> Result<Readers, Failure> {
        let opening = prefixes.into_iter().enumerate().map(|(at, prefix)| async move {
            let opened = timeout(PATIENCE, self.open_one(at, prefix)).await;
            opened.map_err(|elapsed| elapsed.to_string())?
        });
        let watches: Result<Vec<Counts>, String> =
            stream::iter(opening).buffer_unordered(OPENING_MAX).try_collect().await;
        Ok(Readers::start(watches.map_err(Failure::of("open a watch"))?))
    }

    async fn open_one(&self, at: usize, prefix: Bytes) -> Result<Counts, String> {
        let mut counts: Counts = match self {
            Source::Coracle(clients) => {
                let events = clients[at % clients.len()].watch(..).prefix(prefix).stream();
                let counts = events.map_ok(|event| u64::from(matches!(event, Event::Change(_))));
                counts.map_err(|error| error.to_string()).boxed()
            }
            Source::Etcd(connections) => {
                let mut kv = connections[at % connections.len()].clone();
                let responses = kv.watch(WatchRequest::of_prefix(prefix)).await;
                let responses = responses.map_err(|status| status.to_string())?;
                let count = |response: Result<WatchResponse, tonic::Status>| match response {
                    Ok(response) if response.canceled => Err("etcd canceled it".to_owned()),
                    Ok(response) => Ok(response.events.len() as u64),
                    Err(status) => Err(status.to_string()),
                };
                responses.map(count).boxed()
            }
        };
        // Both systems confirm a watch with an item without changes.
        match counts.try_next().await? {
            Some(0) => Ok(counts),
            _ => Err("the stream did not begin with a confirmation".to_owned()),
        }
    }
}

impl Readers {
    fn start(watches: Vec<Counts>) -> Readers {
        let (arrived, arrivals) = mpsc::channel(watches.len().max(1));
        let mut readers = Readers { tasks: JoinSet::new(), counts: Vec::new(), arrivals };
        for watch in watches {
            let count = Arc::new(AtomicU64::new(0));
            readers.counts.push(count.clone());
            readers.tasks.spawn(read(watch, count, arrived.clone()));
        }
        readers
    }

    /// Returns the changes that all watches together have received. Fails if one has ended.
    pub(super) fn changes(&mut self) -> Result<u64, Failure> {
        if let Some(ended) = self.tasks.try_join_next() {
            let reason = ended.map_err(Failure::of("read a watch"))?;
            return Err(Failure::new(format!("a watch ended: {reason}")));
        }
        Ok(self.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum())
    }

    /// Waits for one change on every watch, and returns the times of their arrival. Call it after
    /// every write.
    pub(super) async fn arrivals(&mut self) -> Result<Vec<Instant>, Failure> {
        let (mut times, wanted) = (Vec::new(), self.counts.len());
        while times.len() < wanted {
            let Ok(Some(time)) = timeout(PATIENCE, self.arrivals.recv()).await else {
                self.changes()?;
                let text = format!("a change reached only {} of {wanted} watches", times.len());
                return Err(Failure::new(text));
            };
            times.push(time);
        }
        Ok(times)
    }

    /// Closes the watches.
    pub(super) async fn close(mut self) {
        self.tasks.shutdown().await;
    }
}

async fn read(mut watch: Counts, count: Arc<AtomicU64>, arrived: mpsc::Sender<Instant>) -> String {
    loop {
        match watch.try_next().await {
            Ok(Some(0)) => {}
            Ok(Some(changes)) => {
                count.fetch_add(changes, Ordering::Relaxed);
                // Under load the channel is full, which spares each change a reading of the clock.
                if let Ok(permit) = arrived.try_reserve() {
                    permit.send(Instant::now());
                }
            }
            Ok(None) => return "the server closed its stream".to_owned(),
            Err(error) => return error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(items: Vec<Result<u64, String>>) -> Counts {
        stream::iter(items).chain(stream::pending()).boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_change_fails_the_run() {
        let mut readers = Readers::start(vec![watch(vec![Ok(0), Ok(3)]), watch(vec![Ok(0)])]);
        let failure = readers.arrivals().await.unwrap_err();
        assert_eq!(failure.to_string(), "a change reached only 1 of 2 watches");
        assert_eq!(readers.changes().unwrap(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_ends_fails_the_run() {
        let mut readers = Readers::start(vec![watch(vec![Err("gone".to_owned())])]);
        tokio::time::sleep(PATIENCE).await;
        assert_eq!(readers.changes().unwrap_err().to_string(), "a watch ended: gone");
    }
}
