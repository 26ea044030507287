//! Fills the indexes of the shards that this node leads, and deletes the entries of dropped ones.
//! Queries are scans (`crate::scan`).
//!
//! A shard with such work has one task, which proposes a step for each of its indexes in turn. The
//! task works only from replicated state, so a new leader continues where the last one stopped.
//!
//! On an idle node, large steps follow each other at once. While the node serves requests, steps are
//! small, since writes queue behind them, and those of all shards together take half of the time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::{KeyspaceId, ShardId};
use coracle_proto::v1;
use coracle_raft::apply::IndexFill;
use coracle_raft::group::{Group, INDEX_STEP_KEYS, IndexProgress};
use coracle_server_security::limit::Limits;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::call::growth::Growth;
use crate::route::Router;

/// Keys of a step on a busy node: about a millisecond of apply.
const BUSY_STEP_KEYS: u32 = 256;
/// Time after its last request for which a node counts as busy.
const BUSY_TIME: Duration = Duration::from_secs(1);
/// Longest pause after a step, so that many shards or a slow one still advance.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Pause after each step under `test.index_step_keys`.
const TEST_PAUSE: Duration = Duration::from_millis(20);
/// Pause once none of a shard's indexes can make a step.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Timeout of a step. The next one continues from what was applied.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's tasks that fill indexes and delete their entries.
pub struct Backfills {
    router: Arc<Router>,
    limits: Arc<Limits>,
    /// The setting `test.index_step_keys`.
    test_step_keys: u32,
    /// The shards that have a task.
    tasks: Mutex<BTreeMap<ShardId, Stalls>>,
    /// The keys that the node had read and written at the last step, and until when it is busy.
    load: Mutex<(u64, Option<Instant>)>,
}

/// A shard's stalls, by the ids of keyspace and index.
type Stalls = BTreeMap<(u32, u32), Stall>;

/// An index whose latest attempts have made no step.
struct Stall {
    /// The first of them; `None` while the keyspace is closed, which is no fault.
    since: Option<Instant>,
    cause: String,
}

impl Backfills {
    /// Creates it. Unless `test_step_keys` is 0, all steps have that many keys.
    pub fn new(router: Arc<Router>, limits: Arc<Limits>, test_step_keys: u32) -> Arc<Backfills> {
        let (tasks, load) = Default::default();
        Arc::new(Backfills { router, limits, test_step_keys, tasks, load })
    }

    /// Describes the indexes of a local replica.
    pub fn status(&self, group: &Group) -> Vec<v1::IndexFill> {
        // The imports of a restore make a fill begin again. A replica has applied them once it has
        // the settings or the clock with which the keyspace was opened.
        let (map, clock) = (self.router.map().current(), group.clock());
        let may_lack_imports = |id: u32| {
            let keyspace = map.as_ref().and_then(|map| map.keyspace_by_id(KeyspaceId(id)));
            keyspace.is_some_and(|it| {
                clock < it.readable_from && group.settings_revision(id) < it.revision
            })
        };
        let (fills, tasks) = (group.indexes(), self.tasks.lock());
        let describe = |fill: &IndexFill| {
            let stalls = tasks.get(&group.shard()).filter(|_| needs_steps(fill));
            let stall = stalls.and_then(|stalls| stalls.get(&(fill.keyspace, fill.id)));
            let since = stall.and_then(|stall| stall.since);
            v1::IndexFill {
                keyspace: fill.keyspace,
                index: fill.id,
                filled: fill.filled_at.is_some() && !may_lack_imports(fill.keyspace),
                keys_read: fill.keys_read,
                stalled_ms: since.map_or(0, |since| since.elapsed().as_millis() as u64),
                waits_for: stall.map(|stall| stall.cause.clone()).unwrap_or_default(),
            }
        };
        fills.iter().filter(|fill| !fill.is_dropped).map(describe).collect()
    }

    /// Starts a task for each of `groups`, which this node leads, that needs one and has none.
    pub(crate) fn tend(self: &Arc<Self>, groups: &[Arc<Group>]) {
        for group in groups.iter().filter(|group| group.indexes().iter().any(needs_steps)) {
            if self.tasks.lock().contains_key(&group.shard()) {
                continue;
            }
            self.tasks.lock().insert(group.shard(), BTreeMap::new());
            let (backfills, group) = (self.clone(), group.clone());
            self.router.spawn("backfill", async move {
                backfills.run(&group).await;
                backfills.tasks.lock().remove(&group.shard());
            });
        }
    }

