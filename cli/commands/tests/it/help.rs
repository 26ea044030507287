//! Compares the golden help text and `docs/cli.md` with the parser's help. Detects accidental
//! changes to commands and an outdated reference page.
//!
//! `./x fix` regenerates both.

use std::fs;

use coracle_cli_commands::args::command;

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
fn reference_page_matches_help() {
    let page = root().join("docs/cli.md");
    let text = fs::read_to_string(&page).unwrap();
    let (by_hand, _) = text.split_once(MARK).expect("the page contains the marker");
    let mut reference = String::from("\n## Reference\n");
    let mut commands = command().term_width(COLUMNS);
    commands.build();
    sections(&mut commands, &mut reference);
    assert_golden(&page, &format!("{by_hand}{MARK}"), &reference);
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

fn sections(command: &mut clap::Command, out: &mut String) {
    for sub in command.get_subcommands_mut() {
        if sub.get_name() == "help" {
            continue;
        }
        if sub.has_subcommands() {
            sections(sub, out);
            continue;
        }
        let name = sub.get_bin_name().unwrap_or(sub.get_name()).to_owned();
        let help = sub.render_help().to_string();
        // Global options are documented once, at the top of the page.
        let (help, global, behind) = match help.split_once("\nGlobal options:\n") {
            None => (help.as_str(), "", ""),
            Some((before, rest)) => match rest.split_once("\n\n") {
                Some((global, behind)) => (before, global, behind),
                None => (before, rest, ""),
            },
        };
        assert!(name.starts_with("coracle"), "{name}: {global}");
        let text = format!("{}\n\n{}", help.trim_end(), behind.trim());
        out.push_str(&format!("\n### {name}\n\n```text\n{}\n```\n", text.trim()));
    }
}
