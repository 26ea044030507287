//! Restores a base's access policy, for `--with-grants`, before the keyspaces open.
//!
//! - Grants, limits and audit rules of a keyspace come with it, under its new name.
//! - Revoked keys come with every restore into another cluster.
//! - Tokens, issuers, the mode and the other limits and audit rules come with `--all` into another
//!   cluster, unless in place. The base's own cluster has removed on purpose those that it lacks.
//!
//! An entry that the cluster has under the same name stays, and the mode never becomes laxer. Each
//! entry is an ordinary change of the policy, so the cluster authorizes, checks and audits it.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_client::ErrorKind;
use coracle_client::admin::access::ALL_KEYSPACES;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, AccessMode};
use coracle_server_security::access::change::describe;
use prost::Message;

use crate::failure::Failure;
use crate::output::Output;
use crate::quote::printable;

use super::control::Control;
use super::plan::{Mode, Plan};

/// The cluster that a restore fills.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub(super) cluster_id: &'a str,
    /// The ids of its keyspaces by name.
    pub(super) ids: &'a BTreeMap<String, u32>,
}

/// Adds the policy if the options ask for it. `newer` has the cluster and the policy of newer
/// manifests. Returns the number of entries, besides grants, that the cluster lacked.
pub(super) async fn restore(
    control: &impl Control,
    plan: &Plan,
    newer: &[(String, Bytes)],
    here: Destination<'_>,
    output: &Output,
) -> Result<usize, Failure> {
    let (manifest, grants) = (plan.manifest(), plan.grants());
    let applies = plan.options.with_grants && !plan.options.dry_run;
    let warn = |warning: &str| output.note(&format!("warning: {}", printable(warning)));
    let backed_up = match backed_up(plan, newer) {
        Ok(policy) => policy,
        Err(error) if applies => {
            let what = format!("cannot read the backup's access policy: {error}");
            return Err(Failure::failed(what).next("leave out --with-grants"));
        }
        Err(_) => v1::Policy::default(),
    };
    let mut changes = Vec::new();
    if backed_up != v1::Policy::default() {
        let current = control.policy().await?.unwrap_or_default();
        changes = missing(plan, &backed_up, &current, here);
        if applies && is_whole(plan, here) && rank(backed_up.mode()) < rank(current.mode()) {
            warn("the backup's access mode was laxer than this cluster's: see coracle access mode");
        }
    }
    let has_only_grants = manifest.policy.is_empty() && !grants.is_empty();
    if applies && has_only_grants && manifest.cluster_id != here.cluster_id {
        warn(
            "this base holds only the grants of the access policy: revoke keys again, and set \
             tokens, issuers, limits and audit rules",
        );
    }
    if !applies {
        return Ok(changes.len());
    }
    for change in &changes {
        match control.change_policy(change).await {
            Ok(warnings) => warnings.iter().for_each(|warning| warn(warning)),
            // The administrator of a keyspace may restore it, but not set all that concerns it.
            Err(error)
                if error.kind() == ErrorKind::NotAllowed
                    && matches!(change, Change::SetAudit(_) | Change::SetLimit(_)) =>
            {
                warn(&format!("cannot {}: {error}", describe(change)));
            }
            Err(error) => {
                let failure = Failure::change(printable(&describe(change)), &error);
                return Err(failure.next("remove the cause, or leave out --with-grants"));
            }
        }
    }
    // Last, so that no grant serves a key that is yet to be revoked.
    if !grants.is_empty() {
        control.grant(&grants).await?.iter().for_each(|warning| warn(warning));
    }
    Ok(changes.len())
}

