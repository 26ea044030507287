//! Tests what a cluster needs to replace a lost one, besides the records.

use std::io::IsTerminal;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::data::Record;
use coracle_backup::delta::State;
use coracle_backup::manifest::Manifest;
use coracle_backup::successor::Successor;
use coracle_cli_base::failure::Exit;
use coracle_client::EntityRule;
use coracle_client::admin::RestoreStep;
use coracle_client::admin::access::{Grant, Role};
use coracle_client::testing::FakeCluster;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::v1::{self, AccessMode};
use prost::Message;

use super::fixture::{CLUSTER, Fixture, ORDERS, USERS, keyspace, record, scope, state, users};

fn revoked(hash: &'static str) -> v1::RevokedKey {
    v1::RevokedKey { key_hash: hash.into(), ..Default::default() }
}

fn token(id: &str) -> v1::Token {
    v1::Token { id: id.to_owned(), hash: "hash".into(), ..Default::default() }
}

fn limit(name: &str, keyspace: Option<v1::KeyspaceRef>) -> v1::Limit {
    v1::Limit { name: name.to_owned(), keyspace, bytes_per_second: 9, ..Default::default() }
}

fn audit(keyspace: Option<v1::KeyspaceRef>) -> v1::AuditRule {
    v1::AuditRule { keyspace, reads: true, writes: false }
}

fn issuer() -> v1::Issuer {
    v1::Issuer { name: "k8s".to_owned(), ..Default::default() }
}

fn policy() -> v1::Policy {
    v1::Policy {
        mode: AccessMode::Enforced.into(),
        tokens: vec![token("a")],
        issuers: vec![issuer()],
        limits: vec![limit("all", scope(0, "*")), limit("own", scope(USERS, "users"))],
        revoked: vec![revoked("bob")],
        // The second rule is that of a deleted keyspace.
        audit_rules: vec![audit(scope(USERS, "users")), audit(scope(3, "orders"))],
        ..Default::default()
    }
}

fn with_policy(policy: &v1::Policy) -> Manifest {
    Manifest { policy: policy.encode_to_vec().into(), ..Manifest::default() }
}

#[tokio::test]
async fn the_whole_policy_comes_with_all_keyspaces_and_a_part_with_one() {
    let fixture = Fixture::new().await;
    fixture.add_base_with(1, Vec::new(), with_policy(&policy()));
    let summary = fixture.restore("--all").await.unwrap();
    assert!(summary.notes()[0].contains("5 access settings"));
    let safeguards =
        [Change::RevokeKey(revoked("bob")), Change::SetAudit(audit(scope(0, "users")))];
    assert_eq!(fixture.changes.take(), safeguards);

    fixture.restore("--all --with-grants").await.unwrap();
    let whole = [
        Change::RevokeKey(revoked("bob")),
        Change::SetAudit(audit(scope(0, "users"))),
        Change::SetIssuer(issuer()),
        Change::AddToken(token("a")),
        Change::SetLimit(limit("all", scope(0, "*"))),
        Change::SetLimit(limit("own", scope(0, "users"))),
        Change::Mode(AccessMode::Enforced.into()),
    ];
    assert_eq!(fixture.changes.take(), whole);

    fixture.restore("-k users --as then --with-grants").await.unwrap();
    let part = [
        Change::RevokeKey(revoked("bob")),
        Change::SetAudit(audit(scope(0, "then"))),
        Change::SetLimit(limit("own", scope(0, "then"))),
    ];
    assert_eq!(fixture.changes.take(), part);
}

