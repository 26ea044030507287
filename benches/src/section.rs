//! Maintains the pages in `docs/performance/` that several runs share: each run replaces only its
//! own part. Also lists all pages there, for the page of `report`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::failure::Failure;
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
pub fn with_part(page: &str, title: &str, text: &str) -> String {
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
    fn a_part_replaces_only_itself() {
        let page = with_part(&with_part("# P\n", "A", "one\n"), "B", "two");
        assert_eq!(page, "# P\n\n## A\n\none\n\n## B\n\ntwo\n");
        assert_eq!(with_part(&page, "A", "1"), page.replace("one", "1"));
        assert_eq!(with_part(&page, "B", "2"), page.replace("two", "2"));
    }
}
