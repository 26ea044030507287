//! Holds what a run has been given at the door, and returns it as the results leave.

use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_security::access::Rights;
use coracle_server_security::limit::Turn;

use super::audit::{PendingAudit, is_audited};
use super::checks::Keyspaces;
use crate::admission::{Admission, Permit, Reservation};
use crate::call::fields::is_write;
use crate::call::response::payload_bytes;
use crate::call::{Call, CallResult};

/// The admission of one run.
///
/// Invariant: `permit` and `turn` count the admitted calls that have no result yet.
pub(super) struct Pass<'a> {
    pub(super) admission: &'a Arc<Admission>,
    /// `None` for a peer.
    pub(super) rights: Option<&'a Rights>,
    /// Whether the run is audited later: by its stream's guard, or when it enters again.
    pub(super) skips_audit: bool,
    pub(super) refused: Vec<CallResult>,
    pub(super) keyspace: Option<u32>,
    /// See [`Keyspaces::scan`].
    pub(super) scan: Option<Box<Operation>>,
    is_write: bool,
    /// With the index of each call.
    audits: Vec<(usize, PendingAudit<'a>)>,
    permit: Option<Permit>,
    turn: Option<Turn>,
}

impl<'a> Pass<'a> {
    pub(super) fn new(admission: &'a Arc<Admission>, rights: Option<&'a Rights>) -> Pass<'a> {
        let (skips_audit, refused, keyspace, is_write, audits, permit, turn) = Default::default();
        Pass {
            admission,
            rights,
            skips_audit,
            refused,
            keyspace,
            scan: None,
            is_write,
            audits,
            permit,
            turn,
        }
    }

    /// Notes a call that has passed its checks. Whatever becomes of it is audited from here on.
    pub(super) fn accept(&mut self, call: &Call, keyspaces: &Keyspaces) {
        (self.keyspace, self.is_write) = (keyspaces.first, is_write(&call.operation));
        self.scan.clone_from(&keyspaces.scan);
        let Some(rights) = self.rights.filter(|_| !self.skips_audit) else { return };
        for (part, keyspace) in keyspaces.parts(&call.operation) {
            if is_audited(rights, part, keyspace) {
                self.audits.push((call.index, PendingAudit::new(rights, part)));
            }
        }
    }

    pub(super) fn refuse(&mut self, call: &Call, fault: Fault) {
        let refusal = (call.index, Err(fault));
        self.audit(&refusal);
        self.refused.push(refusal);
    }

    pub(super) fn seat(&mut self, permit: Permit, mut turn: Option<Turn>) {
        turn.iter_mut().for_each(|turn| turn.set_operations(permit.requests()));
        (self.permit, self.turn) = (Some(permit), turn);
    }

    /// Charges and audits results, and ends their calls. Returns the reservation of their bytes.
    pub(super) fn leave(&mut self, results: &mut [CallResult]) -> Reservation {
        let (mut reserved, mut further_tasks) = (self.admission.force_reserve(0), 0);
        for call in &mut *results {
            if let (_, Ok(answer)) = call {
                // The request of a take has paid for its first task.
                if let Answer::Queue(queue) = answer {
                    further_tasks += queue.tasks.len().saturating_sub(1) as u64;
                }
                let bytes = payload_bytes(answer);
                if self.is_write {
                    // An applied write's response leaves even over budget: it is the only proof.
                    reserved.force_add(bytes);
                } else if let Err(fault) = reserved.resize(reserved.bytes() + bytes) {
                    call.1 = Err(fault);
                }
            }
            self.audit(call);
        }
        if let Some((rights, keyspace)) = self.rights.zip(self.keyspace) {
            rights.charge_response(keyspace, (further_tasks, reserved.bytes()));
        }
        match self.permit.as_mut().filter(|permit| permit.requests() > results.len()) {
            Some(permit) => {
                permit.finish(results.len());
                self.turn.iter_mut().for_each(|turn| turn.set_operations(permit.requests()));
            }
            None => (self.permit, self.turn) = (None, None),
        }
        reserved
    }

    fn audit(&mut self, (index, result): &CallResult) {
        for (_, mut audit) in self.audits.extract_if(.., |(of, _)| of == index) {
            audit.record(result);
        }
    }
}
