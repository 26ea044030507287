//! Splits or merges a shard between the attempts of a batch, so that they take different paths: one
//! entry while the batch's entities share a shard, and two phases while they do not.
//!
//! A workload's batch seldom has its entities on both sides of the boundary at the right moment. So
//! this fault sends batches of its own, each of which increments one counter on either side:
//!
//! - One is decided before the reshape and retried after it, as when its response is lost.
//! - One is decided and given up before the reshape, and a delayed copy arrives after it.
//! - Others are sent just as the reshape's command is, and are retried after it.
//!
//! Every response must show equal counters. The observer checks that each id has one result.

use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::SplitAt;
use coracle_jepsen_check::situation::Situation;
use coracle_proto::reason::{self, Reason};
use coracle_proto::ring::Arc;
use coracle_proto::shard_map::{ShardId, ShardMap};
use coracle_proto::v1::kv_service_client::KvServiceClient;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::v1::{self, PipelineRequest, PipelineRequests, RequestId};
use coracle_storage_env::Failpoint;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;

use super::duplicates::{SEQUENCE_STEP, TIMEOUT};
use super::lost_responses::{RESHAPE_TIMEOUT, RESHAPE_WAIT};
use super::{Fault, Injector};
use crate::observer::CommitPath::{OneEntry, TwoPhases};

/// The situations of this fault. Only runs with transactions reach them.
pub const OF_RETRIED_BATCHES: [Situation; 7] = [
    Situation::BatchRetriedAfterSplit,
    Situation::BatchRetriedAfterMerge,
    Situation::BatchCopiedAfterSplit,
    Situation::BatchCopiedAfterMerge,
    Situation::SplitOvertakesBatch,
    Situation::OneEntryAfterPrepare,
    Situation::PrepareAfterOneEntry,
];

/// Timeout of an admin request. It is not repeated, so its outcome may stay unknown.
pub(super) const ADMIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The keyspace of the counters. No check reads all of it.
const KEYSPACE: &str = "default";
/// Keys that are tried to find one in an arc. A smaller arc is left alone.
const KEYS_MAX: u64 = 2_000;
/// Attempts to get a batch's result. Other faults may prevent all of them.
const ATTEMPTS_MAX: usize = 4;
/// Pause after an attempt, in which its participant is usually unlocked.
const PAUSE: Duration = Duration::from_millis(50);
/// Delay of the split command, so that the first of the racing batches enter the log before it.
const SPLIT_DELAY: Duration = Duration::from_millis(20);
/// Delay of the freeze command: enough for a prepare, and well within the limit of a freeze.
const FREEZE_DELAY: Duration = Duration::from_millis(150);
/// Maximum wait for the freeze command. A merge first moves both shards to the same nodes.
pub(super) const FREEZE_WAIT: Duration = Duration::from_secs(10);
/// Batches that race with a command. The last ones arrive after a split.
const RACERS: u32 = 16;
/// Time between two of them: about the shortest in which a split is proposed but not yet applied.
const RACER_INTERVAL: Duration = Duration::from_millis(3);
/// Time for which coordinators wait during a merge: beyond it, and beyond a client's first retry.
const HOLD: Duration = Duration::from_millis(1_200);

/// A change of the boundary between two arcs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reshape {
    /// The shard, and the position at which it is split.
    Split(ShardId, u64),
    /// The left and the right shard.
    Merge(ShardId, ShardId),
}

/// Two counters that all batches increment together.
struct Counters {
    /// The left and the right one.
    keys: [String; 2],
    /// By machine.
    channels: Vec<Channel>,
    /// The machine that gets first attempts, so that racing ones find a connection.
    first: usize,
}

/// A batch that increments both counters.
#[derive(Clone, Copy)]
struct Batch {
    id: RequestId,
    /// The index of its home among the keys.
    home: usize,
}

