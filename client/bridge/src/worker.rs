//! Runs one client on the engine's thread: opens it, starts a task for each call, and closes it
//! while it is idle.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use coracle_client::{Client, ErrorKind, Keyspace, KnownCluster, SessionMark, Stats};
use coracle_proto::limits::KEYSPACES_MAX;
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;
use futures_util::FutureExt;
use tokio::task::coop::consume_budget;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, sleep};

use crate::answer::Answer;
use crate::call::Kind;
use crate::deadline::Deadline;
use crate::execute::execute;
use crate::failure::{Failure, interrupted};
use crate::pending::{Caller, Next, PendingCalls, Queued};
use crate::resume::Resumption;
use crate::settings::{TIMEOUT_MAX, Target};
use crate::trace::TRACE;

/// The task that owns a handle's Rust client. However it ends, it answers all pending calls.
pub(crate) struct Worker {
    target: Arc<Target>,
    calls: Arc<PendingCalls>,
    /// `None` before the first call and while idle.
    open: Option<Open>,
    /// What the last client had seen when it became idle.
    mark: Option<SessionMark>,
    /// The cluster of the last client, to which the next is bound.
    cluster: Option<KnownCluster>,
    /// The sum of the counters of earlier clients.
    stats: Stats,
    resumption: Arc<Resumption>,
}

/// An open client.
struct Open {
    client: Client,
    /// Cached, because creating a handle allocates. Emptied at `KEYSPACES_MAX`.
    keyspaces: HashMap<Option<Arc<str>>, Keyspace>,
}

impl Worker {
    pub(crate) fn new(target: Arc<Target>, calls: Arc<PendingCalls>) -> Worker {
        let (stats, resumption) = (Stats::default(), Arc::default());
        Worker { target, calls, open: None, mark: None, cluster: None, stats, resumption }
    }

    /// Serves calls until the handle is closed.
    pub(crate) async fn run(mut self) {
        let calls = self.calls.clone();
        let idle_timeout = self.target.idle_timeout();
        // Calls never reset this timer. When it fires, it is set from the last of them.
        let mut idle = pin!(sleep(idle_timeout));
        let (mut taken, mut tasks) = (Vec::new(), Vec::new());
        loop {
            let next = calls.take(&mut taken);
            tasks.extend(taken.drain(..).filter_map(|queued| self.start(queued)));
            calls.record_tasks(tasks.drain(..));
            // A caller that submits without a break must not keep the tasks from running.
            consume_budget().await;
            match next {
                Next::Take => yield_now().await,
                Next::End => break,
                Next::Wait => tokio::select! {
                    biased;
                    () = calls.changed.notified() => {}
                    () = &mut idle, if self.open.is_some() => {
                        match calls.last_used().map(|last_used| last_used + idle_timeout) {
                            Some(idle_at) if idle_at > Instant::now() => {
                                idle.as_mut().reset(idle_at);
                            }
                            _ => {
                                self.close_idle_client();
                                idle.as_mut().reset(Instant::now() + idle_timeout);
                            }
                        }
                    }
                },
            }
        }
        self.resumption.drop_parked();
        calls.release_locks().await;
        if let Some(open) = self.open.take() {
            open.client.close().await;
        }
    }

    /// Answers a call, or returns the task that will.
    fn start(&mut self, queued: Queued) -> Option<(u64, AbortHandle)> {
        let id = queued.id;
        let result = match (&queued.call.kind, &self.open, &self.mark) {
            (Kind::Stats, ..) => Ok(Answer::Stats(self.total_stats())),
            (Kind::SessionMark, None, Some(mark)) => {
                Ok(Answer::SessionMark(mark.as_bytes().clone()))
            }
            _ => match self.spawn(queued) {
                Ok(task) => return Some((id, task)),
                Err(failure) => Err(failure),
            },
        };
        self.calls.finish(id, result);
        None
    }

