//! Applies one revision of the policy to the requests of one credential: grants, limits, usage and
//! auditing.
//!
//! A node's certificate has every role, because its holder can read the node's disk anyway. So
//! nobody is locked out by losing a separate root credential.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::feed_keys::{QUEUES, SUBSCRIPTIONS, is_name_in};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::NodeId;
use coracle_proto::v1::{self, AccessMode, Role};
use coracle_server_base::shard_map::MapCache;
use coracle_storage_env::Mutant;

use super::grant::{ALL_KEYSPACES, Grants, Keys, Need};
use super::principal::ANYONE;
use super::refusals::{Refusals, Subject};
use super::usage::Counters;
use crate::audit::Kind;
use crate::limit::Account;

/// A verified credential, or the lack of one.
#[derive(Clone, Debug, Default)]
pub(super) struct Credential {
    /// Empty without a credential. The first one names the caller.
    pub(super) principals: Vec<String>,
    /// Whether it is a node's certificate, which has every role.
    pub(super) is_node: bool,
    /// Key hash of the CA that signed the certificate.
    pub(super) authority: Option<Sha256>,
    /// Start of its validity, if a warning should precede its end.
    pub(super) starts_at_ms: Option<u64>,
    pub(super) expires_at_ms: Option<u64>,
}

impl Credential {
    pub(super) fn name(&self) -> &str {
        self.principals.first().map_or(ANYONE, String::as_str)
    }
}

/// The rights of one credential under one revision of the policy.
pub struct Rights {
    /// The generation of the policy that these were made from.
    pub(super) generation: u64,
    pub(super) credential: Credential,
    /// The caller's host, for the audit log.
    pub(super) source: Option<String>,
    pub(super) is_encrypted: bool,
    /// The mode that applies to this caller.
    pub(super) mode: AccessMode,
    /// Whether changing the policy needs a grant. On a node without credentials it does not: nobody
    /// could prove to be a node after losing the last administrator.
    pub(super) guards_policy: bool,
    pub(super) grants: Grants,
    /// The audited kinds of access: a keyspace id, and whether the access is a write.
    pub(super) audited: Arc<BTreeSet<(u32, bool)>>,
    pub(super) account: Account,
    pub(super) counters: Arc<Counters>,
    pub(super) refusals: Refusals,
    pub(super) map: Arc<MapCache>,
}

impl Rights {
    /// Returns whether a request needs a grant.
    pub fn is_restricted(&self) -> bool {
        self.mode == AccessMode::Enforced && !self.credential.is_node
    }

    /// Returns whether the caller has the grant, or is a node. Ignores the mode.
    pub fn has(&self, need: &Need<'_>) -> bool {
        self.credential.is_node || self.grants.cover(need)
    }

    /// Returns whether the caller has a grant to administer some whole keyspace.
    pub fn administers_a_keyspace(&self) -> bool {
        self.grants.has_admin()
    }

    /// Returns whether the caller has a grant to scan any part of a keyspace.
    pub fn scans_some_of(&self, keyspace: u32) -> bool {
        self.grants.has_on_some_key(Role::Scan, keyspace)
    }

    /// Returns whether [`Rights::authorize`] would pass without an audit event.
    pub fn passes(&self, need: &Need<'_>) -> bool {
        self.mode == AccessMode::Open || self.has(need)
    }

    /// Returns whether the caller could find every key with this prefix by a scan.
    pub fn may_scan(&self, keyspace: u32, prefix: &[u8]) -> bool {
        let keys = Keys::Prefix(prefix);
        self.passes(&Need { role: Role::Scan, keyspace, keyspace_name: "", keys })
    }

    /// Checks that the caller may do `action`. A refusal is counted and audited.
    pub fn authorize(&self, action: &'static str, need: &Need<'_>) -> Result<(), Fault> {
        if self.passes(need) {
            return Ok(());
        }
        let (subject, fault) = (self.subject(action, Some(need.keyspace_name)), self.refusal(need));
        if self.mode == AccessMode::Enforced {
            return Err(self.refuse(subject, fault));
        }
        self.refusals.audit.record(subject.event(Kind::WouldRefuse, fault.message, None));
        Ok(())
    }

    /// Returns whether [`Rights::authorize_always`] would pass.
    pub fn passes_always(&self, need: &Need<'_>) -> bool {
        !self.guards_policy || self.has(need)
    }

    /// Like [`Rights::authorize`], in every mode: for changing the policy, and for `init`.
    pub fn authorize_always(&self, action: &'static str, need: &Need<'_>) -> Result<(), Fault> {
        if self.passes_always(need) {
            return Ok(());
        }
        let mut fault = self.refusal(need);
        fault.message.push_str(" (a node's certificate always may: --credentials node.pem)");
        Err(self.refuse(self.subject(action, Some(need.keyspace_name)), fault))
    }

    /// Refuses a caller that has neither a credential nor a grant, unless it needs none.
    pub fn check_known(&self, action: &'static str) -> Result<(), Fault> {
        if !self.is_restricted()
            || !self.credential.principals.is_empty()
            || !self.grants.is_empty()
        {
            return Ok(());
        }
        let fault = Fault::new(Reason::Unauthenticated, NO_CREDENTIAL);
        Err(self.refuse(self.subject(action, None), fault))
    }

    /// Returns whether this node lets every caller change the policy.
    pub fn has_unguarded_policy(&self) -> bool {
        !self.guards_policy
    }

