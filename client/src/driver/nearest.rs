//! Runs one attempt of a read that any replica may serve: asks the nearest (see `selector`) and hedges
//! to a second one if it is slow (see `hedge`). The first response wins. Both requests carry the
//! session token, so either keeps the session guarantee.

use std::pin::pin;
use std::sync::Arc;

use coracle_proto::reason::Fault;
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
    shard: Option<ShardId>,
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
        let (driver, shard, needs) = (self.driver, route.shard, self.quorum_of(route.shard));
        let watcher = &driver.watcher;
        let table = watcher.routes.table();
        let usable =
            |node| table.address(node).is_some_and(|address| watcher.pool.is_usable(address));
        let tried = self.tried.as_mut()?;
        let mut replicas = table.readable(shard, driver.settings.zone.as_deref());
        replicas.retain(|replica| !tried.contains(&replica.node) && usable(replica.node));
        let chance = watcher.random();
        let order = driver.selector.order(shard, &replicas, self.turn, chance, Instant::now());
        let mut asked = order.into_iter().filter_map(|node| {
            let pipeline = watcher.pool.get(table.address(node)?)?;
            Some(Candidate { shard: needs, node, pipeline })
        });
        let (first, second) = (asked.next()?, asked.next());
        tried.push(first.node);
        let counters = &driver.counters;
        if self.attempts == 0 {
            Counters::add(&counters.nearest);
        }
        self.attempts = self.attempts.saturating_add(1);
        let operation = self.operation(route);
        let (node, ended) = self.ask_hedged(first, second, operation).await;
        Some(match ended {
            Ok(Answer::Error(error)) => {
                let failed = self.classify(route, node, Fault::from_pipeline(&error));
                Err(self.fall_back(route, node, failed))
            }
            Ok(answer) => {
                self.observe(&answer);
                Ok(answer)
            }
            Err((failure, fault)) => {
                let cut_short = failure == Failure::TimedOut && Instant::now() >= self.deadline;
                let failed = AttemptError { failure, fault, node: Some(node), cut_short };
                Err(self.fall_back(route, node, failed))
            }
        })
    }

    /// Chooses the fallback after a replica failed: the next replica immediately, or the leader if
    /// the replica was too stale.
    fn fall_back(&mut self, route: &Route, node: NodeId, failed: AttemptError) -> AttemptError {
        let failure = match failed.failure {
            Failure::Unavailable | Failure::NotLeader { leader: None } => Failure::ReplicaFailed,
            failure => failure,
        };
        if failure != Failure::Fatal {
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

    async fn ask_hedged(
        &self,
        first: Candidate,
        second: Option<Candidate>,
        operation: Operation,
    ) -> (NodeId, ReadResult) {
        let started = Instant::now();
        let hedging = match operation {
            Operation::BatchGet(_) => &self.driver.hedging[1],
            _ => &self.driver.hedging[0],
        };
        let delay = match self.driver.settings.hedge_reads {
            true => hedging.begin(),
            false => None,
        };
        let hedge = delay.zip(second);
        let mut one = pin!(self.ask_measured(&first, operation.clone(), hedging));
        let Some((delay, second)) = hedge else { return (first.node, one.await) };
        tokio::select! {
            biased;
            ended = &mut one => return (first.node, ended),
            () = sleep_until(started + delay) => {}
        }
        if !hedging.try_spend() {
            return (first.node, one.await);
        }
        let counters = &self.driver.counters;
        Counters::add(&counters.hedges);
        let mut two = pin!(self.ask_measured(&second, operation, hedging));
        let (ended, second_ended) = tokio::select! {
            biased;
            ended = &mut one => (ended, false),
            ended = &mut two => (ended, true),
        };
        if is_final(&ended) {
            if second_ended {
                // Record a lower bound for the loser, or slow replicas would go unmeasured.
                Counters::add(&counters.hedges_won);
                let took = started.elapsed();
                hedging.record(took);
                self.driver.selector.record(first.node, took, Instant::now());
            }
            return (if second_ended { second.node } else { first.node }, ended);
        }
        // One replica failed; the other may still succeed.
        match second_ended {
            true => (first.node, one.await),
            false => (second.node, two.await),
        }
    }

    async fn ask_measured(
        &self,
        asked: &Candidate,
        operation: Operation,
        hedging: &HedgePolicy,
    ) -> ReadResult {
        let started = Instant::now();
        let is_get = matches!(operation, Operation::Get(_));
        let (slot, _) = self.acquire_slot(asked.shard, None, asked.node, &asked.pipeline).await?;
        let ended = self.exchange(None, asked.node, &asked.pipeline, slot, operation).await;
        if ended.as_ref().is_ok_and(|answer| !matches!(answer, Answer::Error(_))) {
            let took = started.elapsed();
            hedging.record(took);
            if is_get {
                self.driver.selector.record(asked.node, took, Instant::now());
            }
        }
        ended
    }
}

/// Returns whether asking another replica would be pointless.
fn is_final(ended: &ReadResult) -> bool {
    match ended {
        Ok(Answer::Error(error)) => {
            let fault = Fault::from_pipeline(error);
            Failure::of(fault.reason, None) == Failure::Fatal
        }
        Ok(_) => true,
        Err(_) => false,
    }
}