    fn spawn(&mut self, Queued { id, call, submitted }: Queued) -> Result<AbortHandle, Failure> {
        let timeout =
            call.timeout.unwrap_or(self.open()?.client.operation_timeout()).min(TIMEOUT_MAX);
        let is_explicit = call.timeout.is_some();
        let deadline = Deadline { at: submitted + timeout, timeout, is_explicit };
        let resumption = self.resumption.clone();
        let (calls, is_write) = (self.calls.clone(), call.is_write());
        let open = self.open()?;
        let names_keyspace = call.keyspace.as_ref().is_some_and(|name| !name.is_empty());
        let (client, keyspace) = (open.client.clone(), open.keyspace(call.keyspace));
        let task = tokio::spawn(async move {
            let caller = Caller { calls: &calls, id, names_keyspace };
            let running =
                pin!(execute(&client, &resumption, caller, keyspace, call.kind, deadline));
            let result = catch_panic(TRACE.scope(call.trace, running), is_write).await;
            resumption.note_cluster(&client);
            calls.finish(id, result);
        });
        Ok(task.abort_handle())
    }

    fn open(&mut self) -> Result<&mut Open, Failure> {
        match &mut self.open {
            Some(open) => Ok(open),
            closed => {
                let client = self.target.open(self.cluster.clone())?;
                if let Some(mark) = &self.mark {
                    client.take_in(mark)?;
                }
                Ok(closed.insert(Open { client, keyspaces: HashMap::new() }))
            }
        }
    }

    /// Drops the client, which stops its tasks, and keeps what the next one continues from.
    fn close_idle_client(&mut self) {
        self.stats = self.total_stats();
        self.resumption.drop_parked();
        if let Some(Open { client, .. }) = self.open.take() {
            self.mark = Some(client.session_mark());
            self.cluster = client.known_cluster();
        }
    }

    fn total_stats(&self) -> Stats {
        let mut total = self.open.as_ref().map(|open| open.client.stats()).unwrap_or_default();
        total.calls += self.stats.calls;
        total.requests += self.stats.requests;
        total.nearest += self.stats.nearest;
        total.moved_on += self.stats.moved_on;
        total.hedges += self.stats.hedges;
        total.hedges_won += self.stats.hedges_won;
        total.queued += self.stats.queued;
        total
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        match std::thread::panicking() {
            true => self.calls.close(|outcome| {
                let message = "the client panicked and is closed: report this as a bug";
                Failure::new(ErrorKind::Internal, outcome, message)
            }),
            false => self.calls.close(Failure::closed),
        }
        self.calls.end();
    }
}

impl Open {
    fn keyspace(&mut self, name: Option<Arc<str>>) -> Keyspace {
        if self.keyspaces.len() > KEYSPACES_MAX {
            self.keyspaces.clear();
        }
        let create = |name: &Option<Arc<str>>| {
            self.client.keyspace(name.as_deref().unwrap_or(DEFAULT_KEYSPACE_NAME))
        };
        self.keyspaces.entry(name).or_insert_with_key(create).clone()
    }
}

