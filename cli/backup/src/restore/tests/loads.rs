//! Tests restores that fill closed keyspaces by loads.

use std::collections::BTreeSet;

use coracle_backup::delta::{Change, State};
use coracle_backup::erasures::Known;
use coracle_backup::{Key, Keys};
use coracle_cli_base::failure::Exit;
use coracle_client::admin::RestoreStep;
use coracle_proto::credentials::Sha256;
use coracle_proto::v1;

use super::fake_loads::{error, names};
use super::fixture::{Fixture, ORDERS, USERS, record, state, users};
use crate::restore::position::RestorePosition;

fn both() -> State {
    state(&[(ORDERS, "orders"), (USERS, "users")])
}

fn change(version: u64, key: &str, value: Option<&str>) -> Change {
    let (key, value) = (key.to_owned().into(), value.map(|it| it.to_owned().into()));
    Change { keyspace: USERS, key, value, version, expires_at_ms: 0 }
}

/// Returns the end of a file's URL, which its entry has too.
fn name(url: &str) -> String {
    url[url.rfind('/').unwrap()..].to_owned()
}

/// Lists the keys of `users` that differ from a base of 30 records with the value `a`.
async fn differences(fixture: &Fixture) -> String {
    let (mut contents, mut found) = (fixture.contents("users").await, Vec::new());
    for key in (0..30).map(|number| format!("{number:02}")) {
        match contents.remove(&key) {
            Some(value) if value == "a" => {}
            value => found.push(format!("{key}={}", value.unwrap_or_default())),
        }
    }
    found.extend(contents.into_iter().map(|(key, value)| format!("{key}={value}")));
    found.join(" ")
}

/// Writes a base, a delta whose six files all change the key `00`, and one with inline changes.
/// Returns the URLs of the files.
async fn history(fixture: &Fixture) -> Vec<String> {
    fixture.add_base(1, users(30, "a"));
    let (two, three) = (fixture.hour(2) << 16, fixture.hour(3) << 16);
    let hot = |file: u64| change(two - 10 + file, "00", Some(&file.to_string()));
    let mut files: Vec<Vec<Change>> = (0..6).map(|file| vec![hot(file)]).collect();
    files[1].extend([change(two - 9, "01", None), change(two - 9, "new", Some("b"))]);
    files[2].push(Change { expires_at_ms: fixture.hour(2), ..change(two - 8, "02", Some("b")) });
    let urls = fixture.add_delta_with_files(2, both(), &files).await;
    let inline = [change(three - 2, "new", None), change(three - 1, "01", Some("c"))];
    fixture.add_delta(3, both(), &inline).await;
    urls
}

/// The result of [`history`].
const LATEST: &str = "00=5 01=c 02=";

async fn fail_once(fixture: &Fixture, url: &str, reason: &str) {
    let error = error(&fixture.cluster, &fixture.client, reason).await;
    fixture.script().failures.push((name(url), error));
}

/// Takes the loads of a file that nodes were asked for.
fn asked_for(fixture: &Fixture, url: &str) -> Vec<(String, v1::LoadRequest)> {
    fixture.script().asked.iter().filter(|it| names(&it.1, &name(url))).cloned().collect()
}

fn position(fixture: &Fixture) -> RestorePosition {
    let last = fixture.updates.borrow().last().unwrap().clone();
    RestorePosition::decode(&last.position).unwrap().unwrap()
}

#[tokio::test]
async fn all_nodes_load_the_base_in_the_order_of_its_keys() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, [users(100, "a"), vec![record(ORDERS, "42", "b")]].concat());
    let summary = fixture.restore("--all").await.unwrap();
    assert_eq!(summary.text(), "101 records restored to 2 keyspaces");
    assert_eq!(fixture.contents("users").await.len(), 100);
    let last = fixture.updates.borrow().last().unwrap().clone();
    assert_eq!((last.records_done, last.bytes_done, last.parts_done), (101, 303, 40));
    let version = |arc| asked_for(&fixture, &fixture.file(1, arc))[0].1.version;
    assert!((1..10).all(|arc| version(arc) == version(0) + arc));
    let nodes: BTreeSet<String> = fixture.script().asked.iter().map(|it| it.0.clone()).collect();
    assert_eq!(nodes.len(), fixture.cluster.nodes().len());

    fixture.restore("-k users --as then --prefix 4").await.unwrap();
    assert_eq!(fixture.contents("then").await.len(), 10);
}

#[tokio::test]
async fn a_hot_key_ends_with_its_last_change_although_earlier_loads_are_repeated_later() {
    let fixture = Fixture::new().await;
    let files = history(&fixture).await;
    for url in [&fixture.file(1, 0), &files[3]] {
        fail_once(&fixture, url, "INTERNAL").await;
    }
    let summary = fixture.restore("-k users").await.unwrap();
    assert_eq!(differences(&fixture).await, LATEST);
    let attempts = asked_for(&fixture, &files[3]);
    assert!(attempts.len() == 2 && attempts[0].0 != attempts[1].0, "{attempts:?}");
    assert_eq!(attempts[0].1, attempts[1].1);
    assert_eq!(
        summary.text(),
        "38 records restored to keyspace users, 2 deletions replayed, 1 expired record skipped"
    );
}

