//! Tests restores into closed keyspaces.

use coracle_backup::data::Record;
use coracle_backup::erasures::Known;
use coracle_backup::manifest::Manifest;
use coracle_cli_base::failure::Exit;
use coracle_client::admin::RestoreStep;
use coracle_client::admin::access::{Grant, Role};
use coracle_client::testing::{Act, FakeCluster, Refusal};
use coracle_proto::credentials::Sha256;
use coracle_proto::{queue, v1};
use futures_util::TryStreamExt;
use prost::Message;

use super::fixture::{Fixture, ORDERS, USERS, erasure, keyspace, record, scope, users};
use crate::restore::files::downloads;
use crate::restore::position::Cursor;

#[tokio::test]
async fn restores_all_keyspaces_or_a_prefix_under_another_name() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, [users(100, "a"), vec![record(ORDERS, "42", "b")]].concat());
    let summary = fixture.restore("--all").await.unwrap();
    assert_eq!(summary.text(), "101 records restored to 2 keyspaces");
    assert_eq!(fixture.contents("users").await.len(), 100);
    assert_eq!(fixture.contents("orders").await["42"], "b");
    let last = fixture.updates.borrow().last().unwrap().clone();
    assert_eq!((last.step, last.records_done, last.bytes_done), (RestoreStep::Finish, 101, 303));
    assert_eq!(fixture.fences.borrow().len(), 1);

    fixture.restore("-k users --as then --prefix 4").await.unwrap();
    let then = fixture.contents("then").await;
    assert!(then.len() == 10 && then["42"] == "a", "{then:?}");
    let missing = fixture.restore("-k user").await.unwrap_err();
    assert!(missing.what.ends_with("has no keyspace user, only: users, orders"), "{missing:?}");
}

#[tokio::test]
async fn a_keyspace_with_keys_is_refused_before_and_after_it_closes() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(5, "a"));
    let prepared = fixture.prepare("--all").await.unwrap();
    fixture.put("users", "late", "b").await;
    assert_eq!(fixture.restore("--all").await.unwrap_err().exit, Exit::Precondition);
    assert!(fixture.fences.borrow().is_empty());

    assert_eq!(fixture.execute(prepared).await.unwrap_err().exit, Exit::Precondition);
    assert_eq!(fixture.last_step(), Some(RestoreStep::Abandon));
    assert!(fixture.updates.borrow().iter().all(|update| update.position.is_empty()));
    assert_eq!(fixture.contents("users").await.len(), 1);
}

#[tokio::test]
async fn restoring_all_names_the_keyspaces_that_the_base_leaves_out() {
    let fixture = Fixture::new().await;
    let without = vec!["cache".to_owned()];
    fixture.add_base_with(1, Vec::new(), Manifest { without, ..Manifest::default() });
    assert!(fixture.restore("--all").await.unwrap().notes()[0].ends_with(": cache"));
    assert!(fixture.restore("-k users").await.unwrap().notes().is_empty());
}

#[tokio::test]
async fn an_empty_base_does_not_hide_an_older_one() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(5, "a"));
    fixture.add_base(2, Vec::new());
    let refused = fixture.restore("--all").await.unwrap_err();
    assert!(refused.what.contains("has no records"), "{refused:?}");
    assert!(fixture.fences.borrow().is_empty());
}

#[tokio::test]
async fn a_dry_run_changes_nothing() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(20, "a"));
    let summary = fixture.restore("--all --dry-run").await.unwrap();
    assert_eq!((summary.counts.restored, summary.samples.len()), (20, 5));
    assert!(summary.text().ends_with("\n  and 15 more"), "{}", summary.text());
    assert!(fixture.contents("users").await.is_empty() && fixture.fences.borrow().is_empty());
}

