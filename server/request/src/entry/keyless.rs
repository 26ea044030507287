//! Admits the requests that need no grant on keys: snapshots and imports.

use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_server_security::access::{ALL_KEYSPACES, ALL_KEYSPACES_NAME, Caller};
use prost::Message;

use super::Door;
use crate::admission::Permit;
use crate::call::context::{Priority, RequestContext};
use crate::import::import;

impl Door {
    /// Admits a snapshot. Its answer is only a time, so any known caller may have one.
    pub fn admit_snapshot(&self, caller: &Caller, ctx: &RequestContext) -> Result<Permit, Fault> {
        let (rights, action) = (caller.rights()?, caller.action());
        rights.check_known(action)?;
        self.admit_keyless(ctx.priority, 0, || {
            let charged = rights.charge(ALL_KEYSPACES, (1, 0), false);
            charged.map_err(|fault| rights.report_refusal(action, ALL_KEYSPACES_NAME, fault))
        })
    }

    /// Admits and serves an import, within an administrative act that has checked for `ADMIN`.
    ///
    /// A restore pays the caller's rate limits, like writes of its records, but no quota applies.
    /// Until its end, it also stores the keys that it replaces and the changes that it replays, and
    /// nobody can delete keys in a closed keyspace.
    pub async fn import(
        &self,
        caller: &Caller,
        request: &v1::ImportRequest,
        ctx: &RequestContext,
    ) -> Result<v1::ImportResponse, Fault> {
        let cost = (request.records.len() as u64, request.encoded_len() as u64);
        let _permit = self.admit_keyless(Priority::High, cost.1, || match request.is_restore {
            true => caller.rights()?.charge(request.keyspace_id, cost, false),
            false => Ok(()),
        })?;
        import(self.router(), request, ctx).await
    }

    fn admit_keyless(
        &self,
        priority: Priority,
        bytes: u64,
        charge: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<Permit, Fault> {
        let admission = self.router().admission();
        admission.check_capacity(priority, 1)?;
        charge()?;
        admission.admit_up_to(1, bytes)
    }
}
