//! Defines the changes of the policy that keep the settings which they omit.

use coracle_proto::v1;

use super::policy::keyspace_ref;

/// Settings of a [`Limit`](super::Limit). `None` keeps one; in a new limit it means all, or unlimited.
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

/// Settings of an [`AuditRule`](super::AuditRule). `None` keeps one.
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
}
