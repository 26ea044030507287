//! Counts the tasks of the queues in the shards that this node leads, for metrics and diagnosis.
//!
//! A round reads only keys, and only of shards in which the keyspace `queues` has changed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::feed_keys::QUEUES;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Epoch, KeyspaceId, Shard, ShardId};
use coracle_proto::v1;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::peers::FeedPeers;
use super::walk::{self, NAME_MAX, RULE};
use crate::context::RequestContext;

/// Shortest wait between rounds.
const INTERVAL: Duration = Duration::from_secs(10);
/// Wait after a round, in multiples of its duration, so that counting takes 5 % of the time.
const WAIT_FACTOR: u32 = 20;
/// Longest wait between rounds, since a round may have waited for a shard rather than worked.
const INTERVAL_MAX: Duration = Duration::from_secs(120);
/// Time for one shard. Beyond it the count fails.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Waiting tasks of a queue that are counted, and likewise dead ones: about 0.1 s of reading. The
/// rest is skipped.
const COUNT_MAX: u64 = 100_000;
/// Queues of one shard that are counted, which bounds the number of series. The rest is skipped.
const QUEUES_MAX: usize = 1_000;
/// Digits of the due time in a task's key.
const TIME_DIGITS: usize = 16;

/// The figures of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueStats {
    /// The queue.
    pub name: String,
    /// Tasks that are due, delayed or taken.
    pub tasks: u64,
    /// Tasks that have used up their attempts.
    pub dead: u64,
    /// Time for which the first task has been due; zero if none is.
    pub oldest_age: Duration,
}

/// A node's figures of queues.
pub struct Queues {
    peers: Arc<FeedPeers>,
    shards: Mutex<BTreeMap<ShardId, Counted>>,
}

/// The last count of one shard.
struct Counted {
    /// The keyspace, and the shard's epoch: a split or merge moves queues without a change.
    of: (KeyspaceId, Epoch),
    /// The version of the count; `None` if it is incomplete.
    version: Option<u64>,
    queues: BTreeMap<String, Tally>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    tasks: u64,
    dead: u64,
    first_due_ms: Option<u64>,
}

/// A pass over a shard's keys. A queue has three *sections*, each limited to [`COUNT_MAX`] keys:
/// those before `dead/`, those from there, and those from `due/`.
#[derive(Default)]
struct Counter {
    queues: BTreeMap<String, Tally>,
    /// The key at which the current section ends, and the keys seen in it.
    section_end: Vec<u8>,
    keys: u64,
}

impl Queues {
    /// Creates it without figures. They change only in [`Queues::round`].
    pub fn new(peers: Arc<FeedPeers>) -> Arc<Queues> {
        Arc::new(Queues { peers, shards: Mutex::default() })
    }

    /// Creates it, and runs its rounds on `exec` until `stop`.
    pub fn start(peers: Arc<FeedPeers>, exec: &dyn Exec, stop: CancellationToken) -> Arc<Queues> {
        let queues = Queues::new(peers);
        exec.spawn("queues", Box::pin(queues.clone().run(stop)));
        queues
    }

    /// Returns the queues in the shards that this node leads.
    pub fn stats(&self) -> Vec<QueueStats> {
        let (led, now_ms) = (self.peers.leader.led_groups(), self.peers.router().now_ms());
        let mut stats = Vec::new();
        let shards = self.shards.lock();
        for counted in led.iter().filter_map(|group| shards.get(&group.shard())) {
            for (name, &Tally { tasks, dead, first_due_ms }) in &counted.queues {
                let age_ms = first_due_ms.map_or(0, |due_ms| now_ms.saturating_sub(due_ms));
                let oldest_age = Duration::from_millis(age_ms);
                stats.push(QueueStats { name: name.clone(), tasks, dead, oldest_age });
            }
        }
        stats
    }

