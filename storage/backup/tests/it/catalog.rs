//! Tests the listing and selection of bases.

use coracle_backup::catalog::{self, Choice, Chosen};
use coracle_backup::{BucketUrl, Buckets, Error, layout, verify};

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
