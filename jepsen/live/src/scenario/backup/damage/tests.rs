//! Tests the plans of damage and the verdicts.

use super::*;

const BASES: [&str; 2] = ["s/base/1", "s/base/2"];

fn objects() -> Objects {
    let names = ["manifest.crb", "1-a-list.crb", "1-a-000000.crb", "2-a-000000.crb"];
    let names = BASES.iter().flat_map(|folder| names.map(|name| format!("{folder}/{name}")));
    let mut objects: Objects = names.map(|name| (name.clone(), name.repeat(9).into())).collect();
    objects.insert("s/verified/empty".to_owned(), Bytes::new());
    objects
}

#[test]
fn every_object_gets_every_damage_and_every_case_changes_something() {
    let objects = objects();
    for (quick, newest, older, empty) in [(false, 7, 7, 3), (true, 5, 1, 0)] {
        let cases = plan(&objects, BASES, quick, &mut SeededRng::new(1));
        let count = |name: &str| cases.iter().filter(|case| case.edits[0].0 == name).count();
        for name in objects.keys() {
            let expected = match (is_in(BASES[1], name), is_in(BASES[0], name)) {
                (true, _) => newest,
                (_, true) => older,
                _ => empty,
            };
            assert_eq!(count(name), expected, "{name}");
        }
        assert!(cases.iter().all(|case| case.applied_to(&objects) != objects));
    }
}

#[test]
fn forgeries_come_singly_and_together() {
    let cases = plan_forgeries("forged", &objects());
    let sizes: Vec<usize> = cases.iter().map(|case| case.edits.len()).collect();
    assert_eq!(sizes, [1, 1, 1, 1, 1, 1, 1, 1, 1, 9]);
}

#[test]
fn a_command_must_name_the_object_or_be_right() {
    let deleted = |name: &str| Case { kind: "deleted", edits: vec![(name.to_owned(), None)] };
    let judge = |name, data, output| deleted(name).judge(BASES[1], data, output).ok();
    let (file, manifest) = ("s/base/2/1-a-000000.crb", "s/base/2/manifest.crb");
    assert_eq!(judge(file, None, file), Some(Verdict::Named));
    assert_eq!(judge(file, None, manifest), None);
    assert_eq!(judge(file, Some(Data::Newest), ""), Some(Verdict::Right));
    for data in [Data::Older, Data::Wrong, Data::Verified] {
        assert_eq!(judge(file, Some(data), file), None, "{data:?}");
        assert_eq!(judge(manifest, Some(data), ""), None, "{data:?}");
    }
    assert_eq!(judge(manifest, Some(Data::Older), manifest), None);
    assert_eq!(judge(manifest, Some(Data::Wrong), manifest), None);
    assert_eq!(judge("s/base/1/manifest.crb", Some(Data::Verified), ""), Some(Verdict::Right));
}
