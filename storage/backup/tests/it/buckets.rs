//! Checks that folders and memory follow one contract, and that the injected faults work.

use std::time::Duration;

use bytes::Bytes;
use coracle_backup::{BucketUrl, Buckets, Error, Listing, MemoryBuckets, RealBuckets};
use tokio::time::Instant;

use crate::fixture::Backup;

async fn check_contract(buckets: &dyn Buckets, parent: &BucketUrl) {
    let bucket = buckets.open(&parent.join("main")).unwrap();
    assert_eq!(bucket.list("").await, Ok(Listing::default()));
    let names = ["a/z", "a/b-c/d", "a/b/c", "a/y", "ab", "ab"];
    for name in names {
        bucket.put(name, Bytes::from(name)).await.unwrap();
    }
    let listing = Listing {
        folders: vec!["b".into(), "b-c".into()],
        objects: vec![("y".into(), 3), ("z".into(), 3)],
    };
    assert_eq!(bucket.list("a").await, Ok(listing));
    assert_eq!(buckets.open(parent).unwrap().get("main/a/y", 3).await.unwrap(), "a/y");
    assert_eq!(bucket.size("ab").await, Ok(Some(2)));
    assert!(matches!(bucket.get("a/y", 2).await, Err(Error::Damaged { .. })));
    for name in ["none", "a", "ab/below"] {
        let object = bucket.url().object(name);
        assert_eq!(bucket.get(name, 9).await, Err(Error::Missing { object }));
        assert_eq!(bucket.size(name).await, Ok(None));
    }
    for name in ["", "../x", "a//b"] {
        assert!(matches!(bucket.put(name, Bytes::new()).await, Err(Error::Invalid(_))));
        assert!(matches!(bucket.get(name, 9).await, Err(Error::Invalid(_))));
        assert!(matches!(bucket.delete(name).await, Err(Error::Invalid(_))));
    }
    assert!(matches!(bucket.list("..").await, Err(Error::Invalid(_))));
    assert!(buckets.open(&parent.join("..")).is_err());
    for name in names {
        bucket.delete(name).await.unwrap();
    }
    assert_eq!(bucket.list("").await, Ok(Listing::default()));
}

#[tokio::test]
async fn a_folder_follows_the_contract() {
    let scratch = tempfile::tempdir().unwrap();
    let url = BucketUrl::parse(scratch.path().to_str().unwrap()).unwrap();
    check_contract(&RealBuckets::with_variables([]), &url).await;
}

#[tokio::test]
async fn memory_follows_the_contract() {
    check_contract(&MemoryBuckets::default(), &BucketUrl::parse("s3://b").unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn memory_injects_faults() {
    let Backup { store, bucket } = Backup::new();
    store.set_unavailable(true);
    assert!(matches!(bucket.put("a", Bytes::new()).await, Err(Error::Unavailable { .. })));
    assert!(store.objects().is_empty());
    store.set_unavailable(false);

    store.lose_put_answers(1);
    assert!(matches!(bucket.put("a", Bytes::new()).await, Err(Error::Unavailable { .. })));
    assert_eq!(store.object("s3://b/prod/main/a"), Some(Bytes::new()));

    store.deny_reads(true);
    store.deny_deletes(true);
    assert!(matches!(bucket.list("").await, Err(Error::Denied { .. })));
    assert!(matches!(bucket.delete("a").await, Err(Error::Denied { .. })));

    let start = Instant::now();
    store.set_delay(Duration::from_secs(2));
    assert_eq!(bucket.put("b", Bytes::new()).await, Ok(()));
    assert_eq!(start.elapsed().as_secs(), 2);
    store.set_delay(Duration::from_secs(3600));
    assert!(matches!(bucket.put("c", Bytes::new()).await, Err(Error::Unavailable { .. })));
    assert_eq!(store.calls(), 5);
}

#[tokio::test]
async fn a_write_once_bucket_takes_a_put_again_only_if_it_shows_the_same_bytes() {
    let Backup { store, bucket } = Backup::new();
    let put = |bytes: &'static str| bucket.put("a", bytes.into());
    store.deny_replacing(true);
    store.lose_put_answers(1);
    assert!(matches!(put("one").await, Err(Error::Unavailable { .. })));
    assert_eq!(put("one").await, Ok(()));
    assert!(matches!(put("two").await, Err(Error::Denied { .. })));
    store.deny_reads(true);
    assert!(matches!(put("one").await, Err(Error::Denied { .. })));
}
