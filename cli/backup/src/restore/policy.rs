//! Restores a base's access policy, before the keyspaces open.
//!
//! Every restore brings the *safeguards*, or fails:
//!
//! - Revoked keys come with a restore into another cluster.
//! - What was audited is audited in the keyspace that gets the keys. So is, in a copy, what its
//!   source audits now.
//!
//! `--with-grants` adds the rest:
//!
//! - Grants and limits of a keyspace come with it, under its new name. The grants are the last
//!   known ones. So a keyspace that still exists gets none, and its copy gets the present ones.
//! - Tokens, issuers, the mode and the other limits come with `--all` into another cluster, unless
//!   in place. The base's own cluster has removed on purpose those that it lacks.
//!
//! Any other entry that the cluster has under the same name stays, and the mode never becomes laxer.
//! Each entry is an ordinary change of the policy, so the cluster authorizes, checks and audits it.
//!
//! Replacing the whole policy could lock out the operator, or revoke a node's key.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_client::ErrorKind;
use coracle_client::admin::access::{ALL_KEYSPACES, Grant, Role};
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, AccessMode};
use coracle_server_security::access::change::describe;
use prost::Message;

use super::control::Control;
use super::plan::{Mode, Plan, Selected};

/// The cluster that a restore fills.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub(super) cluster_id: &'a str,
    /// The ids of its keyspaces by name.
    pub(super) ids: &'a BTreeMap<String, u32>,
}

/// Adds the safeguards that the cluster lacks, except those of keyspaces that do not exist yet.
/// `newer` has the cluster and the policy of newer manifests. Returns their number.
pub(super) async fn safeguard(
    control: &impl Control,
    plan: &Plan,
    newer: &[(String, Bytes)],
    here: Destination<'_>,
    output: &Output,
) -> Result<usize, Failure> {
    let backed_up = backed_up(plan, newer).map_err(|error| unreadable(&error))?;
    let is_copy = plan.options.new_name.is_some();
    if backed_up.revoked.is_empty() && backed_up.audit_rules.is_empty() && !is_copy {
        return Ok(0);
    }
    // A caller who may not read the policy asks for them all. The cluster passes those in force.
    let current = control.policy().await?;
    let is_known = current.is_some();
    if !is_known && plan.options.with_grants && copied_keyspace(plan, here).is_some() {
        let what = "a copy gets the present grants of its source, and you may not read them";
        let next = "leave out --with-grants, or let a principal with monitor on * run it";
        return Err(Failure::new(Exit::Denied, what).next(next));
    }
    let changes = missing_safeguards(plan, &backed_up, &current.unwrap_or_default(), here);
    for change in changes.iter().filter(|_| !plan.options.dry_run) {
        let warnings = control.change_policy(change).await.map_err(|error| {
            let failure = Failure::change(printable(&describe(change)), &error);
            match error.kind() {
                ErrorKind::NotAllowed => failure.next(
                    "a restore keeps the backup's revocations and audit rules, so let a principal \
                     with admin on * run it",
                ),
                _ => failure,
            }
        })?;
        warnings.iter().for_each(|warning| warn(output, warning));
    }
    Ok(if is_known { changes.len() } else { 0 })
}

/// Adds the rest of the policy if the options ask for it. Returns the number of its grants, and of
/// the other entries that the cluster lacked.
pub(super) async fn restore(
    control: &impl Control,
    plan: &Plan,
    newer: &[(String, Bytes)],
    here: Destination<'_>,
    output: &Output,
) -> Result<(usize, usize), Failure> {
    let (manifest, grants) = (plan.manifest(), grants(control, plan, here).await?);
    let applies = plan.options.with_grants && !plan.options.dry_run;
    let warn = |warning: &str| warn(output, warning);
    let backed_up = backed_up(plan, newer).map_err(|error| unreadable(&error))?;
    let mut changes = Vec::new();
    if backed_up != v1::Policy::default() {
        let current = control.policy().await?.unwrap_or_default();
        changes = missing(plan, &backed_up, &current, here);
        if applies && is_whole(plan, here) && rank(backed_up.mode()) < rank(current.mode()) {
            warn("the backup's access mode was laxer than this cluster's: see coracle access mode");
        }
    }
    let has_only_grants = manifest.policy.is_empty() && !grants.is_empty();
    if has_only_grants && manifest.cluster_id != here.cluster_id {
        warn(
            "this base holds only the grants of the access policy: revoke keys again, and set \
             tokens, issuers, limits and audit rules",
        );
    }
    if !applies {
        return Ok((grants.len(), changes.len()));
    }
    for change in &changes {
        match control.change_policy(change).await {
            Ok(warnings) => warnings.iter().for_each(|warning| warn(warning)),
            // The administrator of a keyspace may restore it, but not set all that concerns it.
            Err(error)
                if error.kind() == ErrorKind::NotAllowed
                    && matches!(change, Change::SetLimit(_)) =>
            {
                warn(&format!("cannot {}: {error}", describe(change)));
            }
            Err(error) => {
                let failure = Failure::change(printable(&describe(change)), &error);
                return Err(failure.next("remove the cause, or leave out --with-grants"));
            }
        }
    }
    if !grants.is_empty() {
        control.grant(&grants).await?.iter().for_each(|warning| warn(warning));
    }
    Ok((grants.len(), changes.len()))
}

