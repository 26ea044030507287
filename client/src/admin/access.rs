//! Provides the calls that read and change the access policy, report usage and record erasures.
//! Every change is idempotent, so the client repeats it on another node.

mod policy;
mod update;
mod usage;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use coracle_proto::credentials::Sha256;
use coracle_proto::credentials::token_id;
use coracle_proto::v1;
use coracle_proto::v1::change_policy_request::Change;

pub use policy::{
    ALL_KEYSPACES, AuditRule, Explanation, Grant, Issuer, Limit, Mode, Policy, PolicyChanged,
    RevokedKey, Role, TokenInfo,
};
pub use update::{AuditUpdate, LimitUpdate};
pub use usage::{CallerUsage, Erasure, ErasurePage, ErasureRecorded, NodeUsage, Usage};

use super::{Admin, Effect, RpcFuture};
use crate::error::Error;
use crate::pipeline::Pipeline;

/// Timeout per node of a call that involves all nodes. The server waits up to 10 s for them.
const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(12);

/// Handle for access calls, from [`Admin::access`]. Cheap to clone.
///
/// Changes and [`Access::usage`] wait for all nodes, so they may take 12 s longer than the
/// operation timeout. Nodes of a release without access control answer
/// [`Unsupported`](crate::ErrorKind::Unsupported).
#[derive(Clone)]
pub struct Access {
    admin: Admin,
}

impl Admin {
    /// Returns the handle for the access policy, usage and erasures.
    pub fn access(&self) -> Access {
        Access { admin: self.clone() }
    }
}

impl Access {
    /// Fetches the policy.
    pub async fn policy(&self) -> Result<Policy, Error> {
        let response = self.read(|node: Arc<Pipeline>| async move {
            node.connection().access().get_policy(v1::GetPolicyRequest {}).await
        });
        Ok(Policy::from_wire(response.await?.policy.unwrap_or_default()))
    }

    /// Adds grants atomically.
    pub async fn grant(&self, grants: &[Grant]) -> Result<PolicyChanged, Error> {
        self.change(Change::Grant(wire_grants(grants))).await
    }

    /// Removes these grants atomically, with those of the same principal and role within their keys.
    /// Then fails with a conflict if another grant still gives such a role on any of the keys.
    pub async fn revoke(&self, grants: &[Grant]) -> Result<PolicyChanged, Error> {
        self.change(Change::Revoke(wire_grants(grants))).await
    }

    /// Removes exactly these grants atomically, whatever others allow.
    pub async fn revoke_exactly(&self, grants: &[Grant]) -> Result<PolicyChanged, Error> {
        self.change(Change::RevokeExactly(wire_grants(grants))).await
    }

    /// Sets how grants are applied.
    pub async fn set_mode(&self, mode: Mode) -> Result<PolicyChanged, Error> {
        let mode = mode.to_wire().ok_or_else(|| Error::invalid("cannot set an unknown mode"))?;
        self.change(Change::Mode(mode.into())).await
    }

    /// Makes a token of the form `coracle_ID_SECRET` authenticate as `token:NAME`. Sends only its
    /// ID and hash.
    pub async fn add_token(
        &self,
        name: &str,
        token: &str,
        expires_at_ms: Option<u64>,
    ) -> Result<PolicyChanged, Error> {
        self.change(Change::AddToken(wire_token(name, token, expires_at_ms)?)).await
    }

    /// Removes the token with this ID, or all tokens with this name.
    pub async fn remove_token(&self, name_or_id: &str) -> Result<PolicyChanged, Error> {
        self.change(Change::RemoveToken(name_or_id.to_owned())).await
    }

    /// Adds an issuer, or replaces the one with its name.
    pub async fn set_issuer(&self, issuer: &Issuer) -> Result<PolicyChanged, Error> {
        self.change(Change::SetIssuer(issuer.to_wire())).await
    }

    /// Removes an issuer.
    pub async fn remove_issuer(&self, name: &str) -> Result<PolicyChanged, Error> {
        self.change(Change::RemoveIssuer(name.to_owned())).await
    }

    /// Adds a limit, or replaces the one with its name.
    pub async fn set_limit(&self, limit: &Limit) -> Result<PolicyChanged, Error> {
        self.change(Change::SetLimit(limit.to_wire())).await
    }

    /// Changes some settings of a limit, or adds it.
    pub async fn update_limit(&self, update: &LimitUpdate) -> Result<PolicyChanged, Error> {
        self.change(Change::UpdateLimit(update.to_wire())).await
    }

    /// Removes a limit.
    pub async fn remove_limit(&self, name: &str) -> Result<PolicyChanged, Error> {
        self.change(Change::RemoveLimit(name.to_owned())).await
    }

    /// Refuses all certificates of a key. `key_hash` is the hash of its DER SubjectPublicKeyInfo,
    /// and `names` is only for display.
    pub async fn revoke_key(&self, key_hash: Sha256, names: &str) -> Result<PolicyChanged, Error> {
        let (key_hash, names) = (Bytes::copy_from_slice(&key_hash.0), names.to_owned());
        self.change(Change::RevokeKey(v1::RevokedKey { key_hash, names })).await
    }

