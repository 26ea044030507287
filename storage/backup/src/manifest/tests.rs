//! Pins the JSON of manifests and file lists, and tests the checks of their readers.

use coracle_proto::v1::entity_rule::Kind as Rule;
use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed};
use serde_json::Value;

use super::*;
use crate::keys::Key;

const FOLDER: &str = "s/base/00000000000000000042";

const MANIFEST_JSON: &str = r#"{
  "cluster_id": "c", "version": "42", "taken_at_ms": "1", "completed_at_ms": "2",
  "program": "0.1.0", "hash_seed": "18446744073709551615", "replicas": 3, "nodes": 5,
  "keyspaces": [
    {"id": 1, "name": "a", "entity_rule": {"kind": "whole"},
     "history_ms": "6", "revision": "7", "fence": "8", "retries_from_ms": "9"},
    {"id": 2, "name": "b", "entity_rule": {"kind": "delimiter", "byte": 47},
     "history_ms": "6", "revision": "7", "fence": "8", "retries_from_ms": "9"},
    {"id": 3, "name": "c", "entity_rule": {"kind": "prefix", "length": 4},
     "history_ms": "6", "revision": "7", "fence": "8", "retries_from_ms": "9"}],
  "without": ["cache"],
  "grants": [
    {"principal": "token:t", "role": 3, "keyspace": {"id": 1, "name": "a"}, "prefix": "/w=="}],
  "erasures": [{"keyspace": {"id": 1, "name": "a"}, "prefix_length": 5, "prefix_hash": "aGFzaA==",
    "erased_at_ms": "10"}],
  "arcs": [{"shard": "7", "start": "0", "end": "0", "files": "2", "stored_bytes": "230",
    "list": {"name": "s/base/00000000000000000042/list", "size": "30",
      "sha256": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="},
    "keyspaces": [{"keyspace": 1, "records": "4", "bytes": "20"},
      {"keyspace": 2, "records": "2", "bytes": "10"}]}]
}"#;

const LIST_JSON: &str = r#"{"files": [
  {"object": {"name": "s/base/00000000000000000042/0", "size": "100",
    "sha256": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="},
   "parts": [{"keyspace": 1, "first_key": "YQ==", "last_key": "Yg==", "records": "2",
    "bytes": "10"}]},
  {"object": {"name": "s/base/00000000000000000042/1", "size": "100",
    "sha256": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="},
   "parts": [
    {"keyspace": 1, "first_key": "Yw==", "last_key": "ZA==", "records": "2", "bytes": "10"},
    {"keyspace": 2, "first_key": "YQ==", "last_key": "Yg==", "records": "2", "bytes": "10"}]}
]}"#;

