//! Validates, describes and applies changes of the policy. All functions are pure, and every change
//! is idempotent.

mod advice;
mod revoke;
mod settings;
mod update;

use coracle_proto::credentials::Sha256;
use coracle_proto::limits::{
    GRANTS_MAX, ISSUERS_MAX, LIMITS_MAX, POLICY_BYTES_MAX, TOKENS_MAX, check_bound,
};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, AccessMode, Role};
use prost::Message;

use super::grant::{ALL_KEYSPACES, Keys, Need, id_of, role_name};
use super::principal::{self, quoted};
use crate::jwt;

pub use revoke::check_revoked;
pub use settings::settings;

/// Maximum length of the name of a token or limit, which appears in metrics and logs.
const NAME_BYTES_MAX: usize = 64;
/// Maximum length of the names that are kept with a revoked key.
const REVOKED_NAMES_BYTES_MAX: usize = 256;

/// Returns the keyspace references of a change, which the caller must resolve.
pub fn keyspaces_mut(change: &mut Change) -> Vec<&mut Option<v1::KeyspaceRef>> {
    match change {
        Change::Grant(grants) | Change::Revoke(grants) | Change::RevokeExactly(grants) => {
            grants.grants.iter_mut().map(|grant| &mut grant.keyspace).collect()
        }
        Change::SetLimit(limit) => vec![&mut limit.keyspace],
        Change::SetAudit(rule) => vec![&mut rule.keyspace],
        Change::UpdateLimit(update) if update.keyspace.is_some() => vec![&mut update.keyspace],
        Change::UpdateAudit(update) => vec![&mut update.keyspace],
        _ => Vec::new(),
    }
}

/// Returns what the caller of a change needs. `policy` supplies the keyspace of an existing limit.
pub fn needs<'a>(change: &'a Change, policy: &'a v1::Policy) -> Vec<Need<'a>> {
    let admin = |keyspace: &'a Option<v1::KeyspaceRef>, prefix| need(Role::Admin, keyspace, prefix);
    match change {
        // Such a grant also shows the shard map to callers without a credential.
        Change::Grant(grants)
            if grants.grants.iter().any(|it| it.principal == principal::ANYONE) =>
        {
            vec![Need::cluster(Role::Admin)]
        }
        Change::Grant(grants) | Change::Revoke(grants) | Change::RevokeExactly(grants)
            if !grants.grants.is_empty() =>
        {
            grants.grants.iter().map(|grant| admin(&grant.keyspace, &grant.prefix[..])).collect()
        }
        Change::SetLimit(limit) => vec![admin(&limit.keyspace, b"")],
        Change::UpdateLimit(update) if update.keyspace.is_some() => {
            vec![admin(&update.keyspace, b"")]
        }
        Change::RemoveLimit(name) | Change::UpdateLimit(v1::LimitUpdate { name, .. }) => {
            let limit = policy.limits.iter().find(|limit| limit.name == *name);
            vec![limit.map_or(Need::cluster(Role::Admin), |limit| admin(&limit.keyspace, b""))]
        }
        // This includes auditing: a keyspace's administrator must not be able to turn it off.
        _ => vec![Need::cluster(Role::Admin)],
    }
}

fn need<'a>(role: Role, keyspace: &'a Option<v1::KeyspaceRef>, prefix: &'a [u8]) -> Need<'a> {
    let Some(keyspace) = keyspace else { return Need::cluster(role) };
    Need { role, keyspace: keyspace.id, keyspace_name: &keyspace.name, keys: Keys::Prefix(prefix) }
}

