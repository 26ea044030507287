//! Checks that `THIRD-PARTY-LICENSES.md` is current. `./x fix` regenerates it, and cargo-deny
//! checks that the licences are allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;

use super::graph::{PLATFORMS, PREFIX, cargo};
use super::tree;

const PATH: &str = "THIRD-PARTY-LICENSES.md";

const HEAD: &str = "\
# Third-party licences

<!-- Generated from Cargo.lock: `./x fix` writes this file, a test compares it. -->

Coracle itself is under MIT or Apache-2.0, as you choose (`LICENSE-MIT`, `LICENSE-APACHE`). These
are the packages of others for Linux on x86-64 and arm64. Every package brings the full text of its
licence in its sources on crates.io. `Cargo.lock` has the versions, and so has the file
`THIRD-PARTY-LICENSES.txt`, which our packages install with those texts.

Five of them bring C and C++ sources that are compiled in: `rust-librocksdb-sys` RocksDB, which we
take under Apache-2.0 (it is also offered under GPL-2.0), with parts of LevelDB under BSD-3-Clause;
`lz4-sys` the LZ4 library, and `tikv-jemalloc-sys` jemalloc, both under BSD-2-Clause;
`zstd-sys` Zstandard, under BSD-3-Clause; `aws-lc-sys` AWS-LC, a fork of BoringSSL, under the
licences in the table.

The console's page contains lit-html, under BSD-3-Clause, and uPlot, under MIT. Their licences are
beside them in `cli/console/web/vendor`, and `cli/console/package.json` has their versions.
";

#[test]
fn third_party_licences_are_current() {
    // The configuration of a release build.
    let released = ["-p", "coracle-cli", "--all-features", "-e", "normal,no-proc-macro"];
    let program = listed(&released);
    let modules =
        listed(&["-p", "coracle-python", "-p", "coracle-node", "-e", "normal,no-proc-macro"]);
    let all = listed(&["--workspace", "--all-features", "-e", "normal,build,dev"]);
    let wanted = page(&program, &modules, &all);
    let path = tree::root().join(PATH);
    if std::env::var_os("CORACLE_REGENERATE").is_some_and(|value| value == "1") {
        fs::write(&path, &wanted).expect("the checkout is writable");
        return;
    }
    let found = fs::read_to_string(&path).unwrap_or_default();
    if let Some(difference) = difference(&wanted, &found) {
        panic!("{PATH} does not match Cargo.lock; `./x fix` regenerates it\n\n{difference}");
    }
}

#[test]
fn the_rule_can_fail() {
    let line = |name: &str| (name.to_owned(), "MIT".to_owned());
    let one = page(&[line("a")].into(), &Lines::new(), &[line("a"), line("b")].into());
    assert_eq!(difference(&one, &one), None);
    let two = page(&[line("a")].into(), &Lines::new(), &[line("a"), line("c")].into());
    assert_eq!(
        difference(&two, &one).as_deref(),
        Some("  missing: | MIT | c |\n  extra: | MIT | b |\n")
    );
    assert!(difference(&one, &one.replace("Coracle itself", "Coracle")).is_some());
    assert_eq!(
        parse("a v1.0.0|MIT\ncoracle-b v0.1.0 (/home/c)|MIT\nd v2.0.0 (proc-macro)|\n"),
        [line("a"), ("d".to_owned(), "not given".to_owned())].into()
    );
    assert_eq!(parse("a v1.0.0|MIT\na v1.0.0|MIT (*)\n"), [line("a")].into());
}

/// Name and licence.
type Lines = BTreeSet<(String, String)>;

/// Lists packages with `cargo tree`, because `cargo metadata` includes disabled optional
/// dependencies.
fn listed(selection: &[&str]) -> Lines {
    let mut arguments = vec!["tree", "--prefix", "none", "--format", "{p}|{l}"];
    arguments.extend(selection);
    for platform in PLATFORMS {
        arguments.extend(["--target", platform]);
    }
    parse(&cargo(&arguments))
}

fn parse(tree: &str) -> Lines {
    let mut lines = Lines::new();
    for line in tree.lines() {
        // Cargo marks a package whose dependencies it has listed before.
        let Some((package, licence)) = line.trim_end_matches(" (*)").rsplit_once('|') else {
            continue;
        };
        let Some((name, _version)) = package.split_once(' ') else {
            continue;
        };
        if name.starts_with(PREFIX) {
            continue;
        }
        let licence = if licence.is_empty() { "not given" } else { licence };
        lines.insert((name.to_owned(), licence.to_owned()));
    }
    lines
}

fn page(program: &Lines, modules: &Lines, all: &Lines) -> String {
    let mut page = HEAD.to_owned();
    table(&mut page, "In the program `coracle`", program);
    table(&mut page, "Additionally in the Python and Node.js packages", &(modules - program));
    table(&mut page, "Only in the build, the tests and the tools", &(all - &(program | modules)));
    page
}

fn table(page: &mut String, title: &str, lines: &Lines) {
    let mut write = |text: String| page.write_str(&text).expect("infallible on a String");
    write(format!("\n## {title}\n\n| licence | packages |\n|---|---|\n"));
    let mut by_licence: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, licence) in lines {
        by_licence.entry(licence).or_default().push(name);
    }
    for (licence, names) in by_licence {
        write(format!("| {licence} | {} |\n", names.join(", ")));
    }
}

fn difference(wanted: &str, found: &str) -> Option<String> {
    if wanted == found {
        return None;
    }
    let wanted: BTreeSet<&str> = wanted.lines().collect();
    let found: BTreeSet<&str> = found.lines().collect();
    let mut shown = String::new();
    for (what, lines) in [("missing", &wanted - &found), ("extra", &found - &wanted)] {
        for line in lines.iter().take(20) {
            writeln!(shown, "  {what}: {line}").expect("infallible on a String");
        }
    }
    if shown.is_empty() {
        shown.push_str("  the same lines in another order\n");
    }
    Some(shown)
}
