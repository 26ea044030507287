//! Compares the golden help text and `docs/cli.md` with the parser's help. Detects accidental
//! changes to commands and an outdated index of the commands.
//!
//! `./x fix` regenerates both.

use std::fs;

use coracle_cli_base::args::{GROUPS, command};

use crate::golden::{assert_golden, root};

/// Marker after which the page is generated.
const MARK: &str = "<!-- From here on generated from the program, by ./x fix -->\n";

/// Fixed width, so that the output does not depend on the terminal.
const COLUMNS: usize = 100;

#[test]
fn top_level_help_matches_golden_file() {
    let help = command().term_width(COLUMNS).render_help().to_string();
    assert_golden(&root().join("cli/commands/tests/it/golden/help.txt"), "", &help);
}

#[test]
fn index_of_commands_matches_help() {
    let page = root().join("docs/cli.md");
    let text = fs::read_to_string(&page).unwrap();
    let (by_hand, _) = text.split_once(MARK).expect("the page contains the marker");
    let parser = command();
    let mut index = String::new();
    for (heading, names) in GROUPS {
        index.push_str(&format!("\n### {heading}\n\n"));
        for name in names.iter().filter(|name| **name != "help") {
            index.push_str(&item(parser.find_subcommand(name).expect("a listed command exists")));
        }
    }
    assert_golden(&page, &format!("{by_hand}{MARK}"), &index);
}

#[test]
fn every_leaf_command_says_what_it_does() {
    fn check(command: &clap::Command, path: &str) {
        for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
            let path = format!("{path} {}", sub.get_name());
            assert!(sub.get_about().is_some(), "{path} has no help");
            for arg in sub.get_arguments().filter(|arg| !arg.is_hide_set()) {
                assert!(arg.get_help().is_some(), "{path}: {} has no help", arg.get_id());
            }
            check(sub, &path);
        }
    }
    check(&command(), "coracle");
}

/// Returns the list item of a command, with the names of its subcommands.
fn item(command: &clap::Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let names = subcommands(command);
    let names =
        if names.is_empty() { String::new() } else { format!(" (`{}`)", names.join("`, `")) };
    format!("- `{}`: {about}{names}\n", command.get_name())
}

/// Lists the subcommands that the help shows, down to those that have none.
fn subcommands(command: &clap::Command) -> Vec<String> {
    let mut names = Vec::new();
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        let name = sub.get_name();
        if !sub.has_subcommands() {
            names.push(name.to_owned());
        }
        names.extend(subcommands(sub).iter().map(|inner| format!("{name} {inner}")));
    }
    names
}