/// Validates a change whose keyspaces are resolved, independently of the policy.
pub fn check(change: &Change) -> Result<(), Fault> {
    let checked = match change {
        Change::Grant(grants) | Change::Revoke(grants) | Change::RevokeExactly(grants) => {
            grants.grants.iter().try_for_each(|grant| check_bound("prefix", &grant.prefix))?;
            let miscounted =
                |count: usize| format!("a change has 1 to {GRANTS_MAX} grants, not {count}");
            match grants.grants.len() {
                0 => Err(miscounted(0)),
                1..=GRANTS_MAX => grants.grants.iter().try_for_each(check_grant),
                count => return Err(Fault::new(Reason::TooLarge, miscounted(count))),
            }
        }
        Change::Mode(mode) => match AccessMode::try_from(*mode) {
            Ok(AccessMode::Unspecified) | Err(_) => {
                Err("the mode must be open, observe or enforced".to_owned())
            }
            Ok(_) => Ok(()),
        },
        Change::AddToken(token) => check_token(token),
        Change::SetIssuer(issuer) => jwt::check_issuer(issuer),
        Change::SetLimit(limit) => check_limit(limit),
        Change::RevokeKey(key) if Sha256::from_bytes(&key.key_hash).is_none() => {
            Err("a key hash has 32 bytes".to_owned())
        }
        Change::RemoveToken(name) | Change::RemoveIssuer(name) | Change::RemoveLimit(name) => {
            check_name(name)
        }
        Change::UpdateLimit(update) => {
            let named = update.principal.as_deref().filter(|it| !it.is_empty());
            check_name(&update.name).and_then(|()| named.map_or(Ok(()), principal::check))
        }
        Change::RevokeKey(_) | Change::SetAudit(_) | Change::UpdateAudit(_) => Ok(()),
    };
    checked.map_err(|why| Fault::invalid("change", why))
}

fn check_grant(grant: &v1::Grant) -> Result<(), String> {
    principal::check(&grant.principal)?;
    let is_everywhere = id_of(grant.keyspace.as_ref()) == ALL_KEYSPACES;
    match grant.role() {
        Role::Unspecified => Err("a role is read, scan, write, admin, monitor or operate".into()),
        role @ (Role::Monitor | Role::Operate) if !is_everywhere => {
            Err(format!("{} concerns the whole cluster: grant it on '*'", role_name(role)))
        }
        _ if is_everywhere && !grant.prefix.is_empty() => {
            Err("a prefix needs one keyspace, not *".to_owned())
        }
        _ => Ok(()),
    }
}

fn check_token(token: &v1::Token) -> Result<(), String> {
    check_name(&token.name)?;
    if check_name(&token.id).is_err() || token.id.contains('_') {
        return Err("a token's id has 1 to 64 letters and digits".to_owned());
    }
    Sha256::from_bytes(&token.hash).map(drop).ok_or("a token's hash has 32 bytes".to_owned())
}

fn check_limit(limit: &v1::Limit) -> Result<(), String> {
    check_name(&limit.name)?;
    if !limit.principal.is_empty() {
        principal::check(&limit.principal)?;
    }
    if [limit.operations_per_second, limit.bytes_per_second, limit.stored_bytes] == [0; 3] {
        return Err("the limit restricts nothing: give --ops, --bytes or --stored".to_owned());
    }
    let has_one_keyspace = id_of(limit.keyspace.as_ref()) != ALL_KEYSPACES;
    if limit.stored_bytes > 0 && !(has_one_keyspace && limit.principal.is_empty()) {
        return Err("a quota belongs to a keyspace: give --keyspace, and no --to".to_owned());
    }
    Ok(())
}

fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        true => Ok(()),
        false => Err(format!("a name has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'")),
    }
}

/// What a change depends on besides the policy.
pub struct Circumstances<'a> {
    /// Cluster time.
    pub now_ms: u64,
    /// Returns whether a keyspace id exists and is not deleted.
    pub is_live: &'a (dyn Fn(u32) -> bool + Sync),
    /// The only keyspace whose limits the caller may replace, or [`ALL_KEYSPACES`].
    pub within_keyspace: u32,
}

