//! Tests the listing and selection of bases.

use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::catalog::{self, Choice, Chosen};
use coracle_backup::{Bucket, BucketUrl, Buckets, Error, Listing, layout, prune, verify};
use futures_util::future::BoxFuture;

use crate::fixture::{Backup, sendable};

#[tokio::test]
async fn bases_are_listed_by_age_without_foreign_objects() {
    let backup = Backup::new();
    assert!(backup.bases().await.is_empty());
    let bases = [backup.write("b", 1), backup.write_incomplete("a", 2), backup.write("b", 3)];
    let inside = format!("{}/copy/manifest.crb", layout::bases(&bases[0].series));
    for name in ["README", "notes/base/00000000000000000001/manifest.crb", inside.as_str()] {
        backup.store.insert(&backup.url(name), "foreign");
    }
    assert_eq!(backup.bases().await, bases);
    assert_eq!(bases[2].time_ms(), 3);
}

#[tokio::test]
async fn the_parent_of_a_backup_suggests_its_name() {
    let backup = Backup::new();
    backup.write("a", 1);
    backup.store.insert("s3://b/prod/photos/a/b", "foreign");
    let parent = backup.store.open(&BucketUrl::parse("s3://b/prod").unwrap()).unwrap();
    let message = sendable(catalog::list(&*parent)).await.unwrap_err().to_string();
    assert!(message.ends_with("name to the URL: s3://b/prod/main"), "{message}");
}

#[test]
fn a_choice_skips_incomplete_bases_or_names_their_manifest() {
    let backup = Backup::new();
    let bases =
        [backup.write("a", 1000), backup.write("a", 2000), backup.write_incomplete("a", 3000)];
    let chosen = |at: usize, skipped: &[_]| {
        Ok(Chosen { base: bases[at].clone(), skipped: skipped.to_vec() })
    };
    assert_eq!(catalog::choose(&bases, Choice::Newest), chosen(1, &bases[2..]));
    assert_eq!(catalog::choose(&bases, Choice::AtOrBefore(2000)), chosen(1, &[]));
    assert_eq!(catalog::choose(&bases, Choice::AtOrBefore(1999)), chosen(0, &[]));
    assert_eq!(catalog::choose(&bases, Choice::Version(bases[0].version)), chosen(0, &[]));

    let missing = Err(Error::Missing { object: layout::manifest(&bases[2].folder) });
    assert_eq!(catalog::choose(&bases, Choice::Version(bases[2].version)), missing);
    assert_eq!(catalog::choose(&bases[2..], Choice::Newest), missing);
    let refusal = |choice| catalog::choose(&bases, choice).unwrap_err().to_string();
    assert!(refusal(Choice::Version(5)).contains("version 5"));
    assert!(refusal(Choice::AtOrBefore(999)).contains("oldest is of 1970-01-01T00:00:01.000Z"));
}

#[tokio::test]
async fn the_latest_verification_counts_per_cluster() {
    let backup = Backup::new();
    let (a, b) = (backup.write("a", 1), backup.write("b", 2));
    for (base, ms) in [(&a, 100), (&a, 99), (&b, 500)] {
        verify::record(&*backup.bucket, base, ms).await.unwrap();
    }
    assert_eq!(sendable(catalog::verified_ms(&*backup.bucket, "a")).await, Ok(Some(100)));
    assert_eq!(catalog::verified_ms(&*backup.bucket, "c").await, Ok(None));
}

/// Ways in which a server differs from S3.
#[derive(Clone, Copy, PartialEq)]
enum Quirk {
    /// Like Ceph, if the right to list is limited to a prefix.
    DeniesMissingObjects,
    /// Like Azure with hierarchical namespaces. The folder is that of version 1.
    KeepsAnEmptyFolder,
}

struct Quirky(Arc<dyn Bucket>, Quirk);

impl Bucket for Quirky {
    fn url(&self) -> &BucketUrl {
        self.0.url()
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        self.0.put(name, bytes)
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.0.get(name, bytes_max)
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        Box::pin(async move {
            let mut listing = self.0.list(folder).await?;
            if self.1 == Quirk::KeepsAnEmptyFolder && folder.ends_with("/base") {
                listing.folders.insert(0, format!("{:020}", 1));
            }
            Ok(listing)
        })
    }

    fn size<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        Box::pin(async move {
            let size = self.0.size(name).await?;
            if self.1 == Quirk::DeniesMissingObjects && size.is_none() {
                return Err(Error::Denied { object: name.to_owned(), why: "HTTP 403".to_owned() });
            }
            Ok(size)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        self.0.delete(name)
    }
}

#[tokio::test]
async fn denied_missing_objects_and_empty_folders_change_nothing() {
    for quirk in [Quirk::DeniesMissingObjects, Quirk::KeepsAnEmptyFolder] {
        let backup = Backup::new();
        let bases = vec![backup.write("a", 1), backup.write_incomplete("a", 2)];
        let bucket = Quirky(Arc::clone(&backup.bucket), quirk);
        verify::record(&bucket, &bases[0], 9).await.unwrap();
        assert_eq!(catalog::list(&bucket).await.unwrap(), bases);
        for base in &bases {
            prune::remove(&bucket, base).await.unwrap();
        }
        assert!(backup.store.objects().is_empty());
    }
}
