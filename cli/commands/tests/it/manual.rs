//! Checks that the commands in the manual parse.

use std::fs;

use clap::Parser;
use coracle_cli_base::args::Cli;

use crate::golden::root;

#[test]
fn commands_in_the_backup_manual_parse() {
    let manual = fs::read_to_string(root().join("docs/backup.md")).unwrap();
    let problems = invalid_commands(&manual);
    assert!(problems.is_empty(), "a documented command must parse\n\n{}", problems.join("\n"));

    let problems = invalid_commands("coracle backup end a # b\ncoracle restore a --gone");
    assert!(problems.len() == 1 && problems[0].contains("--gone"), "{problems:?}");
}

#[test]
fn commands_for_disasters_parse() {
    let page = fs::read_to_string(root().join("docs/disaster.md")).unwrap();
    let lines: Vec<&str> = page.lines().map(str::trim_start).collect();
    let problems = invalid_commands(&lines.join("\n"));
    assert!(problems.is_empty(), "a documented command must parse\n\n{}", problems.join("\n"));
}

/// Parses each line that begins with the program's name. Quotes are not supported.
fn invalid_commands(text: &str) -> Vec<String> {
    let check = |line: &str| {
        let words = line.split_whitespace().take_while(|word| *word != "#");
        Cli::try_parse_from(words).err().map(|error| format!("{line}: {error}"))
    };
    text.lines().filter(|line| line.starts_with("coracle ")).filter_map(check).collect()
}
