//! Tests keys from parts against the table that all languages share.

use coracle_proto::key_parts::{Part, join, split};
use proptest::prelude::*;

#[test]
fn the_shared_cases_hold() {
    let table = include_str!("../../../client/go/testdata/key_parts.txt");
    let cases =
        table.lines().filter(|line| line.starts_with("both|") || line.starts_with("split|"));
    assert!(cases.clone().count() > 30);
    for line in cases {
        let cells: Vec<&str> = line.split('|').collect();
        let parts = cells[2..].iter().map(|cell| match cell.split_at(2) {
            ("n:", digits) => Part::Number(digits.parse().unwrap()),
            (_, text) => text.into(),
        });
        let (key, parts) = (cells[1].as_bytes(), parts.collect::<Vec<_>>());
        assert_eq!(split(key), parts, "{line}");
        assert_eq!(join(parts) == key, cells[0] == "both", "{line}");
    }
}

fn part() -> impl Strategy<Value = Part<'static>> {
    let text = prop_oneof!["[%/235Fa]{0,6}", "(%3)?[0-9]{19,21}"];
    prop_oneof![any::<u64>().prop_map(Part::from), text.prop_map(Part::from)]
}

proptest! {
    #![proptest_config(crate::index::seeded())]

    #[test]
    fn splitting_undoes_joining(parts in prop::collection::vec(part(), 1..5)) {
        let key = join(parts.clone());
        prop_assert_eq!(split(&key), parts);
    }

    #[test]
    fn numbers_sort_by_value(a: u64, b: u64) {
        prop_assert_eq!(join([a.into()]).cmp(&join([b.into()])), a.cmp(&b));
    }
}
