//! Checks that the imports of the data plane point one way.

use super::tree::{self, File, is_name};
use super::{expect_none, expect_one};

const SOURCES: &str = "server/request/src/";

/// Lists the paths that lead to a module which `lib.rs` declares later than their own.
fn upward_imports(files: &[File]) -> Vec<String> {
    let root = tree::find(files, &format!("{SOURCES}lib.rs")).unwrap();
    let declared =
        root.text.lines().filter_map(|line| line.strip_suffix(';')?.split("mod ").nth(1));
    let layers: Vec<&str> = declared.collect();
    let layer_of = |path: &str| {
        let name = path.split(|char| !is_name(char)).next()?;
        layers.iter().position(|layer| *layer == name)
    };
    let mut problems = Vec::new();
    for file in files {
        let Some(path) = file.path.strip_prefix(SOURCES) else { continue };
        let Some(own) = layer_of(path) else { continue };
        let to_root = "super::".repeat(path.split('/').count());
        for line in file.text.lines().filter(|line| !line.trim_start().starts_with("//")) {
            // `super` in an indented line may start from a module of tests.
            let relative = line.strip_prefix("use ").and_then(|it| it.strip_prefix(&to_root));
            // A list in braces has no layer, and could hide any.
            let mut targets = line.split("crate::").skip(1).chain(relative);
            if targets.any(|target| layer_of(target).is_none_or(|layer| layer > own)) {
                problems.push(format!("{}: {}", file.path, line.trim()));
            }
        }
    }
    problems
}

#[test]
fn the_data_plane_imports_only_lower_layers() {
    let rule = "A module of server/request may import only those that lib.rs declares before it.";
    expect_none(rule, &upward_imports(&tree::files()));
}

#[test]
fn an_import_of_a_feature_by_the_router_is_reported() {
    let file = |path, text| File::new(&format!("{SOURCES}{path}"), text);
    for import in ["use crate::queue::Lines;", "use super::super::queue;", "use crate::{queue};"] {
        let files = [
            file("lib.rs", "pub mod route;\nmod queue;"),
            file("queue.rs", "use crate::route::Router;"),
            file("route/forward.rs", import),
        ];
        expect_one(&upward_imports(&files), "route/forward.rs");
    }
}
