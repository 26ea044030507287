//! Maintains the sections of `docs/performance.md` that `report` does not measure. Each benchmark
//! replaces its own part of one, and `report` carries them over to the page that it generates.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use crate::failure::Failure;
use crate::report;

/// A section that consists of parts.
#[derive(Clone, Copy, Debug)]
pub enum Section {
    /// The results of `security` and `tenants`.
    Security,
    /// The results of `backup`.
    Backups,
}

/// Returns the text of the page in `docs`; empty if there is none.
pub fn read_page(docs: &Path) -> Result<String, Failure> {
    let path = docs.join("performance.md");
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(Failure::of(format!("read {}", path.display()))),
    }
}

/// Returns the sections that a page has, each with the blank line before it.
pub fn all(page: &str) -> String {
    Section::ALL.map(|section| split(page, section.heading(), "\n## ").1).concat()
}

impl Section {
    const ALL: [Section; 2] = [Section::Security, Section::Backups];

    fn heading(self) -> &'static str {
        match self {
            Section::Security => "\n## Security\n",
            Section::Backups => "\n## Backups\n",
        }
    }

    /// Stores `text` as the part `title` of the page in `docs`, with the command and the machine.
    pub fn save(self, docs: &Path, title: &str, text: &str) -> Result<(), Failure> {
        let (command, cpu, machine) = (report::command(), report::cpu_model(), report::machine());
        let text = format!("`{command}` on {cpu}, {machine}.\n\n{text}");
        let page = self.with_part(&read_page(docs)?, title, &text);
        let path = docs.join("performance.md");
        fs::write(&path, page).map_err(Failure::of(format!("write {}", path.display())))
    }

    /// Replaces a part of the section. Appends the part, and the section, if they are missing.
    fn with_part(self, page: &str, title: &str, text: &str) -> String {
        let (before, section, after) = split(page, self.heading(), "\n## ");
        let section = if section.is_empty() { self.heading() } else { section };
        let heading = format!("\n### {title}\n");
        let (earlier, _, later) = split(section, &heading, "\n### ");
        format!("{before}{earlier}{heading}\n{}\n{later}{after}", text.trim_end())
    }
}

/// Splits `text` before `heading`, and before the first `next` that follows it.
fn split<'a>(text: &'a str, heading: &str, next: &str) -> (&'a str, &'a str, &'a str) {
    let Some(start) = text.find(heading) else { return (text, "", "") };
    let body = start + heading.len();
    let end = text[body..].find(next).map_or(text.len(), |at| body + at);
    (&text[..start], &text[start..end], &text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_replaces_only_itself() {
        let with_part = |page: &str, title, text| Section::Security.with_part(page, title, text);
        let page = with_part(&with_part("# P\n", "A", "one\n"), "B", "two");
        assert_eq!(page, "# P\n\n## Security\n\n### A\n\none\n\n### B\n\ntwo\n");
        let page = page + "\n## Later\n\n### A\n";
        assert_eq!(with_part(&page, "A", "1"), page.replace("one", "1"));
        assert_eq!(with_part(&page, "B", "2"), page.replace("two", "2"));
        assert_eq!(all(&page), "\n## Security\n\n### A\n\none\n\n### B\n\ntwo\n");
        assert_eq!(all("# P\n"), "");
        let both = Section::Backups.with_part(&page, "A", "three");
        assert_eq!(all(&both), all(&page) + "\n## Backups\n\n### A\n\nthree\n");
    }
}
