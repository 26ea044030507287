//! Checks delete-ranges, historical reads and history retention.

use std::time::Duration;

use coracle_proto::limits::HISTORY_MAX;
use futures_util::TryStreamExt;
use tokio::time::{Instant, sleep};

use super::handle::Handle;
use super::harness::{Testbed, keys, ok, refused, run_id, value};
use super::subject::{Detail, Failure, Operation};
use crate::admin::NewKeyspace;
use crate::answer::Version;
use crate::error::ErrorKind;
use crate::session::Consistency;

/// Time allowed for shards to adopt a setting and for the minimum history to pass.
const GC_TIMEOUT: Duration = Duration::from_secs(60);

async fn scan_keys(kv: &Handle, prefix: &str, at: Option<Version>) -> Vec<String> {
    let scan = kv.scan(..).prefix(prefix.to_owned());
    let scan = match at {
        Some(version) => scan.at(version),
        None => scan,
    };
    keys(&scan.await)
}

pub(super) async fn stepwise_delete_range(testbed: &Testbed) {
    let kv = &testbed.entities;
    // Several entities, so that the keys span shards.
    let all: Vec<String> = (0..40).map(|number| format!("d{number:02}/k")).collect();
    let fill = async || {
        for key in &all {
            ok(kv.put(key.clone(), "x").await);
        }
    };
    let outside: Vec<String> = all[..5].iter().chain(&all[35..]).cloned().collect();
    let range = || kv.delete_range("d05/k".."d35").step_keys(1);
    fill().await;
    let mut steps = range().stream();
    let (mut reported, mut rounds) = (0, 0);
    loop {
        let progress = ok(steps.try_next().await).expect("a final progress report");
        assert!(progress.deleted >= reported, "{} after {reported}", progress.deleted);
        (reported, rounds) = (progress.deleted, rounds + 1);
        if progress.done {
            break;
        }
        assert!(!progress.resume_token.is_empty(), "every report has a resume token");
    }
    assert!(ok(steps.try_next().await).is_none(), "the stream ends after done");
    assert!(rounds > 1, "30 keys in steps of one");
    assert_eq!(reported, 30, "each key once");
    assert_eq!(scan_keys(kv, "d", None).await, outside, "nothing beyond the range");
    assert_eq!(ok(range().await).deleted, 0, "deleted keys are not counted again");

    fill().await;
    let mut steps = range().stream();
    let first = ok(steps.try_next().await).expect("a progress");
    assert!(first.deleted == 0 && !first.done, "the first report deletes nothing: {first:?}");
    let first_token = first.resume_token;
    ok(kv.put("d34/k", "newer").await);
    let second = ok(steps.try_next().await).expect("a progress");
    assert!((1..29).contains(&second.deleted) && !second.done, "{second:?}");
    drop(steps);
    let token = second.resume_token;
    let rest = ok(range().resume(token.clone()).await);
    assert!(second.deleted + rest.deleted <= 29, "{} and {}", second.deleted, rest.deleted);
    let survivors: Vec<String> = all[..5].iter().chain(&all[34..]).cloned().collect();
    assert_eq!(scan_keys(kv, "d", None).await, survivors, "newer and outside keys survive");
    ok(kv.put("d20/k", "newer").await);
    assert_eq!(ok(range().resume(first_token).await).deleted, 0, "an old token spares new keys");
    ok(kv.delete("d20/k").await);
    ok(kv.delete("d34/k").await);
    let other = kv.delete_range("d05/k".."d36").resume(token).await;
    refused(other, ErrorKind::InvalidArgument);

    assert_eq!(ok(kv.delete_range("d05".."d01").await).deleted, 0, "an empty range");
    assert_eq!(scan_keys(kv, "d", None).await, outside);
    assert_eq!(ok(kv.delete_range(..).prefix("d0").await).deleted, 5);
    assert_eq!(scan_keys(kv, "d", None).await, outside[5..]);
    ok(kv.delete_range(..).prefix("d").await);
}