/// A change, and a part of the message that it must cause.
type Case<T> = (fn(&mut T), &'static str);

fn object(name: &str, size: u64) -> ObjectRef {
    ObjectRef { name: format!("{FOLDER}/{name}"), size, sha256: [0; 32] }
}

fn list() -> FileList {
    let part = |keyspace, first: &'static str, last: &'static str| Part {
        keyspace,
        first_key: first.into(),
        last_key: last.into(),
        records: 2,
        bytes: 10,
    };
    let files = vec![
        FileEntry { object: object("0", 100), parts: vec![part(1, "a", "b")] },
        FileEntry { object: object("1", 100), parts: vec![part(1, "c", "d"), part(2, "a", "b")] },
    ];
    FileList { files }
}

fn arc(name: &str, start: u64, end: u64) -> ArcEntry {
    ArcEntry::new(7, start, end, object(name, 30), &list())
}

fn manifest() -> Manifest {
    let keyspace = |id, name: &str, rule| v1::Keyspace {
        id,
        name: name.to_owned(),
        entity_rule: Some(v1::EntityRule { kind: Some(rule) }),
        history_ms: 6,
        revision: 7,
        fence: 8,
        retries_from_ms: 9,
        ..Default::default()
    };
    let scope = Some(v1::KeyspaceRef { name: "a".to_owned(), id: 1 });
    Manifest {
        cluster_id: "c".to_owned(),
        version: 42,
        taken_at_ms: 1,
        completed_at_ms: 2,
        program: "0.1.0".to_owned(),
        hash_seed: u64::MAX,
        replicas: 3,
        nodes: 5,
        keyspaces: vec![
            keyspace(1, "a", Rule::Whole(v1::WholeKey {})),
            keyspace(2, "b", Rule::Delimiter(47)),
            keyspace(3, "c", Rule::Prefix(4)),
        ],
        without: vec!["cache".to_owned()],
        grants: vec![v1::Grant {
            principal: "token:t".to_owned(),
            role: v1::Role::Write.into(),
            keyspace: scope.clone(),
            prefix: Bytes::from_static(b"\xff"),
        }],
        erasures: vec![v1::Erasure {
            keyspace: scope,
            prefix_length: 5,
            prefix_hash: "hash".into(),
            erased_at_ms: 10,
        }],
        arcs: vec![arc("list", 0, 0)],
        ..Manifest::default()
    }
}

fn open_manifest(json: &[u8]) -> Result<Manifest, Error> {
    let keys = Keys::default();
    let stored = object::seal(Kind::Manifest, &layout::manifest(FOLDER), &keys, [7; 32], json);
    Ok(Manifest::open(stored, FOLDER, &keys, "it")?.0)
}

/// Opens `json` as the list of an arc that has the totals of `totals`.
fn open_list(json: &[u8], totals: &FileList) -> Result<FileList, Error> {
    let (keys, name) = (Keys::default(), layout::file_list(FOLDER, 7, 1));
    let stored = object::seal(Kind::FileList, &name, &keys, [7; 32], json);
    let arc = ArcEntry::new(7, 0, 0, ObjectRef::new(name, &stored), totals);
    FileList::open(stored, &arc, FOLDER, &keys, "it")
}

#[track_caller]
fn assert_damaged<T: std::fmt::Debug>(result: Result<T, Error>, expected: &str) {
    let is_expected = matches!(&result, Err(Error::Damaged { why, .. }) if why.contains(expected));
    assert!(is_expected, "expected {expected:?}, got {result:?}");
}

#[test]
fn the_json_is_pinned() {
    let value = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap();
    assert_eq!(value(&to_json(&manifest())), value(MANIFEST_JSON.as_bytes()));
    assert_eq!(value(&to_json(&list())), value(LIST_JSON.as_bytes()));
    assert_eq!(open_manifest(MANIFEST_JSON.as_bytes()), Ok(manifest()));
    assert_eq!(open_list(LIST_JSON.as_bytes(), &list()), Ok(list()));
    assert_eq!([Kind::FileList as u8, Kind::Manifest as u8], [2, 3]);
}

#[test]
fn the_optional_fields_are_pinned() {
    let added = r#""continues": "b", "policy": "CAE=",
        "ring": {"name": "us", "regions": ["iad"]}, "omitted": [
        {"id": 4, "name": "cache", "entity_rule": {"kind": "whole"}, "history_ms": "6",
         "revision": "7", "fence": "8", "retries_from_ms": "9", "change_log_off": true,
         "indexes": [{"id": 1, "name": "i", "fields": ["$.a"]},
                     {"id": 2, "name": "j", "fields": ["$.a"], "match": "*/m"}]}],
        "without""#;
    let json = MANIFEST_JSON.replace(r#""without""#, added);
    let mut full =
        Manifest { continues: "b".to_owned(), policy: Bytes::from_static(&[8, 1]), ..manifest() };
    full.ring = Some(RingEntry { name: "us".to_owned(), regions: vec!["iad".to_owned()] });
    let (name, first) = ("cache".to_owned(), full.keyspaces[0].clone());
    let indexes = [(1, "i", ""), (2, "j", "*/m")].map(|(id, name, pattern)| v1::Index {
        id,
        name: name.to_owned(),
        fields: vec!["$.a".to_owned()],
        r#match: pattern.to_owned(),
    });
    let first = v1::Keyspace { indexes: indexes.to_vec(), ..first };
    full.omitted.push(v1::Keyspace { id: 4, name, change_log_off: true, ..first });
    let value = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap();
    assert_eq!(value(&to_json(&full)), value(json.as_bytes()));
    assert_eq!(open_manifest(json.as_bytes()), Ok(full));
}

#[test]
fn unknown_fields_are_ignored() {
    let extend = |json: &str| json.replace('{', r#"{"new": [1, null], "#).into_bytes();
    assert_eq!(open_manifest(&extend(MANIFEST_JSON)), Ok(manifest()));
    assert_eq!(open_list(&extend(LIST_JSON), &list()), Ok(list()));
}

#[test]
fn sealed_objects_return() {
    for keys in [Keys::default(), Keys::new(vec![Key::parse(&[1; 32]).unwrap()])] {
        let stored = manifest().seal(&layout::manifest(FOLDER), &keys, [7; 32]);
        assert_eq!(Manifest::open(stored, FOLDER, &keys, "it"), Ok((manifest(), keys.first_id())));
        let (stored, object) = list().seal(&layout::file_list(FOLDER, 7, 1), &keys, [7; 32]);
        let arc = ArcEntry::new(7, 0, 0, object, &list());
        assert_eq!(FileList::open(stored, &arc, FOLDER, &keys, "it"), Ok(list()));
        assert_eq!(ArcEntry::from_json(&arc.to_json()), Ok(arc));
    }
}

#[test]
fn totals_add_up_and_saturate() {
    let mut both = Manifest { arcs: vec![arc("a", 0, 9), arc("b", 9, 0)], ..manifest() };
    assert_eq!(both.check(FOLDER), Ok(()));
    assert_eq!([both.files(), both.records(), both.bytes(), both.stored_bytes()], [4, 12, 60, 460]);
    both.arcs[0].keyspaces[0].records = u64::MAX;
    assert_eq!(both.records(), u64::MAX);
}

#[test]
fn inconsistent_manifests_are_damage() {
    let cases: [Case<Manifest>; 15] = [
        (|it| it.omitted = it.keyspaces.clone(), "repeats"),
        (|it| it.omitted = it.keyspaces.split_off(1), "unlisted keyspace 2"),
        (|it| it.version = 43, "not that of its folder"),
        (|it| it.keyspaces[2].id = 1, "repeats"),
        (|it| it.keyspaces[2].name = "a".to_owned(), "repeats"),
        (|it| it.keyspaces.truncate(1), "unlisted keyspace 2"),
        (
            |it| it.keyspaces[0].entity_rule = Some(v1::EntityRule { kind: Some(Rule::Prefix(0)) }),
            "entity rule",
        ),
        (|it| it.arcs.clear(), "no arc covers"),
        (|it| it.arcs[0].end = 9, "no arc covers"),
        (|it| it.arcs = vec![arc("a", 0, 8), arc("b", 9, 0)], "no arc covers"),
        (|it| it.arcs = vec![arc("a", 0, 9), arc("b", 8, 0)], "two arcs cover"),
        (|it| it.arcs = vec![arc("a", 0, 9), arc("b", 9, 9), arc("c", 9, 0)], "is empty"),
        (|it| it.arcs = vec![arc("a", 0, 9), arc("a", 9, 0)], "two arcs have"),
        (|it| it.arcs = vec![arc("../list", 0, 0)], "not in the base's folder"),
        (|it| it.arcs[0].list.size = JSON_BYTES_MAX + 1, "the limit"),
    ];
    for (edit, expected) in cases {
        let mut manifest = manifest();
        edit(&mut manifest);
        assert_damaged(open_manifest(&to_json(&manifest)), expected);
    }
}

#[test]
fn inconsistent_lists_are_damage() {
    let cases: [Case<FileList>; 7] = [
        (|it| it.files[0].object.name = "other/0".to_owned(), "not in the base's folder"),
        (|it| it.files[0].object.size = FILE_BYTES_MAX + 1, "the limit"),
        (|it| it.files[0].parts[0].records = 0, "empty"),
        (|it| it.files[0].parts[0].last_key = "A".into(), "out of order"),
        (|it| it.files[0].parts[0].last_key = "c".into(), "out of order"),
        (|it| it.files[1].parts.reverse(), "out of order"),
        (|it| it.files.reverse(), "out of order"),
    ];
    for (edit, expected) in cases {
        let mut list = list();
        edit(&mut list);
        assert_damaged(open_list(&to_json(&list), &list), expected);
    }
    assert_damaged(open_list(&to_json(&FileList::default()), &list()), "totals");
}

#[test]
fn malformed_json_is_damage() {
    for (from, to) in [(r#""42""#, "42"), (r#""42""#, r#""-1""#), ("A=", ""), ("whole", "new")] {
        assert_damaged(open_manifest(MANIFEST_JSON.replace(from, to).as_bytes()), "JSON");
    }
    assert_damaged(open_manifest(&vec![b'['; 100_000]), "JSON");
}

proptest! {
    #![proptest_config(Config { cases: 1000, rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn no_json_causes_a_panic(
        edits in vec((any::<Index>(), select(b"0129-/.A\"{]\xff".to_vec())), 1..3),
    ) {
        let edit = |json: &str| {
            let mut json = json.as_bytes().to_vec();
            for (at, byte) in &edits {
                *at.get_mut(&mut json) = *byte;
            }
            json
        };
        if let Ok(manifest) = open_manifest(&edit(MANIFEST_JSON)) {
            assert_eq!((manifest.version, manifest.arcs[0].start), (42, 0));
        }
        if let Ok(list) = open_list(&edit(LIST_JSON), &list()) {
            assert!(list.files.iter().all(|file| file.object.name.starts_with(FOLDER)));
        }
    }
}
