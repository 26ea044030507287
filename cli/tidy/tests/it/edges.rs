//! Checks the dependencies between our crates, and which crates may use certain packages.
//! ARCHITECTURE.md gives the reasons.

use super::graph::{self, Kind, PREFIX, Package};
use super::{expect_none, expect_one};

/// The workspace dependencies of each crate.
const EDGES: &Edges = &[
    ("proto", &[]),
    ("storage-env", &[]),
    ("storage", &["storage-env"]),
    ("backup", &["proto", "storage-env"]),
    ("raft", &["proto", "storage", "storage-env"]),
    ("server-base", &["backup", "proto", "storage-env"]),
    ("server-security", &["proto", "server-base", "storage-env"]),
    ("server-diagnosis", &["proto", "storage-env"]),
    ("server-planner", &["proto", "storage-env"]),
    (
        "server-request",
        &["proto", "raft", "server-base", "server-security", "storage", "storage-env"],
    ),
    (
        "server-control",
        &[
            "backup",
            "proto",
            "raft",
            "server-base",
            "server-planner",
            "server-security",
            "storage",
            "storage-env",
        ],
    ),
    (
        "server",
        &[
            "backup",
            "proto",
            "raft",
            "server-base",
            "server-control",
            "server-diagnosis",
            "server-request",
            "server-security",
            "storage",
            "storage-env",
        ],
    ),
    ("client", &["proto"]),
    ("bridge", &["client", "proto"]),
    ("python", &["bridge"]),
    ("node", &["bridge"]),
    ("cli-base", &["backup", "client", "proto", "server-base", "server-diagnosis"]),
    ("cli-data", &["backup", "cli-base", "client", "proto"]),
    (
        "cli-admin",
        &[
            "backup",
            "cli-base",
            "client",
            "proto",
            "server-base",
            "server-diagnosis",
            "server-security",
        ],
    ),
    (
        "cli-backup",
        &[
            "backup",
            "cli-base",
            "client",
            "proto",
            "server-diagnosis",
            "server-security",
            "storage-env",
        ],
    ),
    (
        "cli-commands",
        &[
            "backup",
            "cli-admin",
            "cli-backup",
            "cli-base",
            "cli-data",
            "client",
            "proto",
            "server-base",
        ],
    ),
    ("cli-console", &["cli-admin", "cli-base", "cli-commands", "client", "proto"]),
    (
        "cli",
        &[
            "cli-base",
            "cli-commands",
            "cli-console",
            "cli-data",
            "client",
            "proto",
            "server",
            "server-base",
            "server-security",
        ],
    ),
    ("cli-tidy", &[]),
    ("jepsen-check", &["client", "proto", "storage-env"]),
    ("jepsen-cluster", &["client", "proto", "server-base"]),
    (
        "jepsen-live",
        &[
            "backup",
            "client",
            "jepsen-check",
            "jepsen-cluster",
            "proto",
            "server-base",
            "server-diagnosis",
            "storage-env",
        ],
    ),
    (
        "jepsen",
        &[
            "backup",
            "cli-base",
            "cli-commands",
            "client",
            "jepsen-check",
            "jepsen-live",
            "proto",
            "raft",
            "server",
            "server-base",
            "server-planner",
            "storage",
            "storage-env",
        ],
    ),
    ("benches", &["client", "jepsen-cluster", "proto", "server-base"]),
];

/// Further dependencies that only a crate's tests have.
const TEST_EDGES: &Edges = &[("cli", &["jepsen-live", "server-diagnosis"])];

/// The crate that only selects the features of the whole workspace. It depends on every other crate
/// and is never built.
const FEATURES: &str = "features";

