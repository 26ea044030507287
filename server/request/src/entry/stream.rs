//! Authorizes and limits each part of a scan, delete-range or watch, so that a revocation ends the
//! stream, and a new audit rule records it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_security::access::{Caller, DataResult, Rights};
use coracle_server_security::limit::Turn;

use super::Door;
use super::audit::{audit, is_audited};
use super::grants::{check_grants, keyspace_name};
use crate::call::Call;
use crate::call::context::RequestContext;

/// Longest pause of a stream that is over its rate limit. After a longer silence a client would
/// take the node for dead, so the stream ends with `RATE_LIMITED`, and its token resumes it.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The access checks of one stream.
pub struct StreamGuard {
    caller: Caller,
    operation: Operation,
    keyspace: u32,
    /// Whether a rule audited the stream at its latest check.
    was_audited: AtomicBool,
    /// The context under which the stream runs.
    pub ctx: RequestContext,
}

impl Door {
    /// Admits the request that opens a stream. It counts as load only until it is admitted.
    pub async fn open_stream(&self, caller: Caller, call: Call) -> Result<StreamGuard, Fault> {
        let rights = caller.rights()?;
        let (Call { operation, ctx, .. }, keyspace) = self.admit_alone(&rights, call).await?;
        let guard = StreamGuard { caller, operation, keyspace, was_audited: false.into(), ctx };
        guard.audit_once(&rights);
        Ok(guard)
    }
}

impl StreamGuard {
    /// Returns the stream's query, with the id of the index for which it was admitted.
    pub fn query(&self) -> Option<Box<v1::IndexQuery>> {
        let Operation::Scan(scan) = &self.operation else { return None };
        scan.index.clone()
    }

    /// Waits until the next part may be built. The turn lasts while it is built.
    pub async fn before_part(&self, is_first: bool) -> Result<Turn, Fault> {
        let mut rights = self.caller.rights()?;
        // The door has just admitted the first part, and every call must make progress.
        if !is_first {
            self.pay_debt(&rights).await?;
            rights = self.caller.rights()?;
        }
        // Flow control lets the caller delay any part, including the first.
        self.check_rights(&rights)?;
        match rights.account().try_turn(self.keyspace) {
            Some(turn) => Ok(turn),
            None => rights.account().turn(self.keyspace, self.ctx.next_page().deadline).await,
        }
    }

    /// Checks that the caller's credential and grants still allow the stream.
    pub fn check(&self) -> Result<(), Fault> {
        let rights = self.caller.rights()?;
        self.check_rights(&rights)
    }

    /// Returns the time until the stream is within its rate limits again.
    pub fn debt(&self) -> Result<Duration, Fault> {
        Ok(self.caller.rights()?.account().debt(self.keyspace))
    }

    fn check_rights(&self, rights: &Rights) -> Result<(), Fault> {
        if rights.is_restricted() {
            check_grants(rights, &self.operation, self.keyspace)?;
        }
        self.audit_once(rights);
        Ok(())
    }

    /// Records the stream if a rule has begun to audit it.
    fn audit_once(&self, rights: &Rights) {
        let has_rule = is_audited(rights, &self.operation, self.keyspace);
        if !self.was_audited.swap(has_rule, Ordering::Relaxed) && has_rule {
            audit(rights, &self.operation, &DataResult::Streaming);
        }
    }

    /// Pauses until the stream is within its rate limits again.
    async fn pay_debt(&self, rights: &Rights) -> Result<(), Fault> {
        let mut paused = Duration::ZERO;
        loop {
            let debt = rights.account().debt(self.keyspace);
            if debt.is_zero() {
                return Ok(());
            }
            paused += debt;
            if paused > PAUSE_MAX {
                let message = "the stream is over its rate limit: resume it with its token";
                let fault = Fault::new(Reason::RateLimited, message).with_retry_after(debt);
                let keyspace = keyspace_name(&self.operation).unwrap_or_default();
                return Err(rights.report_refusal(self.caller.action(), keyspace, fault));
            }
            tokio::time::sleep(debt).await;
        }
    }

    /// Charges a part of `bytes`. The door has charged the first one's operation.
    pub fn after_part(&self, is_first: bool, bytes: u64) {
        if let Ok(rights) = self.caller.rights() {
            rights.charge_response(self.keyspace, (u64::from(!is_first), bytes));
        }
    }
}
