//! Defines the changes of the policy that keep the settings which they omit.

use coracle_proto::v1;

use super::policy::{AuditRule, Limit, keyspace_ref};

/// Settings of a [`Limit`]. `None` keeps one; in a new limit it means all, or unlimited.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct LimitUpdate {
    /// The limit's name.
    pub name: String,
    /// A principal; empty for all.
    pub principal: Option<String>,
    /// The keyspace's name, or [`ALL_KEYSPACES`](super::ALL_KEYSPACES).
    pub keyspace: Option<String>,
    /// Operations per second; 0 for unlimited.
    pub operations_per_second: Option<u64>,
    /// Bytes of requests and responses per second; 0 for unlimited.
    pub bytes_per_second: Option<u64>,
    /// Stored bytes of one replica; 0 for unlimited.
    pub stored_bytes: Option<u64>,
}

/// Settings of an [`AuditRule`]. `None` keeps one.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct AuditUpdate {
    /// The keyspace's name, or [`ALL_KEYSPACES`](super::ALL_KEYSPACES).
    pub keyspace: String,
    /// Whether reads are logged.
    pub reads: Option<bool>,
    /// Whether writes are logged.
    pub writes: Option<bool>,
}

impl LimitUpdate {
    /// Creates an update that changes nothing yet.
    pub fn new(name: impl Into<String>) -> LimitUpdate {
        LimitUpdate { name: name.into(), ..LimitUpdate::default() }
    }

    pub(super) fn to_wire(&self) -> v1::LimitUpdate {
        v1::LimitUpdate {
            name: self.name.clone(),
            principal: self.principal.clone(),
            keyspace: self.keyspace.as_deref().and_then(keyspace_ref),
            operations_per_second: self.operations_per_second,
            bytes_per_second: self.bytes_per_second,
            stored_bytes: self.stored_bytes,
        }
    }

    /// Takes the omitted settings from the limit of this name.
    pub(super) fn complete(&self, limits: Vec<Limit>) -> Limit {
        let old = limits.into_iter().find(|limit| limit.name == self.name);
        let old = old.unwrap_or_else(|| Limit::new(&self.name));
        Limit {
            name: old.name,
            principal: self.principal.clone().or(old.principal),
            keyspace: self.keyspace.clone().unwrap_or(old.keyspace),
            keyspace_id: 0,
            operations_per_second: self.operations_per_second.unwrap_or(old.operations_per_second),
            bytes_per_second: self.bytes_per_second.unwrap_or(old.bytes_per_second),
            stored_bytes: self.stored_bytes.unwrap_or(old.stored_bytes),
        }
    }
}

impl AuditUpdate {
    /// Creates an update that changes nothing yet.
    pub fn new(keyspace: impl Into<String>) -> AuditUpdate {
        AuditUpdate { keyspace: keyspace.into(), reads: None, writes: None }
    }

    pub(super) fn to_wire(&self) -> v1::AuditUpdate {
        let keyspace = keyspace_ref(&self.keyspace);
        v1::AuditUpdate { keyspace, reads: self.reads, writes: self.writes }
    }

    /// Takes the omitted settings from the rule of this keyspace.
    pub(super) fn complete(&self, rules: &[AuditRule]) -> AuditRule {
        let old = rules.iter().find(|rule| rule.keyspace == self.keyspace);
        AuditRule {
            keyspace: self.keyspace.clone(),
            reads: self.reads.unwrap_or(old.is_some_and(|rule| rule.reads)),
            writes: self.writes.unwrap_or(old.is_some_and(|rule| rule.writes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_is_completed_for_a_release_that_only_replaces() {
        let (principal, keyspace) = (Some("cert:a".to_owned()), "shop".to_owned());
        let old = Limit { principal, keyspace, bytes_per_second: 7, ..Limit::new("batch") };
        let raise = LimitUpdate { operations_per_second: Some(2), ..LimitUpdate::new("batch") };
        let raised = raise.complete(vec![Limit::new("other"), old.clone()]);
        assert_eq!(raised, Limit { operations_per_second: 2, ..old });
        let old = AuditRule { writes: true, ..AuditRule::new("shop") };
        let both = AuditUpdate { reads: Some(true), ..AuditUpdate::new("shop") }.complete(&[old]);
        assert!(both.reads && both.writes);
    }
}
