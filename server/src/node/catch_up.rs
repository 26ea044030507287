//! Waits for a restarted node's replicas to catch up, and reports the progress. Later it looks
//! for voters that have fallen behind, but only while somebody asks.
//!
//! `admission` decides which requests are rejected meanwhile.
//!
//! A rolling restart must outlast the vote embargo, because a transfer to a replica under embargo
//! costs an election timeout. Meanwhile the node already listens, or it would look dead.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_raft::raft_status::RaftRole;
use coracle_server_request::admission::Admission;
use futures_util::future::join_all;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Interval between probes of a replica.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The same interval after [`CATCH_UP_MAX`], when the wait may be long.
const LATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a probe, which is a read that needs a read index from the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which the node reports ready regardless. One shard without a quorum must not hide the
/// node's other shards from clients that use only ready nodes.
pub(crate) const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// Time within which a voter must apply what is committed. Under full load it takes under a second.
const LAG_MAX: Duration = Duration::from_secs(10);
/// Shortest wait between searches for such voters, which cost each follower one request.
const LAG_INTERVAL: Duration = Duration::from_secs(5);

/// Numbers of replicas still catching up after a restart.
pub(crate) struct CatchUp {
    /// Those that readiness waits for: none after [`CATCH_UP_MAX`].
    remaining: watch::Sender<usize>,
    /// All of them, however long they take. Later, the voters that have fallen behind.
    behind: AtomicUsize,
    /// Requests a search for those voters.
    asked: Notify,
}

impl CatchUp {
    /// Starts the count at `replicas`.
    pub(crate) fn new(replicas: usize) -> Arc<CatchUp> {
        let remaining = watch::Sender::new(replicas);
        Arc::new(CatchUp { remaining, behind: replicas.into(), asked: Notify::new() })
    }

    /// Returns the number of replicas still catching up, or 0 after [`CATCH_UP_MAX`].
    pub(crate) fn remaining(&self) -> usize {
        *self.remaining.borrow()
    }

    /// Returns the number of replicas that were behind at the last look, and requests another.
    pub(crate) fn behind(&self) -> usize {
        self.asked.notify_one();
        self.behind.load(Ordering::Relaxed)
    }

    /// Waits until all replicas have caught up, for [`CATCH_UP_MAX`] at most.
    pub(crate) async fn done(&self) {
        let mut remaining = self.remaining.subscribe();
        // The sender lives in self.
        let _ = remaining.wait_for(|remaining| *remaining == 0).await;
    }

    /// Waits until each preexisting replica is past its vote embargo and has served a read. The
    /// read proves that it reaches its leader and has the committed entries.
    pub(crate) async fn run(
        self: Arc<Self>,
        host: Arc<Host>,
        groups: Vec<Arc<Group>>,
        admission: Arc<Admission>,
        stop: CancellationToken,
    ) {
        let wait = |group: Arc<Group>| {
            let (host, left, behind) = (&host, &self.remaining, &self.behind);
            async move {
                caught_up(host, &group).await;
                behind.fetch_sub(1, Ordering::Relaxed);
                left.send_modify(|left| *left = left.saturating_sub(1));
            }
        };
        let mut all = pin!(join_all(groups.into_iter().map(wait)));
        let is_late = tokio::select! {
            () = stop.cancelled() => return,
            result = tokio::time::timeout(CATCH_UP_MAX, &mut all) => result.is_err(),
        };
        admission.set_starting(false);
        let left = self.remaining.send_replace(0);
        if is_late {
            tracing::warn!(
                left,
                "replicas have no leader after {CATCH_UP_MAX:?}: the node serves without them"
            );
            stop.run_until_cancelled(all).await;
        }
        stop.run_until_cancelled(self.watch_lag(&host)).await;
    }

    /// Counts the voters that stay behind their leaders, when asked and until none does.
    async fn watch_lag(&self, host: &Host) {
        loop {
            if self.behind.load(Ordering::Relaxed) == 0 {
                self.asked.notified().await;
            }
            let mut voters = host.groups();
            voters.retain(|group| group.status().state == RaftRole::Follower);
            let lagging = join_all(voters.iter().map(|group| group.stays_behind(LAG_MAX))).await;
            self.behind.store(lagging.into_iter().filter(|it| *it).count(), Ordering::Relaxed);
            drop(voters);
            tokio::time::sleep(LAG_INTERVAL).await;
        }
    }
}

/// Waits until a replica has caught up, stopped or been removed.
async fn caught_up(host: &Host, group: &Arc<Group>) {
    let began = Instant::now();
    loop {
        let is_hosted =
            host.group(group.shard()).is_some_and(|current| Arc::ptr_eq(&current, group));
        if !is_hosted || group.status().state == RaftRole::Stopped {
            return;
        }
        let within = group.timing().stretch(PROBE_TIMEOUT, 4);
        let read = || group.read(Instant::now() + within, |state| state.position);
        if !group.is_under_embargo() && read().await.is_ok() {
            return;
        }
        let is_late = began.elapsed() > CATCH_UP_MAX;
        tokio::time::sleep(if is_late { LATE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}
