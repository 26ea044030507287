//! Tests restores into open keyspaces.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use coracle_backup::erasures::Known;
use coracle_backup::manifest::Manifest;
use coracle_cli_base::failure::Exit;
use coracle_client::admin::RestoreStep;
use coracle_client::testing::{Act, FakeCluster, Refusal};
use coracle_client::{EntityRule, Version};
use coracle_proto::credentials::Sha256;
use futures_util::future::try_join_all;

use super::fixture::{Fixture, ORDERS, keyspace, parse, record, users};
use crate::restore::decide::{Expiry, Item, Step};
use crate::restore::position::{Counts, RestorePosition};
use crate::restore::sweep::sweep;
use crate::restore::writer::{Target, Writer};

/// Restores a backup, and then deletes `10`, changes `11` and `21`, and adds `1new` and `2new`.
async fn changed(fixture: Fixture) -> Fixture {
    fixture.add_base(1, [users(40, "old"), vec![record(ORDERS, "1new", "old")]].concat());
    fixture.restore("--all").await.unwrap();
    fixture.client.keyspace("users").delete("10").await.unwrap();
    for key in ["11", "21", "1new", "2new"] {
        fixture.put("users", key, "new").await;
    }
    fixture
}

/// Lists the keys of `users` that do not have the backup's value.
async fn new_keys(fixture: &Fixture) -> Vec<String> {
    let contents = fixture.contents("users").await.into_iter();
    contents.filter(|(_, value)| value != "old").map(|(key, _)| key).collect()
}

fn writer(fixture: &Fixture) -> Writer {
    let target = Target::new("users".to_owned(), fixture.client.keyspace("users"));
    Writer::new(&parse("-k users --in-place --exact").unwrap(), vec![target], Version(u64::MAX))
}

#[tokio::test]
async fn by_default_only_absent_keys_come_back() {
    let fixture = changed(Fixture::new().await).await;
    let counts = fixture.restore("-k users --in-place").await.unwrap().counts;
    assert_eq!(counts, Counts { restored: 1, changed: 2, unchanged: 37, ..Counts::default() });
    assert_eq!(fixture.contents("users").await["10"], "old");
    assert_eq!(new_keys(&fixture).await, ["11", "1new", "21", "2new"]);
}

#[tokio::test]
async fn exact_stays_within_the_prefix_does_what_its_dry_run_says_and_is_idempotent() {
    let fixture = changed(Fixture::new().await).await;
    let before = fixture.contents("users").await;
    let dry = fixture.restore("--all --in-place --exact --prefix 1 --dry-run").await.unwrap();
    assert_eq!(fixture.contents("users").await, before);
    let keys = "\n  restore users 10\n  revert  users 11\n  delete  users 1new";
    assert!(dry.text().ends_with(keys), "{}", dry.text());

    let counts = fixture.restore("--all --in-place --exact --prefix 1").await.unwrap().counts;
    assert_eq!(counts, dry.counts);
    assert_eq!(new_keys(&fixture).await, ["21", "2new"]);
    assert_eq!(fixture.contents("orders").await.len(), 1);
    let again = fixture.restore("--all --in-place --exact --prefix 1").await.unwrap().counts;
    assert_eq!(again, Counts { unchanged: 11, ..Counts::default() });
}

#[tokio::test]
async fn a_continued_run_keeps_what_was_written_since_the_first_began() {
    let fixture = changed(Fixture::new().await).await;
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore("-k users --in-place --exact").await.unwrap_err();
    for key in ["30", "3new"] {
        fixture.put("users", key, "meanwhile").await;
    }
    let counts = fixture.restore("-k users --in-place --exact").await.unwrap().counts;
    assert_eq!((counts.reverted, counts.deleted, counts.kept), (2, 2, 2));
    assert_eq!(new_keys(&fixture).await, ["30", "3new"]);
}

#[tokio::test]
async fn a_deletion_since_the_start_is_kept_even_if_the_history_is_lost() {
    for has_history in [true, false] {
        let fixture = changed(Fixture::new().await).await;
        fixture.interrupt_at.set(Some(RestoreStep::Progress));
        fixture.restore("-k users --in-place --exact").await.unwrap_err();
        fixture.client.keyspace("users").delete("30").await.unwrap();
        if !has_history {
            fixture.cluster.advance(Duration::from_secs(90));
        }
        let next =
            fixture.restore("-k users --in-place --exact").await.err().and_then(|it| it.next);
        let must_begin_anew = next.map(|it| it.starts_with("coracle operation cancel 1,"));
        assert_eq!(must_begin_anew, (!has_history).then_some(true));
        let contents = fixture.contents("users").await;
        assert_eq!(contents.contains_key("10"), has_history);
        assert!(!contents.contains_key("30"));
    }
}

