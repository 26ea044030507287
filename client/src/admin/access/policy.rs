//! Defines the access policy and its parts, and converts them from and to the wire.

use std::fmt;

use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::v1;

use crate::topology::NodeId;

/// The keyspace name that stands for all keyspaces.
pub const ALL_KEYSPACES: &str = "*";

/// How grants are applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Mode {
    /// Any valid credential may do everything but change the policy.
    Open,
    /// Like `Open`, and audits what `Enforced` would refuse.
    Observe,
    /// Every request needs a grant.
    Enforced,
    /// A mode of a later release.
    Unknown,
}

/// A set of permitted requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Role {
    /// Reads by key. Conditions, checks and increments need it too.
    Read,
    /// Scans, and `Read`.
    Scan,
    /// Puts, deletes and delete-ranges.
    Write,
    /// The roles above, and settings, limits, erasure and grants within its scope.
    Admin,
    /// Status, usage, the policy and dry runs. Only on all keyspaces.
    Monitor,
    /// `Monitor`, changes to the cluster, and creating keyspaces. Only on all keyspaces.
    Operate,
    /// A role of a later release.
    Unknown,
}

/// One role of a principal on a range of keys.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Grant {
    /// `cert:NAME`, `token:NAME`, `jwt:ISSUER:CLAIM=VALUE` or `anyone`. A `*` after a final `:` or
    /// `/` matches any rest.
    pub principal: String,
    /// The role.
    pub role: Role,
    /// The keyspace's name, or [`ALL_KEYSPACES`].
    pub keyspace: String,
    /// The prefix of the keys; empty for all.
    pub prefix: Bytes,
}

/// What the cluster reports about a token.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct TokenInfo {
    /// Its name, which several tokens may share.
    pub name: String,
    /// The ID in `coracle_ID_SECRET`.
    pub id: String,
    /// Time of creation in milliseconds since 1970.
    pub created_at_ms: u64,
    /// End of its validity, if any.
    pub expires_at_ms: Option<u64>,
}

/// An issuer of JWTs, which authenticate as `jwt:NAME:CLAIM=VALUE`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Issuer {
    /// Its name in principals.
    pub name: String,
    /// The required `iss` claim, and the base of OpenID discovery.
    pub url: String,
    /// The required `aud` claim.
    pub audience: String,
    /// Claims that yield principals, besides `sub`.
    pub claims: Vec<String>,
    /// The signing keys as a JWK set. The cluster fetches them, unless `fixed_keys` is set.
    pub jwks: String,
    /// Whether `jwks` is never fetched.
    pub fixed_keys: bool,
    /// PEM certificates that are trusted for fetching; empty for the system's.
    pub ca_pem: String,
    /// The claim that must hold the audience; empty for `aud`.
    pub audience_claim: String,
    /// The https URL of the JWK set; empty for OpenID discovery.
    pub jwks_url: String,
}

/// A cluster-wide rate limit or quota on the requests that match its principal and keyspace.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Limit {
    /// Its name.
    pub name: String,
    /// A principal as in [`Grant`]; `None` for all. All matching callers share the limit.
    pub principal: Option<String>,
    /// The keyspace's name, or [`ALL_KEYSPACES`].
    pub keyspace: String,
    /// The keyspace's id, which the cluster sets; 0 for all.
    pub keyspace_id: u32,
    /// Operations per second; 0 for unlimited.
    pub operations_per_second: u64,
    /// Bytes of requests and responses per second; 0 for unlimited.
    pub bytes_per_second: u64,
    /// Stored bytes of one replica; 0 for unlimited. Needs one keyspace and no principal.
    pub stored_bytes: u64,
}

/// A key whose certificates are refused.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct RevokedKey {
    /// Hash of the DER SubjectPublicKeyInfo.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::text"))]
    pub key_hash: Sha256,
    /// The names in the certificate.
    pub names: String,
}