#[tokio::test]
async fn what_was_audited_stays_so_unless_its_own_keyspace_has_dropped_the_rule() {
    let fixture = Fixture::new().await;
    let listed = fixture.client.admin().keyspaces().await.unwrap();
    let id = listed.iter().find(|it| it.name == "then").unwrap().id;
    let rule = |id, name, reads, writes| v1::AuditRule { keyspace: scope(id, name), reads, writes };
    let rules = |audit_rules| v1::Policy { audit_rules, ..Default::default() };
    fixture.add_base_with(1, Vec::new(), with_policy(&rules(vec![rule(0, "*", true, false)])));
    fixture.policy.replace(rules(vec![rule(id, "then", false, true)]));
    fixture.restore("-k users --as then --in-place --dry-run").await.unwrap();
    fixture.restore("-k users --as then --in-place").await.unwrap();
    assert_eq!(fixture.changes.take(), [Change::SetAudit(rule(0, "then", true, true))]);

    fixture.policy.take();
    let own = Manifest {
        cluster_id: fixture.client.admin().cached_map().cluster_id,
        keyspaces: vec![keyspace(id, "then")],
        ..with_policy(&rules(vec![rule(id, "then", true, false)]))
    };
    fixture.add_base_with(2, vec![record(USERS, "a", "1")], own);
    fixture.restore("-k then --in-place").await.unwrap();
    fixture.restore("-k then --as orders").await.unwrap();
    assert_eq!(fixture.changes.take(), [Change::SetAudit(rule(0, "orders", true, false))]);

    fixture.policy.replace(rules(vec![rule(id, "then", false, true)]));
    fixture.restore("-k then --as orders --in-place").await.unwrap();
    assert_eq!(fixture.changes.take(), [Change::SetAudit(rule(0, "orders", true, true))]);
}

#[tokio::test]
async fn a_cluster_retires_the_one_that_it_continues_unless_that_shows_a_sign_of_life() {
    // The old cluster's next delta comes before the first change, during the restore, or never.
    for (flags, delta_after, is_marked, is_refused) in [
        ("--all", None, true, false),
        ("--all", Some(2), false, true),
        ("--all", Some(25), false, true),
        ("--all --accept-lost", Some(2), false, true),
        ("--all --accept-alive", Some(2), true, false),
        ("--all --without-marker", Some(2), false, false),
        ("--all --dry-run", None, false, false),
        ("-k users --as then", Some(2), false, false),
    ] {
        let fixture = Fixture::on(FakeCluster::shape().continues(CLUSTER).start()).await;
        let state = || state(&[(ORDERS, "orders"), (USERS, "users")]);
        fixture.add_base(1, users(1, "a"));
        fixture.add_delta(2, state(), &[]).await;
        tokio::time::pause();
        let write = async {
            let Some(seconds) = delta_after else { return };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            fixture.add_delta(3, state(), &[]).await;
        };
        let (result, ()) = tokio::join!(fixture.restore(flags), write);
        tokio::time::resume();
        let refusal = result.err().map(|it| it.what.contains("still writes"));
        assert_eq!(refusal, is_refused.then_some(true), "{flags} {delta_after:?}");
        assert_eq!(fixture.last_step() == Some(RestoreStep::Pause), delta_after == Some(25));
        let marker = Successor::read(&*fixture.bucket, &fixture.series(0), &fixture.keys).await;
        let mut own = Successor::standby(&fixture.client.admin().cached_map().cluster_id);
        own.confirmed = flags.contains("--accept-alive");
        assert_eq!(marker.unwrap(), is_marked.then_some(own), "{flags} {delta_after:?}");
    }
}

