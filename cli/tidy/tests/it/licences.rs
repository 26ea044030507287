//! Checks all resolved packages for allowed licences, bans and duplicate versions. Does not check
//! security advisories, which would need network access.

use std::collections::BTreeMap;

use super::graph::{self, Package};
use super::{expect_none, expect_one};

/// Permissive licences that are compatible with both of ours.
const ALLOWED: &[&str] = &[
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Zlib",
];

/// Banned packages, with the reason.
const BANNED: &[(&str, &str)] = &[
    ("openssl", "a system library; TLS is rustls"),
    ("openssl-sys", "a system library; TLS is rustls"),
    ("native-tls", "picks the system's TLS; ours is rustls"),
    ("ring", "aws-lc-rs is the crypto provider; a second one panics at the first handshake"),
    ("rocksdb", "the old binding; ours is the maintained fork, rust-rocksdb"),
    ("librocksdb-sys", "a second RocksDB in one program"),
    ("async-std", "a second async runtime"),
    ("fs2", "no longer maintained"),
];

/// Packages limited to one version, because two would be incompatible or double the binary's size.
const ONCE: &[&str] = &[
    "openraft",
    "prost",
    "prost-types",
    "rust-librocksdb-sys",
    "rust-rocksdb",
    "tokio",
    "tonic",
    "tonic-prost",
];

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
];

#[test]
fn every_licence_is_allowed() {
    expect_none(
        "every package must have an allowed licence; only the project owner can allow another",
        &not_allowed(&graph::packages()),
    );
}

#[test]
fn no_banned_packages() {
    expect_none("these packages are banned", &banned(&graph::compiled_packages()));
}

#[test]
fn key_packages_have_one_version() {
    expect_none("one version only", &doubled(&graph::packages()));
}

#[test]
fn native_code_is_listed() {
    expect_none(
        "a native library adds build and update costs: list it here with its reason, and in \
         THIRD-PARTY-LICENSES.md",
        &unlisted_native(&graph::compiled_packages()),
    );
}

#[test]
fn the_rules_can_fail() {
    let licensed = |licence: Option<&str>| {
        let mut package = Package::new("a", "1.0.0");
        package.licence = licence.map(str::to_owned);
        not_allowed(&[package])
    };
    expect_one(&licensed(None), "none");
    expect_one(&licensed(Some("GPL-3.0")), "GPL-3.0");
    expect_one(&licensed(Some("MIT OR (")), "can't be read");
    assert!(licensed(Some("GPL-3.0 OR MIT")).is_empty());

    expect_one(&banned(&[Package::new("openssl", "1.0.0")]), "openssl");
    expect_one(&banned(&[Package::new("ring", "1.0.0")]), "ring");
    expect_one(
        &doubled(&[Package::new("prost", "1.0.0"), Package::new("prost", "2.0.0")]),
        "prost",
    );
    assert!(doubled(&[Package::new("syn", "1.0.0"), Package::new("syn", "2.0.0")]).is_empty());
    let mut native = Package::new("a-sys", "1.0.0");
    native.links = Some("a".to_owned());
    expect_one(&unlisted_native(&[native]), "a-sys");
}

#[test]
fn spdx_expressions_are_evaluated() {
    for (expression, good) in [
        ("MIT", true),
        ("MIT/Apache-2.0", true),
        ("GPL-2.0 / MIT", true),
        ("GPL-2.0 OR LGPL-3.0", false),
        ("MIT AND GPL-2.0", false),
        ("(GPL-2.0 OR MIT) AND Unicode-3.0", true),
        ("GPL-2.0 AND ISC OR MIT", true),
        ("MIT OR ISC AND GPL-2.0", true),
        ("Apache-2.0 WITH LLVM-exception", true),
        ("MIT WITH something", false),
    ] {
        assert_eq!(allowed(expression), Ok(good), "{expression}");
    }
    for broken in ["", "MIT OR", "(MIT", "MIT)", "MIT ISC", "AND MIT"] {
        assert!(allowed(broken).is_err(), "{broken}");
    }
}

fn not_allowed(packages: &[Package]) -> Vec<String> {
    let mut problems = Vec::new();
    for package in packages {
        let Package { name, version, .. } = package;
        match package.licence.as_deref().map(|text| (text, allowed(text))) {
            Some((_, Ok(true))) => {}
            Some((text, Ok(false))) => problems.push(format!("{name} {version}: {text}")),
            Some((text, Err(()))) => {
                problems.push(format!("{name} {version}: {text:?} can't be read"));
            }
            None => problems.push(format!("{name} {version}: none given")),
        }
    }
    problems
}

fn banned(packages: &[Package]) -> Vec<String> {
    let mut problems = Vec::new();
    for package in packages {
        for (_, reason) in BANNED.iter().filter(|(name, _)| *name == package.name) {
            problems.push(format!("{} {}: {reason}", package.name, package.version));
        }
    }
    problems
}

fn doubled(packages: &[Package]) -> Vec<String> {
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for package in packages.iter().filter(|package| ONCE.contains(&package.name.as_str())) {
        versions.entry(&package.name).or_default().push(&package.version);
    }
    versions.retain(|_, versions| versions.len() > 1);
    versions.iter().map(|(name, versions)| format!("{name}: {}", versions.join(", "))).collect()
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

/// Returns whether allowed licences satisfy the SPDX expression. `AND` binds tighter than `OR`, and
/// the legacy `/` means `OR`.
fn allowed(expression: &str) -> Result<bool, ()> {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let mut tokens: Vec<&str> = spaced.split_whitespace().rev().collect();
    let good = either(&mut tokens)?;
    if tokens.is_empty() { Ok(good) } else { Err(()) }
}

fn either(tokens: &mut Vec<&str>) -> Result<bool, ()> {
    let mut good = both(tokens)?;
    while tokens.pop_if(|token| *token == "OR").is_some() {
        good |= both(tokens)?;
    }
    Ok(good)
}

fn both(tokens: &mut Vec<&str>) -> Result<bool, ()> {
    let mut good = one(tokens)?;
    while tokens.pop_if(|token| *token == "AND").is_some() {
        good &= one(tokens)?;
    }
    Ok(good)
}

fn one(tokens: &mut Vec<&str>) -> Result<bool, ()> {
    match tokens.pop() {
        Some("(") => {
            let good = either(tokens)?;
            (tokens.pop() == Some(")")).then_some(good).ok_or(())
        }
        None | Some(")" | "OR" | "AND" | "WITH") => Err(()),
        Some(licence) => {
            let mut licence = licence.to_owned();
            if tokens.pop_if(|token| *token == "WITH").is_some() {
                licence = format!("{licence} WITH {}", tokens.pop().ok_or(())?);
            }
            Ok(ALLOWED.contains(&licence.as_str()))
        }
    }
}
