//! Decides which grants a revocation removes, and whether it has taken the access away.

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;

use super::describe_grant;
use crate::access::grant::{ALL_KEYSPACES, id_of, includes};
use crate::access::principal;

/// Grants named in a message, which must fit a gRPC trailer. Further ones are counted.
const NAMED_MAX: usize = 5;

/// Returns whether `grant` has the principal and role of a revoked one, and no other keys.
pub(super) fn is_within(grant: &v1::Grant, revoked: &v1::Grants) -> bool {
    revoked.grants.iter().any(|it| {
        (it.role, &it.principal) == (grant.role, &grant.principal) && has_keys_of(it, grant)
    })
}

/// Fails if a grant of the changed `policy` still gives a revoked role on any of the revoked keys.
pub fn check_revoked(policy: &v1::Policy, revoked: &v1::Grants) -> Result<(), Fault> {
    let applies = |other: &&v1::Grant| {
        revoked.grants.iter().any(|it| {
            // `monitor` and `operate` exist only on the whole cluster.
            let has_parts = !matches!(it.role(), v1::Role::Monitor | v1::Role::Operate);
            includes(other.role(), it.role())
                && (has_keys_of(other, it) || (has_parts && has_keys_of(it, other)))
                && principal::matches(&other.principal, std::slice::from_ref(&it.principal))
        })
    };
    let Some(remaining) = listed(policy.grants.iter().filter(applies)) else { return Ok(()) };
    let message = format!(
        "the named grants are gone, but others still give this access: {remaining}. Revoke those \
         too, or pass --exact (revoke_exactly in the API) to leave them"
    );
    Err(Fault::new(Reason::Conflict, message).with_outcome(Outcome::Applied))
}

/// Describes the first of some grants; `None` if there are none.
pub(super) fn listed<'a>(mut grants: impl Iterator<Item = &'a v1::Grant>) -> Option<String> {
    let mut named: Vec<String> = grants.by_ref().take(NAMED_MAX).map(describe_grant).collect();
    named.extend(Some(grants.count()).filter(|more| *more > 0).map(|it| format!("{it} more")));
    (!named.is_empty()).then(|| named.join("; "))
}

fn has_keys_of(outer: &v1::Grant, inner: &v1::Grant) -> bool {
    let keyspace = id_of(outer.keyspace.as_ref());
    (keyspace == ALL_KEYSPACES || keyspace == id_of(inner.keyspace.as_ref()))
        && inner.prefix.starts_with(&outer.prefix)
}