#[tokio::test]
async fn a_backup_that_ends_with_a_base_gets_its_marker_only_on_request() {
    for was_continuous in [false, true] {
        let fixture = Fixture::on(FakeCluster::shape().continues(CLUSTER).start()).await;
        if was_continuous {
            fixture.add_delta(2, state(&[]), &[]).await;
        }
        fixture.add_base(3, users(1, "a"));
        let series = fixture.series(0);
        let marker = async || Successor::read(&*fixture.bucket, &series, &fixture.keys).await;
        let drill = was_continuous.then(|| Successor::standby("drill"));
        if let Some(drill) = &drill {
            drill.put(&*fixture.bucket, &series, &fixture.keys, [1; 32]).await.unwrap();
        }
        tokio::time::pause();
        // At a terminal, it would ask.
        if !std::io::stdin().is_terminal() {
            let refusal = fixture.restore("--all").await.unwrap_err();
            assert!(refusal.next.unwrap().contains("--accept-lost"));
            assert!(fixture.fences.borrow().is_empty());
        }
        fixture.restore("--all --without-marker").await.unwrap();
        assert_eq!(marker().await, Ok(drill));
        fixture.restore("--all --replace --accept-lost").await.unwrap();
        assert!(marker().await.unwrap().unwrap().confirmed);
        fixture.restore("--all --replace").await.expect("it is marked");
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_newer_base_of_another_cluster_or_without_its_manifest_needs_a_choice() {
    let fixture = Fixture::new().await;
    let cluster_id = fixture.client.admin().cached_map().cluster_id;
    fixture.add_base_with(1, users(1, "own"), Manifest { cluster_id, ..Manifest::default() });
    fixture.begun.set(2);
    fixture.add_base(2, users(1, "staging"));
    let own = format!("--base {} --at latest", fixture.hour(1) << 16);
    let refusal = fixture.restore("-k users --in-place").await.unwrap_err();
    assert!(refusal.exit == Exit::Precondition && refusal.next.unwrap().contains(&own));

    fixture.buckets.remove(&fixture.manifest(2));
    fixture.buckets.insert(&fixture.manifest(2).replace("manifest.crb", "complete"), "");
    let refusal = fixture.restore("-k users --in-place").await.unwrap_err();
    assert!(refusal.exit == Exit::Unhealthy && refusal.next.unwrap().contains(&own));
    fixture.restore(&format!("-k users --in-place {own}")).await.unwrap();
    assert_eq!(fixture.contents("users").await["00"], "own");
}

#[tokio::test]
async fn the_entries_of_a_deleted_keyspace_do_not_go_to_its_successor() {
    let fixture = Fixture::new().await;
    let deleted = || scope(3, "orders");
    let (limits, audit_rules) = (vec![limit("old", deleted())], vec![audit(deleted())]);
    let policy = v1::Policy { limits, audit_rules, ..Default::default() };
    let grants = vec![v1::Grant { keyspace: deleted(), ..Default::default() }];
    fixture.add_base_with(1, Vec::new(), Manifest { grants, ..with_policy(&policy) });
    fixture.restore("--all --with-grants").await.unwrap();
    assert!(fixture.changes.take().is_empty() && fixture.grants.take().is_empty());
}

#[tokio::test]
async fn the_clusters_own_entries_and_its_stricter_mode_stay() {
    let fixture = Fixture::new().await;
    let limits = vec![limit("all", scope(0, "*"))];
    let own = v1::Policy { limits, audit_rules: Vec::new(), ..policy() };
    let backed_up = v1::Policy { mode: AccessMode::Open.into(), ..own.clone() };
    fixture.add_base_with(1, Vec::new(), with_policy(&backed_up));
    fixture.policy.replace(own);
    fixture.restore("--all --with-grants").await.unwrap();
    assert!(fixture.changes.take().is_empty());
}

#[tokio::test]
async fn an_older_base_brings_back_no_credential_that_was_withdrawn_later() {
    let fixture = Fixture::new().await;
    let older = v1::Policy { tokens: vec![token("stolen")], ..Default::default() };
    let (tokens, keys) = (vec![token("new")], vec![revoked("bob")]);
    let newer = v1::Policy { tokens, revoked: keys, ..Default::default() };
    fixture.add_base_with(1, Vec::new(), with_policy(&older));
    fixture.add_base_with(2, Vec::new(), with_policy(&newer));
    let flags = format!("--all --with-grants --base {}", fixture.hour(1) << 16);
    fixture.restore(&flags).await.unwrap();
    let expected = [Change::RevokeKey(revoked("bob")), Change::AddToken(token("new"))];
    assert_eq!(fixture.changes.take(), expected);
}

fn reader(principal: &str, keyspace: Option<v1::KeyspaceRef>) -> v1::Grant {
    let (principal, role) = (principal.to_owned(), v1::Role::Read.into());
    v1::Grant { principal, role, keyspace, ..Default::default() }
}

#[tokio::test]
async fn an_earlier_moment_gets_the_last_grants_even_of_a_keyspace_that_was_deleted() {
    let fixture = Fixture::new().await;
    let scopes = [(0, "*"), (ORDERS, "orders"), (USERS, "users")];
    let grants = |principal: &str, count: usize| -> Vec<_> {
        scopes[..count].iter().map(|(id, name)| reader(principal, scope(*id, name))).collect()
    };
    let base = |principal| Manifest { grants: grants(principal, 3), ..Manifest::default() };
    let restored = async |expected: [(&str, &str); 3]| {
        let flags = format!("--all --with-grants --at {}", fixture.hour(1) << 16);
        fixture.restore(&flags).await.unwrap();
        assert_eq!(fixture.grants.take(), expected.map(|(to, on)| Grant::new(to, Role::Read, on)));
    };
    fixture.add_base_with(1, Vec::new(), base("cert:1"));
    fixture.add_base_with(2, Vec::new(), base("cert:2"));
    restored(["*", "orders", "users"].map(|on| ("cert:2", on))).await;

    // Each hour replaces all grants, and users is deleted after the fifth.
    for hour in 3..10 {
        let count = if hour <= 5 { 3 } else { 2 };
        let grants = grants(&format!("cert:{hour}"), count);
        let policy = v1::Policy { grants, ..Default::default() }.encode_to_vec().into();
        fixture.add_delta(hour, State { policy, ..state(&scopes[1..count]) }, &[]).await;
    }
    restored([("cert:9", "*"), ("cert:9", "orders"), ("cert:5", "users")]).await;
}

#[tokio::test]
async fn a_keyspace_that_still_exists_gets_no_grant_and_its_copy_the_present_ones() {
    let fixture = Fixture::new().await;
    let listed = fixture.client.admin().keyspaces().await.unwrap();
    let id = listed.iter().find(|it| it.name == "then").unwrap().id;
    let scopes = [scope(0, "*"), scope(id, "then"), scope(USERS, "users")];
    let own = Manifest {
        cluster_id: fixture.client.admin().cached_map().cluster_id,
        keyspaces: vec![keyspace(id, "then")],
        grants: scopes.map(|scope| reader("cert:old", scope)).into(),
        ..Manifest::default()
    };
    fixture.add_base_with(1, vec![record(USERS, "a", "1")], own);
    fixture.policy.borrow_mut().grants = vec![reader("cert:new", scope(id, "then"))];
    fixture.restore("--all --in-place --with-grants").await.unwrap();
    let of_deleted = Grant::new("cert:old", Role::Read, "users");
    assert_eq!(fixture.grants.take(), [of_deleted], "users has another id now");
    fixture.restore("-k then --as orders --with-grants").await.unwrap();
    assert_eq!(fixture.grants.take(), [Grant::new("cert:new", Role::Read, "orders")]);
}

#[tokio::test]
async fn an_omitted_keyspace_gets_its_settings_and_grants_and_keeps_its_keys() {
    let fixture = Fixture::new().await;
    let grant = v1::Grant {
        principal: "cert:a".to_owned(),
        role: v1::Role::Read.into(),
        keyspace: scope(9, "then"),
        ..Default::default()
    };
    let omitted = vec![v1::Keyspace { change_log_off: true, ..keyspace(9, "then") }];
    let (without, grants) = (vec!["then".to_owned()], vec![grant]);
    fixture.add_base_with(
        1,
        Vec::new(),
        Manifest { without, omitted, grants, ..Manifest::default() },
    );
    fixture.put("then", "live", "a").await;
    for flags in ["--all --with-grants", "--all --with-grants --replace"] {
        assert_eq!(fixture.restore(flags).await.unwrap().keyspaces, ["orders", "users", "then"]);
        assert_eq!(fixture.grants.take(), [Grant::new("cert:a", Role::Read, "then")]);
        assert_eq!(fixture.logs_off.take(), ["then"]);
        assert_eq!(fixture.contents("then").await.len(), 1);
    }
}

#[tokio::test]
async fn subscriptions_follow_their_keyspace_unless_it_was_deleted_before() {
    let fixture = Fixture::new().await;
    fixture.cluster.create_keyspace("subscriptions", EntityRule::Delimiter(b'/'));
    let settings = |keyspace_id| {
        let keyspace = "orders".to_owned();
        v1::SubscriptionRecord { keyspace, keyspace_id, keep_ms: 5, ..Default::default() }
    };
    let stored =
        |key: &str, id| Record { value: settings(id).encode_to_vec().into(), ..record(8, key, "") };
    let records = vec![stored("mailer/settings", ORDERS), stored("orphan/settings", 3)];
    let rest = Manifest { keyspaces: vec![keyspace(8, "subscriptions")], ..Manifest::default() };
    fixture.add_base_with(1, records, rest);
    fixture.restore("--all").await.unwrap();

    let listed = fixture.client.admin().keyspaces().await.unwrap();
    let orders = listed.iter().find(|it| it.name == "orders").unwrap().id;
    assert_ne!(orders, ORDERS);
    for (key, id) in [("mailer/settings", orders), ("orphan/settings", 1)] {
        let entry = fixture.client.keyspace("subscriptions").get(key).await.unwrap().unwrap();
        assert_eq!(entry.value, Bytes::from(settings(id).encode_to_vec()), "{key}");
    }
}

#[tokio::test]
async fn subscriptions_that_return_alone_follow_no_keyspace_that_was_created_again() {
    let fixture = Fixture::new().await;
    fixture.cluster.create_keyspace("subscriptions", EntityRule::Delimiter(b'/'));
    let name = "orders".to_owned();
    let settings =
        v1::SubscriptionRecord { keyspace: name, keyspace_id: ORDERS, ..Default::default() };
    let value = Bytes::from(settings.encode_to_vec());
    let records = vec![Record { value: value.clone(), ..record(8, "mailer/settings", "") }];
    let cluster_id = fixture.client.admin().cached_map().cluster_id;
    let keyspaces = vec![keyspace(8, "subscriptions")];
    fixture.add_base_with(1, records, Manifest { cluster_id, keyspaces, ..Manifest::default() });
    fixture.restore("-k subscriptions --in-place").await.unwrap();
    let entry = fixture.client.keyspace("subscriptions").get("mailer/settings").await.unwrap();
    assert_eq!(entry.unwrap().value, value);
}

#[tokio::test]
async fn the_newest_base_is_refused_if_a_lost_cluster_has_returned() {
    let fixture = Fixture::new().await;
    let successor = || Manifest {
        cluster_id: "next".to_owned(),
        continues: "source".to_owned(),
        ..Manifest::default()
    };
    let chosen = async |flags: &str| fixture.prepare(flags).await.map(|it| it.plan.version() >> 16);
    fixture.add_base(1, users(1, "stale"));
    fixture.add_base_with(2, users(1, "current"), successor());
    assert_eq!(chosen("--all").await.unwrap(), fixture.hour(2));

    fixture.add_base(3, users(1, "stale"));
    fixture.add_base(4, users(1, "stale"));
    let (refused, current) = (chosen("--all").await.unwrap_err(), fixture.hour(2) << 16);
    assert_eq!(refused.exit, Exit::Precondition);
    assert!(refused.what.ends_with(&format!("cluster next is {current}")), "{refused:?}");
    assert_eq!(chosen(&format!("--all --base {current}")).await.unwrap(), fixture.hour(2));

    fixture.add_base_with(5, users(1, "current"), successor());
    assert_eq!(chosen("--all").await.unwrap(), fixture.hour(5));

    fixture.add_base(6, users(1, "stale"));
    assert!(chosen("--all").await.unwrap_err().next.unwrap().contains("--at latest"));
    fixture.supersede(Successor::standby("next")).await;
    assert_eq!(chosen("--all").await.unwrap(), fixture.hour(5), "the marker settles it");
}
