//! Compares authorization with a naive model, which lists every permitted triple of role, keyspace
//! and key, and the index of principals with a walk over all grants.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::access::prepared::PreparedPolicy;
use crate::access::principal::Patterns;

/// Bytes at the edges of the prefix arithmetic.
const LETTERS: [u8; 4] = [0, 1, 0xfe, 0xff];
const ROLES: [Role; 6] =
    [Role::Read, Role::Scan, Role::Write, Role::Admin, Role::Monitor, Role::Operate];

/// Patterns, and whether each names the caller `cert:a/b`.
const PATTERNS: [(&str, bool); 7] = [
    ("anyone", true),
    ("cert:a/b", true),
    ("cert:a/*", true),
    ("cert:*", true),
    ("cert:a", false),
    ("cert:a/b/*", false),
    ("token:a/b", false),
];

/// Lists all keys of up to three bytes. They also have the bytes next to [`LETTERS`], so that a
/// key lies in every gap between two generated bounds.
fn universe() -> Vec<Vec<u8>> {
    let longer = |key: &Vec<u8>| [0, 1, 2, 3, 0xfe, 0xff].map(|byte| [key, &[byte][..]].concat());
    let (mut all, mut level) = (vec![Vec::new()], vec![Vec::new()]);
    for _ in 0..3 {
        level = level.iter().flat_map(longer).collect();
        all.extend(level.clone());
    }
    all
}

fn permitted(grant: &v1::Grant) -> BTreeSet<(Role, u32, Vec<u8>)> {
    let roles: &[Role] = match grant.role() {
        Role::Admin => &ROLES,
        Role::Scan => &[Role::Scan, Role::Read],
        Role::Operate => &[Role::Operate, Role::Monitor],
        Role::Read => &[Role::Read],
        Role::Write => &[Role::Write],
        Role::Monitor => &[Role::Monitor],
        Role::Unspecified => &[],
    };
    let id = id_of(grant.keyspace.as_ref());
    let keyspaces = if id == ALL_KEYSPACES { vec![0, 1, 2] } else { vec![id] };
    let mut permitted = BTreeSet::new();
    if PATTERNS.contains(&(grant.principal.as_str(), true)) {
        for key in universe().into_iter().filter(|key| key.starts_with(&grant.prefix)) {
            for (role, keyspace) in roles.iter().flat_map(|r| keyspaces.iter().map(move |k| (r, k)))
            {
                permitted.insert((*role, *keyspace, key.clone()));
            }
        }
    }
    permitted
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(&LETTERS[..]), 0..=2)
}

fn grant() -> impl Strategy<Value = v1::Grant> {
    (prop::sample::select(&PATTERNS[..]), 0..8i32, 0..3u32, key()).prop_map(
        |((principal, _), role, id, prefix)| v1::Grant {
            principal: principal.to_owned(),
            role,
            keyspace: Some(v1::KeyspaceRef { name: String::new(), id }),
            prefix: if id == ALL_KEYSPACES { Bytes::new() } else { prefix.into() },
        },
    )
}

/// Generates principals and patterns from so few parts that they often match. Some are invalid.
fn name() -> impl Strategy<Value = String> {
    const PARTS: [&str; 8] = ["anyone", "a", "é", ":", "/", "*", ":*", "/*"];
    prop::collection::vec(prop::sample::select(&PARTS[..]), 0..4).prop_map(|parts| parts.concat())
}

fn prepare(grants: &[v1::Grant]) -> PreparedPolicy {
    PreparedPolicy::new(v1::Policy { grants: grants.to_vec(), ..Default::default() })
}

proptest! {
    #![proptest_config(Config {
        cases: 300,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    })]

    #[test]
    fn the_index_finds_what_a_walk_finds(
        named in prop::collection::vec((name(), grant()), 0..60),
        principals in prop::collection::vec(name(), 0..12),
    ) {
        let grants: Vec<_> =
            named.into_iter().map(|(principal, grant)| v1::Grant { principal, ..grant }).collect();
        let (prepared, patterns) = (prepare(&grants), Patterns::of(&principals));
        let walked: Vec<_> =
            grants.iter().filter(|it| principal::matches(&it.principal, &principals)).collect();
        let contained: Vec<_> =
            grants.iter().filter(|it| patterns.contains(&it.principal)).collect();
        prop_assert_eq!(&contained, &walked);
        prop_assert_eq!(prepared.grants_of(&patterns), walked);
    }

    #[test]
    fn grants_allow_what_the_model_lists(
        grants in prop::collection::vec(grant(), 0..6),
        requests in prop::collection::vec(
            (prop::sample::select(&ROLES[..]), 0..3u32, 0..3u8, key(), prop::option::of(key())),
            30,
        ),
    ) {
        let (prepared, principals) = (prepare(&grants), ["cert:a/b".to_owned()]);
        let selected = Grants::of(prepared.grants_of(&Patterns::of(&principals)));
        let (lists, universe): (Vec<_>, _) = (grants.iter().map(permitted).collect(), universe());
        for (role, keyspace, shape, start, end) in requests {
            let keys = match shape {
                0 => Keys::One(&start),
                1 => Keys::Prefix(&start),
                _ => Keys::Range(&start, end.as_deref()),
            };
            let is_touched = |key: &&Vec<u8>| match keys {
                Keys::One(one) => **key == one,
                Keys::Prefix(prefix) => key.starts_with(prefix),
                Keys::Range(start, end) => {
                    start <= &key[..] && end.is_none_or(|end| &key[..] < end)
                }
            };
            let touched: Vec<_> = universe.iter().filter(is_touched).collect();
            if touched.is_empty() {
                continue;
            }
            let expected = lists.iter().any(|list| {
                touched.iter().all(|key| list.contains(&(role, keyspace, key.to_vec())))
            });
            let need = Need { role, keyspace, keyspace_name: "", keys };
            prop_assert_eq!(selected.cover(&need), expected, "{:?}", need);
            let explained = explain(&grants, "cert:a/b", &need).unwrap();
            prop_assert_eq!(explained.is_some(), expected, "{:?}", need);
        }
    }
}

#[test]
fn a_refusal_names_the_narrowest_grant_but_no_key() {
    for (keys, is_shared, flags) in [
        (Keys::One(b"order/17"), false, "--prefix PREFIX --to cert:a (PREFIX begins"),
        (Keys::One(b"order/due/17"), true, "--prefix=order/ --to cert:a"),
        (Keys::Range(b"order/", Some(b"order0")), true, "--prefix=order/ --to cert:a"),
        (Keys::Range(b"order/", None), true, "--to cert:a"),
        (Keys::Prefix(b""), false, "--to cert:a"),
    ] {
        let need = Need { role: Role::Write, keyspace: 2, keyspace_name: "shop", keys };
        let refusal = need.refusal("cert:a", is_shared);
        let expected =
            format!("cert:a may not write to shop: coracle access grant write shop {flags}");
        assert!(refusal.starts_with(&expected) && !refusal.contains("17"), "{refusal}");
    }
    assert_eq!(
        Need::cluster(Role::Monitor).refusal("token:ci", false),
        "token:ci may not monitor the cluster: coracle access grant monitor '*' --to token:ci"
    );
}
