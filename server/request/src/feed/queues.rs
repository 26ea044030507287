//! Counts the tasks of the queues in the shards that this node leads, for metrics and diagnosis.
//!
//! A round reads only keys, and only of shards in which their ring's queues have changed. In a
//! backlog that drains, it starts at the first task of the last count, behind the deleted ones. It
//! reads only local replicas, so one round serves all rings.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::queue_keys::{self, NAME_MAX, QueueKey};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Epoch, Keyspace, KeyspaceId, Shard, ShardId};
use coracle_proto::v1;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::peers::FeedPeers;
use super::walk::{self, RULE};
use crate::call::context::RequestContext;
use crate::route::rings;

/// Shortest wait between rounds.
const INTERVAL: Duration = Duration::from_secs(10);
/// Wait after a round, in multiples of its duration, so that counting takes 5 % of the time.
const WAIT_FACTOR: u32 = 20;
/// Longest wait between rounds, since a round may have waited for a shard rather than worked.
const INTERVAL_MAX: Duration = Duration::from_secs(120);
/// Time for one shard, enough to pass millions of deleted keys. Beyond it the count fails.
const SHARD_TIMEOUT: Duration = Duration::from_secs(20);
/// Waiting tasks of a queue that are counted, and likewise dead ones: about 0.1 s of reading. The
/// rest is skipped.
const COUNT_MAX: u64 = 100_000;
/// TaskCounts of one shard that are counted, which bounds the number of series. The rest is skipped.
const QUEUES_MAX: usize = 1_000;
/// Tasks from which a queue that drains is worth a scan of its own, which skips the deleted ones.
const BACKLOG_MIN: u64 = 1_000;

/// The figures of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueStats {
    /// The queue.
    pub name: String,
    /// The name of its ring; empty for `default`.
    pub ring: String,
    /// Tasks that are due, delayed or taken.
    pub tasks: u64,
    /// Tasks that have used up their attempts.
    pub dead: u64,
    /// Time for which the first task had been due at the last count; zero if none was, or if no
    /// worker may take it, as on a standby.
    pub oldest_age: Duration,
}

/// A node's figures of queues.
pub struct TaskCounts {
    peers: Arc<FeedPeers>,
    shards: Mutex<BTreeMap<ShardId, Counted>>,
}

/// The last count of one shard.
#[derive(Clone)]
struct Counted {
    /// The keyspace, and the shard's epoch: a split or merge moves queues without a change.
    of: (KeyspaceId, Epoch),
    /// The version of the count; `None` if it is incomplete.
    version: Option<u64>,
    /// When a whole count last began, or was found to hold still.
    at_ms: u64,
    /// The keys that the next count skips, in order.
    skips: Vec<Range<Bytes>>,
    queues: BTreeMap<String, Tally>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    tasks: u64,
    dead: u64,
    first_due_ms: Option<u64>,
}

/// A pass over a shard's keys. A queue has three *sections*, each limited to [`COUNT_MAX`] keys:
/// those before its dead tasks, those from there, and those from its other tasks on.
#[derive(Default)]
struct Counter {
    queues: BTreeMap<String, Tally>,
    /// The key at which the current section ends, and the keys seen in it.
    section_end: Vec<u8>,
    keys: u64,
}

impl TaskCounts {
    /// Creates it without figures. They change only in [`TaskCounts::round`].
    pub fn new(peers: Arc<FeedPeers>) -> Arc<TaskCounts> {
        Arc::new(TaskCounts { peers, shards: Mutex::default() })
    }

    /// Creates it, and runs its rounds on `exec` until `stop`.
    pub fn start(
        peers: Arc<FeedPeers>,
        exec: &dyn Exec,
        stop: CancellationToken,
    ) -> Arc<TaskCounts> {
        let queues = TaskCounts::new(peers);
        exec.spawn("queues", Box::pin(queues.clone().run(stop)));
        queues
    }

    /// Returns the queues in the shards that this node leads.
    pub fn stats(&self) -> Vec<QueueStats> {
        let led = self.peers.router().led_groups();
        let Ok(map) = self.peers.router().current_map() else { return Vec::new() };
        let mut stats = Vec::new();
        let shards = self.shards.lock();
        for counted in led.iter().filter_map(|group| shards.get(&group.shard())) {
            let Some(keyspace) = map.keyspace_by_id(counted.of.0) else { continue };
            let is_open = map.check_primary().is_ok() && keyspace.fence == 0;
            let ring = rings::label(map.ring(keyspace.ring));
            for (name, &Tally { tasks, dead, first_due_ms }) in &counted.queues {
                let due_ms = first_due_ms.filter(|_| is_open);
                let age_ms = due_ms.map_or(0, |due_ms| counted.at_ms.saturating_sub(due_ms));
                let oldest_age = Duration::from_millis(age_ms);
                let (name, ring) = (name.clone(), ring.to_owned());
                stats.push(QueueStats { name, ring, tasks, dead, oldest_age });
            }
        }
        stats
    }