#[tokio::test]
async fn each_moment_replaces_the_keyspace() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    let two = fixture.hour(2) << 16;
    for (at, expected) in [
        (two - 9, "00=1 01= new=b"),
        (two - 10, "00=0"),
        (two, "00=5 01= 02= new=b"),
        (fixture.hour(3) << 16, LATEST),
    ] {
        fixture.put("users", "mine", "x").await;
        let summary = fixture.restore(&format!("-k users --replace --at {at}")).await.unwrap();
        assert_eq!(differences(&fixture).await, expected);
        assert!(summary.counts.deleted >= 1);
    }
}

#[tokio::test]
async fn the_command_loads_what_the_nodes_cannot() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    fixture.script().is_unable = true;
    fixture.restore("-k users").await.unwrap();
    assert_eq!(differences(&fixture).await, LATEST);
}

#[tokio::test]
async fn a_damaged_or_missing_change_file_is_named_before_anything_changes() {
    let fixture = Fixture::new().await;
    let file = history(&fixture).await.remove(4);
    let good = fixture.buckets.remove(&file).unwrap();
    for _ in ["missing", "damaged"] {
        let failure = fixture.restore("--all").await.unwrap_err();
        assert!(failure.exit == Exit::Unhealthy && failure.what.contains(&file), "{failure:?}");
        assert!(failure.next.unwrap().contains(&format!("--at {}", fixture.hour(1) << 16)));
        assert!(fixture.fences.borrow().is_empty());
        fixture.buckets.insert(&file, vec![0_u8; good.len()]);
    }
}

#[tokio::test]
async fn a_damaged_file_pauses_a_replacement_whose_next_run_keeps_what_is_complete() {
    let fixture = Fixture::new().await;
    history(&fixture).await;
    fixture.put("users", "mine", "x").await;
    let file = fixture.file(1, 5);
    let good = fixture.buckets.object(&file).unwrap();
    fixture.buckets.insert(&file, vec![0_u8; good.len()]);
    let failure = fixture.restore("-k users --replace").await.unwrap_err();
    assert!(failure.what.contains(&file) && failure.what.ends_with("stays closed"), "{failure:?}");
    assert_eq!((fixture.last_step(), position(&fixture).files), (Some(RestoreStep::Pause), 5));

    fixture.buckets.insert(&file, good);
    fixture.buckets.remove(&fixture.file(1, 0));
    let counts = fixture.restore("-k users --replace").await.unwrap().counts;
    assert_eq!((counts.restored, counts.deleted), (38, 1));
    assert_eq!(differences(&fixture).await, LATEST);
}

#[tokio::test]
async fn a_load_that_outlasts_the_history_is_repeated_with_its_delta_under_a_new_fence() {
    let fixture = Fixture::new().await;
    let files = history(&fixture).await;
    fail_once(&fixture, &files[2], "VERSION_GONE").await;
    assert_eq!(fixture.restore("-k users").await.unwrap().counts.restored, 38);
    assert_eq!(differences(&fixture).await, LATEST);
    assert_eq!(fixture.fences.borrow().len(), 2);
    assert_eq!(asked_for(&fixture, &files[0]).len(), 2);
    assert_eq!(asked_for(&fixture, &fixture.file(1, 9)).len(), 1);

    for _ in 0..10 {
        fail_once(&fixture, &files[2], "VERSION_GONE").await;
    }
    let failure = fixture.restore("-k users --replace").await.unwrap_err();
    assert!(failure.next.unwrap().contains("--rate"));
}

#[tokio::test]
async fn large_deltas_are_merged_and_follow_the_base() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    let two = fixture.hour(2) << 16;
    let overwrite = |number: u64| change(two - 200 + number, "00", Some(&number.to_string()));
    let changes: Vec<_> = (0..200).map(overwrite).chain([change(two, "01", None)]).collect();
    fixture.add_delta(2, both(), &changes).await;
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore("-k users").await.unwrap_err();
    assert!(position(&fixture).loads.unwrap().merges);
    let summary = fixture.restore("-k users").await.unwrap();
    assert_eq!((summary.counts.restored, summary.deletions_replayed), (31, 1));
    assert_eq!(differences(&fixture).await, "00=199 01=");
}