/// Auditing of data access in a keyspace. The audit log then contains keys.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct AuditRule {
    /// The keyspace's name, or [`ALL_KEYSPACES`].
    pub keyspace: String,
    /// Whether reads and scans are logged, and writes that need [`Role::Read`].
    pub reads: bool,
    /// Whether writes are logged.
    pub writes: bool,
}

/// The access policy of a cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Policy {
    /// A number that increases with every change; 0 if the policy was never set.
    pub revision: u64,
    /// The mode.
    pub mode: Mode,
    /// The grants.
    pub grants: Vec<Grant>,
    /// The tokens.
    pub tokens: Vec<TokenInfo>,
    /// The JWT issuers.
    pub issuers: Vec<Issuer>,
    /// The rate limits and quotas.
    pub limits: Vec<Limit>,
    /// The revoked keys.
    pub revoked: Vec<RevokedKey>,
    /// The audited keyspaces.
    pub audit_rules: Vec<AuditRule>,
}

/// Result of a change of the policy.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct PolicyChanged {
    /// The revision that contains the change.
    pub revision: u64,
    /// False if the policy was already as requested, possibly by an earlier attempt of this call.
    pub changed: bool,
    /// Nodes that use their previous policy until they get this revision.
    pub unreached_nodes: Vec<NodeId>,
    /// Advice, such as other grants that still allow what was revoked.
    pub warnings: Vec<String>,
    /// For people: the mode, limit, audit rule or removed tokens before the change. `None` for
    /// other changes.
    pub before: Option<String>,
    /// The same after the change.
    pub after: Option<String>,
}

/// Result of [`Access::explain`](super::Access::explain).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// The grant that allows the request, if any.
    pub grant: Option<Grant>,
    /// The mode. Only [`Mode::Enforced`] refuses requests without a grant.
    pub mode: Mode,
    /// Advice, such as that no credential can have the principal.
    pub warnings: Vec<String>,
}

impl Mode {
    /// The modes that can be set.
    pub const ALL: &[Mode] = &[Mode::Open, Mode::Observe, Mode::Enforced];

    /// Returns the name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Open => "open",
            Mode::Observe => "observe",
            Mode::Enforced => "enforced",
            Mode::Unknown => "unknown",
        }
    }

    pub(super) fn to_wire(self) -> Option<v1::AccessMode> {
        match self {
            Mode::Open => Some(v1::AccessMode::Open),
            Mode::Observe => Some(v1::AccessMode::Observe),
            Mode::Enforced => Some(v1::AccessMode::Enforced),
            Mode::Unknown => None,
        }
    }

    fn from_wire(mode: i32) -> Mode {
        match v1::AccessMode::try_from(mode) {
            Ok(v1::AccessMode::Unspecified | v1::AccessMode::Open) => Mode::Open,
            Ok(v1::AccessMode::Observe) => Mode::Observe,
            Ok(v1::AccessMode::Enforced) => Mode::Enforced,
            Err(_) => Mode::Unknown,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.as_str())
    }
}

impl Role {
    /// The roles that can be granted.
    pub const ALL: &[Role] =
        &[Role::Read, Role::Scan, Role::Write, Role::Admin, Role::Monitor, Role::Operate];

    /// Returns the name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Read => "read",
            Role::Scan => "scan",
            Role::Write => "write",
            Role::Admin => "admin",
            Role::Monitor => "monitor",
            Role::Operate => "operate",
            Role::Unknown => "unknown",
        }
    }

    fn to_wire(self) -> i32 {
        i32::from(match self {
            Role::Read => v1::Role::Read,
            Role::Scan => v1::Role::Scan,
            Role::Write => v1::Role::Write,
            Role::Admin => v1::Role::Admin,
            Role::Monitor => v1::Role::Monitor,
            Role::Operate => v1::Role::Operate,
            Role::Unknown => v1::Role::Unspecified,
        })
    }

    fn from_wire(wire: i32) -> Role {
        Role::ALL.iter().copied().find(|role| role.to_wire() == wire).unwrap_or(Role::Unknown)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.as_str())
    }
}