/// Applies a checked change, and drops what belongs to deleted keyspaces. Returns warnings. After
/// an error `policy` must be discarded.
pub fn apply(
    policy: &mut v1::Policy,
    change: &Change,
    circumstances: &Circumstances<'_>,
) -> Result<Vec<String>, Fault> {
    let is_deleted = |keyspace: Option<&v1::KeyspaceRef>| !exists(keyspace, circumstances.is_live);
    if keyspaces_mut(&mut change.clone()).into_iter().any(|it| is_deleted(it.as_ref())) {
        return Err(Fault::new(Reason::UnknownKeyspace, "the keyspace was deleted"));
    }
    if let Change::UpdateLimit(v1::LimitUpdate { name, keyspace: None, .. }) = change
        && policy.limits.iter().any(|it| it.name == *name && is_deleted(it.keyspace.as_ref()))
    {
        let message = format!("limit {name} ended with its keyspace: give all its settings again");
        return Err(Fault::new(Reason::UnknownKeyspace, message));
    }
    drop_deleted(policy, circumstances.is_live);
    let mut warnings = edit(policy, change, circumstances)?;
    warnings.extend(advice::warnings(policy, change));
    let adds = matches!(change, Change::Grant(_) | Change::SetLimit(_) | Change::UpdateLimit(_));
    // The last quarter of each bound is for the administrators of the whole cluster.
    let is_delegated = adds && circumstances.within_keyspace != ALL_KEYSPACES;
    check_bounds(policy, if is_delegated { 3 } else { 4 })?;
    Ok(warnings)
}

/// Drops the grants, limits and audit rules of deleted keyspaces. They apply to nothing, but bear
/// names that new keyspaces may have.
pub fn drop_deleted(policy: &mut v1::Policy, is_live: &(dyn Fn(u32) -> bool + Sync)) {
    policy.grants.retain(|grant| exists(grant.keyspace.as_ref(), is_live));
    policy.limits.retain(|limit| exists(limit.keyspace.as_ref(), is_live));
    policy.audit_rules.retain(|rule| exists(rule.keyspace.as_ref(), is_live));
}

fn exists(keyspace: Option<&v1::KeyspaceRef>, is_live: &(dyn Fn(u32) -> bool + Sync)) -> bool {
    id_of(keyspace) == ALL_KEYSPACES || is_live(id_of(keyspace))
}

fn edit(
    policy: &mut v1::Policy,
    change: &Change,
    circumstances: &Circumstances<'_>,
) -> Result<Vec<String>, Fault> {
    match change {
        Change::Grant(grants) => return Ok(add_grants(policy, &grants.grants)),
        Change::Revoke(grants) => {
            policy.grants.retain(|grant| !revoke::is_within(grant, grants));
            return Ok(mode_warning(policy));
        }
        Change::RevokeExactly(grants) => policy.grants.retain(|it| !grants.grants.contains(it)),
        Change::Mode(mode) => policy.mode = *mode,
        Change::AddToken(token) => add_token(policy, token, circumstances.now_ms)?,
        Change::RemoveToken(name) => {
            policy.tokens.retain(|token| token.name != *name && token.id != *name);
        }
        Change::SetIssuer(issuer) => set_issuer(policy, issuer),
        Change::RemoveIssuer(name) => policy.issuers.retain(|issuer| issuer.name != *name),
        Change::SetLimit(limit) => {
            check_owner(policy, &limit.name, circumstances.within_keyspace)?;
            replace(&mut policy.limits, limit.clone(), |other| other.name == limit.name);
        }
        Change::UpdateLimit(update) => {
            return update_limit(policy, update, circumstances.within_keyspace);
        }
        Change::RemoveLimit(name) => {
            check_owner(policy, name, circumstances.within_keyspace)?;
            policy.limits.retain(|limit| limit.name != *name);
        }
        // A hash alone keeps the names that are known.
        Change::RevokeKey(key)
            if key.names.is_empty()
                && policy.revoked.iter().any(|other| other.key_hash == key.key_hash) => {}
        Change::RevokeKey(key) => {
            let names = &key.names[..key.names.floor_char_boundary(REVOKED_NAMES_BYTES_MAX)];
            let revoked = v1::RevokedKey { names: names.to_owned(), ..key.clone() };
            replace(&mut policy.revoked, revoked, |other| other.key_hash == key.key_hash);
        }
        Change::SetAudit(rule) => set_audit(policy, rule),
        Change::UpdateAudit(update) => {
            let rule = update::audit_rule(policy, update);
            set_audit(policy, &rule);
        }
    }
    Ok(Vec::new())
}

fn set_audit(policy: &mut v1::Policy, rule: &v1::AuditRule) {
    replace(&mut policy.audit_rules, rule.clone(), |other| other.keyspace == rule.keyspace);
    policy.audit_rules.retain(|rule| rule.reads || rule.writes);
}