impl Injector<'_> {
    /// Runs a reshape between the attempts of batches over both `sides` of its boundary. Returns
    /// `None` if other faults have prevented it.
    pub(super) async fn reshape_between_attempts(
        &self,
        client: &Client,
        reshape: Reshape,
        sides: [Arc; 2],
        end: Instant,
    ) -> Option<()> {
        let (counters, splits) = (&self.counters_in(sides)?, matches!(reshape, Reshape::Split(..)));
        // After a split, a home on the right must find its result in a new group.
        let (retried, copied) = (self.new_batch(!self.one_in(4)), self.new_batch(self.one_in(2)));
        let sequence = 2 * SEQUENCE_STEP;
        let id = RequestId { sequence, lowest_unanswered: sequence, ..copied.id };
        for batch in [retried, copied, Batch { id, ..copied }] {
            self.get_result(counters, batch, counters.first).await?;
        }
        self.trace.event(format_args!("{reshape:?} comes between the attempts of batches"));
        let (racers, held_until) = self.race_with(client, reshape, counters, end).await?;
        let has_ended = || self.are_parted(counters) == Some(splits);
        self.wait(RESHAPE_TIMEOUT, end, has_ended).await.then_some(())?;
        self.count("reshape between attempts");

        let record = |situation| self.cluster.failpoints.coverage.record(situation);
        let paths = |batch: Batch| self.cluster.observer.commit_paths(batch.id);
        let retry = |batch: Batch| self.get_result(counters, batch, self.any_node());
        let (path, of_retry, of_copy) = match splits {
            true => (OneEntry, Situation::BatchRetriedAfterSplit, Situation::BatchCopiedAfterSplit),
            false => {
                (TwoPhases, Situation::BatchRetriedAfterMerge, Situation::BatchCopiedAfterMerge)
            }
        };
        join_all(racers.iter().map(|racer| retry(*racer))).await;
        if retry(retried).await == Some(true) && paths(retried).first() == Some(&path) {
            record(of_retry);
        }
        sleep_until(held_until + 2 * PAUSE).await;
        for racer in racers {
            match (splits, &paths(racer)[..]) {
                (true, [OneEntry, TwoPhases]) => record(Situation::SplitOvertakesBatch),
                (false, [TwoPhases, OneEntry]) => record(Situation::OneEntryAfterPrepare),
                (false, [OneEntry, TwoPhases]) => record(Situation::PrepareAfterOneEntry),
                _ => {}
            }
        }
        // It shows the final counters. The copy follows it, because its lock lasts to the deadline.
        retry(self.new_batch(false)).await;
        if retry(copied).await.is_some() && paths(copied).first() == Some(&path) {
            record(of_copy);
        }
        Some(())
    }

    /// Starts the reshape, and sends batches around its command. Returns them, and the time until
    /// which their coordinators wait.
    async fn race_with(
        &self,
        client: &Client,
        reshape: Reshape,
        counters: &Counters,
        end: Instant,
    ) -> Option<(Vec<Batch>, Instant)> {
        let admin = client.admin();
        let (command, delay, wait) = match reshape {
            Reshape::Split(shard, at) => {
                let started = admin.split_shard(shard, SplitAt::Position(at), false);
                timeout(ADMIN_TIMEOUT, started).await.ok()?.ok()?;
                (Failpoint::Split, SPLIT_DELAY, RESHAPE_WAIT)
            }
            Reshape::Merge(left, right) => {
                timeout(ADMIN_TIMEOUT, admin.merge_shards(left, right, false)).await.ok()?.ok()?;
                (Failpoint::Freeze, FREEZE_DELAY, FREEZE_WAIT)
            }
        };
        self.delay_command(&[command], delay, wait, end).await.then_some(())?;
        let (mut count, mut held_until) = (RACERS, Instant::now());
        if command == Failpoint::Freeze && self.mix.has(Fault::Points) {
            // The workload's coordinators wait too. A second racer would only meet a lock.
            let step = [Failpoint::BatchBegun, Failpoint::BatchPrepared][self.below(2) as usize];
            (count, held_until) = (1, held_until + HOLD);
            self.trace.event(format_args!("all nodes wait at {} for {HOLD:?}", step.name()));
            self.cluster.failpoints.hold(Some((step, held_until)));
        }
        // A home on the left stays in its group, which then must check the other entity.
        let racers: Vec<Batch> = (0..count).map(|_| self.new_batch(self.one_in(4))).collect();
        let attempts = (0..count).zip(&racers).map(|(number, racer)| async move {
            sleep(RACER_INTERVAL * number).await;
            self.attempt(counters, *racer, counters.first).await;
        });
        join_all(attempts).await;
        Some((racers, held_until))
    }

    fn newest_map(&self) -> Option<std::sync::Arc<ShardMap>> {
        let maps = (0..self.cluster.len()).filter_map(|at| self.cluster.node(at)?.map());
        maps.max_by_key(|map| map.epoch())
    }

    /// Finds a new key in each arc.
    fn counters_in(&self, [left, right]: [Arc; 2]) -> Option<Counters> {
        let (map, name) = (self.newest_map()?, self.below(u64::MAX));
        let keyspace = map.keyspace(KEYSPACE)?;
        let key_in = |arc: Arc| {
            let mut keys = (0..KEYS_MAX).map(|number| format!("counter-{name}-{number}"));
            keys.find(|key| arc.contains(map.position_of(keyspace, key.as_bytes())))
        };
        let channels = (0..self.cluster.len()).map(|at| self.cluster.channel(at)).collect();
        Some(Counters { keys: [key_in(left)?, key_in(right)?], channels, first: self.any_node() })
    }

    /// Returns whether the counters lie in different shards.
    fn are_parted(&self, counters: &Counters) -> Option<bool> {
        let map = self.newest_map()?;
        let keyspace = map.keyspace(KEYSPACE)?;
        let shard = |side: usize| map.locate_key(keyspace, counters.keys[side].as_bytes()).id;
        Some(shard(0) != shard(1))
    }

    /// Returns the first batch of a new client.
    fn new_batch(&self, is_home_right: bool) -> Batch {
        let (client, birth) = (1 + self.below(u64::MAX - 1), self.now_ms());
        let id = RequestId { client, sequence: 1, birth, lowest_unanswered: 1 };
        Batch { id, home: usize::from(is_home_right) }
    }

    /// Repeats a batch, first on the machine `at`, until a response is final. Returns whether that
    /// says that it was applied.
    async fn get_result(&self, counters: &Counters, batch: Batch, mut at: usize) -> Option<bool> {
        for _ in 0..ATTEMPTS_MAX {
            let is_applied = self.attempt(counters, batch, at).await;
            sleep(PAUSE).await;
            if is_applied.is_some() {
                return is_applied;
            }
            at = self.any_node();
        }
        None
    }

    /// Sends a batch once, and checks its counters. Returns whether it was applied, if the response
    /// is final.
    async fn attempt(&self, counters: &Counters, batch: Batch, at: usize) -> Option<bool> {
        match timeout(TIMEOUT, counters.send(batch, at)).await.ok()?? {
            Answer::Commit(response) => {
                let values: Vec<i64> = response.results.iter().map(|it| it.counter).collect();
                if !matches!(values[..], [one, other] if one == other && one > 0) {
                    let keys = &counters.keys;
                    let why = format!("a batch is applied whole: {keys:?} are {values:?}");
                    self.unexplained.borrow_mut().push(why);
                }
                Some(response.applied)
            }
            Answer::Error(error) => match reason::Fault::from_pipeline(&error).reason {
                Reason::TransactionAborted | Reason::RetryWindowPassed => Some(false),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Counters {
    /// Sends a batch on a new pipeline, and waits for its response.
    async fn send(&self, Batch { id, home }: Batch, at: usize) -> Option<Answer> {
        let increment = |side: usize| {
            let operation = v1::Operation {
                key: self.keys[side].clone().into(),
                condition: None,
                kind: Some(v1::operation::Kind::Increment(v1::IncrementOperation { by: 1 })),
            };
            let kind = Some(v1::commit_item::Kind::Operation(operation));
            v1::CommitItem { keyspace: KEYSPACE.to_owned(), kind }
        };
        let items = vec![increment(home), increment(1 - home)];
        let commit = v1::CommitRequest { items, request_id: Some(id), ..Default::default() };
        let request = PipelineRequest {
            id: 1,
            timeout_ms: TIMEOUT.as_millis() as u64,
            operation: Some(v1::pipeline_request::Operation::Commit(commit)),
            ..Default::default()
        };
        let messages = stream::iter([PipelineRequests { requests: vec![request] }]);
        let mut client = KvServiceClient::new(self.channels[at].clone());
        let mut answers = client.pipeline(messages).await.ok()?.into_inner();
        loop {
            if let Some(response) = answers.next().await?.ok()?.responses.pop() {
                return response.result;
            }
        }
    }
}
