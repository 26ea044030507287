//! Words what the access policy loses when a keyspace is deleted.

use coracle_cli_base::output::count_of;
use coracle_client::Admin;
use coracle_client::admin::access::{AuditRule, Grant, Limit};

/// Returns a warning if grants, limits or an audit rule end with a keyspace, or may do so.
pub(crate) async fn warning(admin: &Admin, keyspace: &str) -> Option<String> {
    let ended = match admin.access().policy().await {
        Ok(policy) => list(keyspace, &policy.grants, &policy.limits, &policy.audit_rules)?,
        // The administrator of one keyspace may delete it, but not read the policy.
        Err(_) => "any grants, limits and audit rule".to_owned(),
    };
    Some(format!(
        "warning: these end with keyspace {keyspace}, and a new one of that name starts without \
         them: {ended}"
    ))
}

fn list(keyspace: &str, grants: &[Grant], limits: &[Limit], rules: &[AuditRule]) -> Option<String> {
    let grants = grants.iter().filter(|grant| grant.keyspace == keyspace).count() as u64;
    let limits = limits.iter().filter(|limit| limit.keyspace == keyspace);
    let mut ended: Vec<String> = limits.map(|limit| format!("limit {}", limit.name)).collect();
    if grants > 0 {
        ended.push(count_of(grants, "grant"));
    }
    if rules.iter().any(|rule| rule.keyspace == keyspace) {
        ended.push("its audit rule".to_owned());
    }
    (!ended.is_empty()).then(|| ended.join(", "))
}

#[cfg(test)]
mod tests {
    use coracle_client::admin::access::Role;

    use super::*;

    #[test]
    fn only_what_names_the_keyspace_ends_with_it() {
        let grants = ["shop", "*"].map(|keyspace| Grant::new("cert:a", Role::Read, keyspace));
        let mut limits = [Limit::new("size"), Limit::new("all")];
        limits[0].keyspace = "shop".to_owned();
        let ended = |keyspace| list(keyspace, &grants, &limits, &[AuditRule::new("shop")]);
        assert_eq!(ended("shop").unwrap(), "limit size, 1 grant, its audit rule");
        assert_eq!(ended("other"), None);
    }
}
