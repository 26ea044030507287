//! Checks that every native library is listed with its purpose. cargo-deny checks licences and bans
//! (`.config/deny.toml`), but has no such rule.

use super::graph::{self, Package};
use super::{expect_none, expect_one};

/// Allowed native libraries, with their purpose. A name may be followed by `_` and a version.
const NATIVE: &[(&str, &str)] = &[
    ("rocksdb", "a replica's state"),
    ("lz4", "RocksDB's compression"),
    ("clang", "reads RocksDB's header while its binding is built"),
    ("aws_lc", "the cryptography of TLS, certificates and JWTs"),
    ("zstd", "the compression of backups"),
    ("jemalloc", "the allocator of release builds"),
    ("python", "not linked; the interpreter that loads the Python module"),
    ("pyo3-python", "not a library; enforces a single version of PyO3"),
    ("prettyplease02", "not a library; enforces a single version of the code formatter"),
    ("prettyplease03", "the same, for the version that another code generator needs"),
];

#[test]
fn native_code_is_listed() {
    expect_none(
        "a native library adds build and update costs: list it here with its reason, and in \
         THIRD-PARTY-LICENSES.md",
        &unlisted_native(&graph::compiled_packages()),
    );
}

#[test]
fn the_rule_can_fail() {
    let mut native = Package::new("a-sys", "1.0.0");
    native.links = Some("a".to_owned());
    expect_one(&unlisted_native(&[native]), "a-sys");
}

fn unlisted_native(packages: &[Package]) -> Vec<String> {
    let mut problems = Vec::new();
    for package in packages {
        let Some(library) = &package.links else {
            continue;
        };
        let is_listed = |known: &str| library == known || library.starts_with(&format!("{known}_"));
        if !NATIVE.iter().any(|(known, _)| is_listed(known)) {
            problems.push(format!("{} links {library}", package.name));
        }
    }
    problems
}
