//! Chooses the nodes for a request that needs no leader and that is safe to repeat: a part of a
//! scan or delete-range, the opening of a watch, or a snapshot. Only the nodes of its keyspace's
//! ring get it, so it waits for a map that has the keyspace.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::attempts::{AttemptError, Attempts, Effect, Target};
use crate::connection::fault_of;
use crate::driver::closed_error;
use crate::error::Error;
use crate::map_watcher::MapWatcher;
use crate::pipeline::Pipeline;
use crate::retry::Failure;
use crate::route::NoRoute;

/// Divisor from a request's timeout to that of its first attempt. Three attempts then fit, and the
/// third gets half the time, enough for a 1 MiB page on any working disk.
const TIMEOUT_DIVISOR: u32 = 4;
/// Minimum attempt timeout: a server may search for keys for 250 ms before it ends a page.
const ATTEMPT_MIN: Duration = Duration::from_millis(300);

/// One request's way over the nodes.
pub(crate) struct AnyNode<'a> {
    pub(crate) attempts: Attempts<'a>,
    /// The keys concerned. The leader of a single entity is asked first.
    range: &'a v1::ScanRequest,
    /// Timeout of the request, retries included.
    timeout: Duration,
    /// Addresses that have failed, oldest first.
    failed_nodes: Vec<String>,
    /// Whether maps were fetched to find the keyspace's ring.
    has_looked_up: bool,
}

impl<'a> AnyNode<'a> {
    pub(crate) fn new(
        watcher: &'a MapWatcher,
        range: &'a v1::ScanRequest,
        effect: Effect,
        timeout: Duration,
    ) -> AnyNode<'a> {
        let mut attempts =
            Attempts::new(watcher, Target::AnyNode, effect, Instant::now() + timeout);
        attempts.ring = watcher.routes.table().ring_of(&range.keyspace);
        watcher.budget(attempts.ring).credit_call();
        AnyNode { attempts, range, timeout, failed_nodes: Vec::new(), has_looked_up: false }
    }

    /// Calls `send` with one node after another, until it succeeds, an error is final, or the
    /// timeout passes. `name` names the request in messages.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        name: &str,
        send: impl Fn(Arc<Pipeline>) -> F,
    ) -> Result<T, Error> {
        loop {
            let (pipeline, limit) = self.begin(None).await?;
            let (watcher, address) = (self.attempts.watcher, pipeline.connection().address());
            let until = self.attempts.deadline.min(Instant::now() + limit);
            let failed = match watcher.ask(&pipeline, until, send(pipeline.clone())).await {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(status)) => fault_of(&status, address).into(),
                None => {
                    AttemptError::timed_out(format!("{address} did not answer a {name} in time"))
                }
            };
            self.failed(address, failed).await?;
        }
    }

    /// Begins an attempt, on the `preferred` node if there is one. Returns its node and time limit.
    pub(crate) async fn begin(
        &mut self,
        preferred: Option<Arc<Pipeline>>,
    ) -> Result<(Arc<Pipeline>, Duration), Error> {
        let watcher = self.attempts.watcher;
        if watcher.pool.is_closed() {
            return Err(closed_error());
        }
        watcher.idleness.record_call(Instant::now());
        watcher.check_seeds(self.attempts.deadline).await.map_err(|fault| self.error(fault))?;
        let pipeline = match preferred {
            Some(pipeline) => Some(pipeline),
            None => self.find_ring().await?,
        };
        self.begin_on(pipeline)
    }

    /// Counts an attempt on `pipeline`, or else on the best node.
    fn begin_on(
        &mut self,
        pipeline: Option<Arc<Pipeline>>,
    ) -> Result<(Arc<Pipeline>, Duration), Error> {
        self.attempts.count = self.attempts.count.saturating_add(1);
        let pipeline = pipeline.or_else(|| self.choose_node()).ok_or_else(|| {
            let fault = Fault::new(Reason::Unreachable, "no node is known");
            self.error(fault.with_outcome(Outcome::NotApplied))
        })?;
        self.attempts.refusals.begin_attempt(pipeline.connection().generation());
        let attempt_timeout = self.attempts.watcher.attempt_timeout();
        Ok((pipeline, time_limit(attempt_timeout, self.timeout, self.attempts.count)))
    }

    /// Looks up the keyspace's ring. Returns a node if that belongs to no cluster, and will say so.
    async fn find_ring(&mut self) -> Result<Option<Arc<Pipeline>>, Error> {
        let (watcher, keyspace) = (self.attempts.watcher, self.range.keyspace.as_str());
        if !watcher.routes.table().is_ready()
            && let Some(empty) = self.fetch_first_map().await?
        {
            return Ok(Some(empty));
        }
        let mut lookup = Ok(());
        if watcher.routes.table().ring_of(keyspace).is_none() && !self.has_looked_up {
            self.has_looked_up = true;
            lookup = Box::pin(watcher.look_up_keyspace(keyspace, self.attempts.deadline)).await;
        }
        let table = watcher.routes.table();
        self.attempts.ring = table.ring_of(keyspace);
        // With one ring, any node may judge a keyspace that the map lacks.
        if self.attempts.ring.is_some() || !table.has_rings() {
            return Ok(None);
        }
        lookup.map_err(|fault| self.error(fault))?;
        let missing = table.route(keyspace, b"").err().unwrap_or(NoRoute::UnknownKeyspace);
        Err(self.error(table.fault_of(missing, keyspace)))
    }

    /// Asks for a map in place of the request, until there is one or a node has no cluster.
    fn fetch_first_map(&mut self) -> BoxFuture<'_, Result<Option<Arc<Pipeline>>, Error>> {
        Box::pin(async move {
            let watcher = self.attempts.watcher;
            while !watcher.routes.table().is_ready() {
                if watcher.pool.is_closed() {
                    return Err(closed_error());
                }
                let (pipeline, limit) = self.begin_on(None)?;
                let address = pipeline.connection().address();
                let until = self.attempts.deadline.min(Instant::now() + limit);
                let Err(status) = watcher.fetch(address, until).await else {
                    // The request itself continues this attempt.
                    self.attempts.count -= 1;
                    return Ok((!watcher.routes.table().is_ready()).then_some(pipeline));
                };
                let fault = fault_of(&status, address).with_outcome(Outcome::NotApplied);
                let mut failed = AttemptError::from(fault);
                failed.cut_short = Instant::now() >= self.attempts.deadline;
                self.back_off(address, failed).await?;
            }
            Ok(None)
        })
    }

    /// Waits before the next attempt, or returns the request's error.
    pub(crate) async fn failed(
        &mut self,
        address: &str,
        mut failed: AttemptError,
    ) -> Result<(), Error> {
        let (watcher, deadline) = (self.attempts.watcher, self.attempts.deadline);
        failed.cut_short = Instant::now() >= deadline;
        if failed.failure == Failure::Fatal {
            if failed.fault.reason == Reason::UnknownKeyspace {
                // Without an answer, the cached map decides.
                drop(watcher.look_up_keyspace(&self.range.keyspace, deadline).await);
            }
            failed.failure = watcher.failure_of(&failed.fault, &self.range.keyspace, None);
            failed.fault = watcher.routes.table().closed_if_awaited(failed.fault);
        }
        self.back_off(address, failed).await
    }

    /// Like [`AnyNode::failed`], but takes a node's word that the keyspace is gone or closed.
    pub(crate) async fn back_off(
        &mut self,
        address: &str,
        failed: AttemptError,
    ) -> Result<(), Error> {
        record_failure(&mut self.failed_nodes, address);
        let Some(step) = self.attempts.failed(address, failed).await else {
            let last = self.attempts.last.take().expect("an attempt has failed");
            return Err(self.error(last.fault));
        };
        sleep(step.wait).await;
        Ok(())
    }

    /// Picks the leader for a single-entity range, otherwise any node of the ring. Nodes that
    /// failed this call come later, oldest failure first; nodes that are down come last.
    fn choose_node(&self) -> Option<Arc<Pipeline>> {
        let watcher = self.attempts.watcher;
        let table = watcher.routes.table();
        let leader = table.route_of_range(self.range).and_then(|route| route.leader.node);
        let leader = leader.and_then(|node| table.address(node)).map(str::to_owned);
        let leader = leader.filter(|address| watcher.pool.is_usable(address));
        let mut candidates: Vec<String> = leader.into_iter().collect();
        candidates.extend(watcher.candidates_in(self.attempts.ring));
        let proven = watcher.proven();
        candidates.sort_by_key(|address| {
            let rank = self.failed_nodes.iter().position(|failed| failed == address);
            (!(watcher.is_healthy(&table, address) || proven.contains(address)), rank)
        });
        candidates.iter().find_map(|address| watcher.pool.get(address))
    }

    fn error(&self, fault: Fault) -> Error {
        Error::from_fault(fault, self.attempts.count, false)
    }
}

