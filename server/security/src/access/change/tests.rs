//! Tests changes of the policy: validation, idempotence, ownership and bounds.

use bytes::Bytes;
use coracle_proto::limits::KEY_BYTES_MAX;

use super::*;

fn keyspace(id: u32) -> Option<v1::KeyspaceRef> {
    let name = if id == ALL_KEYSPACES { "*".to_owned() } else { format!("k{id}") };
    Some(v1::KeyspaceRef { name, id })
}

fn grants(role: Role, id: u32, prefix: &str) -> v1::Grants {
    let (principal, prefix) = ("cert:a".to_owned(), Bytes::from(prefix.to_owned()));
    let grant = v1::Grant { principal, role: role.into(), keyspace: keyspace(id), prefix };
    v1::Grants { grants: vec![grant] }
}

fn limit(id: u32) -> v1::Limit {
    let name = "batch".to_owned();
    v1::Limit { name, keyspace: keyspace(id), operations_per_second: 5, ..Default::default() }
}

fn token(id: &str, hash: u8) -> v1::Token {
    let hash = vec![hash; 32].into();
    v1::Token { name: "ci".to_owned(), id: id.to_owned(), hash, ..Default::default() }
}

/// Checks and applies a change in a cluster with the keyspaces 1 and 2.
fn run(policy: &mut v1::Policy, change: Change, within: u32) -> Result<Vec<String>, Fault> {
    check(&change)?;
    let circumstances = Circumstances { now_ms: 7, is_live: &|id| id < 3, within_keyspace: within };
    apply(policy, &change, &circumstances)
}

#[test]
fn a_repeated_change_changes_nothing() {
    let key = v1::RevokedKey { key_hash: vec![1; 32].into(), names: "é".repeat(200) };
    let rule = v1::AuditRule { keyspace: keyspace(1), reads: true, writes: false };
    let changes = [
        Change::Grant(grants(Role::Read, 1, "a/")),
        Change::Mode(AccessMode::Observe.into()),
        Change::AddToken(token("1", 1)),
        Change::SetLimit(limit(1)),
        Change::RevokeKey(key),
        Change::SetAudit(rule.clone()),
        Change::SetAudit(v1::AuditRule { reads: false, ..rule }),
        Change::Revoke(grants(Role::Read, 1, "a/")),
        Change::RemoveToken("ci".to_owned()),
        Change::RemoveLimit("batch".to_owned()),
    ];
    let mut policy = v1::Policy::default();
    for change in changes {
        let before = policy.clone();
        run(&mut policy, change.clone(), 0).unwrap();
        let once = policy.clone();
        run(&mut policy, change.clone(), 0).unwrap();
        assert!(before != once && once == policy, "{}", describe(&change));
    }
    let v1::Policy { grants, tokens, limits, audit_rules, .. } = policy;
    assert!(grants.is_empty() && tokens.is_empty() && limits.is_empty() && audit_rules.is_empty());
}

#[test]
fn invalid_changes_say_what_to_do() {
    let cases = [
        (Change::Grant(grants(Role::Monitor, 1, "")), "grant it on '*'"),
        (Change::Grant(grants(Role::Read, 0, "a")), "a prefix needs one keyspace"),
        (Change::Grant(grants(Role::Unspecified, 1, "")), "a role is"),
        (Change::Grant(v1::Grants::default()), "1 to 4000 grants"),
        (Change::Grant(grants(Role::Read, 3, "")), "was deleted"),
        (Change::Mode(9), "open, observe or enforced"),
        (Change::AddToken(token("a_b", 1)), "letters and digits"),
        (Change::SetLimit(v1::Limit { operations_per_second: 0, ..limit(1) }), "--ops"),
        (Change::SetLimit(v1::Limit { stored_bytes: 1, ..limit(0) }), "--keyspace"),
        (Change::RevokeKey(v1::RevokedKey::default()), "32 bytes"),
    ];
    for (change, expected) in cases {
        let fault = run(&mut v1::Policy::default(), change, 0).unwrap_err();
        assert!(fault.message.contains(expected), "{fault}");
    }
}

