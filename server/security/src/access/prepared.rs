//! Verifies credentials against one revision of the policy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_proto::credentials::{NODE_NAME, Sha256, TOKEN_PREFIX, token_id};
use coracle_proto::limits::TOKEN_BYTES_MAX;
use coracle_proto::v1::{self, AccessMode};

use super::grant::id_of;
use super::principal::{PatternIndex, Patterns};
use super::rights::Credential;
use crate::jwt::{JwtError, Verifier};
use crate::tls::Verified;

/// How a node protects its ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Protection {
    /// Whether it has `tls.credentials`.
    pub has_credentials: bool,
    /// Its `listen.insecure`.
    pub insecure: bool,
}

impl Protection {
    /// Returns whether the node refuses plain text.
    pub fn requires_tls(self) -> bool {
        self.has_credentials && !self.insecure
    }
}

/// Why a credential is not accepted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The cause, with a remedy.
    Invalid(String),
    /// A JWT of this issuer names a key that may be new.
    UnknownKey(String),
}

/// One revision of the policy, prepared for lookups.
pub(super) struct PreparedPolicy {
    pub(super) policy: Arc<v1::Policy>,
    /// The audited kinds of access: a keyspace id, and whether the access is a write.
    pub(super) audited: Arc<BTreeSet<(u32, bool)>>,
    pub(super) revoked: BTreeSet<Sha256>,
    /// Index of each grant in the policy, by principal.
    grants: PatternIndex,
    /// Index of each token in the policy, by id.
    tokens: BTreeMap<String, usize>,
    verifier: Verifier,
}

impl PreparedPolicy {
    pub(super) fn new(policy: v1::Policy) -> PreparedPolicy {
        let revoked = policy.revoked.iter().filter_map(|key| Sha256::from_bytes(&key.key_hash));
        let mut audited = BTreeSet::new();
        for rule in &policy.audit_rules {
            let keyspace = id_of(rule.keyspace.as_ref());
            audited.extend(rule.reads.then_some((keyspace, false)));
            audited.extend(rule.writes.then_some((keyspace, true)));
        }
        PreparedPolicy {
            audited: Arc::new(audited),
            revoked: revoked.collect(),
            grants: PatternIndex::new(policy.grants.iter().map(|grant| grant.principal.as_str())),
            tokens: policy.tokens.iter().map(|token| token.id.clone()).zip(0..).collect(),
            verifier: Verifier::new(&policy.issuers),
            policy: Arc::new(policy),
        }
    }

    /// Returns the mode. One of a later version counts as the strictest.
    pub(super) fn mode(&self) -> AccessMode {
        match AccessMode::try_from(self.policy.mode) {
            Ok(AccessMode::Unspecified) => AccessMode::Open,
            Ok(mode) => mode,
            Err(_) => AccessMode::Enforced,
        }
    }

    /// Returns the grants that name a caller, in the policy's order.
    pub(super) fn grants_of(&self, caller: &Patterns<'_>) -> Vec<&v1::Grant> {
        self.grants.find(caller).into_iter().map(|index| &self.policy.grants[index]).collect()
    }

    /// Returns whether any bearer token could be valid.
    pub(super) fn knows_tokens(&self) -> bool {
        !self.tokens.is_empty() || !self.policy.issuers.is_empty()
    }

    pub(super) fn verify_certificate(
        &self,
        certificate: &Verified,
        now_ms: u64,
    ) -> Result<Credential, Rejection> {
        let info = &certificate.info;
        let invalid = |why: &str| {
            let holder = info.names.first().unwrap_or(&info.subject);
            let command = if certificate.is_node { "node" } else { "client NAME" };
            let message = format!("the certificate of {holder} {why}: coracle cert {command}");
            Err(Rejection::Invalid(message))
        };
        if self.revoked.contains(&info.key_hash) {
            return invalid("was revoked");
        }
        if !certificate.is_trusted() {
            return invalid("is from a CA that this cluster no longer trusts");
        }
        if certificate.expires_at_ms.is_some_and(|end| end <= now_ms) {
            return invalid("has expired");
        }
        if info.names.is_empty() {
            return invalid("has no DNS name or URI among its subject alternative names");
        }
        // A node's hosts may change at a renewal, but request ids depend on the first principal.
        let names = if certificate.is_node { &[NODE_NAME.to_owned()] } else { &info.names[..] };
        Ok(Credential {
            principals: names.iter().map(|name| format!("cert:{name}")).collect(),
            is_node: certificate.is_node,
            authority: Some(certificate.authority),
            starts_at_ms: Some(info.starts_at_ms),
            expires_at_ms: certificate.expires_at_ms,
        })
    }

    /// Verifies the value of an `authorization` header.
    pub(super) fn verify_bearer(
        &self,
        header: &[u8],
        now_ms: u64,
    ) -> Result<Credential, Rejection> {
        let invalid = |why: &str| Rejection::Invalid(why.to_owned());
        let token = str::from_utf8(header).ok().and_then(|header| header.split_once(' '));
        let token = token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let (_, token) = token.ok_or_else(|| invalid("authorization must be: Bearer TOKEN"))?;
        let token = token.trim();
        if token.len() > TOKEN_BYTES_MAX {
            return Err(Rejection::Invalid(format!("a token has at most {TOKEN_BYTES_MAX} bytes")));
        }
        if token.starts_with(TOKEN_PREFIX) {
            return self.verify_token(token, now_ms).map_err(invalid);
        }
        match self.verifier.verify(token, now_ms) {
            Ok(claims) => Ok(Credential {
                principals: claims.principals,
                expires_at_ms: Some(claims.expires_at_ms),
                ..Credential::default()
            }),
            Err(JwtError::UnknownKey { issuer }) => Err(Rejection::UnknownKey(issuer)),
            Err(error) => Err(Rejection::Invalid(error.to_string())),
        }
    }

    fn verify_token(&self, token: &str, now_ms: u64) -> Result<Credential, &'static str> {
        let record = token_id(token).and_then(|id| self.tokens.get(id));
        let record = record.map(|index| &self.policy.tokens[*index]);
        // The time that comparing hashes takes reveals nothing about the secret.
        let record = record.filter(|record| record.hash[..] == Sha256::of(token.as_bytes()).0);
        let record =
            record.ok_or("the token is unknown or was removed: coracle access token new NAME")?;
        let expires_at_ms = Some(record.expires_at_ms).filter(|end| *end > 0);
        if expires_at_ms.is_some_and(|end| end <= now_ms) {
            return Err("the token has expired: coracle access token new NAME");
        }
        Ok(Credential {
            principals: vec![format!("token:{}", record.name)],
            starts_at_ms: Some(record.created_at_ms),
            expires_at_ms,
            ..Credential::default()
        })
    }
}
