//! Warns of changes that do less than they seem to.

use std::collections::BTreeSet;

use coracle_proto::v1;
use coracle_proto::v1::change_policy_request::Change;

use crate::access::grant::{ALL_KEYSPACES, id_of};
use crate::access::principal::missing_credential;

/// Most principals that one change warns of. One change can have thousands, and a few are enough.
const PRINCIPALS_MAX: usize = 8;

/// Returns the warnings for a change that `policy` already contains.
pub(super) fn warnings(policy: &v1::Policy, change: &Change) -> Vec<String> {
    let principals: BTreeSet<&String> = match change {
        Change::Grant(grants) => grants.grants.iter().map(|grant| &grant.principal).collect(),
        Change::SetLimit(v1::Limit { name, .. })
        | Change::UpdateLimit(v1::LimitUpdate { name, .. }) => {
            policy.limits.iter().filter(|it| it.name == *name).map(|it| &it.principal).collect()
        }
        Change::SetIssuer(v1::Issuer { name, .. }) | Change::RemoveIssuer(name) => {
            let (grants, limits) = (policy.grants.iter(), policy.limits.iter());
            let all = grants.map(|it| &it.principal).chain(limits.map(|it| &it.principal));
            let prefix = format!("jwt:{name}:");
            all.filter(|principal| principal.starts_with(&prefix)).collect()
        }
        Change::SetAudit(v1::AuditRule { keyspace, .. })
        | Change::UpdateAudit(v1::AuditUpdate { keyspace, .. }) => {
            return wider_audit_rule(policy, id_of(keyspace.as_ref())).into_iter().collect();
        }
        _ => return Vec::new(),
    };
    let missing = principals.into_iter().filter_map(|it| missing_credential(policy, it));
    missing.take(PRINCIPALS_MAX).collect()
}

/// Warns if the rule for all keyspaces records more than that of this keyspace.
fn wider_audit_rule(policy: &v1::Policy, keyspace: u32) -> Option<String> {
    let audited = |id: u32| {
        let rule = policy.audit_rules.iter().find(|rule| id_of(rule.keyspace.as_ref()) == id);
        rule.map_or((false, false), |rule| (rule.reads, rule.writes))
    };
    let ((reads, writes), (all_reads, all_writes)) = (audited(keyspace), audited(ALL_KEYSPACES));
    let is_wider = (all_reads && !reads) || (all_writes && !writes);
    is_wider.then(|| "the rule for all keyspaces records more; see coracle access ls".to_owned())
}
