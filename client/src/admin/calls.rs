//! Sends an admin call to one node, or to the nodes in turn. Changes have no request id, so one
//! that may have been applied is retried only if it is idempotent.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::Admin;
use crate::attempts::{AttemptError, Attempts, Effect};
use crate::connection::fault_of;
use crate::driver::closed_error;
use crate::error::Error;
use crate::in_turn::InTurn;
use crate::pipeline::Pipeline;
use crate::retry::Failure;

/// A request in flight to one node.
pub(super) trait RpcFuture<T>: Future<Output = Result<Response<T>, Status>> + Send {}

impl<T, F: Future<Output = Result<Response<T>, Status>> + Send> RpcFuture<T> for F {}

/// The response to a call of any type.
type AnyResponse = Box<dyn Any + Send>;

/// A call of any type, so that one retry loop serves all calls.
type AnyCall<'a> =
    Box<dyn Fn(Arc<Pipeline>) -> BoxFuture<'a, Result<AnyResponse, Status>> + Send + Sync + 'a>;

/// Hides the types of a call. Inlined, it would compile the request again in each caller's module.
#[inline(never)]
fn erase<'a, T: Any + Send, F: RpcFuture<T> + 'a>(
    call: impl Fn(Arc<Pipeline>) -> F + Send + Sync + 'a,
) -> AnyCall<'a> {
    Box::new(move |node| {
        let response = call(node);
        Box::pin(async move { Ok(Box::new(response.await?.into_inner()) as AnyResponse) })
    })
}

/// Restores the type that [`erase`] has hidden.
fn downcast<T: Any>(response: AnyResponse) -> T {
    *response.downcast().expect("a response has the type of its call")
}

/// Pauses before retrying a read whose connection broke.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(100)];

impl Admin {
    pub(super) fn timeout(&self) -> Duration {
        self.driver.operation_timeout()
    }

    /// Sends a request to one node. Retries a read on a new connection if the old one broke: nodes
    /// close connections at their maximum age.
    pub(super) async fn call_node<T: Any + Send, F: RpcFuture<T>>(
        &self,
        address: &str,
        timeout: Duration,
        is_write: bool,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        let (effect, pauses) = match is_write {
            true => (Effect::Change, &[][..]),
            false => (Effect::Read, &RETRY_PAUSES[..]),
        };
        let (addresses, deadline) = ([address.to_owned()], Instant::now() + timeout);
        let mut turn = InTurn::new(&self.driver.watcher, &addresses, effect, deadline);
        turn.pauses = pauses.iter();
        self.send_in_turn(turn, timeout, erase(call)).await.map(downcast)
    }

    /// Tries the nodes in turn until one answers. A change moves on to the next node only if it is
    /// idempotent or was definitely not applied. If it fails, its outcome covers all attempts.
    pub(super) async fn call_any<T: Any + Send, F: RpcFuture<T>>(
        &self,
        effect: Effect,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        // An unresponsive node must not use up the whole timeout. A change cannot be sent twice,
        // though, so its one attempt gets all of it.
        let node_timeout = match effect {
            Effect::Change => self.timeout(),
            _ => self.driver.watcher.attempt_timeout(),
        };
        self.call_any_within(self.timeout(), node_timeout, effect, call).await
    }

    /// Like `call_any`, with its own timeouts: in all, and per node.
    pub(super) async fn call_any_within<T: Any + Send, F: RpcFuture<T>>(
        &self,
        timeout: Duration,
        node_timeout: Duration,
        effect: Effect,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        let candidates = self.driver.watcher.candidates();
        self.call_in_turn(&candidates, timeout, node_timeout, effect, call).await
    }