/// Returns an attempt's timeout, chosen so that several attempts fit. Later attempts wait longer,
/// because a part can be slow on a healthy node.
fn time_limit(attempt_timeout: Duration, timeout: Duration, attempts: u32) -> Duration {
    let first = attempt_timeout.min((timeout / TIMEOUT_DIVISOR).max(ATTEMPT_MIN));
    first.saturating_mul(attempts.div_ceil(2))
}

/// Records `address` as the most recent failure.
fn record_failure(failed: &mut Vec<String>, address: &str) {
    failed.retain(|other| other != address);
    failed.push(address.to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_attempts_fit_into_the_time_for_a_part() {
        let ms = Duration::from_millis;
        let of = |timeout| [1, 2, 3, 4, 5].map(|n| time_limit(ms(1_000), timeout, n).as_millis());
        assert_eq!(of(ms(2_000)), [500, 500, 1_000, 1_000, 1_500]);
        assert_eq!(of(ms(5_000)), [1_000, 1_000, 2_000, 2_000, 3_000], "not shortened");
        assert_eq!(of(ms(400)), [300, 300, 600, 600, 900], "the minimum applies");
    }

    #[test]
    fn latest_failure_is_retried_last() {
        let mut failed = Vec::new();
        for address in ["a", "b", "a"] {
            record_failure(&mut failed, address);
        }
        assert_eq!(failed, ["b", "a"]);
    }
}
