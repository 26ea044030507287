//! Checks every source file for a header, its bytes and leftover stubs. The limit on function length
//! is in clippy.toml.

use super::tree::{self, File, is_name};
use super::{expect_none, expect_one};

/// Maximum file size, which keeps the repository quick to clone.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Banned file names. They describe nothing, and so attract unrelated code.
const VAGUE: &[&str] = &["util.rs", "utils.rs", "common.rs", "helper.rs", "helpers.rs", "misc.rs"];

#[test]
fn every_file_has_a_header() {
    expect_none(
        "a .rs file must start with a `//!` header that says what it does",
        &headless(&tree::files()),
    );
}

#[test]
fn no_file_is_oversized() {
    expect_none("no file may exceed 1 MiB", &bulk(&tree::files()));
}

#[test]
fn nothing_is_left_over() {
    expect_none(
        "no stubs, debug prints, notes to self or ignored tests: finish it or leave it out",
        &leftovers(&tree::files()),
    );
}

#[test]
fn names_say_what_is_inside() {
    expect_none("name a file after what it does", &vague(&tree::files()));
}

#[test]
fn one_integration_binary_per_crate() {
    expect_none(
        "integration tests must be modules of tests/it/main.rs: each extra binary links \
         RocksDB again",
        &extra_binaries(&tree::files()),
    );
}

#[test]
fn the_rules_can_fail() {
    let one = |path: &str, text: &str| [File::new(path, text)];
    expect_one(&headless(&one("a/src/b.rs", "use c;\n")), "a/src/b.rs");
    assert!(headless(&one("a/src/generated/b.rs", "use c;")).is_empty());

    let mut huge = File::new("docs/a.bin", "");
    huge.bytes = FILE_BYTES_MAX + 1;
    expect_one(&bulk(&[huge]), "docs/a.bin");

    for word in LEFTOVERS {
        let text = format!("a\nb {word} c");
        expect_one(&leftovers(&one("a/src/b.rs", &text)), "a/src/b.rs:2");
        assert!(leftovers(&one("a/b.md", &text)).is_empty());
    }
    assert!(leftovers(&one("a/b.rs", concat!("my", "dbg", "!()"))).is_empty());

    expect_one(&vague(&one("a/src/util.rs", "")), "a/src/util.rs");
    let manifest = || File::new("a/Cargo.toml", "");
    expect_one(&extra_binaries(&[manifest(), File::new("a/tests/b.rs", "")]), "a/tests/b.rs");
    expect_one(
        &extra_binaries(&[manifest(), File::new("a/tests/b/main.rs", "")]),
        "a/tests/b/main.rs",
    );
    assert!(extra_binaries(&[manifest(), File::new("a/tests/it/main.rs", "")]).is_empty());
}

fn headless(files: &[File]) -> Vec<String> {
    files
        .iter()
        .filter(|file| file.is_rust() && !file.is_generated())
        .filter(|file| !file.text.starts_with("//!"))
        .map(|file| format!("{} has no header", file.path))
        .collect()
}

fn bulk(files: &[File]) -> Vec<String> {
    files
        .iter()
        .filter(|file| file.bytes > FILE_BYTES_MAX)
        .map(|file| format!("{} has {} bytes", file.path, file.bytes))
        .collect()
}

/// Banned markers, split so that this file does not violate the rule.
const LEFTOVERS: &[&str] = &[
    concat!("to", "do!"),
    concat!("unimplement", "ed!"),
    concat!("db", "g!"),
    concat!("FIX", "ME"),
    concat!("TO", "DO"),
    concat!("#[ign", "ore"),
];

fn leftovers(files: &[File]) -> Vec<String> {
    let code = [".rs", ".proto", ".toml", ".py", ".js", ".sh", ".yml", "/run"];
    let mut problems = Vec::new();
    // The console's libraries are kept as their authors published them.
    for file in files.iter().filter(|file| !file.path.starts_with("cli/console/web/vendor/")) {
        if file.path != "x" && !code.iter().any(|end| file.path.ends_with(end)) {
            continue;
        }
        for (number, line) in file.text.lines().enumerate() {
            for word in LEFTOVERS.iter().filter(|word| has_word(line, word)) {
                problems.push(format!("{}:{}: {word}", file.path, number + 1));
            }
        }
    }
    problems
}

fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| !line[..at].ends_with(is_name))
}

fn vague(files: &[File]) -> Vec<String> {
    files
        .iter()
        .filter(|file| {
            let name = file.path.rsplit('/').next().unwrap_or(&file.path);
            VAGUE.contains(&name)
        })
        .map(|file| format!("{} has a vague name", file.path))
        .collect()
}

fn extra_binaries(files: &[File]) -> Vec<String> {
    let mut problems = Vec::new();
    for folder in tree::crates(files) {
        let tests = format!("{folder}/tests/");
        for file in files.iter().filter(|file| file.is_rust()) {
            let Some(inside) = file.path.strip_prefix(&tests) else {
                continue;
            };
            let binary = !inside.contains('/')
                || inside.matches('/').count() == 1 && inside.ends_with("/main.rs");
            if binary && inside != "it/main.rs" {
                problems.push(format!("{} is a separate test binary", file.path));
            }
        }
    }
    problems
}
