//! Tests whole restores against the client's in-memory cluster and a bucket in memory.

mod fake_loads;
mod fixture;
mod closed;
mod in_place;
mod loads;
mod moments;
mod replacement;
mod rings;

use fixture::parse;

#[test]
fn incomplete_or_conflicting_arguments_are_rejected() {
    for (right, wrong) in [
        ("--all", ""),
        ("-k a", "-k a --all"),
        ("-k a --as b", "--all --as b"),
        ("-k a --as b-2", "-k a --as b@2"),
        ("-k a --in-place --exact", "-k a --exact"),
        ("-k a --prefix=b", "-k a --prefix="),
        ("--all --replace", "--all --replace --in-place"),
        ("--all --rate 1MiB", "--all --rate 0"),
    ] {
        assert!(parse(right).is_some(), "{right}");
        assert!(parse(wrong).is_none(), "{wrong}");
    }
}
