//! Fixes versions on the shards that this node leads, and remembers them.
//!
//! A quiet shard's group clock stands still, so only a fixed version shows that nothing has changed
//! since. Fixing costs a log entry. Polls therefore only ask for it, and one task fixes the shards
//! at a limited rate, oldest first.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_proto::shard_map::ShardId;
use coracle_raft::error::GroupError;
use coracle_raft::group::Group;
use coracle_server_base::metrics::Metrics;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::get::read;

/// Average time between two fixed versions of a node: 50 a second, a twentieth of a core. Further
/// shards wait, and resolved versions lag.
const SPACING: Duration = Duration::from_millis(20);
/// Time whose share of versions may be fixed together, so that a lone change is resolved promptly.
const BURST: Duration = Duration::from_secs(1);
/// Minimum time between two fixed versions of one shard, whose busy neighbour makes every poll ask.
const SHARD_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fixing a version. A poll that still needs it asks again.
const FIX_TIMEOUT: Duration = Duration::from_secs(2);

/// The fixed versions of this node's replicas, and the requests for newer ones.
pub(super) struct Fixer {
    replicas: Mutex<BTreeMap<ShardId, Replica>>,
    wake: Notify,
    metrics: Arc<Metrics>,
}

struct Replica {
    /// A later replica of the same shard may not have applied as much.
    group: Weak<Group>,
    /// The highest fixed version whose writes the replica has all applied; 0 if there is none.
    fixed: watch::Sender<u64>,
    /// The version that polls want the shard to reach; 0 if there is none.
    wanted: u64,
    /// Earliest time of the next attempt.
    due: Instant,
}

/// The limit on the rate of fixing.
struct Budget {
    /// Time at which the versions fixed so far are paid for.
    spent_until: Instant,
}

impl Fixer {
    pub(super) fn new(metrics: Arc<Metrics>) -> Fixer {
        Fixer { replicas: Mutex::default(), wake: Notify::new(), metrics }
    }

    /// Subscribes to a replica's fixed version. A view taken after reading it has all writes up to
    /// that version.
    pub(super) fn subscribe(&self, group: &Arc<Group>) -> watch::Receiver<u64> {
        self.with_replica(group, |replica| replica.fixed.subscribe())
    }

    /// Asks for the newest version to be fixed soon, unless the shard reaches `version` by itself.
    pub(super) fn request(&self, group: &Arc<Group>, version: u64) {
        self.with_replica(group, |replica| replica.wanted = replica.wanted.max(version));
        self.wake.notify_one();
    }

    /// Fixes a version now, outside the rate limit, and waits until its writes are applied. `None`
    /// fixes the newest. It waits for no lock, since reads of the log end below them.
    pub(super) async fn fix(
        &self,
        group: &Arc<Group>,
        version: Option<u64>,
        deadline: Instant,
    ) -> Result<(), GroupError> {
        let fixed = read::fix(group, version, deadline).await?;
        group.wait_until_applied(fixed, deadline).await?;
        self.metrics.feed_fixed_versions.inc();
        self.with_replica(group, |replica| {
            replica.fixed.send_modify(|known| *known = fixed.version.max(*known));
        });
        Ok(())
    }

    /// Serves the requests. Never returns.
    pub(super) async fn run(&self) {
        let mut budget = Budget { spent_until: Instant::now() };
        let mut fixing = FuturesUnordered::new();
        loop {
            let (groups, has_more) = self.take_due(&mut budget, Instant::now());
            for group in groups {
                fixing.push(self.fix_newest(group));
            }
            tokio::select! {
                biased;
                Some(()) = fixing.next(), if !fixing.is_empty() => {}
                () = sleep(SPACING), if has_more => {}
                () = self.wake.notified(), if !has_more => {}
            }
        }
    }

    async fn fix_newest(&self, group: Arc<Group>) {
        if let Err(error) =
            self.fix(&group, None, Instant::now() + group.timing().stretch(FIX_TIMEOUT, 2)).await
        {
            tracing::debug!(shard = %group.shard(), %error, "cannot fix a version for watches");
        }
    }

    /// Takes the requests to serve now, oldest version first. Also returns whether others remain.
    fn take_due(&self, budget: &mut Budget, now: Instant) -> (Vec<Arc<Group>>, bool) {
        let mut replicas = self.replicas.lock();
        let mut behind = Vec::new();
        for replica in replicas.values_mut().filter(|replica| replica.wanted > 0) {
            let group = replica.group.upgrade().filter(|group| group.leads());
            let fixed = *replica.fixed.borrow();
            match group.map(|group| (group.clock().max(fixed), group)) {
                Some((version, group)) if version < replica.wanted => {
                    behind.push((version, group, replica));
                }
                _ => replica.wanted = 0,
            }
        }
        behind.sort_by_key(|(version, _, _)| *version);
        let (mut taken, mut has_more) = (Vec::new(), false);
        for (_, group, replica) in behind {
            if replica.due <= now && budget.take(now) {
                (replica.wanted, replica.due) = (0, now + SHARD_INTERVAL);
                taken.push(group);
            } else {
                has_more = true;
            }
        }
        (taken, has_more)
    }

    fn with_replica<T>(&self, group: &Arc<Group>, visit: impl FnOnce(&mut Replica) -> T) -> T {
        let mut replicas = self.replicas.lock();
        if let Some(replica) = replicas.get_mut(&group.shard())
            && std::ptr::eq(replica.group.as_ptr(), Arc::as_ptr(group))
        {
            return visit(replica);
        }
        replicas.retain(|_, replica| replica.group.strong_count() > 0);
        let (fixed, due) = (watch::Sender::new(0), Instant::now());
        let mut replica = Replica { group: Arc::downgrade(group), fixed, wanted: 0, due };
        let result = visit(&mut replica);
        replicas.insert(group.shard(), replica);
        result
    }
}

impl Budget {
    /// Returns whether a version may be fixed, and counts it if so.
    fn take(&mut self, now: Instant) -> bool {
        let spent_until = self.spent_until.max(now) + SPACING;
        let fits = spent_until <= now + BURST;
        if fits {
            self.spent_until = spent_until;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_fixes_fifty_versions_a_second_and_saves_up_no_more() {
        let start = Instant::now();
        let mut budget = Budget { spent_until: start };
        let taken_at = |ms: u64| {
            let now = start + Duration::from_millis(ms);
            (0..1_000).filter(|_| budget.take(now)).count()
        };
        assert_eq!([0, 19, 20, 1_020, 60_000].map(taken_at), [50, 0, 1, 50, 50]);
    }
}