    fn refusal(&self, need: &Need<'_>) -> Fault {
        if self.credential.principals.is_empty() {
            return Fault::new(Reason::Unauthenticated, NO_CREDENTIAL);
        }
        let is_in = |ring: &str| {
            [QUEUES, SUBSCRIPTIONS].iter().any(|it| is_name_in(it, ring, need.keyspace_name))
        };
        let is_shared =
            self.map.current().is_some_and(|map| map.rings().any(|it| is_in(it.name())));
        Fault::new(Reason::NotAllowed, need.refusal(self.credential.name(), is_shared))
    }

    fn subject<'a>(&'a self, action: &'static str, keyspace: Option<&'a str>) -> Subject<'a> {
        let (principal, source) = (self.credential.name(), self.source.as_deref());
        Subject { action, principal, source, keyspace }
    }

    fn refuse(&self, subject: Subject<'_>, fault: Fault) -> Fault {
        self.counters.refused.fetch_add(1, Relaxed);
        self.refusals.report(subject, fault)
    }

    /// Returns the caller's limits.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Charges a request to the caller's limits and usage. See [`Account::charge`].
    pub fn charge(&self, keyspace: u32, cost: (u64, u64), grows: bool) -> Result<(), Fault> {
        let (operations, bytes) = cost;
        self.account.charge(keyspace, operations, bytes, grows)?;
        self.counters.operations.fetch_add(operations, Relaxed);
        self.counters.bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    /// Charges a response, which is never refused.
    pub fn charge_response(&self, keyspace: u32, (operations, bytes): (u64, u64)) {
        self.account.charge_response(keyspace, operations, bytes);
        self.counters.operations.fetch_add(operations, Relaxed);
        self.counters.bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts and audits a refusal that no grant would prevent, and returns it.
    pub fn report_refusal(&self, action: &'static str, keyspace: &str, fault: Fault) -> Fault {
        self.refuse(self.subject(action, Some(keyspace)), fault)
    }

    /// Returns whether reads, or else writes, of a keyspace are audited.
    pub fn audits(&self, keyspace: u32, is_write: bool) -> bool {
        [ALL_KEYSPACES, keyspace].into_iter().any(|id| self.audited.contains(&(id, is_write)))
    }

    /// Audits an access to data. A node outside the keyspace's ring leaves out the keys.
    pub fn audit_data(
        &self,
        (action, keyspace): (&'static str, &str),
        keys: Vec<Bytes>,
        result: &DataResult,
    ) {
        let error = if let DataResult::Failed(fault) = result { Some(fault) } else { None };
        let mut event =
            self.subject(action, Some(keyspace)).event(Kind::Data, String::new(), error);
        if self.may_store_keys_of(keyspace) || Mutant::AuditsForeignKey.enabled() {
            event.keys = keys;
        }
        match result {
            DataResult::ConditionFailed => event.error = Some("CONDITION_FAILED"),
            DataResult::Streaming => event.is_uncertain = true,
            DataResult::Served | DataResult::Failed(_) => {}
        }
        self.refusals.audit.record(event);
    }

    fn may_store_keys_of(&self, keyspace: &str) -> bool {
        let Some(map) = self.map.current().filter(|map| map.has_rings()) else { return true };
        let node = NodeId(self.refusals.audit.node());
        map.keyspace(keyspace).is_some_and(|keyspace| map.ring(keyspace.ring).includes(node))
    }

    /// Runs an administrative act and audits its result, also if the caller disconnects first.
    pub async fn audited<T>(
        &self,
        action: &'static str,
        detail: String,
        act: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let error = Some(Fault::new(Reason::OutcomeUnknown, "the caller disconnected"));
        let mut pending = PendingAct { rights: self, action, detail, error };
        let result = act.await;
        pending.error = result.as_ref().err().cloned();
        result
    }

    /// Moves a request id's client number into the caller's own range, so that nobody can answer or
    /// suppress the writes of another caller by using its ids. The range is that of the `secret`,
    /// or else that of the principal, which may change between a write's attempts.
    pub fn separate_id(&self, id: &mut v1::RequestId, secret: Option<IdSecret>) {
        if self.is_encrypted {
            let (kind, owner): (&[u8], &[u8]) = match &secret {
                Some(IdSecret(secret)) => (b"s", secret),
                None => (b"p", self.credential.name().as_bytes()),
            };
            let input = [&id.client.to_be_bytes()[..], kind, owner].concat();
            id.client = u64::from_be_bytes(short_hash(&input));
        }
    }
}

/// What the audit log says about the result of an access to data.
pub enum DataResult {
    /// It was served, and applied if it is a write.
    Served,
    /// Nothing was written, and the caller got the current values.
    ConditionFailed,
    /// It ended with this error.
    Failed(Fault),
    /// It is a stream that has not ended, and may never do so.
    Streaming,
}

/// The hash of a random text that one client sends with all its calls, and shows to nobody else.
#[derive(Clone, Copy)]
pub struct IdSecret([u8; 8]);

impl IdSecret {
    /// Hashes the text.
    pub fn of(text: &[u8]) -> IdSecret {
        IdSecret(short_hash(text))
    }
}

impl std::fmt::Debug for IdSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IdSecret")
    }
}

fn short_hash(bytes: &[u8]) -> [u8; 8] {
    *Sha256::of(bytes).0.first_chunk().expect("a hash has 32 bytes")
}

const NO_CREDENTIAL: &str = "the request has no credential: give the client a certificate, made \
                             by coracle cert client NAME, or a token";

/// An administrative act that is audited when this is dropped.
struct PendingAct<'a> {
    rights: &'a Rights,
    action: &'static str,
    detail: String,
    error: Option<Fault>,
}

impl Drop for PendingAct<'_> {
    fn drop(&mut self) {
        let (subject, detail) =
            (self.rights.subject(self.action, None), std::mem::take(&mut self.detail));
        self.rights.refusals.audit.record(subject.event(Kind::Admin, detail, self.error.as_ref()));
    }
}
