//! Tests which appends are valid.

use coracle_proto::entity::EntityRule;
use coracle_proto::limits::{KEY_BYTES_MAX, check_batch};
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::Keyspace;
use coracle_proto::{append, formats, key_parts, v1};

fn operation(prefix: &str, counter: &str) -> v1::Operation {
    let append = v1::AppendOperation { counter: counter.to_owned().into(), ..Default::default() };
    let kind = Some(v1::operation::Kind::Append(append));
    v1::Operation { key: prefix.to_owned().into(), condition: None, kind }
}

#[test]
fn an_appended_key_is_one_from_parts() {
    assert_eq!(append::key(b"a/m/", 17), key_parts::join(["a".into(), "m".into(), 17.into()]));
}

#[test]
fn prefix_and_counter_share_an_entity_for_every_number() {
    use EntityRule::{Delimiter, Prefix, Whole};
    for (rule, prefix, counter, is_valid) in [
        (Delimiter(b'/'), "a/m/", "a/last", true),
        (Delimiter(b'/'), "a/", "a/", true),
        (Delimiter(b'/'), "a/m/", "b/last", false),
        (Delimiter(b'/'), "a", "a", false),
        (Delimiter(b'1'), "a", "a1", false),
        (Prefix(2), "ab", "abc", true),
        (Prefix(2), "a", "a0", false),
        (Whole, "a", "a", false),
    ] {
        let keyspace = Keyspace::from_proto(&crate::index::keyspace(rule)).unwrap();
        let checked = append::check_entity(&keyspace, &operation(prefix, counter));
        let expected = if is_valid { Ok(()) } else { Err(Reason::CrossEntity) };
        assert_eq!(checked.map_err(|fault| fault.reason), expected, "{rule:?} {prefix} {counter}");
    }
}

#[test]
fn a_malformed_append_names_its_field() {
    let field = |operation| check_batch(&[operation]).unwrap_err().field;
    let longest = "p".repeat(KEY_BYTES_MAX - 20);
    assert_eq!(check_batch(&[operation(&longest, "c")]), Ok(()));
    assert_eq!(field(operation(&format!("{longest}p"), "c")), "prefix");
    assert_eq!(field(operation("a/", "")), "counter");
    assert_eq!(field(operation("a/", "a/00000000000000000007")), "counter");
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    assert_eq!(field(v1::Operation { condition, ..operation("a/", "a/c") }), "condition");
    assert!(formats::require_for_operation(formats::FLOOR, &operation("a/", "a/c")).is_err());
}