    /// Sets which data access is audited in a keyspace.
    pub async fn set_audit(&self, rule: &AuditRule) -> Result<PolicyChanged, Error> {
        self.change(Change::SetAudit(rule.to_wire())).await
    }

    /// Changes some of what is audited in a keyspace.
    pub async fn update_audit(&self, update: &AuditUpdate) -> Result<PolicyChanged, Error> {
        self.change(Change::UpdateAudit(update.to_wire())).await
    }

    /// Asks whether the policy allows what `wanted` would allow, and by which grant.
    pub async fn explain(&self, wanted: &Grant) -> Result<Explanation, Error> {
        let v1::Grant { principal, role, prefix: key, .. } = wanted.to_wire();
        let request =
            v1::ExplainRequest { principal, role, keyspace: wanted.keyspace.clone(), key };
        let response = self.read(|node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().access().explain(request).await }
        });
        Ok(Explanation::from_wire(response.await?))
    }

    /// Fetches each node's security settings and callers.
    pub async fn usage(&self) -> Result<Usage, Error> {
        let response = self.on_all_nodes(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().access().get_usage(v1::GetUsageRequest {}).await
        });
        Ok(Usage::from_wire(response.await?))
    }

    /// Records that a prefix is erased. The caller then deletes its keys.
    pub async fn record_erasure(
        &self,
        keyspace: &str,
        prefix: impl Into<Bytes>,
    ) -> Result<ErasureRecorded, Error> {
        let (keyspace, prefix) = (keyspace.to_owned(), prefix.into());
        let request = v1::RecordErasureRequest { keyspace, prefix, ..Default::default() };
        Ok(ErasureRecorded::from_wire(self.send_erasure(&request).await?))
    }

    /// Lets the nodes delete the dead letters of an erased prefix, after its keys are deleted. It
    /// needs no grant on the queues, but a finalized upgrade to release 0.7.0.
    pub async fn erase_letters(
        &self,
        keyspace: &str,
        prefix: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let (keyspace, prefix, resume_token) = (keyspace.to_owned(), prefix.into(), Bytes::new());
        let mut request =
            v1::RecordErasureRequest { keyspace, prefix, letters: true, resume_token };
        loop {
            request.resume_token = self.send_erasure(&request).await?.resume_token;
            if request.resume_token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn send_erasure(
        &self,
        request: &v1::RecordErasureRequest,
    ) -> Result<v1::RecordErasureResponse, Error> {
        let response = self.on_all_nodes(Effect::IdempotentChange, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().access().record_erasure(request).await }
        });
        response.await
    }

    /// Fetches one page of the recorded erasures. `resume_token` is `None` at first, and then that
    /// of the previous page.
    pub async fn erasures(&self, resume_token: Option<Bytes>) -> Result<ErasurePage, Error> {
        let request = v1::ListErasuresRequest { resume_token: resume_token.unwrap_or_default() };
        let response = self.read(|node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().access().list_erasures(request).await }
        });
        Ok(ErasurePage::from_wire(response.await?))
    }

    async fn change(&self, change: Change) -> Result<PolicyChanged, Error> {
        let request = v1::ChangePolicyRequest { change: Some(change) };
        let response = self.on_all_nodes(Effect::IdempotentChange, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().access().change_policy(request).await }
        });
        Ok(PolicyChanged::from_wire(response.await?))
    }

    async fn read<T: Any + Send, F: RpcFuture<T>>(
        &self,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        self.admin.call_any(Effect::Read, call).await
    }

    /// Sends a request that one node answers after it has heard from the others.
    async fn on_all_nodes<T: Any + Send, F: RpcFuture<T>>(
        &self,
        effect: Effect,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        let timeout = self.admin.timeout() + ALL_NODES_TIMEOUT;
        self.admin.call_any_within(timeout, ALL_NODES_TIMEOUT, effect, call).await
    }
}

fn wire_grants(grants: &[Grant]) -> v1::Grants {
    v1::Grants { grants: grants.iter().map(Grant::to_wire).collect() }
}

fn wire_token(name: &str, token: &str, expires_at_ms: Option<u64>) -> Result<v1::Token, Error> {
    let id = token_id(token)
        .ok_or_else(|| Error::invalid("the token is not of the form coracle_ID_SECRET"))?;
    Ok(v1::Token {
        name: name.to_owned(),
        id: id.to_owned(),
        hash: Bytes::copy_from_slice(&Sha256::of(token.as_bytes()).0),
        // On the wire, 0 means no end.
        expires_at_ms: expires_at_ms.map_or(0, |at| at.max(1)),
        created_at_ms: 0,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn only_the_id_and_hash_of_a_token_are_sent() {
        let wire = wire_token("ci", "coracle_0a1b_topsecret", None).unwrap();
        assert_eq!((wire.id.as_str(), wire.expires_at_ms), ("0a1b", 0));
        assert_eq!(wire.hash[..], Sha256::of(b"coracle_0a1b_topsecret").0);
        assert!(!String::from_utf8_lossy(&wire.encode_to_vec()).contains("topsecret"));
        assert_eq!(wire_token("ci", "coracle_a_b", Some(0)).unwrap().expires_at_ms, 1);
        let error = wire_token("ci", "topsecret", None).unwrap_err();
        assert!(!error.to_string().contains("topsecret"), "{error}");
    }
}