impl Grant {
    /// Creates a grant on a whole keyspace.
    pub fn new(principal: impl Into<String>, role: Role, keyspace: impl Into<String>) -> Grant {
        Grant { principal: principal.into(), role, keyspace: keyspace.into(), prefix: Bytes::new() }
    }

    /// Restricts the grant to the keys with a prefix.
    #[must_use]
    pub fn with_prefix(self, prefix: impl Into<Bytes>) -> Grant {
        Grant { prefix: prefix.into(), ..self }
    }

    pub(super) fn to_wire(&self) -> v1::Grant {
        v1::Grant {
            principal: self.principal.clone(),
            role: self.role.to_wire(),
            keyspace: keyspace_ref(&self.keyspace),
            prefix: self.prefix.clone(),
        }
    }

    fn from_wire(grant: v1::Grant) -> Grant {
        Grant {
            principal: grant.principal,
            role: Role::from_wire(grant.role),
            keyspace: keyspace_name(grant.keyspace),
            prefix: grant.prefix,
        }
    }
}

impl Issuer {
    /// Creates an issuer whose keys the cluster fetches.
    pub fn new(
        name: impl Into<String>,
        url: impl Into<String>,
        audience: impl Into<String>,
    ) -> Issuer {
        Issuer {
            name: name.into(),
            url: url.into(),
            audience: audience.into(),
            ..Issuer::default()
        }
    }

    pub(super) fn to_wire(&self) -> v1::Issuer {
        let Issuer { name, url, audience, claims, jwks, fixed_keys, ca_pem, .. } = self.clone();
        let (audience_claim, jwks_url) = (self.audience_claim.clone(), self.jwks_url.clone());
        v1::Issuer {
            name,
            url,
            audience,
            claims,
            jwks,
            fixed_keys,
            ca_pem,
            audience_claim,
            jwks_url,
        }
    }

    fn from_wire(issuer: v1::Issuer) -> Issuer {
        let v1::Issuer { name, url, audience, claims, jwks, fixed_keys, ca_pem, .. } = issuer;
        let (audience_claim, jwks_url) = (issuer.audience_claim, issuer.jwks_url);
        Issuer { name, url, audience, claims, jwks, fixed_keys, ca_pem, audience_claim, jwks_url }
    }
}

impl Limit {
    /// Creates a limit for all principals and keyspaces that limits nothing yet.
    pub fn new(name: impl Into<String>) -> Limit {
        Limit { name: name.into(), keyspace: ALL_KEYSPACES.to_owned(), ..Limit::default() }
    }

    pub(super) fn to_wire(&self) -> v1::Limit {
        v1::Limit {
            name: self.name.clone(),
            principal: self.principal.clone().unwrap_or_default(),
            keyspace: keyspace_ref(&self.keyspace),
            operations_per_second: self.operations_per_second,
            bytes_per_second: self.bytes_per_second,
            stored_bytes: self.stored_bytes,
        }
    }

    fn from_wire(limit: v1::Limit) -> Limit {
        Limit {
            name: limit.name,
            principal: Some(limit.principal).filter(|principal| !principal.is_empty()),
            keyspace_id: limit.keyspace.as_ref().map_or(0, |keyspace| keyspace.id),
            keyspace: keyspace_name(limit.keyspace),
            operations_per_second: limit.operations_per_second,
            bytes_per_second: limit.bytes_per_second,
            stored_bytes: limit.stored_bytes,
        }
    }
}

impl AuditRule {
    /// Creates a rule that audits nothing yet.
    pub fn new(keyspace: impl Into<String>) -> AuditRule {
        AuditRule { keyspace: keyspace.into(), reads: false, writes: false }
    }

    pub(super) fn to_wire(&self) -> v1::AuditRule {
        let keyspace = keyspace_ref(&self.keyspace);
        v1::AuditRule { keyspace, reads: self.reads, writes: self.writes }
    }