#[tokio::test]
async fn a_slow_restore_keeps_renewing_its_hold() {
    let fixture = changed(Fixture::new().await).await;
    tokio::time::pause();
    fixture.restore("-k users --in-place --rate 2").await.unwrap();
    let requests = fixture.cluster.take_requests();
    assert!(requests.iter().filter(|it| it.method == "scan" && it.key == "\0").count() >= 4);
}

#[tokio::test]
async fn an_unfinished_restore_of_an_outdated_base_continues_only_if_that_is_named() {
    let fixture = changed(Fixture::new().await).await;
    fixture.interrupt_at.set(Some(RestoreStep::Progress));
    fixture.restore("-k users --in-place --exact").await.unwrap_err();
    fixture.put("users", "30", "meanwhile").await;
    fixture.add_base(2, users(40, "newer"));
    let refused = fixture.restore("-k users --in-place --exact").await.unwrap_err();
    let base = format!("--base {}", fixture.hour(1) << 16);
    assert_eq!(refused.exit, Exit::Precondition);
    assert!(refused.next.unwrap().contains(&base));
    fixture.restore(&format!("-k users --in-place --exact {base}")).await.unwrap();
    assert_eq!(new_keys(&fixture).await, ["30"]);
}

#[tokio::test]
async fn finished_tasks_return_only_if_their_keyspace_is_named() {
    let fixture = Fixture::new().await;
    fixture.cluster.create_keyspace("queues", EntityRule::Whole);
    let rest = Manifest { keyspaces: vec![keyspace(8, "queues")], ..Manifest::default() };
    fixture.add_base_with(1, [users(5, "a"), vec![record(8, "pay/due/1", "task")]].concat(), rest);
    let summary = fixture.restore("--all --in-place").await.unwrap();
    assert_eq!(summary.counts.restored, 5);
    assert!(summary.notes()[0].starts_with("skipped queues"));
    assert_eq!(fixture.restore("-k queues --in-place").await.unwrap().counts.restored, 1);
}

#[tokio::test]
async fn an_erasure_during_an_earlier_run_is_reported() {
    let fixture = Fixture::new().await;
    fixture.add_base(1, users(30, "a"));
    fixture.interrupt_at.set(Some(RestoreStep::Finish));
    fixture.restore("-k users --in-place").await.unwrap_err();
    fixture.erasures.borrow_mut().push(Known {
        cluster_id: "target".to_owned(),
        keyspace: "users".to_owned(),
        keyspace_id: 2,
        prefix_length: 1,
        prefix_hash: Sha256::of(b"2"),
        erased_at_ms: fixture.now_ms,
    });
    let continued = fixture.restore("-k users --in-place").await.unwrap();
    assert!(continued.erased_meanwhile && continued.notes()[0].contains("coracle erase --list"));
    assert!(!fixture.restore("-k users --in-place").await.unwrap().erased_meanwhile);
}

fn old_item(key: impl ToString) -> Item {
    let key = key.to_string().into();
    Item { key, value: "old".into(), expiry: Expiry::Never, is_erased: false }
}

#[tokio::test]
async fn a_key_that_is_written_after_it_was_compared_keeps_its_value() {
    let fixture = Fixture::new().await;
    let compared = fixture.client.keyspace("users").put("a", "1").await.unwrap().version;
    fixture.put("users", "a", "2").await;
    let (writer, items) = (writer(&fixture), vec![old_item("a"); 3]);
    let steps = [Step::Put(None), Step::Put(Some(compared)), Step::Delete(compared)];
    let counts = writer.apply_all(&writer.targets[0], &items, &steps).await.unwrap();
    assert_eq!(counts, Counts { kept: 3, ..Counts::default() });
    assert_eq!(fixture.contents("users").await["a"], "2");
}

#[tokio::test]
async fn a_batch_that_fails_spares_the_other_records() {
    for (refusal, is_unknown) in
        [(None, false), (Some("CROSS_ENTITY"), false), (Some("INTERNAL"), true)]
    {
        let fixture = Fixture::on(FakeCluster::shape().shards(1).start()).await;
        fixture.put("users", "b", "new").await;
        let (writer, items) = (writer(&fixture), ["a", "b", "c"].map(old_item));
        if let Some(reason) = refusal {
            fixture.cluster.refuse(1, Refusal::new(reason));
        }
        let counts = writer.apply_all(&writer.targets[0], &items, &[Step::Put(None); 3]).await;
        assert_eq!(counts.unwrap(), Counts { restored: 2, kept: 1, ..Counts::default() });
        assert_eq!(new_keys(&fixture).await, ["b"]);
        assert_eq!(writer.may_write_late(), is_unknown, "{refusal:?}");
    }
}

