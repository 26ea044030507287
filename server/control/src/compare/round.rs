//! Runs the controller's comparisons: first those that operators wait for, one shard at a time,
//! then those that are due, on all nodes at once.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::compare::Kind as Step;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::{peer, v1};
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::record::{self, Record, has_difference, members};
use super::verdict::{Answer, judge};
use crate::agent::compared_keyspaces;
use crate::controller::Controller;
use crate::interfaces::COMMAND_TIMEOUT;

/// Interval between looks at the schedule, and so the pause between scheduled comparisons.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// A node's uptime from which it begins the schedule. A short-lived cluster writes no record.
const SCHEDULE_AFTER: Duration = Duration::from_secs(3_600);
/// First and longest wait between requests for a replica's hashes.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_secs(2);
/// Unanswered requests in a row after which a replica is left out.
const UNANSWERED_MAX: u32 = 3;
/// Time after which a replica is left out, so that a hung disk does not stop the schedule.
const HASH_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// A node's answer: the body, or its refusal.
pub(super) type Reply = Result<Bytes, String>;

impl Controller {
    /// Compares the shards that are requested or due.
    pub(crate) async fn compare_in_turn(&self) {
        let (state, started) = (&self.comparisons, self.nodes.local.reporter.started);
        loop {
            let _ = timeout(ROUND_INTERVAL, state.has_request.notified()).await;
            state.is_running.store(true, Ordering::SeqCst);
            let result = self.compare_next(started.elapsed() >= SCHEDULE_AFTER).await;
            state.is_running.store(false, Ordering::SeqCst);
            if let Err(fault) = result {
                tracing::info!(error = fault.message, "failed to compare replicas");
            }
        }
    }

    async fn compare_next(&self, may_begin_schedule: bool) -> Result<(), Fault> {
        let (record, map) = record::load(&self.records).await?;
        let next = self.next_shards(&record, &map);
        if next.is_empty() {
            if record.since_ms == 0 && may_begin_schedule {
                record::change(&self.records, |_, _| Ok(())).await?;
            }
            return Ok(());
        }

        let version_max = self.version_max(&map).await?;
        let mut comparisons = Vec::new();
        for shard in map.shards.iter().filter(|shard| next.contains(&shard.id)) {
            comparisons.push(self.compare_shard(shard, &map, version_max));
        }
        let results = join_all(comparisons).await;
        for result in &results {
            let shard = result.shard;
            if has_difference(result) {
                tracing::error!(shard, ?result, "the replicas of a shard differ");
            } else if !result.complete {
                tracing::warn!(shard, ?result, "not all replicas of a shard were compared");
            }
        }
        record::change(&self.records, |record, current| {
            // A deleted keyspace loses its history at once. The shards stay due or requested.
            for result in &results {
                let live = compared_keyspaces(current, result.ring);
                let compared = compared_keyspaces(&map, result.ring);
                if compared.iter().all(|compared| live.iter().any(|it| it.id == compared.id)) {
                    record.add(result.clone(), current);
                }
            }
            Ok(())
        })
        .await?;
        self.comparisons.has_marks.notify_one();
        Ok(())
    }

    fn next_shards(&self, record: &Record, map: &v1::ShardMap) -> Vec<u64> {
        let mut requested = self.comparisons.requested.lock();
        requested.retain(|shard, sequence| {
            map.shards.iter().any(|it| it.id == *shard)
                && record.result(*shard).is_none_or(|result| result.sequence < *sequence)
        });
        let oldest = requested.iter().map(|(shard, sequence)| (*sequence, *shard)).min();
        let now_ms = self.records.checked_now_ms();
        let is_scheduled = record.since_ms != 0 && now_ms != 0;
        let due = || if is_scheduled { record.next_due(map, now_ms) } else { Vec::new() };
        oldest.map_or_else(due, |(_, shard)| vec![shard])
    }

    /// Returns the highest version at which to compare. A standby still imports changes below a
    /// version that is fixed now, but none up to the one that its follower has reported.
    async fn version_max(&self, map: &v1::ShardMap) -> Result<u64, Fault> {
        if map.role() != v1::ClusterRole::Standby {
            return Ok(u64::MAX);
        }
        let (_, standby) = self.records.load_standby().await?;
        Ok(if standby.applied == 0 { u64::MAX } else { standby.applied })
    }

