//! Runs one attempt of a read that any replica may serve: asks the nearest (see `replica_selector`)
//! and hedges to a second one if it is slow (see `hedge`). The first response wins. Both requests
//! carry the session token, so either keeps the session guarantee.

use std::pin::pin;
use std::sync::Arc;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::{Instant, sleep_until};

use super::{AttemptError, RetryLoop};
use crate::hedge::HedgePolicy;
use crate::pipeline::Pipeline;
use crate::retry::Failure;
use crate::route::Route;
use crate::stats::Counters;
use crate::topology::{NodeId, ShardId};

/// A candidate replica.
struct Candidate {
    /// Set if the read needs the shard's quorum.
    quorum_shard: Option<ShardId>,
    node: NodeId,
    pipeline: Arc<Pipeline>,
}

type ReadResult = Result<Answer, (Failure, Fault)>;

impl RetryLoop<'_> {
    /// Asks the nearest untried replica. Returns `None` if there is none.
    pub(super) async fn attempt_nearest(
        &mut self,
        route: &Route,
    ) -> Option<Result<Answer, AttemptError>> {
        let (driver, shard, quorum_shard) =
            (self.driver, route.shard, self.quorum_shard(route.shard));
        let watcher = &driver.watcher;
        let table = watcher.routes.table();
        let usable =
            |node| table.address(node).is_some_and(|address| watcher.pool.is_usable(address));
        let tried = self.tried.as_mut()?;
        let (zone, region) = (driver.settings.zone.as_deref(), watcher.distance.region.as_deref());
        let mut replicas = table.readable_replicas(shard, zone, region);
        replicas.retain(|replica| !tried.contains(&replica.node) && usable(replica.node));
        let random = watcher.random();
        let order = driver.selector.order(shard, &replicas, self.rotation, random, Instant::now());
        let mut candidates = order.into_iter().filter_map(|node| {
            let pipeline = watcher.pool.get(table.address(node)?)?;
            Some(Candidate { quorum_shard, node, pipeline })
        });
        let (first, second) = (candidates.next()?, candidates.next());
        tried.push(first.node);
        let counters = &driver.counters;
        if self.attempts.count == 0 {
            Counters::add(&counters.nearest);
        }
        self.attempts.count = self.attempts.count.saturating_add(1);
        let operation = self.build_operation(route);
        let era_of = |candidate: &Candidate| candidate.pipeline.connection().era();
        let (first_node, first_era) = (first.node, era_of(&first));
        let second_era = second.as_ref().map_or(first_era, era_of);
        let (node, result) = self.read_hedged(first, second, operation).await;
        let era = if node == first_node { first_era } else { second_era };
        Some(match result {
            Ok(Answer::Error(error)) => {
                let failed = self.classify(route, (node, era), Fault::from_pipeline(&error));
                Err(self.fall_back(route, node, failed))
            }
            Ok(answer) => {
                self.observe(era, &answer);
                Ok(answer)
            }
            Err((failure, fault)) => {
                let cut_short =
                    failure == Failure::TimedOut && Instant::now() >= self.attempts.deadline;
                let failed = AttemptError { failure, fault, node: Some(node), cut_short };
                Err(self.fall_back(route, node, failed))
            }
        })
    }

    /// Chooses the fallback after a replica failed: the next replica immediately, or the leader if
    /// the replica was too stale.
    fn fall_back(&mut self, route: &Route, node: NodeId, failed: AttemptError) -> AttemptError {
        if failed.failure == Failure::RateLimited {
            // The replica is not at fault, so it may serve the retry.
            if let Some(tried) = &mut self.tried {
                tried.pop();
            }
            return failed;
        }
        let failure = match failed.failure {
            Failure::Unavailable | Failure::NotLeader { leader: None } => Failure::ReplicaFailed,
            failure => failure,
        };
        // A forged mark makes every replica look stale, and must not divert other calls.
        let blames_mark =
            self.call.after_write.is_some() && failed.fault.reason == Reason::TooStale;
        if failure != Failure::Fatal && !blames_mark {
            self.driver.selector.penalize(route.shard, node, Instant::now());
            Counters::add(&self.driver.counters.moved_on);
        }
        match failure {
            Failure::ReplicaFailed => {}
            // Retry by the normal route, which prefers the leader.
            _ => self.tried = None,
        }
        AttemptError { failure, ..failed }
    }

    async fn read_hedged(
        &self,
        first: Candidate,
        second: Option<Candidate>,
        operation: Operation,
    ) -> (NodeId, ReadResult) {
        let started = Instant::now();
        let hedging = match operation {
            Operation::BatchGet(_) | Operation::Scan(_) => &self.driver.hedging[1],
            _ => &self.driver.hedging[0],
        };
        // A hedge would be charged to the same limit.
        let is_limited =
            self.attempts.last.as_ref().is_some_and(|last| last.failure == Failure::RateLimited);
        let delay = match self.driver.settings.hedge_reads && !is_limited {
            true => hedging.start_read(),
            false => None,
        };
        let hedge = delay.zip(second);
        let mut first_read = pin!(self.read_timed(&first, operation.clone(), hedging));
        let Some((delay, second)) = hedge else { return (first.node, first_read.await) };
        tokio::select! {
            biased;
            result = &mut first_read => return (first.node, result),
            () = sleep_until(started + delay) => {}
        }
        if !hedging.try_spend() {
            return (first.node, first_read.await);
        }
        let counters = &self.driver.counters;
        Counters::add(&counters.hedges);
        let mut second_read = pin!(self.read_timed(&second, operation, hedging));
        let (result, hedge_finished) = tokio::select! {
            biased;
            result = &mut first_read => (result, false),
            result = &mut second_read => (result, true),
        };
        if is_final(&result) {
            if hedge_finished {
                // Record a lower bound for the loser, or slow replicas would go unmeasured.
                Counters::add(&counters.hedges_won);
                let latency = started.elapsed();
                hedging.record(latency);
                self.driver.selector.record(first.node, latency, Instant::now());
            }
            return (if hedge_finished { second.node } else { first.node }, result);
        }
        // One replica failed; the other may still succeed.
        match hedge_finished {
            true => (first.node, first_read.await),
            false => (second.node, second_read.await),
        }
    }

    async fn read_timed(
        &self,
        replica: &Candidate,
        operation: Operation,
        hedging: &HedgePolicy,
    ) -> ReadResult {
        let started = Instant::now();
        let is_get = matches!(operation, Operation::Get(_));
        let (slot, _) =
            self.acquire_slot(replica.quorum_shard, None, replica.node, &replica.pipeline).await?;
        let result = self.exchange(None, replica.node, &replica.pipeline, slot, operation).await;
        if result.as_ref().is_ok_and(|answer| !matches!(answer, Answer::Error(_))) {
            let latency = started.elapsed();
            hedging.record(latency);
            if is_get {
                self.driver.selector.record(replica.node, latency, Instant::now());
            }
        }
        result
    }
}

/// Returns whether asking another replica would be pointless.
fn is_final(result: &ReadResult) -> bool {
    match result {
        Ok(Answer::Error(error)) => {
            let fault = Fault::from_pipeline(error);
            Failure::of(fault.reason, None) == Failure::Fatal
        }
        Ok(_) => true,
        Err(_) => false,
    }
}