    fn from_wire(rule: v1::AuditRule) -> AuditRule {
        AuditRule { keyspace: keyspace_name(rule.keyspace), reads: rule.reads, writes: rule.writes }
    }
}

impl Policy {
    pub(super) fn from_wire(policy: v1::Policy) -> Policy {
        let token = |token: v1::Token| TokenInfo {
            name: token.name,
            id: token.id,
            created_at_ms: token.created_at_ms,
            expires_at_ms: Some(token.expires_at_ms).filter(|at| *at > 0),
        };
        // A hash of another length revokes no key.
        let revoked = |key: v1::RevokedKey| {
            Some(RevokedKey { key_hash: Sha256::from_bytes(&key.key_hash)?, names: key.names })
        };
        Policy {
            revision: policy.revision,
            mode: Mode::from_wire(policy.mode),
            grants: policy.grants.into_iter().map(Grant::from_wire).collect(),
            tokens: policy.tokens.into_iter().map(token).collect(),
            issuers: policy.issuers.into_iter().map(Issuer::from_wire).collect(),
            limits: policy.limits.into_iter().map(Limit::from_wire).collect(),
            revoked: policy.revoked.into_iter().filter_map(revoked).collect(),
            audit_rules: policy.audit_rules.into_iter().map(AuditRule::from_wire).collect(),
        }
    }
}

impl PolicyChanged {
    pub(super) fn from_wire(response: v1::ChangePolicyResponse) -> PolicyChanged {
        let v1::ChangePolicyResponse {
            revision,
            changed,
            unreached_nodes,
            warnings,
            before,
            after,
        } = response;
        let unreached_nodes = unreached_nodes.into_iter().map(NodeId).collect();
        let [before, after] = [before, after].map(|text| Some(text).filter(|it| !it.is_empty()));
        PolicyChanged { revision, changed, unreached_nodes, warnings, before, after }
    }
}

impl Explanation {
    pub(super) fn from_wire(response: v1::ExplainResponse) -> Explanation {
        let v1::ExplainResponse { grant, mode, warnings } = response;
        Explanation { grant: grant.map(Grant::from_wire), mode: Mode::from_wire(mode), warnings }
    }
}

/// Refers to a keyspace by name. The cluster sets the id.
pub(super) fn keyspace_ref(name: &str) -> Option<v1::KeyspaceRef> {
    Some(v1::KeyspaceRef { name: name.to_owned(), id: 0 })
}

fn keyspace_name(keyspace: Option<v1::KeyspaceRef>) -> String {
    keyspace.map_or_else(|| ALL_KEYSPACES.to_owned(), |keyspace| keyspace.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_the_policy_round_trip() {
        for role in Role::ALL {
            let grant = Grant::new("cert:a", *role, "shop").with_prefix("order/");
            let name = format!("ROLE_{}", role.as_str().to_uppercase());
            assert_eq!(grant.to_wire().role().as_str_name(), name);
            assert_eq!(Grant::from_wire(grant.to_wire()), grant);
        }
        for mode in Mode::ALL {
            assert_eq!(Mode::from_wire(mode.to_wire().unwrap().into()), *mode);
        }
        let limit = Limit { operations_per_second: 1, bytes_per_second: 2, ..Limit::new("a") };
        assert_eq!(Limit::from_wire(limit.to_wire()), limit);
        let rule = AuditRule { writes: true, ..AuditRule::new("shop") };
        assert_eq!(AuditRule::from_wire(rule.to_wire()), rule);
    }

    #[test]
    fn values_of_later_releases_are_unknown() {
        assert_eq!((Mode::from_wire(99), Role::from_wire(99)), (Mode::Unknown, Role::Unknown));
        assert_eq!(Mode::Unknown.to_wire(), None, "UNSPECIFIED would open the cluster");
        assert_eq!(Policy::from_wire(v1::Policy::default()).mode, Mode::Open);
    }
}