    /// Counts the queues of each shard that this node leads, unless they are unchanged.
    pub async fn round(&self) {
        let Ok(map) = self.peers.router().current_map() else { return };
        if map.rings().all(|ring| walk::queues(ring).is_none()) {
            self.shards.lock().clear();
            return;
        }
        let with_queues = |id: ShardId| {
            let shard = map.shard(id)?;
            Some((id, (shard, walk::queues(map.ring(shard.ring))?)))
        };
        let led: BTreeMap<_, _> = self
            .peers
            .router()
            .led_groups()
            .iter()
            .filter_map(|it| with_queues(it.shard()))
            .collect();
        self.shards.lock().retain(|shard, _| led.contains_key(shard));
        let mut result = Ok(());
        for (id, (shard, keyspace)) in led {
            if let Err(fault) = self.update(shard, keyspace).await
                // A standby or a restore keeps the keyspace closed for long, and nothing is wrong.
                && fault.reason != Reason::KeyspaceClosed
            {
                result = Err(format!("shard {id}: {}", fault.reason.as_str()));
            }
        }
        self.peers.router().metrics().rounds.record("count the tasks of queues", &result);
    }

    /// Counts the queues of one shard, unless they are unchanged.
    async fn update(&self, shard: &Shard, keyspace: &Keyspace) -> Result<(), Fault> {
        let (of, now_ms) = ((keyspace.id, shard.epoch), self.peers.router().now_ms());
        let last = self.shards.lock().get(&shard.id).filter(|it| it.of == of).cloned();
        let (version, at_ms, skips, last) = match last {
            Some(last) => (last.version, last.at_ms, last.skips, last.queues),
            None => (None, now_ms, Vec::new(), BTreeMap::new()),
        };
        if let Some(version) = version {
            let request = walk::changes_of(shard, keyspace.id, version);
            if walk::is_unchanged(&self.peers, request, Instant::now() + SHARD_TIMEOUT).await {
                self.shards.lock().entry(shard.id).and_modify(|it| it.at_ms = now_ms);
                return Ok(());
            }
        }
        let mut counter = Counter::default();
        let result = self.count(shard, &keyspace.name, &skips, &mut counter).await;
        let mut queues = counter.queues;
        let (version, at_ms, skips) = match &result {
            Ok(version) => (Some(*version), now_ms, skips_of(&queues, &last, now_ms)),
            Err(_) => {
                keep_unread(&mut queues, last);
                (None, at_ms, skips)
            }
        };
        self.shards.lock().insert(shard.id, Counted { of, version, at_ms, skips, queues });
        result.map(drop)
    }

    async fn run(self: Arc<Self>, stop: CancellationToken) {
        let rounds = async {
            let mut took = Duration::ZERO;
            loop {
                sleep((took * WAIT_FACTOR).clamp(INTERVAL, INTERVAL_MAX)).await;
                let began = Instant::now();
                self.round().await;
                took = began.elapsed();
            }
        };
        let _: Option<()> = stop.run_until_cancelled(rounds).await;
    }

    /// Counts the queues of a shard, and returns a version up to which they include all changes.
    async fn count(
        &self,
        shard: &Shard,
        keyspace: &str,
        skips: &[Range<Bytes>],
        counter: &mut Counter,
    ) -> Result<u64, Fault> {
        let (router, ctx) = (self.peers.router(), RequestContext::internal(SHARD_TIMEOUT));
        let (mut first_version, mut start) = (None, Bytes::new());
        let mut skips = skips.iter().peekable();
        loop {
            while let Some(skip) = skips.next_if(|skip| skip.start <= start) {
                start = start.max(skip.end.clone());
            }
            let end = skips.peek().map(|skip| skip.start.clone());
            let request = v1::ScanRequest {
                keyspace: keyspace.to_owned(),
                start,
                end: end.clone().unwrap_or_default(),
                keys_only: true,
                only_shard: Some(v1::Route { shard: shard.id.0, shard_epoch: 0 }),
                ..Default::default()
            };
            let visited = walk::visit(router, request, ctx, |task| counter.add(&task.key)).await;
            let (version, is_whole) = visited?;
            let version = *first_version.get_or_insert(version);
            start = match end {
                _ if counter.queues.len() >= QUEUES_MAX => return Ok(version),
                _ if !is_whole => Bytes::from(counter.section_end.clone()),
                Some(end) => end,
                None => return Ok(version),
            };
        }
    }
}