#[test]
fn too_many_grants_and_too_long_a_prefix_are_too_large() {
    let one = grants(Role::Read, 1, "").grants.remove(0);
    let many = v1::Grants { grants: vec![one; GRANTS_MAX + 1] };
    for beyond in [many, grants(Role::Read, 1, &"a".repeat(KEY_BYTES_MAX + 1))] {
        assert_eq!(check(&Change::Grant(beyond)).unwrap_err().reason, Reason::TooLarge);
    }
}

#[test]
fn revoking_removes_narrower_grants_and_fails_while_another_applies() {
    let to = |principal: &str| {
        let mut other = grants(Role::Read, 1, "");
        other.grants[0].principal = principal.to_owned();
        other
    };
    let revoked = grants(Role::Read, 1, "a/");
    for (other, stays, applies) in [
        (grants(Role::Read, 1, "a/b/"), false, false),
        (grants(Role::Read, 1, "b/"), true, false),
        (grants(Role::Read, 2, ""), true, false),
        (grants(Role::Write, 1, "a/"), true, false),
        (to("cert:b"), true, false),
        (grants(Role::Read, 1, ""), true, true),
        (grants(Role::Scan, 1, "a/b/"), true, true),
        (grants(Role::Admin, 0, ""), true, true),
        (to("cert:*"), true, true),
        (to("anyone"), true, true),
    ] {
        let name = describe_grant(&other.grants[0]);
        let mut policy = v1::Policy { grants: other.grants, ..Default::default() };
        run(&mut policy, Change::RevokeExactly(grants(Role::Read, 1, "a")), 0).unwrap();
        assert_eq!(policy.grants.len(), 1, "{name}");
        run(&mut policy, Change::Revoke(revoked.clone()), 0).unwrap();
        let is_named = check_revoked(&policy, &revoked).is_err_and(|it| it.message.contains(&name));
        assert_eq!((policy.grants.len() == 1, is_named), (stays, applies), "{name}");
    }
    let owner = v1::Policy { grants: grants(Role::Admin, 1, "").grants, ..Default::default() };
    assert!(check_revoked(&owner, &grants(Role::Monitor, 0, "")).is_ok());
}

#[test]
fn a_keyspace_administrator_cannot_take_over_another_limit() {
    for owner in [0, 1] {
        let mut policy = v1::Policy { limits: vec![limit(owner)], ..Default::default() };
        for change in [Change::SetLimit(limit(2)), Change::RemoveLimit("batch".to_owned())] {
            assert_eq!(run(&mut policy, change, 2).unwrap_err().reason, Reason::NotAllowed);
        }
        run(&mut policy, Change::SetLimit(limit(2)), ALL_KEYSPACES).unwrap();
    }
}

#[test]
fn a_token_id_is_never_reassigned() {
    let mut policy = v1::Policy::default();
    run(&mut policy, Change::AddToken(token("1", 1)), 0).unwrap();
    let fault = run(&mut policy, Change::AddToken(token("1", 2)), 0).unwrap_err();
    assert_eq!((fault.reason, policy.tokens[0].created_at_ms), (Reason::Conflict, 7));
}

#[test]
fn a_restored_token_keeps_its_time_of_creation() {
    for (given, stored) in [(0, 7), (3, 3), (9, 7)] {
        let mut policy = v1::Policy::default();
        let token = v1::Token { created_at_ms: given, ..token("1", 1) };
        run(&mut policy, Change::AddToken(token), 0).unwrap();
        assert_eq!(policy.tokens[0].created_at_ms, stored);
    }
}