pub(super) async fn atomic_delete_range(testbed: &Testbed) {
    let kv = &testbed.entities;
    let puts = (0..6).map(|number| Operation::put(format!("x/{number}"), "x"));
    let before = ok(kv.batch(puts).await).applied.expect("no condition");
    ok(kv.put("y/1", "x").await);
    let crossing = kv.delete_range("x/".."y/2").atomic().await;
    refused(crossing, ErrorKind::CrossEntity);
    if kv.has(Detail::AtomicWithToken) {
        let resumed = kv.delete_range(..).prefix("x/").atomic().resume("a token").await;
        refused(resumed, ErrorKind::InvalidArgument);
    }
    assert_eq!(scan_keys(kv, "x/", None).await.len(), 6, "nothing has changed");

    let done = ok(kv.delete_range("x/1".."x/4").atomic().await);
    assert_eq!(done.deleted, 3);
    assert!(done.version > before, "the delete gets a new version");
    assert_eq!(scan_keys(kv, "x/", None).await, ["x/0", "x/4", "x/5"]);
    let just_before = Version(done.version.0 - 1);
    assert_eq!(scan_keys(kv, "x/", Some(just_before)).await.len(), 6, "all at one version");
    assert_eq!(scan_keys(kv, "x/", Some(done.version)).await.len(), 3);
    let again = ok(kv.delete_range("x/1".."x/4").atomic().await);
    assert_eq!(again.deleted, 0);
    assert!(again.version > done.version, "deleting nothing is a write too");
    assert_eq!(ok(kv.delete_range("x/4".."x/1").atomic().await).deleted, 0, "an empty range");
    assert_eq!(ok(kv.delete_range(..).prefix("x/").atomic().await).deleted, 3);
    assert_eq!(value(kv, "y/1").await.as_deref(), Some(&b"x"[..]), "nothing beyond it");
}

pub(super) async fn atomic_delete_range_limit(testbed: &Testbed) {
    let kv = &testbed.entities;
    // Use a new entity: tombstones from earlier runs would count against the limit.
    let entity = format!("z{}/", run_id());
    for part in 0..11 {
        let keys = part * 1_000..10_001.min((part + 1) * 1_000);
        let puts = keys.map(|number| Operation::put(format!("{entity}{number:05}"), ""));
        ok(kv.batch(puts).await);
    }
    let all = || kv.delete_range(..).prefix(entity.clone()).atomic();
    let error = refused(all().await, ErrorKind::TooLarge);
    assert_eq!(error.limit.as_deref(), Some("DELETE_RANGE_KEYS_MAX"), "{error}");
    assert_eq!(scan_keys(kv, &entity, None).await.len(), 10_001, "all or nothing");
    ok(kv.delete(format!("{entity}00000")).await);
    assert_eq!(ok(all().await).deleted, 10_000, "exactly the limit is allowed");
    assert!(scan_keys(kv, &entity, None).await.is_empty());
}

pub(super) async fn historical_reads(testbed: &Testbed) {
    let kv = &testbed.plain;
    let key = "conformance-past";
    ok(kv.delete(key).await);
    let first = ok(kv.put(key, "a").await).version;
    let second = ok(kv.put(key, "b").await).version;
    let third = ok(kv.delete(key).await).version;
    ok(kv.put(key, "c").await);
    let expected = [
        (first, Some("a")),
        (Version(second.0 - 1), Some("a")),
        (second, Some("b")),
        (third, None),
    ];
    for kv in [kv.clone(), kv.with_consistency(Consistency::Any)] {
        for (version, value) in expected {
            let entry = ok(kv.get(key).at(version).await);
            let text = entry.as_ref().map(|entry| String::from_utf8_lossy(&entry.value));
            assert_eq!(text.as_deref(), value, "at {version}");
            assert!(entry.as_ref().is_none_or(|entry| entry.version <= version));
            let many = ok(kv.multi_get([key, key]).at(version).await);
            assert_eq!(many, [entry.clone(), entry], "at {version}");
        }
    }
    let error = refused(kv.get(key).at(Version(0)).await, ErrorKind::InvalidArgument);
    assert_eq!(error.attempts, 0, "there is no version 0");
    refused(kv.get(key).at(Version(1)).await, ErrorKind::VersionGone);
    refused(kv.multi_get([key]).at(Version(1)).await, ErrorKind::VersionGone);
    let scanned = kv.scan(..).prefix(key).at(Version(1)).await;
    refused(scanned, ErrorKind::VersionGone);
}