#[tokio::test]
async fn batches_shrink_when_their_answers_are_slow() {
    let fixture = Fixture::on(FakeCluster::shape().shards(1).start()).await;
    fixture.put("users", "b", "new").await;
    let (writer, mut batches) = (writer(&fixture), Vec::new());
    tokio::time::pause();
    for (round, delay_ms) in [0, 800, 0].into_iter().enumerate() {
        let item = |n: usize| old_item(format!("{round}-{n}"));
        fixture.cluster.delay(Duration::from_millis(delay_ms));
        let items: [Item; 16] = std::array::from_fn(item);
        let counts = writer.apply_all(&writer.targets[0], &items, &[Step::Put(None); 16]).await;
        assert_eq!(counts.unwrap().restored, 16);
        let requests = fixture.cluster.take_requests();
        batches.push(requests.iter().filter(|it| it.method == "commit").count());
    }
    assert_eq!(batches, [1, 1, 2]);
}

#[tokio::test]
async fn an_outage_ends_the_writes_in_time_however_many_wait() {
    let fixture = Fixture::on(FakeCluster::shape().shards(64).start()).await;
    fixture.put("users", "b", "new").await;
    tokio::time::pause();
    fixture.cluster.delay(Duration::from_secs(3_600));
    let (writer, items) = (writer(&fixture), Vec::from_iter((0..512).map(old_item)));
    let steps = vec![Step::Put(None); items.len()];
    let writes = writer.apply_all(&writer.targets[0], &items, &steps);
    assert!(tokio::time::timeout(Duration::from_secs(400), writes).await.unwrap().is_err());
}

#[tokio::test]
async fn retries_obey_a_lowered_limit() {
    let fixture = Fixture::on(FakeCluster::shape().shards(64).start()).await;
    fixture.put("users", "b", "new").await;
    tokio::time::pause();
    fixture.cluster.delay(Duration::from_secs(3_600));
    let (writer, items) = (writer(&fixture), Vec::from_iter((0..32).map(|n| [old_item(n)])));
    let steps = [Step::Put(None)];
    let writes = items.iter().map(|item| writer.apply_all(&writer.targets[0], item, &steps));
    let mut writes = pin!(try_join_all(writes));
    let mut sent_in_a_minute = async || {
        assert!(tokio::time::timeout(Duration::from_secs(60), &mut writes).await.is_err());
        BTreeSet::from_iter(fixture.cluster.take_requests().into_iter().map(|it| it.key)).len()
    };
    assert!(sent_in_a_minute().await >= 32);
    assert_eq!(sent_in_a_minute().await, 4);
}

#[tokio::test]
async fn the_sweep_needs_every_file_and_outlives_its_scans_version() {
    let cluster = FakeCluster::shape().nodes(1).page_entries(7).start();
    let fixture = changed(Fixture::on(cluster).await).await;
    let plan = fixture.prepare("-k users --in-place --exact").await.unwrap().plan;
    let (writer, position) = (writer(&fixture), RefCell::new(RestorePosition::default()));
    let before = fixture.contents("users").await;
    let file = fixture.buckets.remove(&fixture.file(1, 9)).unwrap();
    assert!(sweep(&plan, &writer, &position).await.is_err());
    assert_eq!(fixture.contents("users").await, before);

    fixture.buckets.insert(&fixture.file(1, 9), file);
    let gone = Act::RefuseAfterPages(4, Refusal::new("VERSION_GONE"));
    fixture.cluster.script(fixture.cluster.nodes()[0], [gone]);
    sweep(&plan, &writer, &position).await.unwrap();
    assert_eq!(position.borrow().counts, Counts { deleted: 2, ..Counts::default() });
    assert_eq!(fixture.contents("users").await.len(), 39);
}

#[tokio::test]
async fn an_arc_gets_its_keys_back_and_deleted_keys_of_other_arcs_stay_away() {
    let fixture = Fixture::new().await;
    fixture.has_real_arcs.set(true);
    fixture.add_base(1, users(40, "old"));
    fixture.restore("--all").await.unwrap();
    for key in fixture.contents("users").await.into_keys() {
        fixture.client.keyspace("users").delete(key).await.unwrap();
    }
    fixture.restore("-k users --in-place --arc 0-8000000000000000").await.unwrap();
    let lower = fixture.contents("users").await.len();
    assert!((1..40).contains(&lower), "{lower}");
    // The files of the base's other arcs are not read.
    (0..4).for_each(|arc| drop(fixture.buckets.remove(&fixture.file(1, arc))));
    let upper = fixture.restore("-k users --in-place --arc 8000000000000000-0").await.unwrap();
    assert_eq!(upper.counts, Counts { restored: 40 - lower as u64, ..Counts::default() });
}