/// Changes or adds a limit. Warns if a new one binds everything, since its name may be mistyped.
fn update_limit(
    policy: &mut v1::Policy,
    update: &v1::LimitUpdate,
    within: u32,
) -> Result<Vec<String>, Fault> {
    let name = &update.name;
    check_owner(policy, name, within)?;
    let old = policy.limits.iter().find(|limit| limit.name == *name);
    let has_no_scope = old.is_none() && update.principal.is_none() && update.keyspace.is_none();
    let limit = update::limit(old, update);
    check_limit(&limit).map_err(|why| Fault::invalid("change", why))?;
    replace(&mut policy.limits, limit, |other| other.name == *name);
    // The limit by which the caller was authorized may have been removed since.
    check_owner(policy, name, within)?;
    let warning = format!("limit {name} is new, and binds all callers in all keyspaces");
    Ok(if has_no_scope { vec![warning] } else { Vec::new() })
}

/// Replaces the first item that `is_same` selects, or else appends.
fn replace<T>(items: &mut Vec<T>, item: T, is_same: impl Fn(&T) -> bool) {
    match items.iter_mut().find(|other| is_same(other)) {
        Some(other) => *other = item,
        None => items.push(item),
    }
}

fn add_grants(policy: &mut v1::Policy, grants: &[v1::Grant]) -> Vec<String> {
    for grant in grants {
        replace(&mut policy.grants, grant.clone(), |other| other == grant);
    }
    let mut warnings = mode_warning(policy);
    if grants.iter().any(|grant| grant.principal == principal::ANYONE) {
        warnings.push("anyone includes callers without a credential".to_owned());
    }
    warnings
}

fn mode_warning(policy: &v1::Policy) -> Vec<String> {
    let warning = "grants restrict nothing until: coracle access mode enforced";
    Vec::from_iter((policy.mode() != AccessMode::Enforced).then(|| warning.to_owned()))
}

fn add_token(policy: &mut v1::Policy, token: &v1::Token, now_ms: u64) -> Result<(), Fault> {
    match policy.tokens.iter().find(|other| other.id == token.id) {
        Some(other) if (&other.name, &other.hash) == (&token.name, &token.hash) => {}
        Some(_) => return Err(Fault::new(Reason::Conflict, "another token has this id")),
        // A restored token keeps its lifetime, which the next token of its name inherits.
        None if (1..now_ms).contains(&token.created_at_ms) => policy.tokens.push(token.clone()),
        None => policy.tokens.push(v1::Token { created_at_ms: now_ms, ..token.clone() }),
    }
    Ok(())
}

/// Adds or replaces an issuer. If no new keys could be fetched, those from the same URL stay.
fn set_issuer(policy: &mut v1::Policy, issuer: &v1::Issuer) {
    let mut issuer = issuer.clone();
    let name = issuer.name.clone();
    let is_same_source =
        |old: &&v1::Issuer| (&old.name, &old.url, old.fixed_keys) == (&name, &issuer.url, false);
    if let Some(old) = policy.issuers.iter().find(is_same_source).filter(|_| issuer.jwks.is_empty())
    {
        issuer.jwks = old.jwks.clone();
    }
    replace(&mut policy.issuers, issuer, |other| other.name == name);
}

/// Keeps the administrator of one keyspace from replacing a limit of another.
fn check_owner(policy: &v1::Policy, name: &str, within: u32) -> Result<(), Fault> {
    let is_foreign = |limit: &v1::Limit| {
        limit.name == name && within != ALL_KEYSPACES && id_of(limit.keyspace.as_ref()) != within
    };
    match policy.limits.iter().any(is_foreign) {
        true => {
            let message = format!("the limit {name} concerns other keyspaces: choose another name");
            Err(Fault::new(Reason::NotAllowed, message))
        }
        false => Ok(()),
    }
}

/// Checks the bounds of a policy.
pub fn check_size(policy: &v1::Policy) -> Result<(), Fault> {
    check_bounds(policy, 4)
}

