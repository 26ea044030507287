//! Completes and describes the changes that keep the settings which they omit.

use std::fmt::Debug;

use coracle_proto::v1;

use crate::access::grant::{ALL_KEYSPACES, ALL_KEYSPACES_NAME};

/// Returns the limit that results from an update.
pub(super) fn limit(old: Option<&v1::Limit>, update: &v1::LimitUpdate) -> v1::Limit {
    let old = old.cloned().unwrap_or_default();
    let all = || v1::KeyspaceRef { name: ALL_KEYSPACES_NAME.to_owned(), id: ALL_KEYSPACES };
    v1::Limit {
        name: update.name.clone(),
        principal: update.principal.clone().unwrap_or(old.principal),
        keyspace: Some(update.keyspace.clone().or(old.keyspace).unwrap_or_else(all)),
        operations_per_second: update.operations_per_second.unwrap_or(old.operations_per_second),
        bytes_per_second: update.bytes_per_second.unwrap_or(old.bytes_per_second),
        stored_bytes: update.stored_bytes.unwrap_or(old.stored_bytes),
    }
}

/// Returns the audit rule that results from an update.
pub(super) fn audit_rule(policy: &v1::Policy, update: &v1::AuditUpdate) -> v1::AuditRule {
    let old = policy.audit_rules.iter().find(|rule| rule.keyspace == update.keyspace);
    v1::AuditRule {
        keyspace: update.keyspace.clone(),
        reads: update.reads.unwrap_or(old.is_some_and(|rule| rule.reads)),
        writes: update.writes.unwrap_or(old.is_some_and(|rule| rule.writes)),
    }
}

pub(super) fn describe_limit(update: &v1::LimitUpdate) -> String {
    format!(
        "set limit {}: principal {}, keyspace {}, operations/s {}, bytes/s {}, bytes stored {}",
        update.name,
        or_kept(update.principal.as_ref()),
        or_kept(update.keyspace.as_ref().map(|keyspace| &keyspace.name)),
        or_kept(update.operations_per_second),
        or_kept(update.bytes_per_second),
        or_kept(update.stored_bytes)
    )
}

pub(super) fn describe_audit(update: &v1::AuditUpdate) -> String {
    let keyspace = update.keyspace.as_ref().map_or("", |keyspace| &keyspace.name);
    format!("audit {keyspace}: reads {}, writes {}", or_kept(update.reads), or_kept(update.writes))
}

fn or_kept(setting: Option<impl Debug>) -> String {
    setting.map_or("kept".to_owned(), |setting| format!("{setting:?}"))
}
