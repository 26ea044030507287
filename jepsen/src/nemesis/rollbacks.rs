//! Rolls a disk back to an earlier copy or machine snapshot, so that its node loses acknowledged
//! writes. Keeps all peers reachable to detect this, as `docs/operating.md` requires for such a
//! start.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_jepsen_check::situation::Situation;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::{Instant, sleep};

use super::{CAPACITY_BYTES, Fault, Injector};
use crate::cluster::net::Down;

/// Time for peers to learn a node's log position, which it sends at least once a second.
const GOSSIP_WAIT: Duration = Duration::from_millis(1_500);
/// Time for the restarted node to learn of its rollback from all peers.
const DETECTION_WAIT: Duration = Duration::from_secs(2);
/// Maximum wait for a moment without other faults.
const HEALTHY_WAIT: Duration = Duration::from_secs(20);

impl Injector<'_> {
    /// Rolls back one disk, once: writes lost on two disks may be undetectable.
    pub(super) async fn roll_back_disk(&self, end: Instant) {
        if !self.mix.has(Fault::Copies) || self.one_in(2) || !self.pause(0, 8_000, end).await {
            return;
        }
        let at = self.any_node();
        let files = self.cluster.files(at);
        if self.cluster.node(at).is_none() || files.crashed() {
            return;
        }
        let copy = files.fork();
        self.trace.event(format_args!("the disk of n{} is copied", at + 1));
        if !self.pause(200, 6_000, end).await
            || !self.wait(HEALTHY_WAIT, end, || self.is_healthy()).await
        {
            return;
        }
        self.suspend_faults();
        self.claimed.borrow_mut().insert(at);
        sleep(GOSSIP_WAIT).await;
        self.count("disk rollback");
        self.cluster.failpoints.coverage.record(Situation::DiskWentBack);
        self.cluster.crash(at, Down::Power, Loss::Nothing);
        copy.set_capacity(self.cluster.files(at).capacity());
        self.cluster.replace_files(at, copy);
        sleep(Duration::from_millis(self.below(1_000))).await;
        self.restart(at, false).await;
        sleep(DETECTION_WAIT).await;
        self.claimed.borrow_mut().remove(&at);
        self.suspended.set(false);
    }

    /// Returns whether every node is running, reaches all peers and has all its replicas.
    fn is_healthy(&self) -> bool {
        let is_running = |at: usize| {
            let (files, disk) = (self.cluster.files(at), self.cluster.disk(at));
            let is_up = self.cluster.node(at).is_some() && self.cluster.stop_reason(at).is_none();
            is_up && !files.crashed() && files.capacity() == CAPACITY_BYTES && !disk.is_stalled()
        };
        self.claimed.borrow().is_empty()
            && self.cluster.net.is_healthy()
            && (0..self.cluster.len()).all(is_running)
            && self.has_all_replicas()
    }

    /// Returns whether every replica in every map exists. If one is missing (lost, or the disk was
    /// full during a split), a rollback could cost the shard its majority.
    fn has_all_replicas(&self) -> bool {
        let nodes: Vec<_> =
            (0..self.cluster.len()).filter_map(|at| self.cluster.node(at)).collect();
        let mut existing = BTreeSet::new();
        for host in nodes.iter().filter_map(|node| node.host()) {
            existing.extend(host.groups().iter().map(|group| group.replica().0));
        }
        let maps = nodes.iter().filter_map(|node| node.map());
        { maps }.all(|map| {
            let replicas = map.all_shards().flat_map(|shard| &shard.replicas);
            { replicas }.all(|replica| existing.contains(&replica.id.0))
        })
    }

    /// Suspends all other injectors and disarms pending faults.
    fn suspend_faults(&self) {
        self.suspended.set(true);
        self.cluster.failpoints.disarm();
        (0..self.cluster.len()).for_each(|at| self.cluster.files(at).crash_at(u64::MAX));
    }
}
