//! Reports refused requests to the metrics and the audit log.

use std::sync::Arc;

use coracle_proto::reason::{Fault, Outcome};
use coracle_server_base::metrics::Metrics;

use crate::audit::{Audit, Event, Kind};

/// The recipients of refusals.
#[derive(Clone)]
pub(super) struct Refusals {
    pub(super) audit: Arc<Audit>,
    pub(super) metrics: Arc<Metrics>,
}

/// The request that an audit event is about.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) action: &'static str,
    pub(super) principal: &'a str,
    pub(super) source: Option<&'a str>,
    pub(super) keyspace: Option<&'a str>,
}

impl Subject<'_> {
    pub(super) fn event(self, kind: Kind, detail: String, error: Option<&Fault>) -> Event {
        Event {
            kind,
            action: self.action,
            principal: self.principal.to_owned(),
            source: self.source.map(str::to_owned),
            keyspace: self.keyspace.map(str::to_owned),
            keys: Vec::new(),
            detail,
            error: error.map(|fault| fault.reason.as_str()),
            is_uncertain: error.is_some_and(|fault| fault.outcome != Outcome::NotApplied),
        }
    }
}

impl Refusals {
    /// Counts and audits a refusal, and returns it.
    pub(super) fn report(&self, subject: Subject<'_>, fault: Fault) -> Fault {
        self.metrics.refused.with([fault.reason.as_str()]).inc();
        self.audit.record(subject.event(Kind::Refusal, fault.message.clone(), Some(&fault)));
        fault
    }
}
