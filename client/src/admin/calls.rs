//! Sends an admin call to one node, or to the nodes in turn. Changes have no request id, so one
//! that may have been applied is retried only if it is idempotent.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use super::Admin;
use crate::connection::{fault_of, is_connect_error};
use crate::driver::closed_error;
use crate::error::Error;
use crate::pipeline::Pipeline;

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

/// Effect of a call on the cluster, which decides its retries and the outcome of its error.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Effect {
    /// No change.
    Read,
    /// A change that may be sent again, whatever became of earlier attempts.
    IdempotentChange,
    /// A change that must not be applied twice.
    Change,
}

impl Admin {
    pub(super) fn timeout(&self) -> Duration {
        self.driver.operation_timeout()
    }

    /// Sends a request to one node. Retries a read on a new connection if the old one broke: nodes
    /// close connections at their maximum age, and nodes of the first release close all of them
    /// when they join a cluster.
    pub(super) async fn call_node<T: Any + Send, F: RpcFuture<T>>(
        &self,
        address: &str,
        timeout: Duration,
        is_write: bool,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        self.call_node_erased(address, timeout, is_write, erase(call)).await.map(downcast)
    }

    fn call_node_erased<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
        is_write: bool,
        call: AnyCall<'a>,
    ) -> BoxFuture<'a, Result<AnyResponse, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let mut result = self.send_erased(address, deadline, &call).await;
            let mut attempts = 1;
            for pause in RETRY_PAUSES {
                let is_broken = |fault: &Fault| fault.reason == Reason::Unreachable;
                if is_write || !result.as_ref().is_err_and(is_broken) || Instant::now() >= deadline
                {
                    break;
                }
                tokio::time::sleep(pause).await;
                attempts += 1;
                result = self.send_erased(address, deadline, &call).await;
            }
            result.map_err(|fault| Error::from_fault(fault, attempts, is_write))
        })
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
            Effect::Read | Effect::IdempotentChange => self.driver.watcher.attempt_timeout(),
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

    /// Returns the nodes to try, starting with the first one that answers a read.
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
        let call = erase(call);
        self.call_in_turn_erased(candidates, timeout, node_timeout, effect, call)
            .await
            .map(downcast)
    }

    fn call_in_turn_erased<'a>(
        &'a self,
        candidates: &'a [String],
        timeout: Duration,
        node_timeout: Duration,
        effect: Effect,
        call: AnyCall<'a>,
    ) -> BoxFuture<'a, Result<AnyResponse, Error>> {
        Box::pin(self.try_in_turn(candidates, timeout, node_timeout, effect, call))
    }

    async fn try_in_turn(
        &self,
        candidates: &[String],
        timeout: Duration,
        node_timeout: Duration,
        effect: Effect,
        call: AnyCall<'_>,
    ) -> Result<AnyResponse, Error> {
        let deadline = Instant::now() + timeout;
        let checked = self.driver.watcher.check_seeds(deadline).await;
        checked.map_err(|fault| Error::from_fault(fault, 0, false))?;
        let (mut attempts, mut unresolved, mut refusal) = (0, false, None);
        let mut last_fault =
            Fault::new(Reason::Unreachable, "no node is known").with_outcome(Outcome::NotApplied);
        for (index, address) in candidates.iter().enumerate() {
            if self.driver.is_closed() {
                if unresolved {
                    break;
                }
                return Err(closed_error());
            }
            attempts += 1;
            // An unanswered change cannot move on, so a silent node gets it only as the last one.
            let needs_probe = effect == Effect::Change && index + 1 < candidates.len();
            if needs_probe && let Err(fault) = self.probe(address, deadline).await {
                last_fault = fault;
                if Instant::now() >= deadline {
                    break;
                }
                continue;
            }
            let until = deadline.min(Instant::now() + node_timeout);
            last_fault = match self.send_erased(address, until, &call).await {
                Ok(response) => return Ok(response),
                Err(fault) => fault,
            };
            unresolved |= effect != Effect::Read && last_fault.outcome == Outcome::Unknown;
            let try_next_node = matches!(
                last_fault.reason,
                Reason::Unreachable
                    | Reason::WrongCluster
                    | Reason::OutcomeUnknown
                    | Reason::Draining
                    | Reason::NotLeader
                    | Reason::NoQuorum
                    // One node may lack the newest policy or CA file.
                    | Reason::Unauthenticated
                    // The node may have joined without having a map yet. If no node has a cluster,
                    // the last one's error is returned.
                    | Reason::NotInitialized
            );
            if !try_next_node || (effect == Effect::Change && unresolved) {
                break;
            }
            if last_fault.reason == Reason::NoQuorum {
                refusal = Some(last_fault.clone());
            }
        }
        // Nodes that are down or empty come last, and must not hide why a member cannot serve.
        let is_absent = matches!(
            last_fault.reason,
            Reason::Unreachable | Reason::OutcomeUnknown | Reason::NotInitialized
        );
        if is_absent && !unresolved {
            last_fault = refusal.unwrap_or(last_fault);
        }
        Err(match unresolved {
            true => Error::from_fault(last_fault.with_outcome(Outcome::Unknown), attempts, true),
            false => Error::from_fault(last_fault, attempts, effect == Effect::Change),
        })
    }

    /// Fails unless the node answers a read within the attempt timeout, if only with an error.
    async fn probe(&self, address: &str, deadline: Instant) -> Result<(), Fault> {
        let until = deadline.min(Instant::now() + self.driver.watcher.attempt_timeout());
        let answer = self.send(address, until, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        match answer.await {
            Err(Fault {
                reason: Reason::Unreachable | Reason::OutcomeUnknown, message, ..
            }) => Err(Fault::new(Reason::Unreachable, message).with_outcome(Outcome::NotApplied)),
            _ => Ok(()),
        }
    }

    /// Sends a call to one node, and once more if it refuses credentials that have been renewed.
    pub(super) async fn send<T: Any + Send, F: RpcFuture<T>>(
        &self,
        address: &str,
        until: Instant,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Fault> {
        self.send_erased(address, until, &erase(call)).await.map(downcast)
    }

    fn send_erased<'a>(
        &'a self,
        address: &'a str,
        until: Instant,
        call: &'a AnyCall<'_>,
    ) -> BoxFuture<'a, Result<AnyResponse, Fault>> {
        Box::pin(async move {
            self.driver.watcher.idleness.record_call(Instant::now());
            let dialer = self.driver.watcher.pool.dialer();
            let generation = dialer.generation();
            let result = self.send_once(address, until, call).await;
            let is_refused = matches!(result, Err(Fault { reason: Reason::Unauthenticated, .. }));
            if is_refused && dialer.renew(generation, until).await {
                return self.send_once(address, until, call).await;
            }
            result
        })
    }

    async fn send_once(
        &self,
        address: &str,
        until: Instant,
        call: &AnyCall<'_>,
    ) -> Result<AnyResponse, Fault> {
        let Some(pipeline) = self.driver.watcher.pool.get(address) else {
            return Err(Fault::invalid("address", format!("{address:?} is not host:port")));
        };
        match timeout_at(until, call(pipeline.clone())).await {
            Ok(Ok(response)) => {
                pipeline.connection().record_response();
                Ok(response)
            }
            Ok(Err(status)) => {
                // Later calls then prefer other addresses, such as a tunnel.
                if is_connect_error(&status) {
                    pipeline.connection().mark_down();
                }
                Err(fault_of(&status, address))
            }
            Err(_) => {
                let message = format!("no answer from {address} in time");
                Err(Fault::new(Reason::OutcomeUnknown, message))
            }
        }
    }
}
