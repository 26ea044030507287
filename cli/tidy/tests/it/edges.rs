//! Checks the dependencies between our crates, and which crates may use certain packages.
//! ARCHITECTURE.md gives the reasons.

use std::collections::BTreeSet;

use super::graph::{self, Kind, PREFIX, Package};
use super::{expect_none, expect_one};

/// The workspace dependencies of each crate.
const EDGES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("storage", &[]),
    ("backup", &["proto"]),
    ("raft", &["proto", "storage"]),
    ("server", &["backup", "proto", "raft", "storage"]),
    ("client", &["proto"]),
    ("bridge", &["client", "proto"]),
    ("python", &["bridge"]),
    ("node", &["bridge"]),
    ("cli", &["backup", "client", "proto", "server"]),
    ("jepsen", &["backup", "client", "proto", "raft", "server", "storage"]),
    ("benches", &["client", "proto", "server", "storage"]),
];

/// Packages restricted to certain crates, so that replacing one stays local. `benches` measures raw
/// RocksDB as an upper bound.
const RESTRICTED: &[(&str, &[&str])] = &[
    ("napi", &["node"]),
    ("object_store", &["backup"]),
    ("openraft", &["raft"]),
    ("openraft-rt", &["raft"]),
    ("openraft-rt-tokio", &["raft"]),
    ("pyo3", &["python"]),
    ("rust-rocksdb", &["storage", "benches"]),
];

#[test]
fn crate_dependencies_match_the_architecture() {
    expect_none(
        "dependencies between our crates must match ARCHITECTURE.md (Crates); adding one is \
         a design decision",
        &wrong_edges(&graph::packages(), EDGES),
    );
}

#[test]
fn openraft_and_rocksdb_stay_in_one_crate() {
    expect_none(
        "only the crates in RESTRICTED may depend on these packages",
        &escaped(&graph::packages()),
    );
}

/// The crates with a build script. Neither generates code. That of `storage` checks whether
/// `./x setup` compiled RocksDB's fault-injection environment, which the power-loss tests need.
/// That of `node` passes linker flags.
const BUILD_SCRIPT_CRATES: &[&str] = &["storage", "node"];

#[test]
fn our_crates_have_no_build_scripts() {
    expect_none(
        "no build scripts: generate code in a test and check it in",
        &build_scripts(&graph::packages()),
    );
}

#[test]
fn the_rules_can_fail() {
    let edges: &[(&str, &[&str])] = &[("low", &[]), ("high", &["low"])];
    let package = |name: &str| Package::new(&format!("{PREFIX}{name}"), "0.1.0");
    let check = |low: Package, high: Package| wrong_edges(&[low, high], edges);
    let high = || package("high").needs("coracle-low", Kind::Normal);

    assert!(check(package("low"), high()).is_empty());
    assert!(check(package("low"), high().needs("serde", Kind::Normal)).is_empty());
    expect_one(&check(package("low"), package("high")), "does not depend on low");
    for kind in [Kind::Normal, Kind::Dev, Kind::Build] {
        let low = package("low").needs("coracle-high", kind);
        expect_one(&check(low, high()), "low → high");
    }
    expect_one(&wrong_edges(&[package("low"), high(), package("new")], edges), "new");
    expect_one(&wrong_edges(&[package("low")], edges), "high");

    for kind in [Kind::Normal, Kind::Dev] {
        expect_one(&escaped(&[package("server").needs("openraft", kind)]), "openraft");
    }
    expect_one(&escaped(&[package("raft").needs("rust-rocksdb", Kind::Normal)]), "rust-rocksdb");
    assert!(escaped(&[package("raft").needs("openraft", Kind::Normal)]).is_empty());
    assert!(escaped(&[package("benches").needs("rust-rocksdb", Kind::Normal)]).is_empty());

    let mut scripted = package("proto");
    scripted.build_script = true;
    expect_one(&build_scripts(&[scripted]), "proto");
}

/// Reports missing and unexpected dependencies, including those of tests.
fn wrong_edges(packages: &[Package], edges: &[(&str, &[&str])]) -> Vec<String> {
    let mut problems = Vec::new();
    let mut seen = BTreeSet::new();
    for package in packages {
        let Some(folder) = package.folder() else {
            continue;
        };
        seen.insert(folder);
        let Some((_, allowed)) = edges.iter().find(|(name, _)| *name == folder) else {
            problems.push(format!("{folder} is not in the graph"));
            continue;
        };
        let ours = || {
            let all = package.dependencies.iter();
            all.filter_map(|(name, kind)| Some((name.strip_prefix(PREFIX)?, *kind)))
        };
        for (other, kind) in ours().filter(|(other, _)| !allowed.contains(other)) {
            problems.push(format!("{folder} → {other} ({kind:?})"));
        }
        for other in *allowed {
            if !ours().any(|edge| edge == (*other, Kind::Normal)) {
                problems.push(format!("{folder} does not depend on {other}"));
            }
        }
    }
    for (folder, _) in edges.iter().filter(|(folder, _)| !seen.contains(folder)) {
        problems.push(format!("{folder} is in the graph but not in the workspace"));
    }
    problems
}

fn escaped(packages: &[Package]) -> Vec<String> {
    let mut problems = Vec::new();
    for package in packages {
        for (contained, homes) in RESTRICTED {
            let names = package.dependencies.iter().any(|(name, _)| name == contained);
            if names && package.folder().is_some_and(|folder| !homes.contains(&folder)) {
                problems.push(format!("{} depends on {contained}", package.name));
            }
        }
    }
    problems
}

fn build_scripts(packages: &[Package]) -> Vec<String> {
    packages
        .iter()
        .filter(|package| package.folder().is_some() && package.build_script)
        .filter(|package| {
            package.folder().is_some_and(|folder| !BUILD_SCRIPT_CRATES.contains(&folder))
        })
        .map(|package| format!("{} has a build script", package.name))
        .collect()
}
