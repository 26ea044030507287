//! Checks that the Python and npm packages have the version of the workspace.

use serde_json::Value;

use super::tree::{self, File};
use super::{expect_none, expect_one};

const PYTHON: &str = "client/python/pyproject.toml";
const NODE: [&str; 2] = ["client/node/package.json", "client/node/package-lock.json"];

#[test]
fn all_packages_have_one_version() {
    expect_none("the clients carry the server's version", &other_versions(&tree::files()));
}

#[test]
fn the_rule_can_fail() {
    let case = |python: &str, node: &str| {
        other_versions(&[
            File::new("Cargo.toml", "workspace.package.version = \"1.0.0\""),
            File::new(PYTHON, python),
            File::new(NODE[0], &format!("{{\"version\": \"{node}\"}}")),
            File::new(NODE[1], "{\"version\": \"1.0.0\"}"),
        ])
    };
    let dynamic = "project.dynamic = [\"version\"]";
    expect_one(&case("project.version = \"1.0.1\"", "1.0.0"), "pyproject.toml");
    expect_one(&case(dynamic, "1.0.1"), "package.json");
    assert!(case(dynamic, "1.0.0").is_empty());
}

fn other_versions(files: &[File]) -> Vec<String> {
    let text = |path: &str| tree::find(files, path).unwrap().text.as_str();
    let [cargo, python] =
        ["Cargo.toml", PYTHON].map(|path| toml::from_str::<Value>(text(path)).unwrap());
    let wanted = &cargo["workspace"]["package"]["version"];
    let mut problems = Vec::new();
    // maturin takes a dynamic version from the crate.
    let dynamic = python["project"]["dynamic"].as_array();
    if !dynamic.is_some_and(|fields| fields.contains(&Value::from("version"))) {
        problems.push(format!("{PYTHON} must list \"version\" as dynamic"));
    }
    for path in NODE {
        let manifest: Value = serde_json::from_str(text(path)).unwrap();
        if manifest["version"] != *wanted {
            problems.push(format!("{path} has version {}, not {wanted}", manifest["version"]));
        }
    }
    problems
}
