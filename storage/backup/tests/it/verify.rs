//! Tests that a verification names each bad object.

use coracle_backup::catalog::BaseName;
use coracle_backup::verify::{PROBLEMS_MAX, Report, verify};
use coracle_backup::{Error, layout};
use parking_lot::Mutex;

use crate::fixture::{Backup, Contents, RECORDS, bad_object, sendable};

async fn bad_objects(backup: &Backup, base: &BaseName) -> Vec<String> {
    let report = verify(&backup.open(base).await, |_, _| {}).await;
    report.problems.iter().map(|problem| bad_object(problem).to_owned()).collect()
}

#[tokio::test]
async fn an_intact_base_gives_its_totals() {
    let backup = Backup::new();
    let base = backup.open(&backup.write("a", 1)).await;
    let calls = Mutex::new(Vec::new());
    let report = sendable(verify(&base, |done, total| calls.lock().push((done, total)))).await;
    let (files, total) = (base.manifest().files(), base.manifest().stored_bytes());
    assert_eq!(
        report,
        Report { files, records: RECORDS, bytes: 10 * RECORDS, ..Report::default() }
    );
    let calls = calls.into_inner();
    assert!(calls.is_sorted() && calls.ends_with(&[(total, total)]), "{calls:?}");
}

#[tokio::test]
async fn each_flipped_cut_swapped_or_missing_object_is_named() {
    let backup = Backup::new();
    let base = backup.write("a", 1);
    let mut objects = backup.store.objects();
    objects.retain(|url, _| !url.ends_with(layout::MANIFEST));
    for ((url, bytes), other) in objects.iter().zip(objects.values().cycle().skip(1)) {
        let mut flipped = bytes.to_vec();
        flipped[bytes.len() / 2] ^= 1;
        for wrong in [flipped.into(), bytes.slice(..bytes.len() - 1), other.clone()] {
            backup.store.insert(url, wrong);
            assert_eq!(bad_objects(&backup, &base).await, [url.as_str()]);
        }
        backup.store.remove(url);
        assert_eq!(bad_objects(&backup, &base).await, [url.as_str()]);
        backup.store.insert(url, bytes.clone());
    }
}

#[tokio::test]
async fn keys_in_the_wrong_arc_or_order_are_found_in_one_run() {
    let backup = Backup::new();
    let base = backup.write_changed("a", 1, |arcs| {
        arcs[1] = vec![arcs[0][0].clone()];
        arcs[0].swap(0, 1);
    });
    let expected =
        [layout::file_list(&base.folder, 0, 0), layout::data_file(&base.folder, 1, 0, 0)];
    assert_eq!(bad_objects(&backup, &base).await, expected.map(|name| backup.url(&name)));
}

#[tokio::test]
async fn records_above_the_version_of_their_base_are_damage() {
    let backup = Backup::new();
    let base = backup.open(&backup.write("a", 0)).await;
    let problems = verify(&base, |_, _| {}).await.problems;
    assert_eq!(problems.len() as u64, base.manifest().files());
    assert!(problems[0].to_string().contains("version 1"), "{}", problems[0]);
}

#[tokio::test]
async fn many_problems_and_an_outage_give_a_bounded_report() {
    let backup = Backup::new();
    let many = |arcs: &mut Contents| {
        arcs[0] = (0..PROBLEMS_MAX + 5).map(|n| vec![format!("{n:05}")]).collect();
    };
    let base = backup.open(&backup.write_changed("a", 1, many)).await;
    for n in 0..PROBLEMS_MAX as u32 + 5 {
        backup.store.remove(&backup.url(&layout::data_file(base.folder(), 0, 0, n))).unwrap();
    }
    let report = verify(&base, |_, _| {}).await;
    assert_eq!((report.problems.len(), report.problems_omitted), (PROBLEMS_MAX, 5));
    assert_eq!(report.records, base.manifest().arcs[1].records());

    backup.store.set_unavailable_after(1);
    let problems = verify(&base, |_, _| {}).await.problems;
    assert!(problems.iter().all(|problem| matches!(problem, Error::Unavailable { .. })));
    assert!(problems.len() < 20 && problems.last().unwrap().to_string().contains("unchecked"));
}