#[test]
fn grants_of_deleted_keyspaces_go_and_the_rest_is_bounded() {
    let mut policy = v1::Policy { grants: grants(Role::Read, 3, "").grants, ..Default::default() };
    let many = |count: usize, bytes: usize| {
        let one = |index| grants(Role::Read, 1, &format!("{index:0bytes$}")).grants;
        Change::Grant(v1::Grants { grants: (0..count).flat_map(one).collect() })
    };
    run(&mut policy, many(GRANTS_MAX, 4), 0).unwrap();
    assert_eq!(run(&mut policy, many(1, 5), 0).unwrap_err().reason, Reason::TooLarge);
    let fault = run(&mut v1::Policy::default(), many(200, 4_000), 0).unwrap_err();
    assert!(fault.message.contains("bytes of grants"), "{fault}");
}

#[test]
fn the_limits_of_a_keyspace_leave_room_in_the_policy() {
    let mut policy = v1::Policy::default();
    let refused = (0..LIMITS_MAX).find_map(|index| {
        let principal = format!("cert:{index:02000}");
        let long = v1::Limit { name: index.to_string(), principal, ..limit(1) };
        run(&mut policy, Change::SetLimit(long), 1).err()
    });
    assert!(refused.unwrap().message.contains("bytes of grants and limits"));
}

#[test]
fn delegated_administrators_leave_room_and_cannot_admit_strangers() {
    let one = |index: usize| grants(Role::Read, 1, &index.to_string());
    let full = (0..GRANTS_MAX / 4 * 3).flat_map(|index| one(index).grants).collect();
    let mut policy = v1::Policy { grants: full, ..Default::default() };
    let fault = run(&mut policy.clone(), Change::Grant(one(GRANTS_MAX)), 1).unwrap_err();
    assert_eq!(fault.reason, Reason::TooLarge);
    run(&mut policy, Change::Grant(one(GRANTS_MAX)), ALL_KEYSPACES).unwrap();
    let mut public = one(0);
    assert_eq!(needs(&Change::Grant(public.clone()), &policy)[0].keyspace, 1);
    public.grants[0].principal = "anyone".to_owned();
    assert_eq!(needs(&Change::Grant(public), &policy)[0].keyspace, ALL_KEYSPACES);
}

#[test]
fn a_whole_token_is_never_described() {
    let token = format!("coracle_1_{}", "7".repeat(64));
    assert_eq!(describe(&Change::RemoveToken(token)), "remove token");
}

fn update(keyspace: Option<v1::KeyspaceRef>) -> v1::LimitUpdate {
    let name = "batch".to_owned();
    v1::LimitUpdate { name, keyspace, operations_per_second: Some(9), ..Default::default() }
}

#[test]
fn an_update_of_a_limit_keeps_what_it_omits() {
    let old = v1::Limit { principal: "cert:a".to_owned(), bytes_per_second: 2048, ..limit(1) };
    let mut policy = v1::Policy { limits: vec![old.clone()], ..Default::default() };
    let raise = Change::UpdateLimit(update(None));
    assert_eq!(needs(&raise, &policy)[0].keyspace, 1);
    assert_eq!(settings(&policy, &raise), "5 operations/s, 2KiB/s for cert:a in keyspace k1");
    assert!(run(&mut policy, raise.clone(), 1).unwrap().is_empty());
    assert_eq!(policy.limits, [v1::Limit { operations_per_second: 9, ..old }]);

    let (principal, bytes_per_second) = (Some(String::new()), Some(0));
    let widen = v1::LimitUpdate { principal, bytes_per_second, ..update(keyspace(0)) };
    let widen = Change::UpdateLimit(widen);
    assert_eq!(needs(&widen, &policy)[0].keyspace, ALL_KEYSPACES);
    run(&mut policy, widen, 0).unwrap();
    assert_eq!(settings(&policy, &raise), "9 operations/s for all callers in all keyspaces");
    let empty = v1::LimitUpdate { operations_per_second: Some(0), ..update(None) };
    let fault = run(&mut policy, Change::UpdateLimit(empty), 0).unwrap_err();
    assert!(fault.message.contains("restricts nothing"), "{fault}");
}

