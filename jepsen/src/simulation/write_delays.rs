//! Checks the bounds of the deliberate delays on the write path: the batch interval, waiting commit
//! notices and omitted heartbeats. Heartbeats and retries hide a wrong delay from the history.
//!
//! Probes each shard of an idle, healthy cluster with entries that change no data. Single messages
//! and syncs are slow at random, so a rule is violated only if it fails in every attempt.

use std::sync::Arc;
use std::time::Duration;

use coracle_jepsen_check::rng;
use coracle_proto::shard_map::META_SHARD;
use coracle_raft::command::{RequestId, Write};
use coracle_raft::group::Group;
use coracle_raft::types::{Role, ShardId};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::draw;
use super::state::{OPERATION_TIMEOUT, Run, SAMPLE_INTERVAL};
use crate::cluster::{Settings, SimCluster};

/// One in this many runs has the check, which adds three virtual seconds.
const CHECKED_ONE_IN: u64 = 2;
/// Failed attempts that violate a rule. On the slowest cluster, most attempts succeed.
const FAILURES_MAX: usize = 24;
/// Attempts per rule, including those that a change of leader leaves without a result.
const ATTEMPTS_MAX: usize = 2 * FAILURES_MAX;
/// Time after a follower's last read in which no commit notice to it waits.
const READER_PERIOD: Duration = Duration::from_secs(2);
/// The longest batch interval.
pub(super) const INTERVAL_MAX: Duration = Duration::from_millis(20);
/// The longest wait of a commit notice.
const NOTICE_DELAY: Duration = Duration::from_millis(30);
/// Timeout of a follower's read: above a round trip, below [`NOTICE_DELAY`].
const READ_TIMEOUT: Duration = Duration::from_millis(25);

/// A bound that holds after a single write to an idle group.
#[derive(Clone, Copy)]
enum Rule {
    IntervalIsBounded,
    NoticeLeaves,
    HeartbeatsResume,
    ReadReleasesNotice,
}

impl Rule {
    /// All rules. The read is last, because no notice waits after it.
    const ALL: [Rule; 4] = [
        Rule::IntervalIsBounded,
        Rule::NoticeLeaves,
        Rule::HeartbeatsResume,
        Rule::ReadReleasesNotice,
    ];

    fn sentence(self) -> &'static str {
        match self {
            Rule::IntervalIsBounded => {
                "a write waits for one batch interval at most, and for none on a quiet node"
            }
            Rule::NoticeLeaves => "a commit notice leaves at the end of its wait",
            Rule::HeartbeatsResume => "heartbeats resume within the election timeout",
            Rule::ReadReleasesNotice => "a read on a follower waits for no commit notice",
        }
    }
}

/// Returns the violations of a run whose faults have ended and whose clients are closed.
pub(super) async fn check(run: &Run) -> Vec<String> {
    let (cluster, is_drawn) = (&run.cluster, rng::of(run.seed, "delays").one_in(CHECKED_ONE_IN));
    // The bounds follow from timeouts that all nodes share.
    let is_drawn = is_drawn && !run.options.params.mixed_timeouts;
    if !is_drawn || !run.violations.is_empty() || !cluster.net.is_healthy() {
        return Vec::new();
    }
    sleep(READER_PERIOD).await;
    run.trace.event(format_args!("probing the delays of writes"));
    let settings = draw::settings(run.seed, &run.options.params);
    let maps = (0..cluster.len()).filter_map(|at| cluster.node(at)?.map());
    let Some(map) = maps.max_by_key(|map| map.epoch()) else { return Vec::new() };
    let shards = map
        .default_ring()
        .shards()
        .iter()
        .map(|shard| shard.id)
        .filter(|shard| *shard != META_SHARD);
    join_all(shards.map(|shard| Probe { cluster, settings, shard }.check())).await.concat()
}

/// The check of one shard.
struct Probe<'a> {
    cluster: &'a SimCluster,
    settings: Settings,
    shard: ShardId,
}

impl Probe<'_> {
    async fn check(self) -> Vec<String> {
        let mut violations = Vec::new();
        for rule in Rule::ALL {
            if self.is_violated(rule).await {
                violations.push(format!("{}: shard {}", rule.sentence(), self.shard.0));
            }
        }
        violations
    }

    async fn is_violated(&self, rule: Rule) -> bool {
        let mut failures = 0;
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt(rule).await {
                Some(true) => return false,
                Some(false) => failures += 1,
                None => sleep(SAMPLE_INTERVAL).await,
            }
            if failures == FAILURES_MAX {
                return true;
            }
        }
        false
    }

    /// Writes once and returns whether the rule held; `None` if the group had no stable leader.
    async fn attempt(&self, rule: Rule) -> Option<bool> {
        let (at, leader) = self.replicas().find(|(_, group)| group.leads())?;
        let before = leader.status();
        let is_voter = |group: &Group| {
            before.members.get(&group.replica().0).is_some_and(|it| it.role == Role::Voter)
        };
        let (_, follower) = self.replicas().find(|(node, group)| *node != at && is_voter(group))?;
        let written = leader.write(empty_write(), Instant::now() + OPERATION_TIMEOUT).await.ok()?;
        let holds = match rule {
            Rule::IntervalIsBounded if self.cluster.is_overloaded(at) => {
                written.queued <= INTERVAL_MAX
            }
            Rule::IntervalIsBounded => written.queued.is_zero(),
            Rule::NoticeLeaves => {
                sleep(NOTICE_DELAY + Duration::from_millis(self.settings.link.latency_ms_max + 2))
                    .await;
                follower.status().committed.is_some_and(|it| it.index >= written.reply.index)
            }
            Rule::HeartbeatsResume => self.keeps_contact(&leader, &follower).await?,
            Rule::ReadReleasesNotice => {
                follower.read(Instant::now() + READ_TIMEOUT, |_| ()).await.is_ok()
            }
        };
        (leader.leads() && leader.status().term == before.term).then_some(holds)
    }

    /// Returns whether the follower's last acknowledgement stays younger than the shortest election
    /// timeout, for twice that time.
    async fn keeps_contact(&self, leader: &Group, follower: &Group) -> Option<bool> {
        let election_min = Duration::from_millis(self.settings.raft_ms[1]);
        let end = Instant::now() + 2 * election_min;
        while Instant::now() < end {
            sleep(SAMPLE_INTERVAL).await;
            let age = leader.status().members.get(&follower.replica().0)?.last_contact?;
            if age >= election_min {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Returns the shard's replicas with their machines.
    fn replicas(&self) -> impl Iterator<Item = (usize, Arc<Group>)> {
        let group = move |at: usize| Some((at, self.cluster.node(at)?.host()?.group(self.shard)?));
        (0..self.cluster.len()).filter_map(group)
    }
}

/// Returns a write that is replicated like any other, and then refused before its id is looked up.
fn empty_write() -> Write {
    let id = RequestId { client: 1, sequence: 1, created_ms: 1, lowest_unanswered: 0 };
    Write { id, keyspace: 1, position: 0, epoch: 0, operations: Vec::new() }
}
