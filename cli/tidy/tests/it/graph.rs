//! Reads the resolved dependency graph from cargo.

use std::process::Command;

use serde_json::Value;

use super::tree;

/// The start of the names of our packages.
pub(super) const PREFIX: &str = "coracle-";

/// Supported platforms. Dependencies that only other platforms need are ignored.
pub(super) const PLATFORMS: &[&str] = &["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];

/// The kind of a dependency.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) enum Kind {
    Normal,
    Dev,
    Build,
}

/// One version of one package. Fixtures use [`Package::new`].
pub(super) struct Package {
    pub(super) name: String,
    pub(super) version: String,
    /// Declared dependencies, by package name.
    pub(super) dependencies: Vec<(String, Kind)>,
    /// Whether the package has a build script.
    pub(super) build_script: bool,
    /// The native library that it declares to link.
    pub(super) links: Option<String>,
}

impl Package {
    pub(super) fn new(name: &str, version: &str) -> Package {
        Package {
            name: name.to_owned(),
            version: version.to_owned(),
            dependencies: Vec::new(),
            build_script: false,
            links: None,
        }
    }

    /// Adds a dependency to a fixture.
    pub(super) fn needs(mut self, name: &str, kind: Kind) -> Package {
        self.dependencies.push((name.to_owned(), kind));
        self
    }

    /// Returns the name of a workspace crate without [`PREFIX`], or `None` for a third-party package.
    pub(super) fn short_name(&self) -> Option<&str> {
        self.name.strip_prefix(PREFIX)
    }

    fn read(value: &Value) -> Package {
        let text = |key: &str| value[key].as_str().map(str::to_owned);
        let targets = value["targets"].as_array().into_iter().flatten();
        let mut kinds = targets.flat_map(|target| target["kind"].as_array().into_iter().flatten());
        let dependencies = value["dependencies"].as_array().into_iter().flatten();
        Package {
            name: text("name").expect("a package has a name"),
            version: text("version").expect("a package has a version"),
            dependencies: dependencies
                .map(|dependency| {
                    let name = dependency["name"].as_str().expect("a dependency has a name");
                    let kind = match dependency["kind"].as_str() {
                        Some("dev") => Kind::Dev,
                        Some("build") => Kind::Build,
                        _ => Kind::Normal,
                    };
                    (name.to_owned(), kind)
                })
                .collect(),
            build_script: kinds.any(|kind| kind == "custom-build"),
            links: text("links"),
        }
    }
}

/// Returns every package in the resolved graph, including ours.
pub(super) fn packages() -> Vec<Package> {
    let mut arguments = vec!["metadata", "--format-version", "1"];
    for platform in PLATFORMS {
        arguments.extend(["--filter-platform", platform]);
    }
    let metadata: Value =
        serde_json::from_str(&cargo(&arguments)).expect("cargo metadata prints JSON");
    let packages = metadata["packages"].as_array();
    packages.expect("metadata lists packages").iter().map(Package::read).collect()
}

/// Returns the packages that some build compiles. The resolved graph also has optional dependencies
/// that a feature merely mentions.
pub(super) fn compiled_packages() -> Vec<Package> {
    let mut arguments = vec!["tree", "--workspace", "--all-features", "-e", "normal,build,dev"];
    arguments.extend(["--prefix", "none", "--format", "{p}"]);
    arguments.extend(PLATFORMS.iter().flat_map(|platform| ["--target", platform]));
    let tree = cargo(&arguments);
    let is_compiled = |package: &Package| {
        let version = format!("v{}", package.version);
        tree.lines().any(|line| line.split(' ').take(2).eq([&*package.name, &*version]))
    };
    let compiled: Vec<_> = packages().into_iter().filter(is_compiled).collect();
    assert!(compiled.iter().any(|package| package.name == "tokio"), "cargo tree printed {tree}");
    compiled
}

/// Runs cargo offline, without changing `Cargo.lock`, and returns its output.
pub(super) fn cargo(arguments: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(arguments)
        .args(["--offline", "--locked"])
        .current_dir(tree::root())
        .output()
        .expect("cargo runs these tests, so it can be started");
    assert!(
        output.status.success(),
        "cargo {} failed (has `cargo fetch --locked`, or `./x setup`, been run?):\n{}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("cargo prints UTF-8")
}
