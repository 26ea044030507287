//! Tests what pruning removes from a bucket, and when it refuses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coracle_backup::catalog::BaseName;
use coracle_backup::prune::{self, Restores, Retention};
use coracle_backup::{BucketUrl, Buckets, Error, Keys, layout, verify};
use futures_util::future::BoxFuture;

use crate::fixture::{Backup, bad_object, sendable};

const NOW_MS: u64 = 1000;

/// Keeps only the newest two bases of cluster `a`.
async fn run(backup: &Backup, dry_run: bool) -> Result<Vec<BaseName>, Error> {
    let (bucket, keys) = (Arc::clone(&backup.bucket), Keys::default());
    let (retention, series) = (Retention::default(), layout::series(0, "a"));
    sendable(prune::prune(bucket, &keys, retention, Some(series.as_str()), None, NOW_MS, dry_run))
        .await
}

#[tokio::test]
async fn only_the_old_bases_of_the_cluster_go() {
    let backup = Backup::new();
    for (cluster_id, ms) in [("a", 3), ("a", 4), ("b", 1), ("b", 2), ("b", 3)] {
        backup.write(cluster_id, ms);
    }
    backup.write_incomplete("a", 5);
    let kept = backup.store.objects();
    let old = vec![backup.write("a", 1), backup.write_incomplete("a", 2)];
    let all = backup.store.objects();

    assert_eq!(run(&backup, true).await, Ok(old.clone()));
    assert_eq!(backup.store.objects(), all);
    assert_eq!(run(&backup, false).await, Ok(old));
    assert_eq!(backup.store.objects(), kept);
}

/// A restore that begins after some questions.
struct Restore {
    version: u64,
    begins_after: u64,
    questions: AtomicU64,
}

impl Restores for Restore {
    fn need(&self, version: u64) -> BoxFuture<'_, Result<bool, Error>> {
        let has_begun = self.questions.fetch_add(1, Ordering::Relaxed) >= self.begins_after;
        Box::pin(async move { Ok(has_begun && version == self.version) })
    }
}

#[tokio::test]
async fn a_base_stays_even_if_its_restore_begins_during_the_pruning() {
    // The older base takes two questions. The third precedes the deletion of the manifest.
    for begins_after in 0..=3 {
        let backup = Backup::new();
        let [used, _, _] = [2, 3, 4].map(|ms| backup.write("a", ms));
        let kept = backup.store.objects();
        let old = backup.write("a", 1);
        let restore = Restore { version: used.version, begins_after, questions: AtomicU64::new(0) };
        let (bucket, keys) = (Arc::clone(&backup.bucket), Keys::default());
        let retention = Retention::default();
        let removed = prune::prune(bucket, &keys, retention, None, Some(&restore), NOW_MS, false);
        assert_eq!(removed.await, Ok(vec![old]));
        assert_eq!(backup.store.objects(), kept, "after {begins_after} questions");
    }
}

#[tokio::test]
async fn nothing_goes_while_the_newest_base_lacks_an_object() {
    let backup = Backup::new();
    let [_, _, newest] = [1, 2, 3].map(|ms| backup.write("a", ms));
    // A base from a wrong clock does not stand in for it.
    backup.write("a", 1 << 40);
    let folder = &newest.folder;
    for name in [layout::data_file(folder, 1, 0, 0), layout::file_list(folder, 0, 0)] {
        let url = backup.url(&name);
        let bytes = backup.store.remove(&url).unwrap();
        assert_eq!(bad_object(&run(&backup, false).await.unwrap_err()), url);
        backup.store.insert(&url, bytes.slice(1..));
        assert_eq!(bad_object(&run(&backup, false).await.unwrap_err()), url);
        backup.store.insert(&url, bytes);
    }
    assert_eq!(run(&backup, false).await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_interruption_leaves_no_damaged_base() {
    for calls in 0.. {
        let backup = Backup::new();
        let bases = [1, 2, 3].map(|ms| backup.write("a", ms));
        backup.store.set_unavailable_after(calls);
        let result = run(&backup, false).await;
        backup.store.set_unavailable(false);
        for base in backup.bases().await.iter().filter(|base| base.complete) {
            let report = verify::verify(&backup.open(base).await, |_, _| {}).await;
            assert!(report.problems.is_empty(), "after {calls} calls: {report:?}");
        }
        run(&backup, false).await.unwrap();
        assert_eq!(backup.bases().await, &bases[1..]);
        if result.is_ok() {
            break;
        }
    }
}

#[tokio::test]
async fn outdated_probes_and_verifications_go() {
    let backup = Backup::new();
    let [old, kept, _] = [1, 2, 3].map(|ms| backup.write("a", ms));
    let verified = |base: &BaseName, ms| layout::verified(&base.series, ms, base.version);
    let markers = [
        (verified(&old, 10), false),
        (verified(&kept, 20), false),
        (verified(&kept, 30), true),
        (verified(&old, 40), true),
        (layout::probe(&old.series, 1, 1), false),
        (layout::probe(&layout::series(5000, "a"), 1, 1), true),
    ];
    for (name, _) in &markers {
        backup.store.insert(&backup.url(name), Bytes::new());
    }
    run(&backup, false).await.unwrap();
    for (name, stays) in &markers {
        assert_eq!(backup.store.object(&backup.url(name)).is_some(), *stays, "{name}");
    }
}

#[tokio::test]
async fn removing_every_base_leaves_nothing() {
    let backup = Backup::new();
    let bases = [1, 2].map(|ms| backup.write("a", ms));
    verify::record(&*backup.bucket, &bases[1], 9).await.unwrap();
    backup.store.insert(&backup.url(&layout::probe(&bases[0].series, 1, 1)), Bytes::new());
    for base in &bases {
        sendable(prune::remove(&*backup.bucket, base)).await.unwrap();
    }
    assert!(backup.store.objects().is_empty());
}

#[tokio::test]
async fn only_an_operator_removes_the_sign_of_a_mount() {
    let backup = Backup::new();
    let base = backup.write("a", 1);
    let folder = backup.store.open(&BucketUrl::parse("/mnt/backup").unwrap()).unwrap();
    folder.put(&layout::sign_of_mount(&base.series), Bytes::new()).await.unwrap();
    let has_sign = || backup.store.objects().keys().any(|name| name.ends_with("/begun"));
    prune::remove(&*folder, &base).await.unwrap();
    assert!(has_sign());
    prune::remove_with_sign(&*folder, &base).await.unwrap();
    assert!(!has_sign());
}

#[tokio::test]
async fn a_failed_attempt_may_be_locked_until_the_period_ends() {
    let backup = Backup::new();
    backup.write_incomplete("a", 1);
    backup.write("a", 2);
    backup.store.deny_deletes(true);
    let keys = Keys::default();
    let run = |keep_ms| {
        let (bucket, retention) =
            (Arc::clone(&backup.bucket), Retention { keep_ms, keep_monthly: 0 });
        prune::prune(bucket, &keys, retention, None, None, NOW_MS, false)
    };
    assert_eq!(run(NOW_MS).await, Ok(Vec::new()));
    assert!(matches!(run(NOW_MS / 2).await, Err(Error::Denied { .. })));
}
