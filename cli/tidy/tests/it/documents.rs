//! Checks that the paths, items and links in documents exist.

use std::collections::BTreeSet;

use super::tree::{self, File, is_name};
use super::{expect_none, expect_one};

/// Documents whose references to files and items are checked.
const CHECKED_DOCS: &[&str] = &[
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "DECISIONS.md",
    "SECURITY.md",
    "cli/README.md",
    "docs/access.md",
    "docs/backup.md",
    "docs/control-plane.md",
    "docs/disaster.md",
    "docs/feed.md",
    "docs/client-reference.md",
    "docs/grpc.md",
    "docs/production.md",
    "docs/upgrading.md",
    "docs/glossary.md",
    "docs/install.md",
    "docs/kubernetes.md",
    "docs/operating.md",
    "docs/runbooks.md",
    "docs/standby.md",
    "docs/transactions.md",
    "docs/troubleshooting.md",
    "jepsen/README.md",
    "server/README.md",
    "storage/README.md",
    "storage/backup/README.md",
];

/// Extensions that mark a code span as a file name, even without a directory.
const EXTENSIONS: &[&str] = &[".rs", ".proto", ".md"];

#[test]
fn paths_and_items_in_documents_exist() {
    let files = tree::files();
    let mut problems: Vec<String> = CHECKED_DOCS
        .iter()
        .filter(|path| tree::find(&files, path).is_none())
        .map(|path| format!("{path} is missing"))
        .collect();
    problems.extend(stale(&files));
    expect_none("paths and items in documents must exist", &problems);
}

#[test]
fn document_links_resolve() {
    expect_none("a relative link must point to an existing file", &dead_links(&tree::files()));
}

#[test]
fn links_lead_to_headings() {
    expect_none("a link's anchor must name a heading", &dead_anchors(&tree::files()));
    let case = |text: &str| {
        let page = "## The `old_copy` file\n```sh\n# comment\n```";
        dead_anchors(&[File::new("docs/a.md", text), File::new("b.md", page)])
    };
    expect_one(&case("[b](../b.md#comment)"), "comment");
    expect_one(&case("[a](#gone)"), "gone");
    assert!(case("# A\n[a](#a) [b](../b.md#the-old_copy-file) [b](../b.md)").is_empty());
}

#[test]
fn the_rules_can_fail() {
    let case = |text: &str| {
        stale(&[
            File::new("README.md", text),
            File::new("raft/Cargo.toml", ""),
            File::new("raft/src/apply.rs", "pub fn judge() {}"),
            File::new("raft/src/lib.rs", "mod apply;"),
            File::new("raft/inner/Cargo.toml", ""),
            File::new("raft/inner/src/lib.rs", "pub fn moved() {}"),
            File::new("proto/proto/a.proto", ""),
        ])
    };
    for (wrong, what) in [
        ("see `raft/src/gone.rs`", "gone"),
        ("see `gone.rs`", "gone"),
        ("see `raft/gone`", "gone"),
        ("see `raft/src/{apply,gone}.rs`", "gone"),
        ("see `raft/src/*.proto`", "*"),
        ("```text\napply.rs, gone.rs  applies\n```", "gone"),
        ("see `raft::gone`", "gone"),
        ("see `raft::apply::gone()`", "gone"),
        ("see `coracle_raft::gone`", "gone"),
        ("see `coracle_raft::moved`", "moved"),
        ("see `coracle_raft_inner::judge`", "judge"),
    ] {
        expect_one(&case(wrong), what);
    }
    for right in [
        "see `raft/src/apply.rs`, `apply.rs:1`, `src/apply.rs`, `raft/`, `raft/src/{apply,lib}.rs`",
        "see `proto/*.proto`, `raft::apply::judge()`, `coracle_raft::apply`, `std::fs`",
        "see `raft/inner/src/lib.rs`, `coracle_raft_inner::moved`",
        "run `coracle put a/b`, `/etc/coracle/a.toml`, `$HOME/x.md`, `https://example.org/a.md`",
        "```\nraft/src/gone.rs `gone.rs`\n```",
        "`GET /metrics`, `a/b`, `and/or`, `127.0.0.1:80`",
    ] {
        assert!(case(right).is_empty(), "{right}: {:?}", case(right));
    }

    let linked = |text: &str| {
        dead_links(&[File::new("docs/a.md", text), File::new("docs/b.md", ""), File::new("x", "")])
    };
    expect_one(&linked("[c](c.md)"), "c.md");
    expect_one(&linked("[c](../y)"), "../y");
    let good =
        "[b](b.md) [b](b.md#part) [x](../x) [a](#a) [w](https://w.org) [d](../docs) `[c](d)`";
    assert!(linked(good).is_empty(), "{:?}", linked(good));
}

fn stale(files: &[File]) -> Vec<String> {
    let crates = tree::crates(files);
    let paths = paths(files);
    let mut problems = Vec::new();
    for document in files.iter().filter(|file| CHECKED_DOCS.contains(&file.path.as_str())) {
        let inline = prose(&document.text)
            .flat_map(|(number, line)| spans(line).map(move |span| (number, span)));
        for (number, span) in inline.chain(drawn_files(&document.text)) {
            let missing = missing_path(&paths, span).or_else(|| missing_item(files, &crates, span));
            if let Some(missing) = missing {
                problems.push(format!("{}:{number}: {missing} in `{span}`", document.path));
            }
        }
    }
    problems
}

/// Returns the numbered lines outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    text.lines().enumerate().filter_map(move |(number, line)| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        (!fence && !fenced).then_some((number + 1, line))
    })
}