#[tokio::test]
async fn a_damaged_file_is_named_and_the_same_base_is_continued_after_its_repair() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(100, "older"));
    fixture.add_base(2, users(100, "wanted"));
    let file = fixture.file(2, 9);
    let good = fixture.buckets.object(&file).unwrap();
    fixture.buckets.insert(&file, vec![0_u8; good.len()]);
    let failure = fixture.restore("-k users").await.unwrap_err();
    assert!(failure.what.contains(&file) && failure.what.ends_with("stays closed"), "{failure:?}");
    let older = format!("--base {} --at latest", fixture.hour(1) << 16);
    assert!(failure.next.unwrap().ends_with(&older));
    assert_eq!(fixture.last_step(), Some(RestoreStep::Pause));

    fixture.buckets.insert(&file, good);
    fixture.add_base(3, users(100, "newer"));
    // The first file is complete, and is not read again.
    fixture.buckets.remove(&fixture.file(2, 0));
    assert_eq!(fixture.restore("-k users").await.unwrap().counts.restored, 100);
    let values: Vec<String> = fixture.contents("users").await.into_values().collect();
    assert_eq!(values, ["wanted"; 100]);
}

#[tokio::test]
async fn a_missing_or_cut_file_is_found_before_anything_changes() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(100, "older"));
    fixture.add_base(2, users(100, "newer"));
    let (file, older) =
        (fixture.file(2, 9), format!("--base {} --at latest", fixture.hour(1) << 16));
    let good = fixture.buckets.remove(&file).unwrap();
    for _ in ["missing", "cut"] {
        let failure = fixture.restore("--all").await.unwrap_err();
        assert!(failure.exit == Exit::Unhealthy && failure.what.contains(&file), "{failure:?}");
        assert!(failure.next.unwrap().ends_with(&older) && fixture.fences.borrow().is_empty());
        fixture.buckets.insert(&file, good.slice(1..));
    }
    fixture.restore("-k orders").await.expect("it needs no such file");
    assert_eq!(fixture.restore(&format!("--all {older}")).await.unwrap().counts.restored, 100);
}

#[tokio::test]
async fn a_base_that_is_pruned_before_the_restore_begins_replaces_nothing() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(5, "a"));
    fixture.put("users", "03", "b").await;
    let prepared = fixture.prepare("--all --replace").await.unwrap();
    fixture.buckets.remove(&fixture.manifest(1));
    assert_eq!(fixture.execute(prepared).await.unwrap_err().exit, Exit::Precondition);
    assert_eq!(fixture.last_step(), Some(RestoreStep::Abandon));
    assert_eq!(fixture.contents("users").await["03"], "b");
}

#[tokio::test]
async fn replacing_makes_a_keyspace_with_keys_equal_to_the_backup() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(5, "a"));
    for key in ["03", "new"] {
        fixture.put("users", key, "b").await;
    }
    let counts = fixture.restore("--all --replace").await.unwrap().counts;
    assert_eq!((counts.restored, counts.deleted, counts.kept), (5, 1, 0));
    let values: Vec<String> = fixture.contents("users").await.into_values().collect();
    assert_eq!(values, ["a"; 5]);
}

#[tokio::test]
async fn every_place_continues_with_the_files_after_it() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(65, "a"));
    let plan = fixture.prepare("--all").await.unwrap().plan;
    let places = |from| downloads(plan.clone(), 4, from).map_ok(|it| it.next).try_collect();
    let all: Vec<Cursor> = places(Cursor::default()).await.unwrap();
    assert_eq!(all.len(), 25);
    for (index, place) in all.iter().enumerate() {
        assert_eq!(places(*place).await.unwrap(), all[index + 1..]);
    }
}

#[tokio::test]
async fn an_interrupted_restore_continues_and_overwrites_what_it_finds() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(5, "a"));
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    let failure = fixture.restore("-k users").await.unwrap_err();
    assert_eq!((failure.exit, fixture.last_step()), (Exit::Interrupted, Some(RestoreStep::Pause)));
    assert!(failure.next.unwrap().starts_with("run the same command"));
    fixture.put("users", "03", "wrong").await;
    assert_eq!(fixture.restore("-k users").await.unwrap().counts.restored, 5);
    assert_eq!(fixture.contents("users").await["03"], "a");
}

#[tokio::test]
async fn a_cancelled_restore_stops() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(100, "a"));
    // At this rate, it would take five minutes.
    let restore = fixture.restore("-k users --rate 1");
    let cancel = async {
        while fixture.last_step().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        fixture.is_cancelled.set(true);
    };
    let (result, ()) = tokio::join!(restore, cancel);
    assert_eq!(result.unwrap_err().exit, Exit::Precondition);
    assert!(fixture.contents("users").await.len() < 100);
}