/// Returns whether this cluster still has the very keyspace that was backed up.
fn still_exists(plan: &Plan, source: &v1::Keyspace, here: Destination<'_>) -> bool {
    plan.manifest().cluster_id == here.cluster_id && here.ids.get(&source.name) == Some(&source.id)
}

/// Returns the keyspace that the restore copies, if its source still exists.
fn copied_keyspace<'a>(plan: &'a Plan, here: Destination<'_>) -> Option<&'a Selected> {
    let is_copied =
        |it: &&Selected| it.target.name != it.source.name && still_exists(plan, &it.source, here);
    plan.keyspaces.iter().find(is_copied)
}

/// Lists the grants to add, under the new names of their keyspaces. A restore of all keyspaces into
/// another cluster includes the cluster-wide ones.
async fn grants(
    control: &impl Control,
    plan: &Plan,
    here: Destination<'_>,
) -> Result<Vec<Grant>, Failure> {
    let is_foreign = plan.manifest().cluster_id != here.cluster_id;
    let is_copy = copied_keyspace(plan, here).is_some();
    let known = match is_copy {
        true => control.policy().await?.unwrap_or_default().grants,
        false => plan.grants.clone(),
    };
    let convert = |grant: v1::Grant| {
        let scope = grant.keyspace.as_ref()?;
        let keyspace = if scope.name == ALL_KEYSPACES {
            (is_foreign && plan.options.keyspace.is_none()).then_some(ALL_KEYSPACES)?
        } else {
            let Selected { source, target, .. } = &plan.keyspaces[plan.index_of(scope.id)?];
            (is_copy || !still_exists(plan, source, here)).then_some(target.name.as_str())?
        };
        let role = role(grant.role());
        Some(Grant::new(grant.principal, role, keyspace).with_prefix(grant.prefix))
    };
    Ok(known.into_iter().filter_map(convert).collect())
}

fn role(wire: v1::Role) -> Role {
    match wire {
        v1::Role::Read => Role::Read,
        v1::Role::Scan => Role::Scan,
        v1::Role::Write => Role::Write,
        v1::Role::Admin => Role::Admin,
        v1::Role::Monitor => Role::Monitor,
        v1::Role::Operate => Role::Operate,
        v1::Role::Unspecified => Role::Unknown,
    }
}

fn warn(output: &Output, warning: &str) {
    output.note(&format!("warning: {}", printable(warning)));
}

fn unreadable(error: &prost::DecodeError) -> Failure {
    Failure::failed(format!("cannot read the backup's access policy: {error}"))
        .next("use the release that wrote the backup, or a later one")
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

/// Returns whether a policy audits the reads and the writes of the keyspaces with these ids, where 0
/// stands for the rule on all.
fn audited(policy: &v1::Policy, ids: &[u32]) -> (bool, bool) {
    let id_of = |rule: &v1::AuditRule| rule.keyspace.as_ref().map_or(0, |scope| scope.id);
    let rules = || policy.audit_rules.iter().filter(|rule| ids.contains(&id_of(rule)));
    (rules().any(|rule| rule.reads), rules().any(|rule| rule.writes))
}

/// Lists the changes that add the revocations and the auditing that `current` lacks.
fn missing_safeguards(
    plan: &Plan,
    backed_up: &v1::Policy,
    current: &v1::Policy,
    here: Destination<'_>,
) -> Vec<Change> {
    let is_foreign = plan.manifest().cluster_id != here.cluster_id;
    let is_new = |key: &&v1::RevokedKey| {
        is_foreign && current.revoked.iter().all(|it| it.key_hash != key.key_hash)
    };
    let revoked = backed_up.revoked.iter().filter(is_new);
    let mut changes: Vec<Change> = revoked.cloned().map(Change::RevokeKey).collect();
    let mut audit = |name: &str, id: u32, (reads, writes): (bool, bool)| {
        let (covered, own) = (audited(current, &[0, id]), audited(current, &[id]));
        if (reads && !covered.0) || (writes && !covered.1) {
            let keyspace = Some(v1::KeyspaceRef { name: name.to_owned(), id: 0 });
            let (reads, writes) = (reads || own.0, writes || own.1);
            changes.push(Change::SetAudit(v1::AuditRule { keyspace, reads, writes }));
        }
    };
    if is_whole(plan, here) {
        audit(ALL_KEYSPACES, 0, audited(backed_up, &[0]));
    }
    for Selected { source, target, .. } in &plan.keyspaces {
        let Some(&id) = here.ids.get(&target.name) else { continue };
        let then = if is_foreign && !is_whole(plan, here) {
            audited(backed_up, &[0, source.id])
        } else if is_foreign || id != source.id || plan.options.with_grants {
            audited(backed_up, &[source.id])
        } else {
            // The very keyspace that was backed up has lost its rule on purpose.
            (false, false)
        };
        let now = audited(current, here.ids.get(&source.name).copied().as_slice());
        audit(&target.name, id, (then.0 || now.0, then.1 || now.1));
    }
    changes
}

/// Lists the changes that add what `current` lacks, except for grants and safeguards.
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
        revoked: _,
        audit_rules: _,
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