/// Decodes the base's policy. An older base must not bring back a credential, so it gets the keys
/// that were revoked later, and the latest tokens and issuers of its cluster.
fn backed_up(plan: &Plan, newer: &[(String, Bytes)]) -> Result<v1::Policy, prost::DecodeError> {
    let manifest = plan.manifest();
    let mut policy = v1::Policy::decode(&manifest.policy[..])?;
    for (cluster_id, encoded) in newer.iter().filter(|(_, encoded)| !encoded.is_empty()) {
        let later = v1::Policy::decode(&encoded[..])?;
        for key in later.revoked {
            if !policy.revoked.iter().any(|it| it.key_hash == key.key_hash) {
                policy.revoked.push(key);
            }
        }
        if *cluster_id == manifest.cluster_id {
            (policy.tokens, policy.issuers) = (later.tokens, later.issuers);
        }
    }
    Ok(policy)
}

/// Returns whether the restore makes this cluster a replacement of the base's.
fn is_whole(plan: &Plan, here: Destination<'_>) -> bool {
    plan.options.keyspace.is_none()
        && plan.options.mode == Mode::Closed
        && plan.manifest().cluster_id != here.cluster_id
}

/// Lists the changes that add what `current` lacks, except for grants.
fn missing(
    plan: &Plan,
    backed_up: &v1::Policy,
    current: &v1::Policy,
    here: Destination<'_>,
) -> Vec<Change> {
    // Without `..`, so that a new part of the policy cannot be forgotten.
    let v1::Policy {
        revision: _,
        mode: _,
        grants: _,
        tokens,
        issuers,
        limits,
        revoked,
        audit_rules,
    } = backed_up;
    let is_whole = is_whole(plan, here);
    // The cluster keeps the entries of a deleted keyspace until its policy next changes.
    let is_live = |scope: &Option<v1::KeyspaceRef>| {
        scope.as_ref().is_none_or(|it| it.id == 0 || here.ids.get(&it.name) == Some(&it.id))
    };
    let new_scope = |scope: &Option<v1::KeyspaceRef>| {
        let name = match scope.as_ref().map_or(0, |scope| scope.id) {
            0 => is_whole.then(|| ALL_KEYSPACES.to_owned())?,
            id => plan.keyspaces[plan.index_of(id)?].target.name.clone(),
        };
        Some(v1::KeyspaceRef { name, id: 0 })
    };
    let mut changes = Vec::new();
    if plan.manifest().cluster_id != here.cluster_id {
        let is_new =
            |key: &&v1::RevokedKey| current.revoked.iter().all(|it| it.key_hash != key.key_hash);
        changes.extend(revoked.iter().filter(is_new).cloned().map(Change::RevokeKey));
    }
    for rule in audit_rules {
        let Some(scope) = new_scope(&rule.keyspace) else { continue };
        let is_same = |it: &v1::AuditRule| {
            is_live(&it.keyspace) && it.keyspace.as_ref().is_some_and(|it| it.name == scope.name)
        };
        if !current.audit_rules.iter().any(is_same) {
            changes.push(Change::SetAudit(v1::AuditRule { keyspace: Some(scope), ..rule.clone() }));
        }
    }
    // Before the limits, or each that names one of them would cause a warning.
    if is_whole {
        let is_new = |issuer: &&v1::Issuer| current.issuers.iter().all(|it| it.name != issuer.name);
        changes.extend(issuers.iter().filter(is_new).cloned().map(Change::SetIssuer));
        let is_new = |token: &&v1::Token| current.tokens.iter().all(|it| it.id != token.id);
        changes.extend(tokens.iter().filter(is_new).cloned().map(Change::AddToken));
    }
    for limit in limits {
        let Some(scope) = new_scope(&limit.keyspace) else { continue };
        if !current.limits.iter().any(|it| it.name == limit.name && is_live(&it.keyspace)) {
            changes.push(Change::SetLimit(v1::Limit { keyspace: Some(scope), ..limit.clone() }));
        }
    }
    if is_whole && rank(backed_up.mode()) > rank(current.mode()) {
        changes.push(Change::Mode(backed_up.mode));
    }
    changes
}

/// Orders the modes from lax to strict.
fn rank(mode: AccessMode) -> u8 {
    match mode {
        AccessMode::Unspecified | AccessMode::Open => 0,
        AccessMode::Observe => 1,
        AccessMode::Enforced => 2,
    }
}