pub(super) async fn historical_scans(testbed: &Testbed) {
    let kv = &testbed.entities;
    ok(kv.delete_range(..).prefix("p/").atomic().await);
    let puts = |keys: [&'static str; 3], value: &'static str| {
        kv.batch(keys.map(|key| Operation::put(key, value)))
    };
    let first = ok(puts(["p/1", "p/2", "p/3"], "old").await).applied.expect("no condition");
    let second = ok(puts(["p/2", "p/3", "p/4"], "new").await).applied.expect("no condition");
    let third = ok(kv.delete("p/1").await).version;
    for (version, expected) in [
        (first, vec!["p/1=old", "p/2=old", "p/3=old"]),
        (second, vec!["p/1=old", "p/2=new", "p/3=new", "p/4=new"]),
        (third, vec!["p/2=new", "p/3=new", "p/4=new"]),
    ] {
        let pairs: Vec<_> = ok(kv.scan(..).prefix("p/").at(version).await);
        let text = |part: &[u8]| String::from_utf8_lossy(part).into_owned();
        let actual = pairs.iter().map(|pair| format!("{}={}", text(&pair.key), text(&pair.value)));
        assert_eq!(actual.collect::<Vec<_>>(), expected, "at {version}");
        let mut pages = kv.scan(..).prefix("p/").at(version).pages();
        let page = ok(pages.try_next().await).expect("a page");
        assert_eq!(page.version, version, "the page reports the requested version");
    }
    ok(kv.delete_range(..).prefix("p/").atomic().await);
}

pub(super) async fn history_is_set(testbed: &Testbed) {
    let admin = &testbed.admin;
    let name = &format!("{}-history", testbed.entities.name());
    let created = ok(admin.create_keyspace(NewKeyspace::new(name.as_str())).await);
    let listed = async || {
        let keyspaces = ok(admin.keyspaces().await);
        keyspaces.into_iter().find(|known| known.name == *name).expect("created above")
    };
    let zero = Duration::ZERO;
    let dry_run = ok(admin.set_history(name, zero, true).await);
    assert_eq!(
        (dry_run.history, listed().await.history),
        (zero, created.history),
        "only validated"
    );
    let keyspace = testbed.plain.keyspace(name);
    let old = ok(keyspace.put("k", "old").await).version;
    ok(keyspace.put("k", "new").await);
    let entry = ok(keyspace.get("k").at(old).await).expect("within its history");
    assert_eq!(&entry.value[..], b"old");

    let set = ok(admin.set_history(name, zero, false).await);
    assert_eq!((set.id, set.history, listed().await.history), (created.id, zero, zero));
    let again = ok(admin.set_history(name, zero, false).await);
    assert_eq!(again.history, zero, "the call is idempotent");
    let deadline = Instant::now() + GC_TIMEOUT;
    let gone = |read: Result<_, Failure>| match read {
        Ok(_) => false,
        Err(error) if error.is(ErrorKind::VersionGone) => true,
        Err(error) => panic!("unexpected error: {error}"),
    };
    while !gone(keyspace.get("k").at(old).await) {
        assert!(Instant::now() < deadline, "the old version was never dropped");
        sleep(Duration::from_millis(100)).await;
        // Writes advance the shard's clock.
        ok(keyspace.put("k", "new").await);
    }
    assert_eq!(
        value(&keyspace, "k").await.as_deref(),
        Some(&b"new"[..]),
        "the latest value is kept"
    );

    let restored = ok(admin.set_history(name, created.history, false).await);
    assert_eq!((restored.history, listed().await.history), (created.history, created.history));
    refused(keyspace.get("k").at(old).await, ErrorKind::VersionGone);
    refused(admin.set_history("conformance-none", zero, false).await, ErrorKind::NotFound);
    let longer = HISTORY_MAX + Duration::from_millis(1);
    refused(admin.set_history(name, longer, false).await, ErrorKind::TooLarge);
    assert_eq!(listed().await.history, created.history, "a refusal changes nothing");
}