/// Crates with their dependencies, by package name without [`PREFIX`].
type Edges = [(&'static str, &'static [&'static str])];

/// Packages restricted to certain crates, so that replacing one stays local.
const RESTRICTED: &[(&str, &[&str])] = &[
    ("napi", &["node"]),
    ("object_store", &["backup"]),
    ("openraft", &["raft"]),
    ("openraft-rt", &["raft"]),
    ("openraft-rt-tokio", &["raft"]),
    ("pyo3", &["python"]),
    ("rust-librocksdb-sys", &["storage"]),
    ("rust-rocksdb", &["storage"]),
];

#[test]
fn crate_dependencies_match_the_architecture() {
    expect_none(
        "dependencies between our crates must match ARCHITECTURE.md (Crates); adding one is \
         a design decision",
        &wrong_edges(&graph::packages(), EDGES, TEST_EDGES),
    );
}

#[test]
fn openraft_and_rocksdb_stay_in_one_crate() {
    expect_none(
        "only the crates in RESTRICTED may depend on these packages",
        &escaped(&graph::packages()),
    );
}

/// The crates with a build script. That of `storage` reads RocksDB's version, and
/// compiles its fault-injection environment, which the power-loss tests need.
/// That of `node` passes linker flags, and that of `cli-console` lists the page's files.
const BUILD_SCRIPT_CRATES: &[&str] = &["storage", "node", "cli-console"];

#[test]
fn our_crates_have_no_build_scripts() {
    expect_none(
        "no build scripts: generate code in a test and check it in",
        &build_scripts(&graph::packages()),
    );
}

#[test]
fn the_rules_can_fail() {
    let edges: &Edges = &[("low", &[]), ("high", &["low"])];
    let package = |name: &str| Package::new(&format!("{PREFIX}{name}"), "0.1.0");
    let check = |low: Package, high: Package| wrong_edges(&[low, high], edges, &[]);
    let high = || package("high").needs("coracle-low", Kind::Normal);

    assert!(check(package("low"), high()).is_empty());
    assert!(check(package("low"), high().needs("serde", Kind::Normal)).is_empty());
    expect_one(&check(package("low"), package("high")), "does not depend on low");
    for kind in [Kind::Normal, Kind::Dev, Kind::Build] {
        let low = package("low").needs("coracle-high", kind);
        expect_one(&check(low, high()), "low → high");
    }
    expect_one(&wrong_edges(&[package("low"), high(), package("new")], edges, &[]), "new");
    expect_one(&wrong_edges(&[package("low")], edges, &[]), "high");

    let in_tests = |low: Package| wrong_edges(&[low, high()], edges, &[("low", &["high"])]);
    assert!(in_tests(package("low").needs("coracle-high", Kind::Dev)).is_empty());
    expect_one(&in_tests(package("low")), "does not depend on high (Dev)");
    assert!(!in_tests(package("low").needs("coracle-high", Kind::Normal)).is_empty());

    let features = || package(FEATURES).needs("coracle-low", Kind::Normal);
    assert!(wrong_edges(&[package("low"), high(), features()], edges, &[]).is_empty());
    assert!(escaped(&[features().needs("openraft", Kind::Normal)]).is_empty());

    for kind in [Kind::Normal, Kind::Dev] {
        expect_one(&escaped(&[package("server").needs("openraft", kind)]), "openraft");
    }
    expect_one(&escaped(&[package("raft").needs("rust-rocksdb", Kind::Normal)]), "rust-rocksdb");
    assert!(escaped(&[package("raft").needs("openraft", Kind::Normal)]).is_empty());
    assert!(escaped(&[package("storage").needs("rust-rocksdb", Kind::Normal)]).is_empty());

    let mut scripted = package("proto");
    scripted.build_script = true;
    expect_one(&build_scripts(&[scripted]), "proto");
}

/// Returns our crates but [`FEATURES`], with their short names.
fn checked(packages: &[Package]) -> impl Iterator<Item = (&str, &Package)> {
    let ours = packages.iter().filter_map(|package| Some((package.short_name()?, package)));
    ours.filter(|(name, _)| *name != FEATURES)
}

/// Reports missing and unexpected dependencies, including those of tests.
fn wrong_edges(packages: &[Package], edges: &Edges, test_edges: &Edges) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, package) in checked(packages) {
        let listed = |edges: &Edges| edges.iter().find(|row| row.0 == name).map(|row| row.1);
        let Some(normal) = listed(edges) else {
            problems.push(format!("{name} is not in the graph"));
            continue;
        };
        let in_tests = listed(test_edges).unwrap_or_default();
        let all = package.dependencies.iter();
        let ours: Vec<_> =
            all.filter_map(|(other, kind)| Some((other.strip_prefix(PREFIX)?, *kind))).collect();
        for (other, kind) in &ours {
            let is_allowed =
                normal.contains(other) || *kind == Kind::Dev && in_tests.contains(other);
            if !is_allowed {
                problems.push(format!("{name} → {other} ({kind:?})"));
            }
        }
        for (others, kind) in [(normal, Kind::Normal), (in_tests, Kind::Dev)] {
            for other in others.iter().filter(|other| !ours.contains(&(**other, kind))) {
                problems.push(format!("{name} does not depend on {other} ({kind:?})"));
            }
        }
    }
    for (name, _) in edges {
        if !checked(packages).any(|(other, _)| other == *name) {
            problems.push(format!("{name} is in the graph but not in the workspace"));
        }
    }
    problems
}

fn escaped(packages: &[Package]) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, package) in checked(packages) {
        for (restricted, homes) in RESTRICTED {
            let uses = package.dependencies.iter().any(|(other, _)| other == restricted);
            if uses && !homes.contains(&name) {
                problems.push(format!("{} depends on {restricted}", package.name));
            }
        }
    }
    problems
}

fn build_scripts(packages: &[Package]) -> Vec<String> {
    packages
        .iter()
        .filter(|package| package.build_script)
        .filter(|package| package.short_name().is_some_and(|it| !BUILD_SCRIPT_CRATES.contains(&it)))
        .map(|package| format!("{} has a build script", package.name))
        .collect()
}