#[test]
fn an_update_of_a_limit_that_is_gone_does_not_bind_everyone_silently() {
    let raise = || Change::UpdateLimit(update(None));
    let warnings = run(&mut v1::Policy::default(), raise(), 0).unwrap();
    assert!(warnings[0].contains("binds all callers"), "{warnings:?}");
    assert_eq!(run(&mut v1::Policy::default(), raise(), 1).unwrap_err().reason, Reason::NotAllowed);
    let mut policy = v1::Policy { limits: vec![limit(3)], ..Default::default() };
    let fault = run(&mut policy.clone(), raise(), 0).unwrap_err();
    assert!(fault.message.contains("ended with its keyspace"), "{fault}");
    run(&mut policy, Change::UpdateLimit(update(keyspace(2))), 2).unwrap();
    let foreign = run(&mut policy, Change::UpdateLimit(update(keyspace(1))), 1);
    assert_eq!(foreign.unwrap_err().reason, Reason::NotAllowed);
}

#[test]
fn an_update_of_an_audit_rule_keeps_what_it_omits() {
    let mut policy = v1::Policy::default();
    for (id, reads, writes, audited, warnings) in [
        (1, None, Some(true), "writes", 0),
        (1, Some(true), None, "reads and writes", 0),
        (1, None, Some(false), "reads", 0),
        (0, Some(true), None, "reads", 0),
        (1, Some(false), None, "none", 1),
    ] {
        let change = Change::UpdateAudit(v1::AuditUpdate { keyspace: keyspace(id), reads, writes });
        assert_eq!(run(&mut policy, change.clone(), 0).unwrap().len(), warnings);
        assert_eq!(settings(&policy, &change), audited);
    }
}

#[test]
fn a_key_revoked_again_by_its_hash_keeps_its_names() {
    let key = v1::RevokedKey { key_hash: vec![1; 32].into(), names: "bob".to_owned() };
    let mut policy = v1::Policy { revoked: vec![key.clone()], ..Default::default() };
    run(&mut policy, Change::RevokeKey(v1::RevokedKey { names: String::new(), ..key }), 0).unwrap();
    assert_eq!(policy.revoked[0].names, "bob");
}

#[test]
fn principals_that_no_credential_has_cause_warnings() {
    let claims = vec!["groups".to_owned()];
    let issuers = vec![v1::Issuer { name: "sso".to_owned(), claims, ..Default::default() }];
    let (mode, tokens) = (AccessMode::Enforced.into(), vec![token("1", 1)]);
    let mut policy = v1::Policy { mode, issuers, tokens, ..Default::default() };
    for (principal, why) in [
        ("cert:a", None),
        ("token:*", None),
        ("token:ci", None),
        ("jwt:sso:*", None),
        ("jwt:sso:groups=a=b", None),
        ("token:cd", Some("no token cd")),
        ("jwt:k8s:sub=a", Some("no issuer k8s")),
        ("jwt:sso:roles=a", Some("the claim roles")),
    ] {
        let mut grant = grants(Role::Read, 1, "");
        grant.grants[0].principal = principal.to_owned();
        let limit = v1::Limit { principal: principal.to_owned(), ..limit(1) };
        for change in [Change::Grant(grant), Change::SetLimit(limit)] {
            let warnings = run(&mut policy, change, 0).unwrap().concat();
            assert!(why.map_or(warnings.is_empty(), |why| warnings.contains(why)), "{warnings}");
        }
    }
    assert_eq!(run(&mut policy, Change::RemoveIssuer("sso".to_owned()), 0).unwrap().len(), 3);
}

#[test]
fn the_keys_of_an_issuer_are_described_by_their_hash() {
    let issuer = v1::Issuer { jwks: "these".to_owned(), fixed_keys: true, ..Default::default() };
    let (text, hash) = (describe(&Change::SetIssuer(issuer)), Sha256::of(b"these").to_string());
    assert!(text.contains(&hash) && text.contains("fixed_keys: true"), "{text}");
    assert!(!text.contains("these"), "{text}");
}
