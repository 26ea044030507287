//! Tests the entries of indexes, their order, and queries against a filtered scan.
//!
//! Stores hold the entries that a release has computed. Never change a pinned one.

use std::cmp::Ordering;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::index::{self, Index, Query};
use coracle_proto::limits::*;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{Keyspace, KeyspaceId};
use coracle_proto::token::ScanToken;
use coracle_proto::v1::field_value::Kind;
use coracle_proto::{formats, ring, v1};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const SLASH: EntityRule = EntityRule::Delimiter(b'/');
const ID: KeyspaceId = KeyspaceId(2);

pub(crate) fn seeded() -> ProptestConfig {
    ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() }
}

pub(crate) fn keyspace(rule: EntityRule) -> v1::Keyspace {
    let (name, entity_rule) = ("chat".into(), Some(rule.into()));
    v1::Keyspace { id: ID.0, name, entity_rule, ..Default::default() }
}

fn definition(fields: &[&str], pattern: &str) -> v1::Index {
    let fields = fields.iter().map(|field| field.to_string()).collect();
    v1::Index { id: 1, name: "i".into(), fields, r#match: pattern.into() }
}

fn parsed(fields: &[&str]) -> Index {
    Index::parse(&definition(fields, ""), SLASH).expect("a valid definition")
}

fn indexed(fields: &[&str]) -> Keyspace {
    let indexes = vec![definition(fields, "")];
    Keyspace::from_proto(&v1::Keyspace { indexes, ..keyspace(SLASH) }).expect("a valid keyspace")
}

/// Returns the bytes of an entry's fields in hex, `left out`, or `none`.
fn fields_of(index: &Index, key: &str, value: &[u8]) -> String {
    let entry = index.entry(key.as_bytes(), value);
    assert_eq!(index::entries([index], key.as_bytes(), value), Vec::from_iter(entry.clone()));
    let Some(entry) = entry else { return "none".into() };
    assert!(index.selects(key.as_bytes()));
    assert_eq!((index::id_of(&entry), index::key_of(&entry)), (Some(1), Some(key.as_bytes())));
    match &entry[4..entry.len() - key.len() - 1] {
        [] => "left out".into(),
        fields => fields.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

#[test]
fn a_whole_entry_is_pinned() {
    let key = b"general/msg/00000000000000000017";
    let entry = parsed(&["$.author", "key[2]"]).entry(key, br#"{"author":"ada"}"#).unwrap();
    assert_eq!(entry, [b"\0\0\0\x01\x07ada\0\x06\x80\x01\x12\0\x01", &key[..]].concat());
    assert!(index::range_of(1).contains(&entry) && !index::range_of(0).contains(&entry));
    assert_eq!(index::position(7, 2, SLASH, &entry), Some(ring::position(7, 2, b"general/")));
    assert_eq!((index::owner_of(index::hidden_keyspace(2)), index::owner_of(2)), (Some(2), None));
}

#[test]
fn the_values_of_a_member_are_pinned() {
    let index = parsed(&["$.a"]);
    let of = |member: &str| fields_of(&index, "k", format!(r#"{{"a":{member}}}"#).as_bytes());
    let table: &[(&[&str], &str)] = &[
        (&["null"], "none"),
        (&["false"], "02"),
        (&["true"], "03"),
        (&["0", "-0", "0.000", "-0e-5", "0e99999999999999999999999"], "05"),
        (&["1", "1.0", "10e-1", "0.01E+2", "1e0000000000000000000000000"], "0680000b00"),
        (&["-1"], "047ffff4ff"),
        (&["0.05"], "067ffe3300"),
        (&["9007199254740993"], "06800f5b08145d374b0a5e00"),
        (&["1e32000"], "06fd000b00"),
        (&["1e-32000"], "0603000b00"),
        (&["10e32000", "1e-32001", "1e9223372036854775807", "1e99999999999999999999"], "left out"),
        (&["01", "+1", "1.", ".5", "1e", "-", "NaN", "Infinity", "0x1", "tru", "1 2"], "left out"),
        (&["[]", "[1]", "{}", r#"{"b":1}"#], "left out"),
        (&[r#""""#], "0700"),
        (&[r#""é/""#, r#""\u00e9\/""#, r#""\u00E9/""#], "07c3a92f00"),
        (&[r#""\u0000\u0001\u0002\n""#], "0701010102020a00"),
        (&[r#""🙂""#, r#""\ud83d\ude42""#], "07f09f998200"),
        (&[r#""\ud83d""#], "07eda0bd00"),
        (&[r#""\ude42a""#], "07edb9826100"),
        (&[r#""\ud83d\n""#], "07eda0bd0a00"),
        (&[r#""\ud83d\ud83d\ude42""#], "07eda0bdf09f998200"),
        (&[r#""\x""#, r#""\u12""#, "\"\n\"", "'a'", r#""a"#], "left out"),
    ];
    for (members, expected) in table {
        members.iter().for_each(|member| assert_eq!(of(member), *expected, "{member}"));
    }
    assert_eq!(of(&"1".repeat(128)), format!("06807f{}00", "0c".repeat(64)));
    assert_eq!(of(&"1".repeat(129)), "left out");
    assert_eq!(of(&format!("1{}", "0".repeat(200))), "0680c80b00");
    assert_eq!(of(&format!(r#""{}""#, "a".repeat(300))), format!("07{}00", "61".repeat(256)));
}

#[test]
fn odd_values_are_pinned() {
    let deep =
        format!(r#"{{"x":{}{},"a":{{"b":true}}}}"#, "[".repeat(200_000), "]".repeat(200_000));
    let table: &[(&[u8], &str)] = &[
        (b" {\t\"a\" :\r\n{ \"b\" : true } , \"c\" : 1 } \n", "03"),
        (br#"{"\u0061":{"b":true}}"#, "03"),
        (br#"{"a":{"b":false,"b":true}}"#, "03"),
        (br#"{"a":{"b":[]},"a":{"b":true}}"#, "03"),
        (br#"{"a":{"b":true},"a":{}}"#, "none"),
        (br#"{"a":{"b":true},"a":1}"#, "none"),
        (br#"{"\ud800":"\udc00","x":1e999999,"a":{"b":true}}"#, "03"),
        (br#"{"$serde_json::private::RawValue":"1","a":{"b":true}}"#, "03"),
        (br#"{"x":{"$serde_json::private::Number":"1"},"a":{"b":true}}"#, "03"),
        (b"{\"\xff\":\"\xfe\",\"a\":{\"b\":\"\xff\"}}", "07ff00"),
        (b"{\"a\":{\"b\":\"\xff\\t\"}}", "07ff0900"),
        (deep.as_bytes(), "03"),
        (br#"{"a.b":true,"b":true,"A":{"b":true},"x":{"a":{"b":true}}}"#, "none"),
        (br#"{"a":[{"b":true}]}"#, "none"),
        (br#"[{"a":{"b":true}}]"#, "none"),
        (b"17", "none"),
        (b"", "left out"),
        (b"text", "left out"),
        (b"\xef\xbb\xbf{\"a\":{\"b\":true}}", "left out"),
        (br#"{"a":{"b":true}}x"#, "left out"),
        (br#"{"a":{"b":true}}{}"#, "left out"),
        (b"{\"a\":{\"b\":true}}\0", "left out"),
        (br#"{"a":{"b":true},}"#, "left out"),
        (br#"{"a":{"b":true},"x":[1,]}"#, "left out"),
        (br#"{"a":{"b":true},1:2}"#, "left out"),
        (br#"{"a":{"b":true}"#, "left out"),
        (br#"{"a":{"b" true}}"#, "left out"),
    ];
    for (value, expected) in table {
        let shown = value[..value.len().min(80)].escape_ascii();
        assert_eq!(fields_of(&parsed(&["$.a.b"]), "k", value), *expected, "{shown}");
    }
    let two = parsed(&["$.a", "$.b"]);
    assert_eq!(fields_of(&two, "k", br#"{"a":[]}"#), "none");
    assert_eq!(fields_of(&two, "k", br#"{"a":1,"b":[]}"#), "left out");
}

#[test]
fn the_fields_of_a_key_are_pinned() {
    use EntityRule::{Delimiter, Prefix, Whole};
    for (rule, field, pattern, key, expected) in [
        (SLASH, "key[1]", "", "a/b%2F/c", "07622f00"),
        (SLASH, "key[1]", "", "a/", "0700"),
        (SLASH, "key[1]", "", "a/17", "07313700"),
        (SLASH, "key[1]", "", "a/00000000000000000000", "05"),
        (SLASH, "key[1]", "", "a", "none"),
        (Delimiter(b':'), "key[1]", "", "a/x:b/", "07622f00"),
        (Whole, "key[1]", "", "a/b", "076200"),
        (SLASH, "entity", "", "%2F/b", "0725324600"),
        (SLASH, "entity", "", "a", "none"),
        (Prefix(2), "entity", "", "abc", "07616200"),
        (Whole, "entity", "", "a/", "07612f00"),
        (SLASH, "key[2]", "*/m/*", "a/m/b", "076200"),
        (SLASH, "key[2]", "*/m/*", "a/mm/b", "none"),
        (SLASH, "key[2]", "*/m/*", "a/m/b/c", "none"),
        (SLASH, "$.a", "*/m/*", "a/m", "none"),
        (SLASH, "$.a", "*/m/*", "/m/", "left out"),
    ] {
        let index = Index::parse(&definition(&[field], pattern), rule).unwrap();
        assert_eq!(fields_of(&index, key, b"no JSON"), expected, "{field} {pattern} {key}");
    }
}

#[test]
fn the_longest_entry_fits_its_limit_and_a_token() {
    let value = format!(r#"{{"a":"{}"}}"#, r"\u0000".repeat(300));
    let entry = parsed(&["$.a"; 4]).entry(&[b'k'; KEY_BYTES_MAX], value.as_bytes()).unwrap();
    assert_eq!(entry.len(), INDEX_ENTRY_BYTES_MAX);
    let token = ScanToken::begin(&request(&[], None, None), ID, 5).advance(entry.into(), 1);
    assert_eq!(ScanToken::decode(&token.encode()), Ok(token));
}

#[test]
fn one_pass_serves_any_number_of_indexes() {
    let fields: [&[&str]; 5] =
        [&["$.a"], &["$.a.b", "key[0]"], &["key[5]"], &["$.c", "$.a.b", "$.c"], &["$.none"]];
    let indexes: Vec<Index> = fields.iter().cycle().take(23).map(|it| parsed(it)).collect();
    for count in 0..=indexes.len() {
        for value in [&br#"{"a":{"b":1},"c":"x"}"#[..], b"?"] {
            let each = indexes[..count].iter().filter_map(|index| index.entry(b"k", value));
            assert_eq!(index::entries(&indexes[..count], b"k", value), each.collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_wrong_definition_says_what_to_do() {
    let long = format!("$.{}", "a".repeat(INDEX_PATTERN_BYTES_MAX));
    let table: &[(&[&str], &str, &str)] = &[
        (&[], "", "INDEX_FIELDS_MAX"),
        (&["entity"; 5], "", "INDEX_FIELDS_MAX"),
        (&[&long], "", "INDEX_PATTERN_BYTES_MAX"),
        (&["author"], "", "write $.NAME"),
        (&["$"], "", "write $.NAME"),
        (&["$."], "", "with dots"),
        (&["$.a..b"], "", "with dots"),
        (&["$.tags[0]"], "", "arrays"),
        (&["$.a,$.b"], "", "with dots"),
        (&["$.a.a.a.a.a.a.a.a.a"], "", "INDEX_DEPTH_MAX"),
        (&["key[-1]"], "", "from 0"),
        (&["key[+1]"], "", "from 0"),
        (&["key[3]"], "*/m/*", "key[0] to key[2]"),
        (&["entity"], "*:m:*", "whole part"),
        (&["entity"], "a/m*", "whole part"),
    ];
    for (fields, pattern, hint) in table {
        let fault = Index::parse(&definition(fields, pattern), SLASH).unwrap_err();
        assert!(fault.message.contains(hint), "{fields:?}: {fault}");
    }
    let named = v1::Index { name: "By Author".into(), ..definition(&["entity"], "") };
    assert!(Index::parse(&named, SLASH).unwrap_err().message.contains("a-z"));
}

#[test]
fn definitions_come_and_go_under_new_ids() {
    let mut map = v1::ShardMap { keyspaces: vec![keyspace(SLASH)], ..Default::default() };
    let create = |map: &mut v1::ShardMap, name: &str, field: &str| {
        let (name, fields, before) = (name.into(), vec![field.into()], map.clone());
        let request = v1::CreateIndexRequest { name, fields, ..Default::default() };
        let created = index::create(map, ID, &request);
        assert!(created.is_ok() || *map == before);
        created.map(|index| index.id).map_err(|fault| fault.reason)
    };
    assert_eq!(create(&mut map, "a", "$.a"), Err(Reason::Unsupported));
    map.active_version = formats::INDEXES;
    assert_eq!(create(&mut map, "a", "$.a"), Ok(1));
    assert_eq!(create(&mut map, "a", "$.b"), Err(Reason::Conflict));
    assert_eq!(create(&mut map, "b", "b"), Err(Reason::InvalidArgument));
    assert_eq!(index::remove(&mut map, ID, "a").unwrap().id, 1);
    assert_eq!(index::remove(&mut map, ID, "a").unwrap_err().reason, Reason::IndexNotFound);
    for (id, name) in (3..).zip("abcdefgh".chars()) {
        assert_eq!(create(&mut map, &name.to_string(), "$.a"), Ok(id));
    }
    assert_eq!(create(&mut map, "i", "$.a"), Err(Reason::TooLarge));
    assert_eq!((create(&mut map, "a", "$.a"), map.keyspaces[0].revision), (Ok(3), 10));

    index::remove(&mut map, ID, "a").unwrap();
    let indexes = vec![v1::Index::default(); CLUSTER_INDEXES_MAX];
    map.keyspaces.push(v1::Keyspace { id: index::HIDDEN_BIT, indexes, ..keyspace(SLASH) });
    assert_eq!(create(&mut map, "a", "$.a"), Err(Reason::TooLarge));
    assert!(Keyspace::from_proto(&map.keyspaces[1]).is_err());
}

fn text(text: &str) -> Kind {
    Kind::Text(text.to_owned().into())
}

fn number(text: &str) -> Kind {
    Kind::Number(text.into())
}

/// A value, and whether it is excluded.
type Bound = Option<(Kind, bool)>;

fn request(equal: &[Kind], lower: Bound, upper: Bound) -> v1::ScanRequest {
    let value = |kind| v1::FieldValue { kind: Some(kind) };
    let bound = |(kind, exclusive)| v1::FieldBound { value: Some(value(kind)), exclusive };
    let query = v1::IndexQuery {
        name: "i".into(),
        equal: equal.iter().cloned().map(value).collect(),
        lower: lower.map(bound),
        upper: upper.map(bound),
        ..Default::default()
    };
    v1::ScanRequest { index: Some(query.into()), ..Default::default() }
}

fn changed(mut scan: v1::ScanRequest, change: impl FnOnce(&mut v1::IndexQuery)) -> v1::ScanRequest {
    change(scan.index.as_mut().expect("a query"));
    scan
}

fn query(keyspace: &Keyspace, request: &v1::ScanRequest) -> Result<Query, Fault> {
    Query::of(keyspace, request).map(Option::unwrap)
}

#[test]
fn a_wrong_query_says_what_to_do() {
    let keyspace = indexed(&["entity", "$.a"]);
    let (a, one) = (|| text("a"), || Some((number("1"), false)));
    let of = |equal: &[Kind]| request(equal, None, None);
    let after = |entry: &[u8]| changed(of(&[a()]), |it| it.after = Bytes::copy_from_slice(entry));
    let entry = |key: &[u8]| parsed(&["entity", "$.a"]).entry(key, br#"{"a":1}"#).unwrap();
    let read = Some(v1::ReadOptions { unchanged_since: 1, ..Default::default() });
    let mut table = vec![
        (changed(of(&[]), |it| it.name = "j".into()), "has no index j"),
        (v1::ScanRequest { prefix: "a".into(), ..of(&[]) }, "no start, end or prefix"),
        (v1::ScanRequest { read, ..of(&[]) }, "a transaction cannot"),
        (changed(of(&[a()]), |it| it.left_out = true), "without values"),
        (of(&[a(), a(), a()]), "entity, $.a"),
        (request(&[a(), a()], one(), None), "values and bounds"),
        (request(&[a()], one(), Some((a(), false))), "use one type"),
        (request(&[], one(), None), "an entity is a text"),
        (changed(of(&[a()]), |it| it.equal[0].kind = None), "missing"),
        (of(&[a(), number("1e40000")]), "no index holds"),
        (after(b"garbage"), "cursor"),
        (after(&entry(b"b/k")), "cursor"),
        (after(&entry(b"a/k")[..9]), "cursor"),
    ];
    for wrong in ["", "NaN", "inf", " 1", "1 ", "1,", "+1", "01", "1.", "1e", "-", "\"1\""] {
        table.push((of(&[a(), number(wrong)]), "no number"));
    }
    for (request, hint) in table {
        let fault = query(&keyspace, &request).unwrap_err();
        assert!(fault.message.contains(hint), "{request:?}: {fault}");
    }
    query(&keyspace, &after(&entry(b"a/k"))).unwrap();
    assert!(Query::of(&keyspace, &v1::ScanRequest::default()).unwrap().is_none());
}

#[test]
fn only_an_exact_first_entity_reads_one_shard() {
    let entity = |fields, equal: &[Kind]| {
        query(&indexed(fields), &request(equal, None, None)).unwrap().entity().map(<[u8]>::to_vec)
    };
    assert_eq!(entity(&["entity", "$.a"], &[text("a")]), Some(b"a/".to_vec()));
    assert_eq!(entity(&["entity", "$.a"], &[]), None);
    assert_eq!(entity(&["entity"], &[text(&"a".repeat(INDEX_TEXT_BYTES))]), None);
    assert_eq!(entity(&["key[0]"], &[text("a")]), None);
    assert_eq!(entity(&["$.a", "entity"], &[text("a"), text("a")]), None);
}

#[test]
fn a_token_belongs_to_its_query_and_index() {
    let (mut keyspace, asked) = (indexed(&["key[0]"]), request(&[text("a")], None, None));
    let entry = parsed(&["key[0]"]).entry(b"a/k", b"").unwrap();
    let token = ScanToken::begin(&asked, ID, 5).advance(entry.into(), 1);
    assert_eq!(token.check(&changed(asked.clone(), |it| it.id = 9), ID), Ok(()));
    for other in [
        v1::ScanRequest::default(),
        request(&[text("b")], None, None),
        changed(asked.clone(), |it| it.after = "x".into()),
    ] {
        assert!(token.check(&other, ID).is_err(), "{other:?}");
    }
    let resumed = v1::ScanRequest { resume_token: token.encode(), ..asked };
    query(&keyspace, &resumed).unwrap();
    keyspace.indexes[0].id = 3;
    assert_eq!(query(&keyspace, &resumed).unwrap_err().reason, Reason::IndexNotFound);
}

#[test]
fn stray_entries_are_refused_and_left_out_keys_listed_apart() {
    let (keyspace, all) = (indexed(&["$.a"]), request(&[], None, None));
    let left_out = query(&keyspace, &changed(all.clone(), |it| it.left_out = true)).unwrap();
    let all = query(&keyspace, &all).unwrap();
    let values = [&br#"{"a":false}"#[..], br#"{"a":"x"}"#, b"?"];
    for stored in values {
        let entry = all.index().entry(b"k", stored).unwrap();
        for (query, is_listed) in [(&all, stored != b"?"), (&left_out, stored == b"?")] {
            assert_eq!((query.range().0..query.range().1).contains(&&entry[..]), is_listed);
            for value in values.into_iter().chain([&b"{}"[..]]) {
                assert_eq!(query.accepts(&entry, value), is_listed && value == stored);
            }
        }
    }
}

/// A field's value, whose derived order is the exact one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Model {
    Boolean(bool),
    Thousandths(i128),
    Text(String),
}

impl Model {
    fn json(&self) -> String {
        match self {
            Model::Boolean(value) => value.to_string(),
            Model::Thousandths(count) => {
                let (sign, size) = (if *count < 0 { "-" } else { "" }, count.unsigned_abs());
                format!("{sign}{}.{:03}", size / 1_000, size % 1_000)
            }
            Model::Text(text) => serde_json::to_string(text).expect("any text is JSON"),
        }
    }

    /// Returns the value for a query, which spells a number otherwise.
    fn kind(&self) -> Kind {
        match self {
            Model::Boolean(value) => Kind::Boolean(*value),
            Model::Thousandths(count) => number(&format!("{count}e-3")),
            Model::Text(value) => text(value),
        }
    }

    /// Returns the part that decides the order of results.
    fn cut(&self) -> Model {
        match self {
            Model::Text(text) => Model::Text(text.chars().take(INDEX_TEXT_BYTES).collect()),
            other => other.clone(),
        }
    }

    fn is_within(&self, bound: &Option<(Model, bool)>, inside: Ordering) -> bool {
        bound.as_ref().is_none_or(|(bound, exclusive)| {
            std::mem::discriminant(self) == std::mem::discriminant(bound)
                && (self.cmp(bound) == inside || (self == bound && !exclusive))
        })
    }
}

fn model() -> impl Strategy<Value = Model> {
    let long = ("[ab]{0,3}").prop_map(|end| "a".repeat(INDEX_TEXT_BYTES - 1) + &end);
    prop_oneof![
        any::<bool>().prop_map(Model::Boolean),
        (-2..=2_i128, 0..5_u32).prop_map(|(digit, at)| Model::Thousandths(digit * 10_i128.pow(at))),
        (any::<i128>(), 0..127).prop_map(|(count, shift)| Model::Thousandths(count >> shift)),
        "[\\x00-\\x02a]{0,2}".prop_map(Model::Text),
        long.prop_map(Model::Text),
    ]
}

fn value_of([a, b]: &[Model; 2]) -> Vec<u8> {
    format!(r#"{{"b":{},"a":{}}}"#, b.json(), a.json()).into_bytes()
}

/// Pieces with which a test damages JSON.
const TOKENS: &[&str] = &["{", "}", "[", "]", ":", ",", " ", "1", "\"a\"", "\"a\":", "{\"a\":"];

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn entries_sort_by_fields_and_key(
        rows in vec(([model(), model()], vec(any::<u8>(), 1..3)), 12),
    ) {
        let index = parsed(&["$.a", "$.b"]);
        let mut sorted = Vec::new();
        for (row, key) in &rows {
            let entry = index.entry(key, &value_of(row)).unwrap();
            prop_assert_eq!(index::key_of(&entry), Some(&key[..]));
            sorted.push((entry, (row[0].cut(), row[1].cut(), key)));
        }
        sorted.sort();
        for pair in sorted.windows(2) {
            prop_assert_eq!(pair[0].0.cmp(&pair[1].0), pair[0].1.cmp(&pair[1].1));
        }
    }

    #[test]
    fn a_query_returns_what_a_filter_does(
        rows in vec([model(), model()], 24),
        (values, reverse, skipped) in (0..=2_usize, any::<bool>(), 0..3_usize),
        (lower, upper) in any::<(Option<bool>, Option<bool>)>(),
    ) {
        let bound = |row: usize, exclusive: Option<bool>| {
            Some((rows[row].get(values)?.clone(), exclusive?))
        };
        let (lower, upper, equal) = (bound(0, lower), bound(1, upper), &rows[0][..values]);
        let kinds: Vec<Kind> = equal.iter().map(Model::kind).collect();
        let wire = |bound: &Option<(Model, bool)>| bound.as_ref().map(|it| (it.0.kind(), it.1));
        let asked = v1::ScanRequest { reverse, ..request(&kinds, wire(&lower), wire(&upper)) };
        let (keyspace, index) = (indexed(&["$.a", "$.b"]), parsed(&["$.a", "$.b"]));
        if let Err(fault) = query(&keyspace, &asked) {
            prop_assert!(fault.message.contains("use one type"), "{}", fault);
            return Ok(());
        }
        let entry = |(row, key)| (index.entry(&[key], &value_of(row)).unwrap(), row);
        let mut entries: Vec<_> = rows.iter().zip(0_u8..).map(entry).collect();
        entries.sort_by(|a, b| if reverse { b.cmp(a) } else { a.cmp(b) });
        let meets = |row: &[Model; 2]| row.starts_with(equal) && row.get(values).is_none_or(|next| {
            next.is_within(&lower, Ordering::Greater) && next.is_within(&upper, Ordering::Less)
        });
        let mut expected: Vec<_> = entries.iter().filter(|it| meets(it.1)).collect();
        let after = expected.drain(..skipped.min(expected.len())).next_back();
        let after = after.map_or_else(Bytes::new, |it| it.0.clone().into());
        let query = query(&keyspace, &changed(asked, |it| it.after = after)).unwrap();
        let (start, end) = query.range();
        let mut found = Vec::new();
        for it in entries.iter().filter(|it| (start..end).contains(&&it.0[..])) {
            if query.accepts(&it.0, &value_of(it.1)) {
                found.push(it);
            } else {
                let is_long = |field: &Model| field.json().len() >= INDEX_TEXT_BYTES;
                prop_assert!(it.1.iter().any(is_long), "the range is too wide");
            }
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn json_is_what_the_library_accepts(
        tokens in vec(prop::sample::select(TOKENS), 0..3),
        (at, removed) in (0..24_usize, 0..3_usize),
    ) {
        let mut value = r#"{"a":{"b":1,"c":[2]},"d":3}"#.to_owned();
        value.replace_range(at..at + removed, &tokens.concat());
        let expected = match serde_json::from_str::<serde_json::Value>(&value) {
            Ok(json) => fields_of(&parsed(&["$.a.b"]), "k", json.to_string().as_bytes()),
            Err(_) => "left out".into(),
        };
        prop_assert_eq!(fields_of(&parsed(&["$.a.b"]), "k", value.as_bytes()), expected);
    }

    #[test]
    fn damaged_entries_never_panic(entry in vec(prop_oneof![0..9_u8, Just(255)], 0..16)) {
        prop_assert!(index::key_of(&entry).is_none_or(|key| entry.ends_with(key)));
    }
}