#[tokio::test]
async fn a_deletion_with_an_unknown_outcome_is_fenced_off_before_the_opening() {
    let fixture = Fixture::on(FakeCluster::shape().nodes(1).shards(1).start()).await;
    fixture.add_base(1, Vec::new());
    fixture.put("users", "mine", "x").await;
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore("-k users --replace").await.unwrap_err();
    let prepared = fixture.prepare("-k users --replace").await.unwrap();
    // A continued run reads the time, takes a version by two calls, scans, and then deletes.
    let unknown = Act::Refuse(Refusal::new("INTERNAL"));
    let acts = [Act::Serve, Act::Serve, Act::Serve, Act::Serve, unknown];
    fixture.cluster.script(fixture.cluster.nodes()[0], acts);
    assert_eq!(fixture.execute(prepared).await.unwrap().counts.deleted, 1);
    assert_eq!(fixture.fences.borrow().len(), 3);
    assert_eq!(fixture.last_step(), Some(RestoreStep::Finish));
}

#[tokio::test]
async fn times_to_live_end_as_in_the_backup_or_are_renewed() {
    let fixture = Fixture::new().await;
    let (passed, later) = (fixture.hour(2), fixture.now_ms + 600_000);
    let until = |id, key, expires_at_ms| Record { expires_at_ms, ..record(id, key, "a") };
    fixture.add_base(1, vec![until(USERS, "passed", passed), until(ORDERS, "later", later)]);
    let expiry = async |keyspace: &str, key: &'static str| {
        fixture.client.keyspace(keyspace).get(key).await.unwrap().unwrap().expires_at_ms.unwrap()
    };
    assert!(fixture.restore("-k orders").await.unwrap().notes().is_empty());
    assert!((later..later + 30_000).contains(&expiry("orders", "later").await));

    let summary = fixture.restore("-k users").await.unwrap();
    assert_eq!((summary.counts.restored, summary.counts.expired), (0, 1));
    assert!(summary.notes()[0].contains("--renew-ttl"));
    fixture.restore("-k users --renew-ttl").await.unwrap();
    let renewed = fixture.now_ms + 3_600_000;
    assert!((renewed..renewed + 60_000).contains(&expiry("users", "passed").await));
}

#[tokio::test]
async fn erasures_come_from_the_newest_readable_manifest_and_are_handed_over() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    let erasures = vec![erasure("1", fixture.hour(2))];
    fixture.add_base_with(3, Vec::new(), Manifest { erasures, ..Manifest::default() });
    fixture.add_base(4, Vec::new());
    fixture.buckets.insert(&fixture.manifest(4), "damaged");
    let flags = format!("-k users --as then --base {}", fixture.hour(1) << 16);
    let prepared = fixture.prepare(&flags).await.unwrap();
    assert!(prepared.erasures.warnings()[0].contains(&fixture.manifest(4)));
    let counts = fixture.execute(prepared).await.unwrap().counts;
    assert_eq!((counts.restored, counts.erased), (20, 10));
    assert!(!fixture.contents("then").await.contains_key("15"));
    let updates = fixture.updates.take().into_iter();
    let handed: Vec<String> = updates.flat_map(|it| it.erasures).map(|it| it.keyspace).collect();
    assert_eq!(handed, ["then"]);
}

#[tokio::test]
async fn the_dead_letters_of_erased_keys_do_not_return() {
    let fixture = Fixture::new().await;
    let letter = |task: &str, key: &'static str| {
        let (keyspace, key) = ("users".to_owned(), key.into());
        let letter = v1::FailedChange { keyspace, key, ..Default::default() }.encode_to_vec();
        Record { value: queue::new_record(letter.into(), 1), ..record(9, task, "") }
    };
    let tasks = vec![letter("a-failed/1", "15"), letter("a-failed/2", "25"), letter("b/1", "15")];
    let keyspaces = vec![keyspace(9, "queues")];
    fixture.has_real_arcs.set(true);
    fixture.add_base_with(1, tasks, Manifest { keyspaces, ..Manifest::default() });
    let erasures = vec![erasure("1", fixture.hour(2))];
    fixture.add_base_with(3, Vec::new(), Manifest { erasures, ..Manifest::default() });
    let flags = format!("-k queues --as then --base {}", fixture.hour(1) << 16);
    let counts = fixture.restore(&flags).await.unwrap().counts;
    assert_eq!((counts.restored, counts.erased), (2, 1));
    assert!(fixture.contents("then").await.keys().eq(["a-failed/2", "b/1"]));
}

