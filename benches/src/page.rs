//! Renders tables as Markdown, and puts them into the hand-written `docs/performance.md`.
//!
//! The page marks the place of the table `loads` with the lines `<!--loads-->` and `<!--/loads-->`.
//! A run replaces what stands between them, and nothing else.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use clap::Args;

use crate::failure::Failure;
use crate::report;

/// The page's file name.
const PAGE: &str = "performance.md";

/// What a cell shows in place of a figure that was not measured.
pub const NONE: &str = "–";

/// The option of every benchmark that has a table on the page.
#[derive(Clone, Debug, Default, Args)]
pub struct PageOptions {
    /// Also fill the run's tables in performance.md in this directory
    #[arg(long, value_name = "D")]
    docs: Option<PathBuf>,
}

impl PageOptions {
    /// Prints a table with its command, release and machine. With `--docs`, also puts it on the
    /// page, if that has a place for it.
    pub fn publish(&self, name: &str, table: &str) -> Result<(), Failure> {
        let text = format!("{}\n\n{}", report::origin(), table.trim_end());
        println!("\n{name}: {text}");
        let Some(docs) = &self.docs else { return Ok(()) };
        let path = docs.join(PAGE);
        let page = fs::read_to_string(&path);
        let page = page.map_err(Failure::of(format!("read {}", path.display())))?;
        let Some(page) = fill(&page, name, &text) else {
            eprintln!("{} has no place for the table {name}, so it stays as it is", path.display());
            return Ok(());
        };
        // A failed write must not truncate the page.
        let new = path.with_extension("new");
        let written = fs::write(&new, page).and_then(|()| fs::rename(&new, &path));
        written.map_err(Failure::of(format!("write {}", path.display())))
    }
}

/// Renders a table whose first `labels` columns hold text, and whose others hold figures.
pub fn table(heading: &[&str], labels: usize, rows: &[Vec<String>]) -> String {
    let heading: Vec<String> = heading.iter().map(|cell| (*cell).to_owned()).collect();
    let rule = (0..heading.len()).map(|at| if at < labels { "---" } else { "--:" }.to_owned());
    let rule: Vec<String> = rule.collect();
    let lines: Vec<&Vec<String>> = [&heading, &rule].into_iter().chain(rows).collect();
    let width = |at: usize| lines.iter().map(|line| line[at].chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for line in &lines {
        for (at, cell) in line.iter().enumerate() {
            let width = width(at);
            let _ = match at < labels {
                true => write!(text, "| {cell:<width$} "),
                false => write!(text, "| {cell:>width$} "),
            };
        }
        text.push_str("|\n");
    }
    text
}

/// Returns the page with `text` in the place of a table; `None` if it has no such place.
fn fill(page: &str, name: &str, text: &str) -> Option<String> {
    let (begin, end) = (format!("<!--{name}-->"), format!("<!--/{name}-->"));
    let (before, rest) = page.split_once(&begin)?;
    let (_, after) = rest.split_once(&end)?;
    Some(format!("{before}{begin}\n{text}\n\n{end}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_stand_on_the_left_and_figures_on_the_right() {
        let text = table(&["load", "µs"], 1, &[vec!["get".to_owned(), "1000".to_owned()]]);
        assert_eq!(text, "| load |   µs |\n| ---  |  --: |\n| get  | 1000 |\n");
    }

    #[test]
    fn a_run_replaces_only_its_own_table() {
        let page = "Text.\n<!--a-->\nold\n<!--/a-->\nMore.\n<!--ab-->\nkept\n<!--/ab-->\n<!--c-->";
        assert_eq!(fill(page, "a", "new"), Some(page.replace("old", "new\n")));
        assert_eq!((fill(page, "b", "new"), fill(page, "c", "new")), (None, None));

        let dir = tempfile::tempdir().unwrap();
        let opts = PageOptions { docs: Some(dir.path().to_owned()) };
        assert!(opts.publish("a", "new").is_err(), "the page is written by hand");
        fs::write(dir.path().join(PAGE), page).unwrap();
        opts.publish("a", "new\n").unwrap();
        opts.publish("b", "lost").unwrap();
        let filled = fs::read_to_string(dir.path().join(PAGE)).unwrap();
        assert!(filled.starts_with("Text.\n<!--a-->\n`./x bench"), "{filled}");
        assert!(filled.contains("\n\nnew\n\n<!--/a-->\nMore.\n<!--ab-->\nkept"), "{filled}");
        assert!(!filled.contains("lost"), "{filled}");
    }
}