#[tokio::test]
async fn a_new_erasure_restarts_the_loads_and_its_keys_are_swept() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    fixture.interrupt_at.set(Some(RestoreStep::Finish));
    fixture.restore("-k users").await.unwrap_err();
    fixture.erasures.borrow_mut().push(Known {
        cluster_id: "target".to_owned(),
        keyspace: "users".to_owned(),
        keyspace_id: 2,
        prefix_length: 1,
        prefix_hash: Sha256::of(b"2"),
        erased_at_ms: fixture.now_ms,
    });
    let counts = fixture.restore("-k users").await.unwrap().counts;
    assert_eq!((counts.restored, counts.erased, counts.deleted), (20, 10, 0));
    assert_eq!(fixture.contents("users").await.len(), 20);
}

/// What release 0.6.0 records for a closed restore by conditional writes.
const WITHOUT_LOADS: &str = r#"{"began":0,"erasures":"HASH","next":{"group":1,"file":0},"files":8,
    "bytes":72,"counts":{"restored":24,"reverted":0,"deleted":0,"unchanged":0,"changed":0,"kept":0,
    "expired":0,"erased":0}}"#;

#[tokio::test]
async fn a_closed_restore_that_began_without_loads_starts_again_with_them() {
    for flags in ["-k users", "-k users --replace"] {
        let fixture = Fixture::new().await;
        history(&fixture).await;
        fixture.interrupt_at.set(Some(RestoreStep::Progress));
        fixture.restore(flags).await.unwrap_err();
        fixture.set_position(WITHOUT_LOADS.replace("HASH", &position(&fixture).erasures));
        for (key, value) in [("00", "5"), ("03", "unchecked"), ("erased since", "a")] {
            fixture.put("users", key, value).await;
        }
        fixture.interrupt_at.set(Some(RestoreStep::Progress));
        fixture.restore(flags).await.unwrap_err();
        assert!(position(&fixture).loads.is_some() && position(&fixture).files == 0);
        assert_eq!(fixture.contents("users").await.len(), 3, "the position precedes the loads");
        assert_eq!(fixture.restore(flags).await.unwrap().counts.restored, 38);
        assert_eq!(differences(&fixture).await, LATEST);
    }
}

#[tokio::test]
async fn a_rate_that_is_too_low_for_loads_is_refused_unless_in_place() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, &"a".repeat(20_000)));
    for flags in ["--rate 1KiB", "--rate 1KiB --dry-run"] {
        let failure = fixture.restore(&format!("-k users {flags}")).await.unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.next.unwrap().contains("--rate 2KiB"));
    }
    assert!(fixture.fences.borrow().is_empty());
    for flags in ["--rate 2KiB", "--rate 1 --in-place"] {
        fixture.prepare(&format!("-k users {flags}")).await.unwrap();
    }
}

#[tokio::test]
async fn a_rate_spreads_the_loads_over_time() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    let began = tokio::time::Instant::now();
    fixture.restore("-k users --rate 300").await.unwrap();
    assert!(began.elapsed().as_millis() >= 300, "90 bytes took {:?}", began.elapsed());
    assert_eq!(fixture.script().asked.len(), 10);
}

#[tokio::test]
async fn an_encrypted_backup_is_loaded_by_whoever_has_its_key() {
    let mut fixture = Fixture::new().await;
    fixture.keys = Keys::new(vec![Key::parse(&[7; 32]).unwrap()]);
    fixture.script().keys = fixture.keys.clone();
    let files = history(&fixture).await;
    fixture.restore("-k users").await.unwrap();
    assert_eq!(differences(&fixture).await, LATEST);
    assert_eq!(asked_for(&fixture, &files[0]).len(), 1);

    fixture.script().keys = Keys::default();
    fixture.restore("-k users --as then").await.unwrap();
    assert_eq!(fixture.contents("then").await, fixture.contents("users").await);
}

#[tokio::test]
async fn a_delta_that_is_pruned_after_its_check_leads_to_another_moment() {
    let fixture = Fixture::new().await;
    let file = history(&fixture).await.remove(4);
    let prepared = fixture.prepare("-k users").await.unwrap();
    fixture.buckets.remove(&file);
    let failure = fixture.execute(prepared).await.unwrap_err();
    assert!(failure.what.contains(&file) && failure.what.ends_with("stays closed"), "{failure:?}");
    let next = failure.next.unwrap();
    assert!(next.contains("pruned") && next.ends_with("--replace --at TIME"), "{next}");
}

#[tokio::test(start_paused = true)]
async fn a_base_above_the_quota_of_its_target_causes_a_warning() {
    let fixture = Fixture::new().await;
    fixture.add_base_with(1, users(3, "a"), Default::default());
    let plan = fixture.prepare("-k users --as copy").await.unwrap().plan;
    for (name, stored_bytes, warns) in
        [("copy", 1, true), ("copy", 1 << 20, false), ("copy", 0, false), ("users", 1, false)]
    {
        let keyspace = super::fixture::scope(0, name);
        let limit = v1::Limit { keyspace, stored_bytes, ..Default::default() };
        assert_eq!(plan.quota_warning(&limit).is_some(), warns, "{name}, {stored_bytes}");
    }
}
