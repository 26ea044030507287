//! Words the part of the policy that a change concerns, to show it before and after the change.

use coracle_proto::units::exact_bytes;
use coracle_proto::utc::rfc3339;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, AccessMode};

use super::revoke;
use crate::access::grant::ALL_KEYSPACES;

const NONE: &str = "none";

/// Describes what `policy` has in the place that a change sets or removes. Empty for other changes.
pub fn settings(policy: &v1::Policy, change: &Change) -> String {
    match change {
        Change::Mode(_) => match policy.mode() {
            AccessMode::Unspecified | AccessMode::Open => "open".to_owned(),
            AccessMode::Observe => "observe".to_owned(),
            AccessMode::Enforced => "enforced".to_owned(),
        },
        Change::SetLimit(v1::Limit { name, .. })
        | Change::UpdateLimit(v1::LimitUpdate { name, .. })
        | Change::RemoveLimit(name) => {
            policy.limits.iter().find(|it| it.name == *name).map_or(NONE.to_owned(), of_limit)
        }
        Change::SetAudit(v1::AuditRule { keyspace, .. })
        | Change::UpdateAudit(v1::AuditUpdate { keyspace, .. }) => {
            let rule = policy.audit_rules.iter().find(|rule| rule.keyspace == *keyspace);
            let audited = match rule.map(|rule| (rule.reads, rule.writes)) {
                Some((true, true)) => "reads and writes",
                Some((true, false)) => "reads",
                Some((false, true)) => "writes",
                Some((false, false)) | None => NONE,
            };
            audited.to_owned()
        }
        Change::Revoke(revoked) => {
            let within = policy.grants.iter().filter(|grant| revoke::is_within(grant, revoked));
            revoke::listed(within).unwrap_or(NONE.to_owned())
        }
        Change::RemoveToken(which) => {
            let tokens = policy.tokens.iter().filter(|it| it.name == *which || it.id == *which);
            let tokens: Vec<String> = tokens.map(of_token).collect();
            if tokens.is_empty() { NONE.to_owned() } else { tokens.join("; ") }
        }
        _ => String::new(),
    }
}

fn of_limit(limit: &v1::Limit) -> String {
    let (rate, bytes, stored) =
        (limit.operations_per_second, limit.bytes_per_second, limit.stored_bytes);
    let amounts = [
        (rate > 0).then(|| format!("{rate} operations/s")),
        (bytes > 0).then(|| format!("{}/s", exact_bytes(bytes))),
        (stored > 0).then(|| format!("{} stored", exact_bytes(stored))),
    ];
    let amounts: Vec<String> = amounts.into_iter().flatten().collect();
    let callers = if limit.principal.is_empty() { "all callers" } else { limit.principal.as_str() };
    let keyspace = limit.keyspace.as_ref().filter(|it| it.id != ALL_KEYSPACES);
    let keyspace =
        keyspace.map_or("all keyspaces".to_owned(), |it| format!("keyspace {}", it.name));
    format!("{} for {callers} in {keyspace}", amounts.join(", "))
}

/// Describes a token without its hash.
pub(super) fn of_token(token: &v1::Token) -> String {
    let end = match token.expires_at_ms {
        0 => "without end".to_owned(),
        at_ms => format!("until {}", rfc3339(at_ms)),
    };
    format!("{} with id {}, {end}", token.name, token.id)
}
