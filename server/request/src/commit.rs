//! Serves batches over any keys: as one write within a shard, or else by two-phase commit.
//!
//! 1. `authorize` checks, charges and audits each keyspace on the node that the batch enters.
//! 2. `batch` divides it by entity. The router sends it to the leader of the first, the *home
//!    entity*.
//! 3. If that shard owns all entities, `one_entry` proposes them as one commit. Otherwise
//!    `coordinator` has `ballot` prepare the other entities, and then proposes the commit.
//! 4. A batch on busy entities waits in one of the `lanes` instead, and shares both phases with its
//!    rivals in a `round`.
//! 5. `recovery` resolves the participants of every record, and ends entity locks past their
//!    deadline.
//!
//! `step` carries the messages between leaders, `pace` sets their timeouts, `home` proposes
//! commits, and `decision` builds the response.
//! `locked` lets writes wait for a lock. The effects of the steps are in
//! `coracle_raft::apply`. `step_list` lets small steps for one shard travel together.

pub(crate) mod batch;
mod decision;
pub(crate) mod step;
pub(crate) mod step_list;
mod pace;
mod ballot;
mod one_entry;
mod home;
mod lanes;
mod round;
mod coordinator;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::shard_map::ShardId;
use coracle_raft::command::{Entity, RequestId, TransactionRecord};
use coracle_raft::group::Group;
use coracle_storage_env::failpoint::Failpoint;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::route::Router;

/// Pause before a prepare or a commit that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Leases for which a commit is repeated while the home is overloaded and participants are locked.
/// After a slow prepare on the home's own shard, the entries behind it are overdue for a moment.
const OVERLOADED_LEASES: u32 = 2;

/// A batch's home, and the client, sequence and creation time of its id.
type BatchName = (Entity, [u64; 3]);

/// The tasks that a node runs for batches.
pub(crate) struct Transactions {
    /// Tasks outlive the request that borrows the router.
    router: Weak<Router>,
    /// The coordinators, which retries join. Each counts against the budget of bytes.
    running: Mutex<BTreeMap<BatchName, coordinator::Pending>>,
    lanes: Mutex<lanes::Lanes>,
    busy: Mutex<lanes::BusyEntities>,
    /// The rounds that may still commit; at most one for each lane.
    rounds: Mutex<BTreeSet<BatchName>>,
    /// The records and locks that have a task. The shards' limits on those bound it.
    tended: Mutex<BTreeSet<recovery::Chore>>,
    /// The steps that are about to be sent, by their shard.
    steps: step_list::OpenLists<ShardId, step_list::PendingStep>,
    /// The records that are about to be resolved, by the shards of home and participant.
    records: step_list::OpenLists<[ShardId; 2], Arc<TransactionRecord>>,
    pace: Mutex<pace::Pace>,
    /// The start of the first period at whose end records are deleted.
    started: Instant,
}

impl Transactions {
    pub(crate) fn new(router: Weak<Router>) -> Transactions {
        let (running, lanes, busy, rounds, tended, steps, records, pace) = Default::default();
        let started = Instant::now();
        Transactions { router, running, lanes, busy, rounds, tended, steps, records, pace, started }
    }
}

impl Router {
    /// Returns a number of leases, the unit of the protocol's timeouts. A shorter lease counts as
    /// the clock bound, because deadlines are compared across clocks.
    pub(crate) fn leases(&self, count: u32) -> Duration {
        self.parts.lease.max(CLOCK_BOUND) * count
    }

    /// Returns the timeouts for steps with `bytes` of operations in all.
    fn timeouts(&self, bytes: usize) -> pace::Timeouts {
        self.transactions.pace.lock().timeouts(self.leases(1), bytes, Instant::now())
    }

    /// Returns the entities that this node has found busy within the last lease or two.
    fn busy_entities(&self) -> MutexGuard<'_, lanes::BusyEntities> {
        let mut busy = self.transactions.busy.lock();
        busy.advance(Instant::now(), self.leases(1));
        busy
    }

    /// Runs a task until it ends or the node shuts down. Another leader then continues its work.
    pub(crate) fn spawn<F>(&self, name: &'static str, task: impl FnOnce(Arc<Router>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(router) = self.transactions.router.upgrade() else { return };
        let (task, shutdown) = (task(router), self.admission().shutdown().clone());
        let until_shutdown = async move {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                () = task => {}
            }
        };
        self.parts.exec.spawn(name, Box::pin(until_shutdown));
    }

    async fn failpoint(&self, point: Failpoint, group: &Group) {
        self.parts.exec.failpoint(point, group.replica().0).await;
    }
}

fn batch_name(home: Entity, id: &RequestId) -> BatchName {
    (home, [id.client, id.sequence, id.created_ms])
}
