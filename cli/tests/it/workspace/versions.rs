//! Checks that the Python and npm packages have the version of the workspace.

use super::tree::{self, File};
use super::{expect_none, expect_one};

/// Each manifest, and the JSON pointer to its version. The first is the reference.
const VERSIONS: [(&str, &str); 4] = [
    ("Cargo.toml", "/workspace/package/version"),
    ("client/python/pyproject.toml", "/project/version"),
    ("client/node/package.json", "/version"),
    ("client/node/package-lock.json", "/version"),
];

#[test]
fn all_packages_have_one_version() {
    expect_none("the clients carry the server's version", &other_versions(&tree::files()));
}

#[test]
fn the_rule_can_fail() {
    let case = |python: &str, node: &str| {
        other_versions(&[
            File::new(VERSIONS[0].0, "workspace.package.version = \"1.0.0\""),
            File::new(VERSIONS[1].0, &format!("project.version = \"{python}\"")),
            File::new(VERSIONS[2].0, &format!("{{\"version\": \"{node}\"}}")),
            File::new(VERSIONS[3].0, "{\"version\": \"1.0.0\"}"),
        ])
    };
    expect_one(&case("1.0.1", "1.0.0"), "pyproject.toml");
    expect_one(&case("1.0.0", "1.0.1"), "package.json");
    assert!(case("1.0.0", "1.0.0").is_empty());
    assert_eq!(other_versions(&[]).len(), VERSIONS.len());
}

fn other_versions(files: &[File]) -> Vec<String> {
    let found = VERSIONS.map(|(path, pointer)| (path, version(files, path, pointer)));
    let wanted = &found[0].1;
    let problem = |(path, version): &(&str, Option<String>)| match version {
        None => Some(format!("{path} has no version")),
        Some(text) => (version != wanted).then(|| format!("{path} has version {text}")),
    };
    found.iter().filter_map(problem).collect()
}

fn version(files: &[File], path: &str, pointer: &str) -> Option<String> {
    let text = &tree::find(files, path)?.text;
    let manifest: serde_json::Value = match path.ends_with(".toml") {
        true => toml::from_str(text).ok()?,
        false => serde_json::from_str(text).ok()?,
    };
    Some(manifest.pointer(pointer)?.as_str()?.to_owned())
}