    async fn run(&self, group: &Group) {
        while group.leads() {
            let mut pending = group.indexes();
            pending.retain(needs_steps);
            if pending.is_empty() {
                return;
            }
            let mut has_stepped = false;
            for fill in pending {
                let stepped = self.step(group, fill).await;
                has_stepped |= matches!(stepped, Ok(true));
                self.record(group.shard(), fill, stepped.err());
            }
            if !has_stepped {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Makes one step and the pause after it. Returns whether the index needs another.
    async fn step(&self, group: &Group, fill: IndexFill) -> Result<bool, Stall> {
        let (router, began) = (&self.router, Instant::now());
        let stall = |cause: String| Stall { since: Some(began), cause };
        let map = router.current_map().map_err(|fault| stall(fault.message))?;
        let keyspace = map.keyspace_by_id(KeyspaceId(fill.keyspace));
        // Each import of a restore would make the fill begin again.
        if !fill.is_dropped && keyspace.is_some_and(|keyspace| keyspace.is_closed()) {
            return Err(Stall { since: None, cause: "the keyspace is closed".to_owned() });
        }
        let growth = if fill.is_dropped { Growth::DeletesRange } else { Growth::Adds };
        router.parts.gate.check(group.shard(), growth).map_err(|fault| stall(fault.message))?;
        // A drop must go on above a quota, since it frees space.
        if !fill.is_dropped {
            self.limits.check_quota(fill.keyspace).map_err(|fault| stall(fault.message))?;
        }
        let is_busy = self.is_busy(began);
        let keys = match self.test_step_keys {
            0 if is_busy => BUSY_STEP_KEYS,
            0 => INDEX_STEP_KEYS,
            keys => keys,
        };
        let deadline = began + router.timing().stretch(STEP_TIMEOUT, 2);
        let progress = group.step_index(fill.keyspace, fill.id, keys, deadline).await;
        let needs_more = match progress.map_err(|error| stall(error.to_string()))? {
            IndexProgress::Stepped => true,
            IndexProgress::Done => false,
            IndexProgress::WaitsForImports => {
                return Err(stall("the shard still takes a standby's imports".to_owned()));
            }
        };
        router.metrics().index_steps.with([if fill.is_dropped { "drop" } else { "fill" }]).inc();
        if self.test_step_keys > 0 {
            sleep(TEST_PAUSE).await;
        } else if is_busy {
            // The way to distant voters delays no other write.
            let work = began.elapsed().saturating_sub(router.timing().voter_round_trip);
            let tasks = self.tasks.lock().len() as u32;
            sleep((work * (2 * tasks - 1)).min(PAUSE_MAX)).await;
        }
        Ok(needs_more)
    }

    /// Returns whether the node has lately read or written keys for callers.
    fn is_busy(&self, now: Instant) -> bool {
        let totals = self.router.parts.loads.totals();
        let keys = totals.iter().map(|(_, reads, writes)| reads + writes).sum();
        let (known, until) = &mut *self.load.lock();
        if std::mem::replace(known, keys) != keys {
            *until = Some(now + BUSY_TIME);
        }
        until.is_some_and(|until| now < until)
    }

    /// Notes the end of an attempt, for the node's status.
    fn record(&self, shard: ShardId, fill: IndexFill, stall: Option<Stall>) {
        if fill.is_dropped {
            // No status lists a dropped index.
            let result = stall.map_or(Ok(()), |stall| Err(stall.cause));
            return self.router.metrics().rounds.record("delete a dropped index", &result);
        }
        let (mut tasks, index) = (self.tasks.lock(), (fill.keyspace, fill.id));
        let stalls = tasks.entry(shard).or_default();
        let earlier = stalls.remove(&index).and_then(|earlier| earlier.since);
        if let Some(Stall { since, cause }) = stall {
            let since = since.map(|since| earlier.unwrap_or(since));
            stalls.insert(index, Stall { since, cause });
        }
    }
}

fn needs_steps(fill: &IndexFill) -> bool {
    fill.is_dropped || fill.filled_at.is_none()
}