    /// Counts the queues of each shard that this node leads, unless they are unchanged.
    pub async fn round(&self) {
        let Ok(map) = self.peers.router().current_map() else { return };
        let Some(keyspace) = walk::keyspace_id(&map, QUEUES) else {
            self.shards.lock().clear();
            return;
        };
        let led: Vec<ShardId> =
            self.peers.leader.led_groups().iter().map(|group| group.shard()).collect();
        self.shards.lock().retain(|shard, _| led.contains(shard));
        let mut result = Ok(());
        for id in led {
            let Some(shard) = map.shard(id) else { continue };
            let of = (keyspace, shard.epoch);
            let known = self.shards.lock().get(&id).filter(|it| it.of == of).map(|it| it.version);
            if let Some(Some(version)) = known {
                let request = walk::changes_of(shard, keyspace, version);
                if walk::is_unchanged(&self.peers, request, Instant::now() + SHARD_TIMEOUT).await {
                    continue;
                }
            }
            let mut counter = Counter::default();
            let counted = self.count(shard, &mut counter).await;
            let mut shards = self.shards.lock();
            let mut queues = counter.queues;
            if let Err(fault) = &counted {
                // A standby or a restore keeps the keyspace closed for long, and nothing is wrong.
                if fault.reason != Reason::KeyspaceClosed {
                    result = Err(format!("shard {id}: {}", fault.reason.as_str()));
                }
                if let Some(last) = shards.remove(&id).filter(|last| last.of == of) {
                    keep_unread(&mut queues, last.queues);
                }
            }
            shards.insert(id, Counted { of, version: counted.ok(), queues });
        }
        self.peers.router().metrics().rounds.record("count the tasks of queues", &result);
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
    async fn count(&self, shard: &Shard, counter: &mut Counter) -> Result<u64, Fault> {
        let (router, ctx) = (self.peers.router(), RequestContext::internal(SHARD_TIMEOUT));
        let mut first_version = None;
        loop {
            let request = v1::ScanRequest {
                keyspace: QUEUES.to_owned(),
                start: Bytes::from(counter.section_end.clone()),
                keys_only: true,
                only_shard: Some(v1::Route { shard: shard.id.0, shard_epoch: 0 }),
                ..Default::default()
            };
            let visited = walk::visit(router, request, ctx, |task| counter.add(&task.key)).await;
            let (version, is_whole) = visited?;
            let version = *first_version.get_or_insert(version);
            if is_whole || counter.queues.len() >= QUEUES_MAX {
                return Ok(version);
            }
        }
    }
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
        if let Some((name, rest)) = split(key) {
            let tally = self.queues.entry(name.to_owned()).or_default();
            if let Some(task) = rest.strip_prefix("due/") {
                tally.tasks += 1;
                let due_ms = task.get(..TIME_DIGITS).and_then(|digits| digits.parse().ok());
                tally.first_due_ms = tally.first_due_ms.or(due_ms);
            } else if rest.starts_with("dead/") {
                tally.dead += 1;
            }
        }
        match self.keys >= COUNT_MAX || self.queues.len() >= QUEUES_MAX {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}

/// Splits a key into its queue's name and the rest. `None` if no queue can have that name.
fn split(key: &[u8]) -> Option<(&str, &str)> {
    let (name, rest) = std::str::from_utf8(key).ok()?.split_once('/')?;
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    ((1..=NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed)).then_some((name, rest))
}

/// Returns the first key after the section of `key`.
fn section_end(key: &[u8]) -> Vec<u8> {
    let entity = RULE.entity(key);
    if !entity.ends_with(b"/") {
        return [key, &[0]].concat();
    }
    let mut starts = ["dead/", "due/"].into_iter().map(|part| [entity, part.as_bytes()].concat());
    let next = starts.find(|start| key < start.as_slice() && entity.len() <= NAME_MAX + 1);
    next.or_else(|| successor(entity)).expect("the entity ends with a slash")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_count_hides_no_dead_task() {
        let count = |keys: &[&str]| {
            let mut counter = Counter::default();
            assert!(keys.iter().all(|key| counter.add(key.as_bytes()).is_continue()));
            counter.queues
        };
        let mut partial = count(&["a/dead/1", "a/dead/2", "b/created"]);
        keep_unread(&mut partial, count(&["a/dead/1", "b/dead/1", "c/dead/1"]));
        assert_eq!(partial.values().map(|tally| tally.dead).collect::<Vec<_>>(), [2, 1, 1]);
    }

    #[test]
    fn a_long_section_is_skipped_up_to_the_next() {
        let mut counter = Counter::default();
        assert!(counter.add(b"a/created").is_continue());
        let mut dead = (0..).map(|number: u64| format!("a/dead/{number:032}"));
        assert!(dead.try_for_each(|key| counter.add(key.as_bytes())).is_break());
        assert_eq!(counter.section_end, b"a/due/");
        for key in ["a/due/0000000000000007/x", "a/due/0000000000000009/y", "a/sweep", "b", "b!/x"]
        {
            assert!(counter.add(key.as_bytes()).is_continue());
        }
        let tally = Tally { tasks: 2, dead: COUNT_MAX, first_due_ms: Some(7) };
        assert_eq!(counter.queues, BTreeMap::from([("a".to_owned(), tally)]));
        assert_eq!(section_end(b"a/due/1"), b"a0");
    }
}
