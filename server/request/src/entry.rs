//! Admits every operation on keys, whichever way it came: as a plain call, in a pipeline, as the
//! start of a `stream`, or from one of the node's `peers`. Snapshots and imports are `keyless`: they
//! need no grant on keys, but share the same limits and capacity.
//!
//! Requests enter in **runs**: the gets, or the writes within one entity, that one message of a
//! pipeline has for one shard and keyspace (see [`runs`]). Any other request is a run of one.
//! `Door::admit` makes all checks, and the `pass` that it fills accounts for the responses.

pub mod runs;
mod checks;
mod grants;
mod audit;
mod pass;
pub mod stream;
mod peers;
mod keyless;

use std::sync::Arc;

use coracle_proto::features;
use coracle_proto::reason::Fault;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_security::access::Rights;
use coracle_server_security::limit::Turn;
use parking_lot::Mutex;

use crate::admission::{Reservation, too_many_requests};
use crate::call::context::RequestContext;
use crate::call::error::mismatched;
use crate::call::fields::is_wait;
use crate::call::{Call, CallResult};
use crate::commit::step::is_cleanup;
use crate::dispatch::Features;
use crate::route::Router;
use checks::{Keyspaces, check_call};
use pass::Pass;

/// Takes the results of a run that are ready together. Their bytes count against the node's budget
/// until the reservation is dropped.
pub type Responses<'a> = &'a mut (dyn FnMut(Vec<CallResult>, Reservation) + Send);

/// The way into a node's data plane.
#[derive(Clone)]
pub struct Door(Arc<Features>);

impl Door {
    /// Creates the door to `features`.
    pub fn new(features: Arc<Features>) -> Door {
        Door(features)
    }

    /// Returns the node's features.
    pub fn features(&self) -> &Arc<Features> {
        &self.0
    }

    /// Returns the node's router.
    pub fn router(&self) -> &Arc<Router> {
        &self.0.router
    }

    /// Admits and serves a client's call, as a run of one.
    pub async fn serve(&self, rights: &Rights, call: Call) -> Result<Answer, Fault> {
        self.serve_lone(Some(rights), call).await
    }

    /// Admits and serves a client's run, and responds once for each of its calls.
    pub async fn serve_run(&self, rights: &Rights, run: Vec<Call>, respond: Responses<'_>) {
        self.enter(Some(rights), run, respond).await;
    }

    /// Admits and charges a call without serving it, before the caller's node does work to prepare it.
    pub async fn check(&self, rights: &Rights, call: Call) -> Result<(), Fault> {
        self.admit_alone(rights, call).await.map(drop)
    }

    /// Admits a call that is neither served nor audited here. Returns it as its grants see it, with
    /// its keyspace.
    async fn admit_alone(&self, rights: &Rights, call: Call) -> Result<(Call, u32), Fault> {
        let (mut pass, mut run) = (Pass::new(self.router().admission(), Some(rights)), vec![call]);
        pass.skips_audit = true;
        self.admit(&mut pass, &mut run).await?;
        pass.refused.pop().map(|(_, refusal)| refusal).transpose()?;
        let (mut call, keyspace) = run.pop().zip(pass.keyspace).ok_or_else(mismatched)?;
        call.operation = pass.scan.take().map_or(call.operation, |scan| *scan);
        Ok((call, keyspace))
    }

    async fn serve_lone(&self, rights: Option<&Rights>, call: Call) -> Result<Answer, Fault> {
        let mut lone = None;
        self.enter(rights, vec![call], &mut |mut results, _| lone = results.pop()).await;
        lone.expect("every call gets a result").1
    }

    async fn enter(&self, rights: Option<&Rights>, mut run: Vec<Call>, respond: Responses<'_>) {
        let mut pass = Pass::new(self.router().admission(), rights);
        if let Err(fault) = self.admit(&mut pass, &mut run).await {
            run.drain(..).for_each(|call| pass.refuse(&call, fault.clone()));
        }
        if !pass.refused.is_empty() {
            respond(std::mem::take(&mut pass.refused), pass.admission.force_reserve(0));
        }
        let exit = Mutex::new((pass, respond));
        let leave = |mut results: Vec<CallResult>| {
            let (pass, respond) = &mut *exit.lock();
            if !results.is_empty() {
                let reserved = pass.leave(&mut results);
                respond(results, reserved);
            }
        };
        self.0.serve_run(&mut run, &leave).await;
    }

    /// Makes every check of a run. A call that fails its own moves from `run` to the refusals of
    /// `pass`, and an error refuses the rest.
    ///
    /// A pass without rights is a peer's: the node that the request has entered knows its caller.
    async fn admit(&self, pass: &mut Pass<'_>, run: &mut Vec<Call>) -> Result<(), Fault> {
        let (router, admission, offered) = (self.router(), pass.admission, run.len());
        let Some(first) = run.first_mut() else { return Ok(()) };
        let is_load = is_load(&first.operation, pass.rights.is_none());
        if is_load {
            // First, so that a refusal costs neither the node nor the caller's limits much.
            admission.check_capacity(first.ctx.priority, offered)?;
        }
        let keyspaces = match pass.rights {
            Some(rights) => Keyspaces::of(router, rights, first).await?,
            None => Keyspaces::default(),
        };
        run.retain_mut(|call| {
            let checked = features::check(call.ctx.required_features).and_then(|()| {
                pass.rights.map_or(Ok(()), |rights| check_call(router, rights, &keyspaces, call))
            });
            checked
                .map(|()| pass.accept(call, &keyspaces))
                .map_err(|it| pass.refuse(call, it))
                .is_ok()
        });
        let Some(first) = run.first().filter(|_| is_load) else { return Ok(()) };
        let bytes = run.iter().map(|call| call.bytes).sum();
        let turn = match pass.rights.zip(keyspaces.first) {
            Some((rights, keyspace)) => Some(self.turn(rights, keyspace, bytes, &first.ctx).await?),
            None => None,
        };
        let permit = admission.admit_up_to(run.len(), bytes)?;
        run.drain(permit.requests()..).for_each(|call| pass.refuse(&call, too_many_requests()));
        pass.seat(permit, turn);
        Ok(())
    }

    /// Waits for the caller's turn, if the node is overloaded. The run has no permit yet, so its
    /// `bytes` are reserved meanwhile.
    async fn turn(
        &self,
        rights: &Rights,
        keyspace: u32,
        bytes: u64,
        ctx: &RequestContext,
    ) -> Result<Turn, Fault> {
        if let Some(turn) = rights.account().try_turn(keyspace) {
            return Ok(turn);
        }
        let mut waiting = self.router().admission().force_reserve(0);
        waiting.resize(bytes)?;
        Box::pin(rights.account().turn(keyspace, ctx.deadline)).await
    }
}

/// Returns whether an operation needs room on this node. A wait for a task costs nothing, and the
/// requests that fill the node may all be waiting for the lock that a peer's cleanup ends.
fn is_load(operation: &Operation, is_from_peer: bool) -> bool {
    !(is_wait(operation) || is_from_peer && is_cleanup(operation))
}
