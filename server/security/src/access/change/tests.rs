//! Tests changes of the policy: validation, idempotence, ownership and bounds.

use bytes::Bytes;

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
fn revoking_warns_of_wider_and_narrower_grants() {
    for (other, expected) in [
        (grants(Role::Admin, 0, ""), "admin '*' --to cert:a"),
        (grants(Role::Read, 1, "a/b/"), "read k1 --prefix a/b/ --to cert:a"),
    ] {
        let mut policy = v1::Policy { grants: other.grants, ..Default::default() };
        let warnings = run(&mut policy, Change::Revoke(grants(Role::Read, 1, "a/")), 0).unwrap();
        assert_eq!(warnings, [format!("another grant still applies: {expected}")]);
    }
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
