//! Checks that `cli/features` selects the same features as the whole workspace with its tests.
//! Otherwise `./x test CRATE` and `./x sim` would each compile some dependencies again.

use std::collections::BTreeSet;

use super::{expect_none, graph};

#[test]
fn one_package_selects_the_features_of_the_workspace() {
    let missing = &selected(&["--workspace", "-e", "normal,build,dev"])
        - &selected(&["-p", "coracle-features", "-e", "normal,build"]);
    expect_none(
        "a build of one crate lacks these packages or features: add them to cli/features/Cargo.toml",
        &Vec::from_iter(missing),
    );
}

/// With them, every runtime reuses a pair of sockets from the process's first one. A daemon closes
/// those after its fork, and gives their numbers to other files.
#[test]
fn the_native_modules_lack_the_signals_of_tokio() {
    let packages = selected(&["-p", "coracle-python", "-p", "coracle-node", "-e", "normal"]);
    let has_signals = |line: &String| line.starts_with("tokio ") && line.contains("signal");
    expect_none(
        "only programs may select tokio's `signal` or `process`",
        &Vec::from_iter(packages.into_iter().filter(has_signals)),
    );
}

/// Returns each package with its features, except this one, on which nothing can depend.
fn selected(selection: &[&str]) -> BTreeSet<String> {
    let tree = graph::cargo(&[&["tree", "--prefix", "none", "-f", "{p} {f}"], selection].concat());
    let own = env!("CARGO_PKG_NAME");
    let lines = tree.lines().filter(|line| !line.is_empty() && !line.starts_with(own));
    let packages: BTreeSet<String> = lines.map(|line| line.replace(" (*)", "")).collect();
    assert!(packages.iter().any(|line| line.starts_with("tokio ")), "cargo tree printed {tree}");
    packages
}
