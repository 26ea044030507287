//! Checks the imports between the files of a crate: they form no cycle, and the server's data plane
//! and control plane never import each other.
//!
//! A file depends on the files that define the items it names. Re-exports are followed to the
//! definition and are no dependency themselves. Test code is exempt.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::rust::{code, is_name, leaves, name, without_tests};
use super::tree::{self, File};
use super::{expect_none, expect_one};

/// Files that define a trait and list its implementations, which are in their folder.
const REGISTRIES: &[&str] = &["jepsen/src/chaos/fault.rs", "jepsen/src/invariant.rs"];

const PLANES: [&str; 2] = ["server/src/request", "server/src/control"];

/// The dependencies of each file, with the names that cause them.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<String>>>;

#[test]
fn files_form_no_import_cycle() {
    expect_none(
        "move the shared definition to a file that both can import",
        &cycles(&graph(&tree::files())),
    );
}

#[test]
fn data_plane_and_control_plane_are_independent() {
    let files = tree::files();
    let graph = graph(&files);
    assert!(PLANES.iter().all(|plane| graph.keys().any(|file| file.starts_with(plane))));
    expect_none("only rpc/ and node/ join the two planes", &plane_crossings(&graph));
}

#[test]
fn the_rules_can_fail() {
    let files = |text: &str| {
        [
            File::new("server/src/lib.rs", "mod request; mod control; pub use control::Plan;"),
            File::new("server/src/control.rs", "mod plan; pub(crate) use plan::Plan;"),
            File::new("server/src/control/plan.rs", "use crate::request::Get; struct Plan;"),
            File::new("server/src/request.rs", text),
        ]
    };
    for wrong in [
        "use crate::control::plan::Plan;",
        "use crate::{Plan as Alias};",
        "use super::control::{self}; fn f() -> control::Plan {}",
        "fn f() { crate::control::Plan::new() }",
    ] {
        expect_one(&cycles(&graph(&files(wrong))), "control/plan.rs");
        assert_eq!(plane_crossings(&graph(&files(wrong))).len(), 2, "{wrong}");
    }
    for right in ["pub use crate::Plan;", "// crate::Plan", "#[cfg(test)]\nuse crate::Plan;"] {
        assert!(cycles(&graph(&files(right))).is_empty(), "{right}");
    }
}

fn plane_crossings(graph: &Graph<'_>) -> Vec<String> {
    let plane = |file: &str| PLANES.iter().position(|plane| file.starts_with(plane));
    let edges = graph.iter().flat_map(|(from, used)| used.keys().map(move |to| (from, to)));
    edges
        .filter(|(from, to)| plane(from).zip(plane(to)).is_some_and(|(a, b)| a != b))
        .map(|(from, to)| format!("{from} imports {to}"))
        .collect()
}

/// Reports the shortest cycle through each file that no reported cycle contains yet.
fn cycles(graph: &Graph<'_>) -> Vec<String> {
    let (mut reported, mut problems) = (BTreeSet::new(), Vec::new());
    for start in graph.keys() {
        if !reported.contains(start)
            && let Some(cycle) = shortest_cycle(graph, start)
        {
            let step = |pair: &[&str]| format!("{:?} of {}", graph[pair[0]][pair[1]], pair[1]);
            let steps: Vec<String> = cycle.windows(2).map(step).collect();
            problems.push(format!("{start} uses {}", steps.join(", which uses ")));
            reported.extend(cycle);
        }
    }
    problems
}

fn shortest_cycle<'a>(graph: &Graph<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut visited, mut paths) = (BTreeSet::new(), VecDeque::from([vec![start]]));
    while let Some(path) = paths.pop_front() {
        for next in graph[path[path.len() - 1]].keys().filter(|next| visited.insert(**next)) {
            let longer = [&path[..], &[*next]].concat();
            if *next == start {
                return Some(longer);
            }
            paths.push_back(longer);
        }
    }
    None
}

/// The names in one source file.
struct Module<'a> {
    file: &'a str,
    /// Imported paths, by the name that they have in this file.
    imports: BTreeMap<String, String>,
    /// Paths that the file uses.
    paths: BTreeSet<String>,
}

/// Modules by their file's path without the extension; a crate root is its `src` folder.
type Modules<'a> = BTreeMap<&'a str, Module<'a>>;

fn graph(files: &[File]) -> Graph<'_> {
    let is_source = |file: &&File| {
        let is_test = file.path.contains("/tests/") || file.path.ends_with("tests.rs");
        file.is_rust() && file.path.contains("/src/") && !is_test && !file.is_generated()
    };
    let modules: Modules<'_> = (files.iter().filter(is_source))
        .map(|file| {
            let stem = file.path.trim_end_matches(".rs");
            (stem.trim_end_matches("/lib").trim_end_matches("/mod"), parse(file))
        })
        .collect();
    let mut graph = Graph::new();
    for (key, module) in &modules {
        let used = graph.entry(module.file).or_default();
        for (to, item) in module.paths.iter().filter_map(|path| resolve(&modules, key, path)) {
            let is_listed = REGISTRIES.contains(&module.file) && to.starts_with(&format!("{key}/"));
            if to != module.file && !is_listed {
                used.entry(to).or_default().insert(item);
            }
        }
    }
    graph
}

fn parse(file: &File) -> Module<'_> {
    let code = without_tests(&code(&file.text));
    let mut module = Module { file: &file.path, imports: BTreeMap::new(), paths: BTreeSet::new() };
    let (mut rest, mut is_public) = (code.as_str(), false);
    while let Some(start) = rest.find(is_name) {
        let (before, text) = rest.split_at(start);
        let mut end = name(text).len();
        while text[end..].starts_with("::") && !name(&text[end + 2..]).is_empty() {
            end += 2 + name(&text[end + 2..]).len();
        }
        let word = &text[..end];
        if word == "use" && text[end..].starts_with(' ') {
            end = text.find(';').unwrap_or(text.len());
            for (path, alias) in leaves(&text["use".len()..end]) {
                let path = path.trim_end_matches("::self");
                let last = path.rsplit("::").next().unwrap_or(path).to_owned();
                module.imports.insert(if alias == "self" { last } else { alias }, path.to_owned());
                module.paths.extend((!is_public).then(|| path.to_owned()));
            }
        } else if word == "pub" && text[end..].starts_with('(') {
            end = text.find(')').unwrap_or(end);
        } else if !before.ends_with('.') || before.ends_with("..") {
            module.paths.insert(word.to_owned());
        }
        is_public = word == "pub";
        rest = &text[end..];
    }
    module
}

/// Returns the file and name of the item that `path` means in module `from`.
fn resolve<'a>(modules: &Modules<'a>, from: &str, path: &str) -> Option<(&'a str, String)> {
    let (first, rest) = path.split_once("::").unwrap_or((path, ""));
    let module = modules.get(from).filter(|_| !first.is_empty())?;
    let child = format!("{from}/{first}");
    match first {
        "crate" => resolve(modules, &from[..from.find("/src")? + "/src".len()], rest),
        "super" => resolve(modules, from.rsplit_once('/')?.0, rest),
        "self" => resolve(modules, from, rest),
        _ if modules.contains_key(child.as_str()) && !rest.is_empty() => {
            resolve(modules, &child, rest)
        }
        _ => match module.imports.get(first) {
            // `use a::a;` of another crate would resolve to itself.
            Some(import) if name(import) == first && !modules.contains_key(child.as_str()) => None,
            Some(import) => resolve(modules, from, &format!("{import}::{rest}")),
            None if modules.contains_key(child.as_str()) => None,
            None => Some((module.file, first.to_owned())),
        },
    }
}