/// Returns the keys before the first task of each backlog whose first task has changed. A task that
/// is written there is the next that workers take, and counts once they stop.
fn skips_of(
    queues: &BTreeMap<String, Tally>,
    last: &BTreeMap<String, Tally>,
    now_ms: u64,
) -> Vec<Range<Bytes>> {
    let mut skips = Vec::new();
    for (name, tally) in queues.iter().filter(|(_, tally)| tally.tasks >= BACKLOG_MIN) {
        if let Some(due_ms) = tally.first_due_ms
            && last.get(name).is_none_or(|last| last.first_due_ms != Some(due_ms))
        {
            let key = |due_ms| QueueKey::Due(due_ms, 0).encode(name);
            skips.push(key(0)..key(due_ms.min(now_ms)));
        }
    }
    skips.sort_by(|one, other| one.start.cmp(&other.start));
    skips
}

/// Completes a count that broke off with the last one, so that a failure hides no dead task. No
/// figure falls until a count is whole.
fn keep_unread(queues: &mut BTreeMap<String, Tally>, last: BTreeMap<String, Tally>) {
    for (name, old) in last {
        if let Some(new) = queues.get_mut(&name) {
            (new.tasks, new.dead) = (new.tasks.max(old.tasks), new.dead.max(old.dead));
            new.first_due_ms = new.first_due_ms.or(old.first_due_ms);
        } else if queues.len() < QUEUES_MAX {
            queues.insert(name, old);
        }
    }
}

impl Counter {
    /// Counts a key. Breaks at the limit of a section or of the queues.
    fn add(&mut self, key: &[u8]) -> ControlFlow<()> {
        if key >= self.section_end.as_slice() {
            (self.section_end, self.keys) = (section_end(key), 0);
        }
        self.keys += 1;
        if let Some((name, rest)) = QueueKey::parse(key).filter(|(name, _)| is_name(name)) {
            let tally = self.queues.entry(name.to_owned()).or_default();
            match rest {
                QueueKey::Due(due_ms, _) => {
                    tally.tasks += 1;
                    tally.first_due_ms.get_or_insert(due_ms);
                }
                QueueKey::Dead(_) => tally.dead += 1,
                QueueKey::Lease(_) | QueueKey::Created => {}
            }
        }
        match self.keys >= COUNT_MAX || self.queues.len() >= QUEUES_MAX {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}

fn is_name(name: &str) -> bool {
    queue_keys::check_name("queue", name, NAME_MAX).is_ok()
}

/// Returns the first key after the section of `key`.
fn section_end(key: &[u8]) -> Vec<u8> {
    let entity = RULE.entity(key);
    let Some(name) = entity.strip_suffix(b"/") else { return [key, &[0]].concat() };
    let name = std::str::from_utf8(name).ok().filter(|name| is_name(name));
    let starts =
        name.map(|name| [QueueKey::Dead(0), QueueKey::Due(0, 0)].map(|it| it.encode(name)));
    let next = starts.into_iter().flatten().find(|start| key < &start[..]).map(Vec::from);
    next.or_else(|| successor(entity)).expect("the entity ends with a slash")
}

#[cfg(test)]
mod tests {
    use QueueKey::{Created, Dead, Due, Lease};

    use super::*;

    #[test]
    fn a_failed_count_hides_no_dead_task() {
        let count = |keys: &[(&str, QueueKey)]| {
            let mut counter = Counter::default();
            assert!(keys.iter().all(|(name, key)| counter.add(&key.encode(name)).is_continue()));
            counter.queues
        };
        let mut partial = count(&[("a", Dead(1)), ("a", Dead(2)), ("b", Created)]);
        keep_unread(&mut partial, count(&[("a", Dead(1)), ("b", Dead(1)), ("c", Dead(1))]));
        assert_eq!(partial.values().map(|tally| tally.dead).collect::<Vec<_>>(), [2, 1, 1]);
    }

    #[test]
    fn a_long_section_is_skipped_up_to_the_next() {
        let mut counter = Counter::default();
        assert!(counter.add(b"a/created").is_continue());
        let mut dead = (0..).map(|id| Dead(id).encode("a"));
        assert!(dead.try_for_each(|key| counter.add(&key)).is_break());
        assert_eq!(counter.section_end, Due(0, 0).encode("a"));
        let own = [Due(7, 1), Due(9, 2), Lease(1)].map(|key| key.encode("a"));
        for key in own.into_iter().chain(["a/sweep".into(), "b".into(), Created.encode("b!")]) {
            assert!(counter.add(&key).is_continue());
        }
        let tally = Tally { tasks: 2, dead: COUNT_MAX, first_due_ms: Some(7) };
        assert_eq!(counter.queues, BTreeMap::from([("a".to_owned(), tally)]));
        assert_eq!(section_end(b"a/due/1"), b"a0");
    }
}