/// Checks the bounds, of which grants and limits may use this many quarters.
fn check_bounds(policy: &v1::Policy, quarters: usize) -> Result<(), Fault> {
    let share = |max: usize| max / 4 * quarters;
    let grants = policy.grants.iter().map(Message::encoded_len);
    let delegated = grants.chain(policy.limits.iter().map(Message::encoded_len)).sum();
    let sizes = [
        ("grants", policy.grants.len(), share(GRANTS_MAX)),
        ("tokens", policy.tokens.len(), TOKENS_MAX),
        ("issuers", policy.issuers.len(), ISSUERS_MAX),
        ("limits", policy.limits.len(), share(LIMITS_MAX)),
        ("bytes", policy.encoded_len(), POLICY_BYTES_MAX),
        ("bytes of grants and limits", delegated, share(DELEGATED_BYTES_MAX)),
    ];
    match sizes.into_iter().find(|(_, size, max)| size > max) {
        Some((what, size, max)) => {
            let message = format!(
                "the policy would have {size} {what}, the limit is {max}: remove what is unused"
            );
            Err(Fault::new(Reason::TooLarge, message))
        }
        None => Ok(()),
    }
}

/// Maximum total size of what the administrators of keyspaces can add: grants and limits. The rest
/// stays free for revoking a stolen key, and for the new keys of issuers.
const DELEGATED_BYTES_MAX: usize = POLICY_BYTES_MAX / 2;

/// Describes a change for the audit log, without hashes of tokens.
pub fn describe(change: &Change) -> String {
    let all = |grants: &v1::Grants| {
        grants.grants.iter().map(describe_grant).collect::<Vec<_>>().join("; ")
    };
    let keyspace = |keyspace: &Option<v1::KeyspaceRef>| {
        keyspace.as_ref().map_or(String::new(), |keyspace| keyspace.name.clone())
    };
    match change {
        Change::Grant(grants) => format!("grant {}", all(grants)),
        Change::Revoke(grants) => format!("revoke {}", all(grants)),
        Change::RevokeExactly(grants) => format!("revoke exactly {}", all(grants)),
        Change::Mode(mode) => {
            format!("set {}", AccessMode::try_from(*mode).unwrap_or_default().as_str_name())
        }
        Change::AddToken(token) => format!("add token {}", settings::of_token(token)),
        // This may be a whole token, given by mistake.
        Change::RemoveToken(name) if check_name(name).is_err() => "remove token".to_owned(),
        Change::RemoveToken(name) => format!("remove token {name}"),
        Change::SetIssuer(issuer) => {
            let hash = |text: &str| match text {
                "" => String::new(),
                text => format!("sha256:{}", Sha256::of(text.as_bytes())),
            };
            let (jwks, ca_pem) = (hash(&issuer.jwks), hash(&issuer.ca_pem));
            format!(
                "set issuer {}: {:?}",
                issuer.name,
                v1::Issuer { jwks, ca_pem, ..issuer.clone() }
            )
        }
        Change::RemoveIssuer(name) => format!("remove issuer {name}"),
        Change::SetLimit(limit) => format!(
            "set limit {} for {:?} on {}: {} operations/s, {} bytes/s, {} bytes stored",
            limit.name,
            limit.principal,
            keyspace(&limit.keyspace),
            limit.operations_per_second,
            limit.bytes_per_second,
            limit.stored_bytes
        ),
        Change::UpdateLimit(update) => update::describe_limit(update),
        Change::UpdateAudit(update) => update::describe_audit(update),
        Change::RemoveLimit(name) => format!("remove limit {name}"),
        Change::RevokeKey(key) => {
            let hash = Sha256::from_bytes(&key.key_hash).map(|hash| hash.to_string());
            format!("revoke key {} of {}", hash.unwrap_or_default(), key.names)
        }
        Change::SetAudit(v1::AuditRule { keyspace: audited, reads, writes }) => {
            format!("audit {}: reads {reads}, writes {writes}", keyspace(audited))
        }
    }
}

fn describe_grant(grant: &v1::Grant) -> String {
    let keyspace = grant.keyspace.as_ref().map_or("", |keyspace| &keyspace.name);
    let prefix = match grant.prefix.is_empty() {
        true => String::new(),
        false => format!(" --prefix {}", quoted(&grant.prefix.escape_ascii().to_string())),
    };
    let (role, keyspace, to) =
        (role_name(grant.role()), quoted(keyspace), quoted(&grant.principal));
    format!("{role} {keyspace}{prefix} --to {to}")
}

#[cfg(test)]
mod tests;