/// Returns the Rust files named in drawings (`text` blocks), with their line numbers.
fn drawn_files(text: &str) -> Vec<(usize, &str)> {
    let (mut files, mut in_drawing) = (Vec::new(), false);
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            in_drawing = language == "text";
        } else if in_drawing {
            let words = line.split([' ', ',', '(', ')']);
            let is_rust = |word: &&str| word.rsplit_once('.').is_some_and(|(_, end)| end == "rs");
            files.extend(words.filter(is_rust).map(|word| (number, word)));
        }
    }
    files
}

/// Returns the code spans of a line.
fn spans(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// Returns every file and directory in the checkout.
fn paths(files: &[File]) -> BTreeSet<&str> {
    let mut paths = BTreeSet::new();
    for file in files {
        paths.insert(file.path.as_str());
        paths.extend(file.path.match_indices('/').map(|(at, _)| &file.path[..at]));
    }
    paths
}

/// Returns the first path in `span` that looks like a repository path but does not exist. A path
/// may start at any directory (`src/apply.rs`), as in a crate's own documents.
fn missing_path(paths: &BTreeSet<&str>, span: &str) -> Option<String> {
    let fits = |char: char| char.is_ascii_alphanumeric() || "._-/{},*:".contains(char);
    if !span.chars().all(fits) || span.contains("::") || span.starts_with('/') {
        return None;
    }
    // Strip a line number, as in `apply.rs:12`.
    let path =
        span.split(':').next().unwrap_or(span).trim_start_matches("./").trim_end_matches('/');
    let top = path.split('/').next().unwrap_or(path);
    let ours = path.contains('/') && paths.contains(top);
    if !ours && !EXTENSIONS.iter().any(|ending| path.ends_with(ending)) {
        return None;
    }
    braces(path).into_iter().find(|path| {
        !paths.iter().any(|place| {
            let same_depth = place.rsplit('/').take(path.matches('/').count() + 1);
            same_depth.zip(path.rsplit('/')).all(|(name, pattern)| matches(name, pattern))
                && place.matches('/').count() >= path.matches('/').count()
        })
    })
}

/// Expands `a/{b,c}.rs` to `a/b.rs` and `a/c.rs`.
fn braces(path: &str) -> Vec<String> {
    let Some((before, rest)) = path.split_once('{') else {
        return vec![path.to_owned()];
    };
    let Some((inside, after)) = rest.split_once('}') else {
        return vec![path.to_owned()];
    };
    inside.split(',').flat_map(|choice| braces(&format!("{before}{choice}{after}"))).collect()
}

/// Matches one path segment against a pattern with at most one `*`.
fn matches(name: &str, pattern: &str) -> bool {
    match pattern.split_once('*') {
        Some((before, after)) => {
            name.len() >= before.len() + after.len()
                && name.starts_with(before)
                && name.ends_with(after)
        }
        None => name == pattern,
    }
}

/// Returns the first segment of an item path that appears in no source file of its crate. The
/// crate in `server/base` is `coracle_server_base` or `server_base`.
fn missing_item(files: &[File], crates: &[&str], span: &str) -> Option<String> {
    let mut segments = span.split("::");
    let top = segments.next()?;
    let name = top.strip_prefix("coracle_").unwrap_or(top);
    let folder = crates.iter().find(|folder| folder.replace('/', "_") == name)?;
    let sources = format!("{folder}/src/");
    let known = |word: &str| {
        files.iter().filter(|file| file.path.starts_with(&sources)).any(|file| {
            let stem = file.path[sources.len()..].trim_end_matches(".rs");
            stem.split('/').any(|part| part == word)
                || file.text.split(|char| !is_name(char)).any(|part| part == word)
        })
    };
    segments
        .filter_map(|segment| segment.split(|char| !is_name(char)).next())
        .find(|segment| !segment.is_empty() && !known(segment))
        .map(str::to_owned)
}

/// Returns the targets of a document's links within the checkout, with their line numbers.
fn links(document: &File) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    for (number, line) in prose(&document.text) {
        let text: String = line.split('`').step_by(2).collect();
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if !target.contains("://") && !target.starts_with("mailto:") {
                links.push((number, target.to_owned()));
            }
        }
    }
    links
}

fn dead_links(files: &[File]) -> Vec<String> {
    let paths = paths(files);
    let mut problems = Vec::new();
    for document in files.iter().filter(|file| file.path.ends_with(".md")) {
        for (number, target) in links(document) {
            let path = target.split('#').next().unwrap_or(&target);
            if !path.is_empty() && !paths.contains(resolve(&document.path, path).as_str()) {
                problems.push(format!("{}:{number}: {target}", document.path));
            }
        }
    }
    problems
}

fn dead_anchors(files: &[File]) -> Vec<String> {
    let mut problems = Vec::new();
    for document in files.iter().filter(|file| file.path.ends_with(".md")) {
        for (number, target) in links(document) {
            let Some((path, anchor)) = target.split_once('#') else { continue };
            let path =
                if path.is_empty() { document.path.clone() } else { resolve(&document.path, path) };
            if tree::find(files, &path).is_some_and(|page| !has_heading(&page.text, anchor)) {
                problems.push(format!("{}:{number}: {target}", document.path));
            }
        }
    }
    problems
}

/// Returns whether a heading of `text` has this anchor, as GitHub derives it.
fn has_heading(text: &str, anchor: &str) -> bool {
    prose(text).filter(|(_, line)| line.starts_with('#')).any(|(_, line)| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|it| it.is_alphanumeric() || "-_".contains(*it)).eq(anchor.chars())
    })
}

/// Resolves `target` relative to `document`.
fn resolve(document: &str, target: &str) -> String {
    let mut segments: Vec<&str> = document.split('/').collect();
    segments.pop();
    for segment in target.trim_end_matches('/').split('/') {
        match segment {
            ".." => drop(segments.pop()),
            "." => {}
            _ => segments.push(segment),
        }
    }
    segments.join("/")
}