    async fn compare_shard(
        &self,
        shard: &v1::Shard,
        map: &v1::ShardMap,
        version_max: u64,
    ) -> v1::ShardComparison {
        let (keyspaces, hash_seed) = (compared_keyspaces(map, shard.ring), map.hash_seed);
        let replicas: Vec<&v1::Replica> = members(shard).collect();
        let fixed = self.fix_on_any(shard.id, &replicas).await;
        let fixed = fixed.map(|it| peer::FixedShard { version: it.version.min(version_max), ..it });
        let hashes = match &fixed {
            Ok(fixed) => {
                let request = peer::HashReplica {
                    shard: shard.id,
                    replica: 0,
                    start: shard.start,
                    end: shard.end,
                    version: fixed.version,
                    index: fixed.index,
                    keyspaces: keyspaces.iter().map(|it| it.encode_to_vec().into()).collect(),
                    hash_seed,
                    comparison: self.records.new_request_id(),
                };
                let mut polls = Vec::new();
                for replica in &replicas {
                    let request = peer::HashReplica { replica: replica.id, ..request.clone() };
                    polls.push(self.await_hashes(replica.node, request));
                }
                join_all(polls).await
            }
            Err(why) => vec![Err(format!("cannot fix a version: {why}")); replicas.len()],
        };
        let answers: Vec<Answer<'_>> = replicas.into_iter().zip(hashes).collect();
        let replicas = judge(&answers);
        v1::ShardComparison {
            shard: shard.id,
            ring: shard.ring,
            start: shard.start,
            end: shard.end,
            sequence: 0,
            compared_ms: self.records.now_ms(),
            version: fixed.map_or(0, |fixed| fixed.version),
            complete: replicas.iter().all(|replica| replica.message.is_empty()),
            replicas,
        }
    }

    /// Asks the replicas in turn to fix a version. The leader goes first, because only it can pin.
    async fn fix_on_any(
        &self,
        shard: u64,
        replicas: &[&v1::Replica],
    ) -> Result<peer::FixedShard, String> {
        let leader = self.map.current().and_then(|map| map.shard(ShardId(shard))?.leader);
        let mut nodes: Vec<u64> = replicas.iter().map(|replica| replica.node).collect();
        nodes.sort_by_key(|node| Some(NodeId(*node)) != leader);
        let mut failure = "the shard has no replica".to_owned();
        for node in nodes {
            match self.ask_step(node, Step::Fix(shard)).await.and_then(|reply| reply) {
                Ok(body) => return peer::FixedShard::decode(body).map_err(|e| e.to_string()),
                Err(why) => failure = format!("n{node}: {why}"),
            }
        }
        Err(failure)
    }

    async fn await_hashes(
        &self,
        node: u64,
        request: peer::HashReplica,
    ) -> Result<peer::ReplicaHashes, String> {
        let (began, mut pause, mut unanswered) = (Instant::now(), POLL_MIN, 0);
        while began.elapsed() < HASH_TIMEOUT {
            match self.ask_step(node, Step::Hash(request.clone())).await {
                Ok(reply) => {
                    let hashes = peer::ReplicaHashes::decode(reply?).map_err(|e| e.to_string())?;
                    if !hashes.slices.is_empty() {
                        return Ok(hashes);
                    }
                    unanswered = 0;
                }
                Err(why) if unanswered >= UNANSWERED_MAX => return Err(why),
                Err(_) => unanswered += 1,
            }
            sleep(pause).await;
            pause = (pause * 2).min(POLL_MAX);
        }
        Err("reading did not end in time".to_owned())
    }

    /// Runs a step on a node. The outer error means that it did not answer.
    pub(super) async fn ask_step(&self, node: u64, step: Step) -> Result<Reply, String> {
        self.ask_member(node, Kind::Compare(peer::Compare { kind: Some(step) })).await
    }

    /// Runs a command on a node, which may be this one. The outer error means that it did not
    /// answer.
    pub(super) async fn ask_member(&self, node: u64, command: Kind) -> Result<Reply, String> {
        let node = NodeId(node);
        if !self.nodes.commands.has_contact_with(node) {
            return Err("the node does not answer".to_owned());
        }
        let done = self.nodes.send(node, command, COMMAND_TIMEOUT).await?;
        Ok(if done.error.is_empty() { Ok(done.body) } else { Err(done.error) })
    }
}
