//! Finds a problem's section in `docs/runbooks.md`, which the program contains.

use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use serde::Serialize;

const RUNBOOKS: &str = include_str!("../../../../docs/runbooks.md");

/// The runbook of one problem or alert.
#[derive(Debug, Serialize)]
struct Section<'a> {
    problem: &'a str,
    /// Markdown, including the heading.
    text: String,
}

/// Prints the runbook of a problem.
pub(super) fn explain(problem: &str, output: &Output) -> Result<(), Failure> {
    let section = find(RUNBOOKS, problem)?;
    output.item("Runbook", &section, || section.text.trim_end().to_owned())
}

fn find<'a>(page: &'a str, problem: &str) -> Result<Section<'a>, Failure> {
    let mut sections = sections(page);
    if let Some(at) = sections.iter().position(|it| normalize(it.problem) == normalize(problem)) {
        return Ok(sections.swap_remove(at));
    }
    let names: Vec<&str> = sections.iter().map(|section| section.problem).collect();
    Err(Failure::usage(format!("there is no runbook for {problem:?}"))
        .next(format!("use one of: {}", names.join(", "))))
}

/// Returns the second-level sections whose heading is one word.
fn sections(page: &str) -> Vec<Section<'_>> {
    let mut sections: Vec<Section<'_>> = Vec::new();
    let mut is_code = false;
    for line in page.lines() {
        is_code ^= line.trim_start().starts_with("```");
        if let Some(heading) = line.strip_prefix("## ").filter(|_| !is_code) {
            let problem = heading.trim().trim_matches('`');
            sections.push(Section { problem, text: String::new() });
        }
        if let Some(section) = sections.last_mut() {
            section.text.extend([line, "\n"]);
        }
    }
    sections.retain(|section| !section.problem.contains(' '));
    sections
}

/// Makes `disk_full`, `Disk-Full` and the alert's name `CoracleDiskFull` equal.
fn normalize(name: &str) -> String {
    let letters: String = name.chars().filter(|char| char.is_alphanumeric()).collect();
    letters.to_lowercase().trim_start_matches("coracle").to_owned()
}

#[cfg(test)]
mod tests {
    use coracle_server_diagnosis::Problem;

    use super::*;
    use coracle_cli_base::failure::Exit;

    const PAGE: &str = "# Runbooks\n\n## How to read\n\n## disk_full\n\n```sh\n## a comment\n```\n\
                        ### Fix\n\n## slow\n\nWait.\n";

    #[test]
    fn case_and_separators_do_not_matter() {
        for name in ["disk_full", "Disk-Full", "disk full", "CoracleDiskFull"] {
            let text = find(PAGE, name).unwrap().text;
            assert_eq!(text, "## disk_full\n\n```sh\n## a comment\n```\n### Fix\n\n", "{name}");
        }
    }

    #[test]
    fn an_unknown_name_lists_the_known_ones() {
        for name in ["disk", "", "\x1b[2J"] {
            let failure = find(PAGE, name).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert_eq!(failure.next.as_deref(), Some("use one of: disk_full, slow"));
            assert!(!failure.what.contains('\x1b'), "{failure:?}");
        }
    }

    #[test]
    fn every_problem_has_a_runbook() {
        for problem in Problem::ALL {
            assert_eq!(find(RUNBOOKS, problem.name()).unwrap().problem, problem.name());
        }
    }
}
