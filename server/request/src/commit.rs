//! Serves batches over any keys: as one write within a shard, or else by two-phase commit.
//!
//! 1. `batch` divides it by entity. The router sends it to the leader of the first, the *home
//!    entity*.
//! 2. If that shard owns all entities, `one_entry` proposes them as one commit. Otherwise
//!    `coordinator` has `ballot` prepare the other entities, and then proposes the commit.
//! 3. A batch on busy entities waits in one of the `lanes` instead, and shares both phases with its
//!    rivals in a `round`.
//! 4. `recovery` resolves the participants of every record, and ends entity locks past their
//!    deadline.
//!
//! `step` carries the messages between leaders, `pace` sets their timeouts, `home` proposes
//! commits, and `decision` builds the response. The effects of the steps are in
//! `coracle_raft::apply`. `step_list` lets small steps for one shard travel together.
//!
//! A resolve does not wait to share another entry. That would save nothing at the peak, and every
//! reader or writer that meets its lock would have to end the wait.

mod batch;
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

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::command::{Entity, RequestId, Step, TransactionRecord};
use coracle_raft::group::Group;
use coracle_storage_env::failpoint::Failpoint;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::call::context::Origin;
use crate::call::error::mismatched;
use crate::route::Router;
use crate::route::feature::{Feature, Replica};
use crate::route::place::Place;

/// Pause before a prepare or a commit that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Leases for which a commit is repeated while the home is overloaded and participants are locked.
/// After a slow prepare on the home's own shard, the entries behind it are overdue for a moment.
const OVERLOADED_LEASES: u32 = 2;

/// A batch's home, and the client, sequence and creation time of its id.
type BatchName = (Entity, [u64; 3]);

/// A node's batches over several entities, and the tasks that it runs for them.
pub struct Commits {
    router: Arc<Router>,
    /// Tasks outlive the request that borrows this.
    own: Weak<Commits>,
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

/// A batch on the leader of its home, or one of its steps on the leader of another entity.
pub(crate) enum Work {
    Batch(batch::Batch),
    Step(Box<Step>),
}

impl Feature for Commits {
    type Work = Work;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        match operation {
            Operation::Commit(request) => batch::resolve(map, request, origin),
            Operation::Step(request) => step::resolve(map, request, origin),
            _ => Err(mismatched()),
        }
    }

    async fn serve(&self, at: Replica<'_>, work: Work) -> Result<Answer, Fault> {
        let Replica { map, group, place, ctx, .. } = &at;
        match work {
            Work::Batch(batch) => {
                // A split would turn such batches into two-phase commits.
                if batch.parts.len() > 1 && !batch.one_shard {
                    let keys = batch.parts.iter().map(|it| it.write.operations.len() as u64).sum();
                    self.router.parts.loads.count_batched(group.shard(), keys);
                }
                self.serve_commit(map, group, (batch, place.epoch), ctx).await
            }
            Work::Step(step) => {
                let outcome = self.propose_step(map, group, *step, ctx).await?;
                Ok(Answer::Step(v1::StepResponse { outcome: outcome.encode() }))
            }
        }
    }
}

impl Commits {
    pub(crate) fn new(router: Arc<Router>) -> Arc<Commits> {
        let (running, lanes, busy, rounds, tended, steps, records, pace) = Default::default();
        Arc::new_cyclic(|own| Commits {
            router,
            own: own.clone(),
            running,
            lanes,
            busy,
            rounds,
            tended,
            steps,
            records,
            pace,
            started: Instant::now(),
        })
    }

    /// Returns the timeouts for steps with `bytes` of operations in all.
    fn timeouts(&self, bytes: usize) -> pace::Timeouts {
        self.pace.lock().timeouts(self.router.leases(1), bytes, Instant::now())
    }

    /// Returns the entities that this node has found busy within the last lease or two.
    fn busy_entities(&self) -> MutexGuard<'_, lanes::BusyEntities> {
        let mut busy = self.busy.lock();
        busy.advance(Instant::now(), self.router.leases(1));
        busy
    }

    /// Runs a task until it ends or the node shuts down. Another leader then continues its work.
    fn spawn<F>(&self, name: &'static str, task: impl FnOnce(Arc<Commits>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if let Some(commits) = self.own.upgrade() {
            self.router.spawn(name, task(commits));
        }
    }

    async fn failpoint(&self, point: Failpoint, group: &Group) {
        self.router.parts.exec.failpoint(point, group.replica().0).await;
    }
}

fn batch_name(home: Entity, id: &RequestId) -> BatchName {
    (home, [id.client, id.sequence, id.created_ms])
}