/// Turns a panic into an `Internal` failure.
async fn catch_panic(
    call: impl Future<Output = Result<Answer, Failure>>,
    is_write: bool,
) -> Result<Answer, Failure> {
    let result = AssertUnwindSafe(call).catch_unwind().await;
    result.unwrap_or_else(|panic| Err(Failure::panicked(&*panic, interrupted(is_write))))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use coracle_client::NodeId;
    use coracle_client::testing::FakeCluster;

    use super::*;
    use crate::call::{DeleteMode, DeleteRange, Scan};
    use crate::settings::Settings;

    fn target(cluster: &FakeCluster) -> Arc<Target> {
        Arc::new(Target::new(Settings::default(), Some(cluster.clone())).unwrap())
    }

    /// Returns a worker that has used a cluster named `first` and is now idle.
    async fn idle_worker() -> (FakeCluster, Worker) {
        let cluster = FakeCluster::shape().cluster_id("first").start();
        let mut worker = Worker::new(target(&cluster), Arc::default());
        worker.open().unwrap().client.put("k", "first").await.unwrap();
        worker.close_idle_client();
        (cluster, worker)
    }

    #[tokio::test]
    async fn after_an_idle_time_only_the_same_cluster_or_its_successor_is_accepted() {
        let (_, mut worker) = idle_worker().await;
        let other = FakeCluster::shape().cluster_id("other").start();
        let owner = other.client().await;
        owner.put("k", "other").await.unwrap();
        worker.target = target(&other);
        // The second client follows one that never had a map.
        for _ in 0..2 {
            let (client, brief) = (&worker.open().unwrap().client, Duration::from_millis(200));
            client.delete_range(..).all().timeout(brief).await.unwrap_err();
            client.put("k", "stray").timeout(brief).await.unwrap_err();
            worker.close_idle_client();
        }
        assert_eq!(owner.get("k").await.unwrap().unwrap().value, "other");

        worker.target = target(&FakeCluster::shape().cluster_id("next").continues("first").start());
        worker.open().unwrap().client.put("k", "next").await.unwrap();
    }

    #[tokio::test]
    async fn an_idle_client_remembers_the_nodes_beyond_its_seeds() {
        let (cluster, worker) = idle_worker().await;
        cluster.fail_over(NodeId(1));
        let builder = cluster.client_builder().seeds(["n1:7400"]);
        let client = builder.rejoin(worker.cluster.clone().unwrap()).connect().await.unwrap();
        assert_eq!(client.get("k").await.unwrap().unwrap().value, "first");
    }

    /// Runs one call of a scan or a stepwise delete, and returns the next token.
    async fn step(worker: &mut Worker, is_scan: bool, token: &Bytes) -> Result<Bytes, Failure> {
        let (resume_token, mode) = (token.clone(), DeleteMode::Step);
        let kind = match is_scan {
            true => Kind::ScanPage(Scan { resume_token, page_bytes: Some(1), ..Scan::default() }),
            false => Kind::DeleteRange(DeleteRange { resume_token, mode, ..Default::default() }),
        };
        let timeout = Duration::from_secs(20);
        let deadline = Deadline { at: Instant::now() + timeout, timeout, is_explicit: true };
        let open = worker.open()?;
        let (client, keyspace) = (open.client.clone(), open.keyspace(None));
        let caller = Caller { calls: &worker.calls, id: 0, names_keyspace: false };
        match execute(&client, &worker.resumption, caller, keyspace, kind, deadline).await? {
            Answer::Page(page) => Ok(page.resume_token),
            Answer::Deleted(progress) => Ok(progress.resume_token),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_resume_token_is_refused_after_a_switch_to_a_restored_cluster() {
        for is_scan in [true, false] {
            let old = FakeCluster::shape().cluster_id("old").start();
            let new = FakeCluster::shape().cluster_id("new").continues("old").start();
            new.advance(Duration::from_secs(1));
            for client in [old.client().await, new.client().await] {
                for key in ["a", "b", "c"] {
                    client.put(key, "v".repeat(20_000)).await.unwrap();
                }
            }
            let mut worker = Worker::new(target(&old), Arc::default());
            let token = step(&mut worker, is_scan, &Bytes::new()).await.unwrap();
            worker.close_idle_client();
            worker.target = target(&new);
            // The client switches during the first call, and has switched before the second.
            for _ in 0..2 {
                let failure = step(&mut worker, is_scan, &token).await.unwrap_err();
                assert_eq!(failure.kind, "VersionGone", "{failure}");
            }
            let token = step(&mut worker, is_scan, &Bytes::new()).await.unwrap();
            step(&mut worker, is_scan, &token).await.unwrap();
        }
    }

    #[test]
    fn a_panic_is_internal_and_leaves_only_a_write_unknown() {
        for (is_write, outcome) in [(true, "unknown"), (false, "not_applied")] {
            let caught = catch_panic(async { panic!("broken {is_write}") }, is_write);
            let failure = caught.now_or_never().unwrap().unwrap_err();
            assert_eq!((failure.kind.as_str(), failure.outcome), ("Internal", outcome));
            assert!(failure.message.contains("broken") && !failure.retryable, "{failure}");
        }
    }
}
