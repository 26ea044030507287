//! Maintains the pages in `docs/performance/` that several runs share: each run replaces only its
//! own part. Also lists all pages there, for the page of `report`.
//!
//! The manual describes only this build, so aims and baselines go to `benches/aims.md`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::failure::Failure;
use crate::put_cost::BASELINE;
use crate::report;

/// A section of the measurements: one page that consists of parts.
#[derive(Clone, Copy, Debug)]
pub enum Section {
    /// The results of `security` and `tenants`.
    Security,
    /// The results of `backup`.
    Backups,
    /// The results of `large`.
    Large,
    /// The results of `scale`.
    Scale,
}

impl Section {
    /// Returns the page's file name and its first line.
    fn page(self) -> (&'static str, &'static str) {
        match self {
            Section::Security => ("security.md", "# Performance of access control and TLS\n"),
            Section::Large => ("large.md", "# Performance with large data\n"),
            Section::Backups => ("backups.md", "# Performance of backups and restores\n"),
            Section::Scale => ("scale.md", "# Performance with more nodes and clients\n"),
        }
    }

    /// Stores `text` as the part `title` of the page in `docs`, with the command and the machine.
    pub fn save(self, docs: &Path, title: &str, text: &str) -> Result<(), Failure> {
        let text = move_aims(docs, title, text)?;
        let (cpu, machine) = (report::cpu_model(), report::machine());
        let text = format!("`{}` on {cpu}, {machine}.\n\n{text}", report::page_command());
        let (name, heading) = self.page();
        let dir = docs.join("performance");
        let path = dir.join(name);
        let page = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => heading.to_owned(),
            read => read.map_err(Failure::of(format!("read {}", path.display())))?,
        };
        let page = with_part(&page, title, &text);
        let written = fs::create_dir_all(&dir).and_then(|()| fs::write(&path, page));
        written.map_err(Failure::of(format!("write {}", path.display())))
    }
}

/// Saves the aims and baselines in `text` under `title`, and returns the text for the manual.
pub fn move_aims(docs: &Path, title: &str, text: &str) -> Result<String, Failure> {
    let (manual, aims) = split(text);
    if !aims.is_empty() {
        save_aims(docs, title, &aims)?;
    }
    Ok(manual)
}

/// Returns Markdown without its aims and baselines, and the whole tables that had any, each after
/// an empty line.
///
/// A table loses the columns `aim`, `aim: …`, `met` and `baseline`, and the rows in which a cell
/// ends with `baseline`.
pub fn split(text: &str) -> (String, String) {
    let (mut manual, mut aims) = (String::new(), String::new());
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    for block in lines.chunk_by(|line, next| line.starts_with('|') && next.starts_with('|')) {
        let whole = block.concat();
        let kept = if whole.starts_with('|') { without_aims(block) } else { whole.clone() };
        manual.push_str(&kept);
        if kept != whole {
            aims.push('\n');
            aims.push_str(&whole);
        }
    }
    (manual, aims)
}

fn without_aims(table: &[&str]) -> String {
    let is_aim = |name: &str| matches!(name, "aim" | "met" | BASELINE) || name.starts_with("aim:");
    let mut text = String::new();
    for (at, row) in table.iter().enumerate() {
        if at > 0 && row.split('|').any(|cell| cell.trim().ends_with(BASELINE)) {
            continue;
        }
        let cells = row.split('|').zip(table[0].split('|'));
        let kept = cells.filter(|(_, name)| !is_aim(name.trim())).map(|(cell, _)| cell);
        text.push_str(&kept.collect::<Vec<_>>().join("|"));
    }
    text
}

/// Replaces the part `title` of the page of the aims.
pub fn save_aims(docs: &Path, title: &str, text: &str) -> Result<(), Failure> {
    fs::create_dir_all(docs).map_err(Failure::of(format!("create {}", docs.display())))?;
    let path = docs.join(aims_path(docs));
    let page = fs::read_to_string(&path).unwrap_or_else(|_| "# Performance aims\n".to_owned());
    let text = format!("Measured by `{}`.\n\n{}", report::aims_command(), text.trim_start());
    let written = fs::write(&path, with_part(&page, title, &text));
    written.map_err(Failure::of(format!("write {}", path.display())))
}

/// Returns the path from `docs` to the page of the aims. A report into any other directory than the
/// repository's `docs` writes nothing outside it.
pub fn aims_path(docs: &Path) -> &'static str {
    let is_repository = docs.ends_with("docs") && docs.join("../benches").is_dir();
    if is_repository { "../benches/aims.md" } else { "aims.md" }
}

/// Renders a list of links from `docs` to the pages in its `performance/`, under their titles.
pub fn links(docs: &Path) -> io::Result<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(docs.join("performance"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "md") {
            let page = fs::read_to_string(&path)?;
            let title = page.lines().next().unwrap_or_default().trim_start_matches("# ");
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            lines.push(format!("- [{title}](performance/{name})\n"));
        }
    }
    lines.sort();
    Ok(lines.concat())
}

/// Replaces a part of a page, or appends it if it is missing.
fn with_part(page: &str, title: &str, text: &str) -> String {
    let heading = format!("\n## {title}\n");
    let (before, after) = match page.split_once(&heading) {
        Some((before, rest)) => (before, rest.find("\n## ").map_or("", |next| &rest[next..])),
        None => (page, ""),
    };
    format!("{before}{heading}\n{}\n{after}", text.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_repository_keeps_its_aims_in_benches() {
        let dir = tempfile::tempdir().unwrap();
        let [docs, other, benches] = ["docs", "other", "benches"].map(|it| dir.path().join(it));
        fs::create_dir(&docs).unwrap();
        fs::create_dir(&other).unwrap();
        assert_eq!(aims_path(&docs), "aims.md");
        fs::create_dir(benches).unwrap();
        assert_eq!([aims_path(&docs), aims_path(&other)], ["../benches/aims.md", "aims.md"]);
    }

    #[test]
    fn aims_and_baselines_stay_out_of_the_manual() {
        let plain = "Text.\n\n| a |\n|---|\n| 1 |\n\n";
        let judged = "| | µs | aim: 5 | baseline |\n|---|---|---|---|\n| get | 4 | ✓ | 6 |\n\
                      | get/baseline | 3 | ✓ | 7 |\n";
        let dir = tempfile::tempdir().unwrap();
        Section::Security.save(dir.path(), "Cost", &format!("{plain}{judged}")).unwrap();
        let [manual, aims] = ["performance/security.md", "aims.md"]
            .map(|name| fs::read_to_string(dir.path().join(name)).unwrap());
        let kept = format!("{plain}| | µs |\n|---|---|\n| get | 4 |\n");
        assert!(manual.ends_with(&kept), "{manual}");
        assert!(aims.ends_with(judged) && !aims.contains("| a |"), "{aims}");
    }

    #[test]
    fn a_part_replaces_only_itself() {
        let page = with_part(&with_part("# P\n", "A", "one\n"), "B", "two");
        assert_eq!(page, "# P\n\n## A\n\none\n\n## B\n\ntwo\n");
        assert_eq!(with_part(&page, "A", "1"), page.replace("one", "1"));
        assert_eq!(with_part(&page, "B", "2"), page.replace("two", "2"));
    }
}
