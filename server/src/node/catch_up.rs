//! Waits for a restarted node's replicas to catch up, and reports the progress.
//!
//! `admission` decides which requests are rejected meanwhile.

use std::sync::Arc;
use std::time::Duration;

use coracle_raft::group::Group;
use coracle_raft::host::Host;
use coracle_raft::raft_status::RaftRole;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::request::admission::Admission;

/// Interval between probes of a replica.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of a probe, which is a read that needs a read index from the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which the node reports ready regardless. One shard without a quorum must not hide the
/// node's other shards from clients that use only ready nodes.
pub(crate) const CATCH_UP_MAX: Duration = Duration::from_secs(30);

/// Number of replicas still catching up after a restart.
pub(crate) struct CatchUp(watch::Sender<usize>);

impl CatchUp {
    /// Starts the count at `replicas`.
    pub(crate) fn new(replicas: usize) -> Arc<CatchUp> {
        Arc::new(CatchUp(watch::Sender::new(replicas)))
    }

    /// Returns the number of replicas still catching up.
    pub(crate) fn remaining(&self) -> usize {
        *self.0.borrow()
    }

    /// Waits until all replicas have caught up.
    pub(crate) async fn done(&self) {
        let mut remaining = self.0.subscribe();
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
            let (host, left) = (&host, &self.0);
            async move {
                caught_up(host, &group).await;
                left.send_modify(|left| *left = left.saturating_sub(1));
            }
        };
        let all = futures_util::future::join_all(groups.into_iter().map(wait));
        tokio::select! {
            () = stop.cancelled() => return,
            result = tokio::time::timeout(CATCH_UP_MAX, all) => if result.is_err() {
                let left = self.remaining();
                tracing::warn!(left, "replicas have no leader after {CATCH_UP_MAX:?}: the node serves without them");
            },
        }
        admission.set_starting(false);
        self.0.send_replace(0);
    }
}

/// Waits until a replica has caught up, stopped or been removed.
async fn caught_up(host: &Host, group: &Arc<Group>) {
    loop {
        let is_hosted =
            host.group(group.shard()).is_some_and(|current| Arc::ptr_eq(&current, group));
        if !is_hosted || group.status().state == RaftRole::Stopped {
            return;
        }
        let read = || group.read(Instant::now() + PROBE_TIMEOUT, |state| state.position);
        if !group.is_under_embargo() && read().await.is_ok() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