#[tokio::test]
async fn an_erasure_between_two_runs_removes_what_the_first_wrote() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    fixture.interrupt_at.set(Some(RestoreStep::Finish));
    fixture.restore("-k users --as then").await.unwrap_err();
    assert_eq!(fixture.contents("then").await.len(), 30);
    fixture.erasures.borrow_mut().push(Known {
        cluster_id: "target".to_owned(),
        keyspace: "users".to_owned(),
        keyspace_id: 2,
        prefix_length: 1,
        prefix_hash: Sha256::of(b"2"),
        erased_at_ms: fixture.now_ms,
    });
    let counts = fixture.restore("-k users --as then").await.unwrap().counts;
    assert_eq!((counts.restored, counts.erased), (20, 10));
    assert_eq!(fixture.contents("then").await.len(), 20);
}

#[tokio::test]
async fn grants_follow_their_keyspace_and_are_added_only_on_request() {
    let fixture = Fixture::new().await;
    let grant = |id, name| v1::Grant {
        principal: "cert:a".to_owned(),
        role: v1::Role::Admin.into(),
        keyspace: scope(id, name),
        ..v1::Grant::default()
    };
    let grants = vec![grant(0, "*"), grant(USERS, "users"), grant(3, "users"), grant(9, "cache")];
    fixture.add_base_with(1, Vec::new(), Manifest { grants, ..Manifest::default() });
    let summary = fixture.restore("--all").await.unwrap();
    assert_eq!(summary.notes(), ["the backup has 2 grants that only --with-grants restores"]);
    let admin = |keyspace| Grant::new("cert:a", Role::Admin, keyspace);
    fixture.restore("-k users --as then --with-grants").await.unwrap();
    assert_eq!(fixture.grants.take(), [admin("then")]);
    fixture.restore("--all --with-grants").await.unwrap();
    assert_eq!(fixture.grants.take(), [admin("*"), admin("users")]);
}

#[tokio::test]
async fn indexes_return_unless_the_keyspace_has_another_of_that_name() {
    let fixture = Fixture::new().await;
    let indexes = [(2, "by-age"), (3, "by-name")].map(|(id, name)| v1::Index {
        id,
        name: name.to_owned(),
        fields: vec!["$.a".to_owned()],
        ..Default::default()
    });
    let keyspaces = vec![v1::Keyspace { indexes: indexes.to_vec(), ..keyspace(9, "then") }];
    fixture.add_base_with(
        1,
        vec![record(9, "k", "{}")],
        Manifest { keyspaces, ..Manifest::default() },
    );
    let then = fixture.client.keyspace("then");
    then.create_index("by-name", ["$.b"]).await.unwrap();
    let fields = async || {
        let listed = then.indexes().await.unwrap();
        listed.into_iter().flat_map(|it| it.fields).collect::<Vec<_>>()
    };
    let planned = fixture.restore("-k then --dry-run").await.unwrap().notes();
    assert!(planned[0].ends_with("afterwards: then/by-age, then/by-name"), "{planned:?}");
    assert_eq!(fields().await, ["$.b"]);

    let notes = fixture.restore("-k then").await.unwrap().notes();
    assert!(notes[0].contains("index then/by-name, on $.a, is not restored"), "{notes:?}");
    assert!(notes[1].contains("filled again: then/by-age, then/by-name."), "{notes:?}");
    assert_eq!(fields().await, ["$.b", "$.a"]);

    then.drop_index("by-age").await.unwrap();
    let notes = fixture.restore("-k then --in-place").await.unwrap().notes();
    assert!(notes.len() == 1 && notes[0].contains("then/by-age"), "{notes:?}");
    assert_eq!(fields().await, ["$.b"]);
}
