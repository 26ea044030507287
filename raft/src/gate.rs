//! Lets a simulation withhold the processor from all tasks of one node.
//!
//! openraft spawns its tasks on the runtime, not on the env's executor. They inherit the gate of
//! the task that spawns them. Outside simulations no task has one.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::Either;

/// A check before each poll of a task. While it is pending, the task does not run.
pub type Gate = Arc<dyn Fn(&mut Context<'_>) -> Poll<()> + Send + Sync>;

tokio::task_local! {
    static GATE: Gate;
}

/// Runs a future, and the tasks that openraft spawns from it, only while the gate is open.
pub fn behind<F: Future>(gate: Gate, future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    poll_fn(move |context| {
        ready!(gate(context));
        GATE.sync_scope(gate.clone(), || future.as_mut().poll(context))
    })
}

/// Puts a future behind the gate of the current task, if it has one.
pub(crate) fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    match GATE.try_with(Arc::clone) {
        Ok(gate) => Either::Left(behind(gate, future)),
        Err(_) => Either::Right(future),
    }
}