    /// Returns the nodes to try, starting with the first one that answers a probe.
    pub(super) fn responsive_first(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout();
            let mut candidates = self.driver.watcher.candidates();
            for _ in 1..candidates.len() {
                if self.probe(&candidates[0], deadline).await.is_ok() {
                    break;
                }
                candidates.rotate_left(1);
            }
            candidates
        })
    }

    /// Like `call_any_within`, on the given nodes.
    pub(super) async fn call_in_turn<T: Any + Send, F: RpcFuture<T>>(
        &self,
        candidates: &[String],
        timeout: Duration,
        node_timeout: Duration,
        effect: Effect,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        let (watcher, deadline) = (&self.driver.watcher, Instant::now() + timeout);
        watcher.check_seeds(deadline).await.map_err(|fault| Error::from_fault(fault, 0, false))?;
        let turn = InTurn::new(watcher, candidates, effect, deadline);
        self.send_in_turn(turn, node_timeout, erase(call)).await.map(downcast)
    }

    fn send_in_turn<'a>(
        &'a self,
        mut turn: InTurn<'a>,
        node_timeout: Duration,
        call: AnyCall<'a>,
    ) -> BoxFuture<'a, Result<AnyResponse, Error>> {
        Box::pin(async move {
            let (is_change, mut refusal) = (turn.attempts.effect == Effect::Change, None);
            self.driver.watcher.budget(None).credit_call();
            while let Some(address) = turn.begin() {
                match self.driver.is_closed() {
                    true if turn.attempts.unresolved => break,
                    true => return Err(closed_error()),
                    false => {}
                }
                let deadline = turn.attempts.deadline;
                // An unanswered change cannot move on, so a silent node gets it only as the last.
                if is_change
                    && !turn.is_last()
                    && let Err(fault) = self.probe(address, deadline).await
                {
                    turn.failed(fault.into()).await;
                    continue;
                }
                let until = deadline.min(Instant::now() + node_timeout);
                let failed = match self.send(address, until, &call).await {
                    Ok(response) => return Ok(response),
                    Err(failed) => failed,
                };
                if failed.fault.reason == Reason::NoQuorum {
                    refusal = Some(failed.fault.clone());
                }
                turn.failed(failed).await;
            }
            let Attempts { last, unresolved, count, .. } = turn.attempts;
            let no_node = Fault::new(Reason::Unreachable, "no node is known");
            let last = last.map_or(no_node.with_outcome(Outcome::NotApplied), |last| last.fault);
            // Nodes that are down or empty come last, and must not hide why a member cannot serve.
            let fault = match last.reason {
                _ if unresolved => last.with_outcome(Outcome::Unknown),
                Reason::Unreachable | Reason::OutcomeUnknown | Reason::NotInitialized => {
                    refusal.unwrap_or(last)
                }
                _ => last,
            };
            Err(Error::from_fault(fault, count, unresolved || is_change))
        })
    }

    /// Fails unless the node answers a probe within the attempt timeout, if only with an error.
    async fn probe(&self, address: &str, deadline: Instant) -> Result<(), Fault> {
        let until = deadline.min(Instant::now() + self.driver.watcher.attempt_timeout());
        let answer = self.send(address, until, |node| node.connection().probe()).await;
        match answer.map_err(|failed| failed.fault) {
            Err(Fault {
                reason: Reason::Unreachable | Reason::OutcomeUnknown, message, ..
            }) => Err(Fault::new(Reason::Unreachable, message).with_outcome(Outcome::NotApplied)),
            _ => Ok(()),
        }
    }

    /// Makes one attempt. Its failure is fatal unless another node may do better.
    async fn send<'a, T>(
        &self,
        address: &str,
        until: Instant,
        call: impl FnOnce(Arc<Pipeline>) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, AttemptError> {
        let watcher = &self.driver.watcher;
        watcher.idleness.record_call(Instant::now());
        let Some(pipeline) = watcher.pool.get(address) else {
            return Err(Fault::invalid("address", format!("{address:?} is not host:port")).into());
        };
        let fault = match watcher.ask(&pipeline, until, call(pipeline.clone())).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(status)) => fault_of(&status, address),
            None => {
                return Err(AttemptError::timed_out(format!("no answer from {address} in time")));
            }
        };
        let failure = match fault.reason {
            Reason::Unreachable
            | Reason::WrongCluster
            | Reason::OutcomeUnknown
            | Reason::Draining
            | Reason::NotLeader
            | Reason::NoQuorum => Failure::ReplicaFailed,
            // The node may have joined without having a map yet. If no node has a cluster, the last
            // one's error is returned.
            Reason::NotInitialized => Failure::ReplicaFailed,
            // One node may lack the newest policy or CA file.
            Reason::Unauthenticated => Failure::Unauthenticated,
            _ => Failure::Fatal,
        };
        Err(AttemptError::new(failure, fault))
    }
}
